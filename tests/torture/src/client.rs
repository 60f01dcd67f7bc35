//! A connection to one store, and the classification of errors by whether the request may have had an effect.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::time::Duration;

use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest, HashKvResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
};
use pontoon_proto::mvccpb::KeyValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, ConnectError, Request, Response, Status};

/// The page size for reading a whole keyspace.
const PAGE: i64 = 2_000;

/// The failure of a request.
#[derive(Debug)]
pub(crate) enum CallError {
    /// No store received the request, because there was no connection or it was closing. gRPC libraries fail over silently
    /// in this case.
    NotSent(String),
    /// The request certainly had no effect.
    Refused(String),
    /// The request may have taken effect, or may still do so.
    Unknown(String),
}

impl CallError {
    pub(crate) fn text(&self) -> &str {
        match self {
            Self::NotSent(text) | Self::Refused(text) | Self::Unknown(text) => text,
        }
    }
}

impl std::fmt::Display for CallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for CallError {}

/// A connection. Calls are never retried: a retry could take effect twice.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    kv: KvClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    timeout: Duration,
}

fn request<T>(keyspace: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(value) = keyspace.and_then(|name| name.parse().ok()) {
        request.metadata_mut().insert("pontoon-keyspace", value);
    }
    request
}

pub(crate) fn classify(status: &Status) -> CallError {
    let mut text = format!("{:?}: {}", status.code(), status.message());
    let mut cause = status.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    if is_unsent(status) {
        return CallError::NotSent(text);
    }
    match status.code() {
        // A server returns these status codes only before it executes a request, so the request had no effect.
        Code::InvalidArgument
        | Code::NotFound
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented
        | Code::ResourceExhausted => CallError::Refused(text),
        _ => CallError::Unknown(text),
    }
}

/// Whether the client library itself failed the request, because the connection accepts no new streams.
fn is_unsent(status: &Status) -> bool {
    let mut cause = status.source();
    // hyper cancels unsent requests when a connection closes. Unlike a `Cancelled` from a store, that status
    // has a source error.
    let closing = cause.is_some() && status.code() == Code::Cancelled;
    while let Some(error) = cause {
        // Streams opened after a GOAWAY are not processed (RFC 9113, section 6.8).
        let goes_away =
            |error: &h2::Error| error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
        if error.is::<ConnectError>() || error.downcast_ref().is_some_and(goes_away) {
            return true;
        }
        cause = error.source();
    }
    closing
}

impl Connection {
    /// Connects within `timeout`, which is also the timeout of every request.
    ///
    /// # Errors
    /// The connection fails; nothing was sent.
    pub(crate) async fn open(address: &str, timeout: Duration) -> Result<Self, CallError> {
        let refused = |error: String| CallError::NotSent(format!("connecting to {address}: {error}"));
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| refused(error.to_string()))?
            .connect_timeout(timeout.min(Duration::from_secs(1)))
            .tcp_nodelay(true);
        let channel = tokio::time::timeout(timeout, endpoint.connect())
            .await
            .map_err(|_| refused("no answer".to_owned()))?
            .map_err(|error| refused(error.to_string()))?;
        Ok(Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(64 << 20),
            maintenance: MaintenanceClient::new(channel),
            timeout,
        })
    }

    async fn within<T>(
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CallError> {
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(classify(&status)),
            Err(_) => Err(CallError::Unknown(format!("no response within {timeout:?}"))),
        }
    }

    pub(crate) async fn get(
        &mut self,
        keyspace: Option<&str>,
        key: Vec<u8>,
        serializable: bool,
    ) -> Result<RangeResponse, CallError> {
        let message = RangeRequest { key: key.into(), serializable, ..RangeRequest::default() };
        Self::within(self.timeout, self.kv.range(request(keyspace, message))).await
    }

    pub(crate) async fn put(
        &mut self,
        keyspace: Option<&str>,
        key: Vec<u8>,
        value: Vec<u8>,
    ) -> Result<PutResponse, CallError> {
        let message = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        Self::within(self.timeout, self.kv.put(request(keyspace, message))).await
    }

    /// Deletes a key, and returns its previous value.
    pub(crate) async fn delete(
        &mut self,
        keyspace: Option<&str>,
        key: Vec<u8>,
    ) -> Result<DeleteRangeResponse, CallError> {
        let message = DeleteRangeRequest { key: key.into(), prev_kv: true, ..DeleteRangeRequest::default() };
        Self::within(self.timeout, self.kv.delete_range(request(keyspace, message))).await
    }

    pub(crate) async fn txn(
        &mut self,
        keyspace: Option<&str>,
        message: TxnRequest,
    ) -> Result<TxnResponse, CallError> {
        Self::within(self.timeout, self.kv.txn(request(keyspace, message))).await
    }

    pub(crate) async fn compact(&mut self, keyspace: Option<&str>, revision: i64) -> Result<(), CallError> {
        let message = CompactionRequest { revision, physical: false };
        Self::within(self.timeout, self.kv.compact(request(keyspace, message))).await.map(|_| ())
    }

    pub(crate) async fn status(&mut self, keyspace: Option<&str>) -> Result<StatusResponse, CallError> {
        Self::within(self.timeout, self.maintenance.status(request(keyspace, StatusRequest {}))).await
    }

    pub(crate) async fn hash_kv(
        &mut self,
        keyspace: Option<&str>,
        revision: i64,
    ) -> Result<HashKvResponse, CallError> {
        let message = HashKvRequest { revision };
        Self::within(self.timeout, self.maintenance.hash_kv(request(keyspace, message))).await
    }

    /// The keyspace's revision on this store, by a serializable read.
    pub(crate) async fn revision(&mut self, keyspace: Option<&str>) -> Result<i64, CallError> {
        let response = self.get(keyspace, b"revision?".to_vec(), true).await?;
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// Reads all keys at `revision`, or at the current revision if that is 0. Returns that revision and the keys.
    pub(crate) async fn everything(
        &mut self,
        keyspace: Option<&str>,
        revision: i64,
        serializable: bool,
    ) -> Result<(i64, BTreeMap<Vec<u8>, KeyValue>), CallError> {
        let mut all = BTreeMap::new();
        let mut at = revision;
        let mut key = vec![0];
        loop {
            let message = RangeRequest {
                key: key.into(),
                range_end: vec![0].into(),
                limit: PAGE,
                revision: at,
                serializable,
                ..RangeRequest::default()
            };
            let page = Self::within(self.timeout, self.kv.range(request(keyspace, message))).await?;
            if at == 0 {
                at = page.header.map_or(0, |header| header.revision);
            }
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                all.extend(page.kvs.into_iter().map(|pair| (pair.key.to_vec(), pair)));
                return Ok((at, all));
            };
            key = [&last.key[..], &[0]].concat();
            all.extend(page.kvs.into_iter().map(|pair| (pair.key.to_vec(), pair)));
        }
    }
}
