//! Derives the log store's [`Space`] from the free bytes of its disk.

pub(crate) use pontoon_platform::internal::disk::AtomicSpace;
pub use pontoon_platform::internal::disk::{NoSpace, Space, SpaceReport};

/// Computes the new disk space status from the previous one, `was`. `ready` means that a preallocated journal
/// segment exists, and `refused` means that creating one failed.
pub(crate) fn next_status(
    was: Space,
    free: u64,
    reserve: u64,
    segment: u64,
    ready: bool,
    refused: bool,
) -> Space {
    if free < reserve / 2 {
        Space::AlmostNone
    } else if free < reserve || refused {
        Space::Low
    } else if was != Space::Enough && (free < reserve.saturating_add(segment) || !ready) {
        // Hysteresis: returning to `Enough` needs more space than leaving it, so that the status does not flap.
        Space::Low
    } else {
        Space::Enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_status_has_hysteresis() {
        let at = |was, free| next_status(was, free, 100, 20, true, false);
        assert_eq!(at(Space::Enough, 100), Space::Enough);
        assert_eq!(at(Space::Enough, 99), Space::Low);
        assert_eq!(at(Space::Low, 119), Space::Low);
        assert_eq!(at(Space::Low, 120), Space::Enough);
        assert_eq!(at(Space::Low, 49), Space::AlmostNone);
        assert_eq!(at(Space::AlmostNone, 50), Space::Low);
        assert_eq!(
            next_status(Space::Enough, 1000, 100, 20, false, true),
            Space::Low,
            "no segment could be made"
        );
        assert_eq!(
            next_status(Space::Low, 1000, 100, 20, false, false),
            Space::Low,
            "and there still is none"
        );
        assert_eq!(
            next_status(Space::Enough, 0, 0, 20, true, false),
            Space::Enough,
            "no reserve, no refusal"
        );
    }
}
