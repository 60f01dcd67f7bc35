//! Finds the keyspaces and logs of a backup that another cluster may serve, so that a restore does not become a second writer.
//!
//! The restore point alone does not show them. A keyspace may have left after that point, and a primary that was lost before a
//! forced promotion has never recorded its fence. So the newest data and the ownership log count too.

use futures_util::{StreamExt as _, stream};
use pontoon_kv::internal::{Departure, Ownership};

use crate::format::fence;
use crate::reader::selection::{CONCURRENT_LISTINGS, Data, Selection};
use crate::{Download, Until};

/// The names of the selected groups that another cluster may serve.
#[derive(Default)]
pub(super) struct OtherOwners {
    /// The keyspaces that were moving to or from the saved cluster, or had moved away.
    pub(super) moved: Vec<String>,
    /// The keyspaces and logs that a standby has fenced.
    pub(super) taken_over: Vec<String>,
}

impl OtherOwners {
    /// `until` is the point at which `backup` was selected.
    pub(super) async fn find(backup: &Selection, until: Until) -> anyhow::Result<Self> {
        let Some((_, Data::Pieces(history, _))) = backup.groups.first() else { return Ok(Self::default()) };
        let mut log = fence::Ownership::default();
        log.read(history).await?;
        let ids: Vec<_> = backup.groups.iter().map(|(group, _)| group.id).collect();
        // Damage after the restore point must not prevent the restore.
        let newest = match until {
            Until::Now => None,
            _ => Download::new(history, &ids, Until::Now).await.ok(),
        };
        let states = stream::iter(&backup.groups).map(async |(group, data)| {
            let mut ownership = data.ownership(group).await;
            if ownership == Ownership::Serving
                && let Some(newest) = &newest
                && let Ok(Some(point)) = newest.locate(group.id).await
            {
                ownership = Data::Pieces(history.clone(), point).ownership(group).await;
            }
            (group, ownership)
        });
        let (fence, mut found) = (log.current(), Self::default());
        for (group, ownership) in states.buffered(CONCURRENT_LISTINGS).collect::<Vec<_>>().await {
            let names = match ownership {
                Ownership::Serving if fence.of(&group.name, group.id).is_none() => continue,
                Ownership::Serving | Ownership::Left(Departure::Standby) => &mut found.taken_over,
                Ownership::Left(_) | Ownership::Incoming(_) => &mut found.moved,
            };
            names.push(group.name.clone());
        }
        Ok(found)
    }
}
