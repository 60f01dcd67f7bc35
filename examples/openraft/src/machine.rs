//! A state machine in memory: the list of all commands. A restart rebuilds it from the log.

use std::io::Result;
use std::sync::{Arc, Mutex};

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, StoredMembership};

use crate::Types;

type Meta = SnapshotMetaOf<Types>;
pub type Snapshot = SnapshotOf<Types, Vec<String>>;

#[derive(Clone, Default)]
pub struct Machine {
    meta: Meta,
    commands: Vec<String>,
    /// The latest snapshot, which the snapshot builder, a clone of the machine, shares with it.
    snapshot: Arc<Mutex<Option<Snapshot>>>,
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Vec<String>;

    async fn build_snapshot(&mut self) -> Result<Snapshot> {
        let snapshot = Snapshot { meta: self.meta.clone(), snapshot: self.commands.clone() };
        Ok(self.snapshot.lock().unwrap().insert(snapshot).clone())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<String>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.meta.last_log_id, self.meta.last_membership.clone()))
    }

    /// The reply to each entry is the number of commands.
    async fn apply<S>(&mut self, mut entries: S) -> Result<()>
    where
        S: Stream<Item = Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.meta.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => self.commands.push(command),
                EntryPayload::Membership(members) => {
                    self.meta.last_membership = StoredMembership::new(Some(entry.log_id), members);
                }
            }
            if let Some(responder) = responder {
                responder.send(self.commands.len());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &Meta, commands: Vec<String>) -> Result<()> {
        (self.meta, self.commands) = (meta.clone(), commands);
        self.build_snapshot().await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>> {
        Ok(self.snapshot.lock().unwrap().clone())
    }
}
