//! The clock, threads, randomness and sockets of `pontoon-node`, `pontoon-transport` and `pontoon-storage`.
//!
//! By default the types here are re-exports from std and tokio, so they cost nothing. The `simulation` feature
//! replaces them with wrappers that have the same methods. A wrapper is simulated inside `simulation::run`, and
//! delegates to std or tokio elsewhere, because cargo enables a feature for a whole build.
//!
//! # Rules for code that runs in the simulation
//! - Take [`time::Instant`], [`hash::RandomState`], threads, blocking channels and condition variables from here.
//!   A `HashMap` needs this `RandomState` if its iteration order has an effect.
//! - Use [`sync::Mutex`] for a lock that is held across a blocking call. All simulated threads share one real thread,
//!   so a contended `std::sync::Mutex` deadlocks.
//! - Write `biased;` in every `tokio::select!`, and let only one task wait on a `tokio::sync::watch` channel that
//!   changes. tokio randomizes both orders, and its stable API cannot seed that.

#[cfg(not(feature = "simulation"))]
mod native;
#[cfg(feature = "simulation")]
mod simulated;

#[cfg(not(feature = "simulation"))]
pub use native::*;
#[cfg(feature = "simulation")]
pub use simulated::*;
