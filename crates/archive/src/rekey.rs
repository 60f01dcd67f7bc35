//! Encrypts the objects of a backup with a new key, so that the former keys can be destroyed.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError, Listed};
use serde::Serialize;

use crate::error::{Error, unusable};
use crate::format::history::{self, IDENTITY};
use crate::histories;
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Query, check_key, choose_history};

const CONCURRENT_OBJECTS: usize = 8;

/// The result of [`rekey_backup`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RekeyReport {
    /// The name of the history.
    pub history: String,
    /// The id of the key that encrypts all its objects.
    pub key: String,
    /// The number of objects that had another key.
    pub objects: u64,
    /// Whether this was a dry run, which writes nothing.
    pub dry_run: bool,
}

/// Rewrites each object of a history that another key than the location's first one encrypts. An object is replaced
/// atomically, so the backup stays usable, and the call can be repeated after an interruption.
///
/// # Errors
/// The location lacks one of the keys, or cannot be read or written.
pub async fn rekey_backup(
    from: &BackupLocation,
    history: Option<&str>,
    dry_run: bool,
) -> Result<RekeyReport, Error> {
    Ok(run(&from.bucket(), history, dry_run).await?)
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
    let (bucket, mut objects) = (root.below(&history.name), 0);
    let mut listed: Vec<_> = bucket.list("", None).try_collect().await?;
    listed.retain(|object| object.name != IDENTITY && !object.name.ends_with(".part"));
    let rewrite = async |object: &Listed| match bucket.key_of(&object.name).await? {
        Some(own) if own == key => Ok(false),
        _ if dry_run => Ok(true),
        _ => rewrite(&bucket, object).await.map(|()| true),
    };
    let mut rewritten = stream::iter(&listed).map(rewrite).buffer_unordered(CONCURRENT_OBJECTS);
    while let Some(result) = rewritten.next().await {
        match result {
            Ok(had_other_key) => objects += u64::from(had_other_key),
            // A store has pruned the object since the listing.
            Err(error) if error.is_missing() => {}
            Err(error) => return Err(error.into()),
        }
    }
    drop(rewritten);
    let name = history.name.clone();
    if !dry_run {
        history::write_identity(root, history.with_key(key.clone())).await?;
    }
    Ok(RekeyReport { history: name, key, objects, dry_run })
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
