//! Changes on their way into the engine. Those of the keyspaces that are applied in one round become one batch.

use std::sync::{Mutex, MutexGuard, PoisonError};

use fjall::{Database, Keyspace as Table, OwnedWriteBatch, Slice};

/// What a batch of the engine holds. Unlike one, it can be joined to others.
#[derive(Default)]
pub(crate) struct Changes(Vec<(Table, Slice, Option<Slice>)>);

impl Changes {
    pub(crate) fn insert(&mut self, table: &Table, key: impl Into<Slice>, value: impl Into<Slice>) {
        self.0.push((table.clone(), key.into(), Some(value.into())));
    }

    pub(crate) fn remove(&mut self, table: &Table, key: impl Into<Slice>) {
        self.0.push((table.clone(), key.into(), None));
    }

    pub(crate) fn into_batch(self, db: &Database) -> OwnedWriteBatch {
        let mut batch = OwnedWriteBatch::with_capacity(db.clone(), self.0.len());
        for (table, key, value) in self.0 {
            match value {
                Some(value) => batch.insert(&table, key, value),
                None => batch.remove(&table, key),
            }
        }
        batch
    }
}

/// The batch that keyspaces share. Each hands in all its changes or none, so one that fails costs the others nothing.
#[derive(Default)]
pub(crate) struct Common(Mutex<Open>);

#[derive(Default)]
struct Open {
    changes: Changes,
    /// All batches before this one are written ...
    number: u64,
    /// ... unless the engine has refused one. It takes nothing any more then.
    has_failed: bool,
}

impl Common {
    fn lock(&self) -> MutexGuard<'_, Open> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of the batch that has them.
    pub(crate) fn hand_in(&self, mut changes: Changes) -> u64 {
        let mut open = self.lock();
        if open.changes.0.is_empty() {
            open.changes = changes;
        } else {
            open.changes.0.append(&mut changes.0);
        }
        open.number
    }

    /// Returns when the batch of this number is written: by `write`, unless somebody else has done it.
    pub(crate) fn settle(
        &self,
        number: u64,
        write: impl FnOnce(Changes) -> fjall::Result<()>,
    ) -> fjall::Result<()> {
        let mut open = self.lock();
        if open.has_failed {
            return Err(fjall::Error::Poisoned);
        }
        if open.number == number {
            // It stays so after an error, and after a panic.
            open.has_failed = true;
            write(std::mem::take(&mut open.changes))?;
            (open.number, open.has_failed) = (number + 1, false);
        }
        Ok(())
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
            let before = engine.tables().db.seqno();
            for machine in &mut machines {
                assert!(machine.prepare(&batch).unwrap().is_some_and(|replies| !replies[0].is_empty()));
            }
            for machine in &mut machines {
                assert_eq!(machine.keyspace().revision(), index as i64);
                machine.publish().unwrap();
                assert_eq!(machine.keyspace().revision(), index as i64 + 1);
            }
            assert_eq!(engine.tables().db.seqno(), before + 1);
        }
        drop(machines);
        assert_eq!(engine.open_keyspace(GroupId(3)).unwrap().applied(), LogIndex(3));
    }

    #[test]
    fn everybody_hears_of_a_batch_that_was_not_written() {
        let common = Common::default();
        let [one, other] = [(); 2].map(|()| common.hand_in(Changes::default()));
        assert!(common.settle(one, |_| Err(fjall::Error::Poisoned)).is_err());
        assert!(common.settle(other, |_| Ok(())).is_err());
    }
}
