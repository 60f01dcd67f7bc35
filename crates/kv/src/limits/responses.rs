//! Memory budgets for large responses.
//!
//! The response to one small request can be as large as its keyspace. It is built, encoded, and then buffered in its
//! connection until the client reads it. Its memory is charged to a pool of the store from the first key until the last
//! byte is handed to the connection. A request that finds the pool empty drops its partial response, queues for the
//! memory that it will need, and starts again. Memory therefore does not grow with the number of large requests. Small
//! ones never wait, because the first [`UNCHARGED_BYTES`] of each response are not charged.
//!
//! Responses to commands are built by the apply worker, which must not wait. They have their own pool. If that is empty
//! the response is omitted: the command is executed, and its client gets [`EtcdError::AnswerTooLarge`].
//!
//! Streams have a third pool, for data that waits for their clients to read. Some clients never do, so no task waits
//! for this pool: a stream that finds it empty continues with smaller batches ([`StreamMemory`]). A watch cannot split an
//! event, so it takes the memory for a large one, and for a part of a large revision, from the first pool (`limits/slow_watcher.rs`).
//!
//! Connections and keyspaces each get a share of these pools; see [`Pool`].

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use pontoon_flow::tenant_pool::{Holder, Size};
use pontoon_raft_core::types::GroupId;
use tokio::sync::Semaphore;
use tonic::{Response, Status};

use crate::error::{EtcdError, ResponseError};
use crate::limits::shares::{of_keyspace, of_request};
use crate::limits::stats::{LARGE_RESPONSES, STREAM_BUFFERS, WRITE_RESPONSES, listed_pool};
use pontoon_platform::internal::sharing::pool::{Permit, Pool};

/// The first bytes of each response, which are not charged to a memory pool. At the store's limit of 50,000
/// concurrent requests that could be 3 GiB, but a typical response has a few hundred bytes.
pub(crate) const UNCHARGED_BYTES: usize = 64 << 10;

/// The memory that a growing response takes from its pool at a time, so that not every key takes the
/// pool's lock.
const CHARGE_STEP_BYTES: usize = 1 << 20;

/// The memory charged per key of a response, in addition to its key and value.
pub(crate) const KEY_OVERHEAD_BYTES: usize = 128;

/// The memory pool for data queued on streams is 1/N of the memory budget for responses, and at least
/// `STREAMS_BYTES_MIN`.
const STREAM_POOL_DIVISOR: usize = 4;
const STREAMS_BYTES_MIN: usize = 4 << 20;

/// The bytes of responses that each stream may queue without using the memory pool that all streams share.
const STREAM_BYTES: usize = 64 << 10;

/// The granularity with which a stream's responses are charged: about one small watch event.
const STREAM_UNIT_BYTES: usize = 256;

/// The longest wait for memory, which is a little below clients' usual timeout.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The store's memory pools for large responses, and the keyspace whose share is charged. Clones share the
/// pools.
#[derive(Clone)]
pub(crate) struct ResponsePools(Arc<Pools>, GroupId);

struct Pools {
    /// The memory pool for responses to reads, and for all responses while they are sent.
    reads: Arc<Pool>,
    /// The memory pool for responses to writes, from the time they are applied until sending starts.
    applied: Arc<Pool>,
    /// The memory pool for data queued on streams.
    streams: Arc<Pool>,
    bytes_max: usize,
    wait_max: Duration,
}

impl fmt::Debug for ResponsePools {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answers").field("bytes_max", &self.0.bytes_max).finish_non_exhaustive()
    }
}

/// A response extension that holds the response's memory charge. The sender keeps it until the last byte is written.
#[derive(Clone)]
pub struct ResponseCharge {
    #[allow(dead_code, reason = "held only to be released on drop")]
    charge: Arc<dyn Send + Sync>,
    rest: Option<Arc<Rest>>,
}

impl ResponseCharge {
    /// Wraps a guard that returns a response's memory to its budget when it is dropped.
    #[must_use]
    pub fn new(charge: impl Send + Sync + 'static) -> Self {
        Self { charge: Arc::new(charge), rest: None }
    }

    /// The number of bytes of a pre-encoded response that its HTTP body has not sent yet.
    #[must_use]
    pub fn left(&self) -> usize {
        self.rest.as_ref().map_or(0, |rest| rest.queue().pieces.iter().map(Bytes::len).sum())
    }

    /// Frees the bytes of a pre-encoded response that have not been sent yet. Its body then ends with an
    /// error.
    pub fn throw_away(&self) {
        if let Some(rest) = &self.rest {
            rest.throw_away();
        }
    }
}

impl fmt::Debug for ResponseCharge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ResponseCharge").finish_non_exhaustive()
    }
}

/// A response extension: the service charges the memory of each of the stream's messages until the next one is polled.
#[derive(Clone, Copy, Debug)]
pub struct ChargedStream;

/// The unsent chunks of an encoded response. The database read that produces its last chunks may still be
/// running.
#[derive(Default)]
pub(crate) struct Rest(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    pieces: VecDeque<Bytes>,
    /// The response's outcome, set when no more chunks will be added.
    end: Option<Result<(), ResponseAborted>>,
    /// Wakes the body that waits for the next chunk.
    waker: Option<Waker>,
}

/// The reason why a response body ends before all its chunks are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ResponseAborted {
    /// The response was discarded because the client did not read it.
    #[error("the client did not read the response")]
    NotTaken,
    /// The storage engine failed to read the rest of the response.
    #[error(
        "pontoon: this store cannot read the rest of the list; try another store, and see `pontoon status`"
    )]
    NotRead,
}

impl Rest {
    /// Creates the chunk queue of a response that is already completely encoded.
    pub(crate) fn whole(pieces: Vec<Bytes>) -> Self {
        Self(Mutex::new(Queue { pieces: pieces.into(), end: Some(Ok(())), waker: None }))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Prepends a chunk to the response. The HTTP body must not have taken any chunk yet.
    pub(crate) fn put_first(&self, piece: Bytes) {
        self.queue().pieces.push_front(piece);
    }

    /// Appends chunks to the response. Returns false if it has already ended.
    pub(crate) fn add(&self, pieces: impl IntoIterator<Item = Bytes>) -> bool {
        let mut queue = self.queue();
        if queue.end.is_some() {
            return false;
        }
        queue.pieces.extend(pieces);
        wake(queue);
        true
    }

    /// Marks the end of the response. Only the first call has an effect.
    pub(crate) fn end(&self, how: Result<(), ResponseAborted>) {
        let mut queue = self.queue();
        if queue.end.is_none() {
            queue.end = Some(how);
            wake(queue);
        }
    }

    /// Frees the response's unsent chunks, and ends it with an error.
    pub(crate) fn throw_away(&self) {
        let mut queue = self.queue();
        (queue.pieces, queue.end) = (VecDeque::new(), Some(Err(ResponseAborted::NotTaken)));
        wake(queue);
    }

    /// Polls for the next chunk; `None` after the last.
    pub(crate) fn poll_next(&self, cx: &Context<'_>) -> Poll<Result<Option<Bytes>, ResponseAborted>> {
        let mut queue = self.queue();
        if let Some(piece) = queue.pieces.pop_front() {
            return Poll::Ready(Ok(Some(piece)));
        }
        if let Some(end) = queue.end {
            return Poll::Ready(end.map(|()| None));
        }
        queue.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Releases the queue's lock, and then wakes the HTTP body that waits for the next chunk.
fn wake(mut queue: MutexGuard<'_, Queue>) {
    let waker = queue.waker.take();
    drop(queue);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl ResponsePools {
    /// Creates a memory pool of `bytes_max` for responses to reads, and another of that size for responses to
    /// writes.
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self::waiting(bytes_max, WAIT_MAX)
    }

    fn waiting(bytes_max: u64, wait_max: Duration) -> Self {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX).max(CHARGE_STEP_BYTES);
        let pool = |name, bytes| listed_pool(name, Size::for_tenant(bytes));
        let (reads, applied) = (pool(LARGE_RESPONSES, bytes_max), pool(WRITE_RESPONSES, bytes_max));
        let streams = pool(STREAM_BUFFERS, (bytes_max / STREAM_POOL_DIVISOR).max(STREAMS_BYTES_MIN));
        Self(Arc::new(Pools { reads, applied, streams, bytes_max, wait_max }), GroupId(0))
    }

    pub(crate) fn pools(&self) -> [Arc<Pool>; 3] {
        [&self.0.reads, &self.0.applied, &self.0.streams].map(Arc::clone)
    }

    /// Returns a handle to the same memory pools that charges the share of `keyspace`.
    pub(crate) fn of(&self, keyspace: GroupId) -> Self {
        Self(Arc::clone(&self.0), keyspace)
    }

    /// Creates the memory budget for the queued responses of a new stream.
    pub(crate) fn stream(&self) -> StreamMemory {
        let own = Arc::new(Semaphore::new(STREAM_BYTES / STREAM_UNIT_BYTES));
        StreamMemory { own, pools: self.clone(), holder: of_request(self.1) }
    }

    /// Creates a memory meter for a read's response. If memory runs out, the read can wait and build the
    /// response again.
    pub(crate) fn meter(&self) -> Meter {
        Meter::of(&self.0.reads, of_request(self.1), self.0.bytes_max)
    }

    /// Creates a meter for the response to a command.
    pub(crate) fn meter_applied(&self) -> Meter {
        Meter::of(&self.0.applied, of_keyspace(self.1), self.0.bytes_max)
    }

    /// Waits for `bytes` from the memory pool for reads, and returns a meter that holds them for a response.
    ///
    /// # Errors
    /// The wait times out, or `bytes` exceeds the pool.
    pub(crate) async fn meter_with(&self, bytes: usize) -> Result<Meter, ResponseError> {
        let mut meter = self.meter();
        if bytes > self.0.bytes_max {
            return Err(ResponseError::TooLarge { bytes_max: self.0.bytes_max });
        }
        let Ok(permit) =
            tokio::time::timeout(self.0.wait_max, self.0.reads.acquire(meter.holder, bytes)).await
        else {
            self.0.reads.count_rejection();
            return Err(ResponseError::Full { wanted: bytes });
        };
        meter.charge = Some(permit);
        Ok(meter)
    }

    /// Builds a response whose encoded size is charged to the memory pool for reads until it has been sent.
    ///
    /// # Errors
    /// The memory does not become available in time.
    pub(crate) async fn charged<M: prost::Message>(&self, message: M) -> Result<Response<M>, Status> {
        let bytes = message.encoded_len();
        let mut meter = self.meter();
        match meter.add(bytes) {
            Ok(()) => {}
            Err(ResponseError::Full { .. }) => {
                meter = self.meter_with(bytes).await.map_err(ResponseError::status)?;
            }
            Err(fault) => return Err(fault.status()),
        }
        Ok(meter.respond(message))
    }
}

/// The memory budget for one stream's queued responses: a small private part, then the pool that all streams
/// share.
#[derive(Debug)]
pub(crate) struct StreamMemory {
    own: Arc<Semaphore>,
    pools: ResponsePools,
    holder: Holder,
}

impl StreamMemory {
    /// Takes `bytes` from the stream's memory budget until the returned charge is dropped. Returns `None` if
    /// they are not available now.
    pub(crate) fn take(&self, bytes: usize) -> Option<ResponseCharge> {
        let units = u32::try_from(bytes.div_ceil(STREAM_UNIT_BYTES)).unwrap_or(u32::MAX);
        if let Ok(own) = Arc::clone(&self.own).try_acquire_many_owned(units) {
            return Some(ResponseCharge::new(own));
        }
        let shared = self.pools.0.streams.try_acquire(self.holder, bytes.next_multiple_of(STREAM_UNIT_BYTES));
        if shared.is_none() {
            self.pools.0.streams.count_delay();
        }
        shared.map(ResponseCharge::new)
    }

    /// Creates a meter for a message that cannot be split. It charges the memory pool for reads.
    pub(crate) fn meter(&self) -> Meter {
        Meter::of(&self.pools.0.reads, self.holder, self.pools.0.bytes_max)
    }

    /// Like [`meter`](Self::meter), but first waits for `bytes`, without a timeout.
    pub(crate) async fn meter_with(&self, bytes: usize) -> Meter {
        let mut meter = self.meter();
        meter.charge = Some(meter.pool.acquire(self.holder, bytes.min(meter.page_bytes_max())).await);
        meter
    }
}

/// Counts and charges the memory of one response while it is built.
#[derive(Debug)]
pub(crate) struct Meter {
    pool: Arc<Pool>,
    holder: Holder,
    bytes_max: usize,
    /// Whether `bytes_max` is the keyspace's limit rather than the store's.
    is_own_limit: bool,
    used: usize,
    charge: Option<Permit>,
}

impl Meter {
    fn of(pool: &Arc<Pool>, holder: Holder, bytes_max: usize) -> Self {
        Self { pool: Arc::clone(pool), holder, bytes_max, is_own_limit: false, used: 0, charge: None }
    }

    /// Lowers the size limit of this response to the keyspace's limit `bytes_max`, if that is lower.
    pub(crate) fn within(mut self, bytes_max: Option<usize>) -> Self {
        if let Some(bytes_max) = bytes_max.filter(|own| *own < self.bytes_max) {
            (self.bytes_max, self.is_own_limit) = (bytes_max, true);
        }
        self
    }

    fn granted(&self) -> usize {
        UNCHARGED_BYTES + self.charge.as_ref().map_or(0, Permit::amount)
    }

    /// Adds `bytes` to the response's size, and charges them to its memory pool.
    ///
    /// # Errors
    /// The response is too large, or the pool is empty. The caller must then drop the partial response.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<(), ResponseError> {
        // If the pool is exhausted, the retry waits for twice the response's size so far, so that few
        // attempts fail.
        self.grow(bytes, 2)
    }

    /// Charges all remaining `bytes` of the response to its memory pool at once.
    ///
    /// # Errors
    /// As for [`add`](Self::add).
    pub(crate) fn add_rest(&mut self, bytes: usize) -> Result<(), ResponseError> {
        self.grow(bytes, 1)
    }

    /// Charges `bytes` more of the response to its memory pool. If the pool is exhausted, the error tells the
    /// caller to wait for `times` the response's current size before it retries.
    fn grow(&mut self, bytes: usize, times: usize) -> Result<(), ResponseError> {
        self.used = self.used.saturating_add(bytes);
        if self.used > self.bytes_max {
            let bytes_max = self.bytes_max;
            return Err(if self.is_own_limit {
                ResponseError::OverLimit { bytes_max }
            } else {
                ResponseError::TooLarge { bytes_max }
            });
        }
        let granted = self.granted();
        if self.used <= granted {
            return Ok(());
        }
        let more = (self.used - granted).max(CHARGE_STEP_BYTES);
        let full = ResponseError::Full { wanted: self.used.saturating_mul(times).min(self.bytes_max) };
        let mut permit = self.charge.take().unwrap_or_else(|| self.pool.empty_permit(self.holder));
        let is_granted = permit.resize(self.holder, (permit.amount() + more).min(self.bytes_max));
        self.charge = Some(permit).filter(|permit| permit.amount() > 0);
        if is_granted { Ok(()) } else { Err(full) }
    }

    /// The most memory that is charged for one page of watch events: half of the response limit. A watch must deliver any
    /// event, and one stalled watcher must not hold its keyspace's whole budget.
    fn page_bytes_max(&self) -> usize {
        self.bytes_max / 2
    }

    /// Charges a page of watch events that takes `bytes` to the memory pool.
    ///
    /// # Errors
    /// The pool is empty. The error is the size to wait for.
    pub(crate) fn cover_page(&mut self, bytes: usize) -> Result<(), usize> {
        self.add(bytes.min(self.page_bytes_max())).map_err(|_| self.used)
    }

    /// Returns the response's size so far and its memory pool; `None` if no memory has been taken from the pool.
    pub(super) fn held(&self) -> Option<(usize, Arc<Pool>)> {
        self.charge.as_ref().map(|_| (self.used, Arc::clone(&self.pool)))
    }

    /// Subtracts bytes that were dropped from the response from its counted size.
    pub(crate) fn remove(&mut self, bytes: usize) {
        self.used = self.used.saturating_sub(bytes);
    }

    /// Builds the gRPC response, which keeps the meter's memory reserved until it is dropped.
    pub(crate) fn respond<M>(self, message: M) -> Response<M> {
        let mut response = Response::new(message);
        if let Some(charge) = self.charge {
            response.extensions_mut().insert(ResponseCharge::new(charge));
        }
        response
    }

    /// As [`respond`](Self::respond), for a response whose encoded bytes are in `rest`.
    pub(crate) fn respond_with<M>(self, message: M, rest: &Arc<Rest>) -> Response<M> {
        let mut response = self.respond(message);
        if let Some(charge) = response.extensions_mut().get_mut::<ResponseCharge>() {
            charge.rest = Some(Arc::clone(rest));
        }
        response
    }

    /// Attaches the meter's memory reservation to a response's bytes, so that it is released when they are
    /// dropped.
    pub(crate) fn hold(&mut self, bytes: Bytes) -> Bytes {
        match self.charge.take() {
            Some(charge) => Bytes::from_owner(Held { bytes, _charge: charge }),
            None => bytes,
        }
    }
}

struct Held {
    bytes: Bytes,
    _charge: Permit,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The memory accounting of a command's reply.
#[derive(Debug)]
pub(crate) struct Reply {
    answers: ResponsePools,
    pub(crate) meter: Meter,
    /// Whether the reply is omitted for lack of memory.
    pub(crate) left_out: bool,
}

impl Reply {
    pub(crate) fn new(answers: ResponsePools) -> Self {
        Self { meter: answers.meter_applied(), answers, left_out: false }
    }

    /// Resets the count of reply memory before the next command is applied.
    pub(crate) fn begin(&mut self) {
        if self.left_out || self.meter.used > 0 {
            self.meter = self.answers.meter_applied();
            self.left_out = false;
        }
    }

    /// Takes out the meter that counts the reply's memory, to use it while reading data for the reply.
    pub(crate) fn take_meter(&mut self) -> Meter {
        std::mem::replace(&mut self.meter, self.answers.meter_applied())
    }

    /// Records that part of the reply did not fit in memory. The client gets an error, so the rest need not
    /// be built.
    pub(crate) fn leave_out(&mut self) {
        if !std::mem::replace(&mut self.left_out, true) {
            self.answers.0.applied.count_rejection();
        }
        self.meter = self.answers.meter_applied();
    }

    /// The error that the client gets if its reply was omitted for lack of memory.
    pub(crate) fn refusal(&self) -> Option<EtcdError> {
        self.left_out.then_some(EtcdError::AnswerTooLarge)
    }
}

#[cfg(test)]
mod tests;
