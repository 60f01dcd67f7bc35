//! What a keyspace takes of its store, and how it steps back for others. Who has to is decided by `pontoon_flow`'s `Shares`.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::bucket::{Bucket, lock};

/// A keyspace that has a pace may make up for a pause of this length.
const BURST: Duration = Duration::from_millis(5);
/// The longest pause after one request, a quarter more or less: stores that began together would go on together. Without a bound a
/// request that took long, because of all that was under way when the pace began, keeps a keyspace from everything for many seconds.
/// Then it is taken for one that asks for nothing any more, its pace ends, and it floods again.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// With many in the line, pauses are so short that each has its turn within this time: `etcdctl` gives up after five seconds.
const LINE_MAX: Duration = Duration::from_millis(3500);
/// But the longest pause stays at least so long, or a tenant could get any pace by waiting in numbers.
const PAUSE_MAX_MIN: Duration = Duration::from_millis(25);
/// How often who waits looks at the pace, which may change.
const LOOK: Duration = Duration::from_millis(50);

/// What it takes of a processor to read and send a part of an answer: for each part, and for its bytes. A rough figure will do: the
/// right pace is found by trying.
const PART_MICROS: u64 = 4;
const BYTES_A_MICRO: u64 = 200;

/// What a keyspace took since the last look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served {
    /// Requests that ended.
    pub requests: u64,
    /// How long they took together, in microseconds.
    pub micros: u64,
    /// Those that took unusually long.
    pub slow: u64,
    /// What it took beside them to send long answers, in microseconds.
    pub sent_micros: u64,
}

/// Counts that.
#[derive(Debug, Default)]
pub(super) struct Service {
    is_noted: AtomicBool,
    requests: AtomicU64,
    micros: AtomicU64,
    slow: AtomicU64,
    sent_micros: AtomicU64,
}

impl Service {
    /// Returns whether this is the first since [`Service::take`].
    pub(super) fn note(&self, more: Served) -> bool {
        let counters = [
            (&self.requests, more.requests),
            (&self.micros, more.micros),
            (&self.slow, more.slow),
            (&self.sent_micros, more.sent_micros),
        ];
        for (counter, more) in counters.into_iter().filter(|(_, more)| *more > 0) {
            counter.fetch_add(more, Ordering::Relaxed);
        }
        !self.is_noted.load(Ordering::Relaxed) && !self.is_noted.swap(true, Ordering::Relaxed)
    }

    pub(super) fn take(&self) -> Served {
        // First: what is noted meanwhile is looked at again.
        self.is_noted.store(false, Ordering::Relaxed);
        let take = |counter: &AtomicU64| counter.swap(0, Ordering::Relaxed);
        Served {
            requests: take(&self.requests),
            micros: take(&self.micros),
            slow: take(&self.slow),
            sent_micros: take(&self.sent_micros),
        }
    }
}

/// What it takes to send so many bytes, in microseconds.
pub(super) fn sent_micros(bytes: usize) -> u64 {
    PART_MICROS + bytes as u64 / BYTES_A_MICRO
}

/// How much of a keyspace is served at a time while it has to step back for others: requests wait for their turn.
#[derive(Debug)]
pub(super) struct Pace {
    /// In microseconds of service.
    bucket: Mutex<Bucket>,
    /// One after the other, in the order in which they came.
    line: tokio::sync::Mutex<()>,
    /// The longest pause after this request, in microseconds.
    pause_max: AtomicU64,
    /// What a request took lately, in microseconds.
    usual: AtomicU64,
}

fn rates(at_a_time: f64) -> (f64, f64) {
    let per_second = at_a_time * 1e6;
    (per_second, per_second * BURST.as_secs_f64())
}

/// The longest pause with so many requests in the line, a quarter more or less.
fn pause_max(waiting: usize) -> u64 {
    let each = LINE_MAX / u32::try_from(waiting.max(1)).unwrap_or(u32::MAX);
    let most = each.clamp(PAUSE_MAX_MIN, PAUSE_MAX).as_micros() as u64;
    most * 3 / 4 + RandomState::new().hash_one(most) % (most / 2)
}

impl Pace {
    pub(super) fn new(at_a_time: f64) -> Self {
        let (per_second, burst) = rates(at_a_time);
        let bucket = Mutex::new(Bucket::new(per_second, burst, Instant::now()));
        let (line, pause_max) = (tokio::sync::Mutex::default(), AtomicU64::new(pause_max(1)));
        Self { bucket, line, pause_max, usual: AtomicU64::new(1000) }
    }

    pub(super) fn set(&self, at_a_time: f64) {
        let (per_second, burst) = rates(at_a_time);
        let mut bucket = lock(&self.bucket);
        bucket.set(per_second, burst, Instant::now());
        bucket.owes_at_most(self.pause_max());
    }

    /// So much was done, whether it was its turn or not.
    pub(super) fn charge(&self, micros: u64) {
        self.take(micros as f64);
    }

    fn take(&self, micros: f64) {
        let mut bucket = lock(&self.bucket);
        bucket.take(micros);
        bucket.owes_at_most(self.pause_max());
    }

    fn pause_max(&self) -> Duration {
        Duration::from_micros(self.pause_max.load(Ordering::Relaxed))
    }

    /// How long to wait before it is looked again whether the keyspace may go on; `None`: it may.
    pub(super) fn pause(&self) -> Option<Duration> {
        lock(&self.bucket).has(0.0, Instant::now()).err().map(|after| after.min(LOOK))
    }

    /// Waits until one more request may be served.
    pub(super) async fn turn(self: Arc<Self>) -> Turn {
        let line = self.line.lock().await;
        while let Some(pause) = self.pause() {
            tokio::time::sleep(pause).await;
        }
        // The keyspace holds the pace, and so does each of its requests.
        self.pause_max.store(pause_max(Arc::strong_count(&self) - 1), Ordering::Relaxed);
        let charged = self.usual.load(Ordering::Relaxed);
        self.charge(charged);
        drop(line);
        Turn { pace: self, charged, since: Instant::now() }
    }
}

/// The turn of a request, until it is served.
#[derive(Debug)]
pub struct Turn {
    pace: Arc<Pace>,
    /// What it was charged when it began, in microseconds.
    charged: u64,
    since: Instant,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let took = u64::try_from(self.since.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.pace.take(took as f64 - self.charged as f64);
        let usual = self.pace.usual.load(Ordering::Relaxed);
        self.pace.usual.store(usual - usual / 8 + took / 8, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_has_a_pace_is_served_in_turn_and_at_once_when_it_ends() {
        let pace = Arc::new(Pace::new(1e-9));
        pace.charge(10);
        let mut turn = std::pin::pin!(Arc::clone(&pace).turn());
        let soon = tokio::time::timeout(Duration::from_millis(20), &mut turn);
        assert!(soon.await.is_err(), "it would be its turn in hours");
        pace.set(1e6);
        let turn = turn.await;
        lock(&pace.bucket).level = 0.0;
        drop(turn);
        assert!(lock(&pace.bucket).level > 0.0, "it took less than the millisecond that it was charged");
    }

    /// (Its pace had ended by then, as if it asked for nothing any more.)
    #[test]
    fn one_request_that_took_long_keeps_nobody_waiting_for_seconds() {
        let pace = Arc::new(Pace::new(0.5));
        pace.charge(60_000_000);
        pace.set(0.01);
        let mut pauses = lock(&pace.bucket);
        let pause = pauses.has(0.0, Instant::now()).unwrap_err();
        assert!(pause > PAUSE_MAX / 2 && pause < PAUSE_MAX * 2, "{pause:?}");
    }

    /// (With the least pace 64 clients got eight turns a second, and their requests timed out.)
    #[tokio::test]
    async fn pauses_are_shorter_for_a_long_line_and_not_without_end() {
        for clients in [64, 10_000] {
            let pace = Arc::new(Pace::new(1e-6));
            let _line: Vec<_> = (1..clients).map(|_| Arc::clone(&pace).turn()).collect();
            drop(Arc::clone(&pace).turn().await);
            assert!(pace.pause_max() * 64 < Duration::from_secs(5) && pace.pause_max() > PAUSE_MAX_MIN / 2);
        }
    }

    #[test]
    fn what_is_noted_is_to_be_looked_at_once() {
        let service = Service::default();
        let request = Served { requests: 1, micros: 10, ..Served::default() };
        let sent = Served { sent_micros: sent_micros(64 << 10), ..Served::default() };
        assert!(service.note(request) && !service.note(sent) && !service.note(request));
        let all = Served { requests: 2, micros: 20, slow: 0, sent_micros: sent.sent_micros };
        assert_eq!(service.take(), all);
        assert!(service.note(sent), "it is new again");
    }
}
