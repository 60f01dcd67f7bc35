//! Takes the memory of a large page of events back from a watch stream whose client does not read.
//!
//! A large event, or a part of a large revision, is charged like the response to a read, and other responses may
//! have to wait for its memory. Parts of it are in the stream's task, in its queue and in the connection. Only closing the
//! stream frees them all. etcd's clients then resume the watch where it stopped.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::responses::Meter;
use pontoon_platform::internal::sharing::pool::Pool;

/// The read timeout of a large watch response, per complete MiB. A response below 1 MiB gets this time too.
const READ_TIME_PER_MIB: Duration = Duration::from_secs(30);
/// The upper bound on the read timeout of one large watch response.
const READ_TIME_MAX: Duration = Duration::from_secs(300);
/// After a watch stream has exceeded its read timeout, it checks at this interval whether another response
/// waits for its memory. If so, the stream is aborted.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A request extension through which a service makes the listener close a stream at once. An error in the response would
/// not do, because the listener does not poll a response while its client does not read.
#[derive(Clone, Debug, Default)]
pub struct StreamAbort(Arc<Notify>);

impl StreamAbort {
    /// Completes when the listener must drop the response. Only one task may wait for this.
    pub async fn requested(&self) {
        self.0.notified().await;
    }
}

/// The memory reservation for the events that a watch stream has read for its lagging watchers.
#[derive(Debug)]
pub(crate) struct PageCharge {
    _meter: Meter,
    /// The task that aborts the stream if its client stops reading, and the signal that resets that task's
    /// timeout. `None` if the events are too small to be charged to the memory pool.
    watchdog: Option<(Arc<Notify>, AbortHandle)>,
}

impl PageCharge {
    pub(crate) fn new(meter: Meter, abort: &StreamAbort) -> Self {
        let watchdog = meter.held().map(|(bytes, pool)| {
            let mib = u32::try_from(bytes >> 20).unwrap_or(u32::MAX).max(1);
            let (read_time, progress) = ((READ_TIME_PER_MIB * mib).min(READ_TIME_MAX), Arc::default());
            let task = tokio::spawn(watchdog(Arc::clone(&progress), read_time, pool, abort.clone()));
            (progress, task.abort_handle())
        });
        Self { _meter: meter, watchdog }
    }

    /// Records that the client has read the previous response.
    pub(crate) fn record_progress(&self) {
        if let Some((progress, _)) = &self.watchdog {
            progress.notify_one();
        }
    }
}

impl Drop for PageCharge {
    fn drop(&mut self) {
        if let Some((_, task)) = &self.watchdog {
            task.abort();
        }
    }
}

/// Aborts the stream once it has made no progress for `read_time` and another response waits for the pool.
async fn watchdog(progress: Arc<Notify>, read_time: Duration, pool: Arc<Pool>, abort: StreamAbort) {
    let mut wait = read_time;
    loop {
        wait = match timeout(wait, progress.notified()).await {
            Ok(()) => read_time,
            Err(_) if pool.has_waiters() => return abort.0.notify_one(),
            Err(_) => POLL_INTERVAL,
        };
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::sleep;

    use super::*;
    use crate::limits::responses::ResponsePools;

    #[tokio::test(start_paused = true)]
    async fn a_stream_is_aborted_only_if_it_stalls_and_its_memory_is_needed() {
        let (memory, abort) = (ResponsePools::new(2 << 20).stream(), StreamAbort::default());
        let charge = |bytes| {
            let mut meter = memory.meter();
            meter.cover_page(bytes).map(|()| PageCharge::new(meter, &abort))
        };
        let pages = [100_000, 1 << 30].map(|bytes| charge(bytes).expect("a page takes at most half"));
        assert_eq!(charge(100_000).map(drop), Err(100_000));
        let is_aborted_within = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            abort.requested().now_or_never().is_some()
        };
        assert!(!is_aborted_within(600).await, "the memory is not needed");

        pages.iter().for_each(PageCharge::record_progress);
        let mut waiter = Box::pin(memory.meter_with(200_000));
        assert!(waiter.as_mut().now_or_never().is_none());
        assert!(!is_aborted_within(29).await, "the client has read recently");
        assert!(is_aborted_within(2).await);
        drop(pages);
        assert!(waiter.now_or_never().is_some());
    }
}
