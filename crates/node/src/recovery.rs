//! Recovery from quorum loss: when groups have permanently lost too many stores to elect a leader, the survivors get
//! a new configuration.
//!
//! This is outside Raft, and can lose acknowledged writes: the lost quorum may have committed entries that no
//! survivor has. An operator therefore first reviews a plan that shows for each group what survives and whether writes
//! may be lost. This file decides the fate of one group. `recovery/directories.rs` applies that to stopped stores, and
//! `recovery/running.rs` to a cluster whose registry has a quorum.
//!
//! # Steps, and how lost stores are kept out
//! - Each survivor rejects the lost stores permanently before any group changes: by a note in its log
//!   ([`give_up_stores`](crate::lineage::give_up_stores)), or because the registry lists them. A lost store that
//!   returns, alone or with the old quorum, is fenced before it votes, provided that it reaches a survivor.
//! - The surviving replica with the most up-to-date log (Raft thesis 3.6.1: last term, then last index) gets two more
//!   entries. They enter and leave a joint configuration that ends with the surviving voters, so the offline checker
//!   sees no gap in the chain of configurations. The other survivors' logs are no newer, so they cannot win an
//!   election, and normal replication repairs them.
//! - The same atomic write appends the caller's commands, such as the raise of a keyspace's revision, and marks the whole
//!   log as committed. No client's command can come between them. The mark also lets a replica in doubt be elected,
//!   which needs the vote of every voter since the last committed configuration.
//! - The term of these entries, the *epoch*, is [`EPOCH_STEP`] higher than any term that a survivor has seen, so any
//!   leader of the old majority has an older term.
//! - The rest is a normal `kick`: the lost stores' replicas, and then the stores, get tombstones.

pub(crate) mod directories;
mod loss;
pub(crate) mod running;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_raft_core::confchange::{self, ConfigurationChange};
use pontoon_raft_core::quorum::{VoteResult, joint};
use pontoon_raft_core::types::{
    Configuration, Entry, EntryId, GroupId, HardState, LogIndex, Payload, ReplicaId, StoreId, Term,
};
use pontoon_storage::records::{Event, GroupRecords};
use pontoon_storage::{Batch, GroupWrite};

use crate::meta::{MetaCommand, Registry};

/// A recovery raises the group's term by this much. That is more than the number of elections that the lost
/// majority can have held unseen, and far too little to exhaust the terms.
pub(crate) const EPOCH_STEP: u64 = 1 << 20;

/// The surviving state of a group on one store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Left {
    /// The replica.
    pub replica: ReplicaId,
    /// The surviving replica's term and vote.
    pub hard_state: HardState,
    /// The last commit index that the surviving replica recorded.
    pub commit: LogIndex,
    /// The index of the surviving replica's last log entry.
    pub last_index: LogIndex,
    /// The term of the surviving replica's last log entry.
    pub last_term: Term,
    /// The surviving replica's current Raft configuration.
    pub configuration: Configuration,
}

impl Left {
    /// Extracts a group's surviving Raft state from a stopped store's log records. Returns `None` if the
    /// store does not have the group.
    #[must_use]
    pub fn of(records: &GroupRecords) -> Option<Self> {
        let state = records.state.as_ref()?;
        let mut log = Walk::default();
        records.history.iter().for_each(|recorded| log.take(&recorded.event));
        let (_, configuration) = log.configurations.pop()?;
        let last_term = log.terms.last().map_or(state.snapshot.term, |(_, term)| *term);
        Some(Self {
            replica: state.replica,
            hard_state: state.hard_state,
            commit: state.commit,
            last_index: state.last_index,
            last_term,
            configuration,
        })
    }

    fn log(&self) -> (Term, LogIndex) {
        (self.last_term, self.last_index)
    }
}

/// Tracks the configurations and terms of a log while its records are replayed. Each is listed with the log
/// index at which it begins, in ascending order.
#[derive(Default)]
struct Walk {
    configurations: Vec<(LogIndex, Configuration)>,
    terms: Vec<(LogIndex, Term)>,
}

impl Walk {
    fn begin(&mut self, index: LogIndex, term: Term, configuration: &Configuration) {
        self.configurations = vec![(index, configuration.clone())];
        self.terms = vec![(index, term)];
    }

    fn append(&mut self, index: LogIndex, term: Term, configuration: Option<&Configuration>) {
        if self.terms.last().is_none_or(|(_, last)| *last != term) {
            self.terms.push((index, term));
        }
        if let Some(configuration) = configuration {
            self.configurations.push((index, configuration.clone()));
        }
    }

    fn take(&mut self, event: &Event) {
        match event {
            Event::Created(_) | Event::Destroyed => *self = Self::default(),
            Event::AsOf(base) => {
                self.begin(base.snapshot.index, base.snapshot.term, &base.snapshot.configuration);
                let mut index = base.snapshot.index;
                for mark in &base.entries {
                    index = index.next();
                    if let Some(mark) = mark {
                        self.append(index, mark.term, mark.configuration.as_deref());
                    }
                }
            }
            Event::Snapshot(meta) => self.begin(meta.index, meta.term, &meta.configuration),
            Event::Truncate(from) => {
                self.configurations.retain(|(index, _)| index < from);
                self.terms.retain(|(index, _)| index < from);
            }
            Event::Append { first, entries } => {
                for (mark, n) in entries.iter().zip(0..) {
                    self.append(*first + n, mark.term, mark.configuration.as_deref());
                }
            }
            Event::HardState(_) | Event::Commit(_) | Event::Leads(_) | Event::Compact(_) => {}
        }
    }
}

/// The recovery plan for one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The surviving voters are a quorum, so the group needs no recovery.
    Intact,
    /// The group has lost its quorum, and gets a new configuration.
    Forced(Box<Forced>),
    /// No replica survives, so the group can only be deleted.
    Gone,
    /// No plan can be made yet. These surviving stores have voters of the group, and their data directories
    /// are needed to find the most up-to-date log.
    Missing(BTreeSet<StoreId>),
}

/// A new configuration for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forced {
    /// The replica with the most up-to-date log.
    pub best: Left,
    /// The group's voters after the recovery.
    pub voters: BTreeSet<ReplicaId>,
    /// The group's learners after the recovery.
    pub learners: BTreeSet<ReplicaId>,
    /// The term of the configuration entries that the recovery appends to the group's log.
    pub epoch: Term,
    /// The lost voters formed a quorum, or a membership change may have made them one. So they may have committed entries
    /// that no survivor has.
    pub may_have_lost: bool,
}

/// Plans the recovery of one group from quorum loss. `left` is its Raft state in each surviving data
/// directory, `hosts` are its stores according to the registry, and `lost` are the stores declared lost.
///
/// It knows only of the membership changes that `left` shows. [`fate`] also considers those that the registry has requested.
#[must_use]
pub fn decide(left: &[Left], hosts: &BTreeSet<StoreId>, lost: &BTreeSet<StoreId>) -> Fate {
    decide_among(left, hosts, &|replica| lost.contains(&replica.store), &BTreeSet::new(), &BTreeSet::new())
}

/// The surviving replicas of one group.
#[derive(Clone, Debug, Default)]
pub struct Remains {
    /// The Raft state of each replica.
    pub left: Vec<Left>,
    /// The stores whose replicas may have lost their last log record.
    pub in_doubt: BTreeSet<StoreId>,
}

/// Like [`decide`], with the group's hosts from the registry. A replica that the registry has removed counts as lost: a
/// survivor's configuration may be old enough to list it.
#[must_use]
pub fn fate(
    registry: Option<&Registry>,
    group: GroupId,
    remains: &Remains,
    lost: &BTreeSet<StoreId>,
) -> Fate {
    let record = registry.and_then(|registry| registry.group(group));
    let is_lost = |replica: ReplicaId| {
        lost.contains(&replica.store) || record.is_some_and(|it| it.has_removed(replica))
    };
    let left: Vec<_> = remains.left.iter().filter(|it| !is_lost(it.replica)).cloned().collect();
    let hosts = record.iter().flat_map(|it| &it.replicas).map(|replica| StoreId(replica.store));
    let changing = loss::changing(record, registry.and_then(|it| it.meta.as_ref()), &left, lost);
    decide_among(&left, &hosts.collect(), &is_lost, &remains.in_doubt, &changing)
}

fn decide_among(
    left: &[Left],
    hosts: &BTreeSet<StoreId>,
    is_lost: &dyn Fn(ReplicaId) -> bool,
    in_doubt: &BTreeSet<StoreId>,
    changing: &BTreeSet<ReplicaId>,
) -> Fate {
    let votes = |l: &Left| l.configuration.is_voter(l.replica);
    // Ignore a joining replica that has not received a configuration yet. A learner can have applied entries that every
    // surviving voter lacks, and could never follow a shorter log.
    let known = left.iter().filter(|l| !l.configuration.voters.is_empty());
    let Some(best) = known.clone().max_by_key(|l| (l.log(), votes(l))) else {
        // No replica has this number, so only the loss of the store counts.
        let survives = |store: &StoreId| !is_lost(ReplicaId { store: *store, number: u64::MAX });
        let elsewhere: BTreeSet<_> = hosts
            .iter()
            .copied()
            .filter(|host| survives(host) && left.iter().all(|l| l.replica.store != *host))
            .collect();
        return if elsewhere.is_empty() { Fate::Gone } else { Fate::Missing(elsewhere) };
    };
    // Only a voter campaigns, so its configuration decides whether there is a quorum.
    let candidate = known.filter(|l| votes(l)).max_by_key(|l| l.log()).unwrap_or(best);
    let configurations = [&candidate.configuration, &best.configuration];
    let voters_of = |it: &Configuration| &it.voters | &it.outgoing_voters;
    // A replica in doubt counts only in an election that every voter grants (`doubt.rs` in `pontoon_raft_core`).
    let is_weak = |replica: ReplicaId| is_lost(replica) || in_doubt.contains(&replica.store);
    if !voters_of(&candidate.configuration).into_iter().any(is_lost)
        || joint::vote(&candidate.configuration, |replica| Some(!is_weak(replica))) == VoteResult::Won
    {
        return Fate::Intact;
    }
    let mut voters: BTreeSet<_> =
        configurations.into_iter().flat_map(voters_of).filter(|replica| !is_lost(*replica)).collect();
    let given: BTreeSet<_> = left.iter().map(|l| l.replica).collect();
    let missing: BTreeSet<_> = voters.difference(&given).map(|replica| replica.store).collect();
    if !missing.is_empty() {
        return Fate::Missing(missing);
    }
    voters.insert(best.replica);
    let all_learners = best.configuration.learners.iter().chain(&best.configuration.next_learners).copied();
    let learners = all_learners.filter(|replica| !is_lost(*replica) && !voters.contains(replica)).collect();
    let term = left.iter().map(|l| l.hard_state.term.max(l.last_term)).max().unwrap_or_default();
    let may_have_lost = [candidate, best].into_iter().any(|it| loss::is_possible(it, changing, is_weak));
    Fate::Forced(Box::new(Forced {
        best: best.clone(),
        voters,
        learners,
        epoch: Term(term.0 + EPOCH_STEP),
        may_have_lost,
    }))
}

impl Forced {
    /// Returns the sequence of Raft configurations that the recovery appends, leading from the group's
    /// current one to the new one.
    fn configurations(&self) -> Vec<Configuration> {
        let mut chain = Vec::new();
        let mut outgoing_voters = self.best.configuration.voters.clone();
        if self.best.configuration.is_joint()
            && let Ok(left) = confchange::apply(&self.best.configuration, &ConfigurationChange::Leave)
        {
            outgoing_voters.clone_from(&left.voters);
            chain.push(left);
        }
        let new = Configuration {
            voters: self.voters.clone(),
            learners: self.learners.clone(),
            ..Configuration::default()
        };
        chain.push(Configuration { outgoing_voters, ..new.clone() });
        chain.push(new);
        chain
    }

    /// Builds the log write for the surviving replica with the most up-to-date log. It appends the new
    /// configuration entries, followed by `commands`.
    #[must_use]
    pub fn write(&self, group: GroupId, commands: &[(EntryId, MetaCommand)]) -> GroupWrite {
        self.write_with(group, commands.iter().map(|(id, command)| (*id, command.to_bytes())).collect())
    }

    /// Like [`Self::write`], with the encoded commands of any state machine.
    pub(crate) fn write_with(&self, group: GroupId, commands: Vec<(EntryId, Bytes)>) -> GroupWrite {
        let configurations =
            self.configurations().into_iter().map(|c| (EntryId::NONE, Payload::Configuration(c)));
        let commands = commands.into_iter().map(|(id, command)| (id, Payload::Command(command)));
        let first = self.best.last_index.next();
        let entries: Vec<_> = configurations
            .chain(commands)
            .zip(0..)
            .map(|((id, payload), n)| Entry { index: first + n, term: self.epoch, id, payload })
            .collect();
        GroupWrite {
            group,
            // Record a vote for this replica, as if it had been elected, so that no other replica can lead in
            // this term.
            hard_state: Some(HardState { term: self.epoch, voted_for: Some(self.best.replica) }),
            commit: entries.last().map(|entry| entry.index),
            entries,
            leads: Some(self.epoch),
            ..GroupWrite::default()
        }
    }
}

/// Builds one atomic batch of log writes per surviving data directory. `forced` lists the recovered groups
/// with their new configurations. If the meta group is among them, `commands` are appended to its log.
#[must_use]
pub fn batches(
    forced: &BTreeMap<GroupId, Forced>,
    commands: &[(EntryId, MetaCommand)],
) -> BTreeMap<StoreId, Batch> {
    let mut batches: BTreeMap<StoreId, Batch> = BTreeMap::new();
    for (group, forced) in forced {
        let commands = if *group == crate::meta::META_GROUP { commands } else { &[] };
        let batch = batches.entry(forced.best.replica.store).or_default();
        batch.groups.push(forced.write(*group, commands));
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(store: u64) -> ReplicaId {
        ReplicaId { store: StoreId(store), number: 1 }
    }

    fn left(store: u64, last_term: u64, last_index: u64, voters: &[u64]) -> Left {
        Left {
            replica: id(store),
            hard_state: HardState { term: Term(last_term + 1), voted_for: None },
            commit: LogIndex(last_index),
            last_index: LogIndex(last_index),
            last_term: Term(last_term),
            configuration: Configuration::of_voters(voters.iter().map(|v| id(*v))),
        }
    }

    fn stores(ids: &[u64]) -> BTreeSet<StoreId> {
        ids.iter().map(|id| StoreId(*id)).collect()
    }

    fn forced(fate: Fate) -> (u64, Vec<u64>, u64, bool) {
        let Fate::Forced(forced) = fate else { panic!("{fate:?}") };
        let voters = forced.voters.iter().map(|v| v.store.0).collect();
        (forced.best.replica.store.0, voters, forced.epoch.0 - EPOCH_STEP, forced.may_have_lost)
    }

    #[test]
    fn the_newest_log_continues_with_all_surviving_voters() {
        let three = stores(&[1, 2, 3]);
        let one = decide(&[left(3, 4, 90, &[1, 2, 3])], &three, &stores(&[1, 2]));
        assert_eq!(forced(one), (3, vec![3], 5, true));
        let two = [left(3, 4, 90, &[1, 2, 3]), left(2, 5, 80, &[1, 2, 3])];
        assert_eq!(decide(&two, &three, &stores(&[1])), Fate::Intact);
        let five = &[1, 2, 3, 4, 5];
        let two = [left(3, 4, 90, five), left(2, 5, 80, five)];
        let fate = decide(&two, &stores(five), &stores(&[1, 4, 5]));
        assert_eq!(forced(fate), (2, vec![2, 3], 6, true), "the last term counts more than the length");
        // Two of four voters are lost. Each committed entry was on at least three voters, so a survivor has
        // it and no write is lost.
        let four = &[1, 2, 3, 4];
        let two = [left(3, 4, 90, four), left(2, 4, 95, four)];
        assert_eq!(forced(decide(&two, &stores(four), &stores(&[1, 4]))), (2, vec![2, 3], 5, false));
    }

    #[test]
    fn missing_directories_of_survivors_are_reported() {
        let five = &[1, 2, 3, 4, 5];
        let fate = decide(&[left(3, 4, 90, five)], &stores(five), &stores(&[1, 4, 5]));
        assert_eq!(fate, Fate::Missing(stores(&[2])));
        assert_eq!(decide(&[], &stores(&[1, 2]), &stores(&[1])), Fate::Missing(stores(&[2])));
        assert_eq!(decide(&[], &stores(&[1]), &stores(&[1])), Fate::Gone);
        // A joining replica that has received no entries cannot restore the group.
        assert_eq!(decide(&[left(3, 0, 0, &[])], &stores(&[1, 3]), &stores(&[1])), Fate::Gone);
    }

    #[test]
    fn halves_of_a_joint_configuration_count_and_a_learner_is_the_last_resort() {
        let mut joint = left(3, 4, 90, &[3, 4]);
        joint.configuration.outgoing_voters = [id(1), id(2)].into();
        let all = stores(&[1, 2, 3, 4]);
        let fate = decide(&[joint.clone(), left(4, 4, 80, &[1, 2])], &all, &stores(&[1, 2]));
        let Fate::Forced(one) = &fate else { panic!("{fate:?}") };
        assert!(!one.may_have_lost, "an entry had to be on one of the incoming voters, too");
        let chain = one.configurations();
        assert!(!chain[0].is_joint() && chain[1].is_joint(), "{chain:?}");
        assert_eq!((chain.len(), &chain[1].outgoing_voters), (3, &chain[0].voters));
        assert_eq!(confchange::apply(&chain[1], &ConfigurationChange::Leave).as_ref(), Ok(&chain[2]));
        assert_eq!(forced(fate), (3, vec![3, 4], 5, false));
        let mut learner = left(9, 4, 70, &[1, 2, 3]);
        learner.configuration.learners = [id(9)].into();
        let fate = decide(&[learner], &stores(&[1, 2, 3, 9]), &stores(&[1, 2, 3]));
        assert_eq!(forced(fate), (9, vec![9], 5, true));
    }

    #[test]
    fn a_learner_with_a_longer_log_continues_with_the_voters() {
        let mut learner = left(9, 4, 95, &[1, 2, 3]);
        learner.configuration.learners = [id(9)].into();
        let both = [left(3, 4, 90, &[1, 2, 3]), learner];
        let hosts = stores(&[1, 2, 3, 9]);
        assert_eq!(forced(decide(&both, &hosts, &stores(&[1, 2]))), (9, vec![3, 9], 5, true));
        assert_eq!(decide(&both, &hosts, &stores(&[1])), Fate::Intact);
    }

    /// Returns a registry in which `default` has a voter on each of these stores.
    fn registry(stores: &[u64]) -> Registry {
        Registry::bootstrap(
            stores.iter().map(|&store| crate::meta::StoreRecord { store, ..Default::default() }),
        )
    }

    #[test]
    fn a_quorum_of_one_half_of_a_joint_configuration_may_have_committed_writes() {
        let may_have_lost = |incoming, outgoing: &[u64], commit| {
            let mut joint = Left { commit: LogIndex(commit), ..left(3, 4, 90, incoming) };
            joint.configuration.outgoing_voters = outgoing.iter().map(|voter| id(*voter)).collect();
            let both = [Left { replica: id(4), ..joint.clone() }, joint];
            forced(decide(&both, &stores(&[1, 2, 3, 4]), &stores(&[1, 2]))).3
        };
        assert!(may_have_lost(&[1, 3, 4], &[1, 2, 3], 89), "they may never have entered it");
        assert!(!may_have_lost(&[1, 3, 4], &[1, 2, 3], 90));
        assert!(may_have_lost(&[1, 2, 4], &[1, 3, 4], 90), "they may have left it");
    }

    #[test]
    fn half_of_the_voters_may_have_committed_writes_if_they_had_a_quorum_of_the_registry() {
        let left = [3, 4].map(|store| left(store, 4, 90, &[1, 2, 3, 4])).into();
        let remains = Remains { left, ..Remains::default() };
        let may_have_lost =
            |registry: &Registry| forced(fate(Some(registry), GroupId(1), &remains, &stores(&[1, 2]))).3;
        let mut four = registry(&[1, 2, 3, 4]);
        assert!(!may_have_lost(&four));
        four.meta = registry(&[1, 2, 3]).meta;
        assert!(may_have_lost(&four), "they may have removed a survivor");
    }

    #[test]
    fn a_survivor_in_doubt_gives_no_quorum_without_the_lost_voter() {
        let registry = registry(&[1, 2, 3]);
        let remains = Remains {
            left: vec![left(2, 4, 90, &[1, 2, 3]), left(3, 4, 80, &[1, 2, 3])],
            in_doubt: stores(&[2]),
        };
        let of = |lost| fate(Some(&registry), GroupId(1), &remains, &stores(lost));
        assert_eq!(forced(of(&[1])), (2, vec![2, 3], 5, true));
        assert_eq!(of(&[7]), Fate::Intact, "all voters can grant an election");
    }

    #[test]
    fn a_replica_that_the_registry_has_removed_is_neither_awaited_nor_used() {
        // The group has moved from store 4 to store 2, and store 3 has missed that.
        let (registry, old) = (registry(&[1, 2, 3]), &[1, 3, 4]);
        let of = |left, lost| {
            fate(Some(&registry), GroupId(1), &Remains { left, ..Remains::default() }, &stores(lost))
        };
        assert_eq!(forced(of(vec![left(3, 4, 50, old)], &[1, 2])), (3, vec![3], 5, true));
        assert_eq!(of(vec![left(4, 4, 60, old)], &[1, 2, 3]), Fate::Gone);
    }

    #[test]
    fn recovery_entries_follow_the_newest_log() {
        let fate = decide(&[left(3, 4, 90, &[1, 2, 3])], &stores(&[1, 2, 3]), &stores(&[1, 2]));
        let Fate::Forced(forced) = fate else { panic!("{fate:?}") };
        let commands = [(EntryId(1), MetaCommand::default()), (EntryId(2), MetaCommand::default())];
        let groups = BTreeMap::from([(GroupId(0), (*forced).clone()), (GroupId(1), *forced)]);
        let batches = batches(&groups, &commands);
        let batch = &batches[&StoreId(3)];
        assert_eq!((batches.len(), batch.groups.len()), (1, 2));
        let indexes: Vec<_> = batch.groups[0].entries.iter().map(|e| (e.index.0, e.term)).collect();
        let epoch = Term(5 + EPOCH_STEP);
        assert_eq!(indexes, [(91, epoch), (92, epoch), (93, epoch), (94, epoch)]);
        assert_eq!((batch.groups[0].commit, batch.groups[1].entries.len()), (Some(LogIndex(94)), 2));
        assert_eq!(batch.groups[0].hard_state, Some(HardState { term: epoch, voted_for: Some(id(3)) }));
    }
}
