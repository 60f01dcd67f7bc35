//! Decides how many bytes may be sent to each follower. If flow control would leave a group without an
//! up-to-date quorum, it forces sends despite the lack of tokens.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use pontoon_raft_core::types::ReplicaId;

use crate::class::Class;
use crate::controller::{Controller, Link};
use crate::limits::{Limits, Mode, PROBE_BYTES};
use crate::pools::Pools;
use crate::stream::Force;

impl Controller {
    /// Calls `tell` with the bytes that may now be sent to each follower; `None` means unlimited. `elastic`
    /// says whether the entries to be sent include elastic (background) ones.
    ///
    /// A follower without a backlog gets either everything or nothing. It gets everything while its store has
    /// any token left, even if that overdraws the pool, because a backlog that repeatedly forms and drains
    /// costs more than a brief overdraft. A follower with a backlog gets the tokens that were granted to it.
    ///
    /// If the followers without a backlog would not form a quorum, entries are sent to the least loaded
    /// followers without tokens, up to a cap per store. Followers without a backlog are chosen first.
    pub fn plan(&mut self, pools: &mut Pools, elastic: bool, mut tell: impl FnMut(ReplicaId, Option<u64>)) {
        let paced = pools.mode() == Mode::All;
        if paced {
            self.unsettle();
            let group = self.group;
            for (replica, link) in &mut self.links {
                if let Link::Open(stream) = link {
                    stream.granted += pools.fetch_grant((group, *replica));
                }
            }
            self.keep_a_quorum(pools, elastic);
        }
        for (replica, link) in &self.links {
            let credit = match link {
                _ if !paced => None,
                Link::Uncontrolled => None,
                Link::Away | Link::Grace { .. } => {
                    let some = pools.send_available(replica.store, Class::Elastic) > 0;
                    Some(if some { PROBE_BYTES } else { 0 })
                }
                Link::Open(stream) if stream.force.is_some() => Some(pools.force_room(replica.store)),
                Link::Open(stream) if stream.from < self.queue_end() => Some(stream.granted),
                Link::Open(_) if has_tokens(pools, *replica, elastic) => None,
                Link::Open(_) => Some(0),
            };
            tell(*replica, credit);
        }
    }

    /// Ensures that each voter set has a quorum of replicas with no backlog of unsent entries. If too few
    /// followers qualify, it forces sends to others although their stores have no tokens. It also stops
    /// forced sends that are no longer needed.
    fn keep_a_quorum(&mut self, pools: &Pools, elastic: bool) {
        let end = self.queue_end();
        let counts = |replica: ReplicaId, link: &Link| match link {
            Link::Away => false,
            Link::Grace { .. } | Link::Uncontrolled => true,
            Link::Open(stream) => {
                stream.force == Some(Force::Flush)
                    || (stream.from == end && has_tokens(pools, replica, elastic))
            }
        };
        let is_flushed =
            |link: &Link| matches!(link, Link::Open(stream) if stream.force == Some(Force::Flush));
        // Fast path: every follower is up to date enough to count towards the quorum, and none is being sent
        // its backlog without tokens, so there is nothing to start or stop.
        if self.links.iter().all(|(replica, link)| counts(*replica, link) && !is_flushed(link)) {
            return;
        }
        let mut contributes: BTreeSet<ReplicaId> = BTreeSet::from([self.me]);
        contributes.extend(self.links.iter().filter(|(id, link)| counts(**id, link)).map(|(id, _)| *id));
        for set in [self.configuration.voters.clone(), self.configuration.outgoing_voters.clone()] {
            while contributes.intersection(&set).count() < quorum(set.len()) {
                let candidates = set.iter().filter(|replica| !contributes.contains(replica));
                let best = candidates
                    .filter(|replica| pools.force_room(replica.store) > 0)
                    .filter_map(|replica| match &self.links.get(replica)? {
                        Link::Open(stream) => Some((stream.from < end, load(pools, *replica), *replica)),
                        _ => None,
                    })
                    .min();
                let Some((queue, _, replica)) = best else { break };
                contributes.insert(replica);
                if let Some(Link::Open(stream)) = self.links.get_mut(&replica) {
                    stream.force = Some(if queue { Force::Flush } else { Force::Deny });
                }
            }
        }
        if self.configuration.is_joint() {
            return;
        }
        // If more followers than the quorum needs are being sent their backlogs without flow-control tokens,
        // stop that for those on the most loaded stores.
        let voters = &self.configuration.voters;
        let mut excess = contributes.intersection(voters).count().saturating_sub(quorum(voters.len()));
        let mut flushed: Vec<_> = self
            .links
            .iter()
            .filter(|(_, link)| is_flushed(link))
            .map(|(replica, _)| (Reverse(load(pools, *replica)), *replica))
            .collect();
        flushed.sort_unstable();
        for (_, replica) in flushed {
            let is_voter = self.configuration.voters.contains(&replica);
            if is_voter && excess == 0 {
                continue;
            }
            excess -= usize::from(is_voter);
            if let Some(Link::Open(stream)) = self.links.get_mut(&replica) {
                stream.force = None;
            }
        }
    }
}

/// Returns whether new entries may be sent to `replica` immediately. Its store needs at least one send token
/// for each priority class among them.
fn has_tokens(pools: &Pools, replica: ReplicaId, elastic: bool) -> bool {
    pools.send_available(replica.store, Class::Regular) > 0
        && (!elastic || pools.send_available(replica.store, Class::Elastic) > 0)
}

/// Returns a key that sorts replicas by the spare capacity of their stores. It compares available send tokens
/// (rounded to tenths of the elastic limit), then evaluation tokens, then the replica id.
fn load(pools: &Pools, replica: ReplicaId) -> (i64, i64, ReplicaId) {
    let Limits { elastic_bytes, .. } = pools.limits();
    let tenth = i64::try_from(elastic_bytes / 10).unwrap_or(i64::MAX).max(1);
    let left = pools.send_available(replica.store, Class::Elastic).div_euclid(tenth);
    (-left, -pools.eval_available(replica.store, Class::Elastic), replica)
}

/// Returns the size of a majority of `voters`, or 0 for an empty set.
pub(crate) const fn quorum(voters: usize) -> usize {
    if voters == 0 { 0 } else { voters / 2 + 1 }
}
