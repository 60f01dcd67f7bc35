//! Dispatches HTTP/2 requests: on the connection's task, or on a task of their own.

use std::convert::Infallible;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use http::{HeaderName, HeaderValue, Request, Response};
use pontoon_http2::{Answer, Budget, Call, Handler, KeepPace, Rules};
use pontoon_kv::StreamAbort;
use pontoon_tls::ConnectionInfo;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};

use crate::access::forwarded_identity::ForwardedIdentity;
use crate::admission::sending::{send, unless_aborted};
use crate::admission::{self, Account, Charge, Pools, Tenant};
use crate::listener::dismissal::Dismissal;
use crate::listener::head;
use crate::listener::open_connections::OpenConnections;
use crate::listener::pipeline::{OWN_HEADERS, Own, Pipeline, RequestBody};
use crate::listener::stream_queue::{QueueSlot, StreamQueue};
use crate::protocol::is_grpc;
use crate::protocol::methods::{self, Trait};

/// The number of distinct header lists that a connection caches: a client's, and a tunnel, which carries many clients' calls.
const CLIENT_HEADS_MAX: usize = 8;
const TUNNEL_HEADS_MAX: usize = 64;

/// The hard limit on the buffers of one client connection: 32 unread streams with full windows. It applies even
/// if the tenant's share of the memory pool is larger. The buffers are charged to the tenant of the latest
/// request, which may not have filled them, so they must not use up that tenant's share.
const BUFFER_BYTES_MAX: usize = 64 << 20;

/// A connection's buffers are not charged against the memory pool up to this size. It exceeds one read from
/// the socket, so pipelined small requests are never reset.
const FREE_BUFFER_BYTES: usize = 64 << 10;

/// The buffered bytes that are free of charge until a connection's first request is routed to a keyspace, in
/// place of [`FREE_BUFFER_BYTES`]. It exceeds what a connection reads before it runs that request.
const UNROUTED_BUFFER_BYTES: usize = 256 << 10;

/// The services and settings of one listener.
pub(crate) struct ListenerState {
    pub(crate) service: BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>,
    /// The pipeline behind `service`. gRPC calls enter it directly, so that they can share their headers.
    pub(super) pipeline: Option<Arc<Pipeline>>,
    stream_queue: StreamQueue,
    pub(crate) rules: Rules,
    pub(crate) pools: Arc<Pools>,
    /// The list through which the store dismisses this listener's connections, if it is one for clients.
    pub(super) open: Option<Arc<OpenConnections>>,
    /// Whether the connections are tunnels, on which stores state their callers' identities.
    pub(crate) is_for_stores: bool,
}

impl ListenerState {
    pub(crate) fn new<S, B>(service: S, pools: Arc<Pools>) -> Self
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible> + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let service = BoxCloneSyncService::new(service.map_response(|response| response.map(Body::new)));
        Self {
            service,
            pipeline: None,
            stream_queue: StreamQueue::default(),
            rules: Rules::default(),
            pools,
            open: None,
            is_for_stores: false,
        }
    }
}

/// One accepted connection.
pub(crate) struct Client {
    pub(crate) state: Arc<ListenerState>,
    pub(crate) info: ConnectionInfo,
    pub(crate) account: Arc<Account>,
    pub(super) dismissal: Arc<Dismissal>,
    pub(super) queue_slot: QueueSlot,
}

/// The headers that identical requests on one connection share.
pub(crate) struct Head {
    parsed: Parsed,
    is_small: bool,
    is_resumable: bool,
}

enum Parsed {
    Grpc(Arc<Pipeline>, Box<head::Head>),
    /// Any other request is for [`ListenerState::service`].
    Other(Box<Request<()>>),
}

impl Head {
    fn request(&self) -> &Request<()> {
        match &self.parsed {
            Parsed::Grpc(_, head) => &head.request,
            Parsed::Other(request) => request,
        }
    }
}

/// Charges a connection's buffers against the memory pool for requests.
#[derive(Debug)]
struct SharedBudget {
    charge: Charge,
    account: Arc<Account>,
}

impl Budget for SharedBudget {
    fn resize(&mut self, bytes: usize) -> bool {
        if bytes > BUFFER_BYTES_MAX {
            self.charge.pool().count_rejection();
            return false;
        }
        if !self.account.is_assigned() {
            if bytes <= UNROUTED_BUFFER_BYTES {
                return true;
            }
            // All connections that have not selected a keyspace use one common share of the memory pool. With a
            // share each, many of them could fill the pool.
            self.account.assign(Tenant::UNKNOWN);
        }
        self.charge.resize(bytes.saturating_sub(FREE_BUFFER_BYTES))
    }
}

impl Handler for Client {
    type Head = Head;

    fn head(&self, mut request: Request<()>) -> Head {
        request.extensions_mut().insert(self.info.clone());
        if self.state.is_for_stores {
            let identity = ForwardedIdentity::take_from(request.headers_mut());
            request.extensions_mut().insert(identity);
        }
        self.account.mark_active();
        if let Some((open, dialled)) = self.state.open.as_ref().zip(request.uri().authority()) {
            self.dismissal.is_movable.get_or_init(|| open.is_shared(dialled));
        }
        let method = methods::attach(&mut request);
        let (is_small, is_resumable) = (method.has(Trait::Inline), method.is_resumed_by_clients());
        let parsed = match self.state.pipeline.as_ref().filter(|_| is_grpc(request.headers())) {
            Some(pipeline) => Parsed::Grpc(Arc::clone(pipeline), Box::new(pipeline.head(method, request))),
            None => Parsed::Other(Box::new(request)),
        };
        Head { parsed, is_small, is_resumable }
    }

    fn heads_max(&self) -> usize {
        if self.state.is_for_stores { TUNNEL_HEADS_MAX } else { CLIENT_HEADS_MAX }
    }

    fn budget(&self) -> Box<dyn Budget> {
        let account = Arc::clone(&self.account);
        Box::new(SharedBudget {
            charge: Charge::new(&account.pools.request_bytes, Arc::clone(&account)),
            account,
        })
    }

    fn own_header_names(&self) -> &'static [HeaderName] {
        &OWN_HEADERS
    }

    fn call(&self, head: &Arc<Head>, own: pontoon_http2::Request, answer: Answer) -> Call {
        self.call_with(head, Vec::new(), own, answer)
    }

    fn call_with(
        &self,
        head: &Arc<Head>,
        headers: Vec<(HeaderName, HeaderValue)>,
        own: pontoon_http2::Request,
        answer: Answer,
    ) -> Call {
        let abort = (!head.is_small).then(StreamAbort::default);
        // The pipeline starts a stream's deadline, so one that has a deadline must not wait before it.
        let queue_slot =
            if head.is_resumable && own.timeout.is_none() { self.queue_slot.lend() } else { None };
        let own =
            Own { timeout: own.timeout, headers, abort: abort.clone(), body: RequestBody::Http2(own.body) };
        let (account, head) = (self.account.for_request(), Arc::clone(head));
        let (state, dismissal) = (Arc::clone(&self.state), Arc::clone(&self.dismissal));
        // Returns the response, unless it is sent.
        let respond = async move {
            if let Some(slot) = queue_slot {
                Box::pin(state.stream_queue.wait(slot)).await;
            }
            let unsent = pin!(async {
                match &head.parsed {
                    Parsed::Grpc(pipeline, head) => {
                        let (response, answer) =
                            pipeline.serve(head, &account, own).await.try_send(answer)?;
                        Some((send(response).map(Body::new), answer))
                    }
                    Parsed::Other(request) => {
                        let Ok(response) =
                            Box::pin(state.service.clone().oneshot(own.into_request(request))).await;
                        Some((response, answer))
                    }
                }
            });
            let (mut response, answer) = admission::scope(Arc::clone(&account), unsent).await?;
            if account.lacks_connection() {
                dismissal.shed();
            }
            dismissal.observe(head.request().headers(), &response);
            if head.is_resumable {
                response = dismissal.end_with_connection(response);
                response.extensions_mut().insert(KeepPace);
            }
            Some(answer.send(response).boxed())
        };
        let finish = |sending: Option<_>| OptionFuture::from(sending).map(drop);
        let Some(abort) = abort else { return Call::Here(Box::pin(respond.then(finish))) };
        // Boxed, so that a long-lived stream frees it once its response has begun.
        let (call, pools) = (Box::pin(respond).then(finish), Arc::clone(&self.state.pools));
        // Dropping the call resets its stream.
        Call::Apart(Box::pin(async move { _ = unless_aborted(abort, &pools, call).await }))
    }
}

#[cfg(test)]
mod tests {
    use pontoon_flow::tenant_pool::Size;
    use pontoon_raft_core::types::GroupId;

    use super::*;
    use crate::admission::Pool;

    #[test]
    fn connections_without_a_keyspace_leave_request_memory_for_keyspaces() {
        let pool = Pool::new("test", Size::of(256 << 20, 4 << 20));
        let budget = |account: Arc<Account>| SharedBudget {
            charge: Charge::new(&pool, Arc::clone(&account)),
            account,
        };
        let mut unrouted: Vec<_> = (0..1_000).map(|_| budget(Account::for_connection())).collect();
        let granted = unrouted.iter_mut().map(|budget| budget.resize(1 << 20)).filter(|fits| *fits).count();
        assert!((200..300).contains(&granted), "{granted}");
        assert!(
            budget(Account::for_connection()).resize(UNROUTED_BUFFER_BYTES),
            "a new client can be routed"
        );
        let routed = Account::for_connection();
        routed.assign(GroupId(1).into());
        assert!(budget(routed).resize(2 << 20));
    }
}
