//! The scrub: reads all live data of the store at a bounded rate, so that damage is found and repaired before a second
//! replica is damaged too.

use std::time::Duration;

use pontoon_kv::repair::{ScrubCursor, ScrubPass};
use pontoon_node::LogScrub;
use pontoon_platform::task::spawn_blocking;
use pontoon_platform::time::Instant;

use super::Repairer;

/// The delay of the first pass after the store's start, and the shortest pause between two passes.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The bytes that one step reads.
const STEP_BYTES: u64 = 256 << 10;
/// The usual size of the log, for planning the rate.
const LOG_BYTES: u64 = 256 << 20;
/// A pass takes this share of the interval, unless that needs a rate outside the bounds below.
const INTERVAL_DIVISOR: f64 = 4.0;
const BYTES_PER_SECOND_MIN: f64 = (2 << 20) as f64;
/// Also the rate of a pass after damage was found, because a disk that has damaged one page has often damaged more.
const BYTES_PER_SECOND_MAX: f64 = (32 << 20) as f64;

impl Repairer {
    pub(super) async fn scrub(&self) {
        let Some(interval) = self.scrub_interval else { return };
        let (mut began, mut found) = (None::<Instant>, 0);
        loop {
            tokio::time::sleep(PAUSE_MIN.min(interval)).await;
            if began.is_some_and(|began| began.elapsed() < interval) && self.damage_found() == found {
                continue;
            }
            let start = Instant::now();
            match self.pass(interval, found).await {
                Ok(bytes) => {
                    tracing::debug!(bytes, "the scrub has read all live data");
                    let ended = Instant::now();
                    self.engine.damage().note_scrub(ScrubPass {
                        ended,
                        took: ended.duration_since(start),
                        bytes,
                    });
                    (began, found) = (Some(start), self.damage_found());
                }
                Err(error) => {
                    tracing::warn!(error = format!("{error:#}"), "the scrub has failed, and starts again");
                }
            }
        }
    }

    fn damage_found(&self) -> u64 {
        self.engine.damage().found() + self.node.log_damage_found()
    }

    /// Reads all live data once, and returns its size. `found` is the count of damage at the end of the previous pass.
    async fn pass(&self, interval: Duration, found: u64) -> anyhow::Result<u64> {
        let (mut cursor, mut total) = (ScrubCursor::default(), 0);
        loop {
            let damage = self.engine.damage();
            let step =
                spawn_blocking(move || damage.scrub(&mut cursor, STEP_BYTES).map(|bytes| (cursor, bytes)));
            let (next, Some(bytes)) = step.await?? else { break };
            (cursor, total) = (next, total + bytes);
            self.pace(bytes, interval, found).await;
        }
        let mut cursor = LogScrub::default();
        loop {
            let node = self.node.clone();
            let step =
                spawn_blocking(move || node.scrub_log(&mut cursor, STEP_BYTES).map(|bytes| (cursor, bytes)));
            let Some((next, bytes)) = step.await? else { return Ok(total) };
            (cursor, total) = (next, total + bytes);
            self.pace(bytes, interval, found).await;
        }
    }

    async fn pace(&self, bytes: u64, interval: Duration, found: u64) {
        let routine = (self.engine.disk_usage().live_bytes + LOG_BYTES) as f64 * INTERVAL_DIVISOR
            / interval.as_secs_f64();
        let rate = if self.damage_found() > found { BYTES_PER_SECOND_MAX } else { routine };
        let rate = rate.clamp(BYTES_PER_SECOND_MIN, BYTES_PER_SECOND_MAX);
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / rate)).await;
    }
}
