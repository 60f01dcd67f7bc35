//! Restores keyspaces from the continuous backup, and compares them with their histories.

use anyhow::Context as _;
use pontoon_archive::{SavedGroup, Until, assemble, current_history, locate};
use pontoon_kv::archive::LiveKeys;
use pontoon_node_sim::world::Life;

use crate::ledger::{Claim, ensure};
use crate::site::CLUSTER_ID;
use crate::tenant::Tenant;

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
