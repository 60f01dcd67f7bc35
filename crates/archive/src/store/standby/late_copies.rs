//! Opens the copies that the promotion of all keyspaces has left out, once an operator undeletes them or promotes them by name.
//! The primary has confirmed nothing about them, so their revisions are raised.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use pontoon_common::one_line;
use pontoon_registry::{GroupRecord, RestoreCommand};

use super::state::Cluster;
use crate::loader::KeyspaceCopy;
use crate::now_ms;
use crate::restore::keyspace::RevisionBump;

const INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the future is dropped. A copy that is undeleted while no store runs this must be promoted by name.
pub(super) async fn open(cluster: &Cluster<'_>) {
    let (mut deleted, mut errors) = (BTreeSet::new(), BTreeMap::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let registry = cluster.registry();
        let Some(standby) = registry.standby() else { continue };
        if !standby.is_complete {
            deleted.clear();
        }
        deleted.extend(registry.retired_groups().map(|(record, _)| record.group));
        deleted.retain(|id| {
            registry.restore_source(*id).is_some_and(|source| source & RestoreCommand::STANDBY_SOURCE != 0)
        });
        let undeleted =
            deleted.iter().filter_map(|id| registry.groups.get(id)).filter(|record| record.retired.is_none());
        let forced = standby.requests.iter().filter(|(_, request)| request.force && standby.is_complete);
        let named = forced
            .filter_map(|(name, _)| registry.group_named(name))
            .filter(|it| registry.is_standby_copy(it.group));
        let logged = std::mem::take(&mut errors);
        for record in undeleted.chain(named).collect::<Vec<_>>() {
            match open_one(cluster, record).await {
                Ok(()) => _ = deleted.remove(&record.group),
                Err(error) => {
                    let error = one_line(&error);
                    if logged.get(&record.group) != Some(&error) {
                        tracing::warn!(record.name, "cannot open a standby's copy yet: {error}");
                    }
                    errors.insert(record.group, error);
                }
            }
        }
    }
}

async fn open_one(cluster: &Cluster<'_>, record: &GroupRecord) -> anyhow::Result<()> {
    let (found, copy) = KeyspaceCopy::find(cluster.session, &record.name).await?;
    ensure!(found.is_some_and(|found| found.id == record.group), "it is not available");
    if let Some(mut copy) = copy {
        ensure!(copy.is_consistent(), "it was not loaded completely");
        copy.open(RevisionBump::SAFE.bump_revision).await?;
    }
    let (registry, names) = (cluster.registry(), vec![record.name.clone()]);
    if let Some(request) = registry
        .standby()
        .and_then(|it| it.request(&record.name))
        .filter(|_| registry.is_standby_copy(record.group))
    {
        cluster.change(&RestoreCommand::promote(names.clone(), true, now_ms())).await?;
        cluster.change(&RestoreCommand::detach([(record.name.clone(), request.fence, false)])).await?;
        cluster.change(&RestoreCommand::opened(names)).await?;
    }
    Ok(())
}
