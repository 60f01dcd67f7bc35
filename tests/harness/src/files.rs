//! Files of the repository and of test runs.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the root directory of the repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the crate is in `tests`")
}

/// All files below a directory whose paths contain `part`, sorted.
pub fn files(directory: &Path, part: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            found.extend(files(&path, part));
        } else if path.to_string_lossy().contains(part) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Copies a directory's contents into `to`, which is created if it is missing. Permissions and modification times are kept.
pub fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    let copied = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status().expect("cp runs");
    assert!(copied.success(), "cannot copy {} to {}", from.display(), to.display());
}

/// Returns a directory of `crates/server/tests/golden`, which earlier releases wrote.
pub fn golden_directory(name: &str) -> PathBuf {
    repository().join("crates/server/tests/golden").join(name)
}
