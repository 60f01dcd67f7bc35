//! Group commit: the keyspaces that an apply worker processes together share one write batch, and so one copy
//! of each page that they touch.

use std::sync::{Arc, OnceLock, PoisonError};

use pontoon_platform::sync::{Mutex, MutexGuard};

use crate::db::Batch;
use crate::error::StoreError;

/// A shard commits a shared batch only if it has at most this many changes and bytes.
const SMALL_BATCH_CHANGES_MAX: usize = 256;
const SMALL_BATCH_BYTES_MAX: usize = 128 << 10;

/// The write batch that keyspaces share. Each keyspace adds either all of its changes or none.
#[derive(Default)]
pub(crate) struct SharedBatch {
    open: Mutex<Open>,
    /// Held during a commit. Other apply workers keep preparing keyspaces meanwhile, which join the next batch. It guards a
    /// batch that [`try_settle`](Self::try_settle) has closed and could not commit.
    committing: Mutex<Option<Open>>,
}

/// The batch that keyspaces are joining.
#[derive(Default)]
struct Open {
    batch: Batch,
    /// The position in `batch` at which the changes of each keyspace end.
    ends: Vec<usize>,
    outcome: Arc<OnceLock<Outcome>>,
}

impl Open {
    fn contains(&self, ticket: &Ticket) -> bool {
        Arc::ptr_eq(&self.outcome, &ticket.outcome)
    }

    fn is_small(&self) -> bool {
        self.batch.len() <= SMALL_BATCH_CHANGES_MAX && self.batch.bytes() <= SMALL_BATCH_BYTES_MAX
    }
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
        let Open { batch, ends, outcome } = &mut *lock(&self.open);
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
        if ticket.outcome.get().is_none() {
            let mut closed = lock(&self.committing);
            let own = closed.take_if(|closed| closed.contains(&ticket));
            if let Some(Open { batch, ends, outcome }) = own.or_else(|| self.close(&ticket, |_| true)) {
                let committed = commit(&batch);
                if !committed.as_ref().is_err_and(StoreError::is_damage) {
                    outcome.get_or_init(|| Outcome::Shared(committed.as_ref().ok().copied()));
                    return committed;
                }
                outcome.get_or_init(|| Outcome::Split(batch, ends));
            }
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

    /// Commits the ticket's batch by calling `try_commit`, if it is small and no other commit is running. Returns whether
    /// the batch is committed, so that [`settle`](Self::settle) will not block. Otherwise `settle` commits it.
    pub(crate) fn try_settle(&self, ticket: &Ticket, try_commit: impl FnOnce(&Batch) -> Option<u64>) -> bool {
        if ticket.outcome.get().is_none()
            && let Ok(mut closed) = self.committing.try_lock()
            && closed.is_none()
            && let Some(own) = self.close(ticket, Open::is_small)
        {
            match try_commit(&own.batch) {
                Some(commit) => _ = own.outcome.get_or_init(|| Outcome::Shared(Some(commit))),
                None => *closed = Some(own),
            }
        }
        matches!(ticket.outcome.get(), Some(Outcome::Shared(Some(_))))
    }

    /// Takes the open batch, if the ticket belongs to it and it meets the condition.
    fn close(&self, ticket: &Ticket, condition: impl FnOnce(&Open) -> bool) -> Option<Open> {
        let mut open = lock(&self.open);
        (open.contains(ticket) && condition(&open)).then(|| std::mem::take(&mut *open))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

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
    fn a_commit_delays_neither_the_next_batch_nor_the_keyspaces_of_an_earlier_one() {
        let common = &SharedBatch::default();
        let [first, second] = [(); 2].map(|()| common.join_shared_batch(Batch::default()));
        assert_eq!(common.settle(first, |_| Ok(1)).unwrap(), 1);
        let slow = common.join_shared_batch(Batch::default());
        let ((started, has_started), (release, released)) = (mpsc::channel(), mpsc::channel());
        std::thread::scope(|scope| {
            let commit = move |_: &Batch| {
                started.send(()).unwrap();
                released.recv_timeout(Duration::from_secs(60)).expect("the other worker is not blocked");
                Ok(2)
            };
            let slow = scope.spawn(move || common.settle(slow, commit));
            has_started.recv().unwrap();
            assert_eq!(common.settle(second, |_| unreachable!("it is committed")).unwrap(), 1);
            let next = common.join_shared_batch(Batch::default());
            release.send(()).unwrap();
            assert_eq!(common.settle(next, |_| Ok(3)).unwrap(), 3);
            assert_eq!(slow.join().unwrap().unwrap(), 2);
        });
    }

    #[test]
    fn an_attempt_commits_only_a_small_batch_and_only_while_no_commit_runs() {
        let common = SharedBatch::default();
        let ticket = common.join_shared_batch(Batch::default());
        let running = lock(&common.committing);
        assert!(!common.try_settle(&ticket, |_| unreachable!("another commit runs")));
        drop(running);
        assert!(common.try_settle(&ticket, |_| Some(1)));
        assert_eq!(common.settle(ticket, |_| unreachable!("it is committed")).unwrap(), 1);

        let mut large = Batch::default();
        large.insert(crate::db::Table::History, "k", vec![0; SMALL_BATCH_BYTES_MAX]);
        let [ticket, _] = [Batch::default(), large].map(|changes| common.join_shared_batch(changes));
        assert!(!common.try_settle(&ticket, |_| unreachable!("the batch is large")));
        assert_eq!(common.settle(ticket, |_| Ok(2)).unwrap(), 2);
    }

    #[test]
    fn an_attempt_lets_keyspaces_join_the_next_batch_and_loses_no_changes_if_it_fails() {
        let common = SharedBatch::default();
        let join = |key: &str| {
            let mut changes = Batch::default();
            changes.insert(crate::db::Table::History, key, "");
            common.join_shared_batch(changes)
        };
        let ([first, second], mut next) = (["a", "b"].map(join), None);
        assert!(!common.try_settle(&first, |_| {
            assert!(common.open.try_lock().is_ok(), "the attempt blocks other keyspaces");
            next = Some(join("ccccc"));
            None
        }));
        let next = next.unwrap();
        assert!(!common.try_settle(&next, |_| unreachable!("the failed batch would be replaced")));
        let bytes = |batch: &Batch| Ok(batch.bytes() as u64);
        assert_eq!([next, second, first].map(|ticket| common.settle(ticket, bytes).unwrap()), [5, 2, 2]);
        assert!(common.try_settle(&join("d"), |_| Some(1)));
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
