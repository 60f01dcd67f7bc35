//! The snapshot files of an in-memory state machine.
//!
//! `<group>.snapshot` holds the latest durable state, and `<group>.staged` the last snapshot received from a leader.
//! Both are replaced atomically by a rename, and have the same format, with little-endian integers:
//!
//! | bytes | content |
//! |---|---|
//! | 8 | `PNSNAP01` |
//! | 8 | the applied index |
//! | any | the output of `MemoryState::snapshot` |
//! | 4 | CRC-32C of all preceding bytes |

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use bytes::{Buf as _, Bytes};
use pontoon_platform::fs::{self, File};
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::state_machine::MachineError;

const MAGIC: &[u8; 8] = b"PNSNAP01";
const HEADER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;

/// One snapshot file, which may not exist yet.
#[derive(Clone, Debug)]
pub(super) struct SnapshotFile {
    dir: PathBuf,
    name: String,
}

impl SnapshotFile {
    pub(super) fn new(dir: PathBuf, group: GroupId, extension: &str) -> Self {
        Self { dir, name: format!("{}.{extension}", group.0) }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.join(&self.name)
    }

    /// Describes a failure to perform `action` on this file.
    pub(super) fn error(&self, action: &str, source: io::Error) -> MachineError {
        MachineError::with_source(format!("cannot {action} {}", self.path().display()), source)
    }

    /// Returns the snapshot's applied index and serialized state, or `None` if the snapshot file does not
    /// exist.
    pub(super) fn read(&self) -> io::Result<Option<(LogIndex, Bytes)>> {
        let mut content = match fs::read(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => Bytes::from(read?),
        };
        let invalid = |problem: &'static str| Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        if content.len() < HEADER_BYTES + CHECKSUM_BYTES || !content.starts_with(MAGIC) {
            return invalid("it is truncated, or not a snapshot in a format that this release knows");
        }
        let mut checksum = content.split_off(content.len() - CHECKSUM_BYTES);
        if checksum.get_u32_le() != crc32c::crc32c(&content) {
            return invalid("its checksum does not match");
        }
        content.advance(MAGIC.len());
        Ok(Some((LogIndex(content.get_u64_le()), content)))
    }

    /// Replaces the snapshot file atomically and durably.
    pub(super) fn write(&self, index: LogIndex, state: &[u8]) -> io::Result<()> {
        fs::make_directory(&self.dir)?;
        // Sync the parent even if the directory existed: another group's thread may have created it and not
        // synced it yet.
        self.dir.parent().map_or(Ok(()), sync_dir)?;
        let header = [*MAGIC, index.0.to_le_bytes()].concat();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&header), state);
        let temporary = self.dir.join(format!("{}.tmp", self.name));
        let mut file = File::create(&temporary)?;
        file.write_all(&header)?;
        file.write_all(state)?;
        file.write_all(&checksum.to_le_bytes())?;
        file.sync_all()?;
        fs::rename(temporary, self.path())?;
        sync_dir(&self.dir)
    }

    /// Deletes the snapshot file durably, if it exists.
    pub(super) fn remove(&self) -> io::Result<()> {
        match fs::remove_file(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| sync_dir(&self.dir)),
        }
    }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_stable_and_any_damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let file = SnapshotFile::new(dir.path().join("snapshots"), GroupId(7), "snapshot");
        assert_eq!(file.read().unwrap(), None);
        file.write(LogIndex(5), b"state").unwrap();
        assert_eq!(file.read().unwrap(), Some((LogIndex(5), Bytes::from_static(b"state"))));

        let content = std::fs::read(dir.path().join("snapshots/7.snapshot")).unwrap();
        let body = b"PNSNAP01\x05\0\0\0\0\0\0\0state";
        assert_eq!(content, [&body[..], &crc32c::crc32c(body).to_le_bytes()[..]].concat());
        for at in 0..content.len() {
            let mut flipped = content.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped[..], &content[..at]] {
                std::fs::write(file.path(), damaged).unwrap();
                assert_eq!(file.read().unwrap_err().kind(), io::ErrorKind::InvalidData, "byte {at}");
            }
        }
    }
}
