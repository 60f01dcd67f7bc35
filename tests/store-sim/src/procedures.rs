//! Runs a maintenance procedure in a calm cluster, and injects one failure that the cluster tolerated before at a random
//! step. Every keyspace must stay available, and the procedure must complete once the failure has ended.

mod failure;

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use pontoon_cluster::observed;
use pontoon_node::StoreId;
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_registry::meta_command::{Change, DrainStore};
use pontoon_registry::{META_GROUP, Registry, StoreRecord, StoreState, may_go, movable_replicas};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::failure::Failure;
use crate::availability;
use crate::clients::read_or_write;
use crate::cluster::Cluster;
use crate::liveness::{self, RECOVERY_TIMEOUT, eventually};
use crate::operator::{Operator, REPLICAS};
use crate::site::ZONES;
use crate::tenant::Tenant;

#[derive(Clone, Copy, Debug)]
enum Procedure {
    /// Restarts each store once all stores are ready, as an upgrade does.
    RollingRestart,
    /// Drains a store, and takes it back into service.
    Drain(StoreId),
    /// Adds a store to a zone.
    ScaleOut(&'static str),
    /// Removes a store.
    ScaleIn(StoreId),
    /// Adds a store to the zone of this one, and then removes this one.
    Replace(StoreId),
}

impl Procedure {
    fn choose(cluster: &Cluster) -> Option<Self> {
        let (world, site, stores) = (cluster.world(), &cluster.site, cluster.stores());
        let store = world.pick(stores.iter().copied())?;
        let has_successor = |store: &StoreId| {
            stores.len() > REPLICAS
                && stores.iter().any(|it| it != store && site.zone(*it) == site.zone(*store))
        };
        let mut choices = vec![
            Self::RollingRestart,
            Self::Drain(store),
            Self::ScaleOut(world.pick(ZONES)?),
            Self::Replace(store),
        ];
        if let Some(spare) = world.pick(stores.iter().copied().filter(has_successor)) {
            choices.extend([Self::ScaleIn(spare), Self::ScaleIn(spare), Self::Drain(spare)]);
        }
        world.pick(choices)
    }

    fn name(self) -> &'static str {
        match self {
            Self::RollingRestart => "rolling restart",
            Self::Drain(_) => "drain",
            Self::ScaleOut(_) => "scale out",
            Self::ScaleIn(_) => "scale in",
            Self::Replace(_) => "replace",
        }
    }

    /// Returns the zone to which the procedure adds a store, if it adds one.
    fn new_zone(self, cluster: &Cluster) -> Option<&'static str> {
        match self {
            Self::ScaleOut(zone) => Some(zone),
            Self::Replace(store) => Some(cluster.site.zone(store)),
            _ => None,
        }
    }

    /// Returns whether the procedure changes the number of voters of the registry and of `default` by two or more. They
    /// gain and lose voters one at a time, so one zone may hold half of the votes in between.
    fn resizes_cluster_wide_groups(self, cluster: &Cluster, registry: &Registry) -> bool {
        let mut changed = registry.clone();
        if let Some(zone) = self.new_zone(cluster) {
            changed.stores.insert(u64::MAX, StoreRecord { store: u64::MAX, ..StoreRecord::default() });
            changed.sites.stores.insert(
                u64::MAX,
                pontoon_registry::Site { zone: zone.to_owned(), ..pontoon_registry::Site::default() },
            );
        } else if let Self::ScaleIn(store) = self {
            changed.stores.remove(&store.0);
        }
        let differs = |meta| changed.target_voters(meta).abs_diff(registry.target_voters(meta)) > 1;
        registry.group(META_GROUP).is_some_and(differs)
    }

    /// Carries out the procedure. It notifies `step` whenever it has begun a step.
    async fn run(self, cluster: &Cluster, operator: &mut Operator, step: &Notify) -> anyhow::Result<()> {
        if let Some(zone) = self.new_zone(cluster) {
            let store = operator.add_store(Some(zone));
            step.notify_one();
            eventually(|| is_ready(cluster, store).boxed()).await?;
        }
        match self {
            Self::RollingRestart => {
                for store in cluster.stores() {
                    restart(cluster, store, step).await?;
                }
            }
            Self::Drain(store) => {
                for undo in [false, true] {
                    let drain = operator.change(Change::DrainStore(DrainStore { store: store.0, undo }));
                    let reply =
                        timeout(RECOVERY_TIMEOUT, drain).await.context("the registry does not respond")?;
                    ensure!(reply.is_done(), "the drain is refused: {}", reply.error);
                    step.notify_one();
                    if !undo {
                        eventually(|| async { is_drained(cluster, store) }.boxed()).await?;
                    }
                }
            }
            Self::ScaleOut(_) => {}
            Self::ScaleIn(store) | Self::Replace(store) => {
                eventually(|| async { may_remove(cluster, store) }.boxed()).await?;
                let removal = timeout(RECOVERY_TIMEOUT, operator.remove_store(store, false));
                removal.await.context("the registry does not respond")?;
                step.notify_one();
                let is_gone = || {
                    ensure!(!cluster.stores().contains(&store), "store {store} has not left");
                    Ok(())
                };
                eventually(|| async { is_gone() }.boxed()).await?;
            }
        }
        Ok(())
    }
}

/// Checks the store's readiness probe, and that it is a member.
pub(crate) async fn is_ready(cluster: &Cluster, store: StoreId) -> anyhow::Result<()> {
    let services = cluster.process(store).and_then(|process| process.services());
    let services = services.with_context(|| format!("store {store} does not serve"))?;
    let state = services.registry().stores.get(&store.0).map(StoreRecord::state);
    ensure!(state == Some(StoreState::Member), "store {store} is {state:?}");
    let ready = services.readiness.check_ready().await;
    ready.map_err(anyhow::Error::msg).with_context(|| format!("store {store} is not ready"))
}

/// Waits until all stores are ready, and then stops a store gracefully and starts it again.
async fn restart(cluster: &Cluster, store: StoreId, step: &Notify) -> anyhow::Result<()> {
    let are_ready = || async move {
        let probes = join_all(cluster.stores().into_iter().map(|store| is_ready(cluster, store))).await;
        probes.into_iter().collect::<anyhow::Result<()>>()
    };
    eventually(|| are_ready().boxed()).await?;
    let _impaired = cluster.site.impairments.begin(Some(store));
    step.notify_one();
    // The injected failure may have stopped the store. It then starts it again too.
    let Some(process) = cluster.process(store) else { return Ok(()) };
    process.stop();
    timeout(RECOVERY_TIMEOUT, process.stopped()).await.context("a shutdown does not end")?;
    if process.life.is_alive() {
        cluster.end(store, Exit::Process);
        sleep(cluster.world().millis(0, 1_000)).await;
        cluster.start(store);
    }
    Ok(())
}

pub(crate) fn is_drained(cluster: &Cluster, store: StoreId) -> anyhow::Result<()> {
    let services = cluster.process(store).and_then(|process| process.services());
    let services = services.with_context(|| format!("store {store} does not serve"))?;
    let registry = services.registry();
    ensure!(registry.sites.is_draining(store.0), "store {store} does not know of its drain");
    let left = movable_replicas(&registry, &observed(&services.store.node), store.0);
    ensure!(left == 0, "store {store} still has {left} replicas that can move");
    Ok(())
}

/// Applies the admin API's check of a removal.
fn may_remove(cluster: &Cluster, store: StoreId) -> anyhow::Result<()> {
    let (_, services) = cluster.world().pick(cluster.serving()).context("no store serves")?;
    Ok(may_go(&services.registry(), &observed(&services.store.node), store.0, false)?)
}

async fn load(tenant: &Tenant, done: &CancellationToken) {
    while timeout(tenant.world().millis(1, 1_000), done.cancelled()).await.is_err() {
        read_or_write(tenant).await;
    }
}

/// Runs one random procedure with one failure, and checks that the cluster recovers.
pub(crate) async fn check(cluster: &Arc<Cluster>, operator: &mut Operator) -> anyhow::Result<()> {
    let (world, tenants) = (cluster.world(), operator.tenants());
    let registry = cluster.serving().first().context("no store serves")?.1.registry();
    let procedure = Procedure::choose(cluster).context("there is no store")?;
    let may_lose_zone = !procedure.resizes_cluster_wide_groups(cluster, &registry);
    let failure = Failure::choose(cluster, &registry, may_lose_zone);
    // A joining store votes in the registry before its zone is known, and gives up a surplus vote only afterwards.
    let requires_registry = !failure.is_of_zone() || procedure.new_zone(cluster).is_none();
    let during = format!("{procedure:?} with {failure:?}");
    world.event(procedure.name(), format_args!("{during}"));
    let steps = match procedure {
        Procedure::RollingRestart => cluster.stores().len() as u64,
        Procedure::Drain(_) | Procedure::Replace(_) => 2,
        Procedure::ScaleOut(_) | Procedure::ScaleIn(_) => 1,
    };
    let (step, done) = (Notify::new(), CancellationToken::new());
    let inject = async {
        for _ in 0..world.random(|rng| rng.between(1, steps)) {
            done.run_until_cancelled(step.notified()).await;
        }
        sleep(world.millis(0, world.pick([100, 1_000, 3_000]).unwrap_or_default())).await;
        let judge = async {
            for _ in 0..2 {
                let groups =
                    tenants.iter().map(|tenant| Some(&**tenant)).chain(requires_registry.then_some(None));
                join_all(groups.map(|tenant| availability::require(cluster, tenant, &during))).await;
                sleep(world.millis(0, 3_000)).await;
            }
        };
        failure.during(cluster, judge.boxed()).await;
    };
    let run = async {
        let _done = done.clone().drop_guard();
        procedure.run(cluster, operator, &step).await
    };
    let (completed, (), _) = tokio::join!(run, inject, join_all(tenants.iter().map(|it| load(it, &done))));
    completed.with_context(|| format!("{during} does not complete"))?;
    liveness::check_recovery(cluster, operator).await.with_context(|| format!("after {during}"))
}
