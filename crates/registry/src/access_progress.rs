//! Decides whether a pending change of access is in force.

use super::access::{AccessChanges, PendingChange};
use super::records::{Registry, ReplicaRecord, ReplicaState};
use super::tenants::parent_name;

impl AccessChanges {
    /// Like [`pending_under`](Self::pending_under), and includes the groups with the names of that keyspace's shards.
    #[must_use]
    pub fn pending_under_tenant(&self, name: &str) -> Vec<u64> {
        self.pending_from(name, |found| found == name || parent_name(found) == Some(name))
    }
}

impl Registry {
    /// Returns the revisions and the progress of access changes.
    #[must_use]
    pub fn access(&self) -> &AccessChanges {
        &self.groups.access
    }

    /// Returns the replicas of a changed group whose stores have not confirmed `revision`. A removed store counts as having confirmed.
    pub fn unconfirmed_replicas<'a>(
        &'a self,
        change: &'a PendingChange,
        revision: u64,
    ) -> impl Iterator<Item = &'a ReplicaRecord> {
        let replicas = self.groups.get(&change.group).map_or(&change.replicas, |record| &record.replicas);
        replicas.iter().filter(move |replica| {
            self.stores.contains_key(&replica.store)
                && self.access().confirmed_by(replica.store) < Some(revision)
        })
    }

    /// Returns whether the changes of a group up to `revision` are in force: no replica can acknowledge a write or serve a
    /// linearizable read by earlier rights.
    #[must_use]
    pub fn is_in_force(&self, change: &PendingChange, revision: u64) -> bool {
        let revision = revision.min(change.revision);
        let unconfirmed = || self.unconfirmed_replicas(change, revision);
        if change.ordered >= revision || unconfirmed().next().is_none() {
            return true;
        }
        // A store closes its replica of a permanently deleted group before it confirms. The others must be no majority, even
        // if the group's configuration includes all of them, and of the closed ones only the settled voters.
        let is_voter = |replica: &&ReplicaRecord| replica.state() == ReplicaState::Voter;
        let closed_voters =
            || change.replicas.iter().filter(is_voter).count() - unconfirmed().filter(is_voter).count();
        !self.groups.contains_key(&change.group) && unconfirmed().count() <= closed_voters()
    }
}
