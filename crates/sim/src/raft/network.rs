//! A simulated network that loses, delays, duplicates and reorders messages, and cuts links in one or both directions.
//! All groups share its links.

use std::collections::BTreeSet;

use pontoon_raft_core::StoreId;

use super::profile::Profile;
use super::rng::Rng;

/// The state of the links between stores.
#[derive(Debug, Default)]
pub struct Network {
    /// The (from, to) pairs of stores between which the network drops all messages in that direction.
    cut: BTreeSet<(StoreId, StoreId)>,
    /// Whether fault injection has ended.
    pub healed: bool,
}

impl Network {
    /// Whether messages from `from` can reach `to`.
    pub fn connected(&self, from: StoreId, to: StoreId) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Cuts the link between two stores in one direction, from `from` to `to`.
    pub fn cut(&mut self, from: StoreId, to: StoreId) {
        if from != to {
            self.cut.insert((from, to));
        }
    }

    /// Restores the link between two stores in one direction, from `from` to `to`.
    pub fn join(&mut self, from: StoreId, to: StoreId) {
        self.cut.remove(&(from, to));
    }

    /// Restores every link.
    pub fn mend(&mut self) {
        self.cut.clear();
    }

    /// The delay of each delivered copy of a message; empty if the message is lost.
    pub fn arrivals(&self, rng: &mut Rng, profile: &Profile, from: StoreId, to: StoreId) -> Vec<u64> {
        if self.healed {
            // Once fault injection has ended, deliver in order, like a healthy TCP stream. Followers with a
            // small limit on appends in flight need that to catch up.
            return vec![2];
        }
        if !self.connected(from, to) || rng.chance(profile.loss) {
            return Vec::new();
        }
        let delay = |rng: &mut Rng| {
            let usual = rng.between(1, profile.delay_ms_max);
            if rng.chance(profile.straggling) {
                usual + rng.below(20 * profile.delay_ms_max + 200)
            } else {
                usual
            }
        };
        let mut arrivals = vec![delay(rng)];
        if rng.chance(profile.duplication) {
            arrivals.push(delay(rng));
        }
        arrivals
    }
}
