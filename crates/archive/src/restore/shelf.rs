//! A backup of either kind as the restore sees it: definitions, operators, and a way to fetch each group.

use std::collections::HashMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use futures_util::TryStreamExt as _;
use pontoon_bucket::Bucket;
use pontoon_node::meta::Operators;

use crate::backup::manifest::{GroupEntry, MANIFEST, Manifest, PROGRESS};
use crate::error::unusable;
use crate::snapshot::Scratch;
use crate::{AssemblyError, RestorePoint, SavedGroup, assemble};

/// The part of a backup that is to be restored.
pub(crate) struct Backup {
    /// The directory or the URL.
    pub(crate) place: String,
    /// The id of the saved cluster.
    pub(crate) cluster: String,
    /// The history of a continuous backup.
    pub(crate) history: Option<String>,
    pub(crate) operators: Option<Operators>,
    pub(crate) groups: Vec<(SavedGroup, Data)>,
    /// The names of groups that existed, and of which the backup has nothing.
    pub(crate) empty: Vec<String>,
}

/// The location of a group's contents.
pub(crate) enum Data {
    /// In a file of a one-off backup, which was complete at this time.
    File(BackupLocation, GroupEntry, String),
    /// In a continuous backup.
    Pieces(Bucket, RestorePoint),
}

/// The location of a backup.
#[derive(Clone, Debug)]
pub enum BackupLocation {
    /// A local directory.
    Directory(PathBuf),
    /// A prefix in object storage.
    Storage(Bucket),
}

/// A group's checked contents on this machine.
pub(crate) enum Local {
    Kept(PathBuf),
    Fetched(Scratch),
}

impl Local {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Kept(path) => path,
            Self::Fetched(file) => file.path(),
        }
    }
}

impl Backup {
    /// The groups of a one-off backup; with `keyspace`, only that one.
    pub(crate) fn one_off(
        shelf: &BackupLocation,
        manifest: Manifest,
        keyspace: Option<&str>,
    ) -> anyhow::Result<Self> {
        let (catalogue, place) = (manifest.catalogue()?, shelf.shown());
        let file = |entry| Data::File(shelf.clone(), entry, manifest.at.clone());
        let mut groups: Vec<_> =
            catalogue.groups.into_iter().zip(manifest.groups.into_iter().map(file)).collect();
        if let Some(name) = keyspace {
            groups.retain(|(group, _)| !group.is_log && group.name == name);
            if groups.is_empty() {
                return Err(unusable(&place, &format!("the backup has no keyspace {name}")));
            }
        }
        let operators = catalogue.operators;
        Ok(Self { place, cluster: manifest.cluster, history: None, operators, groups, empty: Vec::new() })
    }
}

impl Data {
    /// The revision (of a log, the last index), and a time by which it was committed.
    pub(crate) fn reaches(&self) -> (i64, String) {
        match self {
            Self::File(_, entry, at) => (entry.last.cast_signed(), at.clone()),
            Self::Pieces(_, point) => (point.plan.revision, crate::format_time(point.at_ms)),
        }
    }

    pub(crate) async fn fetch(&self, group: &SavedGroup) -> anyhow::Result<Local> {
        match self {
            Self::File(shelf, entry, _) => shelf.fetch(entry).await,
            Self::Pieces(bucket, point) => match assemble(bucket, group, point, Scratch::new()?).await {
                Ok(file) => Ok(Local::Fetched(file)),
                Err(AssemblyError::Output(error)) => Err(error).with_context(Scratch::trouble),
                Err(error) => Err(error.into()),
            },
        }
    }
}

impl BackupLocation {
    /// The directory or the URL, without secrets.
    #[must_use]
    pub fn shown(&self) -> String {
        match self {
            Self::Directory(dir) => dir.display().to_string(),
            Self::Storage(bucket) => bucket.place().to_string(),
        }
    }

    /// Downloads and checks a group's file. The files of a directory are checked when its manifest is loaded.
    pub(crate) async fn fetch(&self, group: &GroupEntry) -> anyhow::Result<Local> {
        let bucket = match self {
            Self::Directory(dir) => return Ok(Local::Kept(dir.join(&group.file))),
            Self::Storage(bucket) => bucket,
        };
        let mut file = Scratch::new()?;
        let mut reading = bucket.read(&group.file).await?;
        while let Some(bytes) = reading.next().await? {
            file.write_all(&bytes).with_context(Scratch::trouble)?;
        }
        group.check(file.path(), bucket.place())?;
        Ok(Local::Fetched(file))
    }
}

/// Reads the manifest of a one-off backup in object storage.
pub(crate) async fn read_manifest(bucket: &Bucket) -> anyhow::Result<Manifest> {
    let Some(text) = bucket.get(MANIFEST).await? else {
        let why = if bucket.get(PROGRESS).await?.is_some() {
            "this backup is not complete (it has no MANIFEST); finish it by running `pontoon backup` with this URL again"
        } else {
            "there is no backup; name a URL to which `pontoon backup` or `serve --backup-to` wrote"
        };
        return Err(unusable(bucket.place(), why));
    };
    Manifest::parse(&text, bucket.place())
}

/// Checks that each file of a manifest is in the bucket with the right length.
pub(crate) async fn check_lengths(bucket: &Bucket, manifest: &Manifest) -> anyhow::Result<()> {
    let listed = bucket.list("", None).map_ok(|listed| (listed.name, listed.bytes));
    let lengths: HashMap<_, _> = listed.try_collect().await?;
    let is_there = |group: &&GroupEntry| lengths.get(&group.file) == Some(&bucket.stored_bytes(group.bytes));
    let Some(group) = manifest.groups.iter().find(|group| !is_there(group)) else { return Ok(()) };
    let why =
        format!("{} is missing, or has another length; nothing was restored, use another copy", group.file);
    Err(unusable(bucket.place(), &why))
}
