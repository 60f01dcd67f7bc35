//! The small files of a data directory: `HEADER` (its owner), `MARKER` (the journal's start) and `LOCK`.

pub(crate) mod header;
pub(crate) mod lock;
pub(crate) mod marker;
