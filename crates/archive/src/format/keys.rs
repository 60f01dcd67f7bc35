//! The data keys of a history: one for each group's pieces, and the *history key* for everything else.
//!
//! A group is erased by writing its marker in `erased/`, and then deleting its keys. Whoever stores a key checks the marker
//! afterwards. So either the eraser finds that key, or its writer finds the marker.

use std::collections::BTreeSet;
use std::future::ready;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use pontoon_bucket::{Bucket, BucketError, DIRECTORY_OWNER, DataKeyName, Key};

use crate::format::Hex;

/// The directory of the markers. They are empty and not encrypted, so a group can be erased without the history's key.
pub(crate) const ERASED: &str = "erased";

/// The name of the object that marks a group as erased.
pub(crate) fn marker(group: u64) -> String {
    format!("{ERASED}/{}", Hex(group))
}

/// Lists the erased groups.
pub(crate) async fn erased(history: &Bucket) -> Result<BTreeSet<u64>, BucketError> {
    let id = |name: &str| u64::from_str_radix(name.rsplit('/').next()?, 16).ok();
    history.list(ERASED, None).try_filter_map(|object| ready(Ok(id(&object.name)))).try_collect().await
}

/// Returns whether a group has the marker of an erasure.
pub(crate) async fn is_erased(history: &Bucket, group: u64) -> Result<bool, BucketError> {
    Ok(group != DIRECTORY_OWNER && history.without_key().get(&marker(group)).await?.is_some())
}

/// Marks a group as erased, and destroys its keys.
pub(crate) async fn erase(history: &Bucket, group: u64) -> Result<(), BucketError> {
    // A bucket with a retention policy refuses to replace the marker.
    if !destroy_if_erased(history, group).await? {
        history.without_key().put(&marker(group), Bytes::new()).await?;
        history.destroy_data_keys(group).await?;
    }
    Ok(())
}

/// Destroys a group's keys if it has a marker, and returns whether it has.
async fn destroy_if_erased(history: &Bucket, group: u64) -> Result<bool, BucketError> {
    let is_erased = is_erased(history, group).await?;
    if is_erased {
        history.destroy_data_keys(group).await?;
    }
    Ok(is_erased)
}

/// A data key that the bucket has stored.
#[derive(Debug)]
pub(crate) struct Obtained {
    pub(crate) key: Key,
    /// Whether the group had no key before.
    pub(crate) is_new: bool,
}

/// Makes `history` encrypt its new objects with the history key, and creates that key if there is none. Release 0.4 cannot read
/// those objects.
pub(crate) async fn begin(history: &Bucket) -> Result<(), BucketError> {
    obtain(history, DIRECTORY_OWNER).await.map(drop)
}

/// Returns the key that seals a group's pieces, and creates it if there is none.
///
/// # Errors
/// The group is erased, or the bucket cannot be read or written.
pub(crate) async fn obtain(history: &Bucket, group: u64) -> Result<Obtained, BucketError> {
    let obtained = match history.data_key(group).await? {
        Some(key) => Obtained { key, is_new: false },
        None => Obtained { key: history.create_data_key(group).await?, is_new: true },
    };
    if destroy_if_erased(history, group).await? {
        return Err(history.unusable(format!("the group {} is erased", Hex(group))));
    }
    Ok(obtained)
}

/// Stores an existing key again, wrapped with the client's first key, unless its group is erased.
pub(crate) async fn store_again(history: &Bucket, group: u64, key: &Key) -> Result<(), BucketError> {
    if !destroy_if_erased(history, group).await? {
        history.store_data_key(group, key).await?;
        destroy_if_erased(history, group).await?;
    }
    Ok(())
}

/// Stores the keys again that the client has in memory and the bucket has lost, and destroys any key of an erased group. Returns
/// the groups that have a key.
pub(crate) async fn repair(history: &Bucket) -> Result<BTreeSet<u64>, BucketError> {
    let known = history.known_data_keys();
    let (stored, erased) = (history.data_keys().await?, erased(history).await?);
    let mut owners: BTreeSet<_> = stored.iter().map(|name| name.owner).collect();
    for (owner, key) in known.into_iter().filter(|(owner, _)| !erased.contains(owner)) {
        let name = DataKeyName { owner, id: key.id() };
        if !stored.contains(&name) {
            tracing::error!(
                key = name.object(),
                "a data key of the backup is missing in the bucket; uploading it again"
            );
            store_again(history, owner, &key).await?;
            owners.insert(owner);
        }
    }
    for group in owners.intersection(&erased).filter(|group| **group != DIRECTORY_OWNER) {
        history.destroy_data_keys(*group).await?;
    }
    Ok(&owners - &erased)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns an empty bucket whose key file has one line for each hexadecimal digit of `keys`.
    pub(crate) fn bucket(keys: &str) -> Bucket {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let lines: Vec<_> = keys.chars().map(|digit| digit.to_string().repeat(64)).collect();
        std::fs::write(&file, lines.join("\n")).expect("written");
        Bucket::in_memory(&"s3://b".parse().expect("a URL"), Key::load(file.path()).ok())
    }

    async fn owners(history: &Bucket) -> Vec<u64> {
        history.data_keys().await.expect("listed").into_iter().map(|name| name.owner).collect()
    }

    #[tokio::test]
    async fn a_lost_key_returns_and_an_erased_one_never_does() {
        let root = bucket("a");
        let (store, eraser) = (root.below("h"), root.below("h"));
        let key = obtain(&store, 7).await.expect("created").key;
        assert!(obtain(&store, 8).await.expect("created").is_new);
        assert_eq!(obtain(&root.below("h"), 7).await.expect("found").key.id(), key.id());

        erase(&eraser, 7).await.expect("erased");
        eraser.destroy_data_keys(8).await.expect("lost");
        assert_eq!(repair(&store).await.expect("repaired"), [8].into());
        assert_eq!(owners(&store).await, [8]);
        store_again(&store, 7, &key).await.expect("skipped");
        assert!(obtain(&root.below("h"), 7).await.is_err());
        assert_eq!(owners(&store).await, [8]);

        // A writer has stored the key, and was killed before it checked the marker.
        store.store_data_key(7, &key).await.expect("stored");
        repair(&root.below("h")).await.expect("repaired");
        assert_eq!(owners(&store).await, [8]);
    }
}
