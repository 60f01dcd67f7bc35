//! Records which groups each access change affects, and applies the stores' reports of their progress.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_proto::v1::KeyspaceCertificate;
use prost::Message as _;

use super::access::{PendingChange, Unreported};
use super::commands::MetaReply;
use super::credentials::Credentials;
use super::operators::{OperatorRecord, OperatorRole, Operators};
use super::records::{GroupRecord, Registry};
use super::tenants::Tenants;
use super::version::ClusterVersion;

/// The most unreported removals that are remembered. Repeating an older one reports that its subject does not exist.
const UNREPORTED_MAX: usize = 256;
/// The most former names of one group that are remembered while its change is pending.
const NAMES_MAX: usize = 256;

/// A command on the progress of access changes. Each is safe to retry, and needs the cluster version 0.5.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AccessCommand {
    /// The tags continue those of [`MetaCommand`](super::MetaCommand), which shares the log.
    #[prost(oneof = "Step", tags = "210, 211, 212, 213, 214")]
    step: Option<Step>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Step {
    #[prost(message, tag = "210")]
    Confirm(Confirmation),
    #[prost(message, tag = "211")]
    Ordered(Barriers),
    #[prost(uint64, tag = "212")]
    Raise(u64),
    #[prost(message, tag = "213")]
    Unreported(Unreported),
    #[prost(message, tag = "214")]
    Reported(Unreported),
}

#[derive(Clone, PartialEq, prost::Message)]
struct Confirmation {
    #[prost(fixed64, tag = "1")]
    store: u64,
    #[prost(uint64, tag = "2")]
    revision: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Barriers {
    #[prost(btree_map = "uint64, uint64", tag = "1")]
    by_group: BTreeMap<u64, u64>,
}

impl AccessCommand {
    /// Reports that `store` enforces all changes up to `revision`.
    #[must_use]
    pub fn confirm(store: u64, revision: u64) -> Self {
        Self { step: Some(Step::Confirm(Confirmation { store, revision })) }
    }

    /// Reports the revisions of barriers that groups have committed, by group id.
    #[must_use]
    pub fn ordered(by_group: BTreeMap<u64, u64>) -> Self {
        Self { step: Some(Step::Ordered(Barriers { by_group })) }
    }

    /// Raises the access revision to that of a barrier, after a recovery from quorum loss has lost the change.
    #[must_use]
    pub fn raise(revision: u64) -> Self {
        Self { step: Some(Step::Raise(revision)) }
    }

    /// Records whether a caller has learnt that a removal is in force.
    #[must_use]
    pub fn set_reported(removal: Unreported, is_reported: bool) -> Self {
        Self { step: Some(if is_reported { Step::Reported(removal) } else { Step::Unreported(removal) }) }
    }

    /// Encodes the command for the log.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

/// Returns whether a credential of `operator` has lost a right between two versions of the operators.
fn has_lost_rights(operator: &OperatorRecord, before: &Operators, now: &Operators, at_ms: u64) -> bool {
    let Some(changed) = now.by_name.get(&operator.name) else { return true };
    let mut tokens = before.tokens.iter().filter(|(_, it)| it.operator == operator.name && it.is_good(at_ms));
    (changed.role != operator.role && changed.role() != OperatorRole::Admin)
        || operator.owns.iter().any(|group| changed.owns.binary_search(group).is_err())
        || operator.certificates.iter().any(|name| !changed.certificates.contains(name))
        || tokens.any(|(id, _)| !now.tokens.contains_key(id))
}

impl Registry {
    /// Returns `None` if the bytes are not a known [`AccessCommand`].
    pub(super) fn apply_access_command(&mut self, command: &[u8]) -> Option<MetaReply> {
        let step = AccessCommand::decode(command).ok()?.step?;
        if self.version() < ClusterVersion::V0_5 {
            return Some(MetaReply::refused("access revisions need the cluster version 0.5"));
        }
        let access = &mut self.groups.access;
        match step {
            Step::Confirm(Confirmation { store, revision }) => {
                access.confirmed.retain(|store, _| self.stores.contains_key(store));
                let confirmed = access.confirmed.entry(store).or_default();
                *confirmed = revision.min(access.revision).max(*confirmed);
                self.forget_changes_in_force(Vec::new());
            }
            Step::Ordered(Barriers { by_group }) => {
                let groups: Vec<_> = by_group.keys().copied().collect();
                for (group, ordered) in by_group {
                    if let Some(change) = access.pending_of(group).filter(|it| it.ordered < ordered).cloned()
                    {
                        access.put_pending(PendingChange { ordered, ..change });
                    }
                }
                self.forget_changes_in_force(groups);
            }
            _ if !access.are_tracked() => {
                return Some(MetaReply::refused("no store has confirmed a revision yet"));
            }
            Step::Raise(revision) => access.revision = access.revision.max(revision),
            Step::Unreported(removal) => {
                access.unreported.retain(|known| *known != removal);
                access.unreported.push(removal);
                access.unreported.drain(..access.unreported.len().saturating_sub(UNREPORTED_MAX));
            }
            Step::Reported(removal) => access.unreported.retain(|known| *known != removal),
        }
        Some(MetaReply::default())
    }

    /// Checks the changes of `groups`, or all if that is empty.
    fn forget_changes_in_force(&mut self, mut groups: Vec<u64>) {
        if groups.is_empty() {
            groups.extend(self.access().pending().map(|change| change.group));
        }
        for group in groups {
            if self.access().pending_of(group).is_some_and(|change| self.is_in_force(change, change.revision))
            {
                self.groups.access.remove_pending(group);
            }
        }
    }

    /// Starts a new access revision. A change that only gives access needs nothing else.
    pub(super) fn next_access_revision(&mut self) {
        let access = &mut self.groups.access;
        access.revision += u64::from(access.are_tracked());
    }

    /// Makes the current revision pending for a group.
    fn make_pending(&mut self, group: u64, describe: impl FnOnce(&mut PendingChange)) {
        let access = &mut self.groups.access;
        if access.are_tracked() {
            let earlier = access.pending_of(group).cloned().unwrap_or_default();
            let mut change = PendingChange { group, revision: access.revision, ..earlier };
            describe(&mut change);
            access.put_pending(change);
        }
    }

    /// Makes a group refuse the calls that were authorized before the current revision.
    fn require_current_revision(&mut self, group: u64) {
        let access = &mut self.groups.access;
        if access.revision > 0 {
            access.of_group.insert(group, access.revision);
        }
    }

    /// Records that a name leads to a new or undeleted group. A store that lags behind may know another group by that name.
    pub(super) fn name_given(&mut self, name: &str, group: u64) {
        self.require_current_revision(group);
        self.groups.access.unreported.retain(|it| it.group == 0 || (it.name != name && it.group != group));
    }

    /// Records that some callers lose a group, and that `names` no longer lead to it.
    pub(super) fn access_taken(&mut self, group: u64, names: Vec<String>) {
        self.next_access_revision();
        self.require_current_revision(group);
        self.make_pending(group, |change| {
            let new: Vec<_> = names.into_iter().filter(|name| !change.names.contains(name)).collect();
            change.names.extend(new.into_iter().take(NAMES_MAX.saturating_sub(change.names.len())));
        });
    }

    /// Records the deletion of a group that had its name until now.
    pub(super) fn name_taken(&mut self, group: u64) {
        let Some(record) = self.groups.get(&group) else { return };
        let names = std::iter::once(&record.name).chain(record.aliases()).cloned().collect();
        self.access_taken(group, names);
    }

    /// Records that a group is about to be deleted permanently. If its deletion is pending, no barrier can complete it any more.
    pub(super) fn group_purged(&mut self, group: u64) {
        self.groups.access.of_group.remove(&group);
        if self.access().pending_of(group).is_some() {
            let replicas = self.groups.get(&group).map(|record| record.replicas.clone()).unwrap_or_default();
            self.next_access_revision();
            self.make_pending(group, |change| change.replicas = replicas);
        }
    }

    fn live_groups(&self) -> Vec<u64> {
        self.names.values().copied().collect()
    }

    /// Takes access to these groups away, or to all groups.
    fn take_from(&mut self, groups: Option<BTreeSet<u64>>, is_by_operators: bool) {
        if !self.access().are_tracked() {
            return;
        }
        let revision = self.access().revision;
        let is_live = |group: &u64| self.groups.get(group).is_some_and(|record| record.retired.is_none());
        let affected = match &groups {
            Some(groups) => groups.iter().copied().filter(is_live).collect(),
            None => self.live_groups(),
        };
        for group in affected {
            if groups.is_some() {
                self.require_current_revision(group);
            }
            self.make_pending(group, |change| {
                change.operators = if is_by_operators { revision } else { change.operators };
            });
        }
        if groups.is_none() {
            self.groups.access.of_all = revision;
        }
    }

    /// Records a change of the operators. `before` are the former ones.
    pub(super) fn operators_changed(&mut self, before: &Operators, at_ms: u64) {
        self.next_access_revision();
        // Until the first admin exists, any caller may have the rights of one.
        let mut groups = (before.ask_for_login() || !self.operators.ask_for_login()).then(BTreeSet::new);
        for operator in
            before.by_name.values().filter(|it| has_lost_rights(it, before, &self.operators, at_ms))
        {
            match (operator.role(), &mut groups) {
                (OperatorRole::Operator | OperatorRole::Admin, groups) => *groups = None,
                (_, Some(groups)) => groups.extend(&operator.owns),
                (_, None) => {}
            }
        }
        self.take_from(groups, true);
        let operators = &self.operators;
        self.groups.access.unreported.retain(|it| it.group != 0 || !operators.by_name.contains_key(&it.name));
    }

    /// Records a change of the certificates with these keys. `before` are the former ones.
    pub(super) fn certificates_changed(&mut self, before: &Credentials, keys: &[[u8; 32]]) {
        self.next_access_revision();
        for key in keys {
            if self.credentials.is_revoked(key) && !before.is_revoked(key) {
                self.take_from(self.groups_reached_by(key), false);
            }
        }
    }

    /// Returns the groups that a certificate with this revoked key may have reached; `None` if it may be bound to any name.
    #[must_use]
    pub fn groups_reached_by(&self, key: &[u8; 32]) -> Option<BTreeSet<u64>> {
        let mut groups = BTreeSet::new();
        for record in self.credentials.of_key(key) {
            let KeyspaceCertificate { is_ca, bound_to, .. } = &record.certificate;
            if !is_ca && bound_to.is_empty() {
                return None;
            }
            let named = bound_to.iter().filter_map(|name| self.group_named(name));
            for group in named.chain(self.groups.get(&record.group)) {
                groups.extend(self.sharing_certificates(group));
            }
        }
        Some(groups)
    }

    /// Returns a keyspace, its shards, and the keyspaces that accept one of its CAs.
    fn sharing_certificates(&self, keyspace: &GroupRecord) -> Vec<u64> {
        let cas = self.credentials.of_group(keyspace.group).into_iter().filter(|it| it.is_ca);
        let keys = cas.filter_map(|ca| <[u8; 32]>::try_from(&ca.key_sha256[..]).ok());
        let accepting = keys.flat_map(|key| self.credentials.of_key(&key)).map(|record| record.group);
        let tenant = Tenants(self).shards(keyspace).into_iter().chain([keyspace]);
        tenant.map(|record| record.group).chain(accepting).collect()
    }
}
