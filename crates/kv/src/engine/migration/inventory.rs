//! Checks that a fjall database has all its files.
//!
//! fjall replaces a missing table by an empty one, and restarts its sequence numbers without a journal. Either would
//! silently give a state that differs from the other replicas.

use std::fs;
use std::path::Path;

use super::journal;
use crate::db::Table;
use crate::engine::format::FJALL_TABLES;
use crate::error::StoreError;

/// `list` has one line per table, with its number and its name. Without a list, only the count of tables is checked.
pub(super) fn check(dir: &Path, list: Option<&str>) -> Result<(), StoreError> {
    let missing = |what: &str| Err(StoreError::damaged(format!("{what} is missing")));
    if !dir.join("version").try_exists()? {
        return missing("its file version");
    }
    if journal::files(dir)?.is_empty() {
        return missing(if list.is_some() { "its journal" } else { "its file TABLES or its journal" });
    }
    let tables = dir.join(FJALL_TABLES);
    let exists = |number: &str| {
        let table = tables.join(number);
        table.join("current").is_file() && table.join("tables").is_dir()
    };
    let listed = list.unwrap_or_default().lines().filter_map(|line| line.split(' ').next());
    if let Some(number) = listed.chain(["0"]).find(|number| !exists(number)) {
        return missing(&format!("{FJALL_TABLES}/{number}"));
    }
    let found = fs::read_dir(&tables)?.filter_map(Result::ok);
    let found = found.filter(|entry| entry.file_name().to_str().is_some_and(exists)).count();
    if found <= Table::ALL.len() {
        return missing(&format!("a table ({found} of {} are there)", Table::ALL.len() + 1));
    }
    Ok(())
}
