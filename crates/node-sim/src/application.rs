//! The interface through which a simulation runs an application's state machine.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_node::storage::disk::Disk;
use pontoon_node::{GroupId, MachineError, StateMachine};
use pontoon_sim::raft::Rng;

/// A state machine under test, and its workload.
///
/// A run is reproducible only if the state machine keeps its files on the given [`Disk`], starts no threads, and
/// reads neither the real clock nor the system's randomness.
pub trait Application: Send + Sync + 'static {
    /// The state machine.
    type Machine: StateMachine;

    /// Opens a replica's state machine, at the first start and after every restart. `disk` is the replica's own
    /// directory. A power cut loses a random part of what was not synced there.
    ///
    /// # Errors
    /// The state cannot be loaded, which fails the run.
    fn open(&self, group: GroupId, disk: Arc<dyn Disk>) -> Result<Self::Machine, MachineError>;

    /// Generates a command for `group`.
    fn command(&self, group: GroupId, rng: &mut Rng) -> Bytes;

    /// Returns a hash of the replicated state. Replicas must have the same hash at the same applied index. It is
    /// called after every batch, so it should be cheap.
    fn digest(&self, machine: &Self::Machine) -> u64;
}
