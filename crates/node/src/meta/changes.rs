//! The registry's changes since its checkpoint, as the commands that made them.
//!
//! Each write appends one record to each of two files: its length and its CRC-32C as 32-bit little-endian numbers, and a [`Record`].
//! A start applies the records that continue the checkpoint, up to the first torn or damaged one. The Raft log has the same commands,
//! because it is compacted only up to a checkpoint. The files let a store enforce them before it has heard from a leader.

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::{Buf as _, BufMut as _, Bytes};
use pontoon_platform::fs::{self, File};
use pontoon_platform::internal::disk::is_unreadable;
use pontoon_raft_core::types::LogIndex;
use pontoon_registry::Registry;
use prost::Message as _;

use crate::state_machine::MachineError;
use crate::unknown_command::UnknownCommand;

/// The file of changes and its copy. The names have the format's version.
pub(super) const FILES: [&str; 2] = ["changes-1", "changes-1.copy"];

/// The commands of the entries after the index `after`, up to the index `applied`.
#[derive(prost::Message)]
struct Record {
    #[prost(uint64, tag = "1")]
    after: u64,
    #[prost(uint64, tag = "2")]
    applied: u64,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    commands: Vec<Bytes>,
}

/// Takes the next record from `bytes`, if it is intact.
fn take_record(bytes: &mut &[u8]) -> Option<Record> {
    let mut rest = *bytes;
    let (len, checksum) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
    let (body, rest) = rest.split_at_checked(len as usize)?;
    // Zeros have a valid checksum, but no record is empty.
    let record = (len > 0 && crc32c::crc32c(body) == checksum).then(|| Record::decode(body).ok())??;
    *bytes = rest;
    Some(record)
}

/// The end of the files of changes.
#[derive(Debug)]
pub(super) struct Appender {
    applied: LogIndex,
    len: usize,
    len_max: usize,
}

impl Appender {
    /// Begins after a checkpoint of this size. The files must not exist.
    pub(super) fn new(applied: LogIndex, checkpoint_bytes: usize) -> Self {
        Self { applied, len: 0, len_max: checkpoint_bytes.min(u32::MAX as usize) }
    }

    /// Durably appends the commands up to `applied`. Returns `None`, and writes nothing, if a checkpoint is due instead.
    pub(super) fn append(
        self,
        directory: &Path,
        applied: LogIndex,
        commands: Vec<Bytes>,
    ) -> Result<Option<Self>, MachineError> {
        let body = Record { after: self.applied.0, applied: applied.0, commands }.encode_to_vec();
        let mut record = Vec::new();
        record.put_u32_le(u32::try_from(body.len()).unwrap_or(u32::MAX));
        record.put_u32_le(crc32c::crc32c(&body));
        record.put_slice(&body);
        let len = self.len + record.len();
        if len > self.len_max {
            return Ok(None);
        }
        let write = || {
            for name in FILES {
                let file = fs::open_or_create(&directory.join(name))?;
                file.write_all_at(&record, self.len as u64)?;
                file.sync_data()?;
            }
            if self.len == 0 { File::open(directory)?.sync_all() } else { Ok(()) }
        };
        write().map_err(|e| MachineError::with_source(format!("cannot write {}", directory.display()), e))?;
        Ok(Some(Self { applied, len, ..self }))
    }

    /// Verifies that one of the files has all appended records, and returns its size.
    pub(super) fn verify(&self, path: &Path) -> Result<u64, String> {
        if self.len == 0 {
            return Ok(0);
        }
        // If the eviction from the page cache fails, the read below still finds most damage.
        let _ = fs::evict(path);
        let bytes = fs::read(path).map_err(|error| error.to_string())?;
        let mut rest = &bytes[..];
        match std::iter::from_fn(|| take_record(&mut rest)).last() {
            Some(last) if last.applied == self.applied.0 => Ok(bytes.len() as u64),
            _ => Err("a record is missing, or its checksum does not match".to_owned()),
        }
    }
}

/// Returns whether `directory` has changes beside its checkpoint.
pub(super) fn exist(directory: &Path) -> bool {
    FILES.iter().any(|name| fs::exists(directory.join(name)).unwrap_or(true))
}

/// Removes the files. If a crash undoes that, their records do not continue the new checkpoint, and are skipped.
pub(super) fn remove(directory: &Path) -> io::Result<()> {
    FILES.iter().try_for_each(|name| match fs::remove_file(directory.join(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    })
}

/// Applies the changes in `directory` to the checkpoint that has the index `applied`.
pub(super) fn replay(
    directory: &Path,
    mut applied: LogIndex,
    mut registry: Registry,
) -> Result<(LogIndex, Registry), MachineError> {
    for path in FILES.map(|name| directory.join(name)) {
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound || is_unreadable(&error) => continue,
            read => {
                read.map_err(|e| MachineError::with_source(format!("cannot read {}", path.display()), e))?
            }
        };
        let mut rest = &bytes[..];
        while let Some(record) = take_record(&mut rest) {
            if record.after != applied.0 {
                continue;
            }
            applied = LogIndex(record.applied);
            for command in &record.commands {
                let unknown = || MachineError::with_source("the registry", UnknownCommand(applied));
                registry.try_apply(command).ok_or_else(unknown)?;
            }
        }
    }
    Ok((applied, registry))
}

#[cfg(test)]
mod tests;
