//! Tracks a recent applied index that the engine's routine checkpoints have made durable.

use pontoon_raft_core::types::LogIndex;

/// A lower bound of a state's durable applied index. It follows one commit at a time, so it lags by up to two checkpoints.
/// Its owner starts a new one when it replaces the state.
#[derive(Debug, Default)]
pub(crate) struct DurableIndex {
    known: LogIndex,
    /// The database commit that is being followed, and the applied index in it.
    followed: (u64, LogIndex),
}

impl DurableIndex {
    /// Records that the state's latest commit has the applied index `applied`, and that the database is durable up to the
    /// commit `durable`. The owner calls this after each batch.
    pub(crate) fn record(&mut self, latest: u64, applied: LogIndex, durable: u64) {
        debug_assert!(self.followed.0 <= latest && self.followed.1 <= applied, "a state only moves forwards");
        if self.followed.0 <= durable {
            (self.known, self.followed) = (self.followed.1, (latest, applied));
        }
    }

    /// Returns a lower bound, which may be below an earlier one. The arguments are those of [`record`](Self::record).
    pub(crate) fn get(&self, latest: u64, applied: LogIndex, durable: u64) -> LogIndex {
        let found = [(latest, applied), self.followed].into_iter().find(|(commit, _)| *commit <= durable);
        found.map_or(self.known, |(_, applied)| applied)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_node::state_machine::StateMachine as _;

    use super::*;
    use crate::db::simulated_disk::Disk;
    use crate::mvcc::test_store::{apply, open, put};

    #[test]
    fn a_keyspace_has_its_durable_index_after_a_power_cut() {
        Disk::run(|disk| {
            let (engine, mut machine) = open();
            let mut cuts = Vec::new();
            for _ in 0..40 {
                apply(&mut machine, [put("k", "v")]);
                cuts.push((machine.durable_index(), disk.state().after_power_cut(false)));
                pontoon_platform::thread::sleep(std::time::Duration::from_millis(500));
            }
            assert!(machine.durable_index() >= LogIndex(15), "routine checkpoints do not advance it");
            drop((machine, engine));
            for (durable, image) in cuts {
                disk.state().restore(image);
                assert!(open().1.applied() >= durable);
            }
        });
    }

    #[test]
    fn the_bound_is_never_ahead_of_a_checkpoint_nor_two_behind() {
        let mut index = DurableIndex::default();
        for commit in 1..100 {
            // The applied index is twice the commit, and each tenth commit is checkpointed right after it.
            let durable = (commit - 1) / 10 * 10;
            index.record(commit, LogIndex(2 * commit), durable);
            let known = index.get(commit, LogIndex(2 * commit), durable).0;
            assert!((2 * durable.saturating_sub(10)..=2 * durable).contains(&known), "{commit}: {known}");
        }
        assert_eq!(index.get(99, LogIndex(198), 100), LogIndex(198));
    }
}
