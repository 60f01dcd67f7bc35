//! Group commit: the keyspaces that an apply worker processes together share one write batch, and so one copy
//! of each page that they touch.

use std::sync::{Arc, OnceLock, PoisonError};

use pontoon_platform::sync::Mutex;

use crate::db::Batch;
use crate::error::StoreError;

/// The write batch that keyspaces share. Each keyspace adds either all of its changes or none.
#[derive(Default)]
pub(crate) struct SharedBatch(Mutex<Open>);

/// The batch that keyspaces are joining.
#[derive(Default)]
struct Open {
    batch: Batch,
    /// The position in `batch` at which the changes of each keyspace end.
    ends: Vec<usize>,
    outcome: Arc<OnceLock<Outcome>>,
}

enum Outcome {
    /// The number of the batch's commit, or `None` if it failed.
    Shared(Option<u64>),
    /// The batch needs a damaged page. Each keyspace commits its own part, so that only the damaged ones fail.
    Split(Batch, Vec<usize>),
}

/// A keyspace's part of a shared batch.
pub(crate) struct Ticket {
    outcome: Arc<OnceLock<Outcome>>,
    part: usize,
}

impl SharedBatch {
    pub(crate) fn join_shared_batch(&self, changes: Batch) -> Ticket {
        let Open { batch, ends, outcome } = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        batch.append(changes);
        ends.push(batch.len());
        Ticket { outcome: Arc::clone(outcome), part: ends.len() - 1 }
    }

    /// Commits the shared batch that the ticket belongs to by calling `commit`, unless another keyspace has
    /// done so. Returns the number of the commit.
    pub(crate) fn settle(
        &self,
        ticket: Ticket,
        commit: impl Fn(&Batch) -> Result<u64, StoreError>,
    ) -> Result<u64, StoreError> {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if Arc::ptr_eq(&open.outcome, &ticket.outcome) {
            let Open { batch, ends, outcome } = std::mem::take(&mut *open);
            let committed = commit(&batch);
            if !committed.as_ref().is_err_and(StoreError::is_damage) {
                outcome.get_or_init(|| Outcome::Shared(committed.as_ref().ok().copied()));
                return committed;
            }
            outcome.get_or_init(|| Outcome::Split(batch, ends));
        }
        match ticket.outcome.get() {
            Some(Outcome::Shared(Some(commit))) => Ok(*commit),
            Some(Outcome::Split(batch, ends)) => {
                let start = ticket.part.checked_sub(1).map_or(0, |before| ends[before]);
                commit(&batch.part(start..ends[ticket.part]))
            }
            _ => {
                Err(std::io::Error::other("the batch that this keyspace shared with others has failed")
                    .into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_node::state_machine::{Committed, StateMachine as _};
    use pontoon_proto::etcdserverpb::PutRequest;
    use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};

    use super::*;
    use crate::{Command, Engine, EngineOptions};

    #[test]
    fn keyspaces_of_a_round_share_a_batch_and_none_is_seen_before_it_is_published() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
        let mut machines = [1, 2, 3].map(|group| engine.open_keyspace(GroupId(group)).unwrap());
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        for index in 1..=3 {
            let (id, command) = (EntryId::NONE, Some(Command::encode_put(&put)));
            let batch = [Committed { index: LogIndex(index), term: Term(1), id, command, wants_reply: true }];
            let before = engine.tables().db.last_commit();
            for machine in &mut machines {
                assert!(machine.prepare(&batch).unwrap().is_some_and(|replies| !replies[0].is_empty()));
            }
            for machine in &mut machines {
                assert_eq!(machine.keyspace().revision(), index as i64);
                machine.publish().unwrap();
                assert_eq!(machine.keyspace().revision(), index as i64 + 1);
            }
            assert_eq!(engine.tables().db.last_commit(), before + 1);
        }
        drop(machines);
        assert_eq!(engine.open_keyspace(GroupId(3)).unwrap().applied(), LogIndex(3));
    }

    #[test]
    fn a_failed_batch_fails_all_its_keyspaces_and_no_later_ones() {
        let common = SharedBatch::default();
        let [one, other] = [(); 2].map(|()| common.join_shared_batch(Batch::default()));
        assert!(common.settle(one, |_| Err(StoreError::stopped())).is_err());
        let later = common.join_shared_batch(Batch::default());
        assert!(common.settle(other, |_| Ok(1)).is_err());
        assert_eq!(common.settle(later, |_| Ok(1)).unwrap(), 1);
    }
}
