//! Two or three of seven stores are lost, and the running cluster recovers the keyspaces that have lost their quorum.
//!
//! Replicas are moving when the stores are lost, and the lost stores have acknowledged writes that no survivor has. They either
//! crash, or stay alive behind a partition. Survivors crash during the recovery, and one may be lost too.
//!
//! - A keyspace loses no acknowledged write, unless the history of recoveries says that it may have.
//! - No revision is used twice, and a write after the recovery has a higher revision than all before.
//! - Without further faults, every recovered keyspace takes a write within 30 seconds of the confirmation.
//! - A lost store that returns is fenced, and the registry removes it.
//! - The groups get all their replicas back, these have the same keys, and the backup restores them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{join_all, try_join_all};
use pontoon_archive::{SavedGroup, Until, assemble, current_history, locate};
use pontoon_cluster::{begin_recovery, plan_recovery};
use pontoon_kv::archive::LiveKeys;
use pontoon_node::{GroupId, StoreId};
use pontoon_node_sim::machines::{Exit, Machines as _, crash, wait_for_sync};
use pontoon_node_sim::world::{Life, lock};
use pontoon_proto::etcdserverpb::kv_server::Kv as _;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use pontoon_proto::v1::ApplyRecoveryRequest;
use pontoon_registry::internal::OnlineRecovery;
use pontoon_registry::meta_command::{Change, CreateGroup, DeleteGroup};
use pontoon_registry::{GroupKind, META_GROUP, Registry};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::liveness::{self, eventually};
use crate::operator::Operator;
use crate::placement;
use crate::site::{CLUSTER_ID, store_name};
use crate::store::Services;
use crate::tenant::{Connection, Tenant};

/// The replica count of each keyspace.
const REPLICAS: [u32; 7] = [3, 3, 3, 3, 5, 4, 1];
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const PUT_TIMEOUT: Duration = Duration::from_secs(3);

/// A keyspace whose writes may be lost, which the ledger of its [`Tenant`] does not allow for.
struct Keyspace {
    tenant: Arc<Tenant>,
    /// The key of each acknowledged put, by revision. No two puts have the same key.
    acknowledged: Mutex<BTreeMap<i64, Bytes>>,
}

impl Keyspace {
    async fn put(&self, at: &Connection<'_>) -> anyhow::Result<i64> {
        let world = self.tenant.world();
        let key = Bytes::from(format!("{:x}", world.random(|rng| rng.next_u64())));
        let put = at.services.etcd.put(at.request(PutRequest { key: key.clone(), ..PutRequest::default() }));
        let revision = timeout(PUT_TIMEOUT, at.call(put)).await??.header.context("no header")?.revision;
        if lock(&self.acknowledged).insert(revision, key).is_some() {
            world
                .violate("no revision is used twice", format!("revision {revision} of {}", self.tenant.name));
        }
        Ok(revision)
    }

    /// Writes at random stores for ever.
    async fn write(&self) {
        loop {
            let _ = self.put(&self.tenant.connect().await).await;
            sleep(self.tenant.world().millis(0, 600)).await;
        }
    }

    /// Writes at a surviving store, and checks that the revision exceeds all that were acknowledged before.
    async fn write_after_recovery(&self, lost: &BTreeSet<StoreId>) -> anyhow::Result<()> {
        let floor = lock(&self.acknowledged).last_key_value().map_or(0, |(revision, _)| *revision);
        let surviving = self.tenant.connections().into_iter().filter(|it| !lost.contains(&it.process.store));
        let at = self.tenant.world().pick(surviving).context("no survivor serves it")?;
        let revision = self.put(&at).await.with_context(|| format!("a put to {}", self.tenant.name))?;
        if revision <= floor {
            let detail = format!("{} continues at revision {revision} after {floor}", self.tenant.name);
            self.tenant.world().violate("revisions only grow", detail);
        }
        Ok(())
    }

    /// Checks that the replicas and the backup have the same keys, and returns the number of lost writes.
    async fn lost_writes(&self) -> anyhow::Result<usize> {
        let Tenant { cluster, name, group, .. } = &*self.tenant;
        let mut states = Vec::new();
        for at in self.tenant.connections() {
            let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
            let kvs = at.call(at.services.etcd.range(at.request(all))).await?.kvs;
            states.push(BTreeMap::from_iter(kvs.into_iter().map(|kv| (kv.mod_revision, kv.key))));
        }
        let state = states.first().context("no store serves it")?;
        ensure!(states.iter().all(|other| other == state), "the replicas of {name} differ");

        let bucket = cluster.site.objects.bucket(&Life::new());
        let history = current_history(&bucket, CLUSTER_ID, &current(cluster).await?.1).await?;
        let bucket = bucket.below(&history.context("the bucket is empty")?);
        let point = locate(&bucket, group.0, Until::Now).await?.context("the keyspace has no backup")?;
        let saved = SavedGroup { id: group.0, name: name.clone(), ..SavedGroup::default() };
        let restored = assemble(&bucket, &saved, &point, LiveKeys::new(b"")).await?.finish()?;
        let is_same =
            restored.len() == state.len() && state.values().all(|key| restored.contains_key(&key[..]));
        ensure!(is_same, "the backup of {name} has {} keys, not its {}", restored.len(), state.len());
        Ok(lock(&self.acknowledged).iter().filter(|(revision, key)| state.get(revision) != Some(key)).count())
    }
}

/// Returns a store that reaches the registry's quorum, and the current registry.
async fn current(cluster: &Cluster) -> anyhow::Result<(Services, Arc<Registry>)> {
    let lost = lock(&cluster.site.leaving).clone();
    let surviving = cluster.serving().into_iter().filter(|(process, _)| !lost.contains(&process.store));
    let (_, services) = cluster.world().pick(surviving).context("no store serves")?;
    services.store.node.read_barrier(META_GROUP).await?;
    let registry = services.registry();
    Ok((services, registry))
}

async fn create(cluster: &Arc<Cluster>, operator: &Operator, number: usize, wished: u32) -> Keyspace {
    let name = format!("tenant-{number}");
    let create = CreateGroup { name: name.clone(), kind: GroupKind::Kv as i32, replicas: 0, wished };
    let group = GroupId(operator.change(Change::CreateGroup(create)).await.group);
    Keyspace { tenant: Tenant::new(Arc::clone(cluster), name, group), acknowledged: Mutex::default() }
}

async fn delete(operator: &Operator, Keyspace { tenant, .. }: &Keyspace) {
    operator
        .change(Change::DeleteGroup(DeleteGroup { name: tenant.name.clone(), group: tenant.group.0 }))
        .await;
}

/// Starts to move a replica of some keyspaces.
async fn start_moves(cluster: &Cluster, operator: &Operator, registry: &Registry) {
    let world = cluster.world();
    let moves = registry.groups.values().filter(|_| world.chance(400)).filter_map(|record| {
        let store =
            world.pick(registry.stores.keys().copied().filter(|store| record.on(*store).is_none()))?;
        Some(record.request_move(world.pick(record.voters())?.store, store).0)
    });
    let moves: Vec<_> = moves.collect();
    join_all(moves.into_iter().map(|step| operator.change(Change::MoveReplica(step)))).await;
}

/// Cuts `stores` off from all others, and allows the cluster to fence them.
fn isolate(cluster: &Cluster, stores: &BTreeSet<StoreId>) {
    lock(&cluster.site.leaving).extend(stores);
    for &store in stores {
        cluster.world().event("store lost", format_args!("store {store}"));
        for other in cluster.stores().into_iter().filter(|other| !stores.contains(other)) {
            cluster.network().degrade(store, other, |link| link.blocked = true);
            cluster.network().degrade(other, store, |link| link.blocked = true);
        }
    }
}

/// Plans a recovery without the `lost` stores, and confirms it. Returns `false` if no group needs one.
pub(crate) async fn confirm(cluster: &Cluster, lost: &BTreeSet<StoreId>) -> anyhow::Result<bool> {
    let (services, registry) = current(cluster).await?;
    let lost: Vec<_> = lost.iter().map(|store| store_name(*store)).collect();
    let plan = plan_recovery(&services.store.node, CLUSTER_ID, &registry, &lost).await?;
    if plan.confirm.is_empty() {
        ensure!(plan.groups.iter().all(|group| group.missing.is_empty()), "the plan is incomplete: {plan:?}");
        return Ok(false);
    }
    let request = ApplyRecoveryRequest { lost, confirm: plan.confirm, note: String::new(), detach: true };
    begin_recovery(&services.store.node, CLUSTER_ID, &registry, request).await?;
    cluster.world().event("recovery confirmed", format_args!("{:?}", plan.groups));
    Ok(true)
}

pub(crate) async fn until_finished(cluster: &Cluster) -> anyhow::Result<Arc<Registry>> {
    let finished = || async {
        let (_, registry) = current(cluster).await?;
        let recovery = OnlineRecovery::of(&registry);
        ensure!(!recovery.is_pending, "the recovery does not finish: {recovery:?}");
        Ok(registry)
    };
    eventually(|| finished().boxed()).await
}

/// Loses the stores and recovers. Returns the lost stores, and the time of the confirmation if no fault followed it.
async fn lose_and_recover(
    cluster: &Cluster,
    operator: &Operator,
) -> anyhow::Result<(BTreeSet<StoreId>, Option<Instant>)> {
    let world = cluster.world();
    sleep(world.millis(3_000, 5_000)).await;
    let (_, registry) = eventually(|| current(cluster).boxed()).await?;
    // Two of the stores share a keyspace, so there is always something to recover.
    let shared = registry.group_named("tenant-0").context("a keyspace is missing")?;
    let mut lost: BTreeSet<_> = shared.voters().take(2).map(|voter| StoreId(voter.store)).collect();
    let survivor =
        |lost: &BTreeSet<_>| world.pick(cluster.stores().into_iter().filter(|it| !lost.contains(it)));
    if world.chance(400) {
        lost.extend(survivor(&lost));
    }
    start_moves(cluster, operator, &registry).await;
    sleep(world.millis(0, 300)).await;
    isolate(cluster, &lost);
    sleep(world.millis(0, 3_000)).await;
    lost.iter().filter(|_| world.chance(600)).for_each(|store| cluster.end(*store, Exit::Process));
    eventually(|| confirm(cluster, &lost).boxed()).await?;
    let confirmed_at = Instant::now();
    if world.chance(400) {
        return Ok((lost, Some(confirmed_at)));
    }
    for _ in 0..2 {
        sleep(world.millis(0, 600)).await;
        let store = survivor(&lost).context("no store survives")?;
        if lost.len() == 2 && world.chance(400) {
            world.event("survivor lost", format_args!("store {store}"));
            cluster.end(store, Exit::Process);
            lock(&cluster.site.leaving).insert(store);
            lost.insert(store);
        } else if lost.len() == 2 && world.chance(500) {
            // A torn write leaves the replicas in doubt, which the registry survives only with a voter to spare.
            wait_for_sync(cluster, store).await;
            crash(cluster, store, Exit::PowerCut, world.millis(0, 2_000)).await;
            break;
        } else {
            crash(cluster, store, Exit::Process, world.millis(0, 2_000)).await;
        }
    }
    // The faults may have cost further groups their quorum.
    eventually(|| confirm(cluster, &lost).boxed()).await?;
    until_finished(cluster).await?;
    eventually(|| confirm(cluster, &lost).boxed()).await?;
    Ok((lost, None))
}

pub(crate) async fn check(cluster: &Arc<Cluster>, operator: &mut Operator) -> anyhow::Result<()> {
    let (world, impaired) = (cluster.world(), cluster.site.impairments.begin(None));
    let mut keyspaces = Vec::new();
    for (number, wished) in REPLICAS.into_iter().enumerate() {
        keyspaces.push(create(cluster, operator, number, wished).await);
    }
    let (lost, confirmed_at, registry) = {
        let recover = async {
            let (lost, confirmed_at) = lose_and_recover(cluster, operator).await?;
            anyhow::Ok((lost, confirmed_at, until_finished(cluster).await?))
        };
        tokio::select! {
            biased;
            recovered = recover => recovered?,
            _ = join_all(keyspaces.iter().map(Keyspace::write)) => unreachable!("the writers never end"),
        }
    };
    let is_gone = |it: &Keyspace| {
        let record = registry.group(it.tenant.group);
        OnlineRecovery::of(&registry).gone.contains(&it.tenant.group.0)
            || record.is_some_and(|record| record.replicas.iter().all(|it| lost.contains(&StoreId(it.store))))
    };
    let (gone, keyspaces): (Vec<_>, Vec<_>) = keyspaces.into_iter().partition(is_gone);
    let lost = &lost;
    try_join_all(keyspaces.iter().map(|it| eventually(move || it.write_after_recovery(lost).boxed())))
        .await?;
    if let Some(outage) = confirmed_at.map(|at| at.elapsed()).filter(|outage| *outage > OUTAGE_MAX) {
        world.violate("recovered keyspaces write within 30 seconds", format!("it took {outage:?}"));
    }
    for keyspace in &gone {
        world.event("keyspace gone", format_args!("{}", keyspace.tenant.name));
        delete(operator, keyspace).await;
    }

    // A store that no recovery has needed is removed as usual. Then all lost stores return.
    for store in lost.iter().filter(|store| !OnlineRecovery::of(&registry).lost.contains(&store.0)) {
        operator.remove_store(*store, true).await;
    }
    cluster.network().heal();
    lost.iter().for_each(|store| cluster.start(*store));
    let mut expected = operator.expected();
    expected.keyspaces.extend(keyspaces.iter().map(|it| it.tenant.group));
    expected.removed.extend(lost);
    eventually(|| placement::check(cluster, &expected).boxed()).await?;
    let recovered = registry.recoveries.iter().flat_map(|recovery| &recovery.groups);
    let lossy: BTreeSet<_> = recovered.filter(|it| it.may_have_lost).map(|it| GroupId(it.group)).collect();
    for keyspace in &keyspaces {
        let (Tenant { name, group, .. }, lost_writes) =
            (&*keyspace.tenant, eventually(|| keyspace.lost_writes().boxed()).await?);
        if lost_writes > 0 && !lossy.contains(group) {
            world.violate("no acknowledged write is lost", format!("{name} lacks {lost_writes} writes"));
        } else if lost_writes > 0 {
            world.event("writes lost", format_args!("{lost_writes} of {name}"));
        }
        delete(operator, keyspace).await;
    }
    drop(impaired);
    liveness::check_recovery(cluster, operator).await
}
