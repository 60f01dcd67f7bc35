//! The clock, threads, randomness, files and sockets of Pontoon's runtime and of the services on top of it.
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
//! - Take the wall clock, random bytes and files from here too, unless the files are behind a `Disk`.
//! - Do not ask whether the code is simulated. Add a function to this crate that works in both cases.
//! - Use this crate's `select!`, or write `biased;` in `tokio::select!`. If several tasks wait on one
//!   `tokio::sync::watch` channel, wrap each wait in `task::in_order`. tokio randomizes both orders, and its stable API
//!   cannot seed that.

pub mod internal;
#[cfg(not(feature = "simulation"))]
mod native;
#[doc(hidden)]
pub mod nice;
#[cfg(feature = "os")]
#[cfg_attr(feature = "simulation", expect(unreachable_pub, reason = "only `native` re-exports it all"))]
mod os;
#[cfg(feature = "simulation")]
mod simulated;
#[cfg(feature = "text")]
pub mod text;

#[cfg(feature = "tokio")]
#[doc(hidden)]
pub use internal::sharing::fair_semaphore;
#[cfg(not(feature = "simulation"))]
pub use native::*;
#[cfg(feature = "simulation")]
pub use simulated::*;

/// Returns the system's wall clock. A debug build adds `PONTOON_CLOCK_SHIFT_SECONDS`, with which tests give one process a
/// wrong clock.
fn system_time() -> std::time::SystemTime {
    static SHIFT_SECONDS: std::sync::LazyLock<i64> = std::sync::LazyLock::new(|| {
        std::env::var("PONTOON_CLOCK_SHIFT_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(0)
    });
    let seconds = if cfg!(debug_assertions) { *SHIFT_SECONDS } else { 0 };
    let (now, shift) = (std::time::SystemTime::now(), std::time::Duration::from_secs(seconds.unsigned_abs()));
    if seconds < 0 { now - shift } else { now + shift }
}

/// Returns whether to use system calls that only Linux has: `O_DIRECT`, `fadvise`, `getrandom` and per-thread
/// priorities. Setting the environment variable `PONTOON_PORTABLE` selects the portable fallbacks on Linux too, so that
/// they can be tested there.
#[must_use]
pub fn uses_linux_calls() -> bool {
    static IS_FORCED: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        std::env::var_os("PONTOON_PORTABLE").is_some_and(|value| !value.is_empty() && value != "0")
    });
    cfg!(target_os = "linux") && !*IS_FORCED
}
