//! The conditions under which a recorded change of stores or replicas holds.
//!
//! Each function returns `None` once it does, and until then the reason to wait. The server and the library both wait by these.

use std::collections::BTreeSet;

use super::META_GROUP;
use super::records::{GroupRecord, Registry, ReplicaRecord, ReplicaState};

/// The reason why a change does not hold yet. A new reason counts as progress.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    /// Work that may take long.
    #[error("{0}")]
    Pending(String),
    /// A group without a quorum.
    #[error("{0}")]
    Blocked(String),
}

impl Wait {
    /// Puts `subject` before the reason.
    #[must_use]
    pub fn about(self, subject: &str) -> Self {
        match self {
            Self::Pending(reason) => Self::Pending(format!("{subject}: {reason}")),
            Self::Blocked(reason) => Self::Blocked(format!("{subject}: {reason}")),
        }
    }
}

fn is_changing(replica: &ReplicaRecord) -> bool {
    !matches!(replica.state(), ReplicaState::Voter | ReplicaState::Learner)
}

fn described(group: &GroupRecord) -> String {
    match group.id() {
        META_GROUP => "the registry".to_owned(),
        _ => format!("the group {:?}", group.name),
    }
}

impl Registry {
    /// Returns a store's name, or its id if it has none.
    #[must_use]
    pub fn store_name(&self, store: u64) -> String {
        let name = self.stores.get(&store).map(|it| it.name.clone()).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| format!("{store:016x}"))
    }

    /// Describes a group that has no quorum on the `alive` stores, with the remedies.
    #[must_use]
    pub fn quorum_loss(&self, group: &GroupRecord, alive: &BTreeSet<u64>) -> Option<String> {
        (!group.has_quorum(alive)).then(|| {
            let down = group.voters().filter(|voter| !alive.contains(&voter.store));
            let down = Vec::from_iter(down.map(|voter| self.store_name(voter.store))).join(", ");
            let deletion = if group.id() == META_GROUP { "" } else { ", delete the group," };
            format!(
                "{} has no quorum, because the stores [{down}] are down; start them{deletion} or run a recovery",
                described(group)
            )
        })
    }

    /// Returns the reason why one of `groups` is still changing its replicas, or cannot change them.
    pub fn groups_wait<'a>(
        &'a self,
        groups: impl IntoIterator<Item = &'a GroupRecord>,
        alive: &BTreeSet<u64>,
    ) -> Option<Wait> {
        let groups = Vec::from_iter(groups);
        if let Some(reason) =
            self.meta.iter().chain(groups.clone()).find_map(|it| self.quorum_loss(it, alive))
        {
            return Some(Wait::Blocked(reason));
        }
        let group = groups.into_iter().find(|group| group.replicas.iter().any(is_changing))?;
        let change = |replica: &ReplicaRecord| {
            let verb = match replica.state() {
                ReplicaState::Removing => "removing",
                _ => "adding",
            };
            let down = if alive.contains(&replica.store) { "" } else { " (down)" };
            format!("{verb} its replica on store {}{down}", self.store_name(replica.store))
        };
        let changes = Vec::from_iter(group.replicas.iter().filter(|it| is_changing(it)).map(change));
        Some(Wait::Pending(format!("{} is {}", described(group), changes.join(" and "))))
    }

    /// Like [`Self::groups_wait`], for groups that have to change, and so always returns a reason.
    pub fn placement_wait<'a>(
        &'a self,
        groups: impl IntoIterator<Item = &'a GroupRecord>,
        alive: &BTreeSet<u64>,
    ) -> Wait {
        self.groups_wait(groups, alive).unwrap_or_else(|| {
            Wait::Pending(match self.permits().next() {
                Some((store, _)) => format!("store {} has a maintenance permit", self.store_name(store)),
                None => "the next step is not planned yet; a new replica needs a store that is up, has free space and is not \
                         draining"
                    .to_owned(),
            })
        })
    }

    /// A removal holds once the store has a tombstone. It gets that after every group has confirmed, with a quorum, a
    /// configuration without it.
    #[must_use]
    pub fn removal_wait(&self, store: u64, alive: &BTreeSet<u64>) -> Option<Wait> {
        if self.removed.contains_key(&store) {
            return None;
        }
        let subject = match (self.store_name(store), self.replicas_on(store)) {
            (name, 0) => format!("the registry still counts on store {name}"),
            (name, replicas) => format!("store {name} still has {replicas} replicas"),
        };
        Some(
            self.placement_wait(self.group_sorts().filter(|it| it.on(store).is_some()), alive)
                .about(&subject),
        )
    }

    /// A learner's promotion holds once the store votes in every group that lacks a voter and can use it.
    #[must_use]
    pub fn promotion_wait(&self, store: u64, alive: &BTreeSet<u64>) -> Option<Wait> {
        let lacks_it = |group: &&GroupRecord| {
            group.voters().count() < self.target_voters(group)
                && group.voters().all(|voter| voter.store != store)
                && group.has_quorum(alive)
                && (group.wished == 0 || self.sites.accepts(store))
        };
        let groups = Vec::from_iter(self.group_sorts().filter(lacks_it));
        let subject = || format!("store {} does not vote in all its groups yet", self.store_name(store));
        (!groups.is_empty()).then(|| self.placement_wait(groups, alive).about(&subject()))
    }

    /// A replica count holds once the group has that many voters, and no other replica.
    #[must_use]
    pub fn replica_count_wait(&self, group: &GroupRecord, alive: &BTreeSet<u64>) -> Option<Wait> {
        let (voters, target) = (group.voters().count(), self.target_voters(group));
        let subject = || format!("{:?} has {voters} voters, and is to have {target}", group.name);
        (voters != target || group.replicas.len() != target)
            .then(|| self.placement_wait([group], alive).about(&subject()))
    }
}
