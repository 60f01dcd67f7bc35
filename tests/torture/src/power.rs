//! Power cuts. Each store runs on a simulated disk that keeps only synced data (`disk.rs`), and clients write while one
//! store or all lose power. `kill -9` cannot find these bugs, because it leaves the page cache intact.
//!
//! Each round starts a new cluster, and repeats load, a cut and a restart. After each cut no acknowledged write may be
//! lost, all stores must have the same data, and the history must be linearizable.

mod content;
mod disk;
mod mount;
mod requests;
mod rounds;

pub(crate) use disk::{Cut, Rules};
pub(crate) use mount::{Mount, fuse_unavailable};
pub(crate) use rounds::run;
