//! Throttles replica moves and leadership transfers so that clients hardly notice them. Each move costs the group's stores some
//! disk syncs and its clients a short stall, so many concurrent moves slow down every client. A store therefore pauses between
//! steps. The pause doubles when command latency rises above its baseline, and shrinks gradually otherwise.

use std::time::Duration;

use pontoon_flow::LatencyBaseline;

/// The minimum length of an interval over which command latency is sampled to throttle replica moves.
const SAMPLE_MS_MIN: u64 = 100;
/// The minimum number of commands in an interval for sampling command latency. Fewer are not a meaningful
/// sample.
const SAMPLE_COMMANDS_MIN: u64 = 32;
/// An interval for sampling command latency ends after this long, even if too few commands have completed in
/// it.
const SAMPLE_MS_MAX: u64 = 1_000;
/// The shortest non-zero pause between two steps of replica moves or leadership transfers.
const PAUSE_MS_MIN: u64 = 20;
/// The longest pause between two steps of replica moves or leadership transfers, so that moves progress
/// however busy the clients are. It is short because an operator who adds a store waits for hundreds of
/// groups to move. Also, on a machine of varying speed, latency exceeds the baseline half of the time, which
/// lengthens the pause even if moves are not the cause. With a limit four times as high, clients see the same
/// p99, and the moves take more than three times as long.
const PAUSE_MS_MAX: u64 = 250;

/// One store's throttle for moves. See the module documentation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MoveThrottle {
    /// The current pause between two steps of replica moves or leadership transfers.
    pause_ms: u64,
    stepped_at: Option<u64>,
    sampled_at: u64,
    /// Whether a replica move was in progress during the current interval for sampling command latency.
    working: bool,
    /// The node's counters at the start of the current latency sampling interval: completed commands, and
    /// their total latency in microseconds.
    counted: (u64, u64),
    baseline: LatencyBaseline,
}

impl MoveThrottle {
    /// Adjusts the pause if a sampling interval has ended. `counted` holds the node's cumulative number of
    /// completed commands, and their total latency in microseconds. `moving` is whether a move is in
    /// progress.
    pub(crate) fn pass(&mut self, now: u64, counted: (u64, u64), moving: bool) {
        self.working |= moving;
        let commands = counted.0.saturating_sub(self.counted.0);
        let micros = counted.1.saturating_sub(self.counted.1);
        let elapsed = now.saturating_sub(self.sampled_at);
        if elapsed < SAMPLE_MS_MIN || (elapsed < SAMPLE_MS_MAX && commands < SAMPLE_COMMANDS_MIN) {
            return;
        }
        self.pause_ms = if self.baseline.judge(commands, micros, self.working) {
            (self.pause_ms * 2).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX)
        } else {
            self.pause_ms - self.pause_ms.div_ceil(8)
        };
        (self.sampled_at, self.counted, self.working) = (now, counted, false);
    }

    /// Returns whether the throttle allows the next step of a replica move or leadership transfer now.
    pub(crate) fn may_step(&self, now: u64) -> bool {
        self.wait(now).is_zero()
    }

    /// Records that a step of a replica move or leadership transfer was taken, which starts a pause.
    pub(crate) fn stepped(&mut self, now: u64) {
        self.stepped_at = Some(now);
    }

    /// Returns the time until the throttle allows the next step of a replica move or leadership transfer.
    pub(crate) fn wait(&self, now: u64) -> Duration {
        let at = self.stepped_at.map_or(now, |at| at + self.pause_ms);
        Duration::from_millis(at.saturating_sub(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates `seconds` in which each command takes `took` microseconds; returns the number of steps taken.
    fn play(
        throttle: &mut MoveThrottle,
        from: u64,
        seconds: u64,
        counted: &mut (u64, u64),
        took: u64,
        moves: bool,
    ) -> u64 {
        let mut steps = 0;
        for now in (from..from + seconds * 1000).step_by(10) {
            counted.0 += 5;
            counted.1 += 5 * took;
            throttle.pass(now, *counted, moves);
            if moves && throttle.may_step(now) {
                throttle.stepped(now);
                steps += 1;
            }
        }
        steps
    }

    #[test]
    fn steps_are_rare_while_clients_notice_and_never_end() {
        let (mut throttle, mut counted) = (MoveThrottle::default(), (0, 0));
        play(&mut throttle, 0, 5, &mut counted, 2_000, false);
        let quick = play(&mut throttle, 5_000, 5, &mut counted, 2_100, true);
        assert!(quick >= 490, "{quick}: what nobody notices waits for nothing");
        let slow = play(&mut throttle, 10_000, 20, &mut counted, 6_000, true);
        assert!((80..=120).contains(&slow), "{slow}");
        let again = play(&mut throttle, 30_000, 10, &mut counted, 2_000, true);
        assert!(again >= 300, "{again}: soon as fast as before");
    }

    #[test]
    fn without_clients_nothing_waits() {
        let mut throttle = MoveThrottle::default();
        for now in 0..1_000 {
            throttle.pass(now, (0, 0), true);
            assert!(throttle.may_step(now));
            throttle.stepped(now);
        }
    }
}
