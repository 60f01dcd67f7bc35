//! Decides whether a command may be proposed. Regular commands need flow-control tokens for a quorum of
//! replicas, and elastic (background) commands for every live replica.

use pontoon_raft_core::types::{ReplicaId, StoreId};

use crate::class::Class;
use crate::controller::{Controller, Link};
use crate::limits::{CONTENDED_ROUND_BYTES_MAX, Mode};
use crate::plan::quorum;
use crate::pools::Pools;

/// The decision whether a group may propose commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Commands may be proposed until their total size reaches `bytes`. The command that crosses the limit is
    /// still included.
    Go {
        /// The number of bytes that may be proposed; never 0.
        bytes: u64,
    },
    /// Flow control holds the group's commands back. [`Pools::take_wakes`] returns the group when the caller
    /// should ask again whether it may propose.
    Wait,
}

impl Controller {
    /// Decides whether commands of `class` may be proposed. The caller must append or discard the permitted
    /// commands before it calls `settle`.
    ///
    /// A regular command needs a quorum of each voter set, counting the leader and the followers whose stores
    /// have tokens and that have no backlog. An elastic (background) command also needs tokens for every
    /// follower in replicate mode whose disk is not stalled, and is subject to the elastic rate limit.
    ///
    /// Commands never wait for a follower that is not in replicate mode. If too few followers are in that
    /// mode to form a quorum, only Raft's limit on uncommitted bytes applies.
    pub fn evaluate(&mut self, pools: &mut Pools, class: Class) -> Verdict {
        let verdict = match (pools.mode(), class) {
            (Mode::Off, _) | (Mode::ElasticOnly, Class::Regular) => Verdict::Go { bytes: u64::MAX },
            (Mode::ElasticOnly | Mode::All, _) => self.weigh(pools, class),
        };
        if class == Class::Regular {
            self.awaited_backlogs = if verdict == Verdict::Wait { self.backlogs() } else { 0 };
        }
        match verdict {
            Verdict::Go { .. } => {
                if std::mem::take(self.waits.get_mut(class)) {
                    pools.leave_wait(class, self.group);
                }
            }
            Verdict::Wait => *self.waits.get_mut(class) = true,
        }
        verdict
    }

    fn weigh(&self, pools: &mut Pools, class: Class) -> Verdict {
        let first_in_line = pools.has_turn(class, self.group);
        let paced = pools.mode() == Mode::All;
        let end = self.queue_end();
        // Keep FIFO order: while groups are queued for a store's tokens, only the group that was woken from
        // the head of the queue may use them.
        let tokens = |store: StoreId| {
            let behind = !first_in_line && pools.is_behind(store, class, self.group);
            let available = pools.eval_available(store, class);
            if behind { 0 } else { u64::try_from(available).unwrap_or(0) }
        };
        let room = |replica: &ReplicaId| match self.links.get(replica) {
            _ if pools.is_left_out(replica.store, class) => None,
            Some(Link::Uncontrolled) => Some(u64::MAX),
            Some(Link::Open(stream)) => {
                let queue = paced && class == Class::Regular && stream.from < end;
                Some(if queue { 0 } else { tokens(replica.store) })
            }
            Some(Link::Away | Link::Grace { .. }) | None => None,
        };
        let mut least = u64::MAX;
        for set in [&self.configuration.voters, &self.configuration.outgoing_voters] {
            let mut rooms: Vec<_> =
                set.iter().filter(|replica| **replica != self.me).filter_map(room).collect();
            rooms.sort_unstable_by(|a, b| b.cmp(a));
            let needed = quorum(set.len()).saturating_sub(usize::from(set.contains(&self.me)));
            if let Some(last) = needed.min(rooms.len()).checked_sub(1) {
                least = least.min(rooms[last]);
            }
        }
        if class == Class::Elastic {
            least = self.links.keys().filter_map(room).fold(least, u64::min);
        }
        let stores = || {
            let open = self.links.iter().filter(|(_, link)| matches!(link, Link::Open(_)));
            open.map(|(replica, _)| replica.store).filter(|store| !pools.is_left_out(*store, class))
        };
        if class == Class::Elastic {
            least = least.min(pools.allowance());
        }
        if least > 0 {
            let contended = stores().any(|store| pools.is_contended(store, class, self.group));
            return Verdict::Go {
                bytes: if contended { least.min(CONTENDED_ROUND_BYTES_MAX) } else { least },
            };
        }
        let mut without: Vec<_> = stores().filter(|store| tokens(*store) == 0).collect();
        // If all followers' stores have tokens, a regular command is waiting only for a follower's backlog of
        // unsent entries to drain, and `settle` wakes the group then. It must not join a store's wait queue,
        // which would wake it immediately and cause a busy loop.
        if without.is_empty() && class == Class::Elastic {
            // Every follower's store has tokens, so this background command waits only for the rate limit.
            // The rate limit has no wait queue of its own. Join the queue of any one store, which wakes the
            // group when the limit allows.
            without.extend(stores().next());
            pools.mark_limited();
        }
        for store in without {
            pools.wait_to_begin(store, class, self.group);
        }
        Verdict::Wait
    }
}
