//! Lets the requests of connected clients pass a storm of resuming streams.
//!
//! When a store fails, its clients resume thousands of watches at the other stores at once. The runtime runs tasks in the order
//! in which they become ready, so each step of a put would wait for all of them. Streams therefore open a few at a time, and the
//! runtime runs its other tasks in between.

use std::sync::Arc;

use tokio::sync::Semaphore;

/// The streams that one listener opens in each round of the runtime.
const STREAMS_PER_ROUND: usize = 8;

/// The queue of one listener.
#[derive(Debug)]
pub(super) struct StreamQueue(Arc<Semaphore>);

impl Default for StreamQueue {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(STREAMS_PER_ROUND)))
    }
}

/// A connection's slot in the queue. Waiting streams hold no request slot yet, so a connection queues only one, and its others go
/// straight to admission control. That bounds the queue's memory, and the delay that one connection causes for the others.
#[derive(Debug, Default)]
pub(super) struct QueueSlot(Arc<()>);

impl QueueSlot {
    /// Lends the slot to a stream, unless another one has it.
    pub(super) fn lend(&self) -> Option<Self> {
        (Arc::strong_count(&self.0) == 1).then(|| Self(Arc::clone(&self.0)))
    }
}

impl StreamQueue {
    /// Waits until a stream may open. Outside a storm, that is at once.
    pub(super) async fn wait(&self, _slot: QueueSlot) {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        tokio::spawn(async move {
            tokio::task::yield_now().await;
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures_util::FutureExt as _;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn a_request_passes_the_streams_that_arrived_before_it() {
        let (queue, opened) = (Arc::<StreamQueue>::default(), Arc::<AtomicUsize>::default());
        let mut streams = JoinSet::new();
        for _ in 0..1000 {
            let (queue, opened) = (Arc::clone(&queue), Arc::clone(&opened));
            streams.spawn(async move {
                queue.wait(QueueSlot::default()).await;
                opened.fetch_add(1, Relaxed);
            });
        }
        let opened_before = tokio::spawn(async move { opened.load(Relaxed) }).await.expect("no panic");
        assert_eq!(opened_before, STREAMS_PER_ROUND);
        assert_eq!(streams.join_all().await.len(), 1000);
    }

    #[tokio::test]
    async fn a_connection_queues_one_stream_at_a_time_and_a_lone_stream_does_not_wait() {
        let connection = QueueSlot::default();
        let slot = connection.lend().expect("it is free");
        assert!(connection.lend().is_none());
        assert_eq!(StreamQueue::default().wait(slot).now_or_never(), Some(()));
        assert!(connection.lend().is_some());
    }
}
