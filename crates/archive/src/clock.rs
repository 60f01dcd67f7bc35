//! The time with which backups are dated. They are pruned by their dates, so a store with a wrong clock corrects them.

use std::sync::atomic::{AtomicI64, Ordering};

use pontoon_node::Node;
use pontoon_registry::Registry;

/// The error of the wall clock, which all stores of a process share. It is 0 unless the cluster contradicts that clock.
static CORRECTION_MS: AtomicI64 = AtomicI64::new(0);

/// Differences below this come from reading the clock twice.
const CORRECTION_MIN_MS: u64 = 30_000;

/// Returns the time in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    pontoon_common::now_ms().saturating_add_signed(CORRECTION_MS.load(Ordering::Relaxed))
}

/// Makes [`now_ms`] follow the cluster's time.
pub(crate) fn synchronize(node: &Node, registry: &Registry) {
    let error_ms = node.time_ms(registry).wrapping_sub(pontoon_common::now_ms()).cast_signed();
    let correction_ms = if error_ms.unsigned_abs() < CORRECTION_MIN_MS { 0 } else { error_ms };
    // Keep the last correction while the error is about the same, so that the time does not jitter.
    if CORRECTION_MS.load(Ordering::Relaxed).abs_diff(correction_ms) >= CORRECTION_MIN_MS {
        CORRECTION_MS.store(correction_ms, Ordering::Relaxed);
    }
}
