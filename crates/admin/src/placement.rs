//! Moves a replica from one store to another at an operator's request.

use pontoon_cluster::observed;
use pontoon_node::meta::meta_command::{Change, MoveReplica, Step};
use pontoon_node::meta::{GroupRecord, ReplicaState, StoreRecord};
use pontoon_proto::v1 as api;
use tonic::{Extensions, Status};

use super::AdminService;

/// The number of attempts to start a manual replica move, which fails if automatic placement changes the
/// group's replicas at the same time.
const TRIES: usize = 5;

impl AdminService {
    pub(super) async fn move_replica(
        &self,
        caller: &Extensions,
        request: api::MoveRequest,
    ) -> Result<api::MoveResponse, Status> {
        let api::MoveRequest { name, to, from } = request;
        let mut refused = String::new();
        for _ in 0..TRIES {
            let record = self.keyspace_or_log(caller, &name).await?;
            let to = self.resolve_store(&to)?;
            let from = if from.is_empty() { None } else { Some(self.resolve_store(&from)?.store) };
            let there = record.on(to.store).filter(|replica| replica.state() != ReplicaState::Removing);
            if let Some(there) = there {
                let is_gone = |from: &u64| record.on(*from).is_none();
                // The target store already has a replica, so this request may be a retry after a lost
                // response.
                return match from
                    .filter(is_gone)
                    .or_else(|| Some(there.replaces).filter(|replaced| *replaced != 0))
                {
                    Some(from) => Ok(api::MoveResponse { to: to.store, from }),
                    None => Err(Status::failed_precondition(format!(
                        "{name:?} has a replica on {} already; `pontoon keyspace describe {name}` shows where it is",
                        to.name
                    ))),
                };
            }
            let from = from.map_or_else(|| self.fullest(&record, to.store), Ok)?;
            self.check_move(&record, from, &to)?;
            let step = MoveReplica {
                group: record.group,
                store: to.store,
                number: record.next_number,
                step: Step::Place as i32,
                version: record.version,
                replaces: from,
            };
            match self.change(Change::MoveReplica(step)).await? {
                reply if reply.is_done() => return Ok(api::MoveResponse { to: to.store, from }),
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
        if registry.permits().any(|(store, _)| store == to.store || record.on(store).is_some()) {
            return Err(Status::failed_precondition(format!(
                "{:?} cannot move while one of its stores or the target has a maintenance permit; retry when `pontoon status` \
                 shows none",
                record.name
            )));
        }
        let why = if !observed(&self.node).alive.contains(&to.store) {
            "is down"
        } else if !sites.accepts(to.store) {
            "is draining or nearly full"
        } else if record.on(from).is_some() && others_in_zone_of(to.store) > others_in_zone_of(from) {
            "is in a zone that has another of its replicas"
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
