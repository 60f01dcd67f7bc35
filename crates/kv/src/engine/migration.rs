//! Converts the fjall database of earlier releases to the current format, at the first start after an upgrade.
//!
//! The records are copied next to the old files. Replacing `TABLES` is the commit point: after a crash before it, the
//! migration starts over from the old files; after it, the next start finishes deleting them. A migration that fails
//! deletes its partial copy, so the previous release can run again.
//!
//! This is the only module that opens fjall. `journal.rs` reads its private journal format, so the workspace pins the
//! exact version that the releases used.

mod inventory;
mod journal;
mod space;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use fjall::{AbstractTree as _, Readable as _};

use crate::db::sync_directory;
use crate::db::{self, Batch, Database, Table};
use crate::engine::format::{self, Format};
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::slot::{self, SlotMeta, SlotState};

const BATCH_BYTES: usize = 1 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Brings `dir` to the current format if it has the old one, and locks it.
pub(crate) fn upgrade_and_lock(
    dir: &Path,
    limits: db::Options,
) -> Result<pontoon_platform::fs::File, StoreError> {
    if let Format::Fjall(list) = format::read(dir)? {
        migrate(dir, list.as_deref(), limits)?;
    }
    let lock = format::lock(dir)?;
    remove_old_files(dir)?;
    Ok(lock)
}

/// Copies the fjall database in `dir` and commits the new format. `list` is the list of tables in `TABLES`.
fn migrate(dir: &Path, list: Option<&str>, limits: db::Options) -> Result<(), StoreError> {
    inventory::check(dir, list)?;
    let last_batch = journal::prepare(dir)?;
    // fjall panics on damaged files, so treat a panic as an error.
    let copied = catch_unwind(AssertUnwindSafe(|| copy(dir, last_batch, limits)));
    copied.unwrap_or_else(|_| Err(panicked())).map_err(|error| {
        match std::error::Error::source(&error) {
            Some(cause) if error.io_kind() == Some(ErrorKind::StorageFull) => {
                let help = "the upgrade of the data format needs free space for one copy of the live data; the old \
                            files are intact, so free some space and start the store again, or start the previous \
                            release";
                io::Error::new(ErrorKind::StorageFull, format!("{cause}; {help}")).into()
            }
            _ => error,
        }
    })
}

fn copy(dir: &Path, last_batch: Option<u64>, limits: db::Options) -> Result<(), StoreError> {
    let began = Instant::now();
    tracing::info!(dir = %dir.display(), "migrating the key-value engine to format 2; this is safe to interrupt");
    // Open fjall without worker threads, so that it neither flushes nor compacts, and needs no additional disk space.
    let builder = fjall::Database::builder(dir).worker_threads_unchecked(0).cache_size(8 << 20);
    let old = builder.max_cached_files(Some(limits.open_files_max.max(10))).open().map_err(converted)?;
    let mut tables = Vec::new();
    for table in Table::ALL {
        // Check that the table exists, because fjall would otherwise silently create an empty one.
        if !old.keyspace_exists(table.name()) {
            return Err(StoreError::damaged(format!("its table {} is missing", table.name())));
        }
        let source = old.keyspace(table.name(), Default::default).map_err(converted)?;
        // fjall syncs its journal before it flushes a table, so a table that is ahead of the journal means
        // lost writes.
        if last_batch.is_some() && source.tree.get_highest_persisted_seqno() > last_batch {
            return Err(StoreError::damaged(
                "its journal ends before its tables do: the disk lost synced writes",
            ));
        }
        tables.push((table, source));
    }
    // From here on, fjall's lock keeps other processes out. An interrupted migration may have left a partial copy.
    Database::delete(dir)?;
    let source = Source { snapshot: old.snapshot(), tables };
    space::check(dir, &source, old.disk_space().map_err(converted)?)?;
    let copied = catch_unwind(AssertUnwindSafe(|| write_copy(dir, &source, limits)));
    let (records, after_bytes) = copied.unwrap_or_else(|_| Err(panicked())).inspect_err(|_| {
        // Delete the copy only if the old files still count: writing the marker may fail after its rename.
        if matches!(format::read(dir), Ok(Format::Fjall(_)))
            && let Err(error) = Database::delete(dir)
        {
            tracing::warn!(%error, "cannot delete the partial copy of a failed migration");
        }
    })?;
    let (before_mib, after_mib) = (old.disk_space().map_err(converted)? >> 20, after_bytes >> 20);
    tracing::info!(records, before_mib, after_mib, elapsed = ?began.elapsed(), "migrated the key-value engine to format 2");
    Ok(())
}

/// Converts an error of fjall, whose own text is a debug dump.
fn converted(error: fjall::Error) -> StoreError {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => error.into(),
        fjall::Error::Locked => StoreError::locked(),
        fjall::Error::Poisoned | fjall::Error::KeyspaceDeleted => StoreError::stopped(),
        // That includes version errors, because `format.rs` has already rejected newer formats.
        other => StoreError::damaged(format!("its files of the previous format cannot be read ({other:?})")),
    }
}

fn panicked() -> StoreError {
    StoreError::damaged("fjall panicked while reading it")
}

/// The records of a fjall database.
struct Source {
    snapshot: fjall::Snapshot,
    tables: Vec<(Table, fjall::Keyspace)>,
}

impl Source {
    /// Visits the records that the migration copies: all but those of obsolete and partly received states.
    fn for_each(
        &self,
        mut visit: impl FnMut(Table, &[u8], &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut unused_slots = BTreeSet::new();
        for (table, source) in &self.tables {
            for record in self.snapshot.iter(source) {
                let (key, value) = record.into_inner().map_err(converted)?;
                if *table != Table::Meta {
                    if unused_slots.contains(&keys::slot_of(&key)?) {
                        continue;
                    }
                } else if key.first() == Some(&slot::META_PREFIX)
                    && matches!(SlotMeta::decode(&value)?.state, SlotState::Dead | SlotState::Staging)
                {
                    unused_slots.insert(slot::slot_of_meta_key(&key)?);
                }
                visit(*table, &key, &value)?;
            }
        }
        Ok(())
    }
}

/// Writes the new database and commits the new format. Returns the number of records, and the size of the new files.
fn write_copy(dir: &Path, source: &Source, limits: db::Options) -> Result<(u64, u64), StoreError> {
    let (new, mut batch) = (Database::create(dir, limits)?, Batch::default());
    let (mut records, mut bytes, mut reported) = (0u64, 0, Instant::now());
    source.for_each(|table, key, value| {
        batch.insert(table, key, value);
        (records, bytes) = (records + 1, bytes + key.len() + value.len());
        if batch.bytes() >= BATCH_BYTES {
            new.load(&std::mem::take(&mut batch))?;
            if reported.elapsed() >= PROGRESS_INTERVAL {
                let table = format!("{} ({} of {})", table.name(), table as usize + 1, Table::ALL.len());
                tracing::info!(table, records, copied_mib = bytes >> 20, "migrating the key-value engine");
                reported = Instant::now();
            }
        }
        Ok(())
    })?;
    new.load(&batch)?;
    new.persist()?;
    let physical_bytes = new.disk_usage().physical_bytes;
    drop(new);
    format::write_marker(dir)?;
    Ok((records, physical_bytes))
}

/// Deletes fjall's files from a directory whose migration is committed, if they are still there.
fn remove_old_files(dir: &Path) -> io::Result<()> {
    let tables = dir.join(format::FJALL_TABLES);
    if !pontoon_platform::fs::exists(&tables)? {
        return Ok(());
    }
    // Make the new format marker durable before deleting the old files. The process that wrote it may have
    // been killed before its sync.
    sync_directory(dir)?;
    format::write_version(dir)?;
    for journal in journal::files(dir)? {
        fs::remove_file(journal)?;
    }
    sync_directory(dir)?;
    fs::remove_dir_all(tables)?;
    sync_directory(dir)
}
