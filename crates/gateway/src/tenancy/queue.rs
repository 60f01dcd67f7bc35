//! Runs the fair scheduler: one lock, the clock, and the wake-up of queued requests.
//!
//! Dropping a [`Permit`] or a waiting future undoes its effect, so cancellation at any point leaks nothing.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use pontoon_flow::fair::{self, Arrival, Kind, Load, PERIOD_US, Scheduler, Ticket};
use pontoon_kv::{Keyspace, Tenant, outcome};
use pontoon_raft_core::types::GroupId;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::cost::{consequences, is_elastic_write};
use super::waits::Waits;

use crate::protocol::methods::Queueing;

/// A request that has queued for this long is rejected. It is the default timeout of `etcdctl`.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The fair queue of one store. Clones share it. The default is enabled.
#[derive(Clone, Debug)]
pub struct FairQueue(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    is_enabled: bool,
    started: Instant,
    /// The wall-clock time at `started`. It is added to the scheduler's clock, so that all stores pause busy
    /// tenants and measure their baseline latencies at the same time. Nothing else depends on its accuracy.
    offset: Duration,
    state: Mutex<State>,
    waits: Waits,
}

#[derive(Debug)]
struct State {
    scheduler: Scheduler<oneshot::Sender<fair::Permit>>,
    /// Whether the timer task is running. It ends when the queue is empty, so an idle store has no timer.
    is_ticking: bool,
}

impl State {
    /// Wakes the queued requests that the scheduler now allows to start.
    fn dispatch(&mut self, now_us: u64) {
        while let Some((waiter, permit)) = self.scheduler.dispatch(now_us) {
            if let Err(permit) = waiter.send(permit) {
                self.scheduler.finish(now_us, permit, false);
            }
        }
    }
}

impl Default for FairQueue {
    fn default() -> Self {
        Self::new(true)
    }
}

impl FairQueue {
    /// Creates a queue. If it is not enabled, every request starts at once.
    #[must_use]
    pub fn new(is_enabled: bool) -> Self {
        let state = Mutex::new(State { scheduler: Scheduler::with_pacing(), is_ticking: false });
        let offset = pontoon_platform::time::wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(Arc::new(Shared { is_enabled, started: Instant::now(), offset, state, waits: Waits::default() }))
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_enabled
    }

    pub(crate) fn waits(&self) -> &Waits {
        &self.0.waits
    }

    pub(crate) fn load(&self) -> Load {
        let (mut state, now_us) = self.lock();
        state.dispatch(now_us);
        state.scheduler.load()
    }

    /// Returns the state and the scheduler's time.
    fn lock(&self) -> (MutexGuard<'_, State>, u64) {
        let now_us =
            u64::try_from((self.0.offset + self.0.started.elapsed()).as_micros()).unwrap_or(u64::MAX);
        (self.0.state.lock().unwrap_or_else(PoisonError::into_inner), now_us)
    }

    /// Waits until a request may start. Returns `None` if the request is exempt from queueing.
    ///
    /// A request waits for at most half of its `time_limit`. The queue is FIFO, so under overload every request would otherwise
    /// start just before its client gives up.
    ///
    /// # Errors
    /// The keyspace's queue is full, or the request has waited too long. It was not executed.
    ///
    /// # Cancel safety
    /// Dropping the future removes the request from the queue.
    pub(crate) async fn admit(
        &self,
        keyspace: &Keyspace,
        call: Queueing,
        head: &Request<()>,
        message: &Bytes,
        time_limit: Option<Duration>,
    ) -> Result<Option<Permit>, Status> {
        if !self.0.is_enabled {
            return Ok(None);
        }
        let (kind, cost) = call.classify(message);
        if is_elastic_write(head.headers(), kind) {
            return Ok(None);
        }
        self.wait(keyspace, (kind, cost), message.len(), time_limit).await.map(Some)
    }

    /// Submits a classified request, and returns the future that waits for its start.
    pub(super) fn wait<T: Tenant>(
        &self,
        tenant: &T,
        (kind, cost): (Kind, u32),
        bytes: usize,
        time_limit: Option<Duration>,
    ) -> impl Future<Output = Result<Permit, Status>> + use<T> {
        let request = fair::Request {
            tenant: tenant.group(),
            weight: tenant.weight(),
            kind,
            cost: cost + consequences(kind, tenant.account()),
            bytes: bytes as u64,
        };
        let (entered, is_scan_heavy) = self.enter(request);
        if is_scan_heavy {
            tenant.lower_priority(Duration::from_micros(fair::SCAN_HEAVY_US));
        }
        if !matches!(entered, Entered::Started(_)) {
            tenant.note_delay();
        }
        if !matches!(entered, Entered::Started(_)) || matches!(kind, Kind::Scan | Kind::LargeWrite) {
            crate::admission::excuse_delay();
        }
        entered.permit(time_limit)
    }

    /// Submits a request to the scheduler. Also returns whether its tenant is scan-heavy: it recently ran
    /// overlapping scans while other tenants were active, so its scans run at low CPU priority.
    fn enter(&self, request: fair::Request) -> (Entered, bool) {
        let mut receiver = None;
        let (mut state, now_us) = self.lock();
        let arrival = state.scheduler.arrive(now_us, request, || {
            let (sender, woken) = oneshot::channel();
            receiver = Some(woken);
            sender
        });
        state.dispatch(now_us);
        let is_scan_heavy = state.scheduler.is_scan_heavy(request.tenant);
        let needs_timer = receiver.is_some() && !std::mem::replace(&mut state.is_ticking, true);
        drop(state);
        if needs_timer {
            tokio::spawn(self.clone().tick(now_us));
        }
        let fair::Request { tenant, kind, .. } = request;
        let entered = match (arrival, receiver) {
            (Arrival::Started(permit), _) => Entered::Started(self.guard(permit, kind)),
            (Arrival::Queued(ticket), Some(receiver)) => {
                let (queue, since) = (self.clone(), Instant::now());
                Entered::Queued(Box::new(Waiter {
                    queue,
                    tenant,
                    kind,
                    ticket: Some(ticket),
                    receiver,
                    since,
                }))
            }
            _ => Entered::Rejected(self.reject()),
        };
        (entered, is_scan_heavy)
    }

    /// Runs the scheduler at the start of each period while requests are queued, so that it resumes paused tenants and
    /// reclaims the capacity held by stalled requests.
    async fn tick(self, mut last_us: u64) {
        loop {
            let due = Duration::from_micros((last_us / PERIOD_US + 1) * PERIOD_US);
            tokio::time::sleep_until(self.0.started + due.saturating_sub(self.0.offset)).await;
            let (mut state, now_us) = self.lock();
            last_us = now_us;
            state.dispatch(now_us);
            if state.scheduler.load().queued == 0 {
                state.is_ticking = false;
                return;
            }
        }
    }

    fn guard(&self, permit: fair::Permit, kind: Kind) -> Permit {
        Permit { queue: self.clone(), permit: Some(permit), kind, succeeded: false }
    }

    fn reject(&self) -> Status {
        self.0.waits.record_rejection();
        outcome::mark(outcome::too_many_requests(), outcome::NOT_EXECUTED)
    }
}

/// The result of submitting a request to the scheduler.
enum Entered {
    Started(Permit),
    Queued(Box<Waiter>),
    Rejected(Status),
}

impl Entered {
    async fn permit(self, time_limit: Option<Duration>) -> Result<Permit, Status> {
        match self {
            Self::Started(permit) => Ok(permit),
            // Boxed, so that the timer for the queueing timeout does not enlarge the future of every request.
            Self::Queued(waiter) => Box::pin(waiter.wait(time_limit)).await,
            Self::Rejected(status) => Err(status),
        }
    }
}

/// A queued request.
struct Waiter {
    queue: FairQueue,
    tenant: GroupId,
    kind: Kind,
    /// Identifies the request in the scheduler's queue; `None` once it has received its permit to start.
    ticket: Option<Ticket>,
    receiver: oneshot::Receiver<fair::Permit>,
    since: Instant,
}

impl Waiter {
    async fn wait(mut self, time_limit: Option<Duration>) -> Result<Permit, Status> {
        let timeout = time_limit.map_or(WAIT_MAX, |limit| WAIT_MAX.min(limit / 2));
        let Ok(Ok(permit)) = tokio::time::timeout(timeout, &mut self.receiver).await else {
            return Err(self.queue.reject());
        };
        self.ticket = None;
        Ok(self.queue.guard(permit, self.kind))
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.queue.waits().record(self.tenant, self.since.elapsed());
        let Some(ticket) = self.ticket else { return };
        let (mut state, now_us) = self.queue.lock();
        // If the request is no longer queued, the scheduler has already granted it a permit, which must be
        // returned. Permits are sent under this lock, so it is in the channel by now.
        if state.scheduler.cancel(ticket).is_none()
            && let Ok(permit) = self.receiver.try_recv()
        {
            state.scheduler.finish(now_us, permit, false);
        }
        state.dispatch(now_us);
    }
}

/// A request in flight. Dropping the permit ends the request.
#[derive(Debug)]
pub(crate) struct Permit {
    queue: FairQueue,
    permit: Option<fair::Permit>,
    kind: Kind,
    succeeded: bool,
}

impl Permit {
    /// Ends a request whose response is complete and successful.
    pub(crate) fn succeed(mut self) {
        self.succeeded = true;
    }

    /// Releases the permit, given the request's response. A successful scan keeps it until the response body is
    /// dropped, because a scan is still being read while it is sent.
    pub(crate) fn end(mut self, response: Response<Body>) -> Response<Body> {
        // gRPC puts the status into the headers only if the call failed before its first message.
        self.succeeded = !response.headers().contains_key("grpc-status");
        if self.succeeded && self.kind == Kind::Scan {
            return response.map(|body| Body::new(Holding { body, _permit: self }));
        }
        response
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            let (mut state, now_us) = self.queue.lock();
            state.scheduler.finish(now_us, permit, self.succeeded);
            state.dispatch(now_us);
        }
    }
}

/// A response body that holds its request's fair-queue permit, so that the request counts as in flight until
/// the body is dropped.
struct Holding {
    body: Body,
    _permit: Permit,
}

impl http_body::Body for Holding {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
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
    use futures_util::future::join_all;

    use super::*;

    fn enter(queue: &FairQueue, tenant: u64, kind: Kind) -> Entered {
        queue.enter(fair::Request { tenant: GroupId(tenant), weight: 4, kind, cost: 1, bytes: 0 }).0
    }

    /// Starts requests of tenant 1 until the scheduler's concurrency window is full. Returns their permits,
    /// and the first request that had to queue.
    fn fill(queue: &FairQueue, kind: Kind) -> (Vec<Permit>, Entered) {
        drop(enter(queue, 2, Kind::Write));
        let mut permits = Vec::new();
        loop {
            match enter(queue, 1, kind) {
                Entered::Started(permit) => permits.push(permit),
                queued => return (permits, queued),
            }
            assert!(permits.len() < 1000, "the window is not enforced");
        }
    }

    fn held_and_queued(queue: &FairQueue) -> (u64, u64) {
        (queue.load().held, queue.load().queued)
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_is_cancelled_before_or_after_its_dispatch_leaks_nothing() {
        let queue = FairQueue::default();
        let (permits, first) = fill(&queue, Kind::Write);
        let second = enter(&queue, 1, Kind::Write);
        assert_eq!(queue.load().queued, 2);
        drop(first);
        assert_eq!(queue.load().queued, 1);
        drop(permits);
        assert_eq!(held_and_queued(&queue), (1, 0), "the second one has a permit that it has not received");
        drop(second);
        assert_eq!(held_and_queued(&queue), (0, 0));
        assert_eq!(queue.waits().times().count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn responses_that_are_never_read_do_not_block_the_queue() {
        let queue = FairQueue::default();
        // Run twice: the queue's dispatch timer stops when the queue empties, and must restart for the second
        // run.
        for _ in 0..2 {
            let (permits, queued) = fill(&queue, Kind::Scan);
            let body = || Response::new(Body::new("a list".to_owned()));
            let _unread: Vec<_> = permits.into_iter().map(|permit| permit.end(body())).collect();
            let began = Instant::now();
            assert_eq!(queue.load().queued, 1, "a scan holds its permit until its body ends");
            queued.permit(None).await.expect("the capacity expires");
            assert!(began.elapsed() <= Duration::from_micros(2 * fair::INTERVAL_US + PERIOD_US));
            tokio::time::sleep(WAIT_MAX).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_waits_too_long_is_rejected_as_not_executed() {
        let queue = FairQueue::default();
        let neighbour = async {
            for _ in 0..6 {
                drop(enter(&queue, 2, Kind::Write));
                drop(enter(&queue, 1, Kind::Probe));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let _full = fill(&queue, Kind::Write);
        // No request ever ends, so queued requests start only when the scheduler reclaims the capacity of
        // stalled ones, one concurrency window at a time.
        let stalled = join_all((0..3000).map(|_| enter(&queue, 1, Kind::Write).permit(None)));
        let (results, ()) = tokio::join!(stalled, neighbour);
        let rejected: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        assert!(results[0].is_ok() && !rejected.is_empty());
        assert_eq!(rejected[0].code(), tonic::Code::ResourceExhausted);
        assert_eq!(rejected[0].metadata().get(outcome::METADATA).expect("an outcome"), outcome::NOT_EXECUTED);
        assert_eq!((queue.waits().rejected(), queue.load().queued), (rejected.len() as u64, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_does_not_start_when_half_of_its_time_is_over() {
        let queue = FairQueue::default();
        drop(enter(&queue, 2, Kind::Write));
        let ((_permits, queued), began) = (fill(&queue, Kind::Write), Instant::now());
        let rejected = queued.permit(Some(Duration::from_millis(4))).await.expect_err("the queue is full");
        assert_eq!(rejected.metadata().get(outcome::METADATA).expect("an outcome"), outcome::NOT_EXECUTED);
        assert_eq!(began.elapsed(), Duration::from_millis(2));
    }
}
