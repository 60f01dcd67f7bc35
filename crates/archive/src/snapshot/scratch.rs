//! Temporary files for downloads.
//!
//! On Linux they are unnamed files in `TMPDIR`, so nothing is left behind however the process exits. Other systems get named
//! files, because opening `/dev/fd/N` there duplicates the descriptor, and all readers would share one offset.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tempfile::TempPath;

const NAME_PREFIX: &str = "pontoon-download-";

/// A temporary file, deleted on drop.
#[derive(Debug)]
pub struct Scratch {
    file: File,
    path: ScratchPath,
}

#[derive(Debug)]
enum ScratchPath {
    /// A `/dev/fd` path, valid only in this process.
    Descriptor(PathBuf),
    Named(TempPath),
}

impl Scratch {
    /// Creates an empty file.
    pub fn new() -> anyhow::Result<Self> {
        let created = if pontoon_platform::uses_linux_calls() { Self::unnamed() } else { Self::named() };
        created.with_context(Self::trouble)
    }

    fn unnamed() -> io::Result<Self> {
        let file = tempfile::tempfile()?;
        let path = ScratchPath::Descriptor(format!("/dev/fd/{}", file.as_raw_fd()).into());
        Ok(Self { file, path })
    }

    fn named() -> io::Result<Self> {
        let (file, path) = tempfile::NamedTempFile::with_prefix(NAME_PREFIX)?.into_parts();
        Ok(Self { file, path: ScratchPath::Named(path) })
    }

    /// The error context for a failed write to a temporary file, with advice to set `TMPDIR`.
    pub fn trouble() -> String {
        format!(
            "cannot write to {}; set TMPDIR to a directory with more free space",
            std::env::temp_dir().display()
        )
    }

    /// Adds advice about the temporary directory ([`Self::trouble`]) to an operating system error. Other
    /// errors come from a writer that is not a file, and get no advice.
    pub(crate) fn write_error(error: io::Error) -> anyhow::Error {
        if error.raw_os_error().is_some() {
            anyhow::Error::new(error).context(Self::trouble())
        } else {
            error.into()
        }
    }

    /// The path for APIs that open files by name.
    pub fn path(&self) -> &Path {
        match &self.path {
            ScratchPath::Descriptor(path) => path,
            ScratchPath::Named(path) => path,
        }
    }

    /// Formats a path for messages, replacing that of a temporary file with a description.
    pub fn shown(path: &Path) -> String {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.starts_with("/dev/fd") || name.starts_with(NAME_PREFIX) {
            "the downloaded snapshot".to_owned()
        } else {
            path.display().to_string()
        }
    }

    /// The open file.
    pub fn file(&self) -> &File {
        &self.file
    }
}

impl Write for Scratch {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_read_by_its_path_while_it_lives() {
        for mut scratch in [Scratch::new().expect("a file"), Scratch::named().expect("a file")] {
            scratch.write_all(b"now").expect("writes");
            for _ in 0..2 {
                assert_eq!(std::fs::read(scratch.path()).expect("reads"), b"now");
            }
            assert_eq!(Scratch::shown(scratch.path()), "the downloaded snapshot");
        }
    }

    #[test]
    fn a_named_file_is_deleted_on_drop() {
        let path = Scratch::named().expect("a file").path().to_owned();
        assert!(!path.exists());
    }
}
