//! Notices when a keyspace shrinks, by one command or by many in a row.

use std::time::{Duration, Instant};

use pontoon_raft_core::types::GroupId;

use super::{Account, Item, lock};

/// A run ends with the first settlement after fewer deletions than this. Shorter runs are ordinary churn.
const KEYS_MIN: i64 = 10;
/// A run that still goes on is reported after this time, and a new one begins.
const RUN_MAX: Duration = Duration::from_secs(60);

/// The work of a keyspace's commands since its last commit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Applied {
    pub(crate) commands: usize,
    pub(crate) bytes: usize,
    pub(crate) changed_keys: usize,
    pub(crate) created_keys: i64,
    pub(crate) deleted_keys: i64,
    /// The revision of the first deletion.
    pub(crate) deleted_at: Option<i64>,
}

/// Deletions that follow each other closely.
#[derive(Debug)]
pub(super) struct Run {
    first: LargeDeletion,
    /// The deleted keys less the created ones.
    shrunk: i64,
    since_settlement: i64,
}

/// A run of deletions that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LargeDeletion {
    /// The keyspace.
    pub group: GroupId,
    /// The time of the first deletion.
    pub began: Instant,
    /// The last revision before it.
    pub revision: i64,
    /// The most keys by which the keyspace was smaller than at that revision.
    pub keys: u64,
}

impl Account {
    /// Bills applied commands, and follows their deletions.
    pub(crate) fn count_applied(&self, applied: Applied) {
        let Applied { commands, bytes, changed_keys, created_keys, deleted_keys, deleted_at } = applied;
        if commands == 0 {
            return;
        }
        if deleted_keys + created_keys > 0 {
            let mut run = lock(&self.deletions);
            // Begin again at a large deletion, so that a rewind to its revision loses little else.
            run.take_if(|it| it.first.keys < KEYS_MIN as u64 && (it.shrunk <= 0 || deleted_keys >= KEYS_MIN));
            if let (None, Some(revision)) = (&*run, deleted_at) {
                let first = LargeDeletion {
                    group: self.group,
                    began: Instant::now(),
                    revision: revision - 1,
                    keys: 0,
                };
                *run = Some(Run { first, shrunk: 0, since_settlement: KEYS_MIN });
            }
            if let Some(run) = &mut *run {
                run.shrunk += deleted_keys - created_keys;
                run.since_settlement += deleted_keys;
                run.first.keys = run.first.keys.max(run.shrunk.max(0) as u64);
            }
        }
        self.count(Item::Command, commands);
        self.count(Item::ReplicatedByte, bytes);
        self.count(Item::ChangedKey, changed_keys);
    }

    /// Ends the run of deletions if it has slowed down, and returns it unless it was short.
    pub(super) fn end_deletions(&self, now: Instant) -> Option<LargeDeletion> {
        let has_ended = |run: &mut Run| {
            std::mem::take(&mut run.since_settlement) < KEYS_MIN || now >= run.first.began + RUN_MAX
        };
        lock(&self.deletions)
            .take_if(has_ended)
            .map(|run| run.first)
            .filter(|run| run.keys >= KEYS_MIN as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Accounts;
    use super::*;

    /// Applies each second's commands, given as created and deleted keys, and returns the runs' revisions and sizes.
    fn runs(seconds: &[&[(i64, i64)]]) -> Vec<(i64, u64)> {
        let (accounts, mut revision, mut found) = (Accounts::default(), 0, Vec::new());
        for commands in seconds.iter().copied().chain([&[][..]; 2]) {
            for &(created_keys, deleted_keys) in commands {
                revision += 1;
                let deleted_at = (deleted_keys > 0).then_some(revision);
                let applied =
                    Applied { commands: 1, created_keys, deleted_keys, deleted_at, ..Applied::default() };
                accounts.of(GroupId(1)).count_applied(applied);
            }
            found.extend(accounts.settle().into_iter().map(|run| (run.revision, run.keys)));
        }
        found
    }

    #[test]
    fn one_command_and_many_small_ones_are_one_run_and_churn_is_none() {
        assert_eq!(runs(&[&[(0, 1), (0, 0), (0, 500), (500, 0)]]), [(2, 500)]);
        assert_eq!(runs(&[&[(9, 0)], &[(0, 1); 40], &[(0, 1); 60]]), [(1, 100)]);
        assert_eq!(runs(&[&[(0, 1), (1, 0)].repeat(200), &[(0, 3)]]), []);
    }
}
