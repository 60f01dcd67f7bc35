//! The files that hold the registry.
//!
//! A checkpoint has the whole state, a few hundred bytes per group. It has two files: a store needs the registry to find its peers, so
//! one bad disk block must not lose it. A damaged file is written again: at start-up from the other file, and at run time from memory.
//!
//! From the cluster version 0.5 on, changes are appended to further files (`changes.rs`) until they are as large as the checkpoint.
//! A change therefore costs about twice its own size in each copy, whatever the size of the registry.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Buf as _, BufMut as _, Bytes};
use pontoon_platform::fs::{self, File};
use pontoon_platform::internal::disk::is_unreadable;
use pontoon_platform::sync::{Mutex as PlatformMutex, MutexGuard as PlatformMutexGuard};
use pontoon_raft_core::types::LogIndex;
use pontoon_registry::{ClusterVersion, Operators, Registry};

use super::changes::{self, Appender};
use crate::monitoring::log_digest::LogDigest;
use crate::state_machine::{CheckpointFiles, Committed, MachineError};

/// The first bytes of a checkpoint. The format's version follows.
const MAGIC: &[u8; 7] = b"PNTNREG";
/// The checkpoint format version of a registry without admin API users or placement settings. Every release
/// reads it.
const PLAIN: u8 = 1;
/// The format version of a registry with admin API users (operators) or private (closed) groups. A build
/// without access control would admit every client, so it must refuse such a checkpoint.
const WITH_OPERATORS: u8 = 2;
/// The checkpoint format version of a registry with placement inputs (such as the stores' zones), keyspace
/// settings or certificates. A build that dropped them would place new groups differently from the other
/// stores, and would accept revoked certificates.
const WITH_SETTINGS: u8 = 3;
/// The format version once a voter of the registry's own Raft group has been demoted to a learner. A build
/// that does not know that command would skip it in the log, and diverge.
const WITH_DEMOTIONS: u8 = 4;
/// The format version once the [cluster version](ClusterVersion) is 0.3. Earlier releases must not start then, because the
/// store's other files and logs may hold what they cannot read.
const FINALIZED_0_3: u8 = 5;
/// The format version once the cluster version is 0.4, for the same reason.
const FINALIZED_0_4: u8 = 6;
/// The format version once the cluster version is 0.5, for the same reason.
const FINALIZED_0_5: u8 = 7;
/// The checkpoint and its copy.
pub(super) const FILES: [&str; 2] = ["registry", "registry.copy"];
/// The size of a checkpoint's header: the magic with the format version, the checksum and the applied index.
const HEADER_BYTES: usize = 8 + 4 + 8;

/// The latest state, which the files lack.
#[derive(Clone, Debug)]
struct Unwritten {
    applied: LogIndex,
    registry: Arc<Registry>,
    /// The commands since the last write.
    commands: Vec<(LogIndex, Bytes)>,
}

/// The registry's files.
#[derive(Debug, Default)]
pub(super) struct Files {
    directory: PathBuf,
    /// The files that failed a scrub and have not been written since, each with the reason.
    damaged: Mutex<BTreeMap<&'static str, String>>,
    found: AtomicU64,
    unwritten: Mutex<Option<Unwritten>>,
    /// Held while the files are written. It is `None` if the next write must be a checkpoint: after a start, and after a failure.
    writing: PlatformMutex<Option<Appender>>,
}

impl Files {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), ..Self::default() }
    }

    fn unwritten(&self) -> MutexGuard<'_, Option<Unwritten>> {
        self.unwritten.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn writing(&self) -> PlatformMutexGuard<'_, Option<Appender>> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that `entries` have led to the state `registry`, for the next write.
    pub(super) fn record(&self, entries: &[Committed], applied: LogIndex, registry: Arc<Registry>) {
        let mut unwritten = self.unwritten();
        let mut commands = unwritten.take().map(|earlier| earlier.commands).unwrap_or_default();
        // A copy, because a command may share its buffer with other groups' entries.
        let copy = |entry: &Committed| Some((entry.index, Bytes::copy_from_slice(entry.command.as_ref()?)));
        commands.extend(entries.iter().filter(|entry| entry.index <= applied).filter_map(copy));
        *unwritten = Some(Unwritten { applied, registry, commands });
    }

    /// Waits for a write in flight, and drops the state that is still to be written.
    pub(super) fn cancel(&self) {
        let mut appender = self.writing();
        (*appender, *self.unwritten()) = (None, None);
    }

    /// Writes the latest state as a checkpoint.
    pub(super) fn checkpoint(&self, applied: LogIndex, registry: &Registry) -> Result<(), MachineError> {
        let mut appender = self.writing();
        (*appender, *self.unwritten()) = (None, None);
        *appender = self.write_checkpoint(applied, registry)?;
        Ok(())
    }

    /// Writes what the files lack.
    pub(super) fn write_changes(&self) -> Result<(), MachineError> {
        let mut appender = self.writing();
        let Some(Unwritten { applied, registry, commands }) = self.unwritten().clone() else { return Ok(()) };
        let commands = commands.into_iter().map(|(_, command)| command).collect();
        let appended = match appender.take() {
            Some(appender) => appender.append(&self.directory, applied, commands)?,
            None => None,
        };
        *appender = match appended {
            None => self.write_checkpoint(applied, &registry)?,
            appended => appended,
        };
        let mut unwritten = self.unwritten();
        unwritten.take_if(|latest| latest.applied == applied);
        if let Some(later) = &mut *unwritten {
            later.commands.retain(|(index, _)| *index > applied);
        }
        Ok(())
    }

    /// Replaces all files, and returns the appender of later changes. The caller must hold [`writing`](Self::writing).
    fn write_checkpoint(
        &self,
        applied: LogIndex,
        registry: &Registry,
    ) -> Result<Option<Appender>, MachineError> {
        let checkpoint = encode(applied, registry);
        let failed =
            |path: &Path, e| MachineError::with_source(format!("cannot write {}", path.display()), e);
        for name in FILES {
            let path = self.directory.join(name);
            write_atomically(&path, &checkpoint).map_err(|e| failed(&path, e))?;
            self.damaged().remove(name);
        }
        changes::remove(&self.directory).map_err(|e| failed(&self.directory, e))?;
        self.damaged().retain(|name, _| !changes::FILES.contains(name));
        // Release 0.4 would start from the checkpoint alone, and so with earlier rights.
        Ok((registry.version() >= ClusterVersion::V0_5).then(|| Appender::new(applied, checkpoint.len())))
    }

    fn damaged(&self) -> MutexGuard<'_, BTreeMap<&'static str, String>> {
        self.damaged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Verifies one file on the disk, and returns its size.
    fn verify(&self, name: &str) -> Result<u64, String> {
        let path = self.directory.join(name);
        if changes::FILES.contains(&name) {
            return self.writing().as_ref().map_or(Ok(0), |appender| appender.verify(&path));
        }
        // If the eviction from the page cache fails, the read below still finds most damage.
        let _ = fs::evict(&path);
        let bytes = fs::read(path).map_err(|error| error.to_string())?;
        match verify(&bytes) {
            Ok(_) => Ok(bytes.len() as u64),
            Err(Invalid::Damaged(what)) => Err(what.to_owned()),
            Err(Invalid::Version(version)) => Err(format!("format version {version} is not known")),
        }
    }
}

impl CheckpointFiles for Files {
    fn scrub(&self) -> u64 {
        let scrub = |name| {
            self.verify(name).unwrap_or_else(|what| {
                let file = self.directory.join(name);
                if self.damaged().insert(name, what.clone()).is_none() {
                    self.found.fetch_add(1, Ordering::Relaxed);
                    tracing::error!(file = %file.display(), what, "a checkpoint of the registry is damaged: repairing it");
                }
                0
            })
        };
        FILES.into_iter().chain(changes::FILES).map(scrub).sum()
    }

    fn damage(&self) -> Vec<(String, String)> {
        let path = |name: &str| self.directory.join(name).display().to_string();
        self.damaged().iter().map(|(name, what)| (path(name), what.clone())).collect()
    }

    fn damage_found(&self) -> u64 {
        self.found.load(Ordering::Relaxed)
    }

    fn are_behind(&self) -> bool {
        self.unwritten().is_some()
    }

    fn catch_up(&self) {
        static FAILED: LogDigest = LogDigest::new("more checkpoints of the registry have failed");
        if let Err(error) = self.write_changes()
            && FAILED.should_log()
        {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot checkpoint the registry; will retry"
            );
        }
    }
}

/// Returns whether a file could not be loaded because it is corrupt or has a bad block.
pub(super) fn is_damage(error: &MachineError) -> bool {
    error.source.as_ref().is_none_or(|source| source.downcast_ref().is_some_and(is_unreadable))
}

/// Writes the checkpoint to each file that is damaged or missing. A failure is left to the scrub, because the
/// store can start with one file.
pub(super) fn restore_files(directory: &Path, applied: LogIndex, registry: &Registry) {
    for path in FILES.map(|name| directory.join(name)) {
        if load(&path).map_or_else(|error| is_damage(&error), |found| found.is_none()) {
            match write_atomically(&path, &encode(applied, registry)) {
                Ok(()) => {
                    tracing::warn!(file = %path.display(), "restored a checkpoint of the registry from the other one");
                }
                Err(error) => {
                    tracing::warn!(file = %path.display(), %error, "cannot restore a checkpoint of the registry");
                }
            }
        }
    }
}

pub(super) fn encode(applied: LogIndex, registry: &Registry) -> Bytes {
    let mut out = Vec::with_capacity(HEADER_BYTES);
    out.put_slice(MAGIC);
    out.put_u8(if registry.version() >= ClusterVersion::V0_5 {
        FINALIZED_0_5
    } else if registry.version() >= ClusterVersion::V0_4 {
        FINALIZED_0_4
    } else if registry.version() >= ClusterVersion::V0_3 {
        FINALIZED_0_3
    } else if registry.sites.demotes {
        WITH_DEMOTIONS
    } else if registry.needs_format_3() {
        WITH_SETTINGS
    } else if registry.operators == Operators::default() && registry.closed.is_empty() {
        PLAIN
    } else {
        WITH_OPERATORS
    });
    out.put_u32_le(0);
    out.put_u64_le(applied.0);
    registry.encode_after(&mut out);
    let checksum = crc32c::crc32c(&out[12..]);
    out[8..12].copy_from_slice(&checksum.to_le_bytes());
    out.into()
}

/// Loads the registry from its checkpoint and the later changes.
pub(super) fn load_newest(directory: &Path) -> Result<Option<(LogIndex, Registry)>, MachineError> {
    let checkpoint = load_checkpoint(directory)?;
    checkpoint.map(|(applied, registry)| changes::replay(directory, applied, registry)).transpose()
}

/// Loads the newest intact one of the two checkpoint files.
fn load_checkpoint(directory: &Path) -> Result<Option<(LogIndex, Registry)>, MachineError> {
    let [first, second] = FILES.map(|name| load(&directory.join(name)));
    let (found, damaged) = match (first, second) {
        (Ok(first), Ok(second)) => {
            let newest = [first, second].into_iter().flatten().max_by_key(|(applied, _)| *applied);
            return Ok(newest);
        }
        (Ok(Some(found)), Err(error)) | (Err(error), Ok(Some(found))) => (found, error),
        // Prefer the error that forbids a quarantine.
        (Err(first), Err(second)) => return Err(if is_damage(&first) { second } else { first }),
        (Err(error), _) | (_, Err(error)) => return Err(error),
    };
    tracing::warn!(error = %damaged, "one of the two checkpoints of the registry is damaged: the other one is used");
    Ok(Some(found))
}

/// The reason why bytes are not a usable checkpoint.
enum Invalid {
    Damaged(&'static str),
    Version(u8),
}

/// Verifies a checkpoint's header and checksum, and returns its applied index.
fn verify(bytes: &[u8]) -> Result<LogIndex, Invalid> {
    if bytes.len() < HEADER_BYTES || !bytes.starts_with(MAGIC) {
        return Err(Invalid::Damaged("not a registry checkpoint"));
    }
    let version = bytes[MAGIC.len()];
    if !(PLAIN..=FINALIZED_0_5).contains(&version) {
        return Err(Invalid::Version(version));
    }
    let mut header = &bytes[8..HEADER_BYTES];
    let (checksum, applied) = (header.get_u32_le(), LogIndex(header.get_u64_le()));
    if crc32c::crc32c(&bytes[12..]) != checksum {
        return Err(Invalid::Damaged("the checksum does not match"));
    }
    Ok(applied)
}

pub(super) fn load(path: &Path) -> Result<Option<(LogIndex, Registry)>, MachineError> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|mut file| file.read_to_end(&mut bytes)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(MachineError::with_source(format!("cannot read {}", path.display()), error));
        }
    }
    let damaged = |what: &str| {
        MachineError::new(format!(
            "{}: {what}; keep this data directory, which may hold the only copy of some data, and replace the store",
            path.display()
        ))
    };
    let applied = verify(&bytes).map_err(|invalid| match invalid {
        Invalid::Damaged(what) => damaged(what),
        Invalid::Version(version) => {
            let what =
                format!("format version {version} is not known (this build knows up to {FINALIZED_0_5})");
            let newer = io::Error::new(io::ErrorKind::Unsupported, what);
            MachineError::with_source(format!("{}: start a newer build", path.display()), newer)
        }
    })?;
    let mut registry =
        Registry::decode(&bytes[HEADER_BYTES..]).map_err(|_| damaged("the content cannot be decoded"))?;
    registry.upgrade();
    Ok(Some((applied, registry)))
}

/// Replaces a file atomically: after a crash it has either the old or the new content.
pub(super) fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let fresh = path.with_extension("new");
    let mut file = File::create(&fresh)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&fresh, path)?;
    match path.parent() {
        Some(directory) => File::open(directory)?.sync_all(),
        None => Ok(()),
    }
}
