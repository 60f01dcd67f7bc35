//! Dispatches HTTP/2 requests: to the fast path or the layer stack, on the connection's task or on a task of their own.

use std::convert::Infallible;
use std::error::Error;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{Request, Response};
use pontoon_http2::{Answer, Budget, Call, Handler, Rules};
use pontoon_kv::StreamAbort;
use pontoon_raft_core::types::GroupId;
use pontoon_tls::ConnectionInfo;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};

use crate::access::forwarded_identity::ForwardedIdentity;
use crate::admission::layer::slots_of;
use crate::admission::sending::unless_aborted;
use crate::admission::{self, Account, Charge, Pools, Tenant};
use crate::listener::dismissal::{Dismissal, is_resumable};
use crate::listener::fast_path::{self, FastPath};
use crate::listener::open_connections::OpenConnections;
use crate::listener::stream_queue::{QueueSlot, StreamQueue};
use crate::protocol::deadline::{TIMEOUT, time_left};
use crate::protocol::methods;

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
    fast_path: Option<Arc<FastPath>>,
    stream_queue: StreamQueue,
    pub(crate) rules: Rules,
    pub(crate) pools: Arc<Pools>,
    /// The list through which the store dismisses this listener's connections, if it is one for clients.
    pub(super) open: Option<Arc<OpenConnections>>,
    /// Whether the connections are tunnels, on which stores state their callers' identities.
    pub(crate) is_for_stores: bool,
}

impl ListenerState {
    pub(crate) fn new<S, B>(service: S, fast_path: Option<FastPath>, pools: Arc<Pools>) -> Self
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible> + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let service = BoxCloneSyncService::new(service.map_response(|response| response.map(Body::new)));
        Self {
            service,
            fast_path: fast_path.map(Arc::new),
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

/// The parsed headers that identical calls on one connection share, and their admission state.
pub(crate) struct Head {
    parsed: Arc<fast_path::Head>,
    /// The admission account for fast-path requests with these headers, and the number of request slots that
    /// each takes.
    fast_path: OnceLock<(Arc<Account>, usize)>,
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

impl Client {
    /// Takes the admission slots for a request on the fast path. On `None`, the caller sends the request
    /// through the layer stack, which rejects it if no slots are available.
    fn take_slots(
        &self,
        fast_path: &FastPath,
        head: &Head,
        keyspace: GroupId,
    ) -> Option<(Arc<Account>, Charge)> {
        let (account, slots) = match head.fast_path.get() {
            Some(known) => known,
            None => {
                let account = self.account.for_request();
                account.assign(keyspace.into());
                if !account.claim_connection() {
                    return None;
                }
                head.fast_path.get_or_init(|| (account, slots_of(&head.parsed.request)))
            }
        };
        // The name may have been given to another keyspace since the account was created.
        if account.keyspace() != Some(keyspace) {
            return None;
        }
        Some((Arc::clone(account), fast_path.admission.try_take(account, *slots)?))
    }
}

/// Returns whether a call needs so little CPU that it can run on the connection's task. That includes `Range`
/// and `Txn`, because the service moves their long reads to another thread.
fn is_small(path: &str) -> bool {
    matches!(
        path,
        "/etcdserverpb.KV/Put"
            | "/etcdserverpb.KV/Range"
            | "/etcdserverpb.KV/Txn"
            | "/etcdserverpb.KV/DeleteRange"
            | "/etcdserverpb.Lease/LeaseGrant"
            | "/etcdserverpb.Lease/LeaseRevoke"
    )
}

impl Handler for Client {
    type Head = Head;

    fn head(&self, mut request: Request<()>) -> Head {
        request.extensions_mut().insert(self.info.clone());
        if self.state.is_for_stores {
            let identity = ForwardedIdentity::take_from(request.headers_mut());
            request.extensions_mut().insert(identity);
        }
        let eligible_call =
            self.state.fast_path.as_ref().and_then(|fast_path| fast_path.prepare(&mut request));
        self.account.mark_active();
        if let Some((open, dialled)) = self.state.open.as_ref().zip(request.uri().authority()) {
            self.dismissal.is_movable.get_or_init(|| open.is_shared(dialled));
        }
        let method = methods::at(request.uri().path());
        let (decision, dismissal) = (Mutex::default(), Arc::clone(&self.dismissal));
        Head {
            parsed: Arc::new(fast_path::Head { request, eligible_call, method, decision, dismissal }),
            fast_path: OnceLock::new(),
        }
    }

    fn budget(&self) -> Box<dyn Budget> {
        let account = Arc::clone(&self.account);
        Box::new(SharedBudget {
            charge: Charge::new(&account.pools.request_bytes, Arc::clone(&account)),
            account,
        })
    }

    fn call(&self, head: &Arc<Head>, own: pontoon_http2::Request, answer: Answer) -> Call {
        if let Some(fast_path) = &self.state.fast_path
            && own.timeout.as_ref().is_none_or(|timeout| time_left(timeout).is_some())
            && let Some(admitted) = fast_path.admit(&head.parsed)
            && let Some((account, slots)) = self.take_slots(fast_path, head, admitted.keyspace.group())
        {
            let call = Arc::clone(fast_path).answer(Arc::clone(&head.parsed), admitted, own, answer);
            return Call::Here(Box::pin(admission::scope(account, async move {
                call.await;
                drop(slots);
            })));
        }
        let head = &head.parsed;
        let mut request = head.request.clone().map(|()| Body::new(own.body));
        // Drop the extensions that were prepared for the fast path; the layers compute their own.
        let identity = std::mem::take(request.extensions_mut()).remove::<ForwardedIdentity>();
        request.extensions_mut().insert(self.info.clone());
        if let Some(identity) = identity {
            request.extensions_mut().insert(identity);
        }
        if let Some(timeout) = own.timeout {
            request.headers_mut().insert(TIMEOUT, timeout);
        }
        let abort = (!is_small(head.request.uri().path())).then(StreamAbort::default);
        if let Some(abort) = &abort {
            request.extensions_mut().insert(abort.clone());
        }
        let (account, state, head) = (self.account.for_request(), Arc::clone(&self.state), Arc::clone(head));
        let resumes = is_resumable(head.request.uri().path());
        // The layers start a stream's deadline, so one that has a deadline must not wait before them.
        let queue_slot =
            self.queue_slot.lend().filter(|_| resumes && !request.headers().contains_key(TIMEOUT));
        // Boxed, so that a long-lived stream frees it once its response has begun.
        let response = Box::pin(async move {
            if let Some(slot) = queue_slot {
                state.stream_queue.wait(slot).await;
            }
            let call = state.service.clone().oneshot(request);
            let Ok(response) = admission::scope(Arc::clone(&account), call).await;
            if account.lacks_connection() {
                head.dismissal.shed();
            }
            head.dismissal.observe(head.request.headers(), &response);
            if resumes { head.dismissal.end_with_connection(response) } else { response }
        });
        let call = Box::pin(response.then(|response| answer.send(response)));
        match abort {
            None => Call::Here(call),
            // Dropping the call resets its stream.
            Some(abort) => {
                let pools = Arc::clone(&self.state.pools);
                Call::Apart(Box::pin(async move { _ = unless_aborted(abort, &pools, call).await }))
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use pontoon_flow::tenant_pool::Size;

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
