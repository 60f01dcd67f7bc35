//! The tower layer that admits requests, and sheds load.
//!
//! tower's concurrency limit releases its permit when the response *headers* are ready, so streams would not count; here the slot
//! lives in the response body.
//!
//! A request is billed to its caller or its keyspace, never to its path: each further class that one caller could use would let it
//! take most of what the previous class has left.
//!
//! | request | billed to | pools, in this order |
//! |---|---|---|
//! | a call to a keyspace | the keyspace, once it is routed | requests |
//! | an operator's other calls, and its diagnosis of a keyspace | all operators | requests, reserved requests |
//! | a tenant's other calls | the tenant's keyspace | requests, probe requests |
//! | an anonymous probe | all probes | probe requests |
//! | other anonymous calls | the tenant of unknown keyspaces | requests |

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, ready};

use http::{Extensions, HeaderMap, HeaderValue, Request, Response};
use http_body::{Body, Frame, SizeHint};
use pontoon_kv::outcome;
use pontoon_raft_core::types::GroupId;
use tonic::Status;
use tower::{Layer, Service};

use crate::admission::receiving::ETCD_CALLS;
use crate::admission::{Account, Charge, Pools, Tenant};
use crate::protocol::{SCRAPE_CALL, is_diagnosis};

/// A request takes one extra slot per this many bytes of headers, because HPACK lets a client repeat large
/// headers at almost no cost.
const HEADER_BYTES_PER_SLOT: usize = 4 << 10;

/// The approximate memory of a header map's entry, without its name and value.
const HEADER_ENTRY_BYTES: usize = 100;

/// Rejects requests beyond their connection's or tenant's share of the request slots, with etcd's "too many requests".
///
/// The keyspace of a request is not known here. It gets its slot by the connection's share, and [`assign_tenant`] checks the
/// tenant's share later.
#[derive(Clone, Debug)]
pub(crate) struct AdmissionLayer {
    pools: Arc<Pools>,
    callers: Arc<dyn IdentifyOrigin>,
}

/// The kind of caller that sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Operator,
    /// The holder of a certificate or token that is restricted to this keyspace, and maybe to others.
    Tenant(GroupId),
    Anonymous,
}

/// Authenticates the sender of a request, for billing.
pub(crate) trait IdentifyOrigin: Debug + Send + Sync {
    fn origin(&self, path: &str, headers: &HeaderMap, extensions: &Extensions) -> Origin;
}

/// Treats all callers as one kind.
impl IdentifyOrigin for Origin {
    fn origin(&self, _: &str, _: &HeaderMap, _: &Extensions) -> Origin {
        *self
    }
}

/// Returns the number of slots that a request takes of the limit on concurrent requests. Large headers take
/// extra slots.
pub(crate) fn slots_of<B>(request: &Request<B>) -> usize {
    let entry = |(name, value): (&http::HeaderName, &HeaderValue)| {
        name.as_str().len() + value.len() + HEADER_ENTRY_BYTES
    };
    let uri = request.uri();
    let target = uri.authority().map_or(0, |host| host.as_str().len())
        + uri.path_and_query().map_or(0, |path| path.as_str().len());
    1 + (target + request.headers().iter().map(entry).sum::<usize>()) / HEADER_BYTES_PER_SLOT
}

/// Returns whether a path is a health check or a metrics scrape. None of them is a stream.
fn is_probe(path: &str) -> bool {
    const PROBES: [&str; 7] =
        ["/grpc.health.v1.Health/Check", SCRAPE_CALL, "/livez", "/readyz", "/health", "/metrics", "/version"];
    PROBES.iter().any(|prefix| path.starts_with(prefix))
}

/// Returns whether a call is billed to the keyspace that it is routed to.
fn is_routed(path: &str) -> bool {
    match path.strip_prefix("/etcdserverpb.Cluster/") {
        Some(method) => method == "MemberList",
        None => {
            ETCD_CALLS.iter().any(|prefix| path.starts_with(prefix)) && path != SCRAPE_CALL
                || path.starts_with("/pontoon.v1.Restore/")
        }
    }
}

impl AdmissionLayer {
    pub(crate) fn new(pools: Arc<Pools>) -> Self {
        Self { pools, callers: Arc::new(Origin::Anonymous) }
    }

    /// Returns a layer with the same pools that identifies callers with `callers`.
    pub(crate) fn identifying(self, callers: impl IdentifyOrigin + 'static) -> Self {
        Self { callers: Arc::new(callers), ..self }
    }

    /// Takes `slots` request slots if the shares of the account's connection and tenant allow it. A failure
    /// is not counted as a rejection in the metrics.
    pub(crate) fn try_take(&self, account: &Arc<Account>, slots: usize) -> Option<Charge> {
        let mut charge = Charge::new(&self.pools.requests, Arc::clone(account));
        charge.try_resize(slots).then_some(charge)
    }

    fn take<B>(&self, request: &Request<B>) -> Option<Charge> {
        let (account, slots) = (Account::current(), slots_of(request));
        let path = request.uri().path();
        let origin = || self.callers.origin(path, request.headers(), request.extensions());
        let billed = if is_routed(path) {
            (is_diagnosis(path) && origin() == Origin::Operator)
                .then_some((Tenant::OPERATORS, &self.pools.reserved_requests))
        } else {
            Some(match origin() {
                Origin::Operator => (Tenant::OPERATORS, &self.pools.reserved_requests),
                Origin::Tenant(keyspace) => (keyspace.into(), &self.pools.probe_requests),
                Origin::Anonymous if is_probe(path) => (Tenant::PROBES, &self.pools.probe_requests),
                Origin::Anonymous => (Tenant::UNKNOWN, &self.pools.requests),
            })
        };
        let mut last_resort = &self.pools.requests;
        if let Some((tenant, pool)) = billed {
            account.assign(tenant);
            if tenant != Tenant::PROBES
                && let Some(charge) = self.try_take(&account, slots)
            {
                return Some(charge);
            }
            last_resort = pool;
        }
        let mut charge = Charge::new(last_resort, account);
        charge.resize(slots).then_some(charge)
    }
}

/// The slots that a request takes of the limit on concurrent requests. Its response holds them.
type Slots = Arc<Mutex<Charge>>;

/// The request extension by which [`assign_tenant`] finds the request's slots, to bill them to its tenant.
#[derive(Clone)]
struct SlotsHandle(Weak<Mutex<Charge>>);

fn rejection() -> Status {
    outcome::mark(outcome::too_many_requests(), outcome::NOT_EXECUTED)
}

/// Bills the running request to `tenant`, unless it is billed to its caller already, or did not come through a listener.
///
/// # Errors
/// The tenant has used up its share of the request slots, or the tenant or the client address has used up its
/// share of the connections.
pub(crate) fn assign_tenant<B>(request: &Request<B>, tenant: impl FnOnce() -> Tenant) -> Result<(), Status> {
    let Some(slots) = request.extensions().get::<SlotsHandle>().and_then(|handle| handle.0.upgrade()) else {
        return Ok(());
    };
    let mut slots = slots.lock().unwrap_or_else(PoisonError::into_inner);
    if !slots.assign(tenant()) {
        return Err(rejection());
    }
    if !Account::current().claim_connection() {
        let status = Status::resource_exhausted(
            "pontoon: the client's address or its keyspace holds its share of this store's connections; use fewer connections, \
             or raise the store's limit on open files",
        );
        return Err(outcome::mark(status, outcome::NOT_EXECUTED));
    }
    Ok(())
}

impl<S> Layer<S> for AdmissionLayer {
    type Service = Admission<S>;
    fn layer(&self, inner: S) -> Admission<S> {
        Admission { inner, layer: self.clone() }
    }
}

/// The service of [`AdmissionLayer`], which limits concurrent requests.
#[derive(Clone, Debug)]
pub(crate) struct Admission<S> {
    inner: S,
    layer: AdmissionLayer,
}

impl<S, Q, B> Service<Request<Q>> for Admission<S>
where
    S: Service<Request<Q>, Response = Response<B>>,
    B: Default,
{
    type Response = Response<Held<B>>;
    type Error = S::Error;
    type Future = AdmissionFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Q>) -> Self::Future {
        let Some(charge) = self.layer.take(&request) else { return AdmissionFuture::Refused };
        let slots = Arc::new(Mutex::new(charge));
        request.extensions_mut().insert(SlotsHandle(Arc::downgrade(&slots)));
        AdmissionFuture::Admitted { inner: Box::pin(self.inner.call(request)), slots: Some(slots) }
    }
}

/// The response future of [`AdmissionLayer`], which limits concurrent requests.
pub(crate) enum AdmissionFuture<F> {
    Admitted { inner: Pin<Box<F>>, slots: Option<Slots> },
    Refused,
}

impl<F, B, E> Future for AdmissionFuture<F>
where
    F: Future<Output = Result<Response<B>, E>>,
    B: Default,
{
    type Output = Result<Response<Held<B>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut *self {
            Self::Admitted { inner, slots } => {
                let response = ready!(inner.as_mut().poll(cx))?;
                let slots = slots.take();
                Poll::Ready(Ok(response.map(|body| Held { body, _slots: slots })))
            }
            Self::Refused => Poll::Ready(Ok(rejection().into_http())),
        }
    }
}

/// A response body that holds the request's slots until it ends.
#[derive(Debug)]
pub(crate) struct Held<B> {
    body: B,
    _slots: Option<Slots>,
}

impl<B: Default> Default for Held<B> {
    fn default() -> Self {
        Self { body: B::default(), _slots: None }
    }
}

impl<B: Body + Unpin> Body for Held<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use tower::ServiceExt as _;

    use super::*;

    fn with_slots(slots: usize) -> AdmissionLayer {
        let pools = Pools::default();
        pools.requests.set_capacity(slots);
        AdmissionLayer::new(Arc::new(pools))
    }

    /// Sends a request on a new connection. Returns its response, which holds its slot, if it is admitted.
    async fn call(layer: &AdmissionLayer, origin: Origin, path: &str) -> Option<Response<Held<String>>> {
        let service =
            layer.clone().identifying(origin).layer(tower::service_fn(|request: Request<()>| async move {
                let tenant =
                    || if let Origin::Tenant(keyspace) = origin { keyspace.into() } else { Tenant::UNKNOWN };
                Ok::<Response<String>, Infallible>(
                    assign_tenant(&request, tenant).map_or_else(Status::into_http, |()| Response::default()),
                )
            }));
        let response = service.oneshot(Request::post(path).body(()).unwrap()).await.unwrap();
        let Some(code) = response.headers().get("grpc-status") else { return Some(response) };
        assert_eq!(code, "8");
        assert_eq!(response.headers()[outcome::METADATA], outcome::NOT_EXECUTED);
        None
    }

    #[tokio::test]
    async fn a_stream_holds_its_slot_until_it_ends_and_operators_have_a_reserve() {
        let layer = with_slots(2);
        let first = call(&layer, Origin::Anonymous, "/etcdserverpb.Watch/Watch").await;
        assert!(first.is_some() && call(&layer, Origin::Anonymous, "/etcdserverpb.KV/Put").await.is_none());
        assert!(call(&layer, Origin::Operator, "/pontoon.v1.Admin/Status").await.is_some());
        for path in ["/livez", "/grpc.health.v1.Health/Check"] {
            assert!(call(&layer, Origin::Anonymous, path).await.is_some(), "{path}");
        }
        drop(first);
        assert!(call(&layer, Origin::Anonymous, "/etcdserverpb.KV/Put").await.is_some());
    }

    #[tokio::test]
    async fn no_combination_of_calls_lets_one_caller_lock_out_another() {
        for greedy in [Origin::Tenant(GroupId(1)), Origin::Anonymous] {
            let (layer, mut held) = (with_slots(1000), Vec::new());
            for path in [
                "/etcdserverpb.Watch/Watch",
                "/grpc.health.v1.Health/Watch",
                "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
                "/pontoon.v1.Admin/TailLog",
                "/etcdserverpb.Cluster/MemberList",
                "/etcdserverpb.Maintenance/Status",
                "/readyz",
            ] {
                while let Some(response) = call(&layer, greedy, path).await {
                    held.push(response);
                }
            }
            for (origin, path) in [
                (Origin::Tenant(GroupId(2)), "/etcdserverpb.KV/Put"),
                (Origin::Tenant(GroupId(2)), "/grpc.health.v1.Health/Check"),
                (Origin::Operator, "/pontoon.v1.Admin/Health"),
                (Origin::Operator, "/pontoon.keyspace.v1.Inspect/Usage"),
            ] {
                assert!(call(&layer, origin, path).await.is_some(), "{greedy:?} locks out {path}");
            }
        }
    }

    #[test]
    fn large_headers_take_more_slots() {
        let slots =
            |bytes| slots_of(&Request::post("/").header("token", "x".repeat(bytes)).body(()).unwrap());
        assert_eq!([slots(2_000), slots(16_000)], [1, 4]);
    }
}
