//! A store's load signal, and the budget that paces its background work by it.
//!
//! A job works in steps. It [charges](Budget::charge) the duration of each step, and pauses for the time that it gets back. Time is
//! the one unit that suits both CPU-bound and disk-bound work, and it needs no estimate of the machine's speed.
//!
//! - All jobs of one [`Priority`] together get a share of one thread. The share depends on the store's [`Load`].
//! - While urgent work runs, maintenance, comparisons and the scrub get their share for a busy store.
//! - A pause has an upper bound, so every job finishes under any load.
//! - A job that falls behind charges its steps to a higher priority.
//!
//! All times are in microseconds of a monotonic clock.

/// A store is idle after this time without a request.
const IDLE_AFTER_US: u64 = 100_000;
/// A store is busy for this time after requests were last delayed. Delays are sampled up to ten times a second.
const BUSY_US: u64 = 300_000;
/// Work of a priority counts as running for this time after a step. That covers the pause between two steps of moves.
const RUNNING_US: u64 = 500_000;

/// The effect of a store's work on its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Nothing is read or written.
    Idle,
    /// Requests have their usual latency.
    Normal,
    /// Requests are delayed.
    Busy,
}

/// The classes of background work, most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Work that restores redundancy, and maintenance that a client waits for or that falls behind. It never pauses.
    Urgent,
    /// The steps of replica moves that are not repairs. An operator waits for them.
    Move,
    /// Defragmentations that clients request. Each is one step, so a tenant that repeats them cannot occupy the disk.
    Defragmentation,
    /// Work that provides disk space: compaction, deletion, cleaning, and the log's checkpoint and preallocation.
    Maintenance,
    /// The hashes with which replicas are compared.
    Comparison,
    /// The routine search for damage.
    Scrub,
}

impl Priority {
    /// All priorities, with their names in metrics.
    pub const ALL: [(Self, &str); 6] = [
        (Self::Urgent, "urgent"),
        (Self::Move, "move"),
        (Self::Defragmentation, "defragmentation"),
        (Self::Maintenance, "maintenance"),
        (Self::Comparison, "comparison"),
        (Self::Scrub, "scrub"),
    ];

    /// Returns N for a share of 1/N of a thread under each [`Load`], and the longest pause.
    const fn limits(self) -> ([u64; 3], u64) {
        match self {
            Self::Urgent => ([1, 1, 1], 0),
            // With pauses four times as long, clients see the same p99, and the moves take three times as long.
            Self::Move => ([1, 1, 32], 250_000),
            Self::Defragmentation => ([4, 4, 4], 60_000_000),
            Self::Maintenance => ([1, 8, 16], 50_000),
            Self::Comparison => ([8, 16, 32], 1_000_000),
            Self::Scrub => ([64, 128, 256], 125_000),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Account {
    /// The time at which the steps so far are paid for.
    paid_at_us: u64,
    running_until_us: u64,
    paused_us: u64,
}

/// The background budget of one store.
#[derive(Clone, Debug, Default)]
pub struct Budget {
    active_until_us: u64,
    busy_until_us: u64,
    accounts: [Account; Priority::ALL.len()],
}

impl Budget {
    /// Records that the store has served a read or a write.
    pub const fn note_request(&mut self, now_us: u64) {
        self.active_until_us = now_us + IDLE_AFTER_US;
    }

    /// Records that the store's load has delayed requests.
    pub const fn note_delay(&mut self, now_us: u64) {
        self.busy_until_us = now_us + BUSY_US;
    }

    /// Records a step of a repair, to which routine work yields.
    pub fn note_repair(&mut self, now_us: u64) {
        self.charge(now_us, Priority::Urgent, 0);
    }

    /// Returns the store's load.
    #[must_use]
    pub const fn load(&self, now_us: u64) -> Load {
        match (now_us < self.busy_until_us, now_us < self.active_until_us) {
            (true, _) => Load::Busy,
            (false, true) => Load::Normal,
            (false, false) => Load::Idle,
        }
    }

    /// Returns whether work of this priority has just done a step.
    pub(crate) const fn is_running(&self, now_us: u64, priority: Priority) -> bool {
        now_us < self.accounts[priority as usize].running_until_us
    }

    /// Records a step that took `cost_us` and has just ended. Returns the pause before the job's next step.
    pub fn charge(&mut self, now_us: u64, priority: Priority, cost_us: u64) -> u64 {
        // Moves do not yield, because their own snapshots and catch-up are urgent work.
        let yields = priority != Priority::Move && self.is_running(now_us, Priority::Urgent);
        let load = if yields { Load::Busy } else { self.load(now_us) };
        let ((divisors, pause_us_max), account) = (priority.limits(), &mut self.accounts[priority as usize]);
        let pause_us = match divisors[load as usize] {
            1 => 0,
            divisor => {
                let from_us = account.paid_at_us.max(now_us.saturating_sub(cost_us));
                from_us
                    .saturating_add(cost_us.saturating_mul(divisor))
                    .saturating_sub(now_us)
                    .min(pause_us_max)
            }
        };
        account.paused_us += (now_us + pause_us).saturating_sub(account.paid_at_us.max(now_us));
        (account.paid_at_us, account.running_until_us) = (now_us + pause_us, now_us + RUNNING_US);
        pause_us
    }

    /// Returns the total time for which work of this priority was told to pause. Overlapping pauses count once.
    #[must_use]
    pub const fn paused_us(&self, priority: Priority) -> u64 {
        self.accounts[priority as usize].paused_us
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::*;
    use super::*;

    /// Runs jobs for ten seconds, each on its own thread. Returns the permille of the time that each has worked.
    fn shares<const N: usize>(load: Load, step_us: u64, jobs: [Priority; N]) -> [u64; N] {
        let (mut budget, mut ends_us, mut worked_us) = (Budget::default(), [step_us; N], [0; N]);
        while let Some((now_us @ ..=10_000_000, job)) = ends_us.into_iter().zip(0..).min() {
            match load {
                Load::Idle => {}
                Load::Normal => budget.note_request(now_us),
                Load::Busy => budget.note_delay(now_us),
            }
            worked_us[job] += step_us;
            ends_us[job] += budget.charge(now_us, jobs[job], step_us) + step_us;
        }
        worked_us.map(|worked_us| worked_us / 10_000)
    }

    #[test]
    fn the_shares_shrink_as_the_load_rises() {
        let jobs = [Move, Maintenance, Comparison, Scrub];
        assert_eq!(shares(Load::Idle, 400, jobs), [1000, 1000, 125, 15]);
        assert_eq!(shares(Load::Normal, 400, jobs), [1000, 125, 62, 7]);
        assert_eq!(shares(Load::Busy, 400, jobs), [31, 62, 31, 3]);
    }

    #[test]
    fn jobs_of_one_priority_divide_its_share() {
        assert_eq!(shares(Load::Normal, 400, [Maintenance; 4]), [31; 4]);
    }

    #[test]
    fn urgent_work_never_pauses_and_routine_work_yields_to_it() {
        assert_eq!(shares(Load::Idle, 400, [Urgent, Move, Maintenance, Comparison]), [1000, 1000, 62, 31]);
        assert_eq!(shares(Load::Busy, 400, [Urgent; 2]), [1000; 2]);
    }

    #[test]
    fn a_step_that_a_stall_has_prolonged_leaves_no_lasting_debt() {
        let mut budget = Budget::default();
        budget.note_delay(60_000_000);
        assert_eq!(budget.charge(60_000_000, Maintenance, 60_000_000), 50_000);
        assert_eq!(budget.charge(60_051_000, Maintenance, 1000), 15_000);
        assert_eq!(budget.paused_us(Maintenance), 65_000);
    }

    #[test]
    fn the_load_falls_by_itself() {
        let mut budget = Budget::default();
        budget.note_delay(0);
        budget.note_request(250_000);
        let loads = [299_999, 300_000, 350_000].map(|now_us| budget.load(now_us));
        assert_eq!(loads, [Load::Busy, Load::Normal, Load::Idle]);
    }
}
