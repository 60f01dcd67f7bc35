//! Notices that the primary was replaced by a restored cluster, which writes a new history beside the followed one.

use std::cell::RefCell;
use std::collections::HashSet;
use std::time::Duration;

use pontoon_bucket::{Bucket, BucketError};

use super::state::{Cluster, Primary, is_followed};
use crate::format::catalogue::Catalogue;
use crate::{Inventory, histories};

/// The interval at which the bucket is searched while the primary sends no heartbeats.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps [`Primary::successor`] up to date, until the future is dropped.
pub(super) async fn watch(cluster: &Cluster<'_>, primary: &RefCell<Primary>) {
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        if primary.borrow().is_alive {
            primary.borrow_mut().successor = None;
        } else if primary.borrow().successor.is_none() {
            // Ignore errors: the follower reports an unreachable bucket.
            let found = find(cluster, primary).await.unwrap_or_default();
            primary.borrow_mut().successor = found;
        }
    }
}

/// Returns a later history of another cluster that has taken the place of the followed one.
async fn find(cluster: &Cluster<'_>, primary: &RefCell<Primary>) -> Result<Option<String>, BucketError> {
    let (root, followed) = (cluster.root, &cluster.standby.history);
    let (mut all, own) = (histories(root).await?, super::own_lineages(cluster.node, &cluster.registry()));
    // A primary whose bucket was emptied begins a new history.
    let is_gone = all.iter().all(|history| history.name != *followed);
    // The names of histories sort by their creation time.
    all.retain(|history| history.name > *followed && !history.is_one_off() && !history.is_written_by(&own));
    for history in all.into_iter().rev().filter(|history| root.has_key(history.key.as_deref())) {
        if is_gone || has_restored(&root.below(&history.name), primary).await? {
            return Ok(Some(history.name));
        }
    }
    Ok(None)
}

/// Whether a history has changed its keyspaces after the primary fell silent, and has data of a restored keyspace with the name
/// of a followed one. Another standby uploads no such data until it is promoted.
async fn has_restored(history: &Bucket, primary: &RefCell<Primary>) -> Result<bool, BucketError> {
    let (alive_ms, names) = {
        let primary = primary.borrow();
        let Some((at_ms, catalogue, _)) = &primary.catalogue else { return Ok(false) };
        let names =
            catalogue.groups.iter().filter(|group| is_followed(group)).map(|group| group.name.clone());
        (primary.heartbeat.map_or(*at_ms, |heartbeat| heartbeat.uploaded_ms), names.collect::<HashSet<_>>())
    };
    let Some(at_ms) = Catalogue::times_after(history, Some(alive_ms)).await?.pop() else { return Ok(false) };
    let (catalogue, extras) = Catalogue::read_with_extras(history, at_ms).await?.unwrap_or_default();
    let mut restored = catalogue.groups;
    restored.retain(|group| names.contains(&group.name) && extras.restored.contains(&group.id));
    if restored.is_empty() {
        return Ok(false);
    }
    let inventory = Inventory::load(history).await?;
    for group in restored {
        if inventory.survey(group.id).await?.ranges.iter().any(|range| range.last.revision > 1) {
            return Ok(true);
        }
    }
    Ok(false)
}
