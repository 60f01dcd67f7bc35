//! The rate limit of outgoing snapshots. Without it, a transfer takes all the CPU time and disk bandwidth that it can
//! get on both stores, and client requests wait for it.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// The resolution of tokio's timers. Shorter delays are skipped, so that tiny snapshots are not slowed.
const DELAY_MIN: Duration = Duration::from_millis(1);

/// After a delay, a snapshot transfer may exceed its rate limit to catch up, but only by this much time's
/// worth of data.
const BURST: Duration = Duration::from_millis(20);

/// Spaces the chunks of one large snapshot, or of all small ones, evenly.
pub(crate) struct Pacer {
    /// The earliest time for the next chunk.
    next: Mutex<Instant>,
}

impl Pacer {
    pub(crate) fn new() -> Self {
        Self { next: Mutex::new(Instant::now()) }
    }

    /// Records a chunk of `bytes`. A rate of 0 means no limit.
    pub(crate) fn spend(&self, bytes: usize, bytes_per_second: u64) {
        let nanos = (bytes as u64).saturating_mul(1_000_000_000).checked_div(bytes_per_second).unwrap_or(0);
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let lost = next.elapsed().saturating_sub(BURST);
        *next += lost + Duration::from_nanos(nanos);
    }

    /// Waits until the next chunk is due.
    pub(crate) async fn ready(&self) {
        let next = *self.next.lock().unwrap_or_else(PoisonError::into_inner);
        if next >= Instant::now() + DELAY_MIN {
            tokio::time::sleep_until(next).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the simulated milliseconds that `chunks` chunks of 10 kB take.
    async fn send(pacer: &Pacer, chunks: usize, bytes_per_second: u64) -> u128 {
        let start = Instant::now();
        for _ in 0..chunks {
            pacer.spend(10_000, bytes_per_second);
            pacer.ready().await;
        }
        start.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_are_sent_at_the_rate_and_a_stall_earns_only_a_short_burst() {
        let pacer = Pacer::new();
        assert_eq!(send(&pacer, 100, 1_000_000).await, 1000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(send(&pacer, 100, 1_000_000).await, 980);
        assert_eq!(send(&pacer, 100, 0).await, 0);
    }
}
