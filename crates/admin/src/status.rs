//! `status`: the cluster as this store sees it, and one group as one of its replicas sees it.

use std::collections::BTreeSet;
use std::time::Duration;

use pontoon_cluster::{fatal_errors, observed, restart};
use pontoon_gateway::{Caller, Relay};
use pontoon_proto::v1 as api;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::status_response::View;
use pontoon_raft_core::ServerPhase;
use pontoon_raft_core::types::{GroupId, ReplicaId, Role, StoreId};
use pontoon_registry::{GroupKind, META_GROUP, Registry, ReplicaRecord, ReplicaState, StoreState};
use pontoon_storage::Space;
use pontoon_transport::{Direction, Lane};
use tonic::{Request, Response, Status};

use super::AdminService;
use super::remote::{Position, Positions};

fn store_state(state: StoreState) -> api::StoreState {
    match state {
        StoreState::Member => api::StoreState::Member,
        StoreState::Joining | StoreState::Reserved => api::StoreState::Joining,
        StoreState::Leaving => api::StoreState::Leaving,
        StoreState::Kicked => api::StoreState::Kicked,
    }
}

pub(super) fn group_kind(kind: GroupKind) -> api::GroupKind {
    match kind {
        GroupKind::Meta => api::GroupKind::Meta,
        GroupKind::Kv => api::GroupKind::Kv,
        GroupKind::Log => api::GroupKind::Log,
    }
}

impl AdminService {
    pub(super) async fn status_of(
        &self,
        mut request: Request<api::StatusRequest>,
    ) -> Result<Response<api::StatusResponse>, Status> {
        let name = request.get_ref().group.clone();
        let view = if !name.is_empty() {
            let (group, kind) = self.group_named(request.extensions(), &name).await?;
            let registry = self.registry();
            if let Some(record) = registry.group(group).filter(|record| self.is_remote(record)) {
                let channel = self.forward_to_voter(record, &mut request).await?;
                return AdminClient::new(channel).status(request).await;
            }
            View::Group(self.group_status(&name, group, kind).await?)
        } else if Caller::is_owner(request.extensions()) {
            return Err(Status::permission_denied(
                "an owner sees the status of its own keyspaces and logs; name one: `pontoon status --group NAME`",
            ));
        } else if Relay::hops(&request) > 0 {
            View::Cluster(self.cluster_status(&Positions::new()))
        } else {
            let registry = self.registry();
            let live = registry.all_groups().filter(|group| group.retired.is_none()).collect();
            View::Cluster(self.cluster_status(&self.remote_positions(live).await))
        };
        Ok(Response::new(api::StatusResponse { view: Some(view) }))
    }

    /// Describes the cluster, given the positions of the groups on other stores.
    pub(super) fn cluster_status(&self, remote: &Positions) -> api::ClusterStatus {
        let registry = self.registry();
        let mut groups = Vec::new();
        for record in registry.all_groups() {
            let replicas = record.replicas.iter().map(|r| r.store).collect();
            let kind =
                if record.id() == META_GROUP { api::GroupKind::Meta } else { group_kind(record.kind()) };
            let Position { term, leader, applied } = self.position(record.id(), remote);
            let (group, group_id) = (record.name.clone(), record.group);
            groups.push(api::GroupSummary {
                group,
                group_id,
                kind: kind.into(),
                leader,
                term,
                replicas,
                applied,
            });
        }
        let stores = self
            .store_summaries(&registry, |store| groups.iter().filter(|g| g.leader == Some(store)).count());
        // Soft-deleted groups count towards the stores' replicas above, but are not listed because they serve no requests.
        groups.retain(|g| registry.groups.get(&g.group_id).is_none_or(|group| group.retired.is_none()));
        let connections = self.connections();
        let flow = Some(self.flow());
        let leftovers = self.leftovers(&registry);
        let troubles = self.troubles(&registry);
        api::ClusterStatus {
            cluster: self.store.header.cluster,
            stores,
            groups,
            connections,
            flow,
            leftovers,
            troubles,
        }
    }

    /// Describes the stores, at a cost that does not depend on the number of groups.
    pub(super) fn list_of_stores(&self) -> Vec<api::StoreSummary> {
        let known = self.store.node.leaders();
        self.store_summaries(&self.registry(), |store| known.get(&StoreId(store)).copied().unwrap_or(0))
    }

    /// `known_leads` returns the number of groups whose leader this store knows to be on another, or on itself.
    fn store_summaries(
        &self,
        registry: &Registry,
        known_leads: impl Fn(u64) -> usize,
    ) -> Vec<api::StoreSummary> {
        let links = self.store.node.transport().links();
        let (reached, leads) =
            (observed(&self.store.node).alive, pontoon_node::internal::reported_leads(&links));
        let meta_replicas_on = |store| {
            registry.meta.iter().flat_map(|meta| &meta.replicas).filter(|it| it.store == store).count()
        };
        let mut refused = self.store.node.refused_stores();
        let mut stores: Vec<_> = registry
            .stores
            .values()
            .map(|store| (store, refused.remove(&StoreId(store.store))))
            .map(|(store, fenced)| api::StoreSummary {
                store: store.store,
                name: store.name.clone(),
                address: store.peer_address.clone(),
                client: store.client_address.clone(),
                state: match fenced {
                    Some(_) => api::StoreState::Fenced,
                    None => store_state(store.state()),
                }
                .into(),
                // Count the groups that `store` leads. Some leaders may be unknown here, so this store
                // takes the count that `store` reported if that is higher.
                leaders: known_leads(store.store).max(
                    leads.get(&store.store).copied().filter(|_| reached.contains(&store.store)).unwrap_or(0),
                ) as u64,
                replicas: (registry.replicas_on(store.store) + meta_replicas_on(store.store)) as u64,
                alive: reached.contains(&store.store),
                fenced,
                zone: registry.sites.zone(store.store).to_owned(),
                draining: registry.sites.is_draining(store.store),
            })
            .collect();
        stores.sort_by(|a, b| a.name.cmp(&b.name));
        stores
    }

    /// Returns this store's health warnings.
    fn troubles(&self, registry: &Registry) -> Vec<String> {
        let mut troubles = Vec::new();
        if let Some(reason) = fatal_errors::failure(&self.store.node, &self.store.engine) {
            troubles.push(format!("this store has hit a fatal error and is about to restart: {reason}"));
        }
        for group in &*self.store.node.stopped_replicas().borrow() {
            let name = registry.group(*group).map_or_else(|| group.to_string(), |group| group.name.clone());
            troubles.push(format!(
                "the state machine of the replica of {name} here has failed; it is reopened with back-off; the log \
                 says why"
            ));
        }
        troubles.extend(self.store.node.diverged_groups().into_values());
        troubles.extend(self.store.node.log().no_space().map(|no_space| no_space.to_string()));
        troubles.extend(self.files.warnings());
        troubles.extend(self.exposure.warnings());
        let history = restart::history();
        if history.restarts > 0 {
            troubles.push(format!(
                "this store has restarted itself {} times; the last cause was: {}",
                history.restarts, history.reason
            ));
        }
        troubles
    }

    /// Counts the local replicas that the registry no longer lists; `None` while the count is unknown.
    fn leftovers(&self, registry: &Registry) -> Option<u64> {
        let log = self.store.node.log();
        let is_gone = |group: &GroupId| match registry.group(*group) {
            Some(record) => log.replica(*group).is_some_and(|here| record.has_removed(here)),
            None => registry.is_deleted(*group),
        };
        let mut left: BTreeSet<_> = log.groups().into_iter().filter(is_gone).collect();
        // Read the list of replicas being destroyed after the list of logs, so that none is missed: a replica
        // is marked as being destroyed before its log is removed.
        let (destroying, all_known) = self.store.directory.being_destroyed();
        left.extend(destroying);
        (all_known || !left.is_empty()).then_some(left.len() as u64)
    }

    pub(super) fn flow(&self) -> api::FlowControl {
        let flow = self.store.node.flow();
        let pools = |view: &pontoon_flow::StoreView| api::FlowPools {
            store: view.store.0,
            eval_regular_bytes: view.eval_available.regular,
            eval_elastic_bytes: view.eval_available.elastic,
            send_regular_bytes: view.send_available.regular,
            send_elastic_bytes: view.send_available.elastic,
            forced_bytes: view.forced_bytes,
            waiting_groups_regular: view.waiting_groups.regular as u64,
            waiting_groups_elastic: view.waiting_groups.elastic as u64,
            waiting_queues: view.waiting_queues as u64,
            window_bytes: view.window_bytes,
        };
        api::FlowControl {
            mode: flow.mode.name().to_owned(),
            regular_limit_bytes: flow.limits.regular_bytes,
            elastic_limit_bytes: flow.limits.elastic_bytes,
            forced_limit_bytes: flow.limits.forced_bytes,
            unaccounted_bytes: flow.unaccounted_bytes,
            elastic_bytes_per_second: flow.elastic_bytes_per_second,
            stores: flow.stores.iter().map(pools).collect(),
        }
    }

    async fn group_status(
        &self,
        name: &str,
        group: GroupId,
        kind: GroupKind,
    ) -> Result<api::GroupStatus, Status> {
        let status = self.store.node.group_status(group).await.ok_or_else(|| {
            Status::failed_precondition(format!(
                "the replica of {name:?} on {} is not open; try again, or see `pontoon explain {name}`",
                self.store.header.name
            ))
        })?;
        let core = &status.core;
        let ago = |at: u64| status.now_ms.saturating_sub(at);
        Ok(api::GroupStatus {
            group: name.to_owned(),
            group_id: group.0,
            kind: group_kind(kind).into(),
            cluster: self.store.header.cluster,
            store: self.store.header.store.0,
            name: self.store.header.name.clone(),
            address: self.peer_address.clone(),
            status: self.member_status(group, core).into(),
            role: match core.role {
                Role::Leader => api::ReplicaRole::Leader,
                Role::Candidate | Role::PreCandidate => api::ReplicaRole::Candidate,
                Role::Follower if core.configuration.is_voter(core.id) => api::ReplicaRole::Follower,
                Role::Follower => api::ReplicaRole::Learner,
            }
            .into(),
            term: core.term.0,
            leader: core.leader.map(|l| l.store.0),
            vote: core.voted_for.map(|v| v.store.0),
            last_election: status.last_election.map(|e| api::Election {
                started_ms_ago: ago(e.started_ms),
                reason: match e.asked {
                    true => api::ElectionReason::LeadershipTransfer,
                    false => api::ElectionReason::Timeout,
                }
                .into(),
                won_ms_ago: e.won_ms.map(ago),
            }),
            election_timer_ms: core.election_timer_ms,
            election_timer_new_ms: core.election_timer_new_ms,
            log_first: status.first_index.0,
            log_last: core.last_index.0,
            commit: core.commit_index.0,
            applied: status.applied.0,
            connections: self.connections(),
            disconnections: self.store.node.transport().links().iter().map(|l| l.disconnections).sum(),
            servers: self.servers(group, core),
            space_low: self.store.node.log().space() != Space::Enough,
            flow: status.flow.unwrap_or_default(),
        })
    }

    /// Returns the membership status of this store's replica.
    pub(super) fn member_status(
        &self,
        group: GroupId,
        core: &pontoon_raft_core::status::Status,
    ) -> api::MemberStatus {
        if core.failed || self.store.node.log().stats().failed.is_some() {
            api::MemberStatus::Failed
        } else if let Some(moving) = self.moving(group) {
            moving
        } else if core.in_doubt {
            api::MemberStatus::InDoubt
        } else if core.leader.is_none() && core.role != Role::Leader {
            api::MemberStatus::Disconnected
        } else {
            api::MemberStatus::ClusterMember
        }
    }

    fn connections(&self) -> Vec<api::Connection> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let connection = |l: pontoon_transport::LinkStatus| api::Connection {
            store: l.store.0,
            direction: match l.direction {
                Direction::Inbound => api::ConnectionDirection::In,
                Direction::Outbound => api::ConnectionDirection::Out,
            }
            .into(),
            lane: match l.lane {
                Lane::Control => api::ConnectionLane::Control,
                Lane::Log => api::ConnectionLane::Log,
                Lane::Snapshot => api::ConnectionLane::Snapshot,
            }
            .into(),
            connected: l.connected,
            since_ms: millis(l.since),
            connected_ms: millis(l.connected_total),
            attempts: l.attempts,
            successes: l.successes,
            disconnections: l.disconnections,
            backoff_ms: millis(l.backoff),
            last_error: l.last_error,
            last_error_kind: l.last_error_kind.map(|kind| kind.name().to_owned()),
            queued_bytes: l.queued_bytes as u64,
            probe_interval_ms: millis(l.probe_interval),
            in_flight_bytes: l.in_flight_bytes as u64,
            large_bytes: l.large_bytes as u64,
            credit_bytes: l.credit_bytes,
            unprocessed_bytes: l.unprocessed_bytes,
            disk_waits_ms: millis(l.disk_waits),
            round_trip_us: self
                .store
                .node
                .transport()
                .round_trip(l.store)
                .filter(|_| (l.direction, l.lane) == (Direction::Outbound, Lane::Control))
                .map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX)),
            waits_for: l.waits_for.map(|what| what.name().to_owned()),
        };
        self.store.node.transport().links().into_iter().map(connection).collect()
    }

    fn servers(&self, group: GroupId, core: &pontoon_raft_core::status::Status) -> Vec<api::GroupServer> {
        let registry = self.registry();
        let server = |replica: ReplicaId| {
            let record = registry.stores.get(&replica.store.0);
            let progress = core.followers.iter().find(|f| f.id == replica);
            let own = replica == core.id;
            let phase = self.phase(group, core, replica);
            let own_end = (own && core.role == Role::Leader).then_some(core.last_index);
            api::GroupServer {
                store: replica.store.0,
                name: record.map(|r| r.name.clone()).unwrap_or_default(),
                address: record.map(|r| r.peer_address.clone()).unwrap_or_default(),
                self_: own,
                learner: !core.configuration.is_voter(replica),
                phase: phase.into(),
                next_index: progress.map(|p| p.next_index.0).or_else(|| own_end.map(|i| i.next().0)),
                match_index: progress.map(|p| p.match_index.0).or_else(|| own_end.map(|i| i.0)),
                last_msg_ms_ago: progress.and_then(|p| p.silent_ms),
            }
        };
        core.configuration.members().into_iter().map(server).collect()
    }

    /// Returns whether this store's replica of the group is joining or leaving; `None` if neither.
    fn moving(&self, group: GroupId) -> Option<api::MemberStatus> {
        let registry = self.registry();
        match registry.group(group)?.on(self.store.header.store.0)?.state() {
            ReplicaState::Joining | ReplicaState::JoiningLearner => Some(api::MemberStatus::Joining),
            ReplicaState::Removing => Some(api::MemberStatus::Leaving),
            ReplicaState::Voter | ReplicaState::Learner => {
                let own = registry.stores.get(&self.store.header.store.0)?;
                own.goes().then_some(api::MemberStatus::Leaving)
            }
        }
    }

    /// Returns the progress of adding or removing a member. A non-leader derives it from the registry and the Raft configuration.
    fn phase(
        &self,
        group: GroupId,
        core: &pontoon_raft_core::status::Status,
        replica: ReplicaId,
    ) -> api::MemberPhase {
        if let Some((_, phase)) = core.server_changes.iter().find(|(id, _)| *id == replica) {
            return match phase {
                ServerPhase::CatchUp { .. } => api::MemberPhase::CatchUp,
                ServerPhase::CaughtUp => api::MemberPhase::CaughtUp,
                ServerPhase::Committing => api::MemberPhase::Committing,
                ServerPhase::Stable => api::MemberPhase::Stable,
                ServerPhase::Remove => api::MemberPhase::Remove,
            };
        }
        let registry = self.registry();
        let wished = registry.group(group).and_then(|g| g.replicas.iter().find(|r| r.id() == replica));
        match wished.map(ReplicaRecord::state) {
            Some(ReplicaState::Joining) if !core.configuration.is_voter(replica) => api::MemberPhase::CatchUp,
            Some(ReplicaState::Removing) => api::MemberPhase::Remove,
            _ => api::MemberPhase::Stable,
        }
    }
}
