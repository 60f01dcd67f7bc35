//! Tracks the free space of the database's file system. Also manages the ballast file, which reserves space
//! so that deletions still work on a full disk.

use std::path::{Path, PathBuf};

use pontoon_platform::fs::{self, File};
use pontoon_platform::internal::disk::{Space, SpaceReport};
use rustix::fs::{FallocateFlags, fallocate};

use super::page::Totals;

/// The name of the ballast file, which reserves disk space and is deleted when the disk is full. Deleting
/// data needs a checkpoint, and a checkpoint needs free space.
pub(super) const BALLAST: &str = "BALLAST";
const BALLAST_BYTES: u64 = 8 << 20;

/// A file system with less free space counts as completely full. XFS and Btrfs refuse writes with about 100 KiB reported free.
const FULL_FREE_BYTES: u64 = 1 << 20;

/// The store rejects writes when the free disk space is less than this plus the size of four write buffers. The
/// reserve leaves space for the Raft log and for segment cleaning.
const RESERVE_BYTES: u64 = 64 << 20;

/// The part of [`RESERVE_BYTES`] that deletions may use, and the most by which the reserve grows for them.
const DELETION_BYTES_INCLUDED: u64 = 32 << 20;
const DELETION_BYTES_MAX: u64 = 1 << 30;

/// The bytes that the records of a deletion take in addition to its key, after compression.
const DELETION_OVERHEAD_BYTES: u64 = 16;

/// With less free space than this, followers stop accepting entries.
const CRITICAL_FREE_BYTES: u64 = 32 << 20;

/// Writes resume only when the free space exceeds the reserve by this much, so that a store at the limit does
/// not flap.
const HYSTERESIS_BYTES: u64 = 16 << 20;

/// The disk usage of a store's key-value engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskUsage {
    /// The bytes of all retained versions and log entries, before compression.
    pub logical_bytes: u64,
    /// The size of all files.
    pub physical_bytes: u64,
    /// The bytes of the engine's files that hold pages still in use.
    pub live_bytes: u64,
    /// The bytes of the engine's files that hold garbage. The engine returns them to the file system
    /// automatically.
    pub reclaimable_bytes: u64,
    /// The free space of the file system.
    pub free_bytes: u64,
    /// The size of the file system.
    pub capacity_bytes: u64,
    /// With less free space than this, the store rejects writes that need space.
    pub reserve_bytes: u64,
    /// Bytes of pages read from the files since the engine was opened.
    pub read_bytes: u64,
    /// Bytes of pages written since the engine was opened.
    pub written_bytes: u64,
}

/// Deletes the ballast of the closed database in `dir`, so that a store can start on a full disk. Returns whether it had one.
#[must_use]
pub fn release_ballast(dir: &Path) -> bool {
    fs::remove_file(dir.join(BALLAST)).is_ok()
}

/// Returns whether the file system of `dir` is completely full.
#[must_use]
pub fn is_full(dir: &Path) -> bool {
    fs::space(dir).is_ok_and(|disk| disk.free_bytes < FULL_FREE_BYTES)
}

pub(super) struct FreeSpace {
    dir: PathBuf,
    fixed_reserve_bytes: u64,
    pub(super) reserve_bytes: u64,
    pub(super) level: Space,
    pub(super) free_bytes: u64,
    pub(super) capacity_bytes: u64,
    /// Whether the ballast file exists; `None` if the file system cannot allocate it.
    has_ballast: Option<bool>,
}

impl FreeSpace {
    pub(super) fn new(dir: &Path, write_buffer_bytes: u64) -> Self {
        Self {
            dir: dir.to_owned(),
            fixed_reserve_bytes: RESERVE_BYTES + 4 * write_buffer_bytes,
            reserve_bytes: RESERVE_BYTES + 4 * write_buffer_bytes,
            level: Space::Enough,
            free_bytes: u64::MAX,
            capacity_bytes: 0,
            has_ballast: Some(fs::metadata(dir.join(BALLAST)).is_ok_and(|file| file.len() == BALLAST_BYTES)),
        }
    }

    /// Sizes the reserve so that all live keys can be deleted. A deletion writes its key twice, to the history and to the
    /// index, and frees nothing before the next compaction. `keys` are the totals of the table of live keys.
    pub(super) fn reserve_for_deleting(&mut self, keys: Totals) {
        let bytes = keys.stored.saturating_mul(2);
        let bytes = bytes.saturating_add(keys.records.saturating_mul(DELETION_OVERHEAD_BYTES));
        self.reserve_bytes =
            self.fixed_reserve_bytes + bytes.saturating_sub(DELETION_BYTES_INCLUDED).min(DELETION_BYTES_MAX);
    }

    pub(super) fn ballast_bytes(&self) -> u64 {
        if self.has_ballast == Some(true) { BALLAST_BYTES } else { 0 }
    }

    /// Measures the free disk space, and creates or deletes the ballast file, which reserves space for
    /// deletions on a full disk. A file system that does not report its free space counts as having enough
    /// until a write fails.
    pub(super) fn check(&mut self, is_out_of_space: bool, report: Option<&SpaceReport>) {
        if let Ok(disk) = fs::space(&self.dir) {
            (self.free_bytes, self.capacity_bytes) = (disk.free_bytes, disk.capacity_bytes);
        }
        self.level = level(self.level, if is_out_of_space { 0 } else { self.free_bytes }, self.reserve_bytes);
        if let Some(report) = report {
            report.set(self.level, &self.dir, self.reserve_bytes);
        }
        let path = self.dir.join(BALLAST);
        match (self.level, self.has_ballast) {
            // Delete the ballast file, which reserves disk space, only once the disk is completely full. If it
            // were deleted earlier, a process that is still filling the disk would take its space too.
            (_, Some(true)) if is_out_of_space || self.free_bytes < FULL_FREE_BYTES => {
                self.has_ballast = Some(fs::remove_file(path).is_err());
            }
            (Space::Enough, Some(false)) => {
                let Ok(file) = File::create(&path) else { return };
                let allocate = |file| fallocate(file, FallocateFlags::empty(), 0, BALLAST_BYTES).ok();
                self.has_ballast = fs::as_real(&file).and_then(allocate).map(|()| true);
                if self.has_ballast.is_none() {
                    let _ = fs::remove_file(path);
                }
            }
            _ => {}
        }
    }
}

fn level(was: Space, free: u64, reserve: u64) -> Space {
    if free < CRITICAL_FREE_BYTES {
        Space::AlmostNone
    } else if free < reserve + if was == Space::Enough { 0 } else { HYSTERESIS_BYTES } {
        Space::Low
    } else {
        Space::Enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_resume_with_more_space_than_stopped_them() {
        let at = |was, mib: u64| level(was, mib << 20, 128 << 20);
        assert_eq!([at(Space::Enough, 128), at(Space::Enough, 127)], [Space::Enough, Space::Low]);
        assert_eq!([at(Space::Low, 143), at(Space::Low, 144)], [Space::Low, Space::Enough]);
        assert_eq!([at(Space::Low, 31), at(Space::AlmostNone, 32)], [Space::AlmostNone, Space::Low]);
    }

    #[test]
    fn the_ballast_is_deleted_on_a_full_disk_and_recreated_later() {
        let dir = tempfile::tempdir().unwrap();
        let mut space = FreeSpace::new(dir.path(), 0);
        for is_full in [false, true, false] {
            space.check(is_full, None);
            let len = fs::metadata(dir.path().join(BALLAST)).map_or(0, |file| file.len());
            let expected = if is_full || space.has_ballast.is_none() { 0 } else { BALLAST_BYTES };
            assert_eq!((len, space.ballast_bytes()), (expected, expected));
        }
    }
}
