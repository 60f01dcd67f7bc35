//! The exchange of checks between replicas. It compares their initial voters (`peers/origins.rs`), and notifies a
//! replica that was removed, to which Raft sends nothing more.

use std::collections::BTreeMap;
use std::sync::Arc;

use pontoon_proto::peer::features;
use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, StoreId};
use pontoon_raft_core::{Group, GroupMap};
use pontoon_storage::GroupLog;
use pontoon_transport::Transport;
use pontoon_transport::internal::ReplicaCheck;
use tokio::sync::watch;

use crate::error::ReplicaProblem;
use crate::group_host::GroupHost;
use crate::monitoring::log_digest::LogDigest;
use crate::peers::features::Features;
use crate::peers::origins::{Origin, PeerFilter};

static CONFLICTS: LogDigest = LogDigest::new("more replicas have conflicting initial voters");

/// The problems of a store's replicas.
pub(crate) type Problems = watch::Sender<BTreeMap<GroupId, ReplicaProblem>>;

/// The filters of one shard's replicas. A replica that a registry has placed has none.
pub(crate) struct ReplicaChecks {
    filters: GroupMap<Box<PeerFilter>>,
    transport: Transport,
    features: Arc<Features>,
    problems: Problems,
}

fn has_entries(core: &Group<GroupLog>) -> bool {
    core.last_index() > LogIndex::ZERO
}

/// Returns whether the replica's configuration is committed and does not include `replica`.
fn excludes(core: &Group<GroupLog>, replica: ReplicaId) -> bool {
    core.configuration_index() <= core.commit_index() && !core.configuration().members().contains(&replica)
}

fn is_unchecked(features: &Features, store: StoreId) -> bool {
    features.of(store).is_some_and(|features| features & features::REPLICA_CHECKS == 0)
}

impl ReplicaChecks {
    pub(crate) fn new(transport: Transport, features: Arc<Features>, problems: Problems) -> Self {
        Self { filters: GroupMap::default(), transport, features, problems }
    }

    /// Starts to filter the messages of an opened replica, and requests the origins of its peers.
    pub(crate) fn open(&mut self, host: &GroupHost, origin: Origin) {
        self.filters.insert(host.shared.id, Box::new(PeerFilter::new(origin)));
        for peer in host.core.configuration().members().into_iter().filter(|peer| *peer != host.core.id()) {
            self.send(host, peer, true);
        }
    }

    pub(crate) fn close(&mut self, group: GroupId) {
        if self.filters.remove(&group).is_some() {
            self.problems.send_if_modified(|problems| problems.remove(&group).is_some());
        }
    }

    fn send(&self, host: &GroupHost, to: ReplicaId, wants_reply: bool) {
        let (core, filter) = (&host.core, self.filters.get(&host.shared.id));
        self.transport.send_check(ReplicaCheck {
            group: host.shared.id,
            from: core.id(),
            to,
            initial_voters: filter.map(|filter| filter.origin.voters.clone()).unwrap_or_default(),
            has_entries: has_entries(core),
            wants_reply,
            removed_in: (core.is_leader() && excludes(core, to)).then(|| core.term()),
        });
    }

    /// Returns the message if the replica may process it. Otherwise requests the missing origins.
    pub(crate) fn filter(&mut self, host: &GroupHost, now: u64, message: Message) -> Option<Message> {
        let Some(filter) = self.filters.get_mut(&host.shared.id) else { return Some(message) };
        let (core, from, features) = (&host.core, message.from, &*self.features);
        if !filter.accepts(core.id(), has_entries(core), from, |store| is_unchecked(features, store)) {
            let mut peers = filter.missing(core.id(), |store| is_unchecked(features, store));
            peers.push(from);
            peers.retain(|peer| filter.may_ask(*peer, now));
            filter.hold(message);
            for peer in peers {
                self.send(host, peer, true);
            }
            return None;
        }
        match message.body {
            // The replica was added again.
            Body::AppendEntries(_) | Body::Heartbeat(_)
                if filter.removed_in.is_some_and(|term| term <= message.term) =>
            {
                filter.removed_in = None;
                self.publish(host);
            }
            Body::PreVote(_) | Body::RequestVote(_) | Body::ReadIndex { .. } => {
                self.notify_if_removed(host, from);
            }
            _ => {}
        }
        Some(message)
    }

    /// Handles a peer's check. Returns the buffered messages that the replica may now process.
    pub(crate) fn receive(&mut self, host: &GroupHost, check: ReplicaCheck) -> Vec<Message> {
        let (core, group, features) = (&host.core, host.shared.id, &*self.features);
        if check.to != core.id() {
            return Vec::new();
        }
        let mut released = Vec::new();
        if let Some(filter) = self.filters.get_mut(&group) {
            let is_new_conflict = filter.record(check.from, check.initial_voters, check.has_entries);
            match filter.conflict(check.from) {
                Some(conflict) if is_new_conflict && CONFLICTS.should_log() => {
                    tracing::error!(%group, "{conflict}");
                }
                Some(_) => {}
                // A replica that is about to be added has no entries and no configuration.
                None if has_entries(core) || !filter.origin.voters.is_empty() => {
                    filter.removed_in =
                        filter.removed_in.max(check.removed_in.filter(|term| *term >= core.term()));
                }
                None => {}
            }
            released = filter.release(core.id(), has_entries(core), |store| is_unchecked(features, store));
            self.publish(host);
        }
        if check.wants_reply {
            self.send(host, check.from, false);
        }
        released
    }

    /// Notifies `replica` if this leader has committed its removal.
    pub(crate) fn notify_if_removed(&self, host: &GroupHost, replica: ReplicaId) {
        if host.core.is_leader()
            && self.filters.contains_key(&host.shared.id)
            && excludes(&host.core, replica)
        {
            self.send(host, replica, false);
        }
    }

    /// Runs when the replica's role, leader or configuration has changed, before the new leader is published.
    pub(crate) fn state_changed(&mut self, host: &GroupHost) {
        let Some(filter) = self.filters.get_mut(&host.shared.id) else { return };
        let core = &host.core;
        let has_stepped_down = host.shared.leader() == Some(core.id().store) && !core.is_leader();
        if has_stepped_down && excludes(core, core.id()) {
            filter.removed_in = Some(core.term());
        }
        self.publish(host);
    }

    /// Publishes the replica's problem, and fails the proposals that wait for a leader if none can come.
    fn publish(&mut self, host: &GroupHost) {
        let (group, core) = (host.shared.id, &host.core);
        let Some(filter) = self.filters.get_mut(&group) else { return };
        let problem = filter.problem(core.configuration(), has_entries(core));
        if problem == filter.published {
            return;
        }
        self.problems.send_modify(|problems| match &problem {
            Some((problem, _)) => drop(problems.insert(group, problem.clone())),
            None => drop(problems.remove(&group)),
        });
        let blocking = problem.as_ref().filter(|(_, blocks)| *blocks);
        host.shared.set_blocked(blocking.is_some());
        if let Some((problem, _)) = blocking {
            host.shared.waiters.reject_unsent(&problem.to_propose_error(group));
        }
        filter.published = problem;
    }
}
