//! One call to a keyspace, with failover across the endpoints.

use std::cell::RefCell;

use anyhow::anyhow;
use pontoon_archive::session::Channel;
use pontoon_archive::{log_in, request};
use pontoon_common::{Endpoint, random_id};
use pontoon_kv::outcome;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::keyspace::v1::inspect_client::InspectClient;
use tonic::{Code, Request, Response, Status};

use super::KeyspaceArgs;
use crate::Global;
use crate::connect::{Attempt, Dialer, StoreChannel, Unanswered, failover, refusal};

/// The client accepts responses of any size, because the stores enforce their own limit.
const RESPONSE_BYTES_MAX: usize = usize::MAX;

fn kv(channel: StoreChannel) -> KvClient<StoreChannel> {
    KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// A client of one keyspace, with failover across the endpoints.
pub(super) struct KeyspaceClient {
    pub(super) dialer: Dialer,
    endpoints: Vec<Endpoint>,
    keyspace: Option<String>,
    /// `NAME:PASSWORD`.
    user: Option<String>,
    /// The W3C trace id, which identifies all attempts of the request in the stores' logs.
    trace: String,
    /// The user's auth token, after the first login.
    token: RefCell<Option<String>>,
}

/// The retry rule of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    /// A write, which is retried only if the store reports that it did not execute the request.
    Write,
}

impl KeyspaceClient {
    pub(super) fn new(target: &KeyspaceArgs, global: &Global) -> anyhow::Result<Self> {
        Ok(Self {
            dialer: Dialer::new(global)?,
            endpoints: global.endpoints.clone(),
            keyspace: target.keyspace.clone(),
            user: target.user.clone(),
            trace: format!("{:016x}{:016x}", random_id()?, random_id()?),
            token: RefCell::default(),
        })
    }

    /// Reads from the first store that responds.
    pub(super) async fn read<T: Clone, R>(
        &self,
        message: T,
        rpc: impl AsyncFn(KvClient<StoreChannel>, Request<T>) -> Result<Response<R>, Status>,
    ) -> anyhow::Result<R> {
        self.call(Kind::Read, message, async |channel, request| rpc(kv(channel), request).await).await
    }

    /// Calls the `Inspect` service, at any store that responds.
    pub(super) async fn inspect<T: Clone, R>(
        &self,
        message: T,
        rpc: impl AsyncFn(InspectClient<StoreChannel>, Request<T>) -> Result<Response<R>, Status>,
    ) -> anyhow::Result<R> {
        self.call(Kind::Read, message, async |channel, request| {
            rpc(InspectClient::new(channel), request).await
        })
        .await
    }

    /// Sends a write to the keyspace, and retries only if it was not executed, so that it takes effect at
    /// most once.
    pub(super) async fn write<T: Clone, R>(
        &self,
        message: T,
        rpc: impl AsyncFn(KvClient<StoreChannel>, Request<T>) -> Result<Response<R>, Status>,
    ) -> anyhow::Result<R> {
        self.call(Kind::Write, message, async |channel, request| rpc(kv(channel), request).await).await
    }

    async fn call<T: Clone, R>(
        &self,
        kind: Kind,
        message: T,
        rpc: impl AsyncFn(StoreChannel, Request<T>) -> Result<Response<R>, Status>,
    ) -> anyhow::Result<R> {
        let result = failover(&self.dialer, &self.endpoints, async |address, channel| {
            tracing::debug!(trace = self.trace, %address, "sending the request");
            let answer = async {
                let request = self.request(&channel, message.clone()).await?;
                rpc(channel, request).await
            };
            let status = match tokio::time::timeout(self.dialer.timeout(), answer).await {
                Ok(Ok(answer)) => return Ok(Attempt::Done(answer.into_inner())),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!("no answer within {:?}", self.dialer.timeout())),
            };
            let is_transient = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
            let is_not_executed =
                status.metadata().get(outcome::METADATA).is_some_and(|it| it == outcome::NOT_EXECUTED);
            if is_transient && (kind == Kind::Read || is_not_executed) {
                return Ok(Attempt::TryNext(status.message().to_owned()));
            }
            let refused = refusal(&self.dialer, address, &status);
            tracing::debug!(trace = self.trace, %address, code = ?status.code(), "refused");
            Err(match is_transient {
                true => anyhow!(
                    "{refused}; the write may or may not have been applied: read the key before you retry; the stores' \
                     logs show it as trace={}",
                    self.trace
                ),
                false => refused,
            })
        });
        result.await.map_err(|error| match error.is::<Unanswered>() {
            true => anyhow!("{error}; `pontoon status` may say more"),
            false => error,
        })
    }

    /// Builds a request with the keyspace, the trace id and the user's token.
    pub(super) async fn request<T>(&self, channel: &StoreChannel, message: T) -> Result<Request<T>, Status> {
        if let Some(user) = &self.user
            && self.token.borrow().is_none()
        {
            self.token.replace(log_in(Channel::new(channel.clone()), self.keyspace.as_deref(), user).await?);
        }
        let mut request = request(message, self.keyspace.as_deref(), self.token.borrow().as_deref())?;
        if let Ok(parent) = format!("00-{}-{}-01", self.trace, &self.trace[16..]).parse() {
            request.metadata_mut().insert("traceparent", parent);
        }
        Ok(request)
    }
}
