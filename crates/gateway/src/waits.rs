//! Who floods through one store steps back for tenants whose clients are at another: the stores tell each other how long small
//! tenants wait.
//!
//! A store asks while somebody takes much there, and only stores that have the same keyspaces as he.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_flow::Waits;
use pontoon_proto::v1 as api;
use pontoon_proto::v1::turns_client::TurnsClient;
use pontoon_raft_core::types::StoreId;
use tonic::{Request, Response, Status};

use crate::borrowing::Others;
use crate::turns::Turns;

/// How often the others are asked while somebody steps back, and while nobody does.
const HELD_INTERVAL: Duration = Duration::from_millis(100);
const INTERVAL: Duration = Duration::from_millis(200);
const ANSWER_MAX: Duration = Duration::from_secs(1);

impl Turns {
    /// Asks other stores for ever, whenever somebody takes much here.
    pub(crate) async fn ask_others(self, others: Others) {
        loop {
            self.elsewhere().asked().await;
            let (busy, is_large, holds) = {
                let shares = self.shares();
                (shares.busy().collect::<Vec<_>>(), shares.is_anybody_large(), shares.holds())
            };
            let stores: BTreeSet<StoreId> = {
                let registry = others.registry.borrow();
                let groups = busy.into_iter().filter_map(|group| registry.group(group));
                let stores = groups.flat_map(|group| &group.replicas).map(|replica| StoreId(replica.store));
                stores.filter(|store| *store != others.own && self.elsewhere().is_due(*store)).collect()
            };
            join_all(stores.into_iter().map(async |store| {
                let told = tokio::time::timeout(ANSWER_MAX, ask(&others, store, is_large)).await;
                self.elsewhere().note(store, told.ok().flatten());
            }))
            .await;
            tokio::time::sleep(if holds { HELD_INTERVAL } else { INTERVAL }).await;
        }
    }
}

async fn ask(others: &Others, store: StoreId, beside_large: bool) -> Option<Waits> {
    let question = others.relay.own(api::GetWaitsRequest { beside_large }).await;
    let mut client = TurnsClient::new(others.channels.to(store).ok()?);
    let api::GetWaitsResponse { tenants, requests, micros, slow } =
        client.get_waits(question).await.ok()?.into_inner();
    Some(Waits { tenants, requests, micros, slow })
}

#[tonic::async_trait]
impl api::turns_server::Turns for Turns {
    async fn get_waits(
        &self,
        request: Request<api::GetWaitsRequest>,
    ) -> Result<Response<api::GetWaitsResponse>, Status> {
        let Waits { tenants, requests, micros, slow } =
            self.shares().waits(request.into_inner().beside_large);
        Ok(Response::new(api::GetWaitsResponse { tenants, requests, micros, slow }))
    }
}
