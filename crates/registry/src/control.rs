//! The registry's records of upgrades and maintenance, and the commands that change them. `version.rs`, `permits.rs`,
//! `backup_keys.rs` and `erasures.rs` have the rules.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_proto::v1::ErasurePlace;
use prost::Message as _;

use super::recovery_records::OnlineRecovery;

/// The cluster version and the maintenance permits. Release 0.2.0 skips these records when it reads a checkpoint.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Control {
    /// The minor number of the finalized [`ClusterVersion`](super::ClusterVersion); 0 before the first finalization.
    #[prost(uint32, tag = "1")]
    pub(super) version: u32,
    /// Whether no store has ever run a release before 0.3. Such a release clears the flag by not writing it.
    #[prost(bool, tag = "2")]
    pub(super) is_new: bool,
    /// The last recovery from quorum loss in the running cluster.
    #[prost(message, optional, boxed, tag = "20")]
    pub(super) recovery: Option<Box<OnlineRecovery>>,
    /// The permits by store id.
    #[prost(btree_map = "fixed64, message", tag = "3")]
    pub(super) permits: BTreeMap<u64, Permit>,
    /// The minor number of the release that created the cluster, or 0 once a store has run an earlier one. Releases before
    /// 0.4 clear it by not writing it.
    #[prost(uint32, tag = "4")]
    pub(super) only_release: u32,
    /// The versions of a managed cluster's state types.
    #[prost(message, optional, tag = "16")]
    pub(super) state_types: Option<StateTypeVersions>,
    /// The keys of the continuous backup.
    #[prost(message, optional, tag = "250")]
    pub(super) backup_keys: Option<BackupKeys>,
    /// The erasures, by the id of their keyspace or log.
    #[prost(btree_map = "uint64, message", tag = "251")]
    pub(super) erasures: BTreeMap<u64, Erasure>,
}

/// A request to erase a keyspace with its shards, or a log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Erasure {
    /// The id of the keyspace or log.
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// Its name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Whether it is a log.
    #[prost(bool, tag = "3")]
    pub is_log: bool,
    /// The names of its shards, by id.
    #[prost(btree_map = "uint64, string", tag = "4")]
    pub shards: BTreeMap<u64, String>,
    /// Whether the registry or the backup still knew that the id had this name.
    #[prost(bool, tag = "5")]
    pub is_identified: bool,
    /// The time of the first request, in milliseconds since 1970.
    #[prost(uint64, tag = "6")]
    pub requested_ms: u64,
    /// The time of the latest request. It grows with every request, and so identifies it.
    #[prost(uint64, tag = "7")]
    pub repeated_ms: u64,
    /// The state of the continuous backup and the standby; empty if the cluster has no backup.
    #[prost(message, repeated, tag = "8")]
    pub backup: Vec<ErasurePlace>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ErasureReport {
    #[prost(uint64, tag = "1")]
    pub(super) group: u64,
    #[prost(uint64, tag = "2")]
    pub(super) repeated_ms: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) backup: Vec<ErasurePlace>,
}

/// The ids of the keys of the continuous backup.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BackupKeys {
    /// The key that encrypts new objects; empty if they are not encrypted.
    #[prost(string, tag = "1")]
    pub current: String,
    /// The keys that were current before, oldest first.
    #[prost(string, repeated, tag = "2")]
    pub retired: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct BackupKeyChange {
    #[prost(string, tag = "1")]
    pub(super) replaced: String,
    #[prost(string, tag = "2")]
    pub(super) key: String,
}

/// A version for each state type.
pub type Versions = BTreeMap<String, u32>;

/// The records of `state_types.rs`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct StateTypeVersions {
    /// The finalized versions, which only grow.
    #[prost(btree_map = "string, uint32", tag = "1")]
    pub(super) finalized: Versions,
    /// The latest announcement of each store.
    #[prost(btree_map = "fixed64, message", tag = "2")]
    pub(super) builds: BTreeMap<u64, Build>,
}

/// The state types of the application's build that one process of a store runs.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Build {
    /// The id of the store.
    #[prost(fixed64, tag = "1")]
    pub store: u64,
    /// The store's start counter.
    #[prost(uint64, tag = "2")]
    pub start: u64,
    /// The highest versions that the build supports.
    #[prost(btree_map = "string, uint32", tag = "3")]
    pub versions: Versions,
}

/// The permission to stop one store once.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Permit {
    /// A random id. A renewal gets a new one.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The name that the caller gave itself.
    #[prost(string, tag = "2")]
    pub holder: String,
    /// The permit's lifetime.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
    /// The time of the grant, in milliseconds since 1970. It is only displayed.
    #[prost(uint64, tag = "4")]
    pub granted_ms: u64,
    /// The store's start counter at the time of the grant.
    #[prost(uint64, tag = "5")]
    pub start: u64,
}

/// A command that changes the cluster version, the maintenance permits, the backup's key or an erasure. Each is safe to retry.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ControlCommand {
    /// The tags continue those of [`MetaCommand`](super::MetaCommand), which shares the log.
    #[prost(oneof = "Step", tags = "100, 101, 102, 250, 251, 252")]
    pub(super) step: Option<Step>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Step {
    /// Raises the cluster version to this minor number.
    #[prost(uint32, tag = "100")]
    Finalize(u32),
    #[prost(message, tag = "101")]
    Grant(Grant),
    /// Ends the permit with this id.
    #[prost(fixed64, tag = "102")]
    Release(u64),
    #[prost(message, tag = "250")]
    ChangeBackupKey(BackupKeyChange),
    #[prost(message, tag = "251")]
    Erase(Erasure),
    #[prost(message, tag = "252")]
    ReportErasure(ErasureReport),
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Grant {
    #[prost(fixed64, tag = "1")]
    pub(super) store: u64,
    #[prost(message, required, tag = "2")]
    pub(super) permit: Permit,
    /// The ids of the permits that the decision took into account.
    #[prost(fixed64, repeated, tag = "3")]
    pub(super) considered: Vec<u64>,
}

impl ControlCommand {
    /// Encodes the command for the log.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}
