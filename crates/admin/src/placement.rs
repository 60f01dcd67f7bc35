//! Moves a replica from one store to another at an operator's request.

use pontoon_cluster::{observed, wait_until};
use pontoon_kv::pending;
use pontoon_proto::v1 as api;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::meta_command::Change;
use pontoon_registry::{GroupRecord, MoveOutcome, MoveRecord, ReplicaState, StoreRecord};
use tonic::{Extensions, Request, Status};

use super::AdminService;

/// The number of attempts to start a manual replica move, which fails if automatic placement changes the
/// group's replicas at the same time.
const TRIES: usize = 5;

impl AdminService {
    pub(super) async fn move_replica(
        &self,
        request: Request<api::MoveRequest>,
    ) -> Result<api::MoveResponse, Status> {
        let deadline = pending::deadline(&request);
        let (_, caller, request) = request.into_parts();
        let (group, started) = self.begin_move(&caller, &request).await?;
        if !request.detach {
            let wait = || async {
                let registry = self.registry();
                let record = registry.group(group)?;
                (registry.move_outcome(record, &started) == MoveOutcome::Running)
                    .then(|| registry.placement_wait([record], &observed(&self.store.node).alive))
            };
            wait_until(deadline, wait).await.map_err(|wait| pending::status(&wait))?;
        }
        let registry = self.registry();
        match registry.group(group).map(|record| registry.move_outcome(record, &started)) {
            None => Err(Status::aborted("it was deleted by a concurrent request")),
            Some(MoveOutcome::Cancelled) => Err(Status::aborted(format!(
                "the move to {} was cancelled or undone, because the cluster's stores have changed or the upgrade is not \
                 finalized; `pontoon keyspace describe {}` shows the replicas",
                registry.store_name(started.to),
                request.name
            ))),
            Some(outcome) => Ok(api::MoveResponse {
                to: started.to,
                from: started.from,
                done: outcome == MoveOutcome::Done,
            }),
        }
    }

    /// Starts a move, or finds the one that an earlier attempt has started.
    async fn begin_move(
        &self,
        caller: &Extensions,
        request: &api::MoveRequest,
    ) -> Result<(GroupId, MoveRecord), Status> {
        let api::MoveRequest { name, to, from, .. } = request;
        let mut refused = String::new();
        for _ in 0..TRIES {
            self.require_current().await?;
            let record = self.keyspace_or_log(caller, name).await?;
            let to = self.resolve_store(to)?;
            // The source of a complete move may have been removed since.
            let is_removed = |id: &u64| self.registry().removed.contains_key(id);
            let from = match u64::from_str_radix(from, 16).ok().filter(is_removed) {
                None if !from.is_empty() => Some(self.resolve_store(from)?.store),
                removed => removed,
            };
            if let Some(there) =
                record.on(to.store).filter(|replica| replica.state() != ReplicaState::Removing)
            {
                let from = from.or_else(|| Some(there.replaces).filter(|replaced| *replaced != 0));
                let started = from.and_then(|from| record.started_move(from, to.store));
                return started.map(|started| (record.id(), started)).ok_or_else(|| {
                    Status::failed_precondition(format!(
                        "{name:?} has a replica on {} already; `pontoon keyspace describe {name}` shows where it is",
                        to.name
                    ))
                });
            }
            let from = from.map_or_else(|| self.fullest(&record, to.store), Ok)?;
            self.check_move(&record, from, &to)?;
            let (step, started) = record.request_move(from, to.store);
            match self.change(Change::MoveReplica(step)).await? {
                reply if reply.is_done() => return Ok((record.id(), started)),
                // The group's replicas changed concurrently; retry.
                reply if reply.exists => refused = reply.error,
                reply => return Err(Status::failed_precondition(reply.error)),
            }
        }
        Err(Status::aborted(refused))
    }

    /// Refuses a manual replica move that the automatic placement planner would undo, or that could not
    /// finish.
    fn check_move(&self, record: &GroupRecord, from: u64, to: &StoreRecord) -> Result<(), Status> {
        let registry = self.registry();
        let sites = &registry.sites;
        let others_in_zone_of = |store: u64| {
            let others = record.voters().filter(|voter| voter.store != from);
            others.filter(|voter| sites.zone(voter.store) == sites.zone(store)).count()
        };
        let is_leader_zone = |store: u64| record.leader_zone() == Some(sites.zone(store));
        let leaves_leader_zone =
            is_leader_zone(from) && !is_leader_zone(to.store) && others_in_zone_of(from) == 0;
        if registry.permits().any(|(store, _)| store == to.store || record.on(store).is_some()) {
            return Err(Status::failed_precondition(format!(
                "{:?} cannot move while one of its stores or the target has a maintenance permit; retry when `pontoon status` \
                 shows none",
                record.name
            )));
        }
        let why = if !observed(&self.store.node).alive.contains(&to.store) {
            "is down"
        } else if !sites.accepts(to.store) {
            "is draining or nearly full"
        } else if record.on(from).is_some() && others_in_zone_of(to.store) > others_in_zone_of(from) {
            "is in a zone that has another of its replicas"
        } else if leaves_leader_zone {
            "is outside the leader zone, where the keyspace has no other replica"
        } else {
            return Ok(());
        };
        Err(Status::failed_precondition(format!(
            "a replica of {:?} cannot move to {}, which {why}; choose another store",
            record.name, to.name
        )))
    }

    /// Picks the source store for moving a voter to the store `but`. Prefers a store in the same zone as
    /// `but`, and then the one with the most replicas.
    fn fullest(&self, record: &GroupRecord, but: u64) -> Result<u64, Status> {
        let registry = self.registry();
        let voters = record.voters().map(|replica| replica.store).filter(|store| *store != but);
        let fullest = voters.max_by_key(|store| {
            (
                registry.sites.zone(*store) == registry.sites.zone(but),
                registry.groups.replicas_on(*store),
                *store,
            )
        });
        fullest.ok_or_else(|| Status::failed_precondition("the keyspace has no other voter to replace"))
    }
}
