//! Temporary files for downloads.
//!
//! They are unnamed files in `TMPDIR`, so nothing is left behind however the process exits.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// A temporary file, deleted on drop.
#[derive(Debug)]
pub struct Scratch {
    file: File,
    /// A `/dev/fd` path, valid only in this process.
    path: PathBuf,
}

impl Scratch {
    /// Creates an empty file.
    pub fn new() -> anyhow::Result<Self> {
        let file = tempfile::tempfile().with_context(Self::trouble)?;
        let path = format!("/dev/fd/{}", file.as_raw_fd()).into();
        Ok(Self { file, path })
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
        &self.path
    }

    /// Formats a path for messages, replacing a `/dev/fd` path with a description.
    pub fn shown(path: &Path) -> String {
        if path.starts_with("/dev/fd") {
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
        let mut scratch = Scratch::new().expect("a file");
        scratch.write_all(b"now").expect("writes");
        for _ in 0..2 {
            assert_eq!(std::fs::read(scratch.path()).expect("reads"), b"now");
        }
    }
}
