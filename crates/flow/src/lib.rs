//! End-to-end flow control for replicated logs: decides when a leader may propose a command, and how much it may send
//! to each follower. The crate is sans-I/O: it has no clock, thread, lock or socket, and uses only the types of
//! `pontoon-raft-core`.
//!
//! Without flow control, a slow follower costs the leader memory, slows the healthy followers that share its queues, or
//! is overloaded until it fails. Here it affects only itself: its backlog is an index range in the leader's log, and
//! commands are proposed at the rate of a quorum.
//!
//! ```
//! use pontoon_flow::*;
//! use pontoon_raft_core::types::{Configuration, GroupId, LogIndex, ReplicaId, StoreId, Term};
//!
//! let replica = |store| ReplicaId { store: StoreId(store), number: 1 };
//! let (me, near, far) = (replica(1), replica(2), replica(3));
//! let mut pools = Pools::new(Mode::All, Limits::default());
//! let configuration = Configuration::of_voters([me, near, far]);
//! let mut group = Controller::new(GroupId(7), Term(1), me, LogIndex(1), configuration);
//! for follower in [near, far] {
//!     group.follower(&mut pools, 0, follower, FollowerState::Replicate { next: LogIndex(1) });
//! }
//! // `far` admits nothing. 40 MiB are still replicated, at the rate of `near`.
//! for last in (1..=40).map(LogIndex) {
//!     let now = 10 * last.0;
//!     // Check that a command may be proposed, and which followers Raft may send to.
//!     assert!(matches!(group.evaluate(&mut pools, Class::Regular), Verdict::Go { .. }));
//!     let mut to = Vec::new();
//!     group.plan(&mut pools, false, |follower, credit| to.extend(credit.is_none().then_some(follower)));
//!     // Report the appended entry and the sends.
//!     group.appended(&mut pools, &[EntryCost { index: last, class: Class::Regular, bytes: 1 << 20 }]);
//!     for follower in to {
//!         group.sent(&mut pools, now, follower, last..last.next());
//!     }
//!     group.settle(&mut pools);
//!     // `near` reports admission. The host also advances the rate limit in each loop iteration.
//!     let upto = PerClass { regular: last, elastic: last };
//!     group.admitted(&mut pools, now, near, Admitted { term: Term(1), upto });
//!     pools.pass(now, 10, 20_000);
//! }
//! let left = |store| pools.views().find(|view| view.store == StoreId(store)).unwrap().send_available.regular;
//! assert_eq!(left(2), 16 << 20, "everything came back");
//! assert_eq!(left(3), 0, "sixteen entries are on their way, the others are a queue");
//! check(&pools, [&group])?;
//! # Ok::<(), Violation>(())
//! ```
//!
//! # Specification
//! *Tokens* are bytes. Each *destination store* has two token pools, shared by all groups. Evaluation tokens decide
//! whether a command may be proposed, and send tokens whether its entry may be sent.
//!
//! Work has two classes ([`Class`]). *Regular* work counts against both limits of a pool. *Elastic* work (background
//! jobs and follower catch-up) counts only against the smaller elastic limit, so it is throttled first. Tokens are
//! returned when the follower has *admitted* the entries: they are durable there, and its apply backlog is short
//! ([`LogTracker`]).
//!
//! The host works in *rounds*. In one round it evaluates a group's commands, appends them, plans, sends, and finally
//! settles the group's controller. A *stream* is the leader's state for a follower in Raft's replicate mode. Its *send
//! queue* is the range of log entries that have not been sent for lack of tokens.
//!
//! A [`Controller`] manages one group while this store leads it in one term. Each follower is in one of these states:
//!
//! ```text
//!                    replicate                probe, no queue              400 ms
//!        Away -----------------------> Open -----------------> Grace --------------------> Away
//!      no tokens held,              tokens held,           no tokens held, but counts
//!      not counted in a quorum      queue [from, next)     when deciding on forced sends
//!          ^                            |
//!          +----------------------------+  snapshot, probe with a queue, unexpected index, or removal:
//!                                          all tokens are returned
//! ```
//!
//! - **Propose** ([`Controller::evaluate`]). A regular command may be proposed when the leader and the followers that
//!   have evaluation tokens and no send queue form a quorum of each voter set. An elastic command needs tokens for
//!   every open stream whose store is not stalled ([`Pools::set_stalled`]). Waiting groups are woken one at a time, in
//!   FIFO order.
//! - **Window.** The configured limits suit a fast, distant store, and amount to many seconds of data for a slow one.
//!   So each store also has a *window* of about what it admits in half a second. The window only lowers the evaluation
//!   limit; it neither deducts nor returns tokens.
//! - **Send** ([`Controller::plan`]). A follower without a send queue gets all new entries while its store has any
//!   tokens, which may overdraw the pool by one round. Without tokens it gets nothing, and a send queue forms. Send
//!   queues are drained by grants of elastic tokens, round-robin over all groups. If the followers without a queue
//!   would not form a quorum, the leader *forces* entries to the least loaded followers despite their lack of tokens.
//!   The forced bytes in flight to one store are capped over all groups.
//! - **Rate limit** ([`Pools::pass`]). All elastic work shares one rate limit in bytes per second. It rises while
//!   regular commands keep their baseline latency, and falls as soon as they slow down. Its floor exceeds the growth
//!   rate of the send queues and increases with their size, so every queue drains in bounded time. Forced sends are
//!   exempt.
//! - **Return** ([`Controller::admitted`]). A follower's report contains a term and one index per class ([`Admitted`]).
//!   Reports are cumulative, so loss, duplication and reordering are harmless. A leader that holds tokens and receives
//!   no report requests one ([`Controller::asks`]).
//! - **Close** ([`Controller::close`]). When the term or the leadership ends, all tokens are returned at once.
//! - **Receive** ([`Credits`]). The pools limit what one store sends to another. The receiver limits the total from
//!   *all* senders: it grants each stream an increasing byte offset, and keeps the sum of all windows within its
//!   budget.
//!
//! # Invariants
//! [`check`] verifies these, except for I11 (which depends on history), I6 and I7 (which the types guarantee) and C1.
//! The simulation in `tests/` calls it after every event.
//!
//! | | |
//! |---|---|
//! | I1 | A pool's held tokens equal the sum over all streams plus the unfetched grants. No token is returned twice. |
//! | I2 | Entries appended before a stream opened hold no evaluation tokens. |
//! | I3 | Sent but unadmitted entries are tracked in log order, and precede the send queue. |
//! | I4 | After settling, a stream with an empty send queue has no queued bytes, grant, wait-queue entry or forced state. |
//! | I5 | A send queue is in at most one of three states: waiting for tokens, holding a grant, or being force-flushed. |
//! | I6 | A follower without an open stream counts as having a send queue, so a dead store's full pool is not capacity. |
//! | I7 | A follower in its grace period holds no tokens. |
//! | I8 | A group has at most one controller, which belongs to one term. |
//! | I9 | Only open streams wait for tokens or receive grants. |
//! | I10 | Every held token belongs to an open stream, and is returned on admission or when the stream closes. Only groups with a controller wait. |
//! | I11 | Debt is bounded: a pool exceeds its limit by at most one round of one group, plus forced bytes. Forced bytes exceed their cap by at most one round. |
//! | I12 | A store's window has a minimum and a maximum, so commands can always start once nothing is in flight. |
//! | C1 | The bytes that all senders may send, plus those received but not processed, fit in the receiver's budget. |
//!
//! [`Pools`] has a single owner, so there are no races. A multi-threaded host puts it behind one lock, takes the lock
//! once per group and round, and dispatches the result of [`Pools::take_wakes`].
//!
//! # Code map
//! - `class.rs`, `limits.rs`: work classes, settings and constants.
//! - `pools.rs`: the token pools that all groups share, with their wait queues in `fifo.rs` and `queues.rs`.
//! - `window.rs`: the per-store window. `rate_limit.rs`: the elastic rate limit, with its latency baseline in `baseline.rs`.
//! - `controller.rs`: one group's events. `stream.rs`: its state per follower. `eval.rs`, `plan.rs`: its two decisions.
//! - `follower.rs`, `credits.rs`: the receiving side. `check.rs`: the invariant checker.
//! - `large_commands.rs`: limits large commands in flight, to avoid head-of-line blocking of small ones.
//! - [`fair`]: fair queueing of client requests among tenants.
//! - `tenant_pool.rs`: the shares of tenants and connections in a store's memory, request slots and other pools.
//! - `background.rs`: a store's load signal, and the budget of its background work.
//! - `limit_share.rs`: divides one rate limit among stores.
//!
//! # Differences from CockroachDB
//! The design follows CockroachDB's replication admission control v2, with these differences:
//!
//! - Entries carry no class. A follower instead reports how far its backlog admits *each* class.
//! - Evaluation returns a byte allowance, because a command's size is known before it is proposed.
//! - Commands do not wait for a quorum that is impossible because followers are down.
//! - Forced sends are capped over all groups.
//! - The leader's own store has no tokens. Its disk limits the commit rate, and Raft bounds the uncommitted log.

#[doc(hidden)]
pub mod background;
#[cfg(feature = "replication")]
mod baseline;
#[cfg(feature = "replication")]
mod check;
#[cfg(feature = "replication")]
mod class;
#[cfg(feature = "replication")]
mod controller;
#[cfg(feature = "replication")]
mod credits;
#[cfg(feature = "replication")]
mod eval;
#[cfg(feature = "replication")]
pub mod fair;
#[cfg(feature = "replication")]
mod fifo;
#[cfg(feature = "replication")]
mod follower;
#[cfg(feature = "replication")]
mod large_commands;
#[cfg(feature = "replication")]
mod limit_share;
#[cfg(feature = "replication")]
mod limits;
#[cfg(feature = "replication")]
mod plan;
#[cfg(feature = "replication")]
mod pools;
#[cfg(feature = "replication")]
mod queues;
#[cfg(feature = "replication")]
mod rate_limit;
#[cfg(feature = "replication")]
mod stream;
#[doc(hidden)]
pub mod tenant_pool;
#[cfg(feature = "replication")]
mod window;

#[cfg(feature = "replication")]
pub use check::{Violation, check};
#[cfg(feature = "replication")]
pub use class::{Bytes, Class, PerClass};
#[cfg(feature = "replication")]
pub use controller::{Controller, FollowerState};
#[cfg(feature = "replication")]
pub use credits::Credits;
#[cfg(feature = "replication")]
pub use eval::Verdict;
#[cfg(feature = "replication")]
pub use follower::{Admitted, BacklogLimits, LogTracker};
#[cfg(feature = "replication")]
pub use large_commands::{LARGE_BYTES, LargeCommandWindow, Origin, QueueScan};
#[cfg(feature = "replication")]
pub use limit_share::part_of;
#[cfg(feature = "replication")]
pub use limits::{ASK_AFTER_MS, FORCED_BYTES_MAX, Limits, Mode, POOL_BYTES_MAX, POOL_BYTES_MIN};
#[cfg(feature = "replication")]
pub use pools::{Counters, Pools, StoreView};
#[cfg(feature = "replication")]
pub use stream::EntryCost;
