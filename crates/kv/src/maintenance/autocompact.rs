//! The policy of automatic compaction. Pure: the caller passes in the time and the revision.
//!
//! The rules are etcd's. *By revision*: every five minutes, keep only the last N revisions. *By period*: compact what
//! is older than the period, once per period but at least hourly. The age of revisions comes from ten samples per
//! interval. Followers take samples too, so a new leader continues where the old one stopped.

use std::collections::VecDeque;
use std::time::Duration;

use pontoon_platform::time::Instant;

/// The interval of compactions by revision.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);

const HOUR: Duration = Duration::from_secs(3600);

/// The revision of a keyspace that was never written to, and so has nothing to compact.
const INITIAL_REVISION: i64 = 1;

/// The number of times per compaction interval that the keyspace's revision is sampled.
const SAMPLES: u32 = 10;

/// The history that automatic compaction retains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Retains this many revisions before the current one.
    Revisions(i64),
    /// Retains history for this long, and compacts older revisions. The duration is at least one second.
    Period(Duration),
}

impl Retention {
    /// How long after a keyspace's last write automatic compaction may still have work to do.
    pub(crate) fn settles_after(self) -> Duration {
        match self {
            Self::Revisions(_) => 2 * REVISION_INTERVAL,
            Self::Period(period) => period + 2 * period.min(HOUR),
        }
    }

    /// Whether a keyspace at `revision`, compacted to `compacted`, needs no further compaction until it is
    /// written again.
    pub(crate) fn is_settled(self, revision: i64, compacted: i64) -> bool {
        let wanted = match self {
            Self::Revisions(n) => revision.saturating_sub(n),
            Self::Period(_) => revision,
        };
        wanted <= compacted.max(INITIAL_REVISION)
    }
}

/// The automatic compaction state of one keyspace.
#[derive(Debug, Default)]
pub(crate) struct AutoCompact {
    /// The time and revision of each sample.
    samples: VecDeque<(Instant, i64)>,
    /// The time of the last attempt to compact. Before any attempt, the time of the first call of
    /// `due_revision`.
    last: Option<Instant>,
    /// The previous value of `last`, restored if the compaction attempt fails.
    before: Option<Instant>,
    /// The target revision of the last compaction attempt.
    compacted: i64,
}

impl AutoCompact {
    /// Returns the revision to compact to, if a compaction is due and this store leads. Call it periodically.
    pub(crate) fn due_revision(
        &mut self,
        keep: Retention,
        now: Instant,
        revision: i64,
        is_leader: bool,
    ) -> Option<i64> {
        let last = *self.last.get_or_insert(now);
        let interval = match keep {
            Retention::Revisions(_) => REVISION_INTERVAL,
            Retention::Period(period) => period.min(HOUR),
        };
        let wanted = match keep {
            Retention::Revisions(n) => revision.saturating_sub(n),
            Retention::Period(period) => {
                let due =
                    self.samples.back().is_none_or(|(at, _)| now.duration_since(*at) >= interval / SAMPLES);
                if due {
                    self.samples.push_back((now, revision));
                }
                // Of the revision samples that are older than the retention period, only the newest matters.
                let old = |s: &(Instant, i64)| now.duration_since(s.0) >= period;
                while self.samples.get(1).is_some_and(old) {
                    self.samples.pop_front();
                }
                self.samples.front().filter(|s| old(s)).map_or(0, |(_, revision)| *revision)
            }
        };
        if now.duration_since(last) < interval || !is_leader || wanted <= self.compacted.max(INITIAL_REVISION)
        {
            return None;
        }
        self.before = self.last.replace(now);
        self.compacted = wanted;
        Some(wanted)
    }

    /// Records that the last compaction attempt failed, so that the next call of `due_revision` retries it.
    pub(crate) fn failed(&mut self) {
        self.last = self.before;
        self.compacted = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks every `step` seconds, with `revision` as a function of the elapsed seconds. Returns the second and the
    /// revision of each compaction.
    fn run(
        keep: Retention,
        step: u64,
        until: u64,
        revision: impl Fn(u64) -> i64,
        leads: impl Fn(u64) -> bool,
    ) -> Vec<(u64, i64)> {
        let begin = Instant::now();
        let mut rule = AutoCompact::default();
        let mut done = Vec::new();
        for second in (0..=until).step_by(step as usize) {
            let now = begin + Duration::from_secs(second);
            if let Some(to) = rule.due_revision(keep, now, revision(second), leads(second)) {
                done.push((second, to));
            }
        }
        done
    }

    #[test]
    fn by_revision_every_five_minutes() {
        let by = Retention::Revisions(100);
        let done = run(by, 1, 1000, |s| s as i64 + 1, |_| true);
        assert_eq!(done, [(300, 201), (600, 501), (900, 801)]);
        assert_eq!(run(by, 1, 1000, |_| 50, |_| true), [], "there are not so many");
        assert_eq!(run(by, 1, 1000, |_| 150, |_| true), [(300, 50)], "and nothing happens after that");
    }

    #[test]
    fn by_period_compacts_older_revisions() {
        let by = Retention::Period(Duration::from_secs(60));
        let done = run(by, 1, 200, |s| s as i64 + 2, |_| true);
        assert_eq!(done, [(60, 2), (120, 62), (180, 122)]);
        assert_eq!(run(by, 1, 1000, |_| 1, |_| true), [], "nobody has written to it");
        // With a retention period of several hours, compaction runs hourly, beginning after one whole period.
        let by = Retention::Period(Duration::from_secs(3 * 3600));
        let done = run(by, 10, 5 * 3600, |s| s as i64 + 2, |_| true);
        assert_eq!(done, [(10800, 2), (14400, 3602), (18000, 7202)]);
    }

    #[test]
    fn an_idle_keyspace_needs_one_compaction() {
        let by = Retention::Period(Duration::from_secs(60));
        for keep in [Retention::Revisions(100), by] {
            let last = if keep == by { 150 } else { 50 };
            assert_eq!(run(keep, 1, keep.settles_after().as_secs(), |_| 150, |_| true).len(), 1);
            assert!(keep.is_settled(150, last) && !keep.is_settled(150, last - 1));
            assert!(keep.is_settled(1, 0), "nobody has written to it");
        }
    }

    #[test]
    fn samples_are_bounded() {
        let begin = Instant::now();
        let mut rule = AutoCompact::default();
        let by = Retention::Period(Duration::from_secs(10 * 3600));
        for second in 0..100_000 {
            rule.due_revision(by, begin + Duration::from_secs(second), 1, false);
        }
        assert!(rule.samples.len() <= 102, "{}", rule.samples.len());
    }

    #[test]
    fn a_new_leader_uses_the_samples_it_took_as_a_follower() {
        let by = Retention::Period(Duration::from_secs(60));
        assert_eq!(run(by, 1, 100, |s| s as i64 + 1, |s| s >= 90), [(90, 31)]);
        assert_eq!(run(by, 1, 1000, |s| s as i64 + 1, |_| false), []);
    }

    #[test]
    fn a_failed_compaction_is_retried() {
        let begin = Instant::now();
        let at = |s| begin + Duration::from_secs(s);
        let mut rule = AutoCompact::default();
        let by = Retention::Period(Duration::from_secs(10));
        assert_eq!(rule.due_revision(by, at(0), 7, true), None);
        assert_eq!(rule.due_revision(by, at(10), 7, true), Some(7));
        rule.failed();
        assert_eq!(rule.due_revision(by, at(11), 7, true), Some(7));
        assert_eq!(rule.due_revision(by, at(40), 7, true), None, "done already");
    }
}
