//! A durable log store for many Raft groups: a shared write-ahead journal in front of sled, with group commit.
//!
//! **Durability guarantee: an acknowledged batch survives a power failure.** When a batch's `done` callback
//! is called with `Ok`, the entire batch is on disk, in submission order, as far as the disk can confirm
//! (`fdatasync` of the journal, which flushes the device cache). After a crash, an unacknowledged batch is
//! either complete or absent. Opening the store detects lost or altered acknowledged data and refuses it, so
//! a replica never votes with less than it has acknowledged.
//!
//! ```
//! use pontoon_raft_core::types::{Entry, EntryId, GroupId, HardState, LogIndex, Payload, ReplicaId, StoreId, Term};
//! use pontoon_storage::{Batch, GroupWrite, LogStore, Options};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path();
//! # let mut options = Options::default();
//! # options.segment_bytes = 1 << 20;
//! let (store, report) = LogStore::open(dir, options)?;
//! assert!(report.created && !report.doubt);
//!
//! let entry = Entry {
//!     index: LogIndex(1),
//!     term: Term(1),
//!     id: EntryId(42),
//!     payload: Payload::Command("put a b".into()),
//! };
//! let write = GroupWrite {
//!     group: GroupId(7),
//!     create: Some(ReplicaId { store: StoreId(1), number: 1 }),
//!     hard_state: Some(HardState { term: Term(1), voted_for: None }),
//!     entries: vec![entry.clone()],
//!     ..GroupWrite::default()
//! };
//! let (sender, receiver) = std::sync::mpsc::channel();
//! store.submit(Batch { groups: vec![write] }, Box::new(move |outcome| sender.send(outcome).unwrap()));
//! // Readable immediately, so the leader can replicate the entry while its own write is in flight.
//! assert_eq!(store.entries(GroupId(7), LogIndex(1)..LogIndex(2), u64::MAX)?, [entry]);
//! receiver.recv()??; // durable
//! # Ok(())
//! # }
//! ```
//!
//! # The journal and sled
//!
//! | tier | holds |
//! |---|---|
//! | the journal | every write: new entries, votes, terms, compactions and notes |
//! | sled | what is still needed when its segment is freed: each group's vote, term and log position, notes, and entries that are not compacted yet |
//!
//! Durable appends to the journal are 2.5 to 7 times as fast as one sled key per entry, and reach at least 80 % of the disk's limit
//! (`cargo bench -p pontoon-storage`). A journal alone could never free a segment that holds an idle group's last entry.
//!
//! # How it works
//!
//! ```text
//!   submit ──> encoded once ──> index + recent batches (in memory, one short lock) ──> queue
//!                                 ▲        ▲                                             │ queued batches
//!                     readers ────┘        │ batch locations                  log-writer ▼
//!                                          └────────────  one record: one write, one fdatasync ──> done, in order
//!                                                                                        │
//!   journal segments  [oldest ...................... newest][spare]   <── log-spares
//!                        │ live data, rate-limited
//!        log-checkpoint  ▼
//!                      sync sled, then update MARKER, then recycle the segment
//! ```
//!
//! - **Journal.** A sequence of *segments*: zero-filled, preallocated, recycled files. Each group commit,
//!   called a *round*, writes the changes of all groups as one checksummed record. Writes are block-aligned
//!   and use direct I/O where the file system supports it. `docs/src/contributing/journal-format.md` specifies the format.
//! - **Cold tier.** A sled database for data that outlives its segment: group metadata, *notes* (small
//!   key-value records of the caller), the few entries of idle groups, and the backlog of slow followers. A
//!   *checkpoint* moves this data out of the oldest segment. `cold/sled.rs` lists sled's pitfalls and their
//!   workarounds.
//! - **Two ways to write.** [`LogStore::submit`] does not wait for the disk, and its batch shares a round
//!   with other batches. [`LogStore::commit`] blocks, and writes on the calling thread if no other write is
//!   queued or in flight.
//! - **Failure.** The first failed write or sync is fatal: all later writes get [`StoreFailed`] until the
//!   process restarts and reads the disk again. A space reserve and a spare segment guard against a full
//!   disk: [`LogStore::space`] reports low space while a segment is still available, so the caller can stop
//!   submitting before a write fails.
//! - **Recovery.** A torn last record is truncated and reported ([`RecoveryReport::torn_tail`]). Corruption
//!   of the last acknowledged record can look the same, so [`RecoveryReport::doubt`] flags a possibly lost
//!   log tail until the caller clears it. Any other inconsistency is an [`OpenError`] that names the file,
//!   the failed check and the remedy, unless [`Options::repair`] is set and can repair it.
//! - **Damage at run time.** A failed read or a [scrub](LogStore::scrub) records [`Damage`] and does not fail
//!   the store. The store writes the file's live data again and deletes the file. The caller compacts the
//!   [entries](LogStore::damaged_entries) that were lost with it.
//!
//! # Modules
//!
//! - `log_store`: the public handle.
//! - `index`: maps a group and a log index to the entry's location.
//! - `state`: state shared between threads.
//! - `journal`: segments and records, group commit, the cache of recent batches, and preallocation.
//! - `checkpoint`: the thread that moves live data from the journal to the cold tier.
//! - `cold`: the cold tier.
//! - `metadata`: the files `HEADER`, `MARKER` and `LOCK`.
//! - `outline`, `outline_retry`: the second copy of votes, terms and log positions.
//! - `recovery`: validates and repairs a directory. `opening` runs it for a store, and `records` on an overlay.
//! - `damage`, `scrub`: the record of damage, and the search for it.
//! - `erasure`: the removal of destroyed replicas from all files.
//! - [`records`]: read-only access to a stopped store.
//! - [`check`]: checks the records of several stores against Raft's safety properties.
//! - `background`: the budget that checkpoints share with the store's other background work.
//! - `codec`: the binary encoding.
//! - [`disk`]: the file system abstraction, including a fault-injecting disk.
//!
//! # Non-goals
//!
//! The store does not limit submitted bytes; the caller must apply backpressure (see
//! [`Stats::pending_bytes`]). It does not store state machines or their snapshots. It does not restore
//! lost data: a replica that lost acknowledged data is rebuilt from its peers.

// Without the feature, the server's hooks are private and have no caller.
#![cfg_attr(not(feature = "internals"), allow(dead_code, unreachable_pub, unused_imports))]

mod batch;
pub mod check;
mod checkpoint;
mod codec;
mod cold;
mod config;
pub mod conformance;
mod damage;
pub mod disk;
mod erasure;
mod error;
mod index;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internal;
mod journal;
mod log_store;
mod metadata;
mod opening;
mod outline;
mod outline_retry;
mod reader;
pub mod records;
mod recovery;
mod scrub;
mod slow_syncs;
mod space;
mod state;
mod stats;

pub use batch::{Batch, BatchSeq, GroupState, GroupWrite};
pub use config::Options;
pub use damage::Damage;
pub use error::{InitializeError, NoteError, OpenError, StoreFailed};
pub use log_store::{GroupLog, LogStore};
pub use metadata::header::Header;
#[doc(inline)]
pub use pontoon_platform::internal::sharing::background;
pub use recovery::{RecoveryReport, TornTail};
pub use scrub::Scrub;
#[doc(inline)]
pub use space::{NoSpace, Space, SpaceReport};
pub use stats::Stats;
