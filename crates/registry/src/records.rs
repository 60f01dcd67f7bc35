//! The registry's records. Fields are only ever added: older bytes decode, and [`Registry::upgrade`] fills in what they lack.

use std::collections::BTreeMap;

use pontoon_raft_core::types::{GroupId, StoreId};

use super::credentials::Credentials;
pub(super) use super::group_record::{
    GroupKind, GroupRecord, ReplicaRecord, ReplicaState, Retirement, VOTERS_MAX,
};
use super::groups::Groups;
use super::operators::Operators;
use super::pages::Pages;
pub use super::recovery_records::{RecoveredGroup, RecoveryRecord};
use super::sites::Sites;
use super::{DEFAULT_GROUP, META_GROUP};

/// A store's lifecycle state.
///
/// ```text
///   Reserved -> Joining -> Member -> Leaving -> gone (a tombstone)
///       |          |          |         |         ^
///       +----------+----------+---------+-> Kicked
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum StoreState {
    /// A full member: it holds replicas and may get new ones.
    Member = 0,
    /// The store was admitted to the cluster, but has not yet caught up with the registry.
    Joining = 1,
    /// Leaving voluntarily: its replicas move to other stores, then it is removed.
    Leaving = 2,
    /// Being removed by an operator. Its name and address are free at once. While it is down, a replica that no store can
    /// replace is dropped.
    Kicked = 3,
    /// A membership reserved for a store that will join with this peer address (etcd's `MemberAdd`).
    Reserved = 4,
}

/// The registry's record of a store.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StoreRecord {
    /// The store's id.
    #[prost(fixed64, tag = "1")]
    pub store: u64,
    /// The store's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The address at which other stores reach the store.
    #[prost(string, tag = "3")]
    pub peer_address: String,
    /// The address at which clients reach the store; empty until it has announced itself.
    #[prost(string, tag = "4")]
    pub client_address: String,
    /// The permanent id of the store's data directory (`pontoon_node::lineage`); 0 until the store has announced itself.
    #[prost(fixed64, tag = "5")]
    pub lineage: u64,
    /// The start counter in the store's latest announcement.
    #[prost(uint64, tag = "6")]
    pub start: u64,
    /// The store's lifecycle state.
    #[prost(enumeration = "StoreState", tag = "7")]
    pub state: i32,
    /// Whether the store has no vote and no keyspaces until it is promoted (etcd's `MemberAdd` of a learner).
    #[prost(bool, tag = "8")]
    pub learner: bool,
    /// The features that the store's version supports, as [bits](pontoon_proto::peer::features); 0 if it has not announced
    /// them.
    #[prost(uint64, tag = "9")]
    pub features: u64,
}

impl StoreRecord {
    /// Returns the store's id as a `StoreId`.
    #[must_use]
    pub fn id(&self) -> StoreId {
        StoreId(self.store)
    }

    /// Returns whether the store is in the `Member` state: it has finished joining and is not being removed.
    /// Such a store can be assigned new replicas, unless its `learner` flag is set.
    #[must_use]
    pub fn stays(&self) -> bool {
        self.state() == StoreState::Member
    }

    /// Returns whether the store is leaving the cluster voluntarily or being forcibly removed (kicked).
    #[must_use]
    pub fn goes(&self) -> bool {
        matches!(self.state(), StoreState::Leaving | StoreState::Kicked)
    }
}

/// The tombstone of a removed store. It is kept forever, so the id is never reused.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RemovedStore {
    /// The store's last name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Whether the store was kicked rather than leaving voluntarily.
    #[prost(bool, tag = "2")]
    pub kicked: bool,
    /// The id of the store's data directory; 0 if it never announced one.
    #[prost(fixed64, tag = "3")]
    pub lineage: u64,
}

impl RemovedStore {
    /// Returns the reason for the removal, as reported to the store.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        if self.kicked { "it was kicked from the cluster" } else { "it has left the cluster" }
    }
}

/// The cluster's metadata: its stores, groups and access control. It is the state of the meta group. Clones
/// share their groups, so cloning is cheap. `wire.rs` has the encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registry {
    /// The stores, by id.
    pub stores: BTreeMap<u64, StoreRecord>,
    /// All groups except the meta group, by id.
    pub groups: Groups,
    /// The id that the next created group gets.
    pub next_group: u64,
    /// Maps each group name to the group's id.
    pub names: Pages<String, u64>,
    /// The record of the meta group, the Raft group that replicates this registry.
    pub meta: Option<GroupRecord>,
    /// The initial stores, which define the state before the meta group's first entry. A joining store starts from
    /// [`Registry::bootstrap`] of them and then applies the same log as every other store.
    pub founders: Vec<StoreRecord>,
    /// The initial election timeout of groups, in milliseconds; 0 means each store's own setting.
    pub election_timer_ms: u64,
    /// The removed stores, by id.
    pub removed: BTreeMap<u64, RemovedStore>,
    /// The last [`RECOVERIES_MAX`] recoveries from quorum loss, oldest first.
    pub recoveries: Vec<RecoveryRecord>,
    /// The secrets with which earlier releases signed a client's identity in a forwarded request, newest first; at most two.
    /// They are unused, and remain so that old logs and snapshots give the same registry.
    pub vouch_secrets: Vec<VouchSecret>,
    /// The users of the admin API.
    pub operators: Operators,
    /// The certificates of keyspaces, and join tokens.
    pub credentials: Credentials,
    /// The ids of the closed (private) groups, sorted. The list may include deleted groups.
    pub closed: Vec<u64>,
    /// The stores' zones and other placement inputs.
    pub sites: Sites,
}

/// The number of signing secrets that are kept: the current one and its predecessor, so that a signature made
/// just before a rotation still verifies.
pub(super) const VOUCH_SECRETS_MAX: usize = 2;

/// The length of a [`VouchSecret`], the key that signs the caller's identity in forwarded requests. It equals
/// the output length of the hash used for signing.
pub const VOUCH_SECRET_BYTES: usize = 32;

/// The key with which a store signs the caller's identity when it forwards a request. Only the cluster's stores have it, and it
/// is never displayed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[prost(skip_debug)]
pub struct VouchSecret {
    /// [`VOUCH_SECRET_BYTES`] random bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub secret: Vec<u8>,
}

impl std::fmt::Debug for VouchSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("VouchSecret(..)")
    }
}

/// The number of recoveries that the registry keeps.
pub const RECOVERIES_MAX: usize = 64;

impl Registry {
    /// Returns whether the registry holds state that needs version 3 of its checkpoint format: placement
    /// inputs, keyspace settings or certificates.
    #[must_use]
    pub fn needs_format_3(&self) -> bool {
        self.sites.in_use || self.credentials != Credentials::default()
    }

    /// Returns whether the registry is bootstrapped. Returns `false` on a store that has not yet received its cluster's state.
    #[must_use]
    pub fn is_founded(&self) -> bool {
        self.meta.is_some()
    }

    /// Fills in the fields that an older release, one without membership changes, did not write.
    /// Deterministic: it depends only on the registry.
    pub fn upgrade(&mut self) {
        if self.stores.is_empty() {
            return;
        }
        if self.founders.is_empty() {
            self.founders = self.stores.values().cloned().collect();
            for founder in &mut self.founders {
                // Reset the initial stores to their state at bootstrap, without the fields that they
                // announced later. Replaying the announcements from the log sets those fields again.
                (founder.peer_address, founder.client_address) = (String::new(), String::new());
                (founder.lineage, founder.start) = (0, 0);
            }
        }
        let old: Vec<_> = self.groups.values().filter(|g| g.next_number == 0).cloned().collect();
        for mut group in old {
            group.replicas.clone_from(&group.founders);
            group.next_number = 2;
            if group.id() != DEFAULT_GROUP {
                group.wished = u32::try_from(group.founders.len()).unwrap_or(u32::MAX);
            }
            self.groups.insert(group);
        }
        if self.meta.is_none() {
            self.meta = Some(Self::meta_of(self.founders.iter().map(|s| s.store)));
        }
    }

    pub(super) fn meta_of(stores: impl Iterator<Item = u64>) -> GroupRecord {
        let mut stores: Vec<_> = stores.collect();
        stores.sort_unstable();
        GroupRecord::found(META_GROUP, "meta", GroupKind::Meta, &stores, 0)
    }

    /// Returns a group by id, including the meta group.
    #[must_use]
    pub fn group(&self, group: GroupId) -> Option<&GroupRecord> {
        if group == META_GROUP { self.meta.as_ref() } else { self.groups.get(&group.0) }
    }

    /// Returns whether a group with this id existed and was deleted. Ids are sequential and never reused, so a missing id below
    /// `next_group` was deleted. A higher id may belong to a group that is newer than this registry.
    #[must_use]
    pub fn is_deleted(&self, group: GroupId) -> bool {
        group != META_GROUP && group.0 < self.next_group && !self.groups.contains_key(&group.0)
    }

    /// Replaces a group's record.
    pub(super) fn put_group(&mut self, record: GroupRecord) {
        if record.id() == META_GROUP { self.meta = Some(record) } else { self.groups.insert(record) }
    }

    /// All groups, the meta group first.
    pub fn all_groups(&self) -> impl Iterator<Item = &GroupRecord> {
        self.meta.iter().chain(self.groups.values())
    }

    /// Returns the meta group, and one representative of each set of groups with the same replica placement
    /// ([`Groups::sorts`]). This is sufficient for any check that depends only on placement.
    pub fn group_sorts(&self) -> impl Iterator<Item = &GroupRecord> {
        self.meta.iter().chain(self.groups.sorts().map(|(first, _)| first))
    }

    /// The group of this name.
    #[must_use]
    pub fn group_named(&self, name: &str) -> Option<&GroupRecord> {
        self.groups.get(self.names.get(name)?)
    }

    /// Returns whether a group is closed (private), that is, visible only to authorized clients.
    #[must_use]
    pub fn is_closed(&self, group: GroupId) -> bool {
        self.closed.binary_search(&group.0).is_ok()
    }

    /// Returns the number of replicas on `store`, excluding the meta group's.
    #[must_use]
    pub fn replicas_on(&self, store: u64) -> usize {
        self.groups.replicas_on(store)
    }
}
