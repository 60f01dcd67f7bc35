//! Exports a group's state to a file, and creates a group from such a file.
//!
//! | bytes | content |
//! |---|---|
//! | 8 | `PNEXPT01` |
//! | 8 | the applied index, little-endian |
//! | any | the snapshot that a leader would send: the session table with the group's version, then the application's state |
//! | 4 | CRC-32C of all preceding bytes, little-endian |
//!
//! The initial voters of an imported group start without a configuration, so they cannot elect a leader with an empty
//! state. The importing store alone starts from the file, as if it had received a snapshot. It wins the election, and the
//! others get the state from it.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use pontoon_raft_core::types::{GroupId, LogIndex};

use super::Store;
use super::admin::{check_new_group, create_change};
use super::blocking::blocking;
use super::entry::version_entry;
use super::error::ClusterError;
use super::handle::GroupHandle;
use super::managed::Managed;
use super::replicas::{IMPORTED, Replicas};
use super::wire::Call;
use crate::error::describe;
use crate::meta::internal::Wait;
use crate::meta::{GroupRecord, Registry};
use crate::state_machine::{SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, StateMachine};

const MAGIC: &[u8; 8] = b"PNEXPT01";
const HEADER_BYTES: u64 = 16;
const CHECKSUM_BYTES: u64 = 4;

/// Replaces the file atomically and durably.
fn write_file(path: &Path, index: LogIndex, mut snapshot: Box<dyn SnapshotReader>) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    // The state may be confidential, and the file may be outside the data directory.
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    let header = [*MAGIC, index.0.to_le_bytes()].concat();
    let mut checksum = crc32c::crc32c(&header);
    file.write_all(&header)?;
    while let Some(chunk) = snapshot.read()? {
        checksum = crc32c::crc32c_append(checksum, &chunk);
        file.write_all(&chunk)?;
    }
    file.write_all(&checksum.to_le_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()
}

/// Reads a file, and passes its index to `begin`, and the chunks of its snapshot to `write`. Returns the result of
/// `begin` if the checksum matches.
fn read_file<T>(
    path: &Path,
    begin: impl FnOnce(LogIndex) -> io::Result<T>,
    write: impl Fn(&mut T, Vec<u8>) -> io::Result<()>,
) -> io::Result<T> {
    let (mut file, mut header, mut stored) = (File::open(path)?, [[0; 8]; 2], [0; CHECKSUM_BYTES as usize]);
    let len = file.metadata()?.len().checked_sub(HEADER_BYTES + CHECKSUM_BYTES);
    let has_header = file.read_exact(header.as_flattened_mut()).is_ok() && header[0] == *MAGIC;
    let mut left =
        len.filter(|_| has_header).ok_or_else(|| io::Error::other("it is not an export of a group"))?;
    let mut checksum = crc32c::crc32c(header.as_flattened());
    let mut target = begin(LogIndex(u64::from_le_bytes(header[1])))?;
    while left > 0 {
        let mut chunk = vec![0; left.min(SNAPSHOT_CHUNK_BYTES_MAX as u64) as usize];
        file.read_exact(&mut chunk)?;
        (left, checksum) = (left - chunk.len() as u64, crc32c::crc32c_append(checksum, &chunk));
        write(&mut target, chunk)?;
    }
    file.read_exact(&mut stored)?;
    if u32::from_le_bytes(stored) != checksum {
        return Err(io::Error::other("it is truncated or damaged: its checksum does not match"));
    }
    Ok(target)
}

/// Replaces a state with the one in the file.
fn load(path: &Path, machine: &mut dyn StateMachine) -> io::Result<()> {
    let stage = |index| Ok((index, machine.stage(index).map_err(io::Error::other)?));
    let (index, sink) = read_file(path, stage, |(_, sink), chunk| sink.write(chunk.into()))?;
    sink.finish()?;
    machine.activate(index).map_err(io::Error::other)
}

/// Keeps the reconciler from opening an empty replica of a group while this store imports it.
struct Importing(Arc<Managed>, String);

impl Drop for Importing {
    fn drop(&mut self) {
        self.0.importing.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.1);
    }
}

impl Store {
    /// Writes a group's state to a file, and returns its applied index. The state includes every command acknowledged
    /// before the call, the group's version, and its request ids. An existing file is replaced atomically. Only its owner can read the new one.
    ///
    /// # Errors
    /// This store is not one of the group's [`stores`](GroupHandle::stores), the group has no quorum, or the file cannot
    /// be written.
    pub async fn export_group(&self, name: &str, file: impl Into<PathBuf>) -> Result<LogIndex, ClusterError> {
        let (path, group) = (file.into(), self.group(name).await?);
        // A group's state has only the version of its latest command.
        let version = group.managed().finalized_version(&group.managed().registry(), name)?;
        if version > 0 && group.inspect().await?.version < Some(version) {
            group.request(Call::Propose(version_entry(version))).await?;
        }
        let attempt = || async {
            if !group.stores().contains(&self.node.store()) {
                let stores = Vec::from_iter(group.stores().iter().map(|store| store.0));
                return Err(ClusterError::refused(format!(
                    "this store has no replica of the group {name:?}; export it on one of the stores {stores:?}"
                )));
            }
            let barrier = self
                .node
                .read_barrier(group.id())
                .await
                .map_err(|error| ClusterError::unavailable(&error))?;
            let snapshot = self.node.snapshot(group.id()).await.filter(|(index, _)| *index >= barrier);
            snapshot.ok_or_else(|| ClusterError::unavailable(&"the replica has stopped or lost its state"))
        };
        let (index, snapshot) = group.managed().retry(attempt).await?;
        let refused = |error| ClusterError::refused(format!("cannot write {}: {error}", path.display()));
        let target = path.clone();
        blocking(move || write_file(&target, index, snapshot)).await.map(|()| index).map_err(refused)
    }

    /// Creates a group with `replicas` voters from a file of [`export_group`](Self::export_group), of this cluster or of
    /// another one. Returns when a quorum has the state. One of the replicas is on this store.
    ///
    /// # Errors
    /// As [`create_group`](Self::create_group), the name is taken, this build cannot load the file, or the file's
    /// version is not [finalized](Self::finalize_upgrade) in this cluster.
    ///
    /// # Cancel safety
    /// An interrupted import can leave a group that has no leader. Delete it, and import the file again.
    pub async fn import_group(
        &self,
        name: &str,
        replicas: u32,
        file: impl Into<PathBuf>,
    ) -> Result<GroupHandle, ClusterError> {
        let (path, managed) = (file.into(), self.ready().await?);
        check_new_group(managed, name, replicas)?;
        let refused = |reason| ClusterError::refused(format!("cannot import {}: {reason}", path.display()));
        let source = path.clone();
        let verified = blocking(move || read_file(&source, Ok, |_, _| Ok(()))).await;
        let index = verified.map_err(|error| refused(error.to_string()))?;
        if !managed.importing.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned()) {
            return Err(refused(format!("this store is already importing the group {name:?}")));
        }
        let importing = Importing(Arc::clone(managed), name.to_owned());
        let record = managed.retry(|| create_imported(managed, name, replicas)).await?;
        let (group, source) = (GroupHandle::new(Arc::clone(managed), record.id(), name), path.clone());
        let replicas = Replicas::of(self, managed);
        let seed = move || {
            let _importing = importing;
            replicas.import(&record, |machine| load(&source, machine))
        };
        if let Err(error) = blocking(seed).await {
            managed.delete(name, group.id()).await?;
            return Err(refused(describe(&*error)));
        }
        // The first entry after the snapshot commits when a quorum has the snapshot.
        let is_replicated = |registry: &Registry| match self.node.progress(group.id()) {
            Some((commit, _)) if commit <= index && !registry.is_deleted(group.id()) => {
                Err(Wait::Pending(format!("the stores of the group {name:?} are receiving its state")))
            }
            _ => Ok(()),
        };
        self.until(managed, is_replicated).await?;
        group.inspect().await.map(|_| group.clone())
    }
}

/// Records an imported group whose initial voters are this store and the least loaded others. One is on a store that is down
/// only if the group needs more stores, and gets the state when that store returns.
async fn create_imported(managed: &Managed, name: &str, replicas: u32) -> Result<GroupRecord, ClusterError> {
    let (registry, alive, own) =
        (managed.current_versioned().await?, managed.observed().alive, managed.node.store().0);
    if registry.group_named(name).is_some() {
        return Err(ClusterError::refused(format!(
            "the group {name:?} exists, possibly from an interrupted import; delete it, or choose another name"
        )));
    }
    let mut stores = Vec::from_iter(registry.stores.values().filter(|it| it.stays()).map(|it| it.store));
    if !stores.contains(&own) {
        return Err(ClusterError::unavailable(&"this store is joining or leaving; import on another one"));
    }
    stores.sort_by_key(|store| (*store != own, !alive.contains(store), registry.groups.replicas_on(*store)));
    let others = stores.split_off(stores.len().min(replicas as usize));
    let down = Vec::from_iter(stores.iter().filter(|store| !alive.contains(store)));
    if 2 * down.len() >= stores.len() {
        return Err(ClusterError::unavailable(&format!(
            "the group would have no quorum, because the stores {down:?} are down; start them"
        )));
    }
    managed.prepare_state_type(&registry, name).await?;
    let group = GroupId(managed.change(create_change(name, IMPORTED, replicas, others)).await?.group);
    managed
        .registry()
        .group(group)
        .cloned()
        .ok_or_else(|| ClusterError::NoSuchGroup { name: name.to_owned() })
}
