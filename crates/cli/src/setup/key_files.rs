//! Reads and writes the files of keys, certificates and their configuration.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

use anyhow::Context as _;
use pontoon_tls::issue::Issued;

/// Replaces a file atomically, since a running store may reload it. The process's umask keeps it private.
pub(crate) fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let fresh = path.with_extension("new");
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| {
        fs::write(&fresh, text)?;
        // Keep the owner, so that a store can read what root has renewed. Other users cannot change it.
        if let Ok(old) = fs::symlink_metadata(path) {
            let _ = lchown(&fresh, Some(old.uid()), Some(old.gid()));
        }
        fs::File::open(&fresh)?.sync_all()?;
        fs::rename(&fresh, path)
    });
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Gives a directory and its entries to a user and a group. Does not follow symbolic links.
pub(crate) fn chown(dir: &Path, (user, group): (u32, u32)) -> anyhow::Result<()> {
    let change = |path: &Path| lchown(path, Some(user), Some(group));
    let changed =
        fs::read_dir(dir).and_then(|mut entries| entries.try_for_each(|entry| change(&entry?.path())));
    changed
        .and_then(|()| change(dir))
        .with_context(|| format!("--chown cannot change the owner of {}", dir.display()))
}

pub(crate) fn read(path: &Path) -> anyhow::Result<String> {
    pontoon_platform::text::read(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(crate) fn write_pair(dir: &Path, name: &str, issued: &Issued) -> anyhow::Result<()> {
    write(&dir.join(format!("{name}.key")), &issued.key)?;
    write(&dir.join(format!("{name}.pem")), &issued.certificate)
}
