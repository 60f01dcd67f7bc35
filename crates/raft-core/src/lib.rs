//! Raft consensus for one group: sans-IO and deterministic.
//!
//! The core decides, the host acts. The host tells it what happened (a message came, a write is durable, time passed);
//! the core says what to do ([`Ready`]). There is no clock, thread, lock or socket in here, and no randomness but a
//! seeded generator: the same calls give the same answers.
//!
//! One replica in memory, which is a group of its own:
//!
//! ```
//! use pontoon_raft_core::*;
//!
//! let id = ReplicaId { store: StoreId(1), number: 1 };
//! let snapshot = SnapshotMeta { configuration: Configuration::of_voters([id]), ..SnapshotMeta::default() };
//! let initial = InitialState { snapshot, ..InitialState::default() };
//! let log = MemLog::default();
//! let mut group = Group::new(Config { id, ..Config::default() }, initial, log.clone(), 0)?;
//!
//! let (mut now, mut executed) = (0, Vec::new());
//! while executed.is_empty() {
//!     // One thing that happened: time passed, or a client wants something.
//!     if !group.is_leader() {
//!         group.tick(now);
//!     } else {
//!         group.propose(now, [Proposal::new(EntryId(7), "set x to 1")])?;
//!     }
//!     // Then everything that follows from it.
//!     while group.has_ready() {
//!         let ready = group.ready();
//!         if let Some(persist) = ready.persist {
//!             log.write(&persist); // A real host goes on, and says later that it is durable.
//!             group.persisted(now, persist.ticket);
//!         }
//!         // `ready.messages` would go to the other replicas, which `step` them.
//!         if let Some(range) = ready.committed {
//!             let entries = log.entries(range.clone(), u64::MAX)?;
//!             executed.extend(entries.iter().filter(|e| matches!(e.payload, Payload::Command(_))).map(|e| e.id));
//!             group.applied(range.end.prev());
//!         }
//!     }
//!     now += 100;
//! }
//! assert_eq!(executed, [EntryId(7)]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! `tests/whole_loop.rs` has three replicas, with elections, reads and snapshots.
//!
//! # What it promises
//! - A command that [`Ready::committed`] names is never lost while a majority of disks keeps what it acknowledged, and
//!   every replica executes the same commands in the same order.
//! - No message claims what is not durable: terms, votes and acknowledgements wait in the core until
//!   [`Group::persisted`]. The host cannot send them too early, because it does not get them.
//! - A read index from [`Ready::reads`] is linearizable, whatever clocks do.
//! - Nothing in a message can panic, overflow, or make memory grow with a claimed length.
//! - A group with nothing to do has no deadline.
//!
//! # Code map
//! [`group`] is the handle. `raft` holds the state, compares terms and hands over to a role: `follower`, `candidate`,
//! `leader` (on its own) and `replicate` (with its followers). `check` is what is refused before. One extension each: `pre_vote`, `read_index`, `lease`,
//! `transfer`, `election_timer`, [`server_change`] (adding and removing servers in phases), `doubt` (replicas that may have lost
//! their last record), `commands` (prerequisites, overwritten commands). [`command_status`] is how a command stands. [`attempt`]
//! is the rule by which a host hands a command on from leader to leader, [`relay`] how it finds out what was lost on the way there. `log` knows terms, configurations and how far things are; the
//! entries are the host's ([`LogView`]). `tracker` is what a leader knows of each follower. `tickets` and `outbox` hold
//! back what is not durable. [`quorum`] and [`confchange`] are pure.
//!
//! # What it does not do
//! It reads no entries to send them, keeps none after handing them out, retries no client's command, and trusts no
//! clock unless it is told to ([`Config::lease_margin_ms`], [`Group::promise_briefly`]).

pub mod attempt;
pub mod command_status;
pub mod confchange;
pub mod config;
pub mod error;
pub mod group;
pub mod group_map;
pub mod log_view;
pub mod mem_log;
pub mod message;
pub mod quorum;
pub mod ready;
pub mod relay;
pub mod server_change;
pub mod status;
pub mod types;

mod candidate;
mod check;
mod commands;
mod doubt;
mod election_timer;
mod follower;
mod leader;
mod lease;
mod log;
mod outbox;
mod pcg;
mod pre_vote;
mod raft;
mod read_index;
mod replicate;
mod stand_in;
mod tickets;
mod tracker;
mod transfer;

pub use attempt::{Attempt, Heard};
pub use command_status::CommandStatus;
pub use confchange::{ConfigurationChange, InvalidChange, MemberChange};
pub use config::{Config, InitialState};
pub use error::{
    ConfigurationError, InitError, ProposeError, ServerChangeError, StepError, TimerError, TransferError,
};
pub use group::{Group, Proposal};
pub use group_map::{GroupMap, GroupSet};
pub use lease::BRIEF_PROMISE_MS;
pub use log_view::{LogReadError, LogView};
pub use mem_log::MemLog;
pub use message::{AppendEntries, AppendReply, Body, Entries, Heartbeat, Message, VoteRequest};
pub use ready::{Dropped, Persist, ReadOutcome, Ready, StateChange};
pub use server_change::{ServerChangeDone, ServerChangeOutcome, ServerPhase};
pub use status::{FollowerState, FollowerStatus, Status};
pub use types::{
    Configuration, DoubtId, Entry, EntryId, GroupId, HardState, LogIndex, Payload, ReplicaId, Role,
    SnapshotMeta, StoreId, Term, Ticket,
};
