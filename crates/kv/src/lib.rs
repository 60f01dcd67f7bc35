//! An etcd v3 keyspace as a replicated state machine, with its gRPC services. Plain replicated logs ([`log`]) share the
//! same storage engine.
//!
//! A [`KeyspaceMachine`] applies committed commands to an [`Engine`], the embedded database of a store. A [`Keyspace`]
//! reads the applied state concurrently. [`EtcdServices`] implement etcd's API on both, and replicate through a
//! [`consensus::Consensus`].
//!
//! ```
//! use pontoon_kv::{Command, Engine, EngineOptions};
//! use pontoon_node::state_machine::{Committed, StateMachine};
//! use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
//! use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Term};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let dir = tempfile::tempdir()?;
//! let engine = Engine::open(dir.path(), &EngineOptions::default())?;
//! let mut machine = engine.open_keyspace(GroupId(1))?;
//! let put = PutRequest { key: "a".into(), value: "b".into(), ..Default::default() };
//! let command = Some(Command::encode_put(&put));
//! machine.apply(&[Committed {
//!     index: LogIndex(1),
//!     term: Term(1),
//!     id: EntryId(7),
//!     command,
//!     wants_reply: false,
//! }])?;
//! let got = machine.keyspace().range(&RangeRequest { key: "a".into(), ..Default::default() })?;
//! assert_eq!(got.kvs[0].value, "b");
//! assert_eq!(got.header.unwrap().revision, 2);
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//! - Data, revision and applied index change in one atomic write. After a crash the state is that of some log entry,
//!   and the later entries are applied again. Applying never syncs.
//! - A transaction is validated before any part of it is applied, with the same result on every store.
//! - Reads use a snapshot of the database, so reads and writes never block each other.
//! - A read at the current revision does not touch old versions. The cost of a compaction is proportional to the writes
//!   since the previous one.
//! - Hashes do not depend on the progress of the background removal of compacted versions.
//!
//! # Modules
//! | topic | modules |
//! |---|---|
//! | gRPC services | `services` (one file per service), `keyspace` (selecting one), `check` (validation), `auth` |
//! | the order of calls and changes of access | `access` |
//! | commands and replies | `command`; `idempotency_key` and `mvcc::once` (idempotent writes) |
//! | the state machine | `mvcc`, which lists its own modules; `log` for plain logs |
//! | the storage engine | `db` (B+trees and their files); `engine` (keyspaces on top of them), which lists its modules |
//! | memory budgets and rate limits | `limits` |
//! | leases | `leases` (deadlines) |
//! | lease expiry, automatic compaction, quota alarms | `maintenance` |
//! | damaged data | `engine::damage` (repair), `salvage` (the files of a stopped store) |
//! | sizes by prefix, and key history | `inspect` |
//! | whether this cluster serves a keyspace | `ownership` |
//! | backups and etcd's files | `archive`, `etcd` |
//!
//! # Features
//! `fjall-migration` converts a data directory of format 1 (a fjall database) when [`Engine::open`] finds one. Without
//! the feature, opening such a directory fails and changes nothing.
//!
//! # Differences from etcd
//! Keys are limited to 32 KiB.

// Without the feature, the server's hooks are private and have no caller.
#![cfg_attr(not(feature = "internals"), allow(dead_code, unreachable_pub, unused_imports))]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod access;
mod accounts;
pub mod archive;
mod auth;
mod check;
mod command;
pub mod consensus;
mod engine;
mod error;
mod etcd;
mod idempotency_key;
mod inspect;
pub mod keyspace;
mod leases;
mod limits;
pub mod log;
mod maintenance;
mod mvcc;
mod nesting;
mod ownership;
#[doc(hidden)]
pub mod pending;
mod salvage;
mod services;
mod snapshot_file;

use pontoon_btree::internal as db;

/// The engine's part in finding and repairing damage, for `pontoon-cluster` and the command line. Not a stable interface.
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod repair {
    pub use crate::engine::damage::{Damage, DamagedState, ScrubCursor, ScrubPass};
    pub use crate::mvcc::lost_versions::LostVersions;
    pub use crate::salvage::{LostKeys, Salvaged, StoppedEngine, StoppedState};
}

/// Items for Pontoon's own crates. They are not offered to users, and may change in any release.
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internal {
    /// The commands of replicated logs, and the format of their backups.
    pub mod log {
        pub use crate::archive::log::{
            CONTROLLED_LOG_MAGIC, LogExport, LogRecord, LogRecordKind, has_log_magic,
        };
        pub use crate::log::internal::*;
    }

    pub use crate::access::{AccessGate, Authorization, Authorizer, barrier as access_barrier};
    pub use crate::accounts::{Account, Accounts, Item, LargeDeletion, OpenConnection, Usage, write_price};
    pub use crate::archive::gate::{FenceGate, Held};
    pub use crate::command::{RECOVERY_RAISE, recovery_raise};
    pub use crate::consensus::propose_status;
    pub use crate::db::{is_full, release_ballast};
    pub use crate::error::texts::etcd_error;
    pub use crate::ownership::{Departure, Loader, Ownership, Stage, is_consistent};
    pub use crate::services::resumable::{KeptKeys, POSITION_REPORT_ID, Resumable};
    pub use crate::services::rewind_audit::{FinishRewind, RewindAudit};

    pub use crate::services::lists::list_padding;
}

pub use check::Limits;
pub use command::{BadReply, Command, decode_reply};
pub use engine::Engine;
pub use engine::tables::{EngineOptions, table_files_max};
pub use engine::usage::KeyspaceUsage;
pub use error::{EtcdError, StoreError, outcome};
pub use etcd::{FromEtcdError, saved_from_etcd, saved_from_etcd_prefix};
pub use idempotency_key::IdempotencyKey;
pub use limits::demand::Demand;
pub use limits::responses::{ChargedStream, ResponseCharge};
pub use limits::shares::{WatcherShare, on_connection};
pub use limits::slow_watcher::StreamAbort;
pub use limits::stats::pool_usage;
pub use maintenance::autocompact::Retention;
pub use maintenance::lease_expiry::expire_leases;
pub use maintenance::task::{MaintenanceStats, run_maintenance};
pub use mvcc::apply::KeyspaceMachine;
pub use mvcc::author::ClientIdentity;
pub use mvcc::compare::StateHash;
pub use mvcc::frames::{MAGIC as SNAPSHOT_MAGIC, saved_revision};
pub use mvcc::hash::VERSION as STATE_HASH_VERSION;
pub use mvcc::state::{Keyspace, KvHash, LimitState, Limited, QuotaPermit, ReadFailure, Tenant};
pub use pontoon_btree::DiskUsage;
#[doc(inline)]
pub use pontoon_platform::internal::sharing::pool::PoolUsage;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub use pontoon_platform::internal::sharing::pool::{Permit as PoolPermit, Pool};
pub use pontoon_proto::metadata::{ENTRY_ID as ENTRY_ID_METADATA, POSITION as POSITION_METADATA};
pub use services::{
    CertificateUser, ETCD_VERSION, EtcdServices, FastPathKv, FastPathResponse, Lists, SmallCall, Streams,
};
pub use snapshot_file::{BLOCK_BYTES as SNAPSHOT_BLOCK_BYTES, SnapshotWriter};
