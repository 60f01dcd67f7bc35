//! Runs a store's [background budget](pontoon_flow::background): one lock, and the clock.
//!
//! The log owns it, because every other part of a store is built on the log.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pontoon_flow::background::Budget;
pub use pontoon_flow::background::{Load, Priority};

use crate::time::Instant;

/// The load signal and the background budget of one store. Clones share them.
#[derive(Clone, Debug)]
pub struct BackgroundBudget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    budget: Mutex<Budget>,
    origin: Instant,
    /// Whether there was a request that the budget does not know of yet. Requests then need neither the lock nor the clock.
    had_request: AtomicBool,
}

impl Default for BackgroundBudget {
    fn default() -> Self {
        Self(Arc::new(Shared { budget: Mutex::default(), origin: Instant::now(), had_request: false.into() }))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl BackgroundBudget {
    /// Calls `call` with the budget and its time.
    pub fn with<T>(&self, call: impl FnOnce(&mut Budget, u64) -> T) -> T {
        let mut budget = self.0.budget.lock().unwrap_or_else(PoisonError::into_inner);
        let now_us = micros(self.0.origin.elapsed());
        if self.0.had_request.swap(false, Relaxed) {
            budget.note_request(now_us);
        }
        call(&mut budget, now_us)
    }

    /// Records that the store has served a read or a write.
    pub fn note_request(&self) {
        // A load leaves the cache line shared among the cores.
        if !self.0.had_request.load(Relaxed) {
            self.0.had_request.store(true, Relaxed);
        }
    }

    /// Records that the store's load has delayed requests.
    pub fn note_delay(&self) {
        self.with(Budget::note_delay);
    }

    /// Records a step of a repair, to which routine work yields.
    pub fn note_repair(&self) {
        self.with(Budget::note_repair);
    }

    /// Records a step that has just ended. Returns the pause before the job's next step.
    #[must_use]
    pub fn charge(&self, priority: Priority, cost: Duration) -> Duration {
        Duration::from_micros(self.with(|budget, now_us| budget.charge(now_us, priority, micros(cost))))
    }

    /// Returns the store's load.
    #[must_use]
    pub fn load(&self) -> Load {
        self.with(|budget, now_us| budget.load(now_us))
    }

    /// Returns the total time for which work of this priority was told to pause.
    #[must_use]
    pub fn paused(&self, priority: Priority) -> Duration {
        Duration::from_micros(self.with(|budget, _| budget.paused_us(priority)))
    }
}
