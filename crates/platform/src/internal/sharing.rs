//! Shares a store's resources among tenants and background jobs.
//!
//! `pontoon-flow` has the rules, and does no I/O. These types add what a caller needs to apply them: the lock, the clock, and the
//! waiting.

#[cfg(feature = "flow")]
pub mod background;
#[cfg(feature = "tokio")]
pub mod fair_semaphore;
#[cfg(all(feature = "flow", feature = "tokio"))]
pub mod pool;
