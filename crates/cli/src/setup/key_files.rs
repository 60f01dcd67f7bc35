//! Reads and writes the files of keys, certificates and their configuration.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use pontoon_tls::issue::Issued;

/// Replaces a file atomically, since a running store may reload it. The process's umask keeps it private.
pub(crate) fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let fresh = path.with_extension("new");
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| {
        fs::write(&fresh, text)?;
        fs::File::open(&fresh)?.sync_all()?;
        fs::rename(&fresh, path)
    });
    written.with_context(|| format!("cannot write {}", path.display()))
}

pub(crate) fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn write_pair(dir: &Path, name: &str, issued: &Issued) -> anyhow::Result<()> {
    write(&dir.join(format!("{name}.key")), &issued.key)?;
    write(&dir.join(format!("{name}.pem")), &issued.certificate)
}
