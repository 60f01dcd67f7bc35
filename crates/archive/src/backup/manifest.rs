//! The two indexes of a backup: `PROGRESS` lists the completed files while it runs, and `MANIFEST` all files once it is
//! complete.
//!
//! The field names are a contract: later versions must restore this version's backups.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use pontoon_storage::disk::make_directory;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::error::unusable;
use crate::format::Hex;
use crate::snapshot::file::{CHUNK_BYTES, read_up_to};
use crate::{Catalogue, SavedGroup};

pub(crate) const MANIFEST: &str = "MANIFEST";
pub(crate) const PROGRESS: &str = "PROGRESS";
/// The version of the manifest; a newer one is refused. Version 1 has no catalogue.
const FORMAT: u32 = 2;
const PROGRESS_FORMAT: u32 = 1;

/// The kind of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// An etcd database.
    Keyspace,
    /// A plain replicated log.
    Log,
}

impl Kind {
    pub(crate) fn of(group: &SavedGroup) -> Self {
        if group.is_log { Self::Log } else { Self::Keyspace }
    }

    /// `keyspace` or `log`.
    #[must_use]
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Keyspace => "keyspace",
            Self::Log => "log",
        }
    }

    /// The name of a group's file. Group names are DNS labels, so it is valid on every file system.
    pub(crate) fn file(self, name: &str) -> String {
        format!("{}-{name}", self.noun())
    }
}

/// One group's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupEntry {
    pub(crate) kind: Kind,
    pub(crate) name: String,
    /// The group's id in the saved cluster.
    pub(crate) id: String,
    /// The target replica count.
    pub(crate) replicas: u32,
    pub(crate) file: String,
    /// A keyspace's revision, or the index of a log's last entry.
    pub(crate) last: u64,
    /// etcd's hash of the keyspace as of that revision; only in version 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kv_hash: Option<u32>,
    pub(crate) bytes: u64,
    pub(crate) sha256: String,
}

/// The manifest of a complete backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    /// The Pontoon version that wrote the backup.
    pub(crate) pontoon: String,
    pub(crate) cluster: String,
    /// The time at which the backup completed.
    pub(crate) at: String,
    pub(crate) groups: Vec<GroupEntry>,
    /// The definitions of the groups and the operators, encoded as in a continuous backup, in hexadecimal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    catalogue: String,
    /// SHA-256 of this document without this field.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) sha256: String,
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// A file's length and its SHA-256.
pub(crate) fn digest(path: &Path) -> anyhow::Result<(u64, String)> {
    let reading = || format!("cannot read {}", path.display());
    let mut file = File::open(path).with_context(reading)?;
    let mut sum = Context::new(&SHA256);
    let (mut buffer, mut bytes) = (vec![0; CHUNK_BYTES], 0);
    loop {
        let got = read_up_to(&mut file, &mut buffer).with_context(reading)?;
        if got == 0 {
            return Ok((bytes, hex(sum.finish().as_ref())));
        }
        sum.update(&buffer[..got]);
        bytes += got as u64;
    }
}

/// Whether the directory holds a complete backup.
pub(crate) fn is_in(dir: &Path) -> bool {
    dir.join(MANIFEST).exists()
}

impl Manifest {
    pub(crate) fn new(cluster: u64, groups: Vec<GroupEntry>, catalogue: &Catalogue) -> Self {
        let at = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
        let (pontoon, cluster) = (env!("CARGO_PKG_VERSION").to_owned(), Hex(cluster).to_string());
        let catalogue = hex(&catalogue.to_bytes());
        let mut manifest =
            Self { format: FORMAT, pontoon, cluster, at, groups, catalogue, sha256: String::new() };
        manifest.sha256 = manifest.sum();
        manifest
    }

    /// Whether it records limits, and which keyspaces are closed.
    pub(crate) fn has_definitions(&self) -> bool {
        !self.catalogue.is_empty()
    }

    /// Returns the definitions, in the order of the groups, and the operators.
    pub(crate) fn catalogue(&self) -> anyhow::Result<Catalogue> {
        if !self.has_definitions() {
            let group = |entry: &GroupEntry| SavedGroup {
                name: entry.name.clone(),
                is_log: entry.kind == Kind::Log,
                replicas: entry.replicas,
                ..SavedGroup::default()
            };
            return Ok(Catalogue { groups: self.groups.iter().map(group).collect(), ..Catalogue::default() });
        }
        let byte = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
        let bytes: Option<Vec<u8>> = self.catalogue.as_bytes().chunks(2).map(byte).collect();
        let catalogue = bytes.and_then(|bytes| Catalogue::from_bytes(&bytes));
        let names = self.groups.iter().map(|entry| &entry.name);
        let catalogue =
            catalogue.filter(|catalogue| catalogue.groups.iter().map(|group| &group.name).eq(names));
        catalogue.context("MANIFEST is damaged: its catalogue does not match its files")
    }

    fn sum(&self) -> String {
        let bare = Self { sha256: String::new(), ..self.clone() };
        // Cannot fail: the manifest has only strings and numbers.
        let bytes = serde_json::to_vec(&bare).unwrap_or_default();
        hex(ring::digest::digest(&SHA256, &bytes).as_ref())
    }

    /// Serialises the manifest.
    pub(crate) fn text(&self) -> serde_json::Result<Vec<u8>> {
        let mut text = serde_json::to_vec_pretty(self)?;
        text.push(b'\n');
        Ok(text)
    }

    /// Writes the manifest atomically. The files that it lists must already be synced.
    pub(crate) fn save(&self, dir: &Path) -> anyhow::Result<()> {
        let (path, part) = (dir.join(MANIFEST), dir.join("MANIFEST.part"));
        let write = || {
            let mut file = File::create(&part)?;
            file.write_all(&self.text()?)?;
            file.sync_all()?;
            // Make the listed files' directory entries durable before the rename.
            File::open(dir)?.sync_all()?;
            fs::rename(&part, &path)?;
            File::open(dir)?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Reads the manifest, and verifies the checksum of every file that it lists.
    ///
    /// # Errors
    /// The manifest is missing, has a newer version or is corrupt, or a listed file is missing or corrupt.
    pub(crate) fn load(dir: &Path) -> anyhow::Result<Self> {
        let manifest = Self::read(dir)?;
        for group in &manifest.groups {
            group.check(&dir.join(&group.file), &dir.display())?;
        }
        Ok(manifest)
    }

    /// Reads the manifest without verifying the files.
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(MANIFEST);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound && dir.join(PROGRESS).exists() => {
                return Err(unusable(
                    &dir.display(),
                    "this backup is not complete (it has no MANIFEST); finish it by running `pontoon backup` with this \
                     directory again",
                ));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(unusable(
                    &dir.display(),
                    "there is no backup (no MANIFEST); name a directory that `pontoon backup` wrote",
                ));
            }
            Err(error) => {
                return Err(anyhow::Error::new(error).context(format!("cannot read {}", path.display())));
            }
        };
        Self::parse(&bytes, &dir.display())
    }

    /// Parses a manifest. `place` is its location, for error messages.
    ///
    /// # Errors
    /// The manifest has a newer version, or is corrupt.
    pub(crate) fn parse(bytes: &[u8], place: &dyn Display) -> anyhow::Result<Self> {
        let manifest: Self = serde_json::from_slice(bytes)
            .map_err(|e| damaged(place, &format!("MANIFEST is damaged: {e}")))?;
        if manifest.format > FORMAT {
            return Err(unusable(
                place,
                &format!(
                    "a backup of format {}, this build knows {FORMAT}; use a newer one",
                    manifest.format
                ),
            ));
        }
        if manifest.sha256 != manifest.sum() {
            return Err(damaged(place, "MANIFEST is damaged: its checksum is wrong"));
        }
        if let Some(group) = manifest.groups.iter().find(|group| group.file != group.kind.file(&group.name)) {
            return Err(damaged(
                place,
                &format!("MANIFEST names the file {:?} for {}", group.file, group.name),
            ));
        }
        Ok(manifest)
    }
}

impl GroupEntry {
    /// The entry of a group's file, which has this length and SHA-256.
    pub(crate) fn new(group: &SavedGroup, last: u64, (bytes, sha256): (u64, String)) -> Self {
        let (kind, name, id) = (Kind::of(group), group.name.clone(), Hex(group.id).to_string());
        Self {
            kind,
            file: kind.file(&name),
            name,
            id,
            replicas: group.replicas,
            last,
            kv_hash: None,
            bytes,
            sha256,
        }
    }

    /// Verifies the length and the checksum of a group's file.
    ///
    /// # Errors
    /// The file does not match the manifest of the backup at `place`.
    pub(crate) fn check(&self, file: &Path, place: &dyn Display) -> anyhow::Result<()> {
        if digest(file)? == (self.bytes, self.sha256.clone()) {
            return Ok(());
        }
        Err(damaged(place, &format!("{} is damaged: its length or checksum is wrong", self.file)))
    }
}

fn damaged(place: &dyn Display, why: &str) -> anyhow::Error {
    unusable(place, &format!("{why}; nothing was restored, use another copy"))
}

/// The first line of `PROGRESS`.
#[derive(Serialize, Deserialize)]
struct Begun {
    format: u32,
    cluster: String,
}

/// Formats `PROGRESS`: a header with the cluster's id, and one line per completed file.
pub(crate) fn progress_text(cluster: u64, done: &[GroupEntry]) -> serde_json::Result<String> {
    let mut text =
        serde_json::to_string(&Begun { format: PROGRESS_FORMAT, cluster: Hex(cluster).to_string() })? + "\n";
    for entry in done {
        text += &(serde_json::to_string(entry)? + "\n");
    }
    Ok(text)
}

/// Parses `PROGRESS` into the completed files. `place` is its location, for error messages.
///
/// # Errors
/// The text is corrupt, or belongs to another cluster.
pub(crate) fn parse_progress(
    text: &str,
    cluster: u64,
    place: &dyn Display,
) -> anyhow::Result<Vec<GroupEntry>> {
    let damaged =
        |e: serde_json::Error| unusable(place, &format!("PROGRESS is damaged ({e}); name a new place"));
    // A last line without a newline is a torn write.
    let mut lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let Some(first) = lines.next() else { return Ok(Vec::new()) };
    let found: Begun = serde_json::from_str(first).map_err(damaged)?;
    let cluster = Hex(cluster).to_string();
    if (found.format, &found.cluster) != (PROGRESS_FORMAT, &cluster) {
        return Err(unusable(
            place,
            &format!(
                "it holds an unfinished backup of the cluster {}, not of {cluster}; name a new place",
                found.cluster
            ),
        ));
    }
    lines.map(|line| serde_json::from_str(line).map_err(damaged)).collect()
}

/// The progress of a running backup to a directory.
pub(crate) struct Progress {
    dir: PathBuf,
    file: File,
    done: Vec<GroupEntry>,
}

impl Progress {
    /// Starts a backup, or resumes an interrupted one.
    ///
    /// # Errors
    /// The directory holds other files, or another cluster's backup.
    pub(crate) fn open(dir: &Path, cluster: u64) -> anyhow::Result<Self> {
        make_directory(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        let path = dir.join(PROGRESS);
        let writing = || format!("cannot write {}", path.display());
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if fs::read_dir(dir).with_context(writing)?.next().is_some() {
                    return Err(unusable(
                        &dir.display(),
                        "it is not empty and holds no backup; name a new directory",
                    ));
                }
                String::new()
            }
            Err(error) => {
                return Err(anyhow::Error::new(error).context(format!("cannot read {}", path.display())));
            }
        };
        let mut done = parse_progress(&text, cluster, &dir.display())?;
        // Verify the completed files, which may have changed since the earlier run.
        done.retain(|entry| digest(&dir.join(&entry.file)).ok() == Some((entry.bytes, entry.sha256.clone())));
        // Rewrite `PROGRESS` with only the valid entries.
        let mut file = File::create(dir.join("PROGRESS.part")).with_context(writing)?;
        let text = progress_text(cluster, &done)?;
        let write = |file: &mut File| {
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(dir.join("PROGRESS.part"), &path)?;
            File::open(dir)?.sync_all()
        };
        write(&mut file).with_context(writing)?;
        Ok(Self { dir: dir.to_owned(), file, done })
    }

    /// Returns an earlier run's entry for the group with this kind, name and id.
    pub(crate) fn done(&self, kind: Kind, name: &str, id: u64) -> Option<&GroupEntry> {
        let id = Hex(id).to_string();
        self.done.iter().rev().find(|e| e.kind == kind && e.name == name && e.id == id)
    }

    /// Records a file that is complete and durable.
    pub(crate) fn add(&mut self, entry: &GroupEntry) -> anyhow::Result<()> {
        let line = serde_json::to_string(entry)? + "\n";
        let written = self.file.write_all(line.as_bytes()).and_then(|()| self.file.sync_all());
        written.with_context(|| format!("cannot write {}", self.dir.join(PROGRESS).display()))?;
        self.done.push(entry.clone());
        Ok(())
    }

    /// Deletes the files of groups that are not in `entries`.
    pub(crate) fn remove_others(&self, entries: &[GroupEntry]) -> anyhow::Result<()> {
        for gone in self.done.iter().filter(|d| entries.iter().all(|e| e.file != d.file)) {
            let path = self.dir.join(&gone.file);
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        Ok(())
    }

    /// Deletes `PROGRESS`, after the manifest has been written.
    pub(crate) fn remove(self) -> anyhow::Result<()> {
        let path = self.dir.join(PROGRESS);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(dir: &Path, name: &str, bytes: &[u8]) -> GroupEntry {
        let file = Kind::Log.file(name);
        fs::write(dir.join(&file), bytes).expect("written");
        let (bytes, sha256) = digest(&dir.join(&file)).expect("reads");
        GroupEntry {
            kind: Kind::Log,
            name: name.to_owned(),
            id: Hex(7).to_string(),
            replicas: 3,
            file,
            last: 9,
            kv_hash: None,
            bytes,
            sha256,
        }
    }

    fn refused(dir: &Path) -> String {
        Manifest::load(dir).expect_err("refused").to_string()
    }

    #[test]
    fn a_backup_is_whole_or_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        assert!(refused(dir).contains("there is no backup"));
        let mut progress = Progress::open(dir, 1).expect("begins");
        assert!(refused(dir).contains("not complete"));
        let one = entry(dir, "one", b"one");
        progress.add(&one).expect("notes");
        progress.add(&entry(dir, "two", b"two")).expect("notes");
        drop(progress);

        // Simulate a torn last line and a modified file.
        let mut file = File::options().append(true).open(dir.join(PROGRESS)).expect("opens");
        file.write_all(b"{\"kind\": \"lo").expect("writes");
        fs::write(dir.join("log-two"), "other").expect("writes");
        assert!(
            Progress::open(dir, 2).err().expect("another cluster").to_string().contains("of the cluster")
        );
        let progress = Progress::open(dir, 1).expect("goes on");
        assert_eq!(progress.done(Kind::Log, "one", 7), Some(&one));
        assert_eq!(progress.done(Kind::Log, "one", 8), None, "a namesake");
        assert_eq!(progress.done(Kind::Log, "two", 7), None, "it is not what was written");

        let manifest = Manifest::new(1, vec![one], &Catalogue::default());
        manifest.save(dir).expect("writes");
        progress.remove().expect("removes");
        assert_eq!(Manifest::load(dir).expect("whole"), manifest);
        let text = fs::read_to_string(dir.join(MANIFEST)).expect("reads");
        fs::write(dir.join(MANIFEST), text.replace("\"last\": 9", "\"last\": 8")).expect("writes");
        assert!(refused(dir).contains("checksum is wrong"));
        fs::write(dir.join(MANIFEST), text.replace("\"format\": 2", "\"format\": 3")).expect("writes");
        assert!(refused(dir).contains("this build knows 2"));
        fs::write(dir.join(MANIFEST), &text).expect("writes");
        fs::write(dir.join("log-one"), "oné").expect("writes");
        assert!(refused(dir).contains("log-one is damaged"));
        assert!(Progress::open(&dir.join("sub"), 1).is_ok());
        fs::write(dir.join("sub/PROGRESS"), "").expect("writes");
        let other = tempfile::tempdir().expect("a directory");
        fs::write(other.path().join("x"), "").expect("writes");
        assert!(Progress::open(other.path(), 1).err().expect("not empty").to_string().contains("not empty"));
    }
}
