//! Calls that remove a store, and that report the resulting replica moves.

use std::time::Duration;

use pontoon_cluster::{RemovalError, begin_removal, is_settled, removal_wait, wait_until};
use pontoon_kv::pending;
use pontoon_proto::v1 as api;
use pontoon_registry::internal::Wait;
use pontoon_registry::{RemovedStore, ReplicaState, StoreRecord};
use tokio::time::Instant;
use tonic::{Request, Status};

use super::{AdminService, registry_result};

impl AdminService {
    pub(super) async fn leave_cluster(
        &self,
        request: Request<api::LeaveRequest>,
    ) -> Result<api::LeaveResponse, Status> {
        let deadline = (!request.get_ref().detach).then(|| pending::deadline(&request));
        self.remove(self.store.header.store.0, false, deadline).await?;
        Ok(api::LeaveResponse { store: self.store.header.store.0, name: self.store.header.name.clone() })
    }

    pub(super) async fn kick(
        &self,
        request: Request<api::KickStoreRequest>,
    ) -> Result<api::KickStoreResponse, Status> {
        let deadline = (!request.get_ref().detach).then(|| pending::deadline(&request));
        let (store, name) = self.store_to_remove(&request.get_ref().store).await?;
        let gone = self.registry().removed.contains_key(&store) || self.remove(store, true, deadline).await?;
        Ok(api::KickStoreResponse { store, name, gone })
    }

    /// Returns the id and the name of the store that `text` names. The request may be a retry, so a store that is being removed
    /// takes precedence over a successor with its name or address, and a removed store is found too.
    async fn store_to_remove(&self, text: &str) -> Result<(u64, String), Status> {
        let is_named = |id: u64, name: &str| {
            !text.is_empty() && (name == text || format!("{id:016x}").eq_ignore_ascii_case(text))
        };
        let departing = || {
            let is_meant =
                |it: &&StoreRecord| it.goes() && (is_named(it.store, &it.name) || it.peer_address == text);
            self.registry().stores.values().find(is_meant).map(|it| (it.store, it.name.clone()))
        };
        // A departing store loses its replica of the registry, and cannot catch up from then on.
        if let Some(own) = departing().filter(|(store, _)| *store == self.store.header.store.0) {
            return Ok(own);
        }
        self.require_current().await?;
        if let Some(departing) = departing() {
            return Ok(departing);
        }
        self.resolve_store(text).map(|it| (it.store, it.name)).or_else(|unknown| {
            let is_meant = |(id, gone): &(&u64, &RemovedStore)| is_named(**id, &gone.name);
            self.registry()
                .removed
                .iter()
                .find(is_meant)
                .map(|(id, gone)| (*id, gone.name.clone()))
                .ok_or(unknown)
        })
    }

    /// Starts a store's removal, and waits for its end until `deadline`, if there is one. Returns whether it is complete.
    async fn remove(&self, store: u64, kick: bool, deadline: Option<Instant>) -> Result<bool, Status> {
        match begin_removal(&self.store.node, &self.store.registry, store, kick).await {
            Ok(()) => {}
            Err(RemovalError::Unsafe(why)) => {
                return Err(Status::failed_precondition(format!(
                    "store {store:016x} cannot be removed now: {why}"
                )));
            }
            Err(RemovalError::Missing(error)) => return Err(Status::not_found(error)),
            Err(RemovalError::Last(error)) => return Err(Status::failed_precondition(error)),
            Err(RemovalError::Propose(error)) => return registry_result(Err(error)),
        }
        match (self.until_removed(store, deadline.unwrap_or_else(Instant::now)).await, deadline) {
            (Err(wait), Some(_)) => Err(pending::status(&wait)),
            (removed, _) => Ok(removed.is_ok()),
        }
    }

    async fn until_removed(&self, store: u64, deadline: Instant) -> Result<(), Wait> {
        wait_until(deadline, || async { removal_wait(&self.store.node, &self.store.registry, store) }).await
    }

    pub(super) async fn moves(
        &self,
        request: Request<api::ListMovesRequest>,
    ) -> Result<api::ListMovesResponse, Status> {
        let api::ListMovesRequest { store, wait_ms } = *request.get_ref();
        let deadline = pending::deadline(&request);
        let knows = |registry: &pontoon_registry::Registry| {
            registry.stores.contains_key(&store) || registry.removed.contains_key(&store)
        };
        // Callers take a store that is not known for removed, so the local registry must not merely lag.
        if store != 0 && !knows(&self.registry()) {
            self.require_current().await?;
        }
        let Some(goes) = self.registry().stores.get(&store).map(StoreRecord::goes) else {
            return Ok(self.moves_of(store));
        };
        if !goes {
            return Ok(api::ListMovesResponse { known: true, ..self.moves_of(store) });
        }
        let deadline = Instant::now()
            .checked_add(Duration::from_millis(wait_ms))
            .map_or(deadline, |at| at.min(deadline));
        Ok(match self.until_removed(store, deadline).await {
            Ok(()) => api::ListMovesResponse::default(),
            Err(wait) => {
                api::ListMovesResponse { known: true, pending: wait.to_string(), ..self.moves_of(store) }
            }
        })
    }

    fn moves_of(&self, store: u64) -> api::ListMovesResponse {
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
                    priority: group.move_of(replica).map_or("", |it| it.priority().name()).to_owned(),
                });
            }
        }
        answer
    }
}
