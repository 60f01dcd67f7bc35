//! Runs the followers of two standbys, and operators who promote them and change their minds.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use pontoon_archive::{BackupLocation, Session, StandbyTask, lift_fence};
use pontoon_node_sim::world::Life;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::{CancelPromotionRequest, PromoteRequest};
use tokio::time::{sleep, timeout};

use super::session::session;
use super::writes::Writes;
use super::{Clusters, KEYSPACE, RETRY_DELAY, retry};
use crate::cluster::Cluster;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the follower in every process of a standby, until the future is dropped.
pub(super) async fn follow(cluster: Arc<Cluster>) {
    let of_store = async |store| {
        loop {
            sleep(RETRY_DELAY).await;
            let Some((process, services)) =
                cluster.process(store).and_then(|it| Some((Arc::clone(&it), it.services()?)))
            else {
                continue;
            };
            let session = Session::new(services.admin);
            let task =
                StandbyTask::new(services.store, session, cluster.site.objects.bucket(&process.life), None);
            tokio::select! { biased; () = process.stopping() => {}, () = Box::pin(task.while_leading()) => {} }
        }
    };
    join_all(cluster.site.started().into_iter().map(of_store)).await;
}

/// Sends a request to promote, or to cancel if `request` is `None`.
async fn ask(standby: &Arc<Cluster>, request: Option<PromoteRequest>) -> anyhow::Result<()> {
    let (world, cluster) = (&standby.site.world, standby.site.cluster);
    let mut client = DisasterRecoveryClient::new(session(standby).connect().await?.channel);
    if let Some(request) = request {
        timeout(CALL_TIMEOUT, client.promote(request.clone())).await??;
        world.event("promotion requested", format_args!("cluster id {cluster}: {request:?}"));
    } else {
        timeout(CALL_TIMEOUT, client.cancel_promotion(CancelPromotionRequest {})).await??;
        world.event("promotion cancelled", format_args!("cluster id {cluster}"));
    }
    Ok(())
}

/// Promotes and cancels at random, until the future is dropped. A run that ends by force leaves the second standby alone, because
/// a forced promotion cannot see another one while the bucket is down.
pub(super) async fn operate(clusters: &Clusters, is_forced: bool) {
    let world = clusters.world();
    let operate = async |standby: &Arc<Cluster>| {
        loop {
            sleep(world.millis(0, 8_000)).await;
            let names = if world.chance(400) { vec![KEYSPACE.to_owned()] } else { Vec::new() };
            // A failed request may still take effect.
            let _ = ask(standby, Some(PromoteRequest { names, force: clusters.forces_secretly })).await;
            sleep(world.millis(0, world.pick([500, 2_000, 6_000]).unwrap_or_default())).await;
            let _ = ask(standby, None).await;
        }
    };
    join_all(clusters.all[1..if is_forced { 2 } else { 3 }].iter().map(operate)).await;
}

/// Promotes a standby, and returns the keyspace's final owner.
pub(super) async fn finish(clusters: &Clusters, writes: &Writes, is_forced: bool) -> anyhow::Result<usize> {
    let (world, standbys) = (clusters.world(), if is_forced { 1..2 } else { 1..3 });
    let force = is_forced && world.chance(600);
    if force {
        writes.expect_loss();
    }
    let promoted = retry("a promotion", async || {
        let mut serving = None;
        for at in standbys.clone() {
            ask(&clusters.all[at], Some(PromoteRequest { names: Vec::new(), force })).await?;
            if force {
                // A copy that is stuck is promoted only by name. The request fails while the standby has no copy.
                let _ =
                    ask(&clusters.all[at], Some(PromoteRequest { names: vec![KEYSPACE.to_owned()], force }))
                        .await;
            }
            serving = serving.or(writes.put(at).await.ok().map(|()| at));
        }
        serving.context("no standby serves the keyspace")
    });
    let owner = promoted.await?;
    world.event(if force { "promoted by force" } else { "promoted" }, format_args!("cluster {owner}"));
    if !is_forced || (force && world.chance(600)) {
        return Ok(owner);
    }
    sleep(world.millis(0, 3_000)).await;
    clusters.destroy(owner);
    writes.expect_loss();
    let bucket = BackupLocation::Storage(clusters.all[0].site.objects.bucket(&Life::new()));
    let lifted = lift_fence(&bucket, None, false).await?;
    ensure!(lifted.all || !lifted.keyspaces.is_empty(), "the promoted standby has left no fence");
    world.event("fence lifted", format_args!("cluster {owner} is lost"));
    Ok(0)
}
