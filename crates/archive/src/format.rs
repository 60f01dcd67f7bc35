//! The objects of a backup: their names, encodings and checksums.

pub(crate) mod batch;
pub(crate) mod catalogue;
pub(crate) mod chain;
pub(crate) mod envelope;
pub(crate) mod history;
pub(crate) mod piece;
pub(crate) mod records;
pub(crate) mod segment;
pub(crate) mod timeline;
