//! The server's side of the reconciler (`pontoon_node::internal::reconcile`): keyspaces and logs in the engine, and their directory.

use std::collections::BTreeSet;

use anyhow::Context as _;
use pontoon_kv::Engine;
use pontoon_node::Node;
use pontoon_node::internal::Need;
use pontoon_node::internal::reconcile::{Event, Host, HostError, Placed, open_replicas};
use pontoon_node::state_machine::{MachineError, StateMachine};
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{GroupKind, GroupRecord, Registry};

use crate::handle::Components;
use crate::handle::StoreHandle;
use crate::replicas::directory::Hosted;
use crate::replicas::dormant;

pub(crate) struct KeyspaceHost {
    pub(crate) store: StoreHandle,
}

impl Host for KeyspaceHost {
    fn node(&self) -> &Node {
        &self.store.node
    }

    fn is_open(&self, group: GroupId) -> bool {
        self.store.directory.is_open(group)
    }

    fn stays_closed(&self, record: &GroupRecord) -> bool {
        dormant::stays(&self.store.node, record)
    }

    /// Reopening a keyspace that was just soft-deleted ends its streams, so that their clients learn that it is gone.
    fn must_reopen(&self, record: &GroupRecord) -> bool {
        self.store.directory.is_newly_deleted(record)
    }

    fn take_urgent(&self) -> BTreeSet<GroupId> {
        self.store.directory.take_asked()
    }

    fn unlisted(&self, registry: &Registry) -> Vec<GroupId> {
        self.store.directory.groups_not_in(registry)
    }

    fn open(&self, placed: &[Placed]) -> Vec<Result<(), HostError>> {
        let Components { node, engine, directory, .. } = &*self.store;
        let open_state = |Placed { record, has_leftover, .. }: &Placed| {
            let group = record.id();
            // A new replica's place in the engine can lie in the range of a damaged page.
            if *has_leftover || (node.log().replica(group).is_none() && engine.damage().of(group).is_some()) {
                engine.destroy_keyspace(group)?;
            }
            Ok(open_machine(engine, record).with_context(|| format!("the state of {}", record.name))?)
        };
        let serve = |(hosted, Placed { record, .. }): (Result<Hosted, HostError>, &Placed)| {
            directory.open(record, node.store(), hosted?);
            // Any leftover state of an earlier replica was deleted above.
            directory.destroyed(record.id());
            Ok(())
        };
        open_replicas(node, placed, |_| true, open_state).into_iter().zip(placed).map(serve).collect()
    }

    fn states(&self) -> Result<Vec<GroupId>, HostError> {
        Ok(self.store.engine.groups()?)
    }

    fn destroy_states(&self, groups: &[GroupId]) -> Result<(), HostError> {
        Ok(self.store.engine.destroy_keyspaces(groups)?)
    }

    fn notify(&self, event: Event<'_>) {
        let retention = |record: &GroupRecord| record.settings.as_ref().and_then(|it| it.auto_compaction);
        match event {
            Event::Changed { before, now } if retention(before) != retention(now) => {
                self.store.node.wake(now.id(), Need::Soon);
                self.store.engine.retention_changed(now.id());
            }
            Event::Changed { .. } => {}
            // Other stores serve the requests of a replica that cannot be opened.
            Event::Followed(record) | Event::Unopened(record, _) => {
                self.store.directory.follow(record, self.store.node.store());
            }
            // The entry of a dormant keyspace may come from an older registry, and route requests to another store.
            Event::Unused(group) => self.store.directory.remove(group),
            Event::Closing(group) => self.store.directory.closing(group),
            Event::Destroying(group) => self.store.directory.destroying(group),
            Event::Destroyed(group) => self.store.directory.destroyed(group),
            Event::Swept(is_swept) => self.store.directory.set_swept(is_swept),
        }
    }
}

/// Opens the state machine for the group's kind, and returns it with its read handle.
fn open_machine(
    engine: &Engine,
    record: &GroupRecord,
) -> Result<(Box<dyn StateMachine>, Hosted), MachineError> {
    Ok(match record.kind() {
        GroupKind::Log => {
            let machine = engine.open_log(record.id())?;
            let hosted = Hosted::Log(machine.state());
            (Box::new(machine), hosted)
        }
        GroupKind::Kv | GroupKind::Meta => {
            let mut machine = engine.open_keyspace(record.id())?;
            // The audit log must stay writable on a full disk, because deleting a keyspace requires an audit record.
            if record.name == pontoon_registry::AUDIT_NAME {
                machine.admit_all_on_full_disk();
            }
            let hosted = Hosted::Kv(machine.keyspace());
            (Box::new(machine), hosted)
        }
    })
}
