//! The registry of stores and groups, and the commands that change it. It is deterministic and does no I/O.
//!
//! `pontoon-node` replicates it in the meta group (group 0), and re-exports this crate as `pontoon_registry`.

mod access;
mod access_changes;
mod access_progress;
mod backup_keys;
mod batch;
mod commands;
mod control;
mod copysets;
mod credential_changes;
mod credentials;
mod erasures;
mod former_names;
mod group_record;
mod groups;
mod limits;
mod mirrored_operators;
mod move_record;
mod moves;
mod name_floor_changes;
mod name_floors;
mod online_recovery;
mod operator_changes;
mod operators;
mod pages;
mod permits;
mod planner;
mod quorum;
mod records;
mod recovery_records;
mod registry;
mod removed_access;
mod replicas;
mod replication;
mod restore_changes;
mod restores;
mod retired;
mod settings;
mod site_changes;
mod sites;
mod state_types;
mod stores;
mod tenant_changes;
mod tenant_hosts;
mod tenants;
mod version;
mod voter_count;
mod waits;
mod wire;

pub use commands::{MetaCommand, MetaReply, meta_command};
pub use control::{ControlCommand, Permit};
pub use credential_changes::KEYSPACE_CERTIFICATES_MAX;
pub use credentials::{CertificateRecord, Credentials, JoinTokenRecord, PutCertificates, UseJoinToken};
pub use group_record::{
    GroupKind, GroupRecord, REPLICAS_DEFAULT, REPLICAS_MAX, ReplicaRecord, ReplicaState, Retirement,
    VOTERS_MAX, check_replica_limit,
};
pub use groups::{Alike, GroupChange, Groups};
pub use limits::{check_limits, kept_limits, numeric_limits};
pub use move_record::{MoveOutcome, MovePriority, MoveRecord};
pub use operators::{OperatorRecord, OperatorRole, Operators, TokenRecord, check_operator_name};
pub use pages::Pages;
pub use planner::{Observed, movable_replicas, plan, plan_rebuilding};
pub use quorum::{RemovalRefused, may_go};
pub use records::{
    RECOVERIES_MAX, RecoveredGroup, RecoveryRecord, Registry, RemovedStore, StoreRecord, StoreState,
    VOUCH_SECRET_BYTES, VouchSecret,
};
pub use registry::{MAX_NAME_BYTES, check_group_name};
pub use restores::{Promoted, Promotion, RestoreCommand, Standby};
pub use settings::{
    KeyspaceChange, canonical_host, check_definition, initial_settings, missing_settings, stored_definition,
};
pub use sites::{Site, Sites, check_zone};
pub use version::ClusterVersion;

/// Items that only Pontoon's own crates use. They are not offered to users, and may change in any release.
pub mod internal {
    pub use super::access::{AccessChanges, PendingChange, Unreported};
    pub use super::access_changes::AccessCommand;
    pub use super::batch::Batch;
    pub use super::control::{BackupKeys, Build, Erasure, Versions};
    pub use super::erasures::is_settled;
    pub use super::former_names::SERVICE_NAMES;
    pub use super::name_floors::{NameFloor, NamePosition, RecordPositions};
    pub use super::online_recovery::RecoveryCommand;
    pub use super::recovery_records::{Decision, OnlineRecovery};
    pub use super::removed_access::Removal;
    pub use super::state_types::StateTypeCommand;
    pub use super::tenants::{Tenants, is_saved_shard, parent_name};
    pub use super::waits::Wait;
}

use pontoon_raft_core::types::GroupId;

/// The meta group.
pub const META_GROUP: GroupId = GroupId(0);
/// The group of the keyspace named `default`, which always exists.
pub const DEFAULT_GROUP: GroupId = GroupId(1);
/// The name of the keyspace that holds the audit log.
pub const AUDIT_NAME: &str = "pontoon-audit";
/// The name of the keyspace that always exists.
pub const DEFAULT_NAME: &str = "default";
