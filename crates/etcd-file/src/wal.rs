//! Reads a member's write-ahead log (WAL), only to check whether its database is up to date.
//!
//! A member commits its database periodically and at a clean shutdown. After a kill, the latest changes are only in the WAL, and
//! etcd replays them at its next start.
//!
//! ```text
//!   file     { length:8 record padding }*    the highest byte of the length encodes the amount of padding
//!   record   kind, checksum, entry or state  as protobuf
//! ```

use std::fs::File;
use std::io::{BufReader, ErrorKind, Read};
use std::path::Path;

use bytes::Bytes;
use prost::Message;

use crate::error::FileError;

const KIND_ENTRY: i64 = 2;

/// A longer record is treated as torn: no etcd entry is this large.
const RECORD_BYTES_MAX: u64 = 1 << 30;

#[derive(Clone, PartialEq, Eq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// Reads the next record. Returns `None` at the end of the file, or at a torn last record.
fn read_record(file: &mut impl Read) -> Result<Option<Record>, FileError> {
    let mut length = [0; 8];
    match file.read_exact(&mut length) {
        Err(e) if e.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    }
    let field = u64::from_le_bytes(length);
    let bytes = field & (u64::MAX >> 8);
    let padding = if field >> 63 == 1 { field >> 56 & 7 } else { 0 };
    if bytes == 0 || bytes > RECORD_BYTES_MAX {
        return Ok(None);
    }
    // Let the buffer grow with the data, because a corrupt length can exceed the file's.
    let mut record = Vec::new();
    if (file.take(bytes + padding).read_to_end(&mut record)? as u64) < bytes + padding {
        return Ok(None);
    }
    record.truncate(bytes as usize);
    Ok(Record::decode(Bytes::from(record)).ok())
}

/// Returns the commands after the entry `applied` in a member's WAL. It includes those beyond the WAL's
/// commit index: etcd does not sync that index, so it can be older than the last acknowledged write.
pub(crate) fn commands_after(wal: &Path, applied: u64) -> Result<Vec<Bytes>, FileError> {
    let mut files = Vec::new();
    for file in std::fs::read_dir(wal)? {
        let name = file?.file_name();
        let index = name.to_str().and_then(|name| name.strip_suffix(".wal")?.split_once('-'));
        if let Some(index) = index.and_then(|(_, index)| u64::from_str_radix(index, 16).ok()) {
            files.push((index, wal.join(name)));
        }
    }
    files.sort();
    // A file's name holds the index of its first entry.
    let first = files.iter().rposition(|(index, _)| *index <= applied.saturating_add(1)).unwrap_or(0);
    let mut later = Vec::new();
    for (_, path) in &files[first..] {
        let mut file = BufReader::new(File::open(path)?);
        while let Some(record) = read_record(&mut file)? {
            if record.kind != KIND_ENTRY {
                continue;
            }
            let Ok(entry) = Entry::decode(record.data) else { break };
            // An entry overwrites the uncommitted entries at or after its index.
            while later.last().is_some_and(|(index, _)| *index >= entry.index) {
                later.pop();
            }
            // Keep only normal entries (kind 0). The other kinds are membership changes.
            if entry.index > applied && entry.kind == 0 {
                later.push((entry.index, entry.data));
            }
        }
    }
    Ok(later.into_iter().map(|(_, command)| command).collect())
}
