//! The multi-Raft runtime: runs many replicated state machines in one process, over one log and one transport.
//!
//! ```no_run
//! use pontoon_node::{MemoryState, Store, StoreId};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl MemoryState for Counter {
//!     fn apply(&mut self, _command: &[u8]) -> Vec<u8> {
//!         self.0 += 1;
//!         self.0.to_string().into()
//!     }
//!     fn snapshot(&self) -> Vec<u8> {
//!         self.0.to_le_bytes().into()
//!     }
//!     fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
//!         Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
//!     }
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! // Stores 2 and 3 run the same code with their own id and directory.
//! let members = [1, 2, 3].map(|id| (StoreId(id), format!("127.0.0.1:710{id}")));
//! let store = Store::builder(StoreId(1), "data/1", members).manage::<Counter>().start().await?;
//! let counter = store.create_group("visits", 3).await?;
//! let count = counter.propose("increment").await?;
//! store.add_store(StoreId(4), "127.0.0.1:7104").await?;
//! store.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! | to | use |
//! |---|---|
//! | start a store, and change the cluster's stores and groups | [`Store`], [`StoreBuilder`] |
//! | write and read a group, from any store | [`GroupHandle`] |
//! | define state in memory | [`MemoryState`], or `TypedState` with serde |
//! | define state on disk | [`StateMachine`], and `TypedCommands` with serde |
//! | keep bulk commands from delaying others | [`with_class`] |
//! | run several types of state in one cluster | [`StateType`], [`StoreBuilder::manage_groups`] |
//! | change the types of commands and state | [`MemoryState::VERSION`], [`Store::finalize_upgrade`] |
//! | back up and restore a group, or recover from quorum loss | [`Store::export_group`], [`Store::import_group`], [`Recovery`] |
//! | follow leaders, members and failures | [`Store::watch`], [`Store::failed`] |
//! | place replicas yourself | [`Store::replicate`], [`Replica`], [`Node`] |
//!
//! # Features
//! - `tls` (default): mutual TLS between stores.
//! - `serde`: `TypedState`, `TypedCommands` and `TypedHandle`.
//! - `prometheus`: `Store::register_metrics`.

// Without the feature, the server's hooks are private and have no caller.
#![cfg_attr(not(feature = "internals"), allow(dead_code, unreachable_pub, unused_imports))]
#![cfg_attr(docsrs, feature(doc_cfg))]

// Internals, for contributors.
//
// # Terms
// - A *shard* is a task that runs the event loop for a subset of the groups. A *round* is one iteration of that loop.
// - An *apply worker* is a thread that owns the state machines of a subset of the groups.
// - The *host* is the application that embeds the node.
// - A *quiesced* group is idle and has stopped its timers. A *dormant* replica has not been opened since the start.
// - A replica is *in doubt* if a crash may have cost its log a record that it had acknowledged.
//
// # Modules
// | topic | modules |
// |---|---|
// | the API | `store` (high level), `node` (low level), `state_machine`, `config`, `status`, `error` |
// | the event loop | `shard`; `group_host` and `shared` (the state of one group); `clock` |
// | requests and their results | `requests`, `flow` (flow control), `apply` |
// | other stores | `peers`, `lineage` (fencing of wiped or copied directories), `meta` (the registry), `mover` (membership changes) |
// | leadership, compaction, lazy loading | `elections`, `retention`, `dormant` |
// | opening, destroying and erasing replicas | `reconcile`, `purge` |
// | failures | `repair`, `recovery` (from quorum loss), `failure` (injection for tests) |
// | metrics and logging | `monitoring` |
//
// # The path of a command
// 1. `Node::propose` reserves space in the store's proposal budget, or rejects the command. It generates an entry
//    id, registers the caller as its waiter, and notifies the group's shard.
// 2. The shard looks up the leader (`shard/routing.rs`). If that is on another store, the shard forwards (*relays*) the
//    command together with the leader's term, and the caller keeps waiting on this store. Without a leader, the shard
//    retries every 50 ms, and as soon as one is elected.
// 3. The leader's store proposes only commands that carry its current term. It rejects others with `NotLeader`, and
//    all with `Overloaded` while the group has 64 MiB of uncommitted entries. Flow control admits a regular command
//    when a quorum's stores have tokens, and an elastic one when the stores of all live followers do. Until then the
//    command waits in its group, and waiting groups are served round-robin (`flow/wait_queue.rs`).
// 4. The core appends the command to its in-memory log. `Group::ready` returns what to write, send and apply.
// 5. At the end of the round, the shard combines the writes of all its groups into one batch (`shard/round.rs`).
//    `LogStore::submit` makes the entries readable and returns, and the shard then sends the messages. Followers
//    thus receive the entries while the leader is still writing them (Raft thesis 10.2.1).
// 6. A follower's core holds back its acknowledgement until the write is durable.
// 7. An entry of the current term commits once a majority of each configuration has it. Followers learn the commit
//    index from the next append or heartbeat.
// 8. The shard sends the committed index range to the group's apply worker, which reads the entries and calls
//    `StateMachine::apply`. The shard applies a few small entries itself, if that cannot block (`apply/in_place.rs`).
// 9. Every store applies every entry. The store that has a waiter for the entry's id returns the reply, even if the
//    leader has changed meanwhile.

mod apply;
mod clock;
mod config;
mod dormant;
mod elections;
mod error;
mod failure;
mod flow;
mod group_host;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internal;
pub mod lineage;
mod meta;
mod monitoring;
mod mover;
mod node;
mod peers;
mod purge;
mod reconcile;
mod recovery;
mod repair;
mod requests;
mod retention;
mod shard;
mod shared;
pub mod state_machine;
mod status;
mod store;
mod unknown_command;

#[doc(inline)]
pub use config::NodeConfig;
#[doc(inline)]
pub use error::{
    ChangeMembersError, ControlError, OpenGroupError, ProposeError, ProposeIfError, ReadError,
    ReplicaProblem, StartError, StopReason,
};
pub use lineage::create_lineage;
pub use node::Node;
pub use requests::work_class::with_class;
pub use state_machine::{Committed, MachineError, SnapshotReader, SnapshotSink, StateMachine};
#[doc(inline)]
pub use status::GroupStatus;
pub use store::{
    COMMAND_BYTES_MAX, ClusterError, CommandError, GroupHandle, MemoryState, RecoveredGroup, Recovery,
    Replica, ReplicaStatus, RequestId, StateType, Store, StoreBuilder, StoreError, StoreStatus,
};
#[cfg(feature = "serde")]
pub use store::{TypedCommands, TypedHandle, TypedState};

// Items for Pontoon's server. They stay supported, but an application does not need them.

// Types and crates that appear in this crate's API, so that an application needs no other Pontoon dependency.
pub use bytes::Bytes;
pub use pontoon_flow as flow_control;
pub use pontoon_flow::Class;
pub use pontoon_measure as measure;
pub use pontoon_raft_core as raft_core;
pub use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, ReplicaId, StoreId, Term};
pub use pontoon_storage as storage;
pub use pontoon_storage::LogStore;
#[cfg(feature = "tls")]
pub use pontoon_tls as tls;
pub use pontoon_transport as transport;
pub use pontoon_transport::TransportConfig;
#[cfg(feature = "prometheus")]
pub use prometheus_client;
