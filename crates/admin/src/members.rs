//! Calls that make a store leave or kick it, and that report the resulting replica moves.

use pontoon_cluster::{is_settled, observed};
use pontoon_kv::consensus::DIALLED_AGAIN;
use pontoon_node::meta::{ReplicaState, may_go, meta_command};
use pontoon_proto::v1 as api;
use tonic::Status;

use super::AdminService;

impl AdminService {
    pub(super) async fn leave_cluster(&self) -> Result<api::LeaveResponse, Status> {
        self.remove(self.header.store.0, false).await?;
        Ok(api::LeaveResponse { store: self.header.store.0, name: self.header.name.clone() })
    }

    pub(super) async fn kick(&self, text: &str) -> Result<api::KickStoreResponse, Status> {
        self.catch_up().await;
        let gone = |(id, gone): &(&u64, &pontoon_node::meta::RemovedStore)| {
            gone.name == text || format!("{id:016x}") == text.to_ascii_lowercase()
        };
        let meant = match self.resolve_store(text) {
            Ok(store) => store,
            Err(unknown) => {
                // The store may already have been removed, if this request is a retry after a lost response.
                let registry = self.registry();
                let found = registry.removed.iter().find(gone);
                let Some((id, gone)) = found else { return Err(unknown) };
                return Ok(api::KickStoreResponse { store: *id, name: gone.name.clone(), gone: true });
            }
        };
        self.remove(meant.store, true).await?;
        let gone = !self.registry().stores.contains_key(&meant.store);
        Ok(api::KickStoreResponse { store: meant.store, name: meant.name, gone })
    }

    async fn remove(&self, store: u64, kick: bool) -> Result<(), Status> {
        let look = || may_go(&self.registry(), &observed(&self.node), store);
        if look().is_err() {
            tokio::time::sleep(DIALLED_AGAIN).await;
            look().map_err(|why| {
                Status::failed_precondition(format!("store {store:016x} cannot be removed now: {why}"))
            })?;
        }
        let remove = meta_command::RemoveStore { store, kick };
        let reply = self.change(meta_command::Change::RemoveStore(remove)).await?;
        match reply {
            reply if reply.is_done() => Ok(()),
            reply if reply.missing => Err(Status::not_found(reply.error)),
            reply => Err(Status::failed_precondition(reply.error)),
        }
    }

    pub(super) fn moves(&self, store: u64) -> api::ListMovesResponse {
        let registry = self.registry();
        let mut answer = api::ListMovesResponse::default();
        let concerns = |of: u64| store == 0 || store == of;
        for group in registry.all_groups() {
            answer.replicas +=
                group.replicas.iter().filter(|r| store != 0 && r.store == store).count() as u64;
            // If the requested store has a replica of the group, report all of the group's replica changes. A
            // move then shows up for both its source and its destination.
            let goes_here = group.replicas.iter().any(|r| concerns(r.store));
            for replica in group.replicas.iter().filter(|r| goes_here && !is_settled(r)) {
                let phase = match replica.state() {
                    ReplicaState::Removing => api::MemberPhase::Remove,
                    _ => api::MemberPhase::CatchUp,
                };
                answer.moves.push(api::Move {
                    group: group.name.clone(),
                    group_id: group.group,
                    store: replica.store,
                    name: registry.stores.get(&replica.store).map(|s| s.name.clone()).unwrap_or_default(),
                    phase: phase.into(),
                });
            }
        }
        answer.known = registry.stores.contains_key(&store);
        answer
    }
}
