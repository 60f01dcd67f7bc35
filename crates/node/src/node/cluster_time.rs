//! Bounds of the current time that one wrong wall clock cannot break, for steps that cannot be undone.
//!
//! The bounds come from the clocks of the meta group's voters, which report them with every keep-alive probe. They hold
//! while fewer than a majority of those clocks are wrong. With one voter, they are that store's clock.

use super::Node;
use crate::meta::{GroupRecord, Registry};

/// Returns the latest time that a majority of `voters` clocks has reached, given the known `clocks`.
fn reached(mut clocks: Vec<u64>, voters: usize) -> Option<u64> {
    clocks.sort_unstable();
    clocks.into_iter().nth_back(voters / 2)
}

/// Returns the earliest time that a majority of `voters` clocks has not passed, or else the latest known clock.
fn not_passed(mut clocks: Vec<u64>, voters: usize) -> Option<u64> {
    clocks.sort_unstable();
    clocks.get(voters / 2).or_else(|| clocks.last()).copied()
}

/// The deviation from the majority up to which a store trusts its own clock. The peers' clocks are known only roughly.
const DEVIATION_MAX_MS: u64 = 60_000;

/// Returns `own`, unless it is far outside the bounds that a majority of `voters` clocks agrees on.
fn corrected(own: u64, clocks: Vec<u64>, voters: usize) -> u64 {
    let agreed = match reached(clocks.clone(), voters).zip(not_passed(clocks, voters)) {
        Some((low, high)) => own.max(low).min(high),
        None => own,
    };
    if agreed.abs_diff(own) > DEVIATION_MAX_MS { agreed } else { own }
}

impl Node {
    /// Returns the time with which to date what later expires by its age, in milliseconds since 1970. It is this store's clock,
    /// unless a majority of the voters contradicts that by more than a minute.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn time_ms(&self, registry: &Registry) -> u64 {
        let (clocks, voters) = self.voter_clocks(registry);
        corrected(self.transport().clock_ms(self.store()).unwrap_or_default(), clocks, voters)
    }

    /// Returns the known clocks of the meta group's voters, and the number of voters.
    fn voter_clocks(&self, registry: &Registry) -> (Vec<u64>, usize) {
        let voters = || registry.meta.iter().flat_map(GroupRecord::voters);
        (voters().filter_map(|voter| self.transport().clock_ms(voter.id().store)).collect(), voters().count())
    }

    /// Returns a lower bound of the time, in milliseconds since 1970, for deciding that something has expired. It is 0
    /// while no majority of the clocks is known.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn time_reached_ms(&self, registry: &Registry) -> u64 {
        let (clocks, voters) = self.voter_clocks(registry);
        reached(clocks, voters).unwrap_or(0)
    }

    /// Returns an upper bound of the time, in milliseconds since 1970, for the start of a grace period.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn time_not_passed_ms(&self, registry: &Registry) -> u64 {
        let (clocks, voters) = self.voter_clocks(registry);
        not_passed(clocks, voters).or_else(|| self.transport().clock_ms(self.store())).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_corrects_a_clock_and_only_a_large_error() {
        const NOW: u64 = 1 << 40;
        for wrong in [NOW - 100_000, NOW + 100_000] {
            assert_eq!(corrected(wrong, vec![wrong, NOW, NOW], 3), NOW);
            assert_eq!(corrected(NOW, vec![wrong, NOW, NOW], 3), NOW);
            assert_eq!(corrected(NOW, vec![wrong, NOW], 3), NOW, "either clock may be wrong");
            assert_eq!(corrected(NOW, vec![wrong], 3), NOW);
        }
        assert_eq!(corrected(NOW + 900, vec![NOW + 900, NOW, NOW], 3), NOW + 900);
    }

    #[test]
    fn one_wrong_clock_breaks_neither_bound_while_a_majority_is_known() {
        const NOW: u64 = 1000;
        for voters in 2..=7 {
            for known in voters / 2 + 1..=voters {
                for wrong in [1, 9999] {
                    let clocks: Vec<_> = std::iter::once(wrong).chain(vec![NOW; known - 1]).collect();
                    let (low, high) = (reached(clocks.clone(), voters), not_passed(clocks, voters));
                    assert!(low.is_some() && low <= Some(NOW) && high >= Some(NOW), "{known} of {voters}");
                    if known == voters && voters > 2 {
                        assert_eq!((low, high), (Some(NOW), Some(NOW)), "{voters} voters");
                    }
                }
            }
            assert_eq!(reached(vec![NOW; voters / 2], voters), None);
        }
    }
}
