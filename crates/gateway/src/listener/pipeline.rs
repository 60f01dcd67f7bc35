//! The path of every request from its listener to its service.
//!
//! | step | decided |
//! |---|---|
//! | gRPC's rules, the work class, the kind of call | once for a connection's headers (`listener/head.rs`) |
//! | authorization | once for these headers and a version of the registry, unless an operator calls |
//! | counters, request slots, the deadline, the route, the keyspace's limits, the fair queue | for each call |
//!
//! The steps are function calls within one future, because a tower layer for each would cost more than a small call. Tower composes only
//! the translation from JSON in front of the pipeline, and the services behind it.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body as FullBody;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Request, Response};
use pontoon_cluster::NodeConsensus;
use pontoon_http2::{Answer, Incoming};
use pontoon_kv::internal::Accounts;
use pontoon_kv::keyspace::{BoundKeyspace, FoundKeyspace};
use pontoon_kv::{FastPathKv, FastPathResponse, Keyspace, SmallCall, StreamAbort};
use pontoon_proto::metadata::{ENTRY_ID, FORWARDED};
use tonic::Status;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};
use tracing::Instrument as _;

use super::head::{Authorized, Head};
use crate::access::grant;
use crate::access::guard::{Guard, Verdict};
use crate::admission::receiving::ReceivingLayer;
use crate::admission::slots::{Admission, assign_tenant, hold};
use crate::admission::{Account, Charge};
use crate::forward::{Forwarder, Route};
use crate::protocol::deadline::{self, TIMEOUT, time_left};
use crate::protocol::methods::{self, GrpcMethod, Queueing};
use crate::protocol::{inflated, violation};
use crate::telemetry::calls::{self, observe};
use crate::telemetry::latency::RequestTimes;
use crate::telemetry::traces::{PARENT, Parent, Traces};
use crate::tenancy::bill::Bill;
use crate::tenancy::rate_limits::Meter;
use crate::tenancy::{Admitter, FairQueue};

pub(super) type Services = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// The headers besides `grpc-timeout` that differ from call to call. No decision of a [`Head`] depends on them.
pub(super) static OWN_HEADERS: [HeaderName; 2] =
    [HeaderName::from_static(PARENT), HeaderName::from_static(ENTRY_ID)];

/// The counters and limits of a listener's requests.
pub(super) struct Accounting {
    pub(super) admission: Admission,
    pub(super) times: RequestTimes,
    pub(super) traces: Option<Traces>,
    pub(super) accounts: Arc<Accounts>,
}

/// The checks and the services of one listener.
pub(super) struct Pipeline {
    /// `None` for callers in this process, whose own requests were counted and admitted.
    pub(super) accounting: Option<Accounting>,
    pub(super) bound: Option<BoundKeyspace>,
    pub(super) guard: Guard,
    pub(super) forwarder: Forwarder,
    pub(super) receiving: ReceivingLayer,
    pub(super) queue: FairQueue,
    pub(super) keys: FastPathKv<NodeConsensus>,
    /// The services for a request whose message was read.
    pub(super) services: Services,
    /// The same services behind [`Self::receiving`], for a request that they read themselves.
    pub(super) reading_services: Services,
}

/// The parts of a call that it does not share with others.
pub(super) struct Own {
    pub(super) timeout: Option<HeaderValue>,
    /// The call's [`OWN_HEADERS`].
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) abort: Option<StreamAbort>,
    pub(super) body: RequestBody,
}

pub(super) enum RequestBody {
    Http2(Incoming),
    /// A small message that has arrived with its headers, and was taken from the stream.
    Message(Bytes),
    Other(Body),
}

impl RequestBody {
    /// Takes the request's message if it is small, and has arrived with its headers.
    fn take_message(&mut self) -> Option<Bytes> {
        match self {
            Self::Http2(body) => body.take_whole(SmallCall::is_one_message),
            Self::Message(message) => Some(std::mem::take(message)),
            Self::Other(_) => None,
        }
    }

    /// Bills the body's bytes.
    fn billed(mut self, bill: &Bill) -> Self {
        let Some(message) = self.take_message() else {
            return Self::Other(bill.clone().receiving(self.into_body()));
        };
        bill.received(message.len());
        Self::Message(message)
    }

    fn into_body(self) -> Body {
        match self {
            Self::Http2(body) => Body::new(body),
            Self::Message(message) => Body::new(FullBody::from(message)),
            Self::Other(body) => body,
        }
    }
}

impl Own {
    fn header(&self, name: &str) -> Option<&HeaderValue> {
        self.headers.iter().find(|(own, _)| own.as_str() == name).map(|(_, value)| value)
    }

    /// Returns `head` with the call's own headers.
    fn complete(&self, head: &Request<()>) -> Request<()> {
        let mut head = head.clone();
        head.headers_mut().extend(self.headers.iter().cloned());
        head
    }

    /// Returns the complete request, for a service or another store.
    pub(super) fn into_request(self, head: &Request<()>) -> Request<Body> {
        let mut request = self.complete(head).map(|()| self.body.into_body());
        if let Some(timeout) = self.timeout {
            request.headers_mut().insert(TIMEOUT, timeout);
        }
        if let Some(abort) = self.abort {
            request.extensions_mut().insert(abort);
        }
        request
    }
}

/// A response, with the counter and the request slots that last until it is sent.
pub(super) struct Finished {
    response: FastPathResponse,
    counted: Option<calls::Call>,
    slots: Option<Charge>,
}

impl Finished {
    /// Sends a small successful response at once. Returns any other.
    pub(super) fn try_send(self, answer: Answer) -> Option<(Response<Body>, Answer)> {
        let FastPathResponse::Message(message) = &self.response else {
            return Some((self.into_http(), answer));
        };
        if let Err(answer) = answer.succeed(message) {
            return Some((self.into_http(), answer));
        }
        if let Some(counted) = self.counted {
            counted.succeed(message.len());
        }
        None
    }

    fn into_http(self) -> Response<Body> {
        let Self { response, counted, slots } = self;
        observe(counted, response.into_http()).map(|body| Body::new(hold(body, slots)))
    }
}

fn http(response: Response<Body>) -> FastPathResponse {
    FastPathResponse::Response(Box::new(response))
}

impl Pipeline {
    pub(super) fn head(&self, method: &'static GrpcMethod, mut request: Request<()>) -> Head {
        if method.api.is_for_operators() {
            let limiter = self.forwarder.limiter().clone();
            request.extensions_mut().insert(Admitter { queue: self.queue.clone(), limiter });
        }
        Head::new(method, request, self.bound.as_ref())
    }

    /// Serves one call, within the [scope](crate::admission::scope) of its `account`.
    pub(super) async fn serve(&self, head: &Head, account: &Arc<Account>, own: Own) -> Finished {
        let (limit, mut slots) = (own.timeout.as_ref().and_then(time_left), None);
        let counted = (self.accounting.as_ref().filter(|_| head.method.is_listed()))
            .map(|it| it.times.calls.begin(head.method, head.request.headers(), account, limit));
        let response = match violation(&head.request, own.timeout.as_ref()) {
            Some(refusal) => http(refusal),
            None => {
                let path = head.request.uri().path();
                let parent = own.header(PARENT).and_then(Parent::read);
                let span = parent.map_or_else(|| head.span.clone(), |parent| parent.log_span(path));
                let served = pin!(self.admit(head, account, own, parent, limit, &mut slots));
                served.instrument(span).await.unwrap_or_else(FastPathResponse::from)
            }
        };
        Finished { response, counted, slots }
    }

    /// Takes the request's slots, and runs it in its work class until its deadline.
    async fn admit(
        &self,
        head: &Head,
        account: &Arc<Account>,
        own: Own,
        parent: Option<Parent>,
        limit: Option<Duration>,
        slots: &mut Option<Charge>,
    ) -> Result<FastPathResponse, Status> {
        tracing::trace!("started a request");
        let mut _timer = None;
        if let Some(Accounting { admission, times, traces, .. }) = &self.accounting {
            *slots = Some(admission.take(account, head.demand, || self.guard.origin(&head.request))?);
            _timer = times.begin(
                head.method,
                head.request.headers(),
                traces.as_ref().map(|traces| (traces, parent)),
            );
        }
        let class = *head.class.as_ref().map_err(|status| Status::clone(status))?;
        // Pinned, so that the large future is not moved into those that wrap it.
        let served = pin!(self.authorize_and_route(head, account, own, limit, slots));
        let is_stream = head.method.streams_responses();
        deadline::enforce(limit, is_stream, pontoon_node::with_class(class, served)).await
    }

    async fn authorize_and_route(
        &self,
        head: &Head,
        account: &Arc<Account>,
        mut own: Own,
        limit: Option<Duration>,
        slots: &mut Option<Charge>,
    ) -> Result<FastPathResponse, Status> {
        if head.is_compressed {
            let body = inflated(head.method, own.body.into_body(), &self.receiving);
            own.body = RequestBody::Other(body);
        }
        let known = head.authorized().clone().filter(|known| self.guard.holds(&known.decision));
        let authorized = match known {
            Some(known) => known,
            None => match Box::pin(self.guard.decide(head.request.clone(), account)).await? {
                Verdict::Admitted(decision) => {
                    let authorized = Arc::new(Authorized { decision, forwarded: OnceLock::new() });
                    *head.authorized() = authorized.decision.is_reusable.then(|| Arc::clone(&authorized));
                    authorized
                }
                Verdict::Audited(change) => {
                    if let Some(slots) = slots.as_mut().filter(|_| change.is_admitted()) {
                        let route = self.forwarder.route(change.head(), account);
                        assign_tenant(slots, account, self.forwarder.tenant(&route, change.head()))?;
                    }
                    let request = own.into_request(change.head());
                    let services = self.forwarder.layer(self.reading_services.clone());
                    return Ok(http(Box::pin(change.serve(services, request)).await));
                }
            },
        };
        let request = &authorized.decision.request;
        if let Some(sender) = authorized.decision.sender {
            account.set_sender(sender);
        }
        let mut route = self.forwarder.route(request, account);
        if let Some(slots) = slots {
            assign_tenant(slots, account, self.forwarder.tenant(&route, request))?;
        }
        let bill = self.accounting.as_ref().and_then(|accounting| {
            account.open_bill(&accounting.accounts, request.headers().contains_key(FORWARDED))
        });
        if let Some(bill) = bill {
            own.body = own.body.billed(bill);
        }
        if !route.is_settled() {
            route = Box::pin(self.forwarder.settle(route, request)).await;
        }
        let route = match (route, head.method.queueing) {
            (Route::Local(Some(FoundKeyspace(keyspace))), Some(call)) => {
                return self.serve_queued(head, &authorized, keyspace, call, own, limit).await;
            }
            (route, _) => route,
        };
        if let (Route::Remote(upstream), Some(_), false) =
            (&route, head.method.queueing, head.method.is_long_lived())
            && let Some(message) = own.body.take_message()
        {
            authorized.decision.confirm()?;
            let encoded = authorized.forwarded.get_or_init(|| upstream.encode(request));
            let extended = (!own.headers.is_empty()).then(|| encoded.with(&own.headers));
            return Box::pin(self.forwarder.forward_message(
                upstream,
                request,
                &own.headers,
                extended.as_ref().unwrap_or(encoded),
                own.timeout,
                message,
            ))
            .await;
        }
        let (grant, request) = (authorized.decision.grant(), own.into_request(request));
        // A waiting call keeps only its grant.
        drop(authorized);
        let dispatch = |request| self.forwarder.dispatch(route, self.reading_services.clone(), request);
        Box::pin(grant::enforce(grant, request, dispatch)).await.map(http)
    }

    /// Serves a call that passes the fair queue, at this store's replica.
    async fn serve_queued(
        &self,
        head: &Head,
        Authorized { decision, .. }: &Authorized,
        keyspace: Arc<Keyspace>,
        call: Queueing,
        mut own: Own,
        limit: Option<Duration>,
    ) -> Result<FastPathResponse, Status> {
        // Of a call's own headers, `answer_small` reads only the idempotency key.
        let is_keyed = head.small.is_some() && own.header(ENTRY_ID).is_some();
        let keyed = is_keyed.then(|| Box::new(own.complete(&decision.request)));
        let request = keyed.as_deref().unwrap_or(&decision.request);
        let meter = Meter::admit(&keyspace, self.forwarder.limiter(), request)?;
        let message = match own.body.take_message() {
            Some(message) => meter.counted_message(message),
            None => {
                SmallCall::read(meter.counted(Body::new(self.receiving.receive(own.body.into_body()))))
                    .await?
            }
        };
        if meter.is_background()
            || head.class.as_ref().is_ok_and(|class| *class == pontoon_flow::Class::Elastic)
        {
            crate::admission::excuse_delay();
        }
        let permit = self.queue.admit(&keyspace, call, request, &message, limit).await?;
        // Access may have been revoked while the call waited for its message or in the queue.
        decision.confirm()?;
        let Own { timeout, headers, abort, .. } = own;
        let served = pin!(async {
            if let Some(small) = head.small {
                return self.keys.answer_small(small, keyspace, request, message.clone()).await;
            }
            let body = RequestBody::Other(Body::new(FullBody::from(message.clone())));
            let mut request =
                Own { timeout: timeout.clone(), headers: headers.clone(), abort, body }.into_request(request);
            request.extensions_mut().insert(FoundKeyspace(keyspace));
            let Ok(response) = Box::pin(self.services.clone().oneshot(request)).await;
            Ok(http(match head.method.is_long_lived().then(|| decision.grant()).flatten() {
                Some(grant) => response.map(|body| grant.check_responses(body)),
                None => response,
            }))
        });
        let served = pin!(meter.in_class(served));
        let response = match self.forwarder.serve_or_leave(request, &message, served).await {
            ControlFlow::Continue(response) => meter.counted_response(response?),
            ControlFlow::Break(upstream) => {
                drop(permit);
                decision.confirm()?;
                let (request, message, timeout) = (&decision.request, message.clone(), timeout.clone());
                let encoded = upstream.encode(request).with(&headers);
                let forwarded =
                    self.forwarder.forward_message(&upstream, request, &headers, &encoded, timeout, message);
                return Box::pin(forwarded).await;
            }
        };
        Ok(match (permit, response) {
            (Some(permit), FastPathResponse::Response(response)) => http(permit.end(*response)),
            (Some(permit), message) => {
                permit.succeed();
                message
            }
            (None, response) => response,
        })
    }
}

/// A pipeline for requests that share no headers: those of HTTP/1.1, of the JSON gateway and of callers in this process.
#[derive(Clone)]
pub(super) struct PipelineService(pub(super) Arc<Pipeline>);

impl Service<Request<Body>> for PipelineService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (pipeline, (mut parts, body)) = (Arc::clone(&self.0), request.into_parts());
        let mut headers = Vec::new();
        for name in &OWN_HEADERS {
            headers.extend(parts.headers.get_all(name).iter().map(|value| (name.clone(), value.clone())));
            parts.headers.remove(name);
        }
        let own = Own {
            timeout: parts.headers.remove(TIMEOUT),
            headers,
            abort: None,
            body: RequestBody::Other(body),
        };
        Box::pin(async move {
            let mut request = Request::from_parts(parts, ());
            let method = methods::attach(&mut request);
            let (head, account) = (pipeline.head(method, request), pipeline.forwarder.account());
            Ok(pipeline.serve(&head, &account, own).await.into_http())
        })
    }
}
