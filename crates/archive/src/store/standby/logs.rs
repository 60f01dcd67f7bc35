//! Loads the primary's logs, once all its keyspaces are promoted. Each log then follows the steps of `promotion.rs`: the registry
//! records it as promoted if its last piece names the fence or the request is forced, and only then is it opened.

use anyhow::bail;
use pontoon_registry::{GroupKind, Promotion, Registry, RestoreCommand};

use super::state::Cluster;
use crate::format::catalogue::SavedGroup;
use crate::format::incoming;
use crate::reader::selection::Data;
use crate::restore::log::LogCopy;
use crate::snapshot::Scratch;
use crate::{Download, Error};

/// Whether the registry records the log `name` as promoted.
pub(super) fn is_promoted(registry: &Registry, name: &str) -> bool {
    registry.standby().is_some_and(|standby| standby.promoted.contains_key(name))
        && registry.group_named(name).is_some_and(|record| record.kind() == GroupKind::Log)
}

/// Loads a log, and records it as promoted.
///
/// # Errors
/// [`Error::Unavailable`] while the primary has not confirmed the log's last entry.
pub(super) async fn detach(
    cluster: &Cluster<'_>,
    download: &Download,
    log: &SavedGroup,
    request: Promotion,
) -> anyhow::Result<()> {
    let (name, awaits_fence) = (&log.name, !request.force);
    let unconfirmed =
        || Error::Unavailable(format!("the primary has not confirmed the last entries of the log {name}"));
    let Some(point) = download.locate(log.id).await? else {
        if awaits_fence && !incoming::list(&cluster.bucket).await?.contains(&(request.fence, log.id)) {
            bail!(unconfirmed());
        }
        bail!(
            "the backup has nothing of it; the primary has just created it, or its restore there is unfinished"
        );
    };
    let data = Data::Pieces(cluster.bucket.clone(), point);
    let is_lossless = data.owner(log).await.fence == Some(request.fence);
    if awaits_fence && !is_lossless {
        bail!(unconfirmed());
    }
    let file = data.copy_to(log, Scratch::new()?).await?;
    Box::pin(LogCopy::load(cluster.session, &log.definition(), file.path())).await?;
    cluster.change(&RestoreCommand::detach([(name.clone(), request.fence, is_lossless)])).await?;
    if !is_promoted(&cluster.registry(), name) {
        bail!(Error::Unavailable("the promotion was cancelled".to_owned()));
    }
    Ok(())
}
