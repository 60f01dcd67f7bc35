//! Erases groups from one history. A store does that for its cluster's backups, and [`erase_from_backup`] for any other.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_proto::v1::ErasurePlace;
use pontoon_proto::v1::erasure_place::{Kind, State};
use pontoon_registry::internal::{is_saved_shard, is_settled};

use crate::error::{Error, unusable};
use crate::format::catalogue::{Catalogue, Extras, SavedGroup};
use crate::format::segment::{self, Method};
use crate::format::{Hex, keys, piece};
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Query, check_key, choose_history};
use crate::{compat, histories};

const CONCURRENT_CATALOGUES: usize = 16;

/// A keyspace or a log, as the last catalogue that has it describes it.
#[derive(Clone, Debug)]
pub struct CataloguedTenant {
    /// Its definition.
    pub group: SavedGroup,
    /// The names of its shards, by id.
    pub shards: BTreeMap<u64, String>,
    /// Whether the newest catalogue lists it as not deleted.
    is_live: bool,
}

/// The result of a search for a name and an id in a history's catalogues.
#[derive(Clone, Debug)]
pub enum Identified {
    /// The id has this group, whatever its name is.
    Found(Box<CataloguedTenant>),
    /// No catalogue has the id. These ids have had the name.
    Namesakes(BTreeSet<u64>),
}

/// Returns the groups of a catalogue, each with the time of its deletion.
fn members((catalogue, extras): (Catalogue, Extras)) -> Vec<(SavedGroup, Option<u64>)> {
    let deleted = extras.deleted.into_iter().map(|it| (it.group, Some(it.retirement.at_ms)));
    catalogue.groups.into_iter().map(|group| (group, None)).chain(deleted).collect()
}

/// Searches the catalogues of a history, newest first.
pub(crate) async fn identify(history: &Bucket, name: &str, id: u64) -> Result<Identified, BucketError> {
    let newest_first = Catalogue::times(history).await?.into_iter().rev();
    let read = |at_ms| Catalogue::read_with_extras(history, at_ms);
    let mut catalogues = stream::iter(newest_first).map(read).buffered(CONCURRENT_CATALOGUES);
    let (mut namesakes, mut is_newest) = (BTreeSet::new(), true);
    while let Some(catalogue) = catalogues.try_next().await? {
        let members = members(catalogue.unwrap_or_default());
        if let Some((group, deleted_ms)) = members.iter().find(|(group, _)| group.id == id) {
            let parent = group.definition();
            // One request gives all keyspaces of a tenant the same time of deletion.
            let shards = members
                .iter()
                .filter(|(it, ms)| ms == deleted_ms && is_saved_shard(&it.definition(), &parent));
            let shards = shards.map(|(shard, _)| (shard.id, shard.name.clone())).collect();
            let is_live = is_newest && deleted_ms.is_none();
            return Ok(Identified::Found(Box::new(CataloguedTenant {
                group: group.clone(),
                shards,
                is_live,
            })));
        }
        namesakes.extend(members.iter().filter(|(group, _)| group.name == name).map(|(group, _)| group.id));
        is_newest = false;
    }
    Ok(Identified::Namesakes(namesakes))
}

pub(crate) fn place(
    kind: Kind,
    name: impl ToString,
    state: State,
    detail: impl Into<String>,
) -> ErasurePlace {
    ErasurePlace {
        kind: kind.into(),
        name: name.to_string(),
        state: state.into(),
        detail: detail.into(),
        until_ms: None,
    }
}

/// Destroys the groups' data keys, and deletes the objects that hold nothing else. That needs no key.
pub(crate) async fn destroy(history: &Bucket, groups: &BTreeSet<u64>) -> Result<(), BucketError> {
    for &group in groups {
        keys::erase(history, group).await?;
        compat::groups::delete_group(history, group).await?;
    }
    let copies: Vec<_> = piece::copies(history).try_collect().await?;
    let copies = copies.into_iter().filter(|(group, ..)| groups.contains(group));
    history.delete(copies.map(|(group, piece, _)| piece.copy(group)).collect()).await.map(drop)
}

/// Returns those of `groups` that have a piece in a batch which no data key seals.
///
/// # Errors
/// The bucket cannot be read, or a batch is damaged and so may hold any group.
pub(crate) async fn unsealed(history: &Bucket, groups: &BTreeSet<u64>) -> Result<BTreeSet<u64>, BucketError> {
    let segments = segment::list(history).await?.into_iter();
    let segments = segments.map(|(segment, has_index)| (segment, Method::CheckedIndex.if_indexed(has_index)));
    let (mut summaries, mut found) = (segment::summaries(history, segments.collect()), BTreeSet::new());
    while let Some((_, mut summary)) = summaries.try_next().await? {
        if let Some(error) = summary.damaged_batches.pop() {
            return Err(error);
        }
        found.extend(
            summary.spans().filter(|(id, span)| !span.is_sealed && groups.contains(id)).map(|(id, _)| id),
        );
    }
    Ok(found)
}

/// Describes a history after [`destroy`].
pub(crate) fn destroyed(history: &Bucket) -> ErasurePlace {
    let detail = "it has no data key and no full copy of its own, and restores leave it out";
    place(Kind::Backup, history.place(), State::Erased, detail)
}

/// Describes the batches of a history that [`unsealed`] has found. `remedy` says what removes them.
pub(crate) fn remaining_batches(history: &Bucket, remedy: &str) -> ErasurePlace {
    let format = if history.key_id().is_some() {
        "of the previous format, which the backup's key opens,"
    } else {
        "without encryption"
    };
    let detail = format!("batches {format} hold its data together with that of others; {remedy}");
    place(Kind::UnsealedBackup, history.place(), State::Remains, detail)
}

/// Describes the older versions of an erased group's objects, if the bucket may keep any.
pub(crate) async fn versions(history: &Bucket, group: u64) -> Result<Option<ErasurePlace>, BucketError> {
    let detail = "the bucket keeps versions of deleted objects, so the backup's key still opens the data; delete the versions \
                  under keys/ID/ and copies/ID_ once any lock on them has ended, or let a lifecycle rule expire them";
    let is_versioned = history.has_version(&keys::marker(group)).await?;
    Ok(is_versioned.then(|| place(Kind::ObjectVersions, history.place(), State::OutOfReach, detail)))
}

/// The result of [`erase_from_backup`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupErasure {
    /// The erased keyspace or log.
    pub tenant: CataloguedTenant,
    /// The state of the history, and what remains in it.
    pub places: Vec<ErasurePlace>,
    /// Whether nothing remains that a client of the bucket can delete.
    pub is_complete: bool,
}

/// Erases a keyspace with its shards, or a log, from a one-off backup or from the history of a cluster that no longer runs. `id`
/// is its id in that history. It needs no cluster, and can be repeated. `confirm` gets the risk, and can stop the call.
///
/// # Errors
/// The history does not have a group with this name and id, or the location cannot be read or written.
pub fn erase_from_backup<'a>(
    from: &'a BackupLocation,
    history: Option<&'a str>,
    (name, id): (&'a str, u64),
    confirm: impl FnOnce(&str) -> anyhow::Result<()> + 'a,
) -> LocalBoxFuture<'a, Result<BackupErasure, Error>> {
    Box::pin(async move {
        let erase = async {
            let root = from.bucket();
            let chosen =
                choose_history(&root, histories(&root).await?, Query { history, ..Query::default() })?;
            check_key(&root, &chosen)?;
            let history = root.below(&chosen.name);
            let tenant = match identify(&history, name, id).await? {
                Identified::Found(tenant) if tenant.group.name == name => *tenant,
                _ => {
                    let why = format!(
                        "it has no {name:?} with the id {}; `pontoon backup list --output json` shows the ids",
                        Hex(id)
                    );
                    return Err(unusable(history.place(), &why));
                }
            };
            if tenant.is_live && !chosen.is_one_off() {
                confirm(&format!(
                    "{name} is not deleted in this history; if its cluster still runs, that cluster can never back it up again"
                ))?;
            }
            let groups = tenant.shards.keys().copied().chain([id]).collect();
            destroy(&history, &groups).await?;
            let mut places = vec![destroyed(&history)];
            if !unsealed(&history, &groups).await?.is_empty() {
                places.push(remaining_batches(&history, "delete the whole history"));
            }
            places.extend(versions(&history, id).await?);
            Ok(BackupErasure { tenant, is_complete: places.iter().all(is_settled), places })
        };
        Ok(erase.await?)
    })
}

/// The history to which a store uploads. The store publishes it as a detail of its continuous backup.
#[derive(Clone, Debug)]
pub struct CurrentHistory(pub(crate) Bucket);

impl CurrentHistory {
    /// The id of the key with which the store wraps data keys.
    #[must_use]
    pub fn key_id(&self) -> Option<String> {
        self.0.key_id()
    }

    /// The URL of the backup that has this history, with the options that locate its bucket.
    #[must_use]
    pub fn root_url(&self) -> String {
        let place = self.0.place().to_string();
        format!("{}{}", place.rsplit_once('/').map_or(&*place, |(root, _)| root), self.0.place().options())
    }

    /// Looks up a group that the registry no longer has.
    ///
    /// # Errors
    /// The bucket cannot be read.
    pub async fn identify(&self, name: &str, id: u64) -> Result<Identified, BucketError> {
        identify(&self.0, name, id).await
    }
}
