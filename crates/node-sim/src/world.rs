//! The state that all parts of one run share: the random numbers, the trace and the first violation.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use pontoon_sim::raft::Rng;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Locks a mutex and ignores poisoning, because a panic already fails the run.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether a simulated process is running.
///
/// The tasks and threads of a crashed process continue until they have shut down. They have no effect, because the
/// disks, the network and the checker ignore a process that is not alive.
#[derive(Clone, Debug)]
pub struct Life(Arc<AtomicBool>);

impl Default for Life {
    fn default() -> Self {
        Self::new()
    }
}

impl Life {
    pub fn new() -> Self {
        Self(Arc::new(AtomicBool::new(true)))
    }

    pub fn is_alive(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub fn end(&self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// A violated property.
#[derive(Clone, Debug)]
pub struct Violation {
    pub property: &'static str,
    pub detail: String,
    pub at: Duration,
}

#[derive(Debug)]
pub struct World {
    began: OnceLock<Instant>,
    rng: Mutex<Rng>,
    /// A hash of the trace so far.
    digest: Mutex<u64>,
    counts: Mutex<BTreeMap<&'static str, u64>>,
    violation: OnceLock<Violation>,
    violated: CancellationToken,
}

impl World {
    pub fn new(rng: Rng) -> Self {
        Self {
            began: OnceLock::new(),
            rng: Mutex::new(rng),
            digest: Mutex::default(),
            counts: Mutex::default(),
            violation: OnceLock::new(),
            violated: CancellationToken::new(),
        }
    }

    /// Returns the simulated time since the first call.
    pub fn now(&self) -> Duration {
        self.began.get_or_init(Instant::now).elapsed()
    }

    pub fn random<T>(&self, generate: impl FnOnce(&mut Rng) -> T) -> T {
        generate(&mut lock(&self.rng))
    }

    pub fn chance(&self, permille: u64) -> bool {
        self.random(|rng| rng.chance(permille))
    }

    /// Returns a random duration from `low` to `high` milliseconds.
    pub fn millis(&self, low: u64, high: u64) -> Duration {
        Duration::from_millis(self.random(|rng| rng.between(low, high)))
    }

    /// Returns a random element of `items`, or `None` if there are none.
    pub fn pick<T>(&self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items: Vec<T> = items.into_iter().collect();
        let at = self.random(|rng| rng.below(items.len() as u64));
        items.into_iter().nth(at as usize)
    }

    /// Adds `bytes` and the current time to the trace's hash.
    pub fn add_to_digest(&self, bytes: &[u8]) {
        let mut digest = lock(&self.digest);
        *digest = xxh3_64_with_seed(bytes, digest.wrapping_add(self.now().as_millis() as u64));
    }

    /// Counts an event of this `kind`, and adds it to the trace.
    pub fn event(&self, kind: &'static str, detail: fmt::Arguments<'_>) {
        let line = format!("{kind}: {detail}");
        tracing::info!(target: "sim", "{line}");
        self.add_to_digest(line.as_bytes());
        *lock(&self.counts).entry(kind).or_default() += 1;
    }

    /// Records a measurement, which the report lists among the counts of events.
    pub fn record(&self, name: &'static str, value: u64) {
        tracing::info!(target: "sim", "{name}: {value}");
        *lock(&self.counts).entry(name).or_default() += value;
    }

    /// Fails the run, unless it has failed already.
    pub fn violate(&self, property: &'static str, detail: String) {
        self.violation.get_or_init(|| Violation { property, detail, at: self.now() });
        self.violated.cancel();
    }

    /// Waits until the run fails.
    pub async fn violated(&self) {
        self.violated.cancelled().await;
    }

    pub fn violation(&self) -> Option<Violation> {
        self.violation.get().cloned()
    }

    pub fn digest(&self) -> u64 {
        *lock(&self.digest)
    }

    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.counts).clone()
    }
}
