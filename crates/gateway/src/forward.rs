//! Forwards requests that this store cannot serve to a store that can, without decoding them.
//!
//! Every store accepts every call. A store without a replica of the keyspace acts as an HTTP/2 proxy, so streams, trailers
//! and statuses pass through unchanged. So does a store whose replica [cannot serve](pontoon_node::internal::ReplicaHealth) while
//! another is better off. Long-lived calls outlive the replica that serves them (`forward/resume.rs`), and unary calls leave a
//! replica that fails (`forward/unary.rs`).
//!
//! A starting store completes the startup handshake with its peers before it opens its replicas. Requests wait for that.
//!
//! An unknown name may belong to a keyspace that was just created. `forward/lookup.rs` checks that, and the request waits until this
//! store has opened its replica or knows a store that has one. A dormant (not loaded) keyspace is opened on the same path.

pub(crate) mod channels;
pub(crate) mod leases;
mod list;
pub(crate) mod lookup;
pub(crate) mod relay;
mod request;
mod response;
mod resume;
mod tunnel;
mod unary;
mod upstream;

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Request, Response};
use http_body::Body as _;
use pontoon_cluster::StoreHandle;
use pontoon_cluster::dormant;
use pontoon_http2::EncodedHead;
use pontoon_kv::keyspace::{Directory as _, FoundKeyspace, HiddenKeyspace, with_name};
use pontoon_kv::{FastPathResponse, outcome};
use pontoon_node::internal::{
    Candidate, Condition, Need, awaits_report, has_stopped_rpc, health_changes, is_alert, ranked_stores,
    replica_health, until_reported,
};
use pontoon_platform::task::in_order;
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tower::{Service, ServiceExt as _};

use self::request::ForwardedRequest;
use self::upstream::{Call, Dispatcher, Upstream};
use crate::access::callers::hops;
use crate::admission::receiving::ReceivingLayer;
use crate::admission::{Account, Pools, Tenant};
use crate::forward::channels::Channels;
use crate::forward::lookup::KeyspaceLookup;
use crate::listener::stage::{Stages, StartupStage};
use crate::protocol::methods::{self, Api};
use crate::tenancy::distributed_limits::{DemandPoller, DistributedLimiter};
use crate::tenancy::rate_limits::Meter;

/// The maximum number of times that a request is forwarded: once to a store that has the keyspace, and once
/// more if that store has just lost its replica, or its replica cannot serve. A detour also takes two. (Older versions that forward calls to the leader add one
/// hop.) Further hops could only follow stale placement information.
pub(crate) const HOPS_MAX: u8 = 2;

/// The longest that a request waits for this store to start serving, or for a registered keyspace to open here. That takes
/// milliseconds, unless the disk or CPU is overloaded or the startup handshake lacks a quorum.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// The polling interval while a request waits for its keyspace to open and the keyspace directory signals no
/// change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The polling interval while the store is still opening its replicas.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Routes requests, and forwards those whose keyspace has no replica on this store that can serve.
#[derive(Clone, Debug)]
pub(crate) struct Forwarder(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    store: StoreHandle,
    stages: Stages,
    lookups: KeyspaceLookup,
    dispatcher: Dispatcher,
    limiter: DistributedLimiter,
    pools: Arc<Pools>,
    receiving: ReceivingLayer,
}

impl Forwarder {
    pub(crate) fn new(
        store: StoreHandle,
        stages: Stages,
        channels: Channels,
        pools: Arc<Pools>,
        receiving: ReceivingLayer,
    ) -> Self {
        let lookups = KeyspaceLookup::new(store.clone());
        let limiter = DistributedLimiter::default();
        let dispatcher = Dispatcher { node: store.node.clone(), channels, pools: Arc::clone(&pools) };
        Self(Arc::new(Shared { store, stages, lookups, dispatcher, limiter, pools, receiving }))
    }

    /// Returns the stores that serve forwarded calls now.
    pub(crate) fn upstreams(&self) -> Vec<StoreId> {
        self.0.dispatcher.channels.with_forwarded_calls()
    }

    /// Runs distributed rate limiting for this store's keyspaces until the future is dropped.
    pub(crate) fn run_distributed_limits(&self) -> BoxFuture<'static, ()> {
        let shared = &self.0;
        let poller = DemandPoller {
            store: shared.store.clone(),
            channels: shared.dispatcher.channels.clone(),
            relay: shared.dispatcher.channels.clone().into(),
        };
        Box::pin(shared.limiter.clone().run(poller))
    }

    /// Returns the account of the running request.
    pub(crate) fn account(&self) -> Arc<Account> {
        Account::current_in(&self.0.pools)
    }

    /// Routes a request using only local state.
    pub(crate) fn route(&self, request: &Request<()>, account: &Account) -> Route {
        self.0.route(request, || account.ordinal())
    }

    /// Returns the tenant to which admission control bills a request.
    pub(crate) fn tenant(&self, route: &Route, request: &Request<()>) -> Tenant {
        self.0.tenant(route, request)
    }

    /// Waits until the route [is settled](Route::is_settled), or a timeout has passed.
    pub(crate) async fn settle(&self, mut route: Route, request: &Request<()>) -> Route {
        if let Route::Starting = route {
            route = self.0.route_during_startup(request).await;
        }
        if let Route::Unknown(name) | Route::NotOpen(name) = &route {
            route = self.0.route_after_lookup(request, name).await;
        }
        match route {
            Route::Unreported(found) => self.0.route_after_report(request, found).await,
            settled => settled,
        }
    }

    /// Serves a request on its route: by `inner`, or by another store.
    pub(crate) fn dispatch<S>(
        &self,
        route: Route,
        inner: S,
        mut request: Request<Body>,
    ) -> BoxFuture<'static, Response<Body>>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
        S::Future: Send + 'static,
    {
        let shared = Arc::clone(&self.0);
        let found = match (resume::prepare(&mut request), route) {
            (Some(kind), Route::Local(Some(_)) | Route::Remote(_)) => {
                return Box::pin(resume::serve(shared, resume::Local::new(inner), kind, request));
            }
            (_, Route::Remote(upstream)) => return Box::pin(upstream::forward(shared, upstream, request)),
            (_, Route::Refused(status)) => return Box::pin(std::future::ready(status.into_http())),
            (_, Route::Local(found)) => found,
            (_, Route::Unreported(found)) => Some(found),
            // The local service tells the client that the keyspace is unknown.
            (_, Route::Starting | Route::Unknown(_) | Route::NotOpen(_)) => None,
        };
        let is_detour = methods::of(&request).resumption.is_some() && hops(request.headers()) > 1;
        let watched = found.as_ref().filter(|_| is_detour).map(|FoundKeyspace(keyspace)| keyspace.group());
        Box::pin(async move {
            let response = shared.serve_here(found, inner, request).await;
            match watched.filter(|_| !response.body().is_end_stream()) {
                Some(group) => response.map(|body| resume::while_serving(shared, group, body)),
                None => response,
            }
        })
    }

    /// Forwards a unary call whose `message` has arrived. `encoded` has the headers of `request`, from [`Upstream::encode`], and
    /// `own_headers`.
    ///
    /// # Errors
    /// No store has responded.
    pub(crate) async fn forward_message(
        &self,
        upstream: &Upstream,
        request: &Request<()>,
        own_headers: &[(HeaderName, HeaderValue)],
        encoded: &EncodedHead,
        timeout: Option<HeaderValue>,
        message: Bytes,
    ) -> Result<FastPathResponse, Status> {
        let call =
            Call { head: request, own_headers, timeout, request: ForwardedRequest::of_message(message) };
        upstream.send(&self.0.dispatcher, &call, encoded, None).await
    }

    /// Runs a unary call at the local replica. Returns the stores to try instead if that replica cannot serve it, and the call is
    /// a read or was not executed. Any other write fails once this store is cut off. `message` is the call's message.
    pub(crate) async fn serve_or_leave(
        &self,
        request: &Request<()>,
        message: &Bytes,
        served: Pin<&mut impl Future<Output = Result<FastPathResponse, Status>>>,
    ) -> ControlFlow<Upstream, Result<FastPathResponse, Status>> {
        let is_read = || unary::is_read(methods::of(request), || message.clone());
        let upstream = || match self.0.route(request, || self.0.connection()) {
            Route::Remote(upstream) if methods::of(request).is_unary() => Some(upstream),
            _ => None,
        };
        let outdone = async {
            // A call at a store without any sign of trouble needs no timer.
            let (node, mut cut_off_since) = (&self.0.store.node, None);
            let mut changes = health_changes(node, node.store());
            if !is_alert(node) {
                let _ = in_order(changes.changed()).await;
            }
            let check = || {
                let upstream = upstream()?;
                if is_read() {
                    return Some(ControlFlow::Break(upstream));
                }
                let since = cut_off_since.take().unwrap_or_else(Instant::now);
                cut_off_since = self.0.is_cut_off(&upstream.name).then_some(since);
                let is_lost = cut_off_since?.elapsed() >= unary::WRITE_CUT_OFF_WAIT_MAX;
                is_lost.then(|| ControlFlow::Continue(Err(unary::outdone())))
            };
            Box::pin(unary::until_some(check)).await
        };
        let result = tokio::select! {
            biased;
            result = served => result,
            decided = outdone => return decided,
        };
        let error = match &result {
            Ok(FastPathResponse::Message(_)) => None,
            Ok(FastPathResponse::Response(response)) => unary::transient_error(response),
            Err(status) => unary::is_transient(status).then(|| status.clone()),
        };
        let may_repeat = error.is_some_and(|error| unary::is_not_executed(&error) || is_read());
        may_repeat.then(upstream).flatten().map_or(ControlFlow::Continue(result), ControlFlow::Break)
    }

    /// Returns a service that routes its requests, and serves those for local replicas by `inner`.
    pub(crate) fn layer<S>(&self, inner: S) -> Forward<S> {
        Forward { inner, forwarder: self.clone() }
    }

    pub(crate) fn limiter(&self) -> &DistributedLimiter {
        &self.0.limiter
    }
}

/// The routing decision for a request.
pub(crate) enum Route {
    /// This store serves the request. The value is the keyspace that the request addresses, if any.
    Local(Option<FoundKeyspace>),
    /// The request is forwarded to another store.
    Remote(Upstream),
    /// The request is rejected.
    Refused(Status),
    /// This store is still starting, and may not know yet which keyspaces exist or where they are.
    Starting,
    /// The local replica is behind, and the other replicas have not reported their states yet.
    Unreported(FoundKeyspace),
    /// No keyspace of this name is known here.
    Unknown(String),
    /// Another store forwarded the request here, but the keyspace is not open on this store.
    NotOpen(String),
}

impl Route {
    /// Returns whether the route can be followed without waiting for the registry or a replica.
    pub(crate) fn is_settled(&self) -> bool {
        matches!(self, Self::Local(_) | Self::Remote(_) | Self::Refused(_))
    }
}

fn not_executed(message: impl Into<String>) -> Status {
    outcome::mark(Status::unavailable(message), outcome::NOT_EXECUTED)
}

fn not_open(name: &str) -> Status {
    not_executed(format!(
        "pontoon: the keyspace {name:?} is not open on this store yet; try again, or ask another store"
    ))
}

/// Returns whether a request may go to another replica although this store has one.
fn is_movable<B>(request: &Request<B>) -> bool {
    let method = methods::of(request);
    // The store that resumes a call must know which replica serves it.
    let hops_max = if method.resumption.is_some() { 1 } else { HOPS_MAX };
    hops(request.headers()) < hops_max && method.api.is_movable()
}

impl Shared {
    /// Returns the ordinal of the running request's connection.
    fn connection(&self) -> u64 {
        Account::current_in(&self.pools).ordinal()
    }

    /// Routes a request using only local state. `connection` returns the ordinal of its connection.
    fn route<B>(&self, request: &Request<B>, connection: impl FnOnce() -> u64) -> Route {
        if !methods::of(request).api.is_routed() {
            return Route::Local(None);
        }
        let is_hidden = request.extensions().get::<HiddenKeyspace>().is_some();
        // During startup only requests for unknown keyspace names wait. Those for known keyspaces are routed
        // at once.
        let unknown = |name: &str| {
            if self.stages.serves() { Route::Unknown(name.to_owned()) } else { Route::Starting }
        };
        let route = with_name(request.headers(), request.extensions(), |name| {
            if is_hidden {
                return unknown(name);
            }
            let upstream = |stores| Route::Remote(Upstream { name: name.to_owned(), stores });
            if let Some(keyspace) = self.store.directory.find(name) {
                let is_movable = is_alert(&self.store.node) && is_movable(request);
                let is_unreported = |group| awaits_report(&self.store.node, group);
                if is_movable && self.store.registry.borrow().group_named(name).is_some_and(is_unreported) {
                    return Route::Unreported(FoundKeyspace(keyspace));
                }
                let better =
                    is_movable.then(|| self.better_than_local(request, name, connection())).flatten();
                return better.map_or(Route::Local(Some(FoundKeyspace(keyspace))), upstream);
            }
            if self.store.directory.elsewhere(name).is_none() {
                return unknown(name);
            }
            if hops(request.headers()) >= HOPS_MAX {
                return Route::NotOpen(name.to_owned());
            }
            // The origin's report that it is cut off may arrive later than its call.
            let (ranked, origin) = (self.ranked(request, name, connection()), resume::origin(request));
            upstream(ranked.iter().map(|it| it.store).filter(|store| Some(*store) != origin).collect())
        });
        // Route a request with a malformed keyspace name locally: the service rejects it.
        route.unwrap_or(Route::Local(None))
    }

    /// Routes a request that arrived during startup, before its keyspace was open. That keyspace is opened with priority.
    async fn route_during_startup(&self, request: &Request<()>) -> Route {
        let until = Instant::now() + OPEN_TIMEOUT;
        while !self.stages.reached(StartupStage::Serving, STARTUP_POLL_INTERVAL).await {
            if Instant::now() >= until {
                return Route::Refused(outcome::mark(outcome::no_leader(), outcome::NOT_EXECUTED));
            }
            match self.route(request, || self.connection()) {
                Route::Starting => {}
                settled => return settled,
            }
            if request.extensions().get::<HiddenKeyspace>().is_none() {
                // Ignore the error: a request with a malformed keyspace name was already routed above.
                let _ = with_name(request.headers(), request.extensions(), |name| self.ask_for(name));
            }
        }
        self.route(request, || self.connection())
    }

    /// Routes a request once the other replicas have reported their states. If they do not, the `local` one serves it.
    async fn route_after_report(&self, request: &Request<()>, local: FoundKeyspace) -> Route {
        until_reported(&self.store.node, &self.store.registry, local.0.group()).await;
        match self.route(request, || self.connection()) {
            route if route.is_settled() => route,
            _ => Route::Local(Some(local)),
        }
    }

    /// Requests that a keyspace be opened with priority, if it belongs on this store.
    fn ask_for(&self, name: &str) {
        if let Some(group) = self.group_named(name)
            && !self.store.node.wake(group, Need::Now)
        {
            self.store.directory.ask_for(group);
        }
    }

    /// Returns the tenant to which admission control bills a request.
    fn tenant<B>(&self, route: &Route, request: &Request<B>) -> Tenant {
        let group = match route {
            Route::Local(found) => found.as_ref().map(|found| found.0.group()),
            _ if request.extensions().get::<HiddenKeyspace>().is_some() => None,
            _ => with_name(request.headers(), request.extensions(), |name| self.group_named(name))
                .ok()
                .flatten(),
        };
        group.map_or(Tenant::UNKNOWN, Tenant::from)
    }

    fn group_named(&self, name: &str) -> Option<GroupId> {
        self.store.registry.borrow().names.get(name).copied().map(GroupId)
    }

    /// Routes a request whose keyspace is unknown or not open on this store. If the keyspace exists, waits until it can be
    /// routed.
    async fn route_after_lookup(&self, request: &Request<()>, name: &str) -> Route {
        // Subscribe before the lookup, so that no change of the keyspace directory is missed.
        let mut changes = self.store.directory.changes();
        let is_hidden = request.extensions().get::<HiddenKeyspace>().is_some();
        match self.lookups.exists(name, is_hidden).await {
            // The keyspace does not exist. The local service returns that error to the client.
            Ok(false) => return Route::Local(None),
            Ok(true) => {}
            Err(status) => return Route::Refused(status),
        }
        // Wait for a leader of the newly opened keyspace. KV calls do that themselves, but other calls would
        // fail with "no leader".
        if methods::of(request).api != Api::Keys
            && let Some(group) = self.group_named(name)
        {
            dormant::awake(&self.store.node, &self.store.directory, group).await;
        }
        let settled = async {
            loop {
                match self.route(request, || self.connection()) {
                    Route::Unknown(_) | Route::NotOpen(_) => {}
                    settled => return settled,
                }
                self.ask_for(name);
                // `changed` cannot fail, because the keyspace directory outlives this call. Poll as well,
                // because the directory sends no notification when a replica has fetched its lost state from
                // another store.
                let _ = tokio::time::timeout(POLL_INTERVAL, in_order(changes.changed())).await;
            }
        };
        tokio::time::timeout(OPEN_TIMEOUT, settled).await.unwrap_or_else(|_| Route::Refused(not_open(name)))
    }

    /// Returns the other stores for a request to the keyspace `name`, best first.
    fn ranked<B>(&self, request: &Request<B>, name: &str, connection: u64) -> Vec<Candidate> {
        let (registry, may_detour) = (self.store.registry(), hops(request.headers()) == 0);
        let ranked = |group| ranked_stores(&self.store.node, &registry, group, connection, may_detour);
        registry.group_named(name).map(ranked).unwrap_or_default()
    }

    /// Returns whether this store reaches no quorum of the keyspace `name`.
    fn is_cut_off(&self, name: &str) -> bool {
        let condition = |group| replica_health(&self.store.node, group, self.store.node.store()).condition;
        self.store.registry.borrow().group_named(name).map(condition) == Some(Condition::CutOff)
    }

    /// Returns the other stores for a request, if the local replica cannot serve and the first of them is better off.
    fn better_than_local<B>(
        &self,
        request: &Request<B>,
        name: &str,
        connection: u64,
    ) -> Option<Vec<StoreId>> {
        let (node, registry) = (&self.store.node, self.store.registry());
        let group = registry.group_named(name)?;
        let own = replica_health(node, group, node.store());
        // A replica that is marked for removal serves until the reconciler withdraws it. If its calls left earlier, the leader would
        // remove it as unused, and they would return to it once the store is no longer alert.
        let is_marked = own.condition == Condition::Indirect && group.on(node.store().0).is_some();
        if own.condition == Condition::Serving
            || is_marked
            || has_stopped_rpc(node)
            || !self.dispatcher.channels.has_tunnels()
        {
            return None;
        }
        let others = self.ranked(request, name, connection);
        own.is_worse_than(&others.first()?.health).then(|| others.iter().map(|it| it.store).collect())
    }

    /// Serves a request on this store, within the limits of its keyspace.
    async fn serve_here<S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>>(
        &self,
        found: Option<FoundKeyspace>,
        inner: S,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let admit = |FoundKeyspace(keyspace): &FoundKeyspace| Meter::admit(keyspace, &self.limiter, &request);
        let meter = match found.as_ref().map(admit).transpose() {
            Ok(meter) => meter.unwrap_or_default(),
            Err(refused) => return refused.into_http(),
        };
        // The replica may be removed from the directory before the service looks it up, and can still serve this request.
        if let Some(found) = found {
            request.extensions_mut().insert(found);
        }
        let served = Box::pin(inner.oneshot(request.map(|body| meter.counted(body))));
        let Ok(response) = meter.in_class(served).await;
        response.map(|body| meter.counted(body))
    }
}

/// A service that forwards the requests for keyspaces without a local replica, and passes the others to `S`.
#[derive(Clone)]
pub(crate) struct Forward<S> {
    inner: S,
    forwarder: Forwarder,
}

impl<S> Service<Request<Body>> for Forward<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (Self { inner, forwarder }, (head, body)) = (self.clone(), request.into_parts());
        Box::pin(async move {
            let mut head = Request::from_parts(head, ());
            methods::attach(&mut head);
            let route = forwarder.settle(forwarder.route(&head, &forwarder.account()), &head).await;
            Ok(forwarder.dispatch(route, inner, head.map(|()| body)).await)
        })
    }
}
