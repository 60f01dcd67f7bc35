//! Executes the calls that change the cluster, one message at a time.
//!
//! Each message is read completely, authorized, recorded as pending, executed, and recorded again with its
//! outcome. From the first record on, this runs on a separate task, so a caller that times out or disconnects
//! does not leave a change without an outcome. The messages of a bulk stream reach the service as separate
//! calls, so each is authorized and recorded separately.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Request, Response};
use http_body::{Body as _, Frame};
use pontoon_kv::keyspace::with_name;
use pontoon_kv::outcome;
use pontoon_proto::framing::{PREFIX_BYTES, message_bytes};
use pontoon_tls::ConnectionInfo;
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Service, ServiceExt as _};

use super::grant::{Grant, trailers};
use super::policy::Policy;
use crate::access::audit::{self, Audited, Auditor, Record};
use crate::access::callers::{Caller, remove_tokens};
use crate::access::rights::{MinRole, Right};
use crate::admission::receiving::ReceivingLayer;
use crate::protocol::methods::{self, Api};

/// The most bytes of a rejected request that are read for its audit record.
const REFUSED_BYTES_MAX: usize = 8 << 10;
/// The longest wait for those bytes. A caller that never sends them must not keep its request slot.
const REFUSED_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of cluster changes in flight on one store. A change keeps running after its caller
/// disconnects, so the limit on concurrent requests does not bound them.
const CHANGES_MAX: usize = 1024;
/// The most messages of a bulk call's request stream that are executed concurrently. With two, the next
/// message is replicated while the keyspaces that the previous one created are still being opened.
const STREAM_MESSAGES_MAX: usize = 2;

/// The successful result of one request message.
enum Reply {
    /// The response message, with its gRPC prefix.
    Message(Bytes),
    /// The response of a call that streams a keyspace. It can be of any size, so it is not buffered.
    Stream(Box<Response<Body>>),
}

/// Executes the calls that change the cluster, and records them in the audit log.
#[derive(Debug)]
pub(crate) struct Changes {
    policy: Arc<Policy>,
    pub(crate) auditor: Arc<dyn Auditor>,
    receiving: ReceivingLayer,
    permits: Arc<Semaphore>,
}

/// The address that a request came from.
pub(crate) fn remote(head: &Request<()>) -> Option<std::net::SocketAddr> {
    head.extensions().get::<ConnectionInfo>().and_then(|connection| connection.remote)
}

/// Attaches `caller` to an authorized call before it goes to its service.
pub(crate) fn set_caller(head: &mut Request<()>, caller: Caller) {
    head.extensions_mut().insert(caller);
    // Keep the operator's token only for the admin API, which passes it on when it forwards a call. Other
    // services would mistake it for the token of a keyspace user.
    if methods::of(head).api != Api::Admin {
        remove_tokens(head.headers_mut());
    }
}

impl Changes {
    pub(crate) fn new(policy: Arc<Policy>, auditor: Arc<dyn Auditor>, receiving: ReceivingLayer) -> Self {
        Self { policy, auditor, receiving, permits: Arc::new(Semaphore::new(CHANGES_MAX)) }
    }

    fn audited(&self, head: &Request<()>, message: &Bytes) -> Audited {
        let message = message.slice(PREFIX_BYTES.min(message.len())..);
        Audited::new(self.policy.audited_caller(head), remote(head), head.uri().path(), message)
    }

    fn record_rejection(&self, head: &Request<()>, message: &Bytes, status: &Status) {
        // Copy the start of the request, so that a queued audit record does not keep a large message in
        // memory.
        let message = Bytes::copy_from_slice(&message[..message.len().min(REFUSED_BYTES_MAX)]);
        let mut audited = self.audited(head, &message);
        audited.end(status);
        self.auditor.note(audited);
    }

    /// Records a refused call that changes no setting of the cluster. Its request is not read, because it may hold a tenant's
    /// data. Anonymous calls are not recorded: they are how the console finds out that it needs a login.
    pub(crate) fn record_refused_read(&self, head: &Request<()>, status: &Status) {
        if self.policy.audited_caller(head).is_some() && status.code() != Code::Unavailable {
            self.record_rejection(head, &Bytes::new(), status);
        }
    }

    /// Lets the service record the rewind that an authorized call writes. The store that executes the call does so.
    pub(crate) fn record_rewinds(&self, head: &mut Request<()>) {
        // The service refuses a malformed name.
        if let Ok(keyspace) = with_name(head.headers(), head.extensions(), str::to_owned) {
            let audit =
                audit::of_rewinds(Arc::clone(&self.auditor), self.audited(head, &Bytes::new()), keyspace);
            head.extensions_mut().insert(audit);
        }
    }

    /// Rejects a call with `status`, and records the first bytes of its request in the audit log.
    pub(crate) async fn refuse(&self, head: &Request<()>, body: Body, status: Status) -> Response<Body> {
        let mut messages = Messages::new(body);
        let read = tokio::time::timeout(REFUSED_READ_TIMEOUT, messages.next(REFUSED_BYTES_MAX)).await;
        let message = read.ok().and_then(Result::ok).flatten().unwrap_or_default();
        self.record_rejection(head, &message, &status);
        status.into_http()
    }

    /// Serves and audits a call that changes the cluster. Its headers have already been authorized.
    pub(crate) async fn serve<S>(
        self: Arc<Self>,
        inner: S,
        head: Request<()>,
        right: Right,
        body: Body,
    ) -> Response<Body>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send,
    {
        let mut messages = Messages::new(Body::new(self.receiving.receive(body)));
        if !methods::of(&head).streams_requests() {
            let message = messages.next(usize::MAX).await.and_then(|message| {
                message.ok_or_else(|| Status::invalid_argument("pontoon: the request has no message"))
            });
            return match self.spawn(inner, head, right, message).await {
                Ok(Reply::Message(reply)) => response(stream::iter([Ok(reply)]).boxed()),
                Ok(Reply::Stream(response)) => *response,
                Err(status) => status.into_http(),
            };
        }
        let messages = stream::unfold(Some(messages), |messages| async move {
            let mut messages = messages?;
            let message = messages.next(usize::MAX).await.transpose()?;
            let messages = message.is_ok().then_some(messages);
            Some((message, messages))
        });
        let replies =
            messages.map(move |message| Arc::clone(&self).spawn(inner.clone(), head.clone(), right, message));
        let message = |reply| match reply? {
            Reply::Message(message) => Ok(message),
            Reply::Stream(_) => {
                Err(outcome::internal("pontoon: a bulk call has returned a stream for one message"))
            }
        };
        response(replies.buffered(STREAM_MESSAGES_MAX).map(message).boxed())
    }

    /// Runs [`Self::execute`] in a task of its own, so that the change and its audit record complete even if
    /// the caller disconnects.
    async fn spawn<S>(
        self: Arc<Self>,
        inner: S,
        head: Request<()>,
        right: Right,
        message: Result<Bytes, Status>,
    ) -> Result<Reply, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Send + 'static,
        S::Future: Send,
    {
        let message = message?;
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            return Err(outcome::mark(outcome::too_many_requests(), outcome::NOT_EXECUTED));
        };
        let task = tokio::spawn(async move {
            let _permit = permit;
            self.execute(inner, head, right, message).await
        });
        task.await
            .unwrap_or_else(|error| Err(outcome::internal(format!("pontoon: the call failed: {error}"))))
    }

    /// Executes and audits one request message. A streamed response is recorded when it begins.
    async fn execute<S>(
        &self,
        inner: S,
        mut head: Request<()>,
        right: Right,
        message: Bytes,
    ) -> Result<Reply, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    {
        if let Err(status) = self.policy.admit(&head, right).map_err(Status::from) {
            self.record_rejection(&head, &message, &status);
            return Err(status);
        }
        let mut record = Record::from(self.audited(&head, &message));
        let method = methods::of(&head);
        let is_bulk = method.streams_requests();
        // Only registry changes need a `Pending` record. Other calls affect one store or one group, and must
        // work without a quorum.
        let changes_registry = right.min_role >= MinRole::OperatorWithQuorum;
        let executed = async {
            if changes_registry && let Err(status) = self.auditor.begin(&mut record).await {
                // The `Pending` audit record could not be stored, so reject the call. Calls on the store's
                // Unix socket are exempt, so that an operator can repair a cluster whose audit log cannot be
                // written.
                if !head.extensions().get::<ConnectionInfo>().is_some_and(|connection| connection.is_own_user)
                {
                    return Err(status);
                }
            }
            // Authorize again, because writing the `Pending` audit record may have taken seconds, and the registry may be stale.
            if !head.extensions().get::<ConnectionInfo>().is_some_and(|connection| connection.is_own_user) {
                self.policy.freshness.before_call(method.catch_up).await?;
            }
            let decided_by = Arc::downgrade(&self.policy.store.registry.borrow());
            let caller = self.policy.admit(&head, right)?;
            let streams = method.is_long_lived() && !is_bulk;
            let grant = streams.then(|| Grant::new(Arc::clone(&self.policy), decided_by, &head));
            set_caller(&mut head, caller);
            let body = Body::new(Frames(stream::iter([Ok(Frame::data(message))]).boxed()));
            let Ok(response) = inner.oneshot(head.map(|()| body)).await;
            match grant.filter(|_| !response.headers().contains_key(Status::GRPC_STATUS)) {
                Some(grant) => Ok(Reply::Stream(Box::new(response.map(|body| grant.check_responses(body))))),
                None => collect(response).await.map(Reply::Message),
            }
        };
        let reply = executed.await;
        match &reply {
            Ok(Reply::Message(reply)) if is_bulk => {
                record.response = Some(reply.slice(PREFIX_BYTES.min(reply.len())..));
            }
            Ok(_) => {}
            Err(status) => record.audited.end(status),
        }
        if changes_registry && reply.is_ok() {
            audit::finish(&*self.auditor, record).await;
        } else {
            tokio::spawn(self.auditor.finish(record));
        }
        reply
    }
}

/// Splits a request body into gRPC messages.
struct Messages {
    body: Body,
    buffer: BytesMut,
}

impl Messages {
    fn new(body: Body) -> Self {
        Self { body, buffer: BytesMut::new() }
    }

    /// The next message with its prefix, truncated to `bytes_max`; `None` at the end of the body.
    async fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Status> {
        loop {
            let wanted = message_bytes(&self.buffer).map(|bytes| bytes.min(bytes_max));
            if let Some(wanted) = wanted.filter(|wanted| *wanted <= self.buffer.len()) {
                return Ok(Some(self.buffer.split_to(wanted).freeze()));
            }
            match poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await.transpose()? {
                Some(frame) => self.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("pontoon: the request ends within a message")),
            }
        }
    }
}

/// Reads a response to its end.
async fn collect(response: Response<Body>) -> Result<Bytes, Status> {
    let (parts, mut body) = response.into_parts();
    let (mut data, mut status) = (BytesMut::new(), Status::from_header_map(&parts.headers));
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        match frame?.into_data() {
            Ok(more) => data.extend_from_slice(&more),
            Err(frame) => status = frame.trailers_ref().and_then(Status::from_header_map),
        }
    }
    match status {
        Some(status) if status.code() == Code::Ok => Ok(data.freeze()),
        Some(status) => Err(status),
        None => Err(Status::unknown("pontoon: the call ended without a status")),
    }
}

/// Builds a gRPC response from the encoded messages in `replies`. It ends at the first error.
fn response(replies: BoxStream<'static, Result<Bytes, Status>>) -> Response<Body> {
    let frames = stream::unfold(Some(replies), |replies| async move {
        let mut replies = replies?;
        Some(match replies.next().await {
            Some(Ok(reply)) => (Ok(Frame::data(reply)), Some(replies)),
            Some(Err(status)) => (trailers(&status), None),
            None => (trailers(&Status::ok("")), None),
        })
    });
    let mut response = Response::new(Body::new(Frames(frames.fuse().boxed())));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// A stream of frames as a body.
struct Frames(BoxStream<'static, Result<Frame<Bytes>, Status>>);

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_next_unpin(cx)
    }
}
