//! The registry's records of a group and its replicas.

use pontoon_proto::v1::{KeyspaceLimits, KeyspaceSettings};
use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};

use super::move_record::MoveRecord;

/// The kind of state that a group replicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum GroupKind {
    /// The registry itself: the cluster's metadata.
    Meta = 0,
    /// An etcd keyspace.
    Kv = 1,
    /// A plain log.
    Log = 2,
}

impl std::fmt::Display for GroupKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Meta => "meta",
            Self::Kv => "kv",
            Self::Log => "log",
        })
    }
}

/// The registry's record of a replica.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReplicaRecord {
    /// The store that hosts the replica.
    #[prost(fixed64, tag = "1")]
    pub store: u64,
    /// The replica's number, never reused within the group.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// The replica's desired state. The group's own Raft log holds the actual configuration.
    #[prost(enumeration = "ReplicaState", tag = "3")]
    pub state: i32,
    /// The store whose replica is removed once this one is a voter; 0 if this one replaces none, or if the
    /// placement planner chooses.
    #[prost(fixed64, tag = "4")]
    pub replaces: u64,
}

/// A replica's desired role, and whether the replica has reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum ReplicaState {
    /// A voter.
    Voter = 0,
    /// The replica is being added to its group as a voter.
    Joining = 1,
    /// The replica is being removed from its group.
    Removing = 2,
    /// A learner that stays a learner.
    Learner = 3,
    /// Being added as a permanent learner, or demoted to one.
    JoiningLearner = 4,
}

impl ReplicaRecord {
    /// Creates the record of a replica that replaces no other replica.
    #[must_use]
    pub fn new(store: u64, number: u64, state: ReplicaState) -> Self {
        Self { store, number, state: state as i32, replaces: 0 }
    }

    /// Returns the replica's store and number as a `ReplicaId`.
    #[must_use]
    pub fn id(&self) -> ReplicaId {
        ReplicaId { store: StoreId(self.store), number: self.number }
    }
}

/// The registry's record of a group.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct GroupRecord {
    /// The group's id, never reused.
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// The group's name, unique among groups that are not deleted.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The kind of state that the group replicates.
    #[prost(enumeration = "GroupKind", tag = "3")]
    pub kind: i32,
    /// The initial voters; never changed. They bootstrap with this configuration, while later replicas start with an empty one.
    #[prost(message, repeated, tag = "4")]
    pub founders: Vec<ReplicaRecord>,
    /// The target number of voters; 0 means one on each store, up to a bound ([`GroupRecord::voters_wished`]).
    #[prost(uint32, tag = "5")]
    pub wished: u32,
    /// The group's replicas, sorted by store.
    #[prost(message, repeated, tag = "6")]
    pub replicas: Vec<ReplicaRecord>,
    /// The number that the group's next replica gets; 0 in records written by a release without membership
    /// changes.
    #[prost(uint64, tag = "7")]
    pub next_number: u64,
    /// Incremented on each change to `replicas`. A planned step carries the version that it was planned against.
    #[prost(uint64, tag = "8")]
    pub version: u64,
    /// Set if the group is soft-deleted: it keeps its replicas but serves no requests, and another group may take its name.
    #[prost(message, optional, tag = "9")]
    pub retired: Option<Retirement>,
    /// The group's own limits, where they differ from the defaults.
    #[prost(message, optional, tag = "10")]
    pub limits: Option<KeyspaceLimits>,
    /// The keyspace's leader zone, host name aliases and compaction retention. `None` if all are the
    /// defaults.
    #[prost(message, optional, boxed, tag = "11")]
    pub settings: Option<Box<KeyspaceSettings>>,
    /// The running and the latest moves, and the requested ones that the balancer must not undo.
    #[prost(message, repeated, tag = "200")]
    pub moves: Vec<MoveRecord>,
}

/// The period during which a soft-deleted group can be undeleted, by the clocks of the stores that received
/// the deletion requests.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Retirement {
    /// The time of the deletion, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub at_ms: u64,
    /// The time from which the group is deleted permanently, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub until_ms: u64,
}

/// The most voters of a group that is placed on every store. More voters would cost each write more acknowledgements for no
/// benefit.
pub const VOTERS_MAX: usize = 7;

/// The replica count of a keyspace or log that is created without one.
pub const REPLICAS_DEFAULT: u32 = 3;
/// The highest replica count that a request may give a keyspace or log. The registry's commands do not check it, because old logs
/// may have higher counts.
pub const REPLICAS_MAX: u32 = 9;

/// Checks a requested replica count against [`REPLICAS_MAX`].
///
/// # Errors
/// The count is too high.
pub fn check_replica_limit(replicas: u32) -> Result<(), String> {
    if replicas > REPLICAS_MAX {
        return Err(format!("{replicas} replicas are too many; ask for 1 to {REPLICAS_MAX}"));
    }
    Ok(())
}

impl GroupRecord {
    /// Creates a record with an initial voter on each of `stores`.
    #[must_use]
    pub fn found(group: GroupId, name: &str, kind: GroupKind, stores: &[u64], wished: u32) -> Self {
        let founders: Vec<_> =
            stores.iter().map(|&store| ReplicaRecord::new(store, 1, ReplicaState::Voter)).collect();
        Self {
            group: group.0,
            name: name.to_owned(),
            kind: kind as i32,
            replicas: founders.clone(),
            founders,
            wished,
            next_number: 2,
            version: 0,
            retired: None,
            limits: None,
            settings: None,
            moves: Vec::new(),
        }
    }

    /// The preferred zone for the group's leader.
    #[must_use]
    pub fn leader_zone(&self) -> Option<&str> {
        self.settings.as_deref().map(|settings| settings.leader_zone.as_str()).filter(|zone| !zone.is_empty())
    }

    /// The host names that select this keyspace.
    #[must_use]
    pub fn aliases(&self) -> &[String] {
        self.settings.as_deref().map_or(&[], |settings| &settings.aliases)
    }

    /// Returns the group's id as a `GroupId`.
    #[must_use]
    pub fn id(&self) -> GroupId {
        GroupId(self.group)
    }

    /// Returns the ids of the initial voters.
    #[must_use]
    pub fn founder_ids(&self) -> Vec<ReplicaId> {
        self.founders.iter().map(ReplicaRecord::id).collect()
    }

    /// Returns the group's replica on `store`.
    #[must_use]
    pub fn on(&self, store: u64) -> Option<&ReplicaRecord> {
        self.replicas.iter().find(|r| r.store == store)
    }

    /// Returns the replicas that are voters, sorted by store.
    pub fn voters(&self) -> impl Iterator<Item = &ReplicaRecord> {
        self.replicas.iter().filter(|r| r.state() == ReplicaState::Voter)
    }

    /// Returns the target number of voters if `stores` stores can host a replica.
    #[must_use]
    pub fn voters_wished(&self, stores: usize) -> usize {
        let wished = if self.wished == 0 { VOTERS_MAX } else { self.wished as usize };
        wished.min(stores)
    }

    /// Returns whether `replica` was removed from the group. A replica whose number has not been assigned yet is newer than this
    /// record, and does not count as removed.
    #[must_use]
    pub fn has_removed(&self, replica: ReplicaId) -> bool {
        replica.number < self.next_number && self.replicas.iter().all(|r| r.id() != replica)
    }
}
