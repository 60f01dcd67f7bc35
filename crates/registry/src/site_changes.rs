//! The commands that record each store's zone, free space, load and drain state, and the choice of a new
//! group's stores from those inputs.

use std::cmp::Reverse;

use pontoon_raft_core::types::GroupId;
use prost::Message as _;

use super::commands::{MetaCommand, MetaReply, meta_command};
use super::copysets::Copysets;
use super::records::{GroupRecord, Registry};
use super::sites::Site;
use super::version::ClusterVersion;

impl Registry {
    fn change_site(&mut self, store: u64, change: impl FnOnce(&mut Site)) -> MetaReply {
        if !self.stores.contains_key(&store) {
            return MetaReply::missing(format!("there is no store {store:016x}"));
        }
        self.sites.in_use = true;
        change(self.sites.stores.entry(store).or_default());
        MetaReply { store, ..MetaReply::default() }
    }

    pub(super) fn report_site(&mut self, report: meta_command::ReportSite) -> MetaReply {
        self.change_site(report.store, |site| *site = Site { draining: site.draining, ..report.site })
    }

    pub(super) fn drain_store(&mut self, drain: meta_command::DrainStore) -> MetaReply {
        self.change_site(drain.store, |site| site.draining = !drain.undo)
    }

    /// Applies a command that creates a group, and bootstraps the group on the stores that [`Self::choose_founders`] picks.
    pub(super) fn create_placed(&mut self, placed: &meta_command::CreatePlaced) -> MetaReply {
        let change = MetaCommand::decode(&placed.command[..]).ok().and_then(|command| command.change);
        let Some(create) = change.as_ref().and_then(meta_command::Change::creates) else {
            return MetaReply::refused("the command to place does not create a group");
        };
        let stores = self.choose_founders(create.voters(), &placed.unreachable);
        let down = stores.iter().filter(|store| placed.unreachable.contains(store)).count();
        if down > 0 && 2 * down >= stores.len() && !self.names.contains_key(&create.name) {
            return MetaReply::refused(format!(
                "{:?} would have no quorum: only {} of the {} stores that it needs are up; start the others, or ask for fewer \
                 replicas",
                create.name,
                stores.len() - down,
                stores.len()
            ));
        }
        self.sites.in_use = true;
        let reply = self.apply(&placed.command);
        if reply.is_done()
            && let Some(mut record) = self.groups.get_mut(&reply.group)
        {
            let GroupRecord { founders, replicas, .. } =
                GroupRecord::found(GroupId(reply.group), "", record.kind(), &stores, 0);
            (record.founders, record.replicas) = (founders, replicas);
        }
        reply
    }

    /// Picks up to `count` stores for a new group, sorted by id. Reachable stores that accept replicas come first, then the zone
    /// with the fewest picks so far, then the store with the fewest replicas. An existing copyset that is about as good wins.
    pub(super) fn choose_founders(&self, count: usize, unreachable: &[u64]) -> Vec<u64> {
        // Every store runs this choice, and release 0.4 knows no copysets.
        let copysets =
            if self.version() >= ClusterVersion::V0_5 { Copysets::of(self) } else { Copysets::default() };
        let members = self.stores.values().filter(|store| store.stays() && !store.learner);
        let mut candidates: Vec<u64> = members.map(|store| store.store).collect();
        let mut chosen = Vec::new();
        while chosen.len() < count {
            let rank = |store: u64| {
                let crowding = self.sites.in_zone_of(store, chosen.iter().copied());
                let unfit = (unreachable.contains(&store), !self.sites.accepts(store));
                let peers =
                    (Reverse(copysets.new_peers(count, store, &chosen)), copysets.peer_count(count, store));
                (unfit, crowding, self.replicas_on(store), peers, store)
            };
            let Some(best) = candidates.iter().copied().min_by_key(|store| rank(*store)) else { break };
            candidates.retain(|store| *store != best);
            chosen.push(best);
        }
        let mut chosen = self.reusable_set(&copysets, &chosen, unreachable).unwrap_or(chosen);
        chosen.sort_unstable();
        chosen
    }

    /// Returns an existing copyset to use instead of the stores `best`, of which the first has the fewest replicas.
    fn reusable_set(&self, copysets: &Copysets, best: &[u64], unreachable: &[u64]) -> Option<Vec<u64>> {
        let (size, emptiest) = (best.len(), *best.first()?);
        if best.iter().any(|it| copysets.lacks_peers(size, *it) && copysets.new_peers(size, *it, best) > 0) {
            return None;
        }
        let is_fit = |store: &u64| {
            self.stores.get(store).is_some_and(|it| it.stays() && !it.learner)
                && !unreachable.contains(store)
                && self.sites.accepts(*store)
        };
        let crowding =
            |set: &[u64]| set.iter().map(|it| self.sites.in_zone_of(*it, set.iter().copied())).sum::<usize>();
        let loads = |set: &[u64]| Vec::from_iter(set.iter().map(|store| self.replicas_on(*store)));
        let (set, _) = copysets
            .sets(size)
            .filter(|(set, _)| {
                set.contains(&emptiest) && set.iter().all(is_fit) && crowding(set) <= crowding(best)
            })
            .min_by_key(|(set, groups)| (loads(set).iter().sum::<usize>(), *groups))?;
        // The highest load of `best` may be that of a small zone, so each load is compared with its counterpart.
        let (mut found, mut lowest) = (loads(set), loads(best));
        found.sort_unstable();
        lowest.sort_unstable();
        let is_close =
            found.iter().zip(lowest).all(|(load, lowest)| *load <= lowest + copysets.slack(lowest));
        is_close.then(|| set.to_vec())
    }

    /// Wraps a command that creates a group, so that the group avoids the stores that are not in `alive` and spreads over zones.
    /// Returns `None` if the plain command would pick the same stores.
    #[must_use]
    pub fn placed(
        &self,
        change: &meta_command::Change,
        alive: impl Fn(u64) -> bool,
    ) -> Option<meta_command::Change> {
        let voters = change.creates()?.voters();
        let members = || self.stores.values().filter(|store| store.stays() && !store.learner);
        let unreachable: Vec<_> = members().map(|store| store.store).filter(|store| !alive(*store)).collect();
        // A group that needs a replica on every store gets one on unreachable stores too, if those are a
        // minority. Their replicas open as soon as they return.
        let needs_all = voters >= members().count() && 2 * unreachable.len() < members().count();
        if needs_all || (unreachable.is_empty() && self.sites.stores.is_empty()) {
            return None;
        }
        let command = MetaCommand { change: Some(change.clone()) }.encode_to_vec();
        Some(meta_command::Change::CreatePlaced(meta_command::CreatePlaced { command, unreachable }))
    }
}
