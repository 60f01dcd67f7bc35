//! `pontoon.v1.Purges`: asks the stores which deleted groups may still be in their files.

use futures_util::future::join_all;
use pontoon_cluster::local_purges;
use pontoon_gateway::Relay;
use pontoon_proto::v1::purges_client::PurgesClient;
use pontoon_proto::v1::purges_server::Purges;
use pontoon_proto::v1::store_purges::State;
use pontoon_proto::v1::{ListPurgesRequest, ListPurgesResponse, StorePurges};
use pontoon_registry::{StoreRecord, StoreState};
use tonic::{Code, Request, Response, Status};

use crate::AdminService;
use crate::remote::REMOTE_TIMEOUT;

impl AdminService {
    /// Returns which of `groups` may be in each store's files, ordered by the stores' names. No groups mean all that are
    /// permanently deleted.
    pub(crate) async fn purges(&self, groups: Vec<u64>) -> Vec<StorePurges> {
        // This also brings the list of stores up to date.
        let own = self.own_purges(&groups).await;
        let registry = self.registry();
        // A reserved store has not joined yet.
        let others =
            registry.stores.values().filter(|it| it.store != own.store && it.state() != StoreState::Reserved);
        let mut stores = join_all(others.map(|store| self.purges_at(store, &groups))).await;
        stores.push(own);
        stores.sort_by(|a, b| a.name.cmp(&b.name));
        stores
    }

    async fn own_purges(&self, groups: &[u64]) -> StorePurges {
        let is_current = self.catch_up().await;
        let mut own =
            local_purges(&self.store.node, &self.store.engine, &self.data_dir, &self.registry(), groups);
        own.name.clone_from(&self.store.header.name);
        if !is_current && groups.is_empty() {
            own.set_state(State::Pending);
            own.reason = "it reaches no quorum of the registry (group meta), and may not know of a deletion"
                .to_owned();
        }
        own
    }

    async fn purges_at(&self, store: &StoreRecord, groups: &[u64]) -> StorePurges {
        let ask = async {
            if !self.store.node.transport().is_linked(store.id()) {
                return Err(Status::unavailable("no link"));
            }
            let mut request = self.relay.own(ListPurgesRequest { groups: groups.to_vec() });
            self.relay.pass_on(&mut request);
            PurgesClient::new(self.channel_to(store.store)?).list_purges(request).await
        };
        let reason = match tokio::time::timeout(REMOTE_TIMEOUT, ask).await {
            Ok(Ok(answer)) => match answer.into_inner().stores.into_iter().find(|it| it.store == store.store)
            {
                Some(purges) => return purges,
                None => "another store has answered at its address",
            },
            // Release 0.4 requires an admin for a call that it does not know.
            Ok(Err(status)) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {
                "it runs an earlier release, and removes the bytes after its upgrade"
            }
            _ => "it does not respond, and removes the bytes when it returns",
        };
        StorePurges {
            store: store.store,
            name: store.name.clone(),
            reason: reason.to_owned(),
            ..Default::default()
        }
    }
}

#[tonic::async_trait]
impl Purges for AdminService {
    async fn list_purges(
        &self,
        request: Request<ListPurgesRequest>,
    ) -> Result<Response<ListPurgesResponse>, Status> {
        let stores = match Relay::hops(&request) {
            0 => self.purges(request.into_inner().groups).await,
            _ => vec![self.own_purges(&request.get_ref().groups).await],
        };
        Ok(Response::new(ListPurgesResponse { stores }))
    }
}
