//! A deterministic, single-threaded simulation of many groups on a few stores, with faults derived from one seed.
//!
//! Each run generates a fault [`Profile`] from its seed: one group on three to nine stores, or up to hundreds of groups
//! on three to seven. Groups share their stores' disks, clocks and links. Clients write and read while the simulation
//! injects:
//!
//! - power failures that lose unsynced writes or tear a record, and slow, hung or failed disks;
//! - lost, duplicated, delayed and reordered messages, and links that flap or are cut in one or both directions;
//! - process pauses and clock drift;
//! - membership changes, leader transfers, election timeout changes and log compaction.
//!
//! The [`invariants`] are checked after every step. Finally all faults are healed: every group must commit on every
//! member, and its clients' history must be linearizable.
//!
//! The simulation runs the real core, but not the real shards, transport or storage.
//!
//! ```
//! let report = pontoon_sim::raft::run(7, false).unwrap();
//! assert_eq!(report.fingerprint, pontoon_sim::raft::run(7, false).unwrap().fingerprint);
//! ```

mod clients;
pub mod cluster;
pub mod disk;
mod drive;
mod faults;
pub mod invariants;
pub mod machine;
pub mod network;
pub mod profile;
mod requests;
pub mod rng;
mod run;
pub mod store;
pub mod trace;

pub use profile::Profile;
pub use rng::Rng;
pub use run::{Failure, Report, Totals, run};
