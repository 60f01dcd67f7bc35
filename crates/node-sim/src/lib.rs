//! Deterministic simulation of Pontoon's runtime.
//!
//! A run executes the production code of `pontoon-node`, `pontoon-transport` (with tonic and HTTP/2) and
//! `pontoon-storage` on one thread, with a simulated clock, network and disk. One seed determines the configuration,
//! the workload, the [faults](Fault) and the thread schedule, so the same seed and code give the same trace.
//!
//! ```
//! use std::time::Duration;
//!
//! use pontoon_node_sim::{HashChain, Simulation};
//!
//! let report = Simulation::new(1).groups(2).duration(Duration::from_secs(5)).run(HashChain)?;
//! assert!(report.events["write acknowledged"] > 0);
//! # Ok::<(), pontoon_node_sim::Failure>(())
//! ```
//!
//! Implement [`Application`] to run your own state machine; `examples/own_machine.rs` shows how. [`MemoryMachine`]
//! adapts a `MemoryState`.
//!
//! [`StoreSimulation`] runs a whole service instead: the managed `Store` with its registry, as the application configures it,
//! and rolling upgrades between the application's builds. `examples/own_service.rs` shows how.
//!
//! # Properties
//! - All replicas apply the same entries in order, return the same replies, and have the same state at the same index,
//!   also after a restart or a snapshot.
//! - An acknowledged write is never lost, a rejected write is never executed, and no write is executed twice.
//! - Each reply belongs to its proposal. Writes and reads are linearizable.
//! - Nothing panics. No store fails, is fenced or loses a state, unless a fault causes that.
//! - Leader transfers and membership changes alone make no write time out.
//! - Full disks alone make no write time out uncommitted: the write is committed or rejected.
//! - A write times out early only if a snapshot may contain it.
//! - Packet loss alone causes no election, and no retransmission of a command by the node.
//! - After the faults end, every replica catches up and serves writes and reads, also with one store down.
//!
//! # Limits
//! A simulated thread is suspended only in blocking calls, so the simulation finds no data races. All stores share one
//! clock, and only syncs take time on a disk. sled, TLS and the etcd service do not run.
//!
//! This crate enables the `simulation` feature of `pontoon-platform` and tokio's `test-util`, so use it only as a
//! dev-dependency.

// The hidden modules are shared with `pontoon-store-sim`, and are not part of the API.
mod application;
mod checker;
mod clients;
mod cluster;
mod damage;
#[doc(hidden)]
pub mod disk;
mod fault;
#[doc(hidden)]
pub mod files;
mod hash_chain;
mod lifecycle;
mod liveness;
#[doc(hidden)]
pub mod machines;
mod managed;
mod membership;
mod memory;
mod nemesis;
#[doc(hidden)]
pub mod network;
mod observed;
mod outcome;
#[doc(hidden)]
pub mod panics;
mod process;
#[doc(hidden)]
pub mod profile;
mod simulation;
mod stability;
#[doc(hidden)]
pub mod supervisor;
#[doc(hidden)]
pub mod sweep;
#[doc(hidden)]
pub mod world;

pub use application::Application;
pub use fault::Fault;
pub use hash_chain::{Chain, HashChain};
pub use managed::{Service, StoreSimulation};
pub use memory::MemoryMachine;
pub use outcome::{Failure, Report};
pub use pontoon_node::storage::disk::Disk;
pub use pontoon_platform::fs;
pub use pontoon_sim::raft::Rng;
pub use simulation::Simulation;
