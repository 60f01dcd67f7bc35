//! The fast path for `KV.Put`, `KV.Txn` and small `KV.Range` calls. They are nearly all calls, and tonic's overhead per
//! call exceeds their own cost.
//!
//! The same handlers serve both paths. Compressed, malformed or incomplete messages, and long lists, are passed to
//! tonic unchanged.

use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Extensions, HeaderMap};
use http_body::{Body as _, Frame};
use pontoon_proto::etcdserverpb::kv_server::KvServer;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use pontoon_proto::framing::{PREFIX_BYTES, message_bytes, prefix};
use prost::Message;
use tonic::body::Body;
use tonic::{Response, Status};
use tower::Service;

use super::{EtcdServices, Lists, Streams, success, write_id};
use crate::consensus::Consensus;
use crate::error::EtcdError;
use crate::keyspace::FoundKeyspace;
use crate::mvcc::list;
use crate::mvcc::state::Keyspace;
use crate::nesting::{self, Undecodable};

/// `etcdserverpb.KV` with a fast path for small calls.
pub struct FastPathKv<C> {
    services: EtcdServices<C>,
    rest: Streams<Lists<KvServer<EtcdServices<C>>>>,
}

impl<C: Consensus> FastPathKv<C> {
    pub(super) fn new(services: &EtcdServices<C>) -> Self {
        Self { services: services.clone(), rest: Streams::new(services.kv_with_lists()) }
    }
}

impl<C> Clone for FastPathKv<C> {
    fn clone(&self) -> Self {
        Self { services: self.services.clone(), rest: self.rest.clone() }
    }
}

impl<C> fmt::Debug for FastPathKv<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FastPathKv").field(&self.services).finish()
    }
}

/// A call that can take the fast path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SmallCall {
    /// `KV.Put`.
    Put,
    /// `KV.Range`.
    Range,
    /// `KV.Txn`.
    Txn,
}

impl SmallCall {
    /// Returns the KV method that an HTTP request calls, if the request can take the fast path.
    pub fn of<B>(request: &http::Request<B>) -> Option<Self> {
        let call = match request.uri().path() {
            "/etcdserverpb.KV/Put" => Self::Put,
            "/etcdserverpb.KV/Range" => Self::Range,
            "/etcdserverpb.KV/Txn" => Self::Txn,
            _ => return None,
        };
        (!request.headers().contains_key("grpc-encoding")).then_some(call)
    }

    /// Whether these bytes are one message with its prefix.
    #[must_use]
    pub fn is_one_message(received: &[u8]) -> bool {
        message_bytes(received) == Some(received.len())
    }

    /// Reads a body to its end, and returns its first message with the prefix, or fewer bytes if it is truncated.
    /// Further messages are discarded, because these calls are unary.
    ///
    /// # Errors
    /// Reading the body fails.
    pub fn read(body: Body) -> BoxFuture<'static, Result<Bytes, Status>> {
        Box::pin(read(body))
    }
}

/// The response to a KV call on the fast path ([`SmallCall`]).
#[derive(Debug)]
pub enum FastPathResponse {
    /// A successful response without metadata: the encoded message, with its gRPC length prefix.
    Message(Bytes),
    /// A complete HTTP response, for an error or any other response that is more than a bare message.
    Response(Box<http::Response<Body>>),
}

impl From<Status> for FastPathResponse {
    fn from(status: Status) -> Self {
        Self::Response(Box::new(status.into_http()))
    }
}

impl FastPathResponse {
    /// Converts a fast-path response to the HTTP response that tonic would send.
    pub fn into_http(self) -> http::Response<Body> {
        match self {
            Self::Message(message) => response(message, HeaderMap::new(), Extensions::new()),
            Self::Response(response) => *response,
        }
    }
}

impl<C: Consensus> Service<http::Request<Body>> for FastPathKv<C> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.rest.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.answer(request)
    }
}

impl<C: Consensus> FastPathKv<C> {
    /// Serves a request. The service is always ready, so `poll_ready` is not needed.
    pub fn answer(&self, request: http::Request<Body>) -> <Self as Service<http::Request<Body>>>::Future {
        let Some(call) = SmallCall::of(&request) else { return Box::pin(self.rest.clone().call(request)) };
        let this = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let answered = async {
                let received = SmallCall::read(body).await?;
                let keyspace = this.services.find(&head.headers, &head.extensions)?;
                this.answer_small(call, keyspace, &http::Request::from_parts(head, ()), received).await
            };
            Ok(answered.await.map_or_else(Status::into_http, FastPathResponse::into_http))
        })
    }

    /// Serves a fast-path call to a keyspace. `received` is the request body as [`SmallCall::read`] returned it.
    /// `head` holds the request's headers, which several calls may share.
    ///
    /// # Errors
    /// The status to send to the client.
    pub async fn answer_small(
        &self,
        call: SmallCall,
        keyspace: Arc<Keyspace>,
        head: &http::Request<()>,
        received: Bytes,
    ) -> Result<FastPathResponse, Status> {
        let services = &self.services;
        let has_too_many_ops = |txn: &[u8]| nesting::has_too_many_ops(txn, services.txn_ops_max());
        let asked = match call {
            SmallCall::Put => message(&received).map(SmallRequest::Put),
            SmallCall::Range => {
                message(&received).filter(|range| !list::is_streamable(range)).map(SmallRequest::Range)
            }
            SmallCall::Txn if payload(&received).is_some_and(|txn| has_too_many_ops(&txn)) => {
                return Err(EtcdError::TooManyOps.status());
            }
            SmallCall::Txn => match payload(&received).map(nesting::decode_request) {
                Some(Err(Undecodable::TooDeep)) => return Err(EtcdError::TooManyOps.status()),
                decoded => decoded.and_then(Result::ok).map(SmallRequest::Txn),
            },
        };
        let Some(asked) = asked else {
            let Ok(response) = self.serve_with_tonic(keyspace, head, received).await;
            return Ok(FastPathResponse::Response(Box::new(response)));
        };
        drop(received);
        let session = services.session_in(keyspace, head.headers(), head.extensions()).await?;
        match asked {
            SmallRequest::Put(r) => answer(services.put_in(&session, write_id(head.headers())?, r).await?),
            SmallRequest::Range(r) => answer(services.range_in(&session, r).await?),
            SmallRequest::Txn(r) => answer(services.txn_in(&session, write_id(head.headers())?, r).await?),
        }
    }

    fn serve_with_tonic(
        &self,
        keyspace: Arc<Keyspace>,
        head: &http::Request<()>,
        received: Bytes,
    ) -> <Self as Service<http::Request<Body>>>::Future {
        let mut request = head.clone().map(|()| Body::new(BufferedBody(Some(received))));
        request.extensions_mut().insert(FoundKeyspace(keyspace));
        Box::pin(self.rest.clone().call(request))
    }
}

/// The message of a [`SmallCall`].
enum SmallRequest {
    Put(PutRequest),
    Range(RangeRequest),
    Txn(TxnRequest),
}

async fn read(mut body: Body) -> Result<Bytes, Status> {
    let mut received = Bytes::new();
    while !body.is_end_stream() {
        let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await else { break };
        let Ok(data) = frame?.into_data() else { continue };
        if received.is_empty() {
            // Keep the first data frame without copying it. It nearly always holds the whole gRPC message.
            received = data;
        } else if message_bytes(&received).is_none_or(|end| received.len() < end) {
            let mut longer = received.try_into_mut().unwrap_or_else(|received| BytesMut::from(&received[..]));
            longer.extend_from_slice(&data);
            received = longer.freeze();
        }
    }
    Ok(received)
}

/// Decodes the gRPC message in a request body, if it is complete and uncompressed.
fn message<M: Message + Default>(received: &Bytes) -> Option<M> {
    M::decode(payload(received)?).ok()
}

/// Returns the gRPC message in a request body without its length prefix, if it is complete and not
/// compressed.
fn payload(received: &Bytes) -> Option<Bytes> {
    let end = message_bytes(received).filter(|end| received[0] == 0 && *end <= received.len())?;
    Some(received.slice(PREFIX_BYTES..end))
}

fn answer<M: Message>(answered: Response<M>) -> Result<FastPathResponse, Status> {
    let (metadata, message, extensions) = answered.into_parts();
    let length = message.encoded_len();
    let prefix = prefix(length).ok_or_else(|| {
        Status::resource_exhausted(
            "pontoon: a response must be smaller than 4 GiB; request less data at a time",
        )
    })?;
    let mut data = Vec::with_capacity(PREFIX_BYTES + length);
    data.put_slice(&prefix);
    message.encode_raw(&mut data);
    Ok(if metadata.is_empty() && extensions.is_empty() {
        FastPathResponse::Message(data.into())
    } else {
        FastPathResponse::Response(Box::new(response(data.into(), metadata.into_headers(), extensions)))
    })
}

fn response(message: Bytes, headers: HeaderMap, extensions: Extensions) -> http::Response<Body> {
    let mut response = http::Response::new(Body::new(Answer::Message(message)));
    *response.headers_mut() = headers;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    *response.extensions_mut() = extensions;
    response
}

/// The part of a fast-path response body that remains to be sent.
enum Answer {
    Message(Bytes),
    Status,
    Nothing,
}

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match std::mem::replace(&mut *self, Self::Nothing) {
            Self::Message(message) => {
                *self = Self::Status;
                Poll::Ready(Some(Ok(Frame::data(message))))
            }
            Self::Status => Poll::Ready(Some(Ok(success()))),
            Self::Nothing => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Nothing)
    }
}

/// An HTTP request body that yields bytes which the fast path has already read.
struct BufferedBody(Option<Bytes>);

impl http_body::Body for BufferedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.take().filter(|all| !all.is_empty()).map(|all| Ok(Frame::data(all))))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    struct Chunks(VecDeque<Bytes>);

    impl http_body::Body for Chunks {
        type Data = Bytes;
        type Error = Status;
        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
        }
    }

    fn put(value: usize) -> (PutRequest, Vec<u8>) {
        let put = PutRequest { key: "k".into(), value: vec![7; value].into(), ..PutRequest::default() };
        let mut bytes = vec![0];
        bytes.extend_from_slice(&u32::try_from(put.encoded_len()).expect("short").to_be_bytes());
        bytes.extend_from_slice(&put.encode_to_vec());
        (put, bytes)
    }

    #[tokio::test]
    async fn a_message_is_read_across_any_frames_and_trailing_data_is_discarded() {
        for value in [0, 10, 100_000] {
            let (put, bytes) = put(value);
            for (times, size) in [(1, 3), (1, 4_096), (1, 1 << 20), (5, 1_000), (5, 1 << 20)] {
                let all = bytes.repeat(times);
                let pieces = all.chunks(size).map(Bytes::copy_from_slice).collect();
                let received = read(Body::new(Chunks(pieces))).await.expect("whole");
                assert_eq!(message::<PutRequest>(&received).as_ref(), Some(&put), "{value} bytes by {size}");
                assert!(received.len() < bytes.len() + size);
            }
        }
    }

    #[tokio::test]
    async fn incomplete_compressed_and_malformed_messages_go_to_tonic() {
        let (_, bytes) = put(10);
        let compressed = [&[1], &bytes[1..]].concat();
        let broken = [&[0, 0, 0, 0, 1][..], &[255]].concat();
        for bad in [&[][..], &bytes[..4], &bytes[..9], &compressed, &broken] {
            let pieces = VecDeque::from([Bytes::copy_from_slice(bad)]);
            let received = read(Body::new(Chunks(pieces))).await.expect("what there is");
            assert_eq!(&received[..], bad);
            assert_eq!(message::<PutRequest>(&received), None);
        }
    }
}
