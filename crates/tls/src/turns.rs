//! Limits the CPU time that handshakes take in each round of the runtime's scheduler.
//!
//! A handshake step takes up to a millisecond. Without a limit, hundreds of reconnecting clients would add their steps to every
//! hop of every request, and to every Raft message.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::{Notify, Semaphore};

/// The most steps per round. Fewer would starve handshakes on a saturated store, whose rounds are long.
const STEPS_PER_ROUND: usize = 32;

/// The first-come, first-served queue of one listener's handshakes.
#[derive(Debug)]
pub(crate) struct Turns(Semaphore);

struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Turns {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(STEPS_PER_ROUND))
    }

    /// Runs `future`, and takes a turn for each poll. A future that waits for its client holds no turn.
    pub(crate) async fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let (mut future, woken) = (pin!(future), Arc::new(Woken(Notify::new())));
        let waker = Waker::from(Arc::clone(&woken));
        loop {
            let turn = self.0.acquire().await;
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            // The turn ends once the runtime has polled for I/O, and has run the other tasks.
            tokio::task::yield_now().await;
            drop(turn);
            match polled {
                Poll::Ready(output) => return output,
                Poll::Pending => woken.0.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use tokio::sync::watch;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn another_task_waits_for_one_round_and_silent_clients_hold_no_turn() {
        const CLIENTS: usize = 1000;
        let (turns, steps) = (Arc::new(Turns::new()), Arc::new(AtomicUsize::new(0)));
        let (respond, response) = watch::channel(false);
        let mut handshakes = JoinSet::new();
        for _ in 0..CLIENTS {
            let (turns, steps, mut response) = (Arc::clone(&turns), Arc::clone(&steps), response.clone());
            let handshake = async move {
                steps.fetch_add(1, Relaxed);
                response.changed().await.is_ok()
            };
            handshakes.spawn(async move { turns.run(handshake).await });
        }
        let seen = Arc::clone(&steps);
        assert_eq!(tokio::spawn(async move { seen.load(Relaxed) }).await.unwrap(), STEPS_PER_ROUND);
        while steps.load(Relaxed) < CLIENTS {
            tokio::task::yield_now().await;
        }
        respond.send_replace(true);
        assert_eq!(handshakes.join_all().await, [true; CLIENTS]);
    }
}
