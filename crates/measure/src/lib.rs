//! Lock-free latency histograms, a rate limiter for log lines ([`log_limit`]), and progress tracking ([`works`]).
//!
//! [`Histogram::record`] increments two nearly uncontended counters. It takes a few nanoseconds, and neither locks nor
//! allocates. [`Times`] is a snapshot of a histogram, and the difference of two snapshots covers the interval between
//! them.
//!
//! The buckets, called *steps*, are log-linear. The first four hold 0 to 3 microseconds, and each further power of two
//! has four, so a quantile is off by at most 20 %. Durations above two minutes fall into the last bucket.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

pub mod log_limit;
pub mod works;

/// Histogram buckets per power of two of the duration.
const BUCKETS_PER_DOUBLING: usize = 4;
/// Number of histogram buckets. The last one starts at 117 seconds.
const BUCKETS: usize = 26 * BUCKETS_PER_DOUBLING;
/// Number of shards over which a histogram spreads its counters to avoid contention; about the number of busy
/// threads on a typical machine.
const SHARDS: usize = 8;

/// A concurrent histogram of durations. It occupies about 7 KiB.
#[derive(Debug, Default)]
pub struct Histogram([Shard; SHARDS]);

/// One shard of a histogram's counters, aligned to avoid false sharing.
#[derive(Debug)]
#[repr(align(128))]
struct Shard {
    steps: [AtomicU64; BUCKETS],
    micros: AtomicU64,
}

impl Default for Shard {
    fn default() -> Self {
        Self { steps: [const { AtomicU64::new(0) }; BUCKETS], micros: AtomicU64::new(0) }
    }
}

/// Returns the index of the histogram shard in which the current thread records.
fn own_shard() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static OWN: Cell<usize> = const { Cell::new(usize::MAX) };
    }
    OWN.with(|own| {
        if own.get() == usize::MAX {
            own.set(THREADS.fetch_add(1, Relaxed) % SHARDS);
        }
        own.get()
    })
}

/// Returns the index of the histogram bucket for a duration in microseconds.
fn bucket_of(micros: u64) -> usize {
    if micros < BUCKETS_PER_DOUBLING as u64 {
        return micros as usize;
    }
    let doubling = micros.ilog2() as usize;
    let within = (micros >> (doubling - 2)) as usize % BUCKETS_PER_DOUBLING;
    ((doubling - 1) * BUCKETS_PER_DOUBLING + within).min(BUCKETS - 1)
}

/// Returns the lower bound of a bucket, in microseconds.
fn lower_bound(step: usize) -> u64 {
    if step < BUCKETS_PER_DOUBLING {
        return step as u64;
    }
    ((BUCKETS_PER_DOUBLING + step % BUCKETS_PER_DOUBLING) as u64) << (step / BUCKETS_PER_DOUBLING - 1)
}

impl Histogram {
    /// Records one duration.
    pub fn record(&self, time: Duration) {
        let micros = time.as_secs().saturating_mul(1_000_000).saturating_add(time.subsec_micros().into());
        let shard = &self.0[own_shard()];
        shard.steps[bucket_of(micros)].fetch_add(1, Relaxed);
        shard.micros.fetch_add(micros, Relaxed);
    }

    /// Returns a snapshot of the histogram, summed over its shards.
    #[must_use]
    pub fn times(&self) -> Times {
        let mut times = Times { steps: vec![0; BUCKETS], micros: 0 };
        for shard in &self.0 {
            for (sum, step) in times.steps.iter_mut().zip(&shard.steps) {
                *sum += step.load(Relaxed);
            }
            times.micros += shard.micros.load(Relaxed);
        }
        times
    }
}

/// A snapshot of a histogram: the count per bucket, and the sum of all durations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Times {
    steps: Vec<u64>,
    micros: u64,
}

impl Times {
    /// Creates a snapshot from the bucket counts that [`Times::steps`] returned. Its total duration is zero.
    #[must_use]
    pub fn of_steps(steps: Vec<u64>) -> Self {
        Self { steps, micros: 0 }
    }

    /// Returns the count of each bucket, without trailing empty buckets.
    #[must_use]
    pub fn steps(&self) -> &[u64] {
        let end = self.steps.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
        &self.steps[..end]
    }

    /// Returns the number of durations recorded in this histogram snapshot.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.steps.iter().sum()
    }

    /// Returns the sum of all samples.
    #[must_use]
    pub fn total(&self) -> Duration {
        Duration::from_micros(self.micros)
    }

    /// Returns the number of samples below `2^doubling` microseconds.
    #[must_use]
    pub fn below(&self, doubling: u32) -> u64 {
        let end = bucket_of(1 << doubling.min(63)).min(self.steps.len());
        self.steps[..end].iter().sum()
    }

    /// Returns the quantile `part`, from 0 to 1, or zero if there are no samples.
    #[must_use]
    pub fn quantile(&self, part: f64) -> Duration {
        let count = self.count();
        let wanted = ((count as f64 * part).ceil() as u64).clamp(1, count.max(1));
        let mut before = 0;
        for (step, here) in self.steps.iter().enumerate().filter(|(_, here)| **here > 0) {
            if before + here >= wanted {
                // Interpolate linearly within the bucket.
                let (begin, end) = (lower_bound(step), lower_bound(step + 1));
                let within = (wanted - before) as f64 / *here as f64;
                return Duration::from_micros(begin + ((end - begin) as f64 * within) as u64);
            }
            before += here;
        }
        Duration::ZERO
    }

    /// Returns the samples recorded since `earlier`, a snapshot of the same histogram.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let before = earlier.steps.iter().copied().chain(std::iter::repeat(0));
        Self {
            steps: self.steps.iter().zip(before).map(|(now, before)| now.saturating_sub(before)).collect(),
            micros: self.micros.saturating_sub(earlier.micros),
        }
    }

    /// Merges two histogram snapshots by adding their counts and total durations.
    #[must_use]
    pub fn and(mut self, other: &Self) -> Self {
        self.steps.resize(self.steps.len().max(other.steps.len()), 0);
        for (sum, more) in self.steps.iter_mut().zip(&other.steps) {
            *sum += more;
        }
        self.micros += other.micros;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous_and_cover_every_duration() {
        for step in 0..BUCKETS {
            assert_eq!(bucket_of(lower_bound(step)), step);
            assert_eq!(bucket_of(lower_bound(step + 1) - 1), step);
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn quantiles_are_off_by_a_fifth_at_most() {
        let histogram = Histogram::default();
        (1..=1000).for_each(|n| histogram.record(Duration::from_micros(n * 10)));
        let times = histogram.times();
        assert_eq!((times.count(), times.total()), (1000, Duration::from_micros(5_005_000)));
        for (part, micros) in [(0.5, 5000.0), (0.99, 9900.0), (1.0, 10_000.0), (0.0, 10.0)] {
            let found = times.quantile(part).as_micros() as f64;
            assert!((found / micros - 1.0).abs() <= 0.25, "{part}: {found} for {micros}");
        }
        assert_eq!(Times::default().quantile(0.5), Duration::ZERO);
        assert_eq!(times.below(10), 102, "up to 1020 microseconds");
        assert_eq!((times.below(0), times.below(40)), (0, 1000));
    }

    #[test]
    fn threads_add_up_and_a_difference_is_what_happened_in_between() {
        let histogram = Histogram::default();
        let add = |n: u64| (0..n).for_each(|_| histogram.record(Duration::from_millis(1)));
        add(5);
        let before = histogram.times();
        std::thread::scope(|scope| (0..20).for_each(|_| drop(scope.spawn(|| add(100)))));
        let lately = histogram.times().since(&before);
        assert_eq!((lately.count(), lately.total()), (2000, Duration::from_secs(2)));
        assert_eq!(lately.clone().and(&before), histogram.times());
        let remote = Times::of_steps(histogram.times().steps().to_vec());
        assert_eq!((remote.count(), remote.quantile(0.5)), (2005, histogram.times().quantile(0.5)));
    }
}
