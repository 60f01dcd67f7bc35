//! Snapshots of single keyspaces and logs: their file formats, and how they are downloaded from a store.

pub(crate) mod definition;
pub(crate) mod download;
pub(crate) mod file;
pub(crate) mod log_file;
pub(crate) mod log_reader;
mod scratch;
mod source;

pub use definition::describe;
pub use scratch::Scratch;
pub use source::Source;
