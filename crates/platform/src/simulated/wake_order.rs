//! A deterministic wake order for the waiters of a `tokio::sync::watch` channel, which tokio wakes in random order.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Wake, Waker};

use tokio::sync::Notify;

use super::context;

thread_local! {
    static QUEUE: RefCell<Option<Arc<Queue>>> = const { RefCell::new(None) };
}

/// Collects wakeups. A separate task delivers them in the order of their tickets.
#[derive(Default)]
struct Queue {
    next_ticket: AtomicU64,
    woken: Mutex<BTreeMap<u64, Waker>>,
    has_woken: Notify,
}

impl Queue {
    fn start() -> Arc<Self> {
        let queue = Arc::<Self>::default();
        let this = Arc::clone(&queue);
        tokio::spawn(async move {
            loop {
                this.has_woken.notified().await;
                let woken = std::mem::take(&mut *this.woken());
                woken.into_values().for_each(Waker::wake);
            }
        });
        queue
    }

    fn woken(&self) -> MutexGuard<'_, BTreeMap<u64, Waker>> {
        self.woken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct QueuedWaker {
    queue: Arc<Queue>,
    ticket: u64,
    task: Waker,
}

impl Wake for QueuedWaker {
    fn wake(self: Arc<Self>) {
        self.queue.woken().insert(self.ticket, self.task.clone());
        self.queue.has_woken.notify_one();
    }
}

/// Discards the queue of the previous simulation on this thread.
pub(super) fn reset() {
    drop(QUEUE.take());
}

/// Awaits `wait`. A simulation wakes such waits in the order in which they began.
pub async fn in_order<F: Future>(wait: F) -> F::Output {
    if !context::is_active() {
        return wait.await;
    }
    let queue = QUEUE.with_borrow_mut(|queue| Arc::clone(queue.get_or_insert_with(Queue::start)));
    let ticket = queue.next_ticket.fetch_add(1, Ordering::Relaxed);
    let mut wait = pin!(wait);
    std::future::poll_fn(|cx| {
        let waker = Arc::new(QueuedWaker { queue: Arc::clone(&queue), ticket, task: cx.waker().clone() });
        wait.as_mut().poll(&mut Context::from_waker(&waker.into()))
    })
    .await
}
