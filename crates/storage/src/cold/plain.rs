//! A replacement for sled in tests and simulations: an append-only file of batches on a [`Disk`], plus a full
//! copy in memory. Like sled, it silently drops a torn tail. Recovery detects that by comparing its
//! checkpoint number with the one in the `MARKER` file.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pontoon_platform::internal::disk::read_around_damage;

use crate::codec::{self, Decoder};
use crate::cold::{Changes, Cold, Visit};
use crate::disk::{Disk, DiskFile};
use crate::outline::{put_frame, take_frame};

/// The initial name of the file that replaces sled in simulations. Each rewrite to reclaim space creates a
/// new file with a numeric suffix.
pub(crate) const FILE: &str = "COLD";

#[derive(Debug)]
pub(crate) struct PlainCold {
    file: Arc<dyn DiskFile>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    map: BTreeMap<Vec<u8>, Vec<u8>>,
    end: u64,
    /// Number of stale bytes in the file after `end`, the end of the last valid batch. A crash can lose one
    /// batch but keep the ones written after it. A new batch of the same length as the lost one would make
    /// those readable again, so they are zeroed before the next write.
    left_over: usize,
}

impl PlainCold {
    pub(crate) fn open(disk: &dyn Disk, name: &str) -> io::Result<Self> {
        let file = match disk.open(name) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => disk.create(name)?,
            Err(e) => return Err(e),
        };
        let mut bytes = vec![0; file.len()? as usize];
        read_around_damage(&mut bytes, |at, out| file.read_at(at, out))?;
        let mut state = State { map: BTreeMap::new(), end: 0, left_over: 0 };
        let mut frames = Decoder::new(&bytes);
        while let Some(changes) = take_frame(&mut frames).and_then(changes) {
            for (key, value) in changes {
                match value {
                    Some(value) => state.map.insert(key.to_vec(), value.to_vec()),
                    None => state.map.remove(key),
                };
            }
            state.end = frames.pos() as u64;
        }
        state.left_over = bytes.len() - state.end as usize;
        Ok(Self { file, state: Mutex::new(state) })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Appends one change to the frame of a batch: a flag, the key, and the value unless the key is removed.
pub(super) fn put_change(out: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    out.push(u8::from(value.is_some()));
    codec::put_bytes(out, key);
    if let Some(value) = value {
        codec::put_bytes(out, value);
    }
}

/// A key with its new value, or with `None` if it is removed.
type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// Decodes the frame of a batch.
pub(super) fn changes(frame: &[u8]) -> Option<Vec<Change<'_>>> {
    let (mut inside, mut changes) = (Decoder::new(frame), Vec::new());
    while !inside.is_empty() {
        let (is_put, key) = (inside.flag().ok()?, inside.bytes().ok()?);
        changes.push((key, is_put.then(|| inside.bytes()).transpose().ok()?));
    }
    Some(changes)
}

impl Cold for PlainCold {
    fn apply(&self, changes: Changes) -> io::Result<()> {
        let mut bytes = Vec::new();
        put_frame(&mut bytes, |out| changes.iter().for_each(|(key, value)| put_change(out, key, value)));
        let mut state = self.lock();
        if state.left_over > 0 {
            self.file.write_at(state.end, &vec![0; state.left_over])?;
            // Readers must not wait for the sync. Only one thread writes, so the state cannot change meanwhile.
            drop(state);
            self.file.sync()?;
            state = self.lock();
            state.left_over = 0;
        }
        self.file.write_at(state.end, &bytes)?;
        state.end += bytes.len() as u64;
        for (key, value) in changes.into_map() {
            match value {
                Some(value) => state.map.insert(key, value),
                None => state.map.remove(&key),
            };
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.lock().map.get(key).cloned())
    }

    fn keys(&self, from: &[u8], to: &[u8], max: usize) -> io::Result<Vec<Vec<u8>>> {
        let state = self.lock();
        Ok(state.map.range(from.to_vec()..to.to_vec()).take(max).map(|(key, _)| key.clone()).collect())
    }

    fn scan(&self, visit: Visit<'_>) -> io::Result<()> {
        for (key, value) in &self.lock().map {
            visit(key, value).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.to_string()))?;
        }
        Ok(())
    }
    fn disk_bytes(&self) -> io::Result<u64> {
        Ok(self.lock().end)
    }
}
