//! Wraps the data keys of a backup with a new key, so that the former keys can be destroyed.
//!
//! Objects of the previous format have no data key, and are the only ones that are rewritten.

use std::collections::BTreeSet;

use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError, DIRECTORY_OWNER, DataKeyName, KEYS_DIRECTORY, Listed};
use serde::Serialize;

use crate::error::{Error, unusable};
use crate::format::heartbeat::HEARTBEATS;
use crate::format::history::{self, IDENTITY};
use crate::format::keys::{self, ERASED};
use crate::format::segment::{self, Method};
use crate::histories;
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Query, check_key, choose_history};

const CONCURRENT_OBJECTS: usize = 8;
/// The number of heartbeats that are checked. A standby reads only the newest ones, and they hold only times.
const HEARTBEATS_CHECKED: usize = 64;

/// The result of [`rekey_backup`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RekeyReport {
    /// The name of the history.
    pub history: String,
    /// The id of the only key that a reader needs afterwards.
    pub key: String,
    /// The number of data keys that another key had wrapped.
    pub data_keys: u64,
    /// The number of objects of the previous format that had another key.
    pub objects: u64,
    /// Whether this was a dry run, which writes nothing.
    pub dry_run: bool,
}

/// Makes a history readable with the location's first key alone. Each object is replaced atomically, so the backup stays usable,
/// and the call can be repeated after an interruption.
///
/// # Errors
/// The location lacks one of the keys, or cannot be read or written.
pub fn rekey_backup<'a>(
    from: &'a BackupLocation,
    history: Option<&'a str>,
    dry_run: bool,
) -> LocalBoxFuture<'a, Result<RekeyReport, Error>> {
    Box::pin(async move { Ok(run(&from.bucket(), history, dry_run).await?) })
}

async fn run(root: &Bucket, history: Option<&str>, dry_run: bool) -> anyhow::Result<RekeyReport> {
    let Some(key) = root.key_id() else {
        return Err(unusable(
            root.place(),
            "give --encryption-key a file with the new key, followed by the former ones",
        ));
    };
    let history = choose_history(root, histories(root).await?, Query { history, ..Query::default() })?;
    check_key(root, &history)?;
    let bucket = root.below(&history.name);
    let (listed, names) = (possibly_unsealed(&bucket).await?, bucket.data_keys().await?);
    let is_current = |id: String| id == key || names.contains(&DataKeyName { owner: DIRECTORY_OWNER, id });
    let rewrap = async |name: &DataKeyName| match bucket.key_of(&name.object()).await? {
        Some(own) if own == key => Ok(false),
        _ if dry_run => Ok(true),
        _ => match bucket.fetch_data_key(name).await? {
            Some(data_key) => keys::store_again(&bucket, name.owner, &data_key).await.map(|()| true),
            None => Ok(false),
        },
    };
    let data_keys = count_changed(&names, rewrap).await?;
    let rewrite = async |object: &Listed| match bucket.key_of(&object.name).await?.is_some_and(is_current) {
        true => Ok(false),
        false if dry_run => Ok(true),
        false => rewrite(&bucket, object).await.map(|()| true),
    };
    let objects = count_changed(&listed, rewrite).await?;
    let name = history.name.clone();
    if !dry_run {
        history::write_identity(root, history.with_key(key.clone())).await?;
    }
    Ok(RekeyReport { history: name, key, data_keys, objects, dry_run })
}

/// Calls `change` for each item, and counts the calls that return `true`.
async fn count_changed<T>(
    items: impl IntoIterator<Item = T>,
    change: impl AsyncFn(T) -> Result<bool, BucketError>,
) -> Result<u64, BucketError> {
    let (mut results, mut count) =
        (stream::iter(items).map(|item| change(item)).buffer_unordered(CONCURRENT_OBJECTS), 0);
    while let Some(result) = results.next().await {
        match result {
            Ok(is_changed) => count += u64::from(is_changed),
            // A store has pruned the object since the listing.
            Err(error) if error.is_missing() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(count)
}

/// Lists the objects that the operator's key may encrypt directly. The indexes rule out nearly all batches.
async fn possibly_unsealed(bucket: &Bucket) -> Result<Vec<Listed>, BucketError> {
    let indexed = segment::list(bucket).await?.into_iter().filter(|(_, has_index)| *has_index);
    let mut summaries = segment::summaries(bucket, indexed.map(|(it, _)| (it, Method::Index)).collect());
    let mut skipped = BTreeSet::from([IDENTITY.to_owned()]);
    while let Some((segment, summary)) = summaries.try_next().await? {
        if summary.spans().all(|(_, span)| span.is_sealed) {
            skipped.extend(summary.batches.iter().map(|number| segment.batch(number)));
        }
    }
    let is_in = |object: &Listed, directory| object.name.split('/').next() == Some(directory);
    let mut listed: Vec<_> = bucket.list("", None).try_collect().await?;
    let mut heartbeats: Vec<_> =
        listed.iter().filter(|it| is_in(it, HEARTBEATS)).map(|it| it.name.clone()).collect();
    heartbeats.sort_unstable();
    skipped.extend(heartbeats.into_iter().rev().skip(HEARTBEATS_CHECKED));
    listed.retain(|it| {
        !(skipped.contains(&it.name)
            || it.name.ends_with(".part")
            || is_in(it, KEYS_DIRECTORY)
            || is_in(it, ERASED))
    });
    Ok(listed)
}

async fn rewrite(bucket: &Bucket, object: &Listed) -> Result<(), BucketError> {
    let (mut reading, mut upload) =
        (bucket.read(&object.name).await?, bucket.upload(&object.name, object.bytes));
    let copied = async {
        while let Some(bytes) = reading.next().await? {
            upload.write(bytes).await?;
        }
        Ok(())
    };
    match copied.await {
        Ok(()) => upload.finish().await.map(drop),
        Err(error) => {
            upload.abort().await;
            Err(error)
        }
    }
}
