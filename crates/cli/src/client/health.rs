//! Fetches the cluster's health and the names of its stores.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{HealthRequest, HealthResponse, ListStoresRequest, StoreSummary};
use tokio::time::timeout;

use crate::Global;
use crate::connect::{Dialer, Retry, ask, endpoint};
use crate::output::{Hex, OutputFormat};

/// The timeout for the report of a store that the queried store cannot reach.
const ISOLATED_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the stores' health reports, collected by the first store that responds. A non-empty `group` adds that group's
/// details.
///
/// # Errors
/// No store responds, or there is no such group.
pub(crate) async fn health(global: &Global, group: &str) -> anyhow::Result<HealthResponse> {
    ask_health(global, HealthRequest { group: group.to_owned(), ..HealthRequest::default() }).await
}

/// Like [`health`], for any request.
pub(crate) async fn ask_health(global: &Global, request: HealthRequest) -> anyhow::Result<HealthResponse> {
    let mut health = ask(global, Retry::Always, async |client| client.health(request.clone()).await).await?;
    add_isolated_stores(global, &request, &mut health).await?;
    Ok(health)
}

/// Asks the stores that the queried store cannot reach at their client addresses, and adds their reports. This tells a store that
/// is cut off from its peers from one that is down.
async fn add_isolated_stores(
    global: &Global,
    request: &HealthRequest,
    health: &mut HealthResponse,
) -> anyhow::Result<()> {
    if health.silent.is_empty() {
        return Ok(());
    }
    let dialer = Dialer::new(global)?;
    let is_isolated = |store: &&StoreSummary| {
        !store.alive && health.silent.iter().any(|silent| silent.store == store.store)
    };
    let ask = async |store: &StoreSummary| {
        let channel = dialer.channel(&endpoint(&store.client).ok()?).await.ok()?;
        let response =
            AdminClient::new(channel).health(HealthRequest { alone: true, ..request.clone() }).await;
        let response = response.ok()?.into_inner();
        // Another store may answer at that address.
        let is_same = (response.cluster, response.store) == (health.cluster, store.store);
        response.reports.into_iter().find(|report| is_same && report.store == store.store)
    };
    let asked = health.stores.iter().filter(is_isolated).map(|store| timeout(ISOLATED_TIMEOUT, ask(store)));
    for mut report in join_all(asked).await.into_iter().flatten().flatten() {
        health.silent.retain(|silent| silent.store != report.store);
        if let Some((group, replica)) = health.group.as_mut().zip(report.replica.take()) {
            group.replicas.push(replica);
        }
        let at = health.reports.partition_point(|other| other.name < report.name);
        health.reports.insert(at, report);
    }
    Ok(())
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
