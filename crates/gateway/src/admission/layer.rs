//! The tower layer that admits requests, and sheds load.
//!
//! tower's concurrency limit releases its permit when the response *headers* are ready, so streams would not count; here the slot
//! lives in the response body.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, ready};

use http::{HeaderValue, Request, Response};
use http_body::{Body, Frame, SizeHint};
use pontoon_kv::outcome;
use tonic::Status;
use tower::{Layer, Service};

use crate::admission::receiving::ETCD_CALLS;
use crate::admission::{Account, Charge, Pool, Tenant, metrics};

/// The request slots that only operators, health checks and metrics scrapes may use, in addition to those for
/// all requests.
const RESERVED_SLOTS: usize = 2_000;

/// A connection that holds at most this many request slots counts as *light*, and may exceed its tenant's
/// usual share (see `pool.rs`).
const LIGHT_SLOTS: usize = 16;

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
    slots: Arc<Pool>,
    reserved: Arc<Pool>,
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

/// Returns the class of a request that may use the reserved slots, or `None` for a tenant's request.
fn reserved_class(path: &str) -> Option<Tenant> {
    const PROBES: [&str; 7] = [
        "/grpc.health.",
        "/etcdserverpb.Maintenance/Status",
        "/livez",
        "/readyz",
        "/health",
        "/metrics",
        "/version",
    ];
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| path.starts_with(prefix));
    if has_prefix(&PROBES) {
        Some(Tenant::PROBES)
    } else if path.starts_with("/etcdserverpb.Cluster/")
        || !has_prefix(&ETCD_CALLS) && !path.starts_with("/pontoon.v1.Restore/")
    {
        Some(Tenant::OPERATORS)
    } else {
        None
    }
}

impl AdmissionLayer {
    /// Allows `requests_max` requests and streams at a time, and [`RESERVED_SLOTS`] more.
    pub(crate) fn new(requests_max: usize) -> Self {
        Self {
            slots: Pool::new(requests_max, LIGHT_SLOTS, &metrics::REQUESTS),
            reserved: Pool::new(RESERVED_SLOTS, LIGHT_SLOTS, &metrics::RESERVED_REQUESTS),
        }
    }

    /// Takes `slots` request slots if the shares of the account's connection and tenant allow it. A failure
    /// is not counted as a rejection in the metrics.
    pub(crate) fn try_take(&self, account: &Arc<Account>, slots: usize) -> Option<Charge> {
        let mut charge = self.slots.charge(Arc::clone(account));
        charge.try_resize(slots).then_some(charge)
    }

    fn take<B>(&self, request: &Request<B>) -> Option<Charge> {
        let (account, slots) = (Account::current(), slots_of(request));
        let mut last_resort = &self.slots;
        if let Some(class) = reserved_class(request.uri().path()) {
            account.assign(class);
            if let Some(charge) = self.try_take(&account, slots) {
                return Some(charge);
            }
            last_resort = &self.reserved;
        }
        let mut charge = last_resort.charge(account);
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

/// Bills the running request to `tenant`, unless it is a probe or an operator's request (which may use the
/// reserved slots), or did not come through a listener.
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

    #[tokio::test]
    async fn a_stream_holds_its_slot_until_it_ends_and_operators_have_a_reserve() {
        let service = AdmissionLayer::new(2).layer(tower::service_fn(|request: Request<()>| async move {
            let assigned = assign_tenant(&request, || Tenant::UNKNOWN);
            Ok::<Response<String>, Infallible>(
                assigned.map_or_else(Status::into_http, |()| Response::default()),
            )
        }));
        let call = async |path| service.clone().oneshot(Request::post(path).body(()).unwrap()).await.unwrap();
        let is_served = |response: &Response<Held<String>>| !response.headers().contains_key("grpc-status");
        let first = call("/etcdserverpb.Watch/Watch").await;
        let refused = call("/etcdserverpb.KV/Put").await;
        assert!(is_served(&first));
        assert_eq!(refused.headers()["grpc-status"], "8");
        assert_eq!(refused.headers()[outcome::METADATA], outcome::NOT_EXECUTED);
        for path in ["/pontoon.v1.Admin/Status", "/livez", "/grpc.health.v1.Health/Check"] {
            assert!(is_served(&call(path).await), "{path}");
        }
        drop(first);
        assert!(is_served(&call("/etcdserverpb.KV/Put").await));
    }

    #[test]
    fn large_headers_take_more_slots() {
        let slots =
            |bytes| slots_of(&Request::post("/").header("token", "x".repeat(bytes)).body(()).unwrap());
        assert_eq!([slots(2_000), slots(16_000)], [1, 4]);
    }
}
