//! How fast elastic work goes: as fast as regular work does not suffer from it.
//!
//! Tokens tell what a destination can take. They do not tell what else the work costs: catching up and background jobs use
//! processors and disks, of the leader's store too, that regular commands wait for. So they share a pace, in bytes a second,
//! that follows what regular commands take from their proposal to their answer: it begins low, grows while they take as long as
//! usual, and shrinks as soon as they take longer. While there are queues it never goes below a floor, which is above what they
//! grow by and rises with what they hold: a follower that lags catches up in minutes, though the store is busy. Only where commands
//! take very long is that slower, for they are about to be refused. Background commands alone may have to wait for long.

use crate::usual::Usual;

/// Judged over at least this long, in milliseconds.
const JUDGE_MS: u64 = 100;
/// And over so many regular commands, for fewer say little ...
const JUDGE_COMMANDS: u64 = 32;
/// ... or over this long, in milliseconds, when there are few.
const JUDGE_MS_MAX: u64 = 1_000;
/// The least while there are queues, in bytes a second, beyond five quarters of what they grow by ...
const RATE_MIN: u64 = 512 << 10;
/// ... and beyond what empties them by 63 % in so many seconds: a follower that lacks a gibibyte is a risk, and not for hours.
const BACKLOG_SECONDS: u64 = 300;
/// But regular commands that take longer than this, in microseconds, wait for a store that has too much to do, and where all its queues
/// are full they are refused. So what they take beyond it makes those seconds longer in proportion ...
const STRAIN_MICROS: u64 = 50_000;
/// ... up to so many times: a follower that never comes back is worse.
const STRAIN_MAX: u64 = 10;
/// A store with at most this many regular commands per second is lightly loaded. Its few samples are too noisy to steer by, and it
/// has capacity to spare ...
const LIGHT_COMMANDS_PER_SECOND: u64 = 1_000;
/// ... so its queues drain at this rate at least, in bytes per second, while its mean latency stays below twice the baseline.
const LIGHT_RATE_MIN: u64 = 48 << 20;
/// The least while there are none: some background commands begin in any case.
const COMMANDS_RATE_MIN: u64 = 256 << 10;
/// What a background command is charged beside its bytes. It costs every store a turn, however small it is.
pub(crate) const COMMAND_CHARGE_BYTES: u64 = 2 << 10;
/// The most: more than any disk takes.
const RATE_MAX: u64 = 1 << 30;
/// What was not used may be used later for so long, in milliseconds: many small pieces disturb less than few large ones.
const BURST_MS: u64 = 20;
/// The least burst, in bytes: one entry in the usual case.
const BURST_BYTES_MIN: u64 = 32 << 10;
/// How far ahead a host should look again while somebody waits, in milliseconds.
const STEP_MS: u64 = 5;

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Pace {
    /// Bytes a second.
    rate: u64,
    /// Where it was good the last time, in bytes a second: it grows fast up to here, and slowly from here on.
    good: u64,
    /// What may be spent now; negative after more than there was.
    allowance: i64,
    refilled_at: u64,
    judged_at: u64,
    /// Since `judged_at`: regular commands that were answered, and what they took together, in microseconds.
    commands: u64,
    micros: u64,
    /// Since then: what was spent, and what was queued anew, in bytes.
    spent: u64,
    queued: u64,
    /// Since then somebody had to wait for it.
    short: bool,
    /// The most that queues held since then, in bytes; `None`: there were none.
    backlog: Option<u64>,
    /// What regular commands usually take.
    usual: Usual,
    /// What they took lately, in microseconds.
    recent: u64,
}

impl Default for Pace {
    fn default() -> Self {
        let mut pace = Self {
            rate: RATE_MIN,
            good: RATE_MAX,
            allowance: 0,
            refilled_at: 0,
            judged_at: 0,
            commands: 0,
            micros: 0,
            spent: 0,
            queued: 0,
            short: false,
            backlog: None,
            usual: Usual::default(),
            recent: 0,
        };
        pace.allowance = pace.burst();
        pace
    }
}

impl Pace {
    fn burst(&self) -> i64 {
        i64::try_from((self.rate / 1000 * BURST_MS).max(BURST_BYTES_MIN)).unwrap_or(i64::MAX)
    }

    /// The pace, in bytes a second.
    pub(crate) const fn rate(&self) -> u64 {
        self.rate
    }

    /// What may be spent now.
    pub(crate) fn allowance(&self) -> u64 {
        u64::try_from(self.allowance).unwrap_or(0)
    }

    /// Elastic work begins, or is granted, that takes so much.
    pub(crate) fn spend(&mut self, bytes: u64) {
        self.spent = self.spent.saturating_add(bytes);
        self.allowance = self.allowance.saturating_sub_unsigned(bytes);
    }

    /// It was not used.
    pub(crate) fn give_back(&mut self, bytes: u64) {
        self.spent = self.spent.saturating_sub(bytes);
        self.allowance = self.allowance.saturating_add_unsigned(bytes).min(self.burst());
    }

    /// Entries joined send queues.
    pub(crate) fn queued(&mut self, bytes: u64) {
        self.queued = self.queued.saturating_add(bytes);
    }

    /// There are send queues, which hold about so many bytes.
    pub(crate) fn has_queues(&mut self, bytes: u64) {
        self.backlog = self.backlog.max(Some(bytes));
    }

    /// Somebody waits for nothing else.
    pub(crate) fn is_short(&mut self) {
        self.short = true;
    }

    /// When to look again while somebody waits for it.
    pub(crate) fn next_pass(&self) -> u64 {
        self.refilled_at + STEP_MS
    }

    /// It is `now`, and since the last time so many regular commands were answered, which took so long together.
    pub(crate) fn pass(&mut self, now: u64, commands: u64, micros: u64) {
        self.commands = self.commands.saturating_add(commands);
        self.micros = self.micros.saturating_add(micros);
        let passed = now.saturating_sub(self.refilled_at);
        if passed > 0 {
            self.refilled_at = now;
            let more = u128::from(self.rate) * u128::from(passed) / 1000;
            self.allowance =
                self.allowance.saturating_add(i64::try_from(more).unwrap_or(i64::MAX)).min(self.burst());
        }
        let judged = now.saturating_sub(self.judged_at);
        if judged >= JUDGE_MS_MAX || (judged >= JUDGE_MS && self.commands >= JUDGE_COMMANDS) {
            self.judge(judged);
            self.judged_at = now;
        }
    }

    /// The rate after so many tenths of a second in which nobody was disturbed: a quiet store need not take longer than a busy one,
    /// nor be as careful.
    fn grown(&self, steps: u64) -> u64 {
        let fast = |rate| rate < self.good || self.commands < JUDGE_COMMANDS;
        let step = |rate: u64, _| (rate + rate / if fast(rate) { 8 } else { 64 }).min(RATE_MAX);
        (0..steps.clamp(1, JUDGE_MS_MAX / JUDGE_MS)).fold(self.rate, step)
    }

    fn judge(&mut self, judged_ms: u64) {
        let disturbed = self.usual.judge(self.commands, self.micros, self.spent > 0);
        if let Some(mean) = self.micros.checked_div(self.commands) {
            self.recent = self.recent - self.recent / 8 + mean / 8;
        }
        let rate = if disturbed {
            let less = self.rate / 4 * 3;
            if self.commands > 0 {
                self.good = less;
            }
            // Else they may be stuck, or nobody asks for anything any more: that says nothing about what is good.
            less
        } else if self.short {
            self.grown(judged_ms / JUDGE_MS)
        } else if self.spent == 0 && self.rate > RATE_MIN {
            // What was good then need not be so when there is something to do again.
            self.good = RATE_MAX;
            self.rate - (self.rate - RATE_MIN) / 8
        } else {
            self.rate
        };
        let growth = self.queued.saturating_mul(1000) / judged_ms.max(1);
        let least = if let Some(backlog) = self.backlog {
            let seconds = BACKLOG_SECONDS * self.recent.clamp(STRAIN_MICROS, STRAIN_MAX * STRAIN_MICROS)
                / STRAIN_MICROS;
            let more = growth.saturating_add(growth / 4).saturating_add(backlog / seconds);
            let is_stuck = disturbed && self.commands == 0;
            let is_light = self.commands.saturating_mul(1000) <= LIGHT_COMMANDS_PER_SECOND * judged_ms
                && self.recent <= self.usual.micros().saturating_mul(2).min(STRAIN_MICROS);
            more.saturating_add(if is_light && !is_stuck { LIGHT_RATE_MIN } else { RATE_MIN }).min(RATE_MAX)
        } else {
            COMMANDS_RATE_MIN
        };
        self.rate = rate.clamp(least, RATE_MAX);
        (self.commands, self.micros, self.spent, self.queued) = (0, 0, 0, 0);
        (self.short, self.backlog) = (false, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store on which a regular command takes a millisecond, and longer with elastic work beyond what there is room for.
    /// Returns the mean pace and the mean time of the last ten seconds.
    fn play(pace: &mut Pace, from: u64, seconds: u64, room: u64, elastic: bool, growth: u64) -> (u64, u64) {
        let (mut spent, mut micros, mut recent) = (0, 0, 0u64);
        let steps = seconds * 200;
        for step in 0..steps {
            let now = from + step * 5;
            // What is done now and in the last tenth of a second.
            let load = recent * 10;
            let took = 1_000 + load.saturating_sub(room) / 1_000;
            pace.pass(now, 10, 10 * took);
            recent -= recent / 20;
            if elastic {
                let bytes = pace.allowance();
                pace.spend(bytes);
                pace.is_short();
                pace.queued(growth / 200);
                if growth > 0 {
                    pace.has_queues(0);
                }
                recent += bytes;
                if step + 2_000 >= steps {
                    spent += bytes;
                    micros += took;
                }
            }
        }
        (spent / 10, micros / 2_000)
    }

    #[test]
    fn it_uses_the_room_that_there_is_and_regular_commands_hardly_notice() {
        for room in [8 << 20, 50 << 20, 200 << 20] {
            let mut pace = Pace::default();
            play(&mut pace, 0, 5, room, false, 0);
            let (rate, took) = play(&mut pace, 5_000, 40, room, true, 0);
            assert!(rate > room / 2 && rate < room + room / 4, "{rate} of {room}");
            assert!(took < 1_600, "{took} us with room for {room}");
        }
    }

    #[test]
    fn without_regular_commands_it_grows_without_a_bound() {
        let mut pace = Pace::default();
        for now in (0..90_000).step_by(5) {
            pace.pass(now, 0, 0);
            pace.spend(pace.allowance());
            pace.is_short();
        }
        assert_eq!(pace.rate(), RATE_MAX);
        for now in (90_000..210_000).step_by(5) {
            pace.pass(now, 0, 0);
        }
        assert!(pace.rate() < 2 * RATE_MIN, "what was once fast need not be so later: {}", pace.rate());
    }

    #[test]
    fn a_queue_is_fed_faster_than_it_grows_even_if_that_disturbs() {
        let mut pace = Pace::default();
        play(&mut pace, 0, 5, 0, false, 0);
        let growth = 10 << 20;
        let (rate, took) = play(&mut pace, 5_000, 30, 1 << 20, true, growth);
        assert!(rate >= growth + growth / 5, "{rate}");
        assert!(took > 2_000, "the test is about a store that suffers: {took} us");
    }

    /// How long half a gibibyte takes, in seconds, while regular commands take `micros` each. (Now and then they are quick: what goes on
    /// without a break is usual in the end, and disturbs nobody.)
    fn backlog_takes(micros: u64) -> u64 {
        let mut pace = Pace::default();
        play(&mut pace, 0, 5, 0, false, 0);
        let growth = 300 << 10;
        let (mut now, mut backlog) = (5_000, 512 << 20);
        while backlog > 1 << 20 {
            now += 5;
            let micros = if now / 100 % 8 == 0 { 1_000 } else { micros };
            pace.pass(now, 10, 10 * micros);
            pace.queued(growth / 200);
            pace.has_queues(backlog);
            let bytes = pace.allowance().min(backlog);
            pace.spend(bytes);
            pace.is_short();
            backlog = backlog + growth / 200 - bytes;
        }
        now / 1000
    }

    #[test]
    fn a_large_backlog_ends_in_minutes_though_a_store_is_busy() {
        let took = backlog_takes(45_000);
        assert!((250..500).contains(&took), "{took} s");
    }

    /// (A gibibyte in 1,000 groups went at this floor to a store that came back. The processors were busy, commands took half a second,
    /// and in the end many were refused.)
    #[test]
    fn a_backlog_makes_way_for_commands_that_take_very_long_but_not_for_ever() {
        let (busy, overloaded, worst) =
            (backlog_takes(45_000), backlog_takes(500_000), backlog_takes(60_000_000));
        assert!(overloaded > busy + busy / 4, "{overloaded} and {busy} s");
        assert!((overloaded..1_500).contains(&worst), "{worst} s");
    }

    /// A store that comes back to a cluster with little to do has what it lacks within seconds.
    #[test]
    fn on_a_quiet_store_a_backlog_ends_in_seconds() {
        for (commands_per_second, backlog, seconds) in [(0, 1 << 30, 10), (0, 16 << 20, 6), (5, 1 << 30, 10)]
        {
            let mut pace = Pace::default();
            // It was busy until just now, and suffered.
            let start = 10_000;
            play(&mut pace, 0, 5, 200 << 20, false, 0);
            play(&mut pace, 5_000, 5, 1 << 10, true, 0);
            let (mut now, mut left): (u64, u64) = (start, backlog);
            while left > 0 {
                now += 5;
                let commands =
                    u64::from(commands_per_second > 0 && now % (1_000 / commands_per_second.max(1)) == 0);
                pace.pass(now, commands, commands * 1_000);
                pace.has_queues(left);
                let bytes = pace.allowance().min(left);
                pace.spend(bytes);
                pace.is_short();
                left -= bytes;
            }
            let took = now - start;
            assert!(took < seconds * 1_000, "{backlog} bytes took {took} ms");
        }
    }

    /// Returns the mean rate over a minute with 200 commands per second, whose latency in microseconds `took` gives by the time.
    fn rate_under_light_load(took: impl Fn(u64) -> u64) -> u64 {
        let (mut pace, mut spent) = (Pace::default(), 0);
        (0..5_000).step_by(5).for_each(|now| pace.pass(now, 1, 1_000));
        for now in (5_000..65_000).step_by(5) {
            pace.pass(now, 1, took(now));
            pace.has_queues(1 << 30);
            spent += pace.allowance();
            pace.spend(pace.allowance());
            pace.is_short();
        }
        spent / 60
    }

    #[test]
    fn under_light_load_noise_does_not_slow_a_backlog_but_a_real_slowdown_does() {
        let noisy = rate_under_light_load(|now| if now / 160 % 2 == 0 { 2_200 } else { 1_000 });
        assert!(noisy > 40 << 20, "{noisy} bytes per second");
        let slow = rate_under_light_load(|_| 100_000);
        assert!(slow < 8 << 20, "{slow} bytes per second");
    }

    #[test]
    fn commands_that_are_stuck_do_not_count_as_none() {
        let mut pace = Pace::default();
        play(&mut pace, 0, 20, 200 << 20, true, 0);
        pace.pass(21_000, 0, 0);
        let before = pace.rate();
        pace.is_short();
        pace.pass(22_000, 0, 0);
        assert!(pace.rate() < before, "{} and {before}", pace.rate());
    }

    #[test]
    fn what_is_spent_follows_the_rate_and_debts_are_paid() {
        let mut pace = Pace::default();
        pace.pass(1_000, 0, 0);
        assert_eq!(pace.allowance(), BURST_BYTES_MIN);
        pace.spend(1 << 20);
        assert_eq!(pace.allowance(), 0);
        pace.pass(1_100, 0, 0);
        assert_eq!(pace.allowance(), 0, "a mebibyte takes a second");
        pace.give_back(1 << 20);
        assert!(pace.allowance() > 0);
    }
}
