//! An engine that is damaged, and what is found out about that.
//!
//! The state of a group is on its other replicas too, and its votes and its log are not here. So a damaged engine is no reason to
//! give a store up: its files are put into the directory `damaged`, a new engine begins empty, and the groups fetch their states
//! (`pontoon_node` does that). The files go when everything is back; should it be lost everywhere, they are what is left.
//!
//! Some damage shows only while the engine runs: a block that is read for the first time in weeks. The engine cannot be mended
//! then, so a *mark* says to the next start what was seen, and that reads everything before it believes anything.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use pontoon_storage::disk::make_directory;

use crate::creation::{DAMAGED, sync};
use crate::error::StoreError;

/// The mark.
const SUSPECT: &str = "SUSPECT";

/// Goes first, and is looked for at each start: an engine of which half is moved is never taken for a whole one.
const FIRST: &str = "version";

/// Puts the files of the engine in `dir` aside. Where files of an earlier one are kept still, those stay: they are of the last
/// time when everything was there.
///
/// # Errors
/// The disk refuses; may be tried again.
pub(crate) fn set_aside(dir: &Path) -> io::Result<()> {
    let aside = dir.join(DAMAGED);
    make_directory(&aside)?;
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.push(entry?.file_name());
    }
    names.sort_by_key(|name| name != FIRST);
    for name in names.iter().filter(|name| *name != DAMAGED && *name != "lost+found") {
        let (from, to) = (dir.join(name), aside.join(name));
        if !to.try_exists()? {
            fs::rename(from, to)?;
        } else if from.is_dir() {
            fs::remove_dir_all(from)?;
        } else {
            fs::remove_file(from)?;
        }
        if name == FIRST {
            sync(dir)?;
        }
    }
    sync(&aside)?;
    sync(dir)
}

/// Whether files of a damaged engine are kept.
pub(crate) fn is_kept(dir: &Path) -> bool {
    dir.join(DAMAGED).is_dir()
}

/// Removes them.
///
/// # Errors
/// The disk refuses.
pub(crate) fn forget(dir: &Path) -> io::Result<()> {
    fs::remove_dir_all(dir.join(DAMAGED))?;
    sync(dir)
}

/// Leaves the mark: the engine failed while it ran, with `error`.
pub(crate) fn suspect(dir: &Path, error: &StoreError) {
    let leave = || {
        let mut file = File::create(dir.join(SUSPECT))?;
        // What does not decode has a right checksum: reading everything would not find it.
        let certain = matches!(error, StoreError::Damaged { .. });
        writeln!(file, "{}\n{error}", if certain { "damaged" } else { "failed" })?;
        file.sync_all()?;
        sync(dir)
    };
    if let Err(error) = leave() {
        tracing::warn!(%error, "cannot note that the key-value engine is to be checked at the next start");
    }
}

/// What the mark says, if there is one; an error if that is reason enough to give the engine up.
///
/// # Errors
/// The engine is damaged, or the mark cannot be read.
pub(crate) fn marked(dir: &Path) -> Result<bool, StoreError> {
    match fs::read(dir.join(SUSPECT)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e.into()),
        Ok(text) => match String::from_utf8_lossy(&text).split_once('\n') {
            Some(("damaged", what)) => Err(StoreError::damaged(what.trim_end())),
            // Also if it is not whole.
            _ => Ok(true),
        },
    }
}

/// Takes the mark away, whatever it says; returns whether there was one.
///
/// # Errors
/// The disk refuses.
pub(crate) fn forgive(dir: &Path) -> io::Result<bool> {
    match fs::remove_file(dir.join(SUSPECT)) {
        Ok(()) => sync(dir).map(|()| true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_files_are_kept_and_half_a_move_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let read = |name: &str| fs::read_to_string(dir.path().join(DAMAGED).join(name)).unwrap();
        // Killed after the first one.
        write("damaged/version", "one");
        write("segments/1.seg", "one");
        set_aside(dir.path()).unwrap();
        assert_eq!((read("version"), read("segments/1.seg")), ("one".into(), "one".into()));
        write("version", "two");
        write("segments/1.seg", "two");
        set_aside(dir.path()).unwrap();
        assert_eq!((read("version"), read("segments/1.seg")), ("one".into(), "one".into()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(is_kept(dir.path()));
        forget(dir.path()).unwrap();
        assert!(!is_kept(dir.path()));
    }

    #[test]
    fn a_mark_tells_what_is_certain_from_what_is_to_be_looked_at() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!marked(dir.path()).unwrap());
        suspect(dir.path(), &StoreError::stopped());
        assert!(marked(dir.path()).unwrap());
        suspect(dir.path(), &StoreError::damaged("a record"));
        assert!(marked(dir.path()).unwrap_err().to_string().contains("a record"));
        assert!(forgive(dir.path()).unwrap());
        assert!(!forgive(dir.path()).unwrap() && !marked(dir.path()).unwrap());
    }
}
