//! A checksum of the files of a cold tier. The scrub uses it to skip the rewrite of a database whose files are still exactly
//! those that the previous rewrite wrote.

use std::io;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};

/// The checksum of the names, lengths and contents of one generation's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub(crate) generation: u64,
    crc: u32,
}

/// Computes a [`Fingerprint`] in steps.
#[derive(Debug)]
pub(crate) struct Hasher {
    /// The files that are not read completely, each with its length. The last one is in progress.
    files: Vec<(Arc<dyn DiskFile>, u64)>,
    offset: u64,
    fingerprint: Fingerprint,
}

/// Opens a file of a disk by name.
pub(crate) type Open = fn(&dyn Disk, &str) -> io::Result<Arc<dyn DiskFile>>;

impl Hasher {
    pub(super) fn new(
        generation: u64,
        disk: &dyn Disk,
        mut names: Vec<String>,
        open: Open,
    ) -> io::Result<Self> {
        names.sort_unstable();
        let (mut files, mut crc) = (Vec::new(), 0);
        for name in names {
            let file = open(disk, &name)?;
            let len = file.len()?;
            crc = crc32c::crc32c_append(crc, &[name.as_bytes(), &len.to_le_bytes()].concat());
            files.push((file, len));
        }
        Ok(Self { files, offset: 0, fingerprint: Fingerprint { generation, crc } })
    }

    /// Reads up to `bytes_max` more bytes. Returns their number, or `None` if all files are read.
    pub(crate) fn step(&mut self, bytes_max: u64) -> io::Result<Option<u64>> {
        let Some((file, len)) = self.files.last() else { return Ok(None) };
        let mut window = vec![0; bytes_max.min(len - self.offset) as usize];
        file.read_at(self.offset, &mut window)?;
        self.fingerprint.crc = crc32c::crc32c_append(self.fingerprint.crc, &window);
        self.offset += window.len() as u64;
        if self.offset == *len {
            self.files.pop();
            self.offset = 0;
        }
        Ok(Some(window.len() as u64))
    }

    /// Reads the rest of the files, and returns the result.
    pub(crate) fn finish(&mut self) -> io::Result<Fingerprint> {
        while self.step(1 << 20)?.is_some() {}
        Ok(self.fingerprint)
    }
}
