//! Changes the number of a group's replicas. The registry records the count, and the planner adds or removes replicas.

use super::Store;
use super::admin::named;
use super::error::ClusterError;
use crate::meta::Registry;
use crate::meta::internal::Wait;
use crate::meta::meta_command::{Change, ConfigureGroup};

impl Store {
    /// Changes the number of a group's voters, and waits until it has that many. New replicas go to the least loaded stores, and
    /// catch up before they vote.
    ///
    /// # Errors
    /// The group does not exist or has no quorum, or `replicas` is 0 or exceeds the number of stores. If too few stores are up,
    /// the call fails with [`ClusterError::Unavailable`], and the change completes when they return.
    pub async fn set_replicas(&self, name: &str, replicas: u32) -> Result<(), ClusterError> {
        let managed = self.ready().await?;
        let attempt = || async {
            let registry = managed.current().await?;
            let group = named(&registry, name)?;
            if let Some(reason) = registry.quorum_loss(group, &managed.observed().alive) {
                return Err(ClusterError::unavailable(&reason));
            }
            let mut configure =
                ConfigureGroup { group: group.group, change: Default::default(), restores: false };
            configure.change.replicas = Some(replicas);
            managed.change(Change::ConfigureGroup(configure)).await.map(|_| group.id())
        };
        let id = managed.retry(attempt).await?;
        let is_complete = |registry: &Registry| {
            let Some(group) = registry.group(id) else {
                return Ok(Err(ClusterError::NoSuchGroup { name: name.to_owned() }));
            };
            if group.wished != replicas {
                return Ok(Err(ClusterError::refused(format!(
                    "another call has set the count to {}",
                    group.wished
                ))));
            }
            let (voters, alive) = (group.voters().count(), managed.observed().alive);
            let Some(wait) = registry.replica_count_wait(group, &alive) else { return Ok(Ok(())) };
            let has_target = registry.stores.values().any(|store| {
                store.stays()
                    && alive.contains(&store.store)
                    && group.voters().all(|it| it.store != store.store)
            });
            Err(match wait {
                Wait::Pending(_) if voters < replicas as usize && !has_target => Wait::Blocked(format!(
                    "the group {name:?} has {voters} voters, and no further store is up"
                )),
                wait => wait,
            })
        };
        self.until(managed, is_complete).await?
    }
}
