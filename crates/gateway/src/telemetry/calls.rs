//! Counts gRPC calls by method and status code, and by keyspace and outcome. Logs those that failed because of a server-side error.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::{Body, Frame, SizeHint};
use pontoon_measure::Histogram;
use pontoon_proto::FailureCause;
use pontoon_proto::metadata::{FORWARDED, PROBE};
use pontoon_raft_core::types::GroupId;
use tonic::{Code, Status};

use crate::admission::Account;
use crate::protocol::methods::{self, GrpcMethod, Metric};
use crate::sender::Sender;
use crate::telemetry::outcomes::{Outcome, Outcomes};
use crate::telemetry::symptoms::Experience;
use crate::tenancy::bill::Bill;

/// The number of gRPC status codes.
pub(crate) const CODES: usize = 17;

/// The call counters of a keyspace are dropped when its metrics have not been scraped for this long.
const UNSCRAPED_MAX: Duration = Duration::from_secs(3600);

/// A unary call that its client cancels after this long counts as timed out, because clients cancel at their own deadline. A
/// deadline that expires sooner is the client's mistake.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct MethodCounters {
    pub(crate) started: AtomicU64,
    /// The number of completed calls, indexed by status code.
    pub(crate) handled: [AtomicU64; CODES],
    /// The latencies of unary calls, recorded only in per-keyspace counters. `telemetry/latency.rs` has the
    /// store-wide latencies.
    pub(crate) latency: OnceLock<Box<Histogram>>,
}

/// Counters for each method, allocated at its first call.
#[derive(Debug)]
pub(crate) struct Counters(Box<[OnceLock<Box<MethodCounters>>]>);

impl Default for Counters {
    fn default() -> Self {
        Self(methods::all().iter().map(|_| OnceLock::new()).collect())
    }
}

impl Counters {
    fn of(&self, method: &GrpcMethod) -> &MethodCounters {
        self.0[method.index].get_or_init(Box::default)
    }

    /// Returns the methods that have been called.
    pub(crate) fn each(&self) -> impl Iterator<Item = (&'static GrpcMethod, &MethodCounters)> {
        methods::all().iter().zip(&self.0).filter_map(|(method, counters)| Some((method, &**counters.get()?)))
    }
}

/// The call counters of one store.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// Calls of this store's own clients, including those that it forwards.
    pub(crate) store: Counters,
    /// The counters of the calls that this store serves, for each keyspace whose metrics are scraped, with
    /// the time of the last scrape.
    keyspaces: RwLock<HashMap<GroupId, (Arc<Counters>, Instant)>>,
    /// Whether any keyspace has been scraped. Until then, calls skip the lock on `keyspaces`.
    is_scraped: AtomicBool,
    /// The number of open streams by keyspace and method index, so that a keyspace's first scrape can count them as started.
    /// Locked before `keyspaces`.
    streams: Mutex<HashMap<(GroupId, usize), u64>>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) experience: Experience,
}

impl Calls {
    /// Returns the counters of a keyspace. They start at its first scrape, with the streams that are open then.
    pub(crate) fn scrape(&self, keyspace: GroupId) -> Arc<Counters> {
        let streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        self.is_scraped.store(true, Relaxed);
        let now = Instant::now();
        let mut keyspaces = self.keyspaces.write().unwrap_or_else(PoisonError::into_inner);
        if !keyspaces.contains_key(&keyspace) {
            keyspaces.retain(|_, (_, scraped)| now.saturating_duration_since(*scraped) < UNSCRAPED_MAX);
        }
        let (counters, scraped) = keyspaces.entry(keyspace).or_insert_with(|| {
            let counters = Counters::default();
            for method in methods::all() {
                if let Some(open) = streams.get(&(keyspace, method.index)) {
                    counters.of(method).started.store(*open, Relaxed);
                }
            }
            (Arc::new(counters), now)
        });
        *scraped = now;
        Arc::clone(counters)
    }

    /// Returns the counters of a keyspace whose metrics are being scraped.
    fn scraped(&self, keyspace: GroupId) -> Option<Arc<Counters>> {
        if !self.is_scraped.load(Relaxed) {
            return None;
        }
        let keyspaces = self.keyspaces.read().unwrap_or_else(PoisonError::into_inner);
        keyspaces.get(&keyspace).map(|(counters, _)| Arc::clone(counters))
    }

    /// Counts a stream as opened or closed, and returns its keyspace's counters.
    fn count_stream(&self, keyspace: GroupId, method: &GrpcMethod, opens: bool) -> Option<Arc<Counters>> {
        let (mut streams, key) =
            (self.streams.lock().unwrap_or_else(PoisonError::into_inner), (keyspace, method.index));
        let open = streams.entry(key).or_default();
        *open = if opens { *open + 1 } else { open.saturating_sub(1) };
        if *open == 0 {
            streams.remove(&key);
        }
        self.scraped(keyspace)
    }

    /// Begins to count a call. Only known methods are counted, which bounds the number of series.
    pub(crate) fn begin(
        self: &Arc<Self>,
        method: &'static GrpcMethod,
        headers: &HeaderMap,
        account: &Arc<Account>,
        time_limit: Option<Duration>,
    ) -> Call {
        let is_forwarded = headers.contains_key(FORWARDED);
        if !is_forwarded {
            self.store.of(method).started.fetch_add(1, Relaxed);
        }
        Call {
            calls: Arc::clone(self),
            method,
            is_forwarded,
            is_probe: headers.contains_key(PROBE),
            began: Instant::now(),
            account: Some(Arc::clone(account)),
            keyspace: None,
            counters: None,
            subject: None,
            bill: None,
            is_excused: false,
            sender: Sender::default(),
            time_limit,
            code: Code::Cancelled,
            cause: None,
        }
    }
}

/// A call in flight. It is counted on drop, as CANCELLED unless it has a status by then.
#[derive(Debug)]
pub(crate) struct Call {
    calls: Arc<Calls>,
    method: &'static GrpcMethod,
    is_forwarded: bool,
    /// Whether `pontoon explain` has sent the call. It must not make a silent tenant look active, or a healthy one look troubled.
    is_probe: bool,
    began: Instant,
    /// The request's admission account, which identifies the keyspace once the call is routed.
    account: Option<Arc<Account>>,
    keyspace: Option<GroupId>,
    counters: Option<Arc<Counters>>,
    /// The keyspace for which the outcome counts. Unlike `keyspace`, it is also known for most refused calls.
    subject: Option<GroupId>,
    sender: Sender,
    bill: Option<Bill>,
    /// Whether the call's size, class or tenant explains a delay.
    is_excused: bool,
    /// The time that the client's deadline allows.
    time_limit: Option<Duration>,
    code: Code,
    cause: Option<FailureCause>,
}

impl Call {
    /// Also counts the call for `keyspace`.
    fn assign(&mut self, keyspace: GroupId) {
        (self.keyspace, self.subject) = (Some(keyspace), Some(keyspace));
        self.counters = match self.method.is_unary() {
            true => self.calls.scraped(keyspace),
            false => self.calls.count_stream(keyspace, self.method, true),
        };
        if let Some(counters) = &self.counters {
            counters.of(self.method).started.fetch_add(1, Relaxed);
        }
    }

    fn assign_by_account(&mut self) {
        let Some(account) = self.account.take() else { return };
        if let Some(keyspace) = account.keyspace() {
            self.assign(keyspace);
        }
        (self.subject, self.sender) = (account.subject(), account.sender());
        (self.bill, self.is_excused) = (account.bill().cloned(), account.is_excused());
    }

    /// Counts an outcome of the call, unless the store that has forwarded the call counts it.
    fn record(&self, outcome: Outcome, at: Instant) {
        if self.is_forwarded || self.method.metric == Metric::Uncounted {
            return;
        }
        // Any caller can mark its calls as probes, so that must not hide guessed passwords.
        if !self.is_probe || outcome == Outcome::Failed(FailureCause::Login) {
            self.calls.outcomes.record(self.subject, &self.sender, outcome, at);
            if matches!(self.method.metric, Metric::Read | Metric::Write)
                && self.keyspace.is_some()
                && !self.is_excused
                // This is the code of the alarm CORRUPT, which a tenant can raise itself.
                && self.code != Code::DataLoss
            {
                self.calls.experience.record(outcome);
            }
        } else if let Outcome::Failed(cause) = outcome {
            self.calls.outcomes.record_probe_failure(cause);
        }
    }

    /// Returns the outcome of a call that has ended; `None` if the end says nothing about the keyspace's health.
    fn outcome(&self, took: Duration) -> Option<Outcome> {
        match (self.cause.map(|cause| self.sender.cause.unwrap_or(cause)), self.method.metric) {
            (None | Some(FailureCause::Timeout), Metric::Unbounded) => None,
            (Some(FailureCause::Timeout), _) if took < TIMEOUT_MIN && self.code == Code::DeadlineExceeded => {
                Some(Outcome::Failed(FailureCause::Deadline))
            }
            (Some(cause), _) => Some(Outcome::Failed(cause)),
            (None, _) if self.code == Code::Cancelled && took >= TIMEOUT_MIN => {
                Some(Outcome::Failed(FailureCause::Timeout))
            }
            (None, _) if self.code == Code::Cancelled => self
                .time_limit
                .filter(|limit| took >= *limit)
                .map(|_| Outcome::Failed(FailureCause::Deadline)),
            (None, Metric::Read) => Some(Outcome::Read(took)),
            (None, Metric::Write) => Some(Outcome::Write(took)),
            (None, Metric::Login) => Some(Outcome::Login),
            (None, _) => Some(Outcome::Other),
        }
    }

    /// Ends a call whose response of `bytes` is sent.
    pub(crate) fn succeed(mut self, bytes: usize) {
        self.assign_by_account();
        self.bill.iter().for_each(|bill| bill.sent(bytes));
        self.code = Code::Ok;
    }

    fn end(mut self, status: &Status) {
        (self.code, self.cause) = (status.code(), FailureCause::of(status));
        // Log no status that a client can cause, or it could fill the log. The cause of UNAVAILABLE is logged where it occurs.
        let is_fault_of_store = match self.code {
            Code::Internal => self.cause.is_some(),
            code => matches!(code, Code::Unknown | Code::Aborted),
        };
        if is_fault_of_store {
            let (service, name) = self.method.names();
            tracing::error!(code = ?self.code, latency = ?self.began.elapsed(), "{service}/{name} failed: {}", status.message());
        }
    }

    /// Counts the call as ended if `headers` contain its gRPC status.
    fn end_by(call: &mut Option<Self>, headers: &HeaderMap) {
        if let Some(status) = Status::from_header_map(headers)
            && let Some(call) = call.take()
        {
            call.end(&status);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.assign_by_account();
        if !self.is_forwarded {
            self.calls.store.of(self.method).handled[self.code as usize].fetch_add(1, Relaxed);
        }
        let now = Instant::now();
        let took = now.saturating_duration_since(self.began);
        if let Some(outcome) = self.outcome(took) {
            self.record(outcome, now);
        }
        if let Some(keyspace) = self.keyspace.filter(|_| !self.method.is_unary()) {
            self.counters = self.calls.count_stream(keyspace, self.method, false);
        }
        if let Some(counters) = self.counters.as_ref().map(|counters| counters.of(self.method)) {
            counters.handled[self.code as usize].fetch_add(1, Relaxed);
            if self.method.is_unary() {
                counters.latency.get_or_init(Box::default).record(took);
            }
        }
    }
}

/// Ends `call` with the status in the headers or trailers of its response.
pub(crate) fn observe<B>(mut call: Option<Call>, response: Response<B>) -> Response<Observed<B>> {
    if let Some(call) = &mut call {
        call.assign_by_account();
    }
    Call::end_by(&mut call, response.headers());
    if let Some(call) = call.as_ref().filter(|call| call.method.metric == Metric::Unbounded) {
        call.record(Outcome::Other, Instant::now());
    }
    response.map(|body| Observed { body, call })
}

/// A response body that counts its call by the gRPC status in its trailers. See [`observe`].
#[derive(Debug)]
pub(crate) struct Observed<B> {
    body: B,
    call: Option<Call>,
}

impl<B: Body<Data = Bytes, Error = Status> + Unpin> Body for Observed<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, call } = self.get_mut();
        let frame = ready!(Pin::new(body).poll_frame(cx));
        if let (Some(call), Some(Ok(frame))) = (&mut *call, &frame)
            && let (Some(bill), Some(data)) = (&call.bill, frame.data_ref())
        {
            bill.streamed(data.len());
            call.is_excused |= data.len() > crate::admission::SMALL_BYTES;
        }
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::trailers_ref)) {
            Some(Ok(Some(trailers))) => Call::end_by(call, trailers),
            // The stream was reset. Count it without logging: the layer or upstream store that failed has
            // logged the cause.
            Some(Err(status)) => {
                if let Some(mut call) = call.take() {
                    (call.code, call.cause) = (status.code(), FailureCause::of(status));
                }
            }
            Some(Ok(None)) | None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
