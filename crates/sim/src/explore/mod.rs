//! The *explorer*: a bounded model checker that searches every schedule of a small group running the *real* core.
//!
//! A [`Model`] bounds a group (replicas, terms, entries, crashes, …). [`explore`] tries every interleaving of message
//! deliveries, timeouts, disk syncs, client requests and crashes, and checks all invariants of
//! [`crate::raft::invariants`] in each state. A state is a set of cloned `Group`s with their disks, so there is no
//! separate specification that could diverge from the code.
//!
//! | event | how it is modelled |
//! |---|---|
//! | message delay or reordering | the network is a multiset, and any message may be delivered next |
//! | message loss | the message is never delivered; nothing forces a delivery |
//! | message duplication | the message is delivered and also kept, up to the model's bound |
//! | timeout or fast clock | each replica has its own clock and may time out at any point |
//! | slow disk | each sync is a separate step; syncs happen in order, at any point |
//! | power failure | the replica restarts at once from its synced state; downtime is the same as getting no steps |
//! | loss of a synced record | the last batch is rolled back, and the replica restarts with `InitialState::doubt` |
//! | client and operator requests | propose, read, change members, compact and transfer, within the model's bounds |
//!
//! # States
//! A state is identified by a 64-bit digest of the replicas ([`digest`](self)), their disks and state machines, and the
//! invariants' history, together with the network as a multiset and the remaining bounds. The history (the leader of
//! each term, all committed entries, all votes) is included so that two pasts that an invariant can distinguish are two
//! states. Among ten million states, the probability of a digest collision is about 3 in a million; a collision leaves
//! one of the two states unexplored.
//!
//! Clocks and random timeouts are abstracted. A timestamp counts as "now", "within a heartbeat interval", "within an
//! election timeout" or "older", and a deadline as due or not due. One state represents all that differ only within
//! these classes. There are no false counterexamples, because every state is reached by real calls.
//!
//! # Reductions
//! - A delivery that only removes the message from the network is skipped, because every state reachable after it is
//!   also reachable without it.
//! - Symmetry: if the model treats all replicas alike, the first timeout is always at the first replica.
//! - Identical messages yield one delivery step per state.
//! - Subsumption: a state is skipped if a visited state has the same replicas, a superset of its messages and at least
//!   its remaining bounds (`seen.rs`). This is sound because no delivery and no event is mandatory.
//! - Last-contact timestamps are omitted if the model cannot depend on them (no check-quorum, heartbeats, pauses,
//!   transfers or membership changes).
//! - Most models drop responses from terms older than the receiver's durable term ([`Model::forget_stale`]).

mod digest;
mod model;
mod models;
mod replica;
mod search;
mod seen;
mod world;

pub use model::{Bounds, Model, Sync};
pub use models::{MODELS, exhaustible, model};
pub use search::{Counterexample, Limits, Order, Report, explore};
pub use world::{Action, DigesterPool, World};
