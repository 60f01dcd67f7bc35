//! The replication lag of the followers of this store's leaders, summed per store.

use std::collections::BTreeMap;

use pontoon_raft_core::GroupMap;
use pontoon_raft_core::status::FollowerState;
use pontoon_raft_core::types::{GroupId, StoreId};

use crate::group_host::GroupHost;

/// A follower lags if it is at least this many entries behind. Under heavy load, a few hundred are always in flight.
const LAG_ENTRIES_MIN: u64 = 2000;

/// How far the followers on one other store lag behind the leaders on this store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The number of groups in which the store's follower lags.
    pub groups: u64,
    /// The total number of entries by which the store's followers lag.
    pub entries: u64,
    /// The number of groups in which the store's follower is being sent a snapshot.
    pub snapshots: u64,
    /// The group with the largest lag, and that lag in entries.
    pub most: (GroupId, u64),
}

impl Lag {
    fn add(&mut self, other: Self) {
        self.groups += other.groups;
        self.entries += other.entries;
        self.snapshots += other.snapshots;
        if other.most.1 >= self.most.1 {
            self.most = other.most;
        }
    }
}

/// The replication lag of the followers on each other store.
pub(crate) type Lags = BTreeMap<StoreId, Lag>;

/// Returns the followers' replication lag in the groups that one shard leads. Skips idle (quiesced) groups.
pub(crate) fn of_shard(groups: &GroupMap<Box<GroupHost>>) -> Lags {
    let mut lags = Lags::new();
    for (group, host) in groups.iter().filter(|(_, host)| host.core.is_leader() && !host.core.is_quiesced()) {
        let last = host.core.last_index().0;
        for follower in host.core.followers() {
            let behind = last.saturating_sub(follower.match_index.0);
            let snapshot = follower.state == FollowerState::Snapshot;
            if behind >= LAG_ENTRIES_MIN || snapshot {
                let lag =
                    Lag { groups: 1, entries: behind, snapshots: snapshot.into(), most: (*group, behind) };
                lags.entry(follower.id.store).or_default().add(lag);
            }
        }
    }
    lags
}

/// Merges one shard's result into `all`.
pub(crate) fn add_up(all: &mut Lags, shard: Lags) {
    for (store, lag) in shard {
        all.entry(store).or_default().add(lag);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_add_up_and_the_worst_group_is_named() {
        let lag = |group, entries| Lag { groups: 1, entries, snapshots: 0, most: (GroupId(group), entries) };
        let mut all = Lags::from([(StoreId(1), lag(7, 9))]);
        add_up(&mut all, Lags::from([(StoreId(1), lag(8, 11)), (StoreId(2), lag(8, 3))]));
        assert_eq!(all[&StoreId(1)], Lag { groups: 2, entries: 20, snapshots: 0, most: (GroupId(8), 11) });
        assert_eq!(all[&StoreId(2)], lag(8, 3));
    }
}
