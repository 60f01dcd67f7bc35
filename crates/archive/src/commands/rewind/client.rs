//! The calls of a rewind. An operator's rewind uses the service `Restore`, to which the keyspace's limits do not apply. Any
//! other caller uses the etcd API, and waits when it is rate limited.

use std::ops::Deref;
use std::time::{Duration, Instant};

use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use pontoon_proto::metadata::{FENCED, RETRY_AFTER};
use pontoon_proto::v1::restore_client::RestoreClient;
use pontoon_proto::v1::{RewindAction, RewindState, RewindStep, RewriteRequest, ScanRequest};
use prost::Message;
use tonic::{Code, Status};

use crate::session::{Channel, Client, Store, is_denied, is_transient, within};

/// The longest time for which one call waits for a rate limit.
const THROTTLED_MAX: Duration = Duration::from_secs(300);
/// The timeout of the transaction that writes an operator's rewind, which can have several megabytes.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a publication is retried. Its proposals time out while the replica is writing it.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A client of one keyspace.
pub(super) struct Keyspace<'a> {
    client: Client,
    pub(super) name: &'a str,
    /// The cluster id in the keyspace's response headers.
    pub(super) cluster: u64,
    /// Whether the caller may use the service `Restore`.
    pub(super) is_operator: bool,
    /// The keyspace's rewinds at the login; `None` if the caller cannot stage one.
    pub(super) rewinds: Option<RewindState>,
    /// The fields that all writes of the rewind share.
    pub(super) rewrite: RewriteRequest,
}

impl Deref for Keyspace<'_> {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

fn decode<M: Message + Default>(bytes: bytes::Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(format!("the response cannot be decoded: {error}")))
}

/// Repeats a call for as long as the keyspace's rate limit rejects it.
async fn throttled<T>(call: impl AsyncFn() -> Result<T, Status>) -> Result<T, Status> {
    let begun = Instant::now();
    loop {
        let result = call().await;
        let rejected = result.as_ref().err().filter(|status| status.code() == Code::ResourceExhausted);
        let delay_ms =
            rejected.and_then(|status| status.metadata().get(RETRY_AFTER)?.to_str().ok()?.parse().ok());
        match delay_ms
            .map(Duration::from_millis)
            .filter(|delay| begun.elapsed().saturating_add(*delay) < THROTTLED_MAX)
        {
            Some(delay) => tokio::time::sleep(delay).await,
            None => return result,
        }
    }
}

impl<'a> Keyspace<'a> {
    /// Creates a client of the keyspace `name` at `store`, and logs in if `user` is set. Also returns the
    /// keyspace's current revision.
    pub(super) async fn log_in(
        store: Store,
        name: &'a str,
        user: Option<&str>,
    ) -> anyhow::Result<(Self, i64)> {
        let client = Client::log_in(store, Some(name), user).await?;
        let mut keyspace = Self {
            client,
            name,
            cluster: 0,
            is_operator: true,
            rewinds: None,
            rewrite: RewriteRequest::default(),
        };
        let count = RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() };
        let mut counted = keyspace.scan(&count).await;
        if counted.as_ref().is_err_and(is_denied) {
            keyspace.is_operator = false;
            counted = keyspace.scan(&count).await;
        }
        let (counted, rewinds) = counted.map_err(|status| keyspace.refusal(&status))?;
        let header = counted.header.unwrap_or_default();
        Ok((Self { cluster: header.cluster_id, rewinds, ..keyspace }, header.revision))
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.store.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    fn restore(&self) -> RestoreClient<Channel> {
        RestoreClient::new(self.store.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(super) async fn range(&self, range: &RangeRequest) -> Result<RangeResponse, Status> {
        Ok(self.scan(range).await?.0)
    }

    async fn scan(&self, range: &RangeRequest) -> Result<(RangeResponse, Option<RewindState>), Status> {
        throttled(async || {
            if !self.is_operator {
                return Ok((self.store.in_time(self.kv().range(self.request(range.clone())?)).await?, None));
            }
            let request = self.request(ScanRequest { range: range.encode_to_vec().into() })?;
            let scanned = self.store.in_time(self.restore().scan(request)).await?;
            Ok((decode(scanned.range)?, scanned.rewind))
        })
        .await
    }

    pub(super) async fn try_step(&self, step: &RewindStep) -> Result<RewindState, Status> {
        let rewritten = throttled(async || {
            let request =
                self.request(RewriteRequest { step: Some(step.clone()), ..self.rewrite.clone() })?;
            self.store.in_time(self.restore().rewrite(request)).await
        });
        rewritten
            .await?
            .rewind
            .ok_or_else(|| Status::unimplemented("the store cannot stage a rewind; upgrade it"))
    }

    /// Sends a step of a staged rewind, and repeats it through elections and the loss of a store.
    pub(super) async fn step(&mut self, step: RewindStep) -> anyhow::Result<RewindState> {
        let timeout = if step.action() == RewindAction::Publish { PUBLISH_TIMEOUT } else { REWRITE_TIMEOUT };
        let begun = Instant::now();
        loop {
            match self.try_step(&step).await {
                Err(status)
                    if is_transient(&status)
                        && !status.metadata().contains_key(FENCED)
                        && begun.elapsed() < timeout => {}
                done => return done.map_err(|status| self.refusal(&status)),
            }
            tokio::time::sleep(RETRY_DELAY).await;
            self.client.store = self.store.session().connect().await?;
        }
    }

    pub(super) async fn txn(&self, txn: &TxnRequest) -> Result<TxnResponse, Status> {
        throttled(async || {
            if !self.is_operator {
                return self.store.in_time(self.kv().txn(self.request(txn.clone())?)).await;
            }
            let mut request =
                self.request(RewriteRequest { txn: txn.encode_to_vec().into(), ..self.rewrite.clone() })?;
            request.set_timeout(REWRITE_TIMEOUT);
            decode(within(REWRITE_TIMEOUT, self.restore().rewrite(request)).await?.into_inner().txn)
        })
        .await
    }
}
