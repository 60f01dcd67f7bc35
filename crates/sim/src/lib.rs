//! Test tools: a model checker and a deterministic simulation for the Raft core, and a linearizability checker.
//!
//! - [`explore`](mod@explore) is the model checker. It visits all states of small groups that run the real core.
//! - [`raft`] simulates many groups on a few stores, with random faults derived from one seed.
//! - [`mutations`] defines the deliberate bugs that the model checker and the tests must detect.
//! - [`linearizability`] checks whether a history of client operations is linearizable.
#[doc(hidden)]
pub mod explore;
pub mod linearizability;
#[doc(hidden)]
pub mod mutations;
#[doc(hidden)]
pub mod raft;
