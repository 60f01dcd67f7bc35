//! Selects a restore point in a continuous backup (`serve --backup-to`).

use std::collections::HashMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::Bucket;
use pontoon_cluster::UsageError;

use super::shelf::{Backup, Data};
use crate::error::unusable;
use crate::{Catalogue, Download, History, PlanError, RestorePoint, SavedGroup, Until, histories};

/// The number of groups whose objects are listed concurrently.
pub(crate) const LISTED_AT_ONCE: usize = 32;

/// Selects the history with this name, or the only one.
pub(crate) fn choose(bucket: &Bucket, all: Vec<History>, name: Option<&str>) -> anyhow::Result<History> {
    let list = |all: &[History]| {
        let lines = all.iter().map(|h| format!("{} (cluster {}, since {})", h.name, h.cluster, h.began));
        lines.collect::<Vec<_>>().join(", ")
    };
    let shown = list(&all);
    let mut found: Vec<_> = all.into_iter().filter(|h| name.is_none_or(|name| h.name == name)).collect();
    match (found.pop(), found.is_empty(), name) {
        (Some(history), true, _) => Ok(history),
        (Some(_), false, _) => Err(unusable(
            bucket.place(),
            &format!("the lives of several clusters are there: {shown}; choose one by --history"),
        )),
        (None, _, _) => Err(unusable(
            bucket.place(),
            &format!("there is no history {:?}; there are: {shown}", name.unwrap_or_default()),
        )),
    }
}

/// Locates the restore point of every group, or of one keyspace. Returns `None` if the bucket has no continuous backup.
pub(crate) async fn select(
    bucket: &Bucket,
    until: Until,
    history: Option<&str>,
    keyspace: Option<&str>,
) -> anyhow::Result<Option<Backup>> {
    let all = histories(bucket).await?;
    if all.is_empty() {
        return Ok(None);
    }
    let history = choose(bucket, all, history)?;
    check_key(bucket, &history)?;
    let bucket = bucket.below(&history.name);
    let catalogue_ms = match until {
        Until::Time(ms) => ms,
        Until::Revision(_) if keyspace.is_none() => {
            return Err(UsageError::new(
                "--at is a revision, and each keyspace has its own; name one by --keyspace, or give a time",
            )
            .into());
        }
        Until::Now | Until::Revision(_) => u64::MAX,
    };
    let Some(Catalogue { mut groups, operators, .. }) = Catalogue::load(&bucket, catalogue_ms).await? else {
        let why = match until {
            Until::Time(_) => "the backup does not reach back to that time",
            _ => "the history has no catalogue, so nothing can be restored from it",
        };
        return Err(unusable(bucket.place(), why));
    };
    if matches!(until, Until::Time(_)) {
        groups.retain(|group| keyspace.is_none_or(|name| group.name == name));
        apply_latest_access(&bucket, &mut groups, catalogue_ms).await?;
    }
    groups.retain(|group| keyspace.is_none_or(|name| !group.is_log && group.name == name));
    // All points are located before anything is created.
    let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
    let download = Download::new(&bucket, &ids, until).await?;
    let points = stream::iter(&groups).map(|group| located(&bucket, &download, group));
    let points: Vec<_> = points.buffered(LISTED_AT_ONCE).try_collect().await?;
    let (place, history, cluster) = (bucket.place().to_string(), Some(history.name), history.cluster);
    let mut backup = Backup { place, cluster, history, operators, groups: Vec::new(), empty: Vec::new() };
    for (group, point) in groups.into_iter().zip(points) {
        match point {
            Some(point) => backup.groups.push((group, Data::Pieces(bucket.clone(), point))),
            None => backup.empty.push(group.name),
        }
    }
    if backup.groups.is_empty() {
        let what = format!("the backup has no keyspace {} at that point", keyspace.unwrap_or("at all"));
        return Err(unusable(bucket.place(), &what));
    }
    Ok(Some(backup))
}

async fn located(
    bucket: &Bucket,
    download: &Download,
    group: &SavedGroup,
) -> anyhow::Result<Option<RestorePoint>> {
    download.locate(group.id).await.map_err(|error| match error {
        PlanError::Bucket(error) => anyhow::Error::new(error).context(group.name.clone()),
        other => unusable(bucket.place(), &format!("{}: {other}", group.name)),
    })
}

/// Checks the encryption key before any download. The error names the required key.
pub(crate) fn check_key(bucket: &Bucket, history: &History) -> anyhow::Result<()> {
    let why = match (&history.key, bucket.key_id()) {
        (Some(with), None) => {
            format!("it is encrypted with the key {with}; give that key's file by --encryption-key")
        }
        (Some(with), Some(given)) if *with != given => {
            format!(
                "it is encrypted with the key {with}, and the one given is {given}; give the file of the first"
            )
        }
        (None, Some(_)) => "it is not encrypted; leave --encryption-key out".to_owned(),
        _ => return Ok(()),
    };
    Err(unusable(bucket.place(), &why))
}

/// Gives each group the access rules of the last catalogue after `after_ms` that lists it, which for a deleted keyspace is not the
/// newest. Old data must not come back open, or with a certificate that was revoked since.
async fn apply_latest_access(
    bucket: &Bucket,
    groups: &mut [SavedGroup],
    after_ms: u64,
) -> anyhow::Result<()> {
    let mut pending: HashMap<_, _> = groups.iter_mut().map(|group| (group.id, group)).collect();
    let mut times = Catalogue::times(bucket).await?;
    times.sort_unstable();
    for at_ms in times.into_iter().rev().take_while(|at_ms| *at_ms > after_ms) {
        if pending.is_empty() {
            break;
        }
        for later in Catalogue::read(bucket, at_ms).await?.unwrap_or_default().groups {
            if let Some(group) = pending.remove(&later.id) {
                group.is_closed |= later.is_closed;
                group.certificates = later.certificates;
            }
        }
    }
    Ok(())
}
