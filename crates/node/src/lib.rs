//! The multi-Raft runtime: shards, group lifecycle, proposals, group commit, apply and snapshots.
//!
//! A counter on one store; `examples/counter.rs` has three.
//!
//! ```
//! use bytes::Bytes;
//! use pontoon_node::state_machine::{Committed, MachineError, StateMachine};
//! # use pontoon_node::state_machine::{SnapshotReader, SnapshotSink};
//! use pontoon_node::{Node, NodeConfig};
//! use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, StoreId};
//! use pontoon_storage::{LogStore, Options};
//! use pontoon_transport::TransportConfig;
//!
//! /// The sum, and the entry that it includes.
//! struct Counter(usize, LogIndex);
//!
//! impl StateMachine for Counter {
//!     fn applied(&self) -> LogIndex { self.1 }
//!     fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
//!         Ok(batch.iter().map(|entry| {
//!             self.0 += entry.command.as_ref().map_or(0, Bytes::len);
//!             self.1 = entry.index;
//!             self.0.to_string().into()
//!         }).collect())
//!     }
//!     fn sync(&mut self) -> Result<LogIndex, MachineError> { Ok(LogIndex::ZERO) } // It is in memory.
//! #   fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> { Err(MachineError::new("none")) }
//! #   fn stage(&mut self, _: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> { Err(MachineError::new("none")) }
//! #   fn activate(&mut self, _: LogIndex) -> Result<(), MachineError> { Err(MachineError::new("none")) }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let (me, data) = (StoreId(1), tempfile::tempdir()?);
//! let (log, _) = LogStore::open(data.path(), Options::default())?;
//! let node = Node::start(NodeConfig::new(me), 0, log, TransportConfig::new(1, me, "n1"))?;
//! let voters = [ReplicaId { store: me, number: 1 }];
//! node.open_group(GroupId(7), &voters, Box::new(Counter(0, LogIndex::ZERO)))?;
//! assert_eq!(node.propose(GroupId(7), Bytes::from_static(b"+++")).await?, "3");
//! # node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # One command, from its caller to its answer
//! 1. [`Node::propose`] takes a place in the store's budget, or refuses. It draws an entry id, notes who waits for
//!    it, and tells the group's shard.
//! 2. The shard looks for the group's leader (`routing.rs`). If another store leads, the command is relayed there
//!    with the term in which that store was seen to lead. The caller waits here. Without a leader the shard looks
//!    again every 50 ms, and at once when a leader appears.
//! 3. The leader's store proposes only commands that name its present term. It answers the others with `NotLeader`,
//!    or with `Overloaded` while 64 MiB of the group wait for commit. Flow control decides when a command may
//!    begin: a regular one when the stores of a quorum have tokens, an elastic one when those of all live followers
//!    have. Until then it waits in its group, and groups take turns (`line.rs`).
//! 4. The core appends the command to its log in memory. `Group::ready` then says what to write, to send and to
//!    apply.
//! 5. The end of the round gathers the writes of all its groups into one batch (`round.rs`). `LogStore::submit`
//!    makes the entries readable and returns; only then the messages go out. So followers get the entries while the
//!    leader's own disk is busy (Raft thesis 10.2.1).
//! 6. A follower's core holds its acknowledgement back until its shard hears that the write is durable.
//! 7. An entry of the present term that is on a majority of each configuration is committed. Followers learn the
//!    index from the next append or heartbeat.
//! 8. The shard hands the range of indexes to the group's apply worker. It reads the entries and calls
//!    [`StateMachine::apply`](state_machine::StateMachine::apply).
//! 9. Each store applies each entry. The one where a caller waits for the entry's id answers, whoever leads by
//!    then.

mod activity;
mod apply;
mod beats;
mod budget;
mod catch_up;
mod clock;
pub mod config;
mod crash_points;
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
pub use error::{ChangeMembersError, OpenGroupError, ProposeError, ReadError, StartError, StopReason};
pub use failure::{FailureTest, Failures, FailuresForbidden, Injection, UnknownFailureTest};
pub use features::Lacking;
pub use flow::FlowView;
pub use lags::Lag;
pub use lineage::{create_joining_lineage, create_lineage};
pub use node::{Load, Node, Opening};
pub use status::GroupStatus;
pub use work_class::with_class;
