//! Live migration between a keyspace and an etcd: [`import()`] copies a running etcd in, and [`export()`] mirrors a keyspace out.
//!
//! Both preserve revisions, versions and leases. `client` calls the etcd API of either side, and `watch` streams its changes.

mod client;
mod export;
mod import;
mod watch;

pub use client::EtcdCluster;
pub use export::{ExportOptions, ExportReport, cut_over_to_etcd, export};
pub use import::{CutOverOptions, ImportOptions, ImportReport, import};
