//! The chart's hook for a lower `replicas`. Kubernetes would delete all surplus pods at once, which can cost keyspaces their quorum.
//!
//! The hook removes the surplus stores from the cluster one at a time, which first moves their replicas away. Then it deletes their
//! volume claims, because a removed store's directory cannot start again. It can be killed and run again. It leaves the
//! StatefulSets to Helm, whose server-side apply would conflict with a second writer of `replicas`.

use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::Api;
use pontoon_client::proto::v1::StoreState;

use crate::cluster::{Cluster, Connector};
use crate::config::{self, Connection};

const POLL: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    connection: Connection,
    /// The stores' namespace
    #[arg(long, value_name = "NAMESPACE")]
    store_namespace: String,
    /// Each StatefulSet with its new size, in the order of the zones
    #[arg(value_name = "STATEFULSET=REPLICAS", required = true, value_parser = target)]
    targets: Vec<(String, i32)>,
}

fn target(text: &str) -> Result<(String, i32), String> {
    let (name, replicas) = config::pair(text)?;
    Ok((name, replicas.parse::<u16>().map_err(|error| error.to_string())?.into()))
}

/// Removes the store of this name, and waits until it has left. A pod that never joined has no store.
async fn remove_store(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    loop {
        let stores = cluster.stores().await?;
        let Some(store) = stores.iter().find(|store| store.name == name && store.state() != StoreState::Left)
        else {
            return Ok(());
        };
        if ![StoreState::Kicked, StoreState::Leaving].contains(&store.state()) {
            cluster.kick(store.store).await?;
        }
        tracing::info!(store = name, replicas = store.replicas, "waiting for the store to leave");
        tokio::time::sleep(POLL).await;
    }
}

pub async fn run(kube: kube::Client, args: Args) -> anyhow::Result<()> {
    let sets = Api::<StatefulSet>::namespaced(kube.clone(), &args.store_namespace);
    let claims = Api::<PersistentVolumeClaim>::namespaced(kube, &args.store_namespace);
    let connector = Connector::new(args.connection);
    let mut surplus = Vec::new();
    for (name, wanted) in &args.targets {
        let size = sets.get_opt(name).await?.and_then(|set| set.spec?.replicas).unwrap_or(0);
        surplus.extend((*wanted..size).map(|ordinal| (ordinal, format!("{name}-{ordinal}"))));
    }
    // Remove the highest ordinals first. That reverses the order in which the chart assigns stores to zones,
    // so the zones stay balanced.
    surplus.sort_by_key(|(ordinal, _)| *ordinal);
    for (_, pod) in surplus.iter().rev() {
        remove_store(&*connector.get()?, pod)
            .await
            .with_context(|| format!("cannot remove the store {pod}"))?;
    }
    // Delete the volume claims only after all surplus stores are removed, because a pod that was recreated
    // with an empty volume would join the cluster again. Kubernetes keeps each claim until its pod is gone.
    for (_, pod) in &surplus {
        claims.delete_opt(&format!("data-{pod}"), &Default::default()).await?;
        tracing::info!(store = pod, "removed the store and its volume claim");
    }
    Ok(())
}
