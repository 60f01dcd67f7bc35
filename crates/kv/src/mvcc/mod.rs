//! Multi-version concurrency control: the state machine, reads, watches, snapshots and compaction.
//!
//! | topic | modules |
//! |---|---|
//! | stored records | `records`, `keys`, `slot`, `author`; `control` (alarms, users, roles) |
//! | applying commands | `apply`, `edit`, `txn`, `writer` (with large deletions), `overlay`, `once` (idempotent writes) |
//! | reads | `state` (the handle, and per-keyspace limits), `read_snapshot`, `view`, `range`, `list`, `parts`, `counts` |
//! | watches | `hub`, `interest`, `applied_events`, `events`, `next_change`, `key_changes` |
//! | snapshots and restores | `frames`, `snapshot_records`, `restore`, `replay`, `rewind`; `compat` (the loaders of earlier releases) |
//! | compaction | `compaction` |
//! | comparing replicas | `hash`, `compare`, `mark` |

mod applied_events;
pub(crate) mod apply;
pub(crate) mod author;
pub(crate) mod compaction;
pub(crate) mod compare;
mod compat;
pub(crate) mod control;
pub(crate) mod counts;
pub(crate) mod edit;
pub(crate) mod events;
pub(crate) mod frames;
pub(crate) mod hash;
pub(crate) mod hub;
pub(crate) mod interest;
pub(crate) mod key_changes;
pub(crate) mod keys;
pub(crate) mod list;
pub(crate) mod lost_versions;
pub(crate) mod mark;
pub(crate) mod mend;
mod next_change;
mod observable;
pub(crate) mod once;
pub(crate) mod overlay;
pub(crate) mod parts;
pub(crate) mod range;
pub(crate) mod read_snapshot;
pub(crate) mod records;
pub(crate) mod replay;
pub(crate) mod restore;
mod rewind;
pub(crate) mod shared_event;
pub(crate) mod slot;
pub(crate) mod snapshot_records;
pub(crate) mod state;
pub(crate) mod txn;
pub(crate) mod view;
pub(crate) mod writer;

#[cfg(test)]
pub(crate) mod test_store;
#[cfg(test)]
mod tests;
