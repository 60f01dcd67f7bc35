//! Dormant states: keyspaces and logs that are not opened at startup, because they have no work until a
//! client uses them.

use std::collections::BTreeMap;
use std::sync::Arc;

use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::db::Table;
use crate::engine::Engine;
use crate::engine::layout::slots_in;
use crate::error::StoreError;
use crate::maintenance::autocompact::Retention;
use crate::mvcc::compaction;
use crate::mvcc::compare::{StateHash, hash_slowly};
use crate::mvcc::control::Control;
use crate::mvcc::mark::OwnedSnapshot;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::slot::{Cursor, SlotState, is_unfinished};

impl Engine {
    /// Selects the keyspaces and logs that stay dormant (unopened until first use). Calls `stays_closed` with
    /// the applied index of each one that has no pending work, and leaves it dormant if that returns true.
    /// Pending work is a lease, an alarm, an unfinished restore or compaction, or history to compact under
    /// `keep`. Call this before any keyspace or log is opened.
    ///
    /// # Errors
    /// The engine fails. The decisions made so far remain.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn leave_dormant(
        &self,
        keep: Option<Retention>,
        stays_closed: &mut dyn FnMut(GroupId, LogIndex) -> bool,
    ) -> Result<(), StoreError> {
        let tables = self.tables();
        let snapshot = tables.snapshot();
        let (leased, controlled) = (slots_in(&snapshot, Table::Lease)?, slots_in(&snapshot, Table::Control)?);
        for (slot, meta) in tables.slots()? {
            let compacted = meta.compact_revision;
            if meta.state != SlotState::Live
                || leased.contains(&slot)
                || keep.is_some_and(|keep| !keep.is_settled(meta.revision, compacted))
                || (controlled.contains(&slot) && is_unfinished(&snapshot, slot)?)
                || (controlled.contains(&slot) && !Control::open(&snapshot, slot)?.is_idle())
            {
                continue;
            }
            let cursor = if compacted > 0 { compaction::cursor(&snapshot, slot)? } else { Cursor::default() };
            // The removal of compacted versions deliberately stops just before the compacted revision, so it
            // is complete at `compacted - 1`.
            let is_removed = compaction::left(slot, cursor.revision, compacted - 1).is_none();
            if is_removed && stays_closed(meta.group, meta.applied) {
                self.dormant().insert(meta.group, meta.written_bytes.saturating_sub(cursor.freed_bytes));
            }
        }
        Ok(())
    }

    /// The size ([`Keyspace::size_bytes`](crate::Keyspace::size_bytes)) of each keyspace or log that has not
    /// been opened since startup.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn dormant_sizes(&self) -> BTreeMap<GroupId, u64> {
        self.dormant().clone()
    }

    /// Computes the hash for comparing replicas ([`Keyspace::hash_at`](crate::Keyspace::hash_at)) of a
    /// dormant group, one that has not been opened since startup. Does not open it. `None` if the group is
    /// not dormant.
    ///
    /// # Errors
    /// The engine fails.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn dormant_hash(
        &self,
        group: GroupId,
        index: LogIndex,
    ) -> Result<Option<StateHash>, StoreError> {
        if !self.dormant().contains_key(&group) {
            return Ok(None);
        }
        let ReadSnapshot { tables, snapshot, slot, meta } =
            ReadSnapshot::of_group(self.tables(), self.tables().snapshot(), group)?;
        Ok(Some(match meta.applied.cmp(&index) {
            std::cmp::Ordering::Less => StateHash::Behind,
            std::cmp::Ordering::Greater => StateHash::Passed,
            std::cmp::Ordering::Equal => {
                hash_slowly(OwnedSnapshot { tables: Arc::clone(tables), snapshot, slot, meta }).await?
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pontoon_node::state_machine::{Committed, StateMachine as _};
    use pontoon_proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
    use pontoon_raft_core::types::{EntryId, Term};

    use super::*;
    use crate::{Command, EngineOptions};

    #[tokio::test]
    async fn only_idle_states_stay_dormant_and_report_their_size_and_hash() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
        let put = || Command::Put(PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() });
        let grant = || Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 });
        let histories = [
            [put(), put(), put()],
            [put(), put(), grant()],
            [put(), grant(), Command::LeaseRevoke(LeaseRevokeRequest { id: 7 })],
            [put(), put(), Command::Quota { over: true, member: 1 }],
            [put(), put(), Command::Compact(CompactionRequest { revision: 3, physical: false })],
        ];
        let (last, mut while_open) = (LogIndex(3), Vec::new());
        for (group, commands) in (0..).zip(histories) {
            let mut machine = engine.open_keyspace(GroupId(group)).unwrap();
            for (index, command) in (1..).map(LogIndex).zip(commands) {
                let (term, id, command) = (Term(1), EntryId::NONE, Some(command.encode()));
                machine.apply(&[Committed { index, term, id, command, wants_reply: false }]).unwrap();
            }
            let keyspace = machine.keyspace();
            if keyspace.compact_revision().unwrap() > 0 {
                keyspace.compacted(3).await;
            }
            let hash = keyspace.hash_at(last, Duration::from_secs(60)).await.unwrap();
            while_open.push((keyspace.size_bytes(), Some(hash)));
        }
        let offered = |keep| {
            let mut offered = Vec::new();
            let mut note = |group: GroupId, applied| {
                offered.push(group.0);
                applied == last
            };
            engine.leave_dormant(keep, &mut note).unwrap();
            offered
        };
        assert_eq!(offered(Some(Retention::Period(Duration::from_secs(60)))), [4]);
        assert_eq!(offered(None), [0, 2, 4]);
        for (group, size) in engine.dormant_sizes() {
            assert_eq!((size, engine.dormant_hash(group, last).await.unwrap()), while_open[group.0 as usize]);
        }
        assert_eq!(engine.dormant_hash(GroupId(0), last.next()).await.unwrap(), Some(StateHash::Behind));
        drop(engine.open_keyspace(GroupId(0)).unwrap());
        engine.destroy_keyspace(GroupId(2)).unwrap();
        assert_eq!(engine.dormant_sizes().into_keys().collect::<Vec<_>>(), [GroupId(4)]);
    }
}
