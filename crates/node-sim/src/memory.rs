//! Runs a [`MemoryState`] in a simulation. `pontoon_node::Store` keeps its snapshots in real files, so this adapter
//! keeps them on the simulated disk.

use std::io;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use pontoon_node::storage::disk::Disk;
use pontoon_node::{
    Committed, LogIndex, MachineError, MemoryState, SnapshotReader, SnapshotSink, StateMachine,
};

/// The file with the latest durable state: the applied index, then the output of `MemoryState::snapshot`.
const CURRENT: &str = "current";
/// The name of the file that holds a snapshot received from the leader until `activate` installs it. The file
/// contains the snapshot's applied index, followed by the serialized state.
const STAGED: &str = "staged";
/// The size of a snapshot's chunks. It is small, so that faults interrupt transfers.
const CHUNK_BYTES: usize = 4 << 10;

/// A [`StateMachine`] that holds a [`MemoryState`], and syncs it as a snapshot file.
#[derive(Debug)]
pub struct MemoryMachine<S> {
    disk: Arc<dyn Disk>,
    applied: LogIndex,
    state: S,
}

impl<S: MemoryState> MemoryMachine<S> {
    /// Loads the latest snapshot from `disk`, or starts from the default state.
    ///
    /// # Errors
    /// The snapshot cannot be read or decoded.
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, MachineError> {
        let (applied, state) = match read(&*disk, CURRENT).map_err(disk_error)? {
            Some((index, snapshot)) => (index, restore(&snapshot)?),
            None => (LogIndex::ZERO, S::default()),
        };
        Ok(Self { disk, applied, state })
    }

    /// Returns the current state.
    pub fn state(&self) -> &S {
        &self.state
    }
}

impl<S: MemoryState> StateMachine for MemoryMachine<S> {
    fn applied(&self) -> LogIndex {
        self.applied
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let apply = |entry: &Committed| {
            self.applied = entry.index;
            let reply = entry.command.as_ref().map(|command| self.state.try_apply(command)).transpose();
            let reply = reply.map_err(|error| MachineError::with_source("cannot apply a command", error))?;
            Ok(reply.map(Bytes::from).unwrap_or_default())
        };
        batch.iter().map(apply).collect()
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        write(&*self.disk, CURRENT, self.applied, &self.state.snapshot()).map_err(disk_error)?;
        Ok(self.applied)
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Chunks(self.state.snapshot().into())))
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(Staging { disk: Arc::clone(&self.disk), index, snapshot: Vec::new() }))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        let staged = read(&*self.disk, STAGED).map_err(disk_error)?;
        let staged_index = staged.as_ref().map(|(index, _)| *index);
        let Some((_, snapshot)) = staged.filter(|_| staged_index == Some(index)) else {
            return Err(MachineError::new(format!(
                "the staged snapshot is at {staged_index:?}, not at {index}"
            )));
        };
        (self.applied, self.state) = (index, restore(&snapshot)?);
        self.sync().map(drop)
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        (self.applied, self.state) = (LogIndex::ZERO, S::default());
        self.sync().map(drop)
    }
}

fn restore<S: MemoryState>(snapshot: &[u8]) -> Result<S, MachineError> {
    S::restore(snapshot).map_err(|error| MachineError::with_source("cannot decode a snapshot", error))
}

fn disk_error(error: io::Error) -> MachineError {
    MachineError::with_source("cannot access a snapshot file", error)
}

fn read(disk: &dyn Disk, name: &str) -> io::Result<Option<(LogIndex, Bytes)>> {
    let file = match disk.open(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut content = vec![0; file.len()? as usize];
    file.read_at(0, &mut content)?;
    let mut content = Bytes::from(content);
    Ok(Some((LogIndex(content.try_get_u64_le()?), content)))
}

/// Replaces a snapshot file atomically and durably.
fn write(disk: &dyn Disk, name: &str, index: LogIndex, snapshot: &[u8]) -> io::Result<()> {
    let temporary = format!("{name}.tmp");
    let file = disk.create(&temporary)?;
    file.write_at(0, &[&index.0.to_le_bytes(), snapshot].concat())?;
    file.sync()?;
    disk.rename(&temporary, name)?;
    disk.sync_names()
}

struct Chunks(Bytes);

impl SnapshotReader for Chunks {
    fn read(&mut self) -> io::Result<Option<Bytes>> {
        Ok((!self.0.is_empty()).then(|| self.0.split_to(self.0.len().min(CHUNK_BYTES))))
    }
}

struct Staging {
    disk: Arc<dyn Disk>,
    index: LogIndex,
    snapshot: Vec<u8>,
}

impl SnapshotSink for Staging {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        self.snapshot.extend_from_slice(&chunk);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        write(&*self.disk, STAGED, self.index, &self.snapshot)
    }
}
