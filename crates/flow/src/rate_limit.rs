//! Rate-limits background (*elastic*) work, such as follower catch-up and background commands. The limit
//! adapts to the highest rate that does not increase the latency of regular (foreground) commands.
//!
//! Flow-control tokens protect only the store that receives the entries. Catch-up and background jobs also
//! use CPU and disk on the leader's store, which delays regular commands. All elastic work therefore shares a
//! token bucket whose rate follows the latency of regular commands, from proposal to response. The rate
//! starts low, rises while that latency stays at its baseline, and falls as soon as the latency increases.
//!
//! While followers have a backlog of unsent entries (a send queue), the rate limit has a floor. The floor
//! exceeds the rate at which the backlog grows, and increases with the backlog's size. A lagging follower
//! therefore catches up within minutes even on a busy store. The floor is lowered only when regular commands
//! are so slow that they are about to be rejected. Elastic commands have no such guarantee, and may wait for
//! a long time.

use crate::baseline::LatencyBaseline;

/// Minimum sampling interval after which the rate limit of background work is adapted, in milliseconds.
const SAMPLE_MS_MIN: u64 = 100;
/// The rate limit of background work is adapted only after this many latency samples from regular commands,
/// or else after `SAMPLE_MS_MAX`.
const SAMPLE_COMMANDS_MIN: u64 = 32;
/// Maximum sampling interval after which the rate limit of background work is adapted, in milliseconds.
const SAMPLE_MS_MAX: u64 = 1_000;
/// Minimum rate of background work while followers have a backlog of unsent entries, in bytes per second. So
/// that the backlog shrinks, this floor is raised by 1.25 times the rate at which the backlog grows.
const RATE_MIN: u64 = 512 << 10;
/// Sets the minimum catch-up speed of lagging followers. The minimum rate of background work is raised by the
/// size of their backlogs of unsent entries divided by this time, so a backlog shrinks by 63 % in each such
/// period. A follower that lacks a GiB reduces fault tolerance, and must not do so for hours.
const BACKLOG_SECONDS: u64 = 300;
/// Latency of regular commands, in microseconds, above which the store counts as overloaded and close to
/// rejecting them. Beyond it, catch-up is slowed: `BACKLOG_SECONDS` grows in proportion to the latency.
const OVERLOAD_LATENCY_MICROS: u64 = 50_000;
/// Maximum factor by which an overloaded store lengthens `BACKLOG_SECONDS`, and so slows the catch-up of
/// followers. A follower that never catches up is worse than slow commands.
const OVERLOAD_FACTOR_MAX: u64 = 10;
/// A store with at most this many regular commands per second is lightly loaded. It has spare capacity, and its few
/// latency samples are too noisy to control the rate.
const LIGHT_COMMANDS_PER_SECOND: u64 = 1_000;
/// Minimum catch-up rate on a lightly loaded store, in bytes per second. It applies while the mean latency of
/// regular commands stays below twice its baseline.
const LIGHT_RATE_MIN: u64 = 48 << 20;
/// Minimum rate of background work while no follower has a backlog of unsent entries, in bytes per second, so
/// that background commands always make some progress.
const COMMANDS_RATE_MIN: u64 = 256 << 10;
/// Bytes counted against the rate limit for each background command, in addition to its size. Even a tiny
/// command costs every store an event-loop iteration.
pub(crate) const COMMAND_CHARGE_BYTES: u64 = 2 << 10;
/// Maximum rate of background work, in bytes per second; more than a disk can write.
const RATE_MAX: u64 = 1 << 30;
/// Capacity of the token bucket for background work, as the milliseconds that it takes to fill. It is small
/// because many small bursts affect latency less than a few large ones.
const BURST_MS: u64 = 20;
/// Minimum capacity of the token bucket for background work, in bytes; enough for a typical log entry.
const BURST_BYTES_MIN: u64 = 32 << 10;
/// Interval at which the token bucket is refilled while background work waits for it, in milliseconds.
const STEP_MS: u64 = 5;

/// The rate limit for background work: a token bucket whose rate adapts to the latency of regular commands.
#[derive(Clone, Debug)]
pub(crate) struct ElasticRateLimit {
    /// The permitted rate of background work, at which the token bucket refills, in bytes per second.
    rate: u64,
    /// The rate of background work after regular commands last slowed down, like TCP's slow-start threshold.
    /// The rate grows fast below it and slowly above it.
    threshold: u64,
    /// The balance of the token bucket for background work, in bytes; negative if overdrawn.
    allowance: i64,
    refilled_at: u64,
    sampled_at: u64,
    /// Number of regular commands completed in this sampling interval.
    commands: u64,
    /// Total latency of the regular commands completed in this sampling interval, in microseconds.
    micros: u64,
    /// Bytes of background work done in this sampling interval.
    spent: u64,
    /// Bytes added to followers' backlogs of unsent entries in this sampling interval.
    queued: u64,
    /// Whether background work had to wait for the rate limit in this sampling interval.
    short: bool,
    /// Peak size of the followers' backlogs in this sampling interval, in bytes; `None` if there were none.
    backlog: Option<u64>,
    /// The baseline latency of regular commands.
    baseline: LatencyBaseline,
    /// Moving average of the latency of regular commands, in microseconds.
    recent: u64,
    /// Whether replicas are moving. Their cost must not become part of the baseline.
    pub(crate) is_moving: bool,
    /// Whether regular commands have slowed down since the host last asked.
    pub(crate) has_slowed: bool,
}

impl Default for ElasticRateLimit {
    fn default() -> Self {
        let mut limit = Self {
            rate: RATE_MIN,
            threshold: RATE_MAX,
            allowance: 0,
            refilled_at: 0,
            sampled_at: 0,
            commands: 0,
            micros: 0,
            spent: 0,
            queued: 0,
            short: false,
            backlog: None,
            baseline: LatencyBaseline::default(),
            recent: 0,
            is_moving: false,
            has_slowed: false,
        };
        limit.allowance = limit.burst();
        limit
    }
}

impl ElasticRateLimit {
    fn burst(&self) -> i64 {
        i64::try_from((self.rate / 1000 * BURST_MS).max(BURST_BYTES_MIN)).unwrap_or(i64::MAX)
    }

    /// Returns the permitted rate of background work, in bytes per second.
    pub(crate) const fn rate(&self) -> u64 {
        self.rate
    }

    /// Returns the bytes of background work that the rate limit allows now.
    pub(crate) fn allowance(&self) -> u64 {
        u64::try_from(self.allowance).unwrap_or(0)
    }

    /// Takes `bytes` from the token bucket, for background commands that were proposed or catch-up entries
    /// that may be sent.
    pub(crate) fn spend(&mut self, bytes: u64) {
        self.spent = self.spent.saturating_add(bytes);
        self.allowance = self.allowance.saturating_sub_unsigned(bytes);
    }

    /// Returns bytes to the token bucket that were taken but not used.
    pub(crate) fn refund(&mut self, bytes: u64) {
        self.spent = self.spent.saturating_sub(bytes);
        self.allowance = self.allowance.saturating_add_unsigned(bytes).min(self.burst());
    }

    /// Records that `bytes` of entries were added to followers' backlogs.
    pub(crate) fn queued(&mut self, bytes: u64) {
        self.queued = self.queued.saturating_add(bytes);
    }

    /// Records that followers have backlogs of unsent entries, which hold about `bytes` in total.
    pub(crate) fn has_queues(&mut self, bytes: u64) {
        self.backlog = self.backlog.max(Some(bytes));
    }

    /// Records that background work has flow-control tokens and is waiting only for the rate limit.
    pub(crate) fn mark_limited(&mut self) {
        self.short = true;
    }

    /// Returns the time of the token bucket's next refill, for use while background work waits for it.
    pub(crate) fn next_pass(&self) -> u64 {
        self.refilled_at + STEP_MS
    }

    /// Refills the token bucket for background work up to `now`, and adapts its rate at the end of a sampling
    /// interval. `commands` regular commands have completed since the last call, with a total latency of
    /// `micros`.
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
        let judged = now.saturating_sub(self.sampled_at);
        if judged >= SAMPLE_MS_MAX || (judged >= SAMPLE_MS_MIN && self.commands >= SAMPLE_COMMANDS_MIN) {
            self.adapt_rate(judged);
            self.sampled_at = now;
        }
    }

    /// Returns the rate of background work, raised once for each of `steps` periods of 100 ms in which
    /// regular commands did not slow down. On a store with few commands, one sampling interval spans several
    /// periods, and each step uses the larger increase (1/8 instead of 1/64).
    fn grown(&self, steps: u64) -> u64 {
        let fast = |rate| rate < self.threshold || self.commands < SAMPLE_COMMANDS_MIN;
        let step = |rate: u64, _| (rate + rate / if fast(rate) { 8 } else { 64 }).min(RATE_MAX);
        (0..steps.clamp(1, SAMPLE_MS_MAX / SAMPLE_MS_MIN)).fold(self.rate, step)
    }

    fn adapt_rate(&mut self, judged_ms: u64) {
        let disturbed = self.baseline.judge(self.commands, self.micros, self.spent > 0 || self.is_moving);
        // An interval without commands usually means that the load has ended.
        self.has_slowed |= disturbed && self.commands > 0;
        if let Some(mean) = self.micros.checked_div(self.commands) {
            self.recent = self.recent - self.recent / 8 + mean / 8;
        }
        let rate = if disturbed {
            let less = self.rate / 4 * 3;
            if self.commands > 0 {
                self.threshold = less;
            }
            // Regular commands slowed down, so lower the rate of background work. If none completed, the
            // slow-start `threshold` was left unchanged above: the commands are stuck or the load has
            // stopped, and neither says which rate is safe.
            less
        } else if self.short {
            self.grown(judged_ms / SAMPLE_MS_MIN)
        } else if self.spent == 0 && self.rate > RATE_MIN {
            // Let the rate limit decay while no background work runs, because the last safe rate may be too
            // high when that work resumes.
            self.threshold = RATE_MAX;
            self.rate - (self.rate - RATE_MIN) / 8
        } else {
            self.rate
        };
        let growth = self.queued.saturating_mul(1000) / judged_ms.max(1);
        let least = if let Some(backlog) = self.backlog {
            let seconds = BACKLOG_SECONDS
                * self.recent.clamp(OVERLOAD_LATENCY_MICROS, OVERLOAD_FACTOR_MAX * OVERLOAD_LATENCY_MICROS)
                / OVERLOAD_LATENCY_MICROS;
            let more = growth.saturating_add(growth / 4).saturating_add(backlog / seconds);
            let is_stuck = disturbed && self.commands == 0;
            let is_light = self.commands.saturating_mul(1000) <= LIGHT_COMMANDS_PER_SECOND * judged_ms
                && self.recent <= self.baseline.micros().saturating_mul(2).min(OVERLOAD_LATENCY_MICROS);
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
    use crate::background::{Budget, Priority};

    #[test]
    fn the_steps_of_moves_are_rare_while_clients_notice_and_never_end() {
        let (mut limit, mut budget) = (ElasticRateLimit::default(), Budget::default());
        let (mut now, mut resumes_at) = (0, 0);
        // Every 10 ms, `commands` complete after `micros` each.
        let mut steps = |seconds: u64, commands, micros, is_moving| {
            let may_step = |_: &u64| {
                now += 10;
                limit.is_moving = budget.is_running(now * 1000, Priority::Move);
                limit.pass(now, commands, commands * micros);
                if std::mem::take(&mut limit.has_slowed) {
                    budget.note_delay(now * 1000);
                }
                let may_step = is_moving && now >= resumes_at;
                if may_step {
                    resumes_at = now + budget.charge(now * 1000, Priority::Move, 8000) / 1000;
                }
                may_step
            };
            (0..seconds * 100).filter(may_step).count()
        };
        assert_eq!(steps(3, 0, 0, true), 300, "there are no clients");
        steps(5, 5, 2_000, false);
        assert!(steps(5, 5, 2_100, true) >= 490);
        assert!((80..=120).contains(&steps(20, 5, 6_000, true)));
        assert!(steps(10, 5, 2_000, true) >= 300);
    }

    /// Simulates a store on which a regular command takes 1 ms, and longer when background work exceeds
    /// `room` bytes per second. Returns the mean background rate and the mean latency of the last ten
    /// seconds.
    fn simulate(
        limit: &mut ElasticRateLimit,
        from: u64,
        seconds: u64,
        room: u64,
        elastic: bool,
        growth: u64,
    ) -> (u64, u64) {
        let (mut spent, mut micros, mut recent) = (0, 0, 0u64);
        let steps = seconds * 200;
        for step in 0..steps {
            let now = from + step * 5;
            // The rate of background work over about the last 100 ms.
            let load = recent * 10;
            let took = 1_000 + load.saturating_sub(room) / 1_000;
            limit.pass(now, 10, 10 * took);
            recent -= recent / 20;
            if elastic {
                let bytes = limit.allowance();
                limit.spend(bytes);
                limit.mark_limited();
                limit.queued(growth / 200);
                if growth > 0 {
                    limit.has_queues(0);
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
    fn uses_spare_capacity_without_slowing_regular_commands() {
        for room in [8 << 20, 50 << 20, 200 << 20] {
            let mut limit = ElasticRateLimit::default();
            simulate(&mut limit, 0, 5, room, false, 0);
            let (rate, took) = simulate(&mut limit, 5_000, 40, room, true, 0);
            assert!(rate > room / 2 && rate < room + room / 4, "{rate} of {room}");
            assert!(took < 1_600, "{took} us with spare capacity of {room}");
        }
    }

    #[test]
    fn without_regular_commands_it_grows_without_a_bound() {
        let mut limit = ElasticRateLimit::default();
        for now in (0..90_000).step_by(5) {
            limit.pass(now, 0, 0);
            limit.spend(limit.allowance());
            limit.mark_limited();
        }
        assert_eq!(limit.rate(), RATE_MAX);
        for now in (90_000..210_000).step_by(5) {
            limit.pass(now, 0, 0);
        }
        assert!(limit.rate() < 2 * RATE_MIN, "the rate decays while idle: {}", limit.rate());
    }

    #[test]
    fn a_send_queue_drains_faster_than_it_grows_even_if_commands_slow_down() {
        let mut limit = ElasticRateLimit::default();
        simulate(&mut limit, 0, 5, 0, false, 0);
        let growth = 10 << 20;
        let (rate, took) = simulate(&mut limit, 5_000, 30, 1 << 20, true, growth);
        assert!(rate >= growth + growth / 5, "{rate}");
        assert!(took > 2_000, "the test is about a store that suffers: {took} us");
    }

    /// Returns the seconds needed to drain 512 MiB while regular commands take `micros` each. Commands are fast now and
    /// then, because a constant latency would become the baseline and no longer count as a slowdown.
    fn backlog_takes(micros: u64) -> u64 {
        let mut limit = ElasticRateLimit::default();
        simulate(&mut limit, 0, 5, 0, false, 0);
        let growth = 300 << 10;
        let (mut now, mut backlog) = (5_000, 512 << 20);
        while backlog > 1 << 20 {
            now += 5;
            let micros = if now / 100 % 8 == 0 { 1_000 } else { micros };
            limit.pass(now, 10, 10 * micros);
            limit.queued(growth / 200);
            limit.has_queues(backlog);
            let bytes = limit.allowance().min(backlog);
            limit.spend(bytes);
            limit.mark_limited();
            backlog = backlog + growth / 200 - bytes;
        }
        now / 1000
    }

    #[test]
    fn a_large_backlog_ends_in_minutes_though_a_store_is_busy() {
        let took = backlog_takes(45_000);
        assert!((250..500).contains(&took), "{took} s");
    }

    /// On an overloaded store the minimum catch-up rate must drop, or catch-up would cause regular commands
    /// to be rejected.
    #[test]
    fn overload_slows_catch_up_by_a_bounded_factor() {
        let (busy, overloaded, worst) =
            (backlog_takes(45_000), backlog_takes(500_000), backlog_takes(60_000_000));
        assert!(overloaded > busy + busy / 4, "{overloaded} and {busy} s");
        assert!((overloaded..1_500).contains(&worst), "{worst} s");
    }

    /// A store that rejoins a lightly loaded cluster catches up within seconds.
    #[test]
    fn on_a_quiet_store_a_backlog_ends_in_seconds() {
        for (commands_per_second, backlog, seconds) in [(0, 1 << 30, 10), (0, 16 << 20, 6), (5, 1 << 30, 10)]
        {
            let mut limit = ElasticRateLimit::default();
            // Start from a store whose regular commands were just slowed by background work.
            let start = 10_000;
            simulate(&mut limit, 0, 5, 200 << 20, false, 0);
            simulate(&mut limit, 5_000, 5, 1 << 10, true, 0);
            let (mut now, mut left): (u64, u64) = (start, backlog);
            while left > 0 {
                now += 5;
                let commands =
                    u64::from(commands_per_second > 0 && now % (1_000 / commands_per_second.max(1)) == 0);
                limit.pass(now, commands, commands * 1_000);
                limit.has_queues(left);
                let bytes = limit.allowance().min(left);
                limit.spend(bytes);
                limit.mark_limited();
                left -= bytes;
            }
            let took = now - start;
            assert!(took < seconds * 1_000, "{backlog} bytes took {took} ms");
        }
    }

    /// Returns the mean rate of background work over a minute with 200 regular commands per second. `took`
    /// maps the time to their latency in microseconds.
    fn rate_under_light_load(took: impl Fn(u64) -> u64) -> u64 {
        let (mut limit, mut spent) = (ElasticRateLimit::default(), 0);
        (0..5_000).step_by(5).for_each(|now| limit.pass(now, 1, 1_000));
        for now in (5_000..65_000).step_by(5) {
            limit.pass(now, 1, took(now));
            limit.has_queues(1 << 30);
            spent += limit.allowance();
            limit.spend(limit.allowance());
            limit.mark_limited();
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
    fn stuck_commands_do_not_count_as_idle() {
        let mut limit = ElasticRateLimit::default();
        simulate(&mut limit, 0, 20, 200 << 20, true, 0);
        limit.pass(21_000, 0, 0);
        let before = limit.rate();
        limit.mark_limited();
        limit.pass(22_000, 0, 0);
        assert!(limit.rate() < before, "{} and {before}", limit.rate());
    }

    #[test]
    fn spending_follows_the_rate_and_debt_is_repaid() {
        let mut limit = ElasticRateLimit::default();
        limit.pass(1_000, 0, 0);
        assert_eq!(limit.allowance(), BURST_BYTES_MIN);
        limit.spend(1 << 20);
        assert_eq!(limit.allowance(), 0);
        limit.pass(1_100, 0, 0);
        assert_eq!(limit.allowance(), 0, "a mebibyte takes a second");
        limit.refund(1 << 20);
        assert!(limit.allowance() > 0);
    }
}
