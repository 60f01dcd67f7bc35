//! The source of a restore: a file from `keyspace save`, or an etcd database. It is verified completely before anything is
//! created that would need a rollback.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use pontoon_etcd_file::EtcdFile;
use pontoon_kv::archive::{Contents, ContentsHasher};
use pontoon_proto::v1::NewKeyspace;

use super::definition;
use super::file::{CHUNK_BYTES, MAGIC, check, read_up_to, revision};
use super::scratch::Scratch;

/// A verified snapshot file or etcd database, from which a keyspace can be restored.
#[expect(clippy::large_enum_variant, reason = "a command has one source")]
#[derive(Debug)]
pub enum Source {
    /// A snapshot in Pontoon's format.
    Saved {
        /// The snapshot file.
        path: PathBuf,
        /// The file's length, excluding the keyspace's definition and the checksum at its end.
        length: u64,
        /// The snapshot's revision.
        revision: i64,
        /// The keyspace's saved definition; `None` if it is the default one, or the file is of an older
        /// version.
        definition: Option<NewKeyspace>,
    },
    /// An etcd snapshot or data directory.
    Etcd {
        /// The file or directory.
        path: PathBuf,
        /// The opened database.
        file: EtcdFile,
        /// Whether to include etcd's users and roles.
        users: bool,
        /// Only the keys with this prefix are taken.
        prefix: Bytes,
        /// etcd's `HashKV` of the database.
        hash: u32,
    },
}

impl Source {
    /// Opens and checks a file or an etcd's data directory.
    pub fn open(path: &Path, users: bool) -> anyhow::Result<Self> {
        Self::open_prefix(path, users, Bytes::new())
    }

    /// Like [`Self::open`], but takes only the keys that start with `prefix`. With a non-empty prefix, `path`
    /// must be an etcd snapshot or data directory.
    pub fn open_prefix(path: &Path, users: bool, prefix: Bytes) -> anyhow::Result<Self> {
        let (shown, mut head) = (Scratch::shown(path), [0; 262]);
        if !path.is_dir() {
            let read = File::open(path).and_then(|mut file| read_up_to(&mut file, &mut head));
            read.with_context(|| format!("cannot read {shown}"))?;
        }
        let is_saved = head.starts_with(&MAGIC);
        if let Some((format, command)) = packaging(&head).filter(|_| !is_saved) {
            bail!(
                "{shown} is a {format} file; unpack it first with `{command}`, and name the snapshot in it"
            );
        }
        if prefix.is_empty() && is_saved {
            let (definition, length) = definition::read(path, check(path)?)?;
            return Ok(Self::Saved { path: path.to_owned(), length, revision: revision(path)?, definition });
        }
        let checked = || {
            let file = EtcdFile::open(path)?;
            pontoon_kv::saved_from_etcd_prefix(&file, &prefix, users, &mut |_| true)?;
            let hash = file.hash_kv()?;
            anyhow::Ok(Self::Etcd { path: path.to_owned(), file, users, prefix, hash })
        };
        checked().with_context(|| format!("{shown} cannot be restored"))
    }

    /// Refuses an etcd snapshot file without a checksum, as `etcdutl snapshot restore` does. Accepts a data
    /// directory, which never has a checksum.
    pub fn require_checksum(&self) -> anyhow::Result<()> {
        match self {
            Self::Etcd { path, file, .. } if !file.has_checksum() && !path.is_dir() => bail!(
                "{} has no checksum: it is a truncated snapshot, or a member's database that may lack the last writes; name the \
                 member's data directory, or accept the file with --skip-hash-check",
                Scratch::shown(path)
            ),
            _ => Ok(()),
        }
    }

    /// The keyspace definition that was saved with the snapshot, if any.
    pub fn definition(&self) -> Option<NewKeyspace> {
        match self {
            Self::Saved { definition, .. } => definition.clone(),
            Self::Etcd { .. } => None,
        }
    }

    /// Reads the whole snapshot once, and returns a summary of its contents for comparisons.
    pub(crate) fn contents(&self) -> anyhow::Result<Contents> {
        let (mut hasher, mut fed) = (ContentsHasher::new(self.revision()), Ok(()));
        self.read(&mut |bytes| {
            fed = hasher.feed(&bytes);
            fed.is_ok()
        })?;
        Ok(fed.and_then(|()| hasher.finish())?)
    }

    /// The snapshot's revision.
    pub fn revision(&self) -> i64 {
        match self {
            Self::Saved { revision, .. } => *revision,
            Self::Etcd { file, .. } => file.revision(),
        }
    }

    /// The number of bytes that `read` yields, or 0 if that is not known in advance.
    pub(crate) fn length(&self) -> u64 {
        match self {
            Self::Saved { length, .. } => *length,
            Self::Etcd { .. } => 0,
        }
    }

    /// etcd's hash of the keys, if the source is an etcd database.
    pub(crate) fn etcd_hash(&self) -> Option<u32> {
        match self {
            Self::Saved { .. } => None,
            Self::Etcd { hash, .. } => Some(*hash),
        }
    }

    /// Passes the snapshot to `give` in chunks, until the end or until `give` returns `false`.
    pub(crate) fn read(&self, give: &mut dyn FnMut(Bytes) -> bool) -> anyhow::Result<()> {
        match self {
            Self::Saved { path, length, .. } => {
                read_saved(path, *length, give).with_context(|| format!("cannot read {}", path.display()))
            }
            Self::Etcd { path, file, users, prefix, .. } => {
                // Split the data into chunks, because a single value may be larger than a gRPC message.
                let mut split =
                    |bytes: Bytes| bytes.chunks(CHUNK_BYTES).all(|chunk| give(bytes.slice_ref(chunk)));
                pontoon_kv::saved_from_etcd_prefix(file, prefix, *users, &mut split)
                    .with_context(|| format!("cannot read {}", path.display()))
            }
        }
    }
}

/// Recognises a compressed file or an archive by its first bytes. Returns its format, and the command that unpacks it.
fn packaging(head: &[u8]) -> Option<(&'static str, &'static str)> {
    let formats: [(usize, &[u8], _, _); 7] = [
        (0, b"\x1f\x8b", "gzip", "gunzip"),
        (0, b"PK\x03\x04", "zip", "unzip"),
        (0, b"\x28\xb5\x2f\xfd", "zstd", "unzstd"),
        (0, b"\xfd7zXZ\0", "xz", "unxz"),
        (0, b"BZh", "bzip2", "bunzip2"),
        (0, b"\x04\x22\x4d\x18", "lz4", "lz4 -d"),
        (257, b"ustar", "tar", "tar -xf"),
    ];
    let found = formats
        .into_iter()
        .find(|(at, magic, ..)| head.get(*at..).is_some_and(|rest| rest.starts_with(magic)));
    found.map(|(_, _, format, command)| (format, command))
}

fn read_saved(path: &Path, length: u64, give: &mut dyn FnMut(Bytes) -> bool) -> std::io::Result<()> {
    let mut file = File::open(path)?;
    let mut left = length;
    while left > 0 {
        let mut data = vec![0; CHUNK_BYTES.min(usize::try_from(left).unwrap_or(usize::MAX))];
        let got = read_up_to(&mut file, &mut data)?;
        data.truncate(got);
        left -= got as u64;
        // Stop at an early end of the file without an error. The store that receives the snapshot detects the
        // truncation.
        if got == 0 || !give(data.into()) {
            break;
        }
    }
    Ok(())
}
