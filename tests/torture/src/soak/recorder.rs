//! Collects the results of a run: violations, the timeline, latencies and client errors.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The time limit of every wait in the soak test. It is far above the normal duration, so that a loaded
/// machine does not fail a run.
pub(super) const DEADLINE: Duration = Duration::from_secs(180);
/// `retry` backs off up to this interval, because most attempts start a `pontoon` process.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The maximum number of violations that are kept for each check. One bug can cause thousands.
const VIOLATIONS_MAX: usize = 20;

/// A property that the run checks. Attached to an error as its `anyhow` context, it says which check has
/// failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    Linearizability,
    Watches,
    Lists,
    Leases,
    Logs,
    Restores,
    Erasures,
    Isolation,
    Audit,
    Progress,
    Status,
    Health,
    Operations,
    Processes,
    Resources,
}

impl Check {
    /// Every check, with the name of the items that it counts in the report.
    pub(super) const ALL: [(Self, &str); 15] = [
        (Self::Linearizability, "operations"),
        (Self::Watches, "revisions"),
        (Self::Lists, "paged lists"),
        (Self::Leases, "leases"),
        (Self::Logs, "reads of a log"),
        (Self::Restores, "restores"),
        (Self::Erasures, "erased tenants"),
        (Self::Isolation, "refused requests"),
        (Self::Audit, "changes"),
        (Self::Progress, "waits for all tenants"),
        (Self::Status, "faults named"),
        (Self::Health, "status calls"),
        (Self::Operations, "operator actions"),
        (Self::Processes, "store logs"),
        (Self::Resources, "series"),
    ];
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The result of one check.
#[derive(Clone, Debug, Default)]
pub(super) struct Outcome {
    /// The number of items that were checked.
    pub(super) checked: usize,
    pub(super) violations: Vec<String>,
}

/// The results of all checks.
#[derive(Clone, Debug, Default)]
pub(super) struct Outcomes(BTreeMap<Check, Outcome>);

impl Outcomes {
    pub(super) fn count(&mut self, check: Check, items: usize) {
        self.0.entry(check).or_default().checked += items;
    }

    pub(super) fn violate(&mut self, check: Check, text: String) {
        let violations = &mut self.0.entry(check).or_default().violations;
        if violations.len() < VIOLATIONS_MAX {
            violations.push(text);
        }
    }

    pub(super) fn of(&self, check: Check) -> Outcome {
        self.0.get(&check).cloned().unwrap_or_default()
    }

    pub(super) fn failed(&self) -> Vec<Check> {
        self.0.iter().filter(|(_, outcome)| !outcome.violations.is_empty()).map(|(check, _)| *check).collect()
    }
}

/// A fault or an operator action.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) is_fault: bool,
    pub(super) text: String,
    pub(super) start: Duration,
    /// When the fault or action ended; `None` if the run was aborted first.
    pub(super) end: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Recorder {
    origin: Instant,
    pub(super) outcomes: Mutex<Outcomes>,
    pub(super) timeline: Mutex<Vec<Span>>,
    /// Latencies of the successful requests since the last sample.
    pub(super) latencies: Mutex<Vec<Duration>>,
    /// Counts of the errors that clients and commands got. Errors are expected during faults.
    pub(super) errors: Mutex<BTreeMap<String, u64>>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            origin: Instant::now(),
            outcomes: Mutex::default(),
            timeline: Mutex::default(),
            latencies: Mutex::default(),
            errors: Mutex::default(),
        }
    }

    /// The time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    pub(super) fn count(&self, check: Check) {
        lock(&self.outcomes).count(check, 1);
    }

    pub(super) fn violate(&self, check: Check, text: impl fmt::Display) {
        lock(&self.outcomes).violate(check, format!("at {:.1?}: {text}", self.now()));
    }

    /// Counts an error. Words with digits are masked, so that ids and ports do not make every text unique.
    pub(super) fn error(&self, text: &str) {
        let words = text.split_whitespace().take(40);
        let masked: Vec<_> =
            words.map(|w| if w.contains(|c: char| c.is_ascii_digit()) { "#" } else { w }).collect();
        *lock(&self.errors).entry(masked.join(" ")).or_default() += 1;
    }

    /// Runs `work`, a fault or an operator action, and records its start and end in the report's timeline.
    pub(super) async fn span<T>(
        &self,
        is_fault: bool,
        text: String,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let start = self.now();
        println!("{:7.1} s  {}: {text}", start.as_secs_f64(), if is_fault { "fault" } else { "operator" });
        let index = {
            let mut timeline = lock(&self.timeline);
            timeline.push(Span { is_fault, text: text.clone(), start, end: None });
            timeline.len() - 1
        };
        let result = work.await.map_err(|error| error.context(text))?;
        lock(&self.timeline)[index].end = Some(self.now());
        Ok(result)
    }
}

/// Repeats `attempt` until it succeeds. Returns its last error once [`DEADLINE`] has passed.
pub(super) async fn retry<T>(mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() > DEADLINE => {
                return Err(error.context(format!("still failing after {DEADLINE:?}")));
            }
            Err(_) => {
                tokio::time::sleep((start.elapsed() / 4).clamp(RETRY_INTERVAL_MAX / 10, RETRY_INTERVAL_MAX))
                    .await;
            }
        }
    }
}
