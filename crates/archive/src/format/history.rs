//! Lists and creates the histories in a bucket, and finds the one that a cluster writes to. A history is the
//! directory with all objects of one cluster's continuous backup, or of one one-off backup.

use std::collections::BTreeSet;

use pontoon_bucket::{Bucket, BucketError, KEYS_DIRECTORY};
use pontoon_registry::Registry;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::format::catalogue::Catalogue;
use crate::format::segment;
use crate::now_ms;

/// The name of the first object in a history (backup directory). It holds a [`History`] as unencrypted JSON.
pub(crate) const IDENTITY: &str = "IDENTITY";
const FORMAT: u32 = 1;
/// The cluster id of a history whose `IDENTITY` is missing.
pub(crate) const UNKNOWN_CLUSTER: &str = "unknown";
/// The name of an empty directory that releases up to 0.4 create beside the histories. It is not a history.
const NOTICE: &str = "NEEDS-A-NEWER-BUILD";

/// The identity of a history: the directory with all objects of one cluster's continuous backup, or of one one-off backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    format: u32,
    /// The name of the history's directory.
    #[serde(skip)]
    pub name: String,
    /// The cluster's id. A cluster that is bootstrapped again with the same store names has the same id.
    pub cluster: String,
    /// The creation time, in RFC 3339.
    pub began: String,
    /// The random ids of the stores' data directories when this backup began. They distinguish clusters that
    /// have the same id.
    lineages: BTreeSet<String>,
    /// The id of the operator's key, which wraps the history's data keys and encrypts objects that have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The SHA-256 of this document without this field; older stores write none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sha256: Option<String>,
}

/// Returns the creation time that a history's name begins with, in milliseconds since 1970.
pub(crate) fn began_ms(name: &str) -> Option<u64> {
    let (date, time) = name.rsplit_once('-')?.0.split_once('T')?;
    let began = humantime::parse_rfc3339(&format!("{date}T{}", time.replace('-', ":"))).ok()?;
    u64::try_from(began.duration_since(std::time::UNIX_EPOCH).ok()?.as_millis()).ok()
}

impl History {
    /// Whether this history (backup directory) is a one-off backup from `pontoon backup`. It then has a
    /// single restore point, and no store ever adds to it.
    #[must_use]
    pub fn is_one_off(&self) -> bool {
        self.lineages.is_empty()
    }

    /// Whether a store with one of these data-directory ids writes this history.
    pub(crate) fn is_written_by(&self, lineages: &[u64]) -> bool {
        lineages.iter().any(|lineage| self.lineages.contains(&format!("{lineage:016x}")))
    }

    fn belongs_to(&self, cluster: &str, lineages: &BTreeSet<String>) -> bool {
        [cluster, UNKNOWN_CLUSTER].contains(&self.cluster.as_str()) && !self.lineages.is_disjoint(lineages)
    }

    pub(crate) fn with_key(self, key: String) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Derives the identity of a history that has lost its `IDENTITY`, which is the first object that a lifecycle rule expires.
    /// Returns `None` if the directory has no catalogue, or nothing else: a late upload into an emptied bucket leaves that.
    async fn derive(root: &Bucket, name: String) -> Result<Option<Self>, BucketError> {
        let bucket = root.below(&name);
        let times = Catalogue::times(&bucket).await?;
        let (Some(first_ms), Some(last_ms)) = (times.first(), times.last()) else { return Ok(None) };
        if bucket.directories("").await?.iter().filter(|name| *name != KEYS_DIRECTORY).count() < 2 {
            return Ok(None);
        }
        let key = bucket.master_key_of(&Catalogue::object(*last_ms)).await?;
        let lineages =
            segment::list(&bucket).await?.keys().map(|segment| format!("{:016x}", segment.writer)).collect();
        let (cluster, began) = (UNKNOWN_CLUSTER.to_owned(), crate::format_time(*first_ms));
        Ok(Some(Self { format: FORMAT, name, cluster, began, lineages, key, sha256: None }))
    }

    fn checksum(&self) -> String {
        let bare = serde_json::to_vec(&Self { sha256: None, ..self.clone() }).unwrap_or_default();
        hex::encode(digest(&SHA256, &bare).as_ref())
    }

    fn is_intact(&self) -> bool {
        self.sha256.as_ref().is_none_or(|sum| *sum == self.checksum())
    }
}

/// Whether a history still has its `IDENTITY` object. It is missing after the bucket has been emptied.
pub(crate) async fn exists(history: &Bucket) -> Result<bool, BucketError> {
    Ok(history.without_key().get(IDENTITY).await?.is_some())
}

/// Lists the histories in a bucket, oldest first.
///
/// # Errors
/// The bucket cannot be read.
pub async fn histories(bucket: &Bucket) -> Result<Vec<History>, BucketError> {
    // The `IDENTITY` objects are not encrypted, so that a reader without the right key can learn which key it
    // needs.
    let bucket = bucket.without_key();
    let mut names = bucket.directories("").await?;
    names.retain(|name| name != NOTICE);
    names.sort_unstable();
    let mut found = Vec::new();
    for name in names {
        let Some(text) = bucket.get(&format!("{name}/{IDENTITY}")).await? else {
            found.extend(History::derive(&bucket, name).await?);
            continue;
        };
        match serde_json::from_slice::<History>(&text) {
            Ok(history) if history.format <= FORMAT && !history.is_intact() => {
                return Err(bucket.unusable(format!(
                    "{name}/{IDENTITY} is damaged: its checksum is wrong; correct it, or remove its field sha256 to accept it"
                )));
            }
            Ok(history) if history.format <= FORMAT => found.push(History { name, ..history }),
            Ok(_) => return Err(bucket.unusable(format!("{name} has a newer format; use a newer build"))),
            Err(error) => return Err(bucket.unusable(format!("{name}/{IDENTITY} is damaged: {error}"))),
        }
    }
    Ok(found)
}

/// Returns the random ids of the data directories of a cluster's current and removed stores, including `own`,
/// this store's. The cluster recognises its backup in the bucket by them.
fn known(registry: &Registry, own: u64) -> BTreeSet<String> {
    let stores = registry.stores.values().map(|store| store.lineage);
    let removed = registry.removed.values().map(|store| store.lineage);
    let all = stores.chain(removed).chain([own]).filter(|lineage| *lineage != 0);
    all.map(|lineage| format!("{lineage:016x}")).collect()
}

/// Returns this cluster's history (backup directory): the one with its cluster id, one of its encryption
/// keys and one of `lineages`, the ids of its stores' data directories. If two match because they were created
/// concurrently, all stores choose the first.
async fn find(
    bucket: &Bucket,
    cluster: &str,
    lineages: &BTreeSet<String>,
) -> Result<Option<History>, BucketError> {
    let mut all = histories(bucket).await?.into_iter();
    Ok(all.find(|history| history.belongs_to(cluster, lineages) && bucket.has_key(history.key.as_deref())))
}

/// Returns the id of the key of this cluster's newest encrypted history. `own` is the random id of this store's data directory.
pub(crate) async fn newest_key(
    bucket: &Bucket,
    cluster: u64,
    registry: &Registry,
    own: u64,
) -> Result<Option<String>, BucketError> {
    let (histories, _) = partition(bucket, cluster, registry, own).await?;
    Ok(histories.into_iter().rev().find_map(|history| history.key))
}

/// Lists this cluster's histories, and all others. `own` is the random id of this store's data directory.
pub(crate) async fn partition(
    bucket: &Bucket,
    cluster: u64,
    registry: &Registry,
    own: u64,
) -> Result<(Vec<History>, Vec<History>), BucketError> {
    let (lineages, cluster) = (known(registry, own), format!("{cluster:016x}"));
    Ok(histories(bucket).await?.into_iter().partition(|history| history.belongs_to(&cluster, &lineages)))
}

/// Returns the name of the history that the running cluster with this id and registry writes to, if it has begun one.
///
/// # Errors
/// The bucket cannot be read.
pub async fn current_history(
    bucket: &Bucket,
    cluster: u64,
    registry: &Registry,
) -> Result<Option<String>, BucketError> {
    Ok(find(bucket, &format!("{cluster:016x}"), &known(registry, 0)).await?.map(|history| history.name))
}

/// Returns the directory of this cluster's continuous backup (its history). If there is none, creates it if
/// `may_begin` is set, and otherwise returns `None`. `own` is the random id of this store's data directory.
pub(crate) async fn attach(
    bucket: &Bucket,
    cluster: u64,
    registry: &Registry,
    own: u64,
    may_begin: bool,
) -> Result<Option<Bucket>, BucketError> {
    let (lineages, cluster) = (known(registry, own), format!("{cluster:016x}"));
    if let Some(found) = find(bucket, &cluster, &lineages).await? {
        let directory = bucket.below(&found.name);
        if found.cluster == UNKNOWN_CLUSTER {
            let lineages = &found.lineages | &lineages;
            write_identity(bucket, History { cluster, lineages, ..found }).await?;
        }
        return Ok(Some(directory));
    }
    if !may_begin {
        return Ok(None);
    }
    let name = create(bucket, &cluster, lineages.clone(), own).await?;
    tracing::info!(place = %bucket.place(), name, "starting a new backup history");
    Ok(find(bucket, &cluster, &lineages).await?.map(|history| bucket.below(&history.name)))
}

/// Creates the history of a one-off backup, and returns its directory.
pub(crate) async fn create_one_off(bucket: &Bucket, cluster: &str) -> Result<Bucket, BucketError> {
    Ok(bucket.below(&create(bucket, cluster, BTreeSet::new(), std::process::id().into()).await?))
}

/// Creates a history (backup directory) by writing its `IDENTITY` object, and returns its name. `salt` makes
/// the names of histories that start in the same second differ.
async fn create(
    bucket: &Bucket,
    cluster: &str,
    lineages: BTreeSet<String>,
    salt: u64,
) -> Result<String, BucketError> {
    let began = humantime::format_rfc3339_seconds(pontoon_platform::time::wall_clock()).to_string();
    // The directory name starts with the creation time, so that names sort by time.
    let name = format!("{}-{:08x}", began.replace(':', "-"), (salt ^ now_ms()) & 0xffff_ffff);
    let (cluster, key) = (cluster.to_owned(), bucket.key_id());
    write_identity(
        bucket,
        History { format: FORMAT, name: name.clone(), cluster, began, lineages, key, sha256: None },
    )
    .await?;
    Ok(name)
}

pub(crate) async fn write_identity(root: &Bucket, mut history: History) -> Result<(), BucketError> {
    history.sha256 = Some(history.checksum());
    let text = serde_json::to_vec_pretty(&history).unwrap_or_default();
    root.without_key().put(&format!("{}/{IDENTITY}", history.name), text.into()).await
}
