//! Decides how much of the bucket a standby reads.
//!
//! A heartbeat's mark changes whenever the primary has added an object. While it does not, the standby lists nothing, and reads
//! only the heartbeat. That costs less than one request a second, whatever the size of the history.

use std::time::Duration;

use pontoon_platform::time::Instant;

use crate::format::heartbeat::Heartbeat;

/// The primary counts as idle once its mark has not changed for this time, and as silent once a heartbeat is this late.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// The least time between two reads of an idle primary's heartbeat. The follower's ticks round it up to 1.5 s.
const IDLE_INTERVAL: Duration = Duration::from_millis(1250);

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The mark that was read before the last complete poll, and the time of the first poll with that mark.
    polled: Option<(u64, Instant)>,
    /// The newest heartbeat's `checked_ms`, and the time at which it was first read.
    checked: Option<(u64, Instant)>,
    /// The time of the last read, if it showed an idle primary.
    idle_at: Option<Instant>,
}

/// Records `value`, and returns the time since which it is unchanged.
fn unchanged_since(known: &mut Option<(u64, Instant)>, value: u64, now: Instant) -> Instant {
    known.take_if(|(before, _)| *before != value);
    known.get_or_insert((value, now)).1
}

impl Pace {
    /// Whether not even the heartbeat is due.
    pub(super) fn is_resting(&self, now: Instant) -> bool {
        self.idle_at.is_some_and(|at| now.duration_since(at) < IDLE_INTERVAL)
    }

    /// Takes the heartbeat that was just read. Returns whether it shows that the bucket has nothing new.
    pub(super) fn is_idle(&mut self, heartbeat: Option<Heartbeat>, now: Instant) -> bool {
        let Heartbeat { mark, checked_ms, pause_ms, .. } = heartbeat.unwrap_or_default();
        // A primary that has stopped may have uploaded objects after its last heartbeat.
        let silence = now.duration_since(unchanged_since(&mut self.checked, checked_ms, now));
        let is_alive = silence < QUIET_TIME + Duration::from_millis(pause_ms);
        let is_quiet = self
            .polled
            .is_some_and(|(polled, since)| polled == mark && now.duration_since(since) >= QUIET_TIME);
        self.idle_at = (mark != 0 && is_alive && is_quiet).then_some(now);
        self.idle_at.is_some()
    }

    /// Records a complete poll that began after `heartbeat` was read.
    pub(super) fn polled(&mut self, heartbeat: Option<Heartbeat>, now: Instant) {
        unchanged_since(&mut self.polled, heartbeat.unwrap_or_default().mark, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 20 ticks of half a second. Returns `P` for each full poll, `h` for each lone heartbeat, and `.` for no request.
    fn requests(heartbeat: impl Fn(u64) -> (u64, u64)) -> String {
        let (mut pace, start) = (Pace::default(), Instant::now());
        let tick = |tick: u64| {
            let (now, (mark, checked_ms)) = (start + Duration::from_millis(500 * tick), heartbeat(tick));
            let heartbeat = Some(Heartbeat { mark, checked_ms, ..Heartbeat::default() });
            if pace.is_resting(now) {
                '.'
            } else if pace.is_idle(heartbeat, now) {
                'h'
            } else {
                pace.polled(heartbeat, now);
                'P'
            }
        };
        (0..20).map(tick).collect()
    }

    #[test]
    fn only_a_live_primary_with_an_unchanged_mark_is_left_alone() {
        assert_eq!(requests(|tick| (7, tick)), "PPPPPPh..h..h..h..h.");
        assert_eq!(requests(|tick| (7 + tick / 11, tick)), "PPPPPPh..h..PPPPPPh.");
        assert_eq!(requests(|tick| (7, tick.min(6))), "PPPPPPh..h..PPPPPPPP");
        assert_eq!(requests(|tick| (0, tick)), "P".repeat(20));
    }
}
