//! Restricts this program's files to its own user. Journals, saved keyspaces and backups contain values and password hashes.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::fs::Mode;

/// The Unix file permission bits for the file's group and for other users.
const OTHERS: u32 = 0o077;

/// Sets the umask so that new files have at most mode 0600 and new directories 0700, regardless of the inherited umask.
pub fn keep_new_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Recursively removes group and other permissions from a data directory, unless that was already done.
pub fn narrow(dir: &Path) {
    match narrowed(dir) {
        Ok(0) => {}
        Ok(changed) => tracing::info!(
            dir = %dir.display(),
            changed,
            "the data directory was open to other users; restricted it to its owner"
        ),
        // Only warn that the permissions cannot be changed: the volume may belong to another user, and merely
        // be writable for this one.
        Err(error) => tracing::warn!(
            dir = %dir.display(),
            %error,
            "other users of this machine may be able to read the data directory, and that cannot be changed"
        ),
    }
}

/// Returns the number of files and directories changed. `dir` itself is changed last, so that an interrupted run is repeated.
fn narrowed(dir: &Path) -> io::Result<u64> {
    if fs::metadata(dir)?.permissions().mode() & OTHERS == 0 {
        return Ok(0);
    }
    let mut changed = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        changed += match entry.file_name().to_str() {
            // This directory belongs to the file system, not to the store.
            Some("lost+found") => 0,
            _ if kind.is_dir() => narrowed(&entry.path())?,
            _ if kind.is_file() => u64::from(narrow_one(&entry.path())?),
            _ => 0,
        };
    }
    Ok(changed + u64::from(narrow_one(dir)?))
}

fn narrow_one(path: &Path) -> io::Result<bool> {
    let mode = fs::metadata(path)?.permissions().mode();
    let is_open = mode & OTHERS != 0;
    if is_open {
        fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS))?;
    }
    Ok(is_open)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_made_private_once() {
        let home = tempfile::tempdir().expect("a directory");
        let dir = home.path().join("data");
        fs::create_dir_all(dir.join("log")).expect("a directory");
        for file in ["log/0.seg", "GONE"] {
            fs::write(dir.join(file), "secret").expect("a file");
            fs::set_permissions(dir.join(file), Permissions::from_mode(0o644)).expect("changed");
        }
        for part in ["", "log"] {
            fs::set_permissions(dir.join(part), Permissions::from_mode(0o755)).expect("changed");
        }
        assert_eq!(narrowed(&dir).expect("changed"), 4);
        let mode = |part: &str| fs::metadata(dir.join(part)).expect("there").permissions().mode() & 0o777;
        assert_eq!(["", "log", "log/0.seg", "GONE"].map(mode), [0o700, 0o700, 0o600, 0o600]);
        assert_eq!(narrowed(&dir).expect("nothing is left"), 0);
    }
}
