//! The multi-Raft runtime: runs many replicated state machines in one process, over one log and one transport.
//!
//! The API has two levels:
//! - [`Store`] owns a data directory and a peer listener, and has safe defaults. With [`MemoryState`] it also stores
//!   and transfers snapshots. Start here.
//! - [`Node`] is the runtime alone, for an application that opens the log and serves the transport itself;
//!   `examples/counter.rs` shows how.
//!
//! Both accept any [`StateMachine`]. The crates that appear in the API are re-exported.
//!
//! ```no_run
//! use pontoon_node::{GroupId, MemoryState, Store, StoreId};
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
//! let store = Store::builder(StoreId(1), "data/1", members).start().await?;
//! let counter = store.replicate::<Counter>(GroupId(1)).await?;
//! counter.propose("increment").await?;
//! assert!(counter.read(|counter| counter.0).await? >= 1);
//! store.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//! `tls` (default) enables mutual TLS between stores.
//!
//! # Terms
//! - A *shard* is a task that runs the event loop for a subset of the groups. A *round* is one iteration of that loop.
//! - An *apply worker* is a thread that owns the state machines of a subset of the groups.
//! - The *host* is the application that embeds the node.
//! - A *quiesced* group is idle and has stopped its timers. A *dormant* replica has not been opened since the start.
//! - A replica is *in doubt* if a crash may have cost its log a record that it had acknowledged.
//!
//! # The path of a command
//! 1. [`Node::propose`] reserves space in the store's proposal budget, or rejects the command. It generates an entry
//!    id, registers the caller as its waiter, and notifies the group's shard.
//! 2. The shard looks up the leader (`routing.rs`). If that is on another store, the shard forwards (*relays*) the
//!    command together with the leader's term, and the caller keeps waiting on this store. Without a leader, the shard
//!    retries every 50 ms, and as soon as one is elected.
//! 3. The leader's store proposes only commands that carry its current term. It rejects others with `NotLeader`, and
//!    all with `Overloaded` while the group has 64 MiB of uncommitted entries. Flow control admits a regular command
//!    when a quorum's stores have tokens, and an elastic one when the stores of all live followers do. Until then the
//!    command waits in its group, and waiting groups are served round-robin (`line.rs`).
//! 4. The core appends the command to its in-memory log. `Group::ready` returns what to write, send and apply.
//! 5. At the end of the round, the shard combines the writes of all its groups into one batch (`round.rs`).
//!    `LogStore::submit` makes the entries readable and returns, and the shard then sends the messages. Followers
//!    thus receive the entries while the leader is still writing them (Raft thesis 10.2.1).
//! 6. A follower's core holds back its acknowledgement until the write is durable.
//! 7. An entry of the current term commits once a majority of each configuration has it. Followers learn the commit
//!    index from the next append or heartbeat.
//! 8. The shard sends the committed index range to the group's apply worker, which reads the entries and calls
//!    [`StateMachine::apply`].
//! 9. Every store applies every entry. The store that has a waiter for the entry's id returns the reply, even if the
//!    leader has changed meanwhile.

mod activity;
mod apply;
mod beats;
mod budget;
mod catch_up;
mod clock;
pub mod config;
mod crash_points;
mod deprecated;
mod digest;
mod dormant;
mod doubts;
pub mod error;
mod failure;
mod features;
mod flow;
mod group_host;
mod hand_over;
mod hosting;
mod inbound;
mod injected;
mod introduction;
mod lags;
mod leases;
mod line;
pub mod lineage;
mod link_timers;
mod lost_state;
mod membership;
pub mod meta;
mod node;
mod outgoing;
mod proposals;
mod readers;
pub mod recovery;
mod regain;
mod retention;
mod round;
mod routing;
mod shard;
mod shared;
mod starting;
pub mod state_machine;
pub mod status;
mod store;
mod store_news;
mod timers;
mod times;
mod tokens;
mod vitals;
mod waking;
mod work_class;

pub use activity::ChangedGroups;
pub use config::NodeConfig;
pub use crash_points::{CrashPoint, DriverStep, UnknownCrashPoint};
pub use digest::LogDigest;
pub use dormant::Need;
pub use error::{
    ChangeMembersError, ControlError, OpenGroupError, ProposeError, ReadError, StartError, StopReason,
};
pub use failure::{FailureTest, Failures, FailuresForbidden, Injection, UnknownFailureTest};
pub use features::Lacking;
pub use flow::FlowView;
pub use lags::Lag;
pub use lineage::{create_joining_lineage, create_lineage};
pub use node::{Load, Node, Opening};
pub use state_machine::{Committed, MachineError, SnapshotReader, SnapshotSink, StateMachine};
pub use status::GroupStatus;
pub use store::{COMMAND_BYTES_MAX, CommandError, MemoryState, Replica, Store, StoreBuilder, StoreError};
pub use work_class::with_class;

// Types and crates that appear in this crate's API, so that an application needs no other Pontoon dependency.
pub use bytes::Bytes;
pub use pontoon_flow as flow_control;
pub use pontoon_measure as measure;
pub use pontoon_raft_core as raft_core;
pub use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, ReplicaId, StoreId, Term};
pub use pontoon_storage as storage;
pub use pontoon_storage::LogStore;
#[cfg(feature = "tls")]
pub use pontoon_tls as tls;
pub use pontoon_transport as transport;
pub use pontoon_transport::TransportConfig;
