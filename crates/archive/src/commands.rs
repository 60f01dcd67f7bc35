//! The operations that only commands and the console run.
//!
//! - `backup`, `inspect`, `rekey`: write, list and verify a backup, and wrap its data keys again.
//! - `rewind`: returns a keyspace's keys to an earlier state.
//! - `migration`: live import from and export to an etcd.
//! - `moves`: moves a keyspace to another cluster.

pub(crate) mod backup;
pub(crate) mod inspect;
pub(crate) mod migration;
pub(crate) mod moves;
pub(crate) mod rekey;
pub(crate) mod rewind;
