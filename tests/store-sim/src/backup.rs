//! Restores keyspaces from the continuous backup, and compares them with their histories.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use pontoon_archive::{SavedGroup, Until, assemble, current_history, locate};
use pontoon_common::{Restorable, now_ms};
use pontoon_kv::archive::LiveKeys;
use pontoon_node_sim::world::Life;
use pontoon_proto::v1::StoreHealth;
use tokio::time::sleep;

use crate::ledger::{Claim, ensure};
use crate::process::Process;
use crate::site::CLUSTER_ID;
use crate::store::Services;
use crate::tenant::Tenant;

/// The time for which a check waits for a restorable time after its start.
const REPORT_SECONDS: u32 = 6;

/// Restores the latest or a random revision. That may fail while the bucket is down or is being pruned, or if the revision
/// was compacted before it was uploaded.
pub(crate) async fn restore_any(tenant: &Tenant) {
    let (world, observed) = (tenant.world(), tenant.ledger().observed.max(1));
    let revision = world.random(|rng| rng.between(1, observed as u64)) as i64;
    let until = if world.chance(300) { Until::Now } else { Until::Revision(revision) };
    if let Err(error) = restore(tenant, until).await {
        world.event("restore failed", format_args!("{} to {until:?}: {error:#}", tenant.name));
    }
}

/// Restores to the restorable time that a store derives from the reports of some others. That must reach the revision which
/// clients had seen by then.
pub(crate) async fn restore_to_reported_time(tenant: &Tenant) {
    let (world, mut seen) = (tenant.world(), BTreeMap::new());
    for _ in 0..REPORT_SECONDS {
        let second_ms = (now_ms() / 1000 + 1) * 1000;
        sleep(Duration::from_millis(second_ms - 1 - now_ms())).await;
        seen.insert(second_ms, tenant.ledger().observed);
        sleep(world.millis(1, 900)).await;
        let mut stores = tenant.cluster.serving();
        stores.retain(|_| world.chance(900));
        let report = |(process, services): &(Arc<Process>, Services)| StoreHealth {
            store: process.store.0,
            backup_coverage: services.store.works().details(),
            ..StoreHealth::default()
        };
        let reports: Vec<_> = stores.iter().map(report).collect();
        let Some((process, services)) = world.pick(stores) else { continue };
        let time = Restorable::default().update(&services.registry(), process.store.0, &reports);
        let Some((&ms, &expected)) = time.and_then(|ms| seen.get_key_value(&ms)) else { continue };
        if let Ok(revision) = restore(tenant, Until::Time(ms)).await {
            world.event("restorable time checked", format_args!("{} at {ms}", tenant.name));
            let detail = || format!("a restore to {ms} reached revision {revision}, not {expected}");
            tenant
                .check(|_| ensure(revision >= expected, "a restorable time has every earlier write", detail));
        }
        return;
    }
}

/// Restores the keyspace, checks its keys, and returns its revision.
pub(crate) async fn restore(tenant: &Tenant, until: Until) -> anyhow::Result<i64> {
    let bucket = tenant.cluster.site.objects.bucket(&Life::new());
    let registry = tenant.cluster.serving().first().context("no store is running")?.1.registry();
    let history = current_history(&bucket, CLUSTER_ID, &registry).await?.context("the bucket is empty")?;
    let bucket = bucket.below(&history);
    let point = locate(&bucket, tenant.group.0, until).await?.context("the keyspace has no backup")?;
    let group = SavedGroup { id: tenant.group.0, name: tenant.name.clone(), ..SavedGroup::default() };
    let keys = assemble(&bucket, &group, &point, LiveKeys::new(b"")).await?.finish()?;
    let revision = point.plan.revision;
    tenant.world().event("restore", format_args!("{} to revision {revision}", tenant.name));
    tenant.check(|ledger| {
        let detail = || format!("a restore to {until:?} reached revision {revision}");
        let is_exact = !matches!(until, Until::Revision(wanted) if wanted != revision);
        ensure(is_exact, "a restore equals the history", detail)?;
        ledger.claim(revision, Claim::Restored(keys.into_values().collect()))
    });
    Ok(revision)
}
