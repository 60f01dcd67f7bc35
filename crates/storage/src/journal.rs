//! The journal: a write-ahead log shared by all groups, stored as records in preallocated, recycled segment
//! files. The layout is in `docs/src/contributing/journal-format.md`.

pub(crate) mod batch_cache;
pub(crate) mod blocks;
pub(crate) mod committer;
pub(crate) mod outline;
pub(crate) mod record;
pub(crate) mod segment;
pub(crate) mod spares;
pub(crate) mod sync_limit;
