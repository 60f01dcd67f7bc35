//! Files of the repository and of test runs.

use std::path::{Path, PathBuf};

/// Returns the root directory of the repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the crate is in `crates`")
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

/// Returns a directory of `crates/server/tests/golden`, which earlier releases wrote.
pub fn golden_directory(name: &str) -> PathBuf {
    repository().join("crates/server/tests/golden").join(name)
}
