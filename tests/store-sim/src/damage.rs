//! Damages the files of stores: flipped bits, truncated and missing files, and read errors.
//!
//! Only one store's log is damaged at a time, because a log can lose a vote or an entry that a quorum has acknowledged.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use pontoon_node::StoreId;
use pontoon_node::storage::disk::Disk;
use pontoon_node_sim::disk::LOG;
use pontoon_node_sim::machines::{Exit, Machines as _, crash};
use pontoon_node_sim::world::{Life, lock};
use pontoon_platform::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::writes;
use crate::cluster::Cluster;
use crate::liveness::{self, RECOVERY_TIMEOUT, eventually};
use crate::operator::Operator;
use crate::store::Services;
use crate::tenant::Tenant;

const SEGMENTS: &str = "kv/segments";
/// The files outside [`SEGMENTS`] that can be damaged, with their directories. The registry's second copy stays intact.
const OTHER_FILES: [(&str, &str); 4] =
    [("kv", "MANIFEST"), ("kv", "TABLES"), ("kv", "version"), ("meta", "registry")];
/// A value of this size has a page of its own.
const MARKED_VALUE_BYTES: usize = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Flip,
    /// All bits of a byte, which a store cannot correct.
    Inversion,
    Truncation,
    Removal,
    ReadError,
}

fn read(directory: &dyn Disk, name: &str) -> io::Result<Vec<u8>> {
    let file = directory.open(name)?;
    let mut bytes = vec![0; usize::try_from(file.len()?).unwrap_or_default()];
    file.read_at(0, &mut bytes).map(|()| bytes)
}

fn flip(directory: &dyn Disk, name: &str, bytes: &[u8], at: usize, mask: u8) -> io::Result<()> {
    let file = directory.open(name)?;
    file.write_some_at(at as u64, &[bytes[at] ^ mask])?;
    file.sync()
}

/// Damages one random file of a store. Blocks.
fn damage_file(cluster: &Cluster, store: StoreId) -> io::Result<()> {
    let (world, drive, life) = (cluster.world(), &cluster.site.drives[&store], Life::new());
    let segment = world.pick(drive.open(SEGMENTS, &life).list()?).filter(|_| world.chance(800));
    let other = world.pick(OTHER_FILES).map(|(path, name)| (path, name.to_owned()));
    let Some((path, name)) = segment.map(|name| (SEGMENTS, name)).or(other) else { return Ok(()) };
    let directory = drive.open(path, &life);
    let bytes = read(&*directory, &name)?;
    let kind = world.pick([
        Kind::Flip,
        Kind::Inversion,
        Kind::Inversion,
        Kind::Truncation,
        Kind::Removal,
        Kind::ReadError,
    ]);
    let Some((kind, at)) = kind.zip(world.pick(0..bytes.len())) else { return Ok(()) };
    apply(cluster, store, path, &name, kind, at)
}

/// Damages one random file of a store's log. Blocks.
fn damage_log_file(cluster: &Cluster, store: StoreId) -> io::Result<()> {
    let (world, directory) = (cluster.world(), cluster.site.drives[&store].open(LOG, &Life::new()));
    let Some(name) = world.pick(directory.list()?) else { return Ok(()) };
    // Segments are preallocated, so skip the zeros at the end.
    let used = read(&*directory, &name)?.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let kind = world.pick([Kind::Flip, Kind::Flip, Kind::Flip, Kind::Truncation, Kind::Removal]);
    let Some((kind, at)) = kind.zip(world.pick(0..used)) else { return Ok(()) };
    apply(cluster, store, LOG, &name, kind, at)
}

/// Damages the file `name` in the directory `path` of a store. Blocks.
fn apply(cluster: &Cluster, store: StoreId, path: &str, name: &str, kind: Kind, at: usize) -> io::Result<()> {
    let (world, directory) = (cluster.world(), cluster.site.drives[&store].open(path, &Life::new()));
    let bytes = read(&*directory, name)?;
    if at >= bytes.len() {
        return Ok(());
    }
    world.event(
        if path == LOG { "log damaged" } else { "file damaged" },
        format_args!("store {store}, {path}/{name}: {kind:?} at {at} of {}", bytes.len()),
    );
    match kind {
        Kind::Flip => flip(&*directory, name, &bytes, at, 1 << world.random(|rng| rng.below(8))),
        Kind::Inversion => flip(&*directory, name, &bytes, at, 0xff),
        Kind::Truncation => {
            directory.open(name).and_then(|file| file.set_len(at as u64).and_then(|()| file.sync()))
        }
        Kind::Removal => directory.remove(name).and_then(|()| directory.sync_names()),
        Kind::ReadError => {
            cluster.site.files.make_unreadable(store, &format!("{path}/{name}"), at as u64);
            Ok(())
        }
    }
}

/// Damages up to three random files of a store, which may be running.
pub(crate) async fn damage_files(cluster: &Arc<Cluster>, store: StoreId) {
    lock(&cluster.site.damaged).insert(store);
    for _ in 0..cluster.world().random(|rng| rng.between(1, 3)) {
        let cluster = Arc::clone(cluster);
        // The store may have deleted the file meanwhile.
        let _ = spawn_blocking(move || damage_file(&cluster, store)).await;
    }
}

/// Returns the file and the offset of a byte in every copy of `value` on a store. Blocks.
fn find_value(cluster: &Cluster, store: StoreId, value: &[u8]) -> io::Result<Vec<(String, usize)>> {
    let (directory, needle) =
        (cluster.site.drives[&store].open(SEGMENTS, &Life::new()), &value[value.len() / 2..][..16]);
    let mut copies = Vec::new();
    for name in directory.list()? {
        let at = read(&*directory, &name)?.windows(needle.len()).position(|window| window == needle);
        copies.extend(at.map(|at| (name, at)));
    }
    Ok(copies)
}

/// Waits until a checkpoint has written `value` on a store, and returns the result of [`find_value`].
async fn until_written(
    cluster: &Arc<Cluster>,
    store: StoreId,
    value: &Bytes,
) -> anyhow::Result<Vec<(String, usize)>> {
    eventually(|| {
        let (cluster, value) = (Arc::clone(cluster), value.clone());
        async move {
            let copies = spawn_blocking(move || find_value(&cluster, store, &value)).await??;
            ensure!(!copies.is_empty(), "store {store} writes no checkpoint");
            Ok(copies)
        }
        .boxed()
    })
    .await
}

async fn put_noise(tenant: &Tenant) -> anyhow::Result<Bytes> {
    eventually(|| async { Ok(writes::put_noise(&tenant.connect().await, MARKED_VALUE_BYTES).await?) }.boxed())
        .await
}

fn voters(tenant: &Tenant) -> Vec<StoreId> {
    let registry = tenant.cluster.serving().first().map(|(_, services)| services.registry());
    let group = registry.as_ref().and_then(|registry| registry.group(tenant.group));
    group.into_iter().flat_map(|group| group.voters().map(|voter| StoreId(voter.store))).collect()
}

/// Damages a value of some keyspace on every store, and reads it there. Each keyspace is damaged on as few stores as
/// possible, and never on all.
async fn damage_values(cluster: &Arc<Cluster>, tenants: &[Arc<Tenant>]) -> anyhow::Result<()> {
    let mut damaged = vec![BTreeSet::new(); tenants.len()];
    for store in cluster.stores() {
        let can_lose = |at: &usize| {
            voters(&tenants[*at]).contains(&store) && damaged[*at].len() + 1 < voters(&tenants[*at]).len()
        };
        if let Some(at) = (0..tenants.len()).filter(can_lose).min_by_key(|at| damaged[*at].len()) {
            damaged[at].insert(store);
        }
    }
    let mut values = Vec::new();
    for (tenant, stores) in tenants.iter().zip(&damaged).filter(|(_, stores)| !stores.is_empty()) {
        let value = put_noise(tenant).await?;
        for &store in stores {
            until_written(cluster, store, &value).await?;
            values.push((store, tenant.group, value.clone()));
        }
    }
    // Damage all stores at once, so that none is repaired before the next is damaged.
    for (store, group, value) in values {
        lock(&cluster.site.damaged).insert(store);
        cluster.site.impairments.damage(store, Some(group));
        for (name, at) in until_written(cluster, store, &value).await? {
            cluster.world().event("value damaged", format_args!("store {store}, group {group}"));
            let cluster = Arc::clone(cluster);
            // The store may have deleted the file meanwhile.
            let _ =
                spawn_blocking(move || apply(&cluster, store, SEGMENTS, &name, Kind::Inversion, at)).await;
        }
    }
    for connection in tenants.iter().flat_map(|tenant| tenant.connections()) {
        // The read fails on a store with a damaged value.
        let _ = crate::clients::reads::all(&connection).await;
    }
    Ok(())
}

/// Damages any files of up to two stores, so that each keyspace keeps a good copy. That may include the log of one.
async fn damage_stores(cluster: &Arc<Cluster>) {
    let world = cluster.world();
    let stores: BTreeSet<_> = (0..2).filter_map(|_| world.pick(cluster.stores())).collect();
    let log = world.pick(stores.iter().copied()).filter(|_| world.chance(700));
    *lock(&cluster.site.damaged_log) = log;
    for store in stores {
        cluster.site.impairments.damage(store, None);
        let is_stopped = world.chance(400);
        if is_stopped {
            cluster.end(store, Exit::Process);
        }
        if log != Some(store) || world.chance(300) {
            damage_files(cluster, store).await;
        }
        if log == Some(store) {
            lock(&cluster.site.damaged).insert(store);
            let cluster = Arc::clone(cluster);
            // The store may have deleted the file meanwhile.
            let _ = spawn_blocking(move || damage_log_file(&cluster, store)).await;
        }
        cluster.start(store);
    }
}

/// Damages several stores of a calm cluster at once, and checks that it repairs itself without a command. Some damaged
/// stores also lose power during their repair.
pub(crate) async fn check(cluster: &Arc<Cluster>, operator: &mut Operator) -> anyhow::Result<()> {
    let world = cluster.world();
    if world.chance(300) {
        damage_values(cluster, &operator.tenants()).await?;
    } else {
        damage_stores(cluster).await;
    }
    let victims = cluster.site.impairments.damaged_stores().into_iter().filter(|_| world.chance(200));
    let cut_power = |store| async move {
        sleep(world.millis(0, 2_000)).await;
        let _impaired = cluster.site.impairments.begin(Some(store));
        crash(&**cluster, store, Exit::PowerCut, world.millis(0, 1_000)).await;
    };
    join_all(victims.map(cut_power)).await;
    until_repaired(cluster).await?;
    check_log(cluster, operator).await?;
    liveness::check_recovery(cluster, operator).await.context("after the repair of damaged files")
}

/// Damages a value of a different keyspace on each store, and checks that the cluster repairs itself.
pub(crate) async fn check_values(cluster: &Arc<Cluster>, operator: &Operator) -> anyhow::Result<()> {
    let tenants = operator.tenants();
    // A store could rebuild a state from a log that is not compacted.
    for tenant in &tenants {
        let is_compacted = |services: &Services| {
            services.store.node.log().group(tenant.group).is_some_and(|log| log.snapshot.index.0 > 0)
        };
        let compact = || async {
            put_noise(tenant).await?;
            ensure!(
                cluster.serving().iter().all(|(_, services)| is_compacted(services)),
                "no log compaction"
            );
            Ok(())
        };
        eventually(|| compact().boxed()).await?;
    }
    damage_values(cluster, &tenants).await?;
    until_repaired(cluster).await?;
    liveness::check_recovery(cluster, operator).await.context("after the repair of damaged values")
}

/// Restarts the store whose log was damaged, so that recovery reads the repaired files. If the log has lost acknowledged
/// data, replaces the store, as `--initial-cluster-state auto` does.
async fn check_log(cluster: &Cluster, operator: &mut Operator) -> anyhow::Result<()> {
    let Some(store) = *lock(&cluster.site.damaged_log) else { return Ok(()) };
    let _impaired = cluster.site.impairments.begin(Some(store));
    lock(&cluster.site.damaged).insert(store);
    crash(cluster, store, Exit::Process, cluster.world().millis(0, 300)).await;
    until_repaired(cluster).await?;
    if cluster.stores().contains(&store) {
        cluster.world().event("log repaired", format_args!("store {store}"));
    } else {
        let kick = timeout(RECOVERY_TIMEOUT, operator.remove_store(store, true));
        kick.await.context("the store that has lost its log cannot be removed")?;
        operator.add_store(Some(cluster.site.zone(store)));
    }
    *lock(&cluster.site.damaged_log) = None;
    Ok(())
}

/// Waits until every store has scrubbed all its data, and has no damage left.
pub(crate) async fn until_repaired(cluster: &Cluster) -> anyhow::Result<()> {
    let (began, damaged) = (Instant::now(), lock(&cluster.site.damaged).clone());
    let is_repaired = || {
        for store in cluster.stores().into_iter().filter(|store| damaged.contains(store)) {
            let services = cluster.process(store).and_then(|process| process.services());
            let services = services.with_context(|| format!("store {store} does not serve"))?;
            let (engine, lost) = (&services.store.engine, services.store.node.lost_states());
            let is_scrubbed =
                engine.damage().last_scrub().is_some_and(|it| it.ended.elapsed() + it.took < began.elapsed());
            ensure!(is_scrubbed, "store {store} has not scrubbed its data");
            let in_log = services.store.node.log_damage();
            ensure!(in_log.is_empty(), "store {store} has not repaired {in_log:?}");
            ensure!(!engine.is_suspect(), "store {store} has not repaired {:?}", engine.damage().states());
            ensure!(
                lost.is_empty() && !engine.has_quarantined_files(),
                "store {store} lacks the states of {lost:?}"
            );
        }
        Ok(())
    };
    eventually(|| async { is_repaired() }.boxed()).await.context("the cluster does not repair itself")?;
    cluster.site.impairments.repaired();
    lock(&cluster.site.damaged).clear();
    Ok(())
}
