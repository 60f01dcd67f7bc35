//! Raft consensus for one group: sans-IO and deterministic.
//!
//! The application that embeds the core is called the *host*. The host passes events in (a message arrived, a write is
//! durable, time passed), and the core returns the I/O to perform as a [`Ready`]. The core has no clock, thread, lock
//! or socket, and its only randomness is a seeded generator, so the same calls produce the same results.
//!
//! A single-replica group in memory:
//!
//! ```
//! use pontoon_raft_core::*;
//!
//! let id = ReplicaId::from(StoreId(1));
//! let initial = InitialState::of_voters([id]);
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
//! `examples/tcp.rs` runs three replicas over plain TCP. `tests/whole_loop.rs` adds reads and snapshots.
//!
//! # The feature `serde`
//! The feature implements `Serialize` and `Deserialize` for [`Message`], [`Persist`], [`InitialState`] and the types in
//! them. Pass each outgoing message through [`Group::with_entries`] before you serialize it.
//!
//! Deserialization rejects terms and indexes that could overflow, election timeouts that are out of range, and
//! inconsistent configurations. [`Group::step`] and [`Group::new`] check the rest. The host limits the size of the
//! input and authenticates its sender. The names and the order of fields and variants are stable.
//!
//! # Guarantees
//! - A command in [`Ready::committed`] is never lost while a majority of disks retain what they acknowledged, and every
//!   replica applies the same commands in the same order.
//! - No message depends on state that is not yet durable. The core holds back terms, votes and acknowledgements until
//!   [`Group::persisted`], so the host cannot send them too early.
//! - A read index from [`Ready::reads`] is linearizable regardless of clock behaviour, unless leader leases are
//!   enabled.
//! - No message can cause a panic, an overflow, or an allocation sized by a length that the sender merely claims.
//! - A quiesced group has no deadline, so it needs no ticks.
//!
//! # Terms
//! - *Thesis*: Diego Ongaro's dissertation, "Consensus: Bridging Theory and Practice". Comments cite its sections.
//! - *Store*: one process with one data directory. It hosts at most one replica of each group.
//! - *Link*: the transport's connections to one other store.
//! - *Election timer*, or T: the group's base election timeout.
//! - *Ticket*: the sequence number of a write that the host must make durable.
//! - *Quiesced*: an idle group has stopped its heartbeats and election timers.
//! - *In doubt*: a replica may have lost the acknowledged tail of its log, and does not count towards quorums until it
//!   has recovered. The term is unrelated to prepared transactions.
//!
//! # Code map
//! - [`group`] is the public API. `check` validates incoming messages. `raft` holds the state, compares terms and
//!   dispatches to the role: `follower`, `candidate`, or `leader` and `replicate`.
//! - Each extension has a module: `pre_vote`, `read_index`, `lease`, `transfer`, `election_timer`, [`server_change`]
//!   (phased membership changes), `doubt` (recovery from a possibly lost log tail), `stand_in` (leader transfer around
//!   a partial partition), `last_command` (prerequisites) and `commands` (overwritten commands).
//! - [`command_status`] defines the statuses of a command. [`attempt`] decides when a host may retry a command with the
//!   next leader, and [`relay`] detects forwarded commands that were lost in transit.
//! - `log` tracks terms, configurations and indexes; the host stores the entries ([`LogView`]). `tracker` holds the
//!   leader's per-follower progress. `tickets` and `outbox` hold messages back until their state is durable.
//! - [`quorum`] and [`confchange`] are pure functions.
//!
//! # Non-goals
//! The core does not read entries in order to send them, keep entries after passing them to the host, or retry client
//! commands. Its safety does not depend on clocks unless leases are enabled ([`Config::lease_margin_ms`],
//! [`Group::enable_short_leases`]).

#![cfg_attr(docsrs, feature(doc_cfg))]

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
#[cfg(feature = "serde")]
mod deserialize;
mod doubt;
mod election_timer;
mod follower;
mod last_command;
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

pub use attempt::{Attempt, AttemptOutcome};
pub use command_status::CommandStatus;
pub use confchange::{ConfigurationChange, InvalidChange, MemberChange};
pub use config::{Config, InitialState};
pub use error::{
    ConfigurationError, InitError, ProposeError, ServerChangeError, StepError, TimerError, TransferError,
};
pub use group::{Group, Proposal};
pub use group_map::{GroupMap, GroupSet};
pub use last_command::LastCommand;
pub use lease::VOTE_SUPPRESSION_MS;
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
