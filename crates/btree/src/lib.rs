//! The embedded database of a store: copy-on-write B+trees, checkpointed to immutable segment files.
//!
//! - **Commits** change pages in memory and publish new roots. They write nothing to disk: the Raft log is the
//!   write-ahead log. Inserts run in parallel. Their merge, those that conflict, and removals take the write lock.
//! - **Snapshots** are references to roots. Readers never wait for writers, nor writers for readers.
//! - **Checkpoints** write the dirty pages to new segments in the background, then replace the manifest. After a crash
//!   the database is at its last checkpoint, all tables at the same commit.
//! - **Space** is counted exactly: a page that changes or is dropped becomes garbage in its segment. A segment without
//!   live pages is deleted, and the cleaner empties segments that are mostly garbage.
//!
//! # Why not an LSM tree
//! MVCC history is written once in ascending order, and deleted later. In an LSM tree such files sink without being
//! merged, their tombstones do not meet them, and scans step over both. `lsm-tree` can drop whole files or rewrite the
//! whole tree, but thousands of keyspaces share each file, and a compaction keeps the versions that are still current.
//! A B+tree has no tombstones, drops a range without reading it, and counts a range in logarithmic time. The price is
//! that a random update of a large table rewrites a leaf of up to 2 KiB.
//!
//! | file | job |
//! |---|---|
//! | `database.rs`, `table.rs`, `batch.rs`, `snapshot.rs` | the interface: tables, atomic changes, reads |
//! | `entries.rs`, `page.rs`, `edit.rs` | pages in memory, and the B+tree algorithms |
//! | `draft.rs` | changing pages outside the write lock |
//! | `segments.rs`, `label.rs`, `manifest.rs` | the files, and the page cache |
//! | `no_wait.rs`, `direct.rs` | reads that must not wait for the disk, and reads that must reach it |
//! | `checkpoint.rs`, `cleaner.rs`, `space.rs` | writing pages, reclaiming garbage, watching the free space |
//! | `erasure.rs`, `owners.rs` | removing deleted records from the files |
//! | `worker.rs` | the thread that schedules all that |
//! | `survey.rs`, `isolation.rs`, `holes.rs`, `recount.rs` | finding damaged pages, and keeping other keys available |
//! | `stopped.rs`, `scavenge.rs` | reading the files of a stopped store, even without its manifest or a root |
//! | `write_buffer.rs`, `steps.rs` | backpressure for commits, and for bulk work |
//! | `shared.rs`, `health.rs` | the state that callers share with that thread; failures |

mod batch;
mod checkpoint;
mod cleaner;
mod database;
mod direct;
mod directory;
mod draft;
mod edit;
mod entries;
mod erasure;
mod error;
mod health;
mod holes;
mod isolation;
mod label;
mod manifest;
mod no_wait;
mod owners;
mod page;
mod recount;
mod scavenge;
mod segments;
mod shared;
#[cfg(feature = "testing")]
mod simulated_disk;
mod snapshot;
mod space;
mod steps;
mod stopped;
mod survey;
mod table;
mod varint;
mod worker;
mod write_buffer;

pub use error::StoreError;
pub use space::DiskUsage;

/// Items that only Pontoon's own crates use. They are not offered to users, and may change in any release.
pub mod internal {
    pub use crate::batch::Batch;
    pub use crate::database::{Database, Options};
    pub use crate::directory::sync as sync_directory;
    pub use crate::error::{ErasureError, Withheld};
    pub use crate::health::Health;
    pub use crate::holes::{END_OF_KEYS, KeyRange, intersection, key_after};
    pub use crate::no_wait::{if_certainly_in_memory, if_in_memory};
    pub use crate::owners::Owners;
    pub use crate::page::Totals;
    pub use crate::scavenge::Classify;
    pub use crate::segments::is_page_error;
    pub use crate::snapshot::{Iter, Layout, Measure, Record, Snapshot, prefix_range};
    pub use crate::space::{is_full, release_ballast};
    pub use crate::stopped::Stopped;
    pub use crate::survey::Survey;
    pub use crate::table::Table;
    pub use crate::varint::{put_varint, take_varint};

    /// A file system in memory, for tests.
    #[cfg(feature = "testing")]
    pub mod simulated_disk {
        pub use crate::simulated_disk::{Disk, Image, State, block_on};
    }
}
