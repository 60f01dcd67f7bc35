//! Fetches the cluster's health and the names of its stores.

use std::collections::BTreeMap;

use pontoon_proto::v1::status_response::View;
use pontoon_proto::v1::{
    ClusterStatus, GroupHealth, HealthRequest, HealthResponse, ListStoresRequest, SilentStore, StatusRequest,
    StoreState, StoreSummary,
};
use tonic::{Code, Response};

use crate::Global;
use crate::connect::{Retry, ask};
use crate::output::{Hex, OutputFormat};

/// Returns the stores' health reports, collected by the first store that responds. A non-empty `group` adds that group's
/// details.
///
/// # Errors
/// No store responds, or there is no such group.
pub(crate) async fn health(global: &Global, group: &str) -> anyhow::Result<HealthResponse> {
    let request = HealthRequest { group: group.to_owned(), ..HealthRequest::default() };
    let answer = ask(global, Retry::Always, async |client| match client.health(request.clone()).await {
        Ok(answer) => Ok(Response::new(Some(answer.into_inner()))),
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        Err(status) => Err(status),
    });
    if let Some(health) = answer.await? {
        return Ok(health);
    }
    // The store is too old for the `Health` call, so build a reduced health report from its `Status`
    // response.
    let request = StatusRequest::default();
    let answer = ask(global, Retry::Always, async |client| client.status(request.clone()).await).await?;
    match answer.view {
        Some(View::Cluster(status)) => Ok(of_status(status)),
        _ => anyhow::bail!("unexpected response from the store; it probably runs a different version"),
    }
}

fn of_status(status: ClusterStatus) -> HealthResponse {
    let is_member = |store: &&StoreSummary| matches!(store.state(), StoreState::Member | StoreState::Leaving);
    let silent = |store: &StoreSummary| SilentStore {
        store: store.store,
        reason: if store.alive { "older" } else { "no connection" }.to_owned(),
        older: store.alive,
    };
    let leaderless = status.groups.iter().filter(|group| group.leader.is_none() && group.applied.is_some());
    let unwell: Vec<_> = leaderless
        .map(|group| GroupHealth {
            group: group.group.clone(),
            group_id: group.group_id,
            kind: group.kind,
            stores: group.replicas.clone(),
            ..GroupHealth::default()
        })
        .collect();
    HealthResponse {
        cluster: status.cluster,
        silent: status.stores.iter().filter(is_member).map(silent).collect(),
        groups: status.groups.len() as u64,
        groups_without_leader: unwell.len() as u64,
        unwell_total: unwell.len() as u64,
        unwell,
        stores: status.stores,
        ..HealthResponse::default()
    }
}

/// The stores' names by their ids.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names(BTreeMap<u64, String>);

impl Names {
    /// Fetches the names for table output. If the call fails, the output shows ids instead.
    pub(crate) async fn ask(global: &Global) -> Self {
        if global.output == OutputFormat::Json {
            return Self::default();
        }
        let answer =
            ask(global, Retry::Always, async |client| client.list_stores(ListStoresRequest {}).await).await;
        answer.map_or_else(|_| Self::default(), |answer| Self::of(&answer.stores))
    }

    pub(crate) fn of(stores: &[StoreSummary]) -> Self {
        let named = stores.iter().filter(|store| !store.name.is_empty());
        Self(named.map(|store| (store.store, store.name.clone())).collect())
    }

    /// A store's name; its id if it is not known.
    pub(crate) fn name(&self, id: Hex) -> String {
        self.0.get(&id.0).cloned().unwrap_or_else(|| id.to_string())
    }
}
