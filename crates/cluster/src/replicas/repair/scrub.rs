//! The scrub: reads all live data of the store within its background budget, so that damage is found and repaired before a second
//! replica is damaged too. The log keeps a record of the last complete pass, so a restart does not cause another.

use std::time::{Duration, UNIX_EPOCH};

use pontoon_kv::repair::{ScrubCursor, ScrubPass};
use pontoon_node::internal::LogScrub;
use pontoon_platform::task::spawn_blocking;
use pontoon_platform::time::{Instant, wall_clock};
use pontoon_storage::background::Priority;

use super::Repairer;

/// The key of the log's note that records the last complete pass: its end in milliseconds since 1970, its duration in
/// milliseconds, and its bytes, each as a little-endian `u64`.
const LAST_PASS_NOTE: &str = "scrub";
/// The shortest pause before a pass, after the store's start or after the previous pass.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The bytes that one step reads.
const STEP_BYTES: u64 = 256 << 10;
/// The least cost of a step. It bounds the rate on a fast disk, whose bandwidth may be metered.
const STEP_COST_MIN: Duration = Duration::from_micros(500);
/// The usual size of the log, for estimating a pass's progress.
const LOG_BYTES: u64 = 256 << 20;
/// A pass is behind if it would take longer than this share of the interval.
const INTERVAL_DIVISOR: f64 = 4.0;

impl Repairer {
    pub(super) async fn scrub(&self) {
        let Some(interval) = self.scrub_interval else { return };
        let (damage, mut found) = (self.store.engine.damage(), 0);
        if let Some(pass) = self.store.node.log().note(LAST_PASS_NOTE).and_then(|note| decode(&note)) {
            damage.note_scrub(pass);
        }
        loop {
            tokio::time::sleep(PAUSE_MIN.min(interval)).await;
            let is_recent = |pass: ScrubPass| pass.ended.elapsed().saturating_add(pass.took) < interval;
            if damage.last_scrub().is_some_and(is_recent) && self.damage_found() == found {
                continue;
            }
            let start = Instant::now();
            match self.pass(interval, found).await {
                Ok(bytes) => {
                    tracing::debug!(bytes, "the scrub has read all live data");
                    let ended = Instant::now();
                    let pass = ScrubPass { ended, took: ended.duration_since(start), bytes };
                    found = self.damage_found();
                    self.record(pass).await;
                    damage.note_scrub(pass);
                }
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), "the scrub has failed, and starts again");
                }
            }
        }
    }

    async fn record(&self, pass: ScrubPass) {
        let (log, note) = (self.store.node.log().clone(), encode(pass));
        if let Ok(Err(error)) = spawn_blocking(move || log.put_note(LAST_PASS_NOTE, &note)).await {
            tracing::warn!(%error, "cannot record the scrub's pass; the next start repeats it");
        }
    }

    fn damage_found(&self) -> u64 {
        self.store.engine.damage().found() + self.store.node.log_damage_found()
    }

    /// Reads all live data once, and returns its size. `found` is the count of damage at the end of the previous pass.
    async fn pass(&self, interval: Duration, found: u64) -> anyhow::Result<u64> {
        let (mut cursor, mut total, start) = (ScrubCursor::default(), 0, Instant::now());
        let pause = |began: Instant, total: u64| {
            let progress = total as f64 / (self.store.engine.disk_usage().live_bytes + LOG_BYTES) as f64;
            let is_behind = progress < start.elapsed().div_duration_f64(interval) * INTERVAL_DIVISOR;
            // A disk that has damaged one page has often damaged more.
            let priority = if is_behind || self.damage_found() > found {
                Priority::Maintenance
            } else {
                Priority::Scrub
            };
            tokio::time::sleep(
                self.store.node.log().background().charge(priority, began.elapsed().max(STEP_COST_MIN)),
            )
        };
        loop {
            let (damage, began) = (self.store.engine.damage(), Instant::now());
            let step =
                spawn_blocking(move || damage.scrub(&mut cursor, STEP_BYTES).map(|bytes| (cursor, bytes)));
            let (next, Some(bytes)) = step.await?? else { break };
            (cursor, total) = (next, total + bytes);
            pause(began, total).await;
        }
        let mut cursor = LogScrub::default();
        loop {
            let (node, began) = (self.store.node.clone(), Instant::now());
            let step =
                spawn_blocking(move || node.scrub_log(&mut cursor, STEP_BYTES).map(|bytes| (cursor, bytes)));
            let Some((next, bytes)) = step.await? else { return Ok(total) };
            (cursor, total) = (next, total + bytes);
            pause(began, total).await;
        }
    }
}

/// Encodes a pass that has just ended.
fn encode(pass: ScrubPass) -> Vec<u8> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let ended = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
    [millis(ended), millis(pass.took), pass.bytes].map(u64::to_le_bytes).concat()
}

/// Returns `None` for a pass that ends in the future, so that a clock that was wrong cannot suspend the scrub.
fn decode(note: &[u8]) -> Option<ScrubPass> {
    let [ended_ms, took_ms, bytes] = note.as_chunks().0.first_chunk::<3>()?.map(u64::from_le_bytes);
    let age = wall_clock().duration_since(UNIX_EPOCH).ok()?.checked_sub(Duration::from_millis(ended_ms))?;
    Some(ScrubPass { ended: Instant::now().checked_sub(age)?, took: Duration::from_millis(took_ms), bytes })
}
