//! The threshold below which a disk is nearly full.

/// A file system is nearly full when its free space is below its size divided by this, capped at [`NEARLY_FULL_BYTES_MAX`].
const NEARLY_FULL_DIVISOR: u64 = 20;
const NEARLY_FULL_BYTES_MAX: u64 = 5 << 30;

/// Returns the free space below which a file system counts as nearly full. It is at least twice
/// `reserve_bytes`, the free space at which a store stops taking writes.
#[must_use]
pub fn nearly_full_below(total_bytes: u64, reserve_bytes: u64) -> u64 {
    (total_bytes / NEARLY_FULL_DIVISOR).min(NEARLY_FULL_BYTES_MAX).max(2 * reserve_bytes)
}
