//! Backups under faults, what a restore preserves, and migrations that lose nothing.

use std::path::Path;

mod backup;
mod consent;
mod continuous;
mod cost;
mod definitions;
mod disaster;
mod erasure;
mod etcd_migration;
mod fences;
mod formats;
mod hand_over;
mod keys;
pub(crate) mod killed_restore;
mod migration;
mod model;
mod moves;
mod one_off;
mod ownership;
mod real_etcd;
mod removed_access;
mod reports;
mod restorable;
mod reused_names;
mod rewind;
mod runbook;
mod sequences;
mod standby;
mod tenant;

fn text(path: &Path) -> &str {
    path.to_str().expect("a printable path")
}

/// The current time, as `--at` takes it.
fn now() -> String {
    pontoon_archive::format_time(pontoon_common::now_ms())
}
