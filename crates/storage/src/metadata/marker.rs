//! The `MARKER` file records where the journal starts and which data must exist. It is written only after
//! that data is durable, so if recovery finds less, data was lost.

use std::io;
use std::sync::PoisonError;

use pontoon_platform::sync::Mutex;

use crate::codec::{self, Decoder};
use crate::disk::{self, Disk};
use crate::journal::segment;

pub(crate) const FILE: &str = "MARKER";
const MAGIC: &[u8; 8] = b"PTNMARK\0";
/// Format version. Version 2 added the sled database's generation number to this file, and a digest of its
/// contents to the database. Version 3 allows journal items that record which terms a replica led.
pub(crate) const FORMAT: u32 = 3;

/// The contents of the `MARKER` file: where the journal starts, and which data must exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Marker {
    /// The journal's random id. Each segment and the sled database store it too, so that files of another
    /// store are detected.
    pub(crate) journal: u64,
    /// The id of the first journal segment that is still needed.
    pub(crate) start_segment: u32,
    /// The number of the first write batch in `start_segment`.
    pub(crate) start_batch: u64,
    /// The number of the last completed checkpoint. Recovery fails if the sled database has an older one.
    pub(crate) checkpoint: u64,
    /// The number of a write batch that was durable when this file was written. Recovery fails if the journal
    /// ends before it.
    pub(crate) reached: u64,
    /// Whether the store was shut down cleanly, with `reached` as its last write batch. If so, no write was
    /// interrupted, and an incomplete last record is corruption.
    pub(crate) clean: bool,
    /// Whether acknowledged writes may have been lost: recovery found a torn or corrupt last record, and
    /// `LogStore::settle_doubt` has not been called since.
    pub(crate) doubt: bool,
    /// The number of the current sled database. It increases each time the database is rewritten to reclaim
    /// space.
    pub(crate) cold_generation: u64,
    /// Whether the sled database has a digest of its contents, which format 1 lacks. Derived from the format
    /// version, not stored.
    pub(crate) cold_has_digest: bool,
    /// The format version that was read. Writes always use the newest version.
    pub(crate) format: u32,
}

/// The reason why the `MARKER` file could not be read.
#[derive(Debug)]
pub(crate) enum Unreadable {
    Io(io::Error),
    Newer(u32),
    Bad(String),
}

impl Marker {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        out.extend_from_slice(MAGIC);
        codec::put_u32(&mut out, FORMAT);
        codec::put_u64(&mut out, self.journal);
        codec::put_u64(&mut out, u64::from(self.start_segment));
        codec::put_u64(&mut out, self.start_batch);
        codec::put_u64(&mut out, self.checkpoint);
        codec::put_u64(&mut out, self.reached);
        out.push(u8::from(self.clean));
        out.push(u8::from(self.doubt));
        codec::put_u64(&mut out, self.cold_generation);
        codec::with_checksum(&out)
    }

    fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        let bad = |e: codec::DecodeError| Unreadable::Bad(e.to_string());
        let mut d = Decoder::new(codec::strip_checksum(bytes).map_err(bad)?);
        if d.take(8).map_err(bad)? != MAGIC {
            return Err(Unreadable::Bad("it is not a Pontoon MARKER file".to_owned()));
        }
        let format = d.u32().map_err(bad)?;
        if format > FORMAT {
            return Err(Unreadable::Newer(format));
        }
        // Reject counters, such as batch numbers, that leave no headroom to increment. At a million batches
        // per second, a store reaches this limit after 146,000 years.
        let number = |n: u64| {
            if n <= codec::INDEX_MAX { Ok(n) } else { Err(codec::DecodeError("a number is too large")) }
        };
        let mut fields = || {
            Ok(Self {
                journal: d.u64()?,
                start_segment: segment::id(d.u64()?)
                    .ok_or(codec::DecodeError("no segment can have this id"))?,
                start_batch: number(d.u64()?)?,
                checkpoint: number(d.u64()?)?,
                reached: number(d.u64()?)?,
                clean: d.flag()?,
                doubt: d.flag()?,
                cold_generation: if format >= 2 { number(d.u64()?)? } else { 0 },
                cold_has_digest: format >= 2,
                format,
            })
        };
        let marker = fields().map_err(bad)?;
        if !d.is_empty() {
            return Err(Unreadable::Bad("it has bytes left over".to_owned()));
        }
        if marker.start_batch == 0 {
            return Err(Unreadable::Bad("batches are counted from 1".to_owned()));
        }
        Ok(marker)
    }

    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Self>, Unreadable> {
        match disk::read_small(disk, FILE, 4096).map_err(Unreadable::Io)? {
            Some(bytes) => Self::decode(&bytes).map(Some),
            None => Ok(None),
        }
    }

    pub(crate) fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        disk::replace_small(disk, FILE, &self.encode())
    }
}

/// The `MARKER` file of an open store. Several threads update different fields of it.
#[derive(Debug)]
pub(crate) struct MarkerFile(Mutex<Marker>);

impl MarkerFile {
    pub(crate) fn new(marker: Marker) -> Self {
        Self(Mutex::new(marker))
    }

    /// Applies `change` to the contents of the `MARKER` file, and durably rewrites the file if they changed.
    pub(crate) fn update(&self, disk: &dyn Disk, change: impl FnOnce(&mut Marker)) -> io::Result<()> {
        let mut marker = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut next = marker.clone();
        change(&mut next);
        if next != *marker {
            next.write(disk)?;
            *marker = next;
        }
        Ok(())
    }

    /// Runs `f` on the contents of the `MARKER` file. No update runs meanwhile.
    pub(crate) fn inspect<T>(&self, f: impl FnOnce(&Marker) -> T) -> T {
        f(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn get(&self) -> Marker {
        self.inspect(Marker::clone)
    }
}
