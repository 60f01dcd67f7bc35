//! Generates client requests.

use pontoon_raft_core::{Group, GroupId, Proposal, StoreId};

use super::cluster::{Cluster, Event, replica};
use super::invariants::Violation;

/// The number of registers per group. It is small so that operations contend.
const KEYS: u64 = 3;

impl Cluster {
    pub(super) fn request(&mut self) -> Result<(), Violation> {
        let next = self.rng.between(1, self.profile.request_every_ms);
        self.after(next, Event::Request);
        // Scale the request rate with the number of groups.
        for _ in 0..self.profile.groups.div_ceil(10) {
            let group = self.any_group();
            let stores = &self.groups[&group].stores;
            let Some(any) = self.rng.pick(stores) else { continue };
            // Write to the leader that a random store knows of. That leader may already be deposed, which is
            // a case worth testing.
            let core = self.stores[&any].replicas[&group].group.as_ref();
            if let Some(target) = core.and_then(Group::leader) {
                let batch = self.rng.between(1, 6);
                self.write(target.store, group, batch)?;
            }
            if self.rng.chance(400) && self.store(any).up {
                self.read(any, group)?;
            }
        }
        Ok(())
    }

    pub(super) fn any_group(&mut self) -> GroupId {
        GroupId(self.rng.between(1, self.profile.groups))
    }

    /// Proposes `batch` commands at `target`, where their clients then wait.
    pub(super) fn write(&mut self, target: StoreId, group: GroupId, batch: u64) -> Result<(), Violation> {
        let padding = usize::try_from(self.rng.below(280)).expect("small");
        let mut proposals = Vec::new();
        let mut ids = Vec::new();
        for _ in 0..batch {
            let (key, swap) = (self.rng.below(KEYS), self.rng.chance(250));
            let key = u8::try_from(key).expect("few");
            let (id, command) = self.group_mut(group).clients.next_write(key, swap);
            if let Some(command) = command {
                proposals.push(Proposal::new(id, command.encode(padding)));
                ids.push(id);
            }
        }
        let mut accepted = false;
        self.act(target, group, None, |host, now| {
            if let Some(core) = &mut host.group {
                accepted = core.propose(now, proposals).is_ok();
                if accepted {
                    host.waiting.extend(ids.iter().map(|id| (*id, core.term())));
                }
            }
        })?;
        if !accepted {
            let clients = &mut self.group_mut(group).clients;
            ids.into_iter().for_each(|id| clients.retry(id));
        }
        Ok(())
    }

    /// Starts a linearizable read at `target`.
    pub(super) fn read(&mut self, target: StoreId, group: GroupId) -> Result<(), Violation> {
        let key = u8::try_from(self.rng.below(KEYS)).expect("few");
        let state = self.group_mut(group);
        let floor = state.invariants.committed_max();
        let context = state.invariants.reads.ask(replica(target), floor);
        state.clients.begin_read(context, target, key);
        self.act(target, group, None, |host, now| {
            if let Some(core) = &mut host.group {
                core.read_index(now, context);
            }
        })
    }
}
