//! The map on disk, which both libraries use: a file with one slot for each key.
//!
//! A put reads and writes its slot without a sync. The benchmark never restarts a store, so the file has no applied index.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use pontoon_node::{
    Bytes, Committed, LogIndex, MachineError, SnapshotReader, SnapshotSink, StateMachine, StateType,
    TypedCommands,
};

use crate::{KEYS, Put};

#[derive(Clone)]
pub(crate) struct FileMap {
    file: Arc<File>,
    value_bytes: u64,
}

impl FileMap {
    pub(crate) fn create(path: &Path, value_bytes: u64) -> io::Result<Self> {
        let file = File::create_new(path)?;
        file.set_len(KEYS * value_bytes)?;
        Ok(Self { file: Arc::new(file), value_bytes })
    }

    fn offset(&self, key: &str) -> io::Result<u64> {
        Ok(key.parse::<u64>().map_err(io::Error::other)? * self.value_bytes)
    }

    fn get(&self, key: &str) -> io::Result<Option<String>> {
        let mut value = vec![0; self.value_bytes as usize];
        self.file.read_exact_at(&mut value, self.offset(key)?)?;
        (value[0] != 0).then(|| String::from_utf8(value)).transpose().map_err(io::Error::other)
    }

    /// Returns the previous value.
    pub(crate) fn put(&self, Put(key, value): Put) -> io::Result<Option<String>> {
        let previous = self.get(&key)?;
        self.file.write_all_at(value.as_bytes(), self.offset(&key)?)?;
        Ok(previous)
    }
}

fn failed(error: io::Error) -> MachineError {
    MachineError::with_source("cannot access the map", error)
}

pub(crate) fn state_type(value_bytes: u64) -> StateType {
    StateType::typed_on_disk(move |_, _, dir| {
        let map = FileMap::create(&dir.join("map"), value_bytes).map_err(failed)?;
        let machine = Machine { map: map.clone(), applied: LogIndex::ZERO, staged: Staged::default() };
        Ok((machine, move |key: String| map.get(&key).map_err(failed)))
    })
}

struct Machine {
    map: FileMap,
    applied: LogIndex,
    staged: Staged,
}

impl TypedCommands for Machine {
    type Command = Put;
    type Query = String;
    type Reply = Option<String>;
}

impl StateMachine for Machine {
    fn applied(&self) -> LogIndex {
        self.applied
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        self.applied = batch.last().map_or(self.applied, |entry| entry.index);
        Self::execute_all(batch, |put| self.map.put(put).map_err(failed))
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        self.map.file.sync_data().map(|()| self.applied).map_err(failed)
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        let mut slots = vec![0; (KEYS * self.map.value_bytes) as usize];
        self.map.file.read_exact_at(&mut slots, 0).map_err(failed)?;
        Ok(Box::new(Bytes::from(slots)))
    }

    fn stage(&mut self, _: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        self.staged = Staged::default();
        Ok(Box::new(self.staged.clone()))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        self.map.file.write_all_at(&self.staged.0.lock().unwrap(), 0).map_err(failed)?;
        self.applied = index;
        self.sync().map(drop)
    }
}

/// A received snapshot.
#[derive(Clone, Default)]
struct Staged(Arc<Mutex<Vec<u8>>>);

impl SnapshotSink for Staged {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        self.0.lock().unwrap().extend_from_slice(&chunk);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        Ok(())
    }
}
