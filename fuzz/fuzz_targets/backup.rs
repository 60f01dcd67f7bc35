//! Fuzzes listing, verifying and restoring a backup. The input is a list of edits to the objects of a golden backup.
#![no_main]
#![allow(unused_imports, reason = "the tests use more of the shared files")]

#[path = "../../crates/archive/tests/hostile/mod.rs"]
mod hostile;

use std::path::Path;
use std::sync::LazyLock;

static BACKUPS: LazyLock<hostile::Backups> = LazyLock::new(|| {
    hostile::Backups::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/server/tests/golden"))
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    BACKUPS.exercise(data);
});
