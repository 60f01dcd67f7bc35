//! Group commit: the keyspaces that one thread processes together share a write batch, and so one copy of each page that they
//! touch. Each thread has a batch of its own, so that the commits of several apply workers run in parallel.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock, PoisonError, Weak};

use pontoon_platform::sync::Mutex;

use crate::db::Batch;
use crate::error::StoreError;

/// A shard commits a shared batch only if it has at most this many changes and bytes.
const SMALL_BATCH_CHANGES_MAX: usize = 256;
const SMALL_BATCH_BYTES_MAX: usize = 128 << 10;

thread_local! {
    /// The batch that a keyspace has last joined on this thread. The tickets own it.
    static LAST_JOINED: RefCell<Weak<SharedBatch>> = const { RefCell::new(Weak::new()) };
}

/// Groups the changes of one engine's keyspaces into batches.
#[derive(Default)]
pub(crate) struct GroupCommit {
    /// Its address identifies the engine, because one thread may serve several.
    engine: Arc<()>,
}

/// A write batch that keyspaces share. Each keyspace adds either all of its changes or none.
struct SharedBatch {
    engine: Arc<()>,
    /// Locked during the commit, and `None` after it.
    open: Mutex<Option<Open>>,
    outcome: OnceLock<Outcome>,
}

struct Open {
    batch: Batch,
    /// The position in `batch` at which the changes of each keyspace end.
    ends: Vec<usize>,
}

enum Outcome {
    /// The number of the batch's commit, or `None` if it failed.
    Shared(Option<u64>),
    /// The batch needs a damaged page. Each keyspace commits its own part, so that only the damaged ones fail.
    Split(Open),
}

/// A keyspace's part of a shared batch. Any thread may settle it.
pub(crate) struct Ticket {
    shared: Arc<SharedBatch>,
    part: usize,
}

impl GroupCommit {
    /// Adds `changes` to this thread's batch, or starts a new one if that is being committed. It never blocks.
    pub(crate) fn join_shared_batch(&self, changes: Batch) -> Ticket {
        if let Some(shared) = LAST_JOINED.with_borrow(Weak::upgrade)
            && Arc::ptr_eq(&shared.engine, &self.engine)
            && let Ok(mut open) = shared.open.try_lock()
            && let Some(Open { batch, ends }) = &mut *open
        {
            batch.append(changes);
            ends.push(batch.len());
            return Ticket { shared: Arc::clone(&shared), part: ends.len() - 1 };
        }
        let open = Mutex::new(Some(Open { ends: vec![changes.len()], batch: changes }));
        let shared =
            Arc::new(SharedBatch { engine: Arc::clone(&self.engine), open, outcome: OnceLock::new() });
        LAST_JOINED.set(Arc::downgrade(&shared));
        Ticket { shared, part: 0 }
    }
}

impl Ticket {
    /// Commits the shared batch by calling `commit`, unless another keyspace has done so. Returns the number of the commit.
    pub(crate) fn settle(
        self,
        commit: impl Fn(&Batch) -> Result<u64, StoreError>,
    ) -> Result<u64, StoreError> {
        let SharedBatch { open, outcome, .. } = &*self.shared;
        if outcome.get().is_none() {
            let mut open = open.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(closed) = open.take() {
                let committed = commit(&closed.batch);
                if !committed.as_ref().is_err_and(StoreError::is_damage) {
                    outcome.get_or_init(|| Outcome::Shared(committed.as_ref().ok().copied()));
                    return committed;
                }
                outcome.get_or_init(|| Outcome::Split(closed));
            }
        }
        match outcome.get() {
            Some(Outcome::Shared(Some(commit))) => Ok(*commit),
            Some(Outcome::Split(Open { batch, ends })) => {
                let start = self.part.checked_sub(1).map_or(0, |before| ends[before]);
                commit(&batch.part(start..ends[self.part]))
            }
            _ => {
                Err(std::io::Error::other("the batch that this keyspace shared with others has failed")
                    .into())
            }
        }
    }

    /// Commits the shared batch by calling `try_commit`, if it is small and no other thread is committing it. Returns whether
    /// the batch is committed, so that [`settle`](Self::settle) will not block. Otherwise `settle` commits it.
    pub(crate) fn try_settle(&self, try_commit: impl FnOnce(&Batch) -> Option<u64>) -> bool {
        let SharedBatch { open, outcome, .. } = &*self.shared;
        if let Ok(mut open) = open.try_lock()
            && let Some(Open { batch, .. }) = &*open
            && batch.len() <= SMALL_BATCH_CHANGES_MAX
            && batch.bytes() <= SMALL_BATCH_BYTES_MAX
            && let Some(commit) = try_commit(batch)
        {
            outcome.get_or_init(|| Outcome::Shared(Some(commit)));
            *open = None;
        }
        matches!(outcome.get(), Some(Outcome::Shared(Some(_))))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use pontoon_node::state_machine::{Committed, StateMachine as _};
    use pontoon_proto::etcdserverpb::PutRequest;
    use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};

    use super::*;
    use crate::db::Table;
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

    fn join(groups: &GroupCommit, key: &str) -> Ticket {
        let mut changes = Batch::default();
        changes.insert(Table::History, key, "");
        groups.join_shared_batch(changes)
    }

    /// Settles a ticket with the size of the batch as the number of its commit.
    fn settle(ticket: Ticket) -> u64 {
        ticket.settle(|batch| Ok(batch.bytes() as u64)).unwrap()
    }

    #[test]
    fn threads_and_engines_have_batches_of_their_own() {
        let (groups, other_engine) = (GroupCommit::default(), GroupCommit::default());
        let first = join(&groups, "a");
        let other_thread = std::thread::scope(|scope| scope.spawn(|| join(&groups, "bbbb")).join().unwrap());
        let (second, other_engine) = (join(&groups, "c"), join(&other_engine, "ddd"));
        assert_eq!([first, second, other_thread, other_engine].map(settle), [2, 2, 4, 3]);
    }

    #[test]
    fn a_running_commit_delays_no_other_batch() {
        let groups = GroupCommit::default();
        let [slow, same_batch] = ["a", "b"].map(|key| join(&groups, key));
        let ((started, has_started), (release, released)) = (mpsc::channel(), mpsc::channel());
        std::thread::scope(|scope| {
            let commit = move |_: &Batch| {
                started.send(()).unwrap();
                released.recv_timeout(Duration::from_secs(60)).expect("the other worker is not blocked");
                Ok(7)
            };
            let slow = scope.spawn(move || slow.settle(commit));
            has_started.recv().unwrap();
            assert!(!same_batch.try_settle(|_| unreachable!("the other thread commits it")));
            assert_eq!(settle(join(&groups, "ccc")), 3);
            release.send(()).unwrap();
            assert_eq!([settle(same_batch), slow.join().unwrap().unwrap()], [7, 7]);
        });
    }

    #[test]
    fn an_attempt_commits_only_a_small_batch_and_loses_no_changes_if_it_fails() {
        let groups = GroupCommit::default();
        let small = join(&groups, "a");
        assert!(small.try_settle(|_| Some(7)));
        let [first, second] = ["b", "c"].map(|key| join(&groups, key));
        assert!(!first.try_settle(|_| None));
        assert_eq!([small, second, first].map(settle), [7, 2, 2]);

        let [ticket, _] = ["d", &"e".repeat(SMALL_BATCH_BYTES_MAX)].map(|key| join(&groups, key));
        assert!(!ticket.try_settle(|_| unreachable!("the batch is large")));
        assert_eq!(settle(ticket), SMALL_BATCH_BYTES_MAX as u64 + 1);
    }

    #[test]
    fn a_failed_batch_fails_all_its_keyspaces_and_no_later_ones() {
        let groups = GroupCommit::default();
        let [one, other] = ["a", "b"].map(|key| join(&groups, key));
        assert!(one.settle(|_| Err(StoreError::stopped())).is_err());
        let later = join(&groups, "c");
        assert!(other.settle(|_| Ok(1)).is_err());
        assert_eq!(settle(later), 1);
    }
}
