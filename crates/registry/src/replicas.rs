//! A replica's lifecycle in the registry, from the request to add it to its confirmed removal.
//!
//! ```text
//!   Place -> Joining -> Placed -> Voter -> Remove -> Removing -> Removed -> (no record)
//!                  \------------- Remove -----------^
//! ```
//! The planner requests a change (`Place`, `Remove`, `Promote`, `Demote`); the group's leader applies and confirms it (`Placed`, `Removed`).
//! Each step names the store and the replica number, so a repeated or late step has no effect.

use pontoon_raft_core::types::GroupId;

use super::META_GROUP;
use super::commands::{MetaReply, meta_command};
use super::records::{GroupRecord, Registry, ReplicaRecord, ReplicaState, StoreState};
use super::version::ClusterVersion;

impl GroupRecord {
    /// Adds a replica with a number that this group has never used.
    pub(super) fn add(&mut self, store: u64, state: ReplicaState) {
        self.replicas.push(ReplicaRecord::new(store, self.next_number, state));
        self.replicas.sort_unstable_by_key(|r| (r.store, r.number));
        self.next_number += 1;
    }
}

impl Registry {
    /// Returns whether this replica of the meta group is a learner that is to become a voter. The replica of a store
    /// that is still joining does not count, because it takes no other replica's vote.
    pub fn is_being_promoted(&self, replica: &ReplicaRecord) -> bool {
        replica.state() == ReplicaState::Joining
            && self.stores.get(&replica.store).is_some_and(|store| store.state() == StoreState::Member)
    }

    /// Returns whether the store is kicked, and may keep its replica of the registry as a learner until its other replicas
    /// are gone. Every release of the cluster version 0.5 applies that demotion, so it needs no other check.
    pub(super) fn parks(&self, store: u64) -> bool {
        self.version() >= ClusterVersion::V0_5
            && self.stores.get(&store).is_some_and(|it| it.state() == StoreState::Kicked)
    }

    pub(super) fn move_replica(&mut self, step: meta_command::MoveReplica) -> MetaReply {
        use meta_command::Step;
        let kind = step.step();
        let meta_command::MoveReplica { group, store, number, .. } = step;
        let host = self.stores.get(&store);
        let takes = host.is_some_and(|s| s.stays() && !s.learner);
        let is_parked = self.parks(store);
        let Some(mut record) = self.group(GroupId(group)).cloned() else {
            return MetaReply::missing(format!("there is no group {group}"));
        };
        let done = MetaReply { group, store, number, ..MetaReply::default() };
        let is_request = matches!(kind, Step::Place | Step::Remove | Step::Promote | Step::Demote);
        if is_request && step.version != record.version {
            return MetaReply::exists(format!("group {group} has changed since this step was planned"));
        }
        let others = record.voters().any(|r| r.store != store);
        let at = record.replicas.iter().position(|r| (r.store, r.number) == (store, number));
        match (kind, at) {
            (Step::Unknown, _) => {
                return MetaReply::refused("a step of a newer version; upgrade this store");
            }
            (Step::Place, _) => {
                if record.next_number != number || record.on(store).is_some() {
                    return MetaReply::exists(format!(
                        "group {group}: the request for a new replica is a duplicate or stale"
                    ));
                }
                if !takes {
                    return MetaReply::refused(format!("store {store:016x} accepts no replicas"));
                }
                let votes = |r: &ReplicaRecord| r.state() == ReplicaState::Voter;
                if step.replaces != 0 && !record.on(step.replaces).is_some_and(votes) {
                    return MetaReply::refused(format!(
                        "group {group} has no voter on store {:016x} to replace",
                        step.replaces
                    ));
                }
                record.add(store, ReplicaState::Joining);
                for new in record.replicas.iter_mut().filter(|r| r.store == store) {
                    new.replaces = step.replaces;
                }
            }
            // The replica was already removed, or never existed.
            (_, None) => return done,
            (Step::Placed, Some(at)) => {
                let replica = &mut record.replicas[at];
                match replica.state() {
                    ReplicaState::Joining => replica.state = ReplicaState::Voter as i32,
                    ReplicaState::JoiningLearner => replica.state = ReplicaState::Learner as i32,
                    ReplicaState::Voter | ReplicaState::Learner | ReplicaState::Removing => return done,
                }
                if group == META_GROUP.0
                    && let Some(host) = self.stores.get_mut(&store)
                    && host.state() == StoreState::Joining
                {
                    host.state = StoreState::Member as i32;
                }
            }
            (Step::Remove, Some(at)) => {
                let replica = &mut record.replicas[at];
                if replica.state() == ReplicaState::Removing {
                    return done;
                }
                if replica.state() == ReplicaState::Voter && !others {
                    return MetaReply::refused(format!(
                        "the replica of group {group} on store {store:016x} is its only voter"
                    ));
                }
                replica.state = ReplicaState::Removing as i32;
            }
            (Step::Removed, Some(at)) => {
                if record.replicas[at].state() != ReplicaState::Removing {
                    return MetaReply::refused(format!(
                        "the replica of group {group} on store {store:016x} is not being removed"
                    ));
                }
                record.replicas.remove(at);
                for other in record.replicas.iter_mut().filter(|r| r.replaces == store) {
                    other.replaces = 0;
                }
            }
            (Step::Demote, Some(at)) => {
                if !is_parked && self.join_delays_demotion() {
                    return MetaReply::exists("a store has begun to join since this step was planned");
                }
                let replica = &mut record.replicas[at];
                if group != META_GROUP.0 || replica.state() != ReplicaState::Voter || !others {
                    return MetaReply::refused(format!(
                        "cannot demote the replica of group {group} on store {store:016x}: it is not one of several voters \
                         of the registry"
                    ));
                }
                replica.state = ReplicaState::JoiningLearner as i32;
                if !is_parked {
                    (self.sites.in_use, self.sites.demotes) = (true, true);
                }
            }
            (Step::Promote, Some(at)) => {
                let replica = &mut record.replicas[at];
                match replica.state() {
                    ReplicaState::Learner | ReplicaState::JoiningLearner => {
                        replica.state = ReplicaState::Joining as i32;
                    }
                    ReplicaState::Voter | ReplicaState::Joining => return done,
                    ReplicaState::Removing => {
                        return MetaReply::refused(format!(
                            "the replica of group {group} on store {store:016x} is being removed"
                        ));
                    }
                }
            }
        }
        record.version += 1;
        self.record_moves(&mut record, &step);
        self.put_group(record);
        done
    }
}
