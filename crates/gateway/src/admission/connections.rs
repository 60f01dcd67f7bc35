//! Divides the client listeners' connection limit among keyspaces and client addresses.
//!
//! A connection is billed to its client address and keyspace at its first request for a keyspace, and is then
//! safe from eviction. The pool for such connections is smaller than the listeners' limit. All other
//! connections (probes, operators, and those that are idle from the start or over their share) use the rest,
//! where a new connection evicts an older one. So a probe or an operator can always connect.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use pontoon_flow::tenant_pool::Holder;
use pontoon_kv::{Pool, PoolPermit};
use pontoon_raft_core::types::GroupId;
use pontoon_tls::EvictionHandle;

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) eviction_handle: Arc<EvictionHandle>,
    charge: OnceLock<PoolPermit>,
    was_refused: AtomicBool,
}

impl Slot {
    pub(super) fn new(eviction_handle: Arc<EvictionHandle>) -> Self {
        Self { eviction_handle, charge: OnceLock::new(), was_refused: AtomicBool::new(false) }
    }

    pub(super) fn is_refused(&self) -> bool {
        self.was_refused.load(Relaxed) && self.charge.get().is_none()
    }

    pub(super) fn claim(&self, pool: &Arc<Pool>, keyspace: GroupId) -> bool {
        if self.charge.get().is_some() {
            return true;
        }
        // This pool is divided by client address, not by connection.
        let holder = Holder { tenant: keyspace.0, connection: Some(self.eviction_handle.source()) };
        let mut charge = pool.empty_permit(holder);
        if !charge.resize(holder, 1) {
            pool.count_rejection();
            self.was_refused.store(true, Relaxed);
            return false;
        }
        self.eviction_handle.protect();
        // If a concurrent request has already billed this connection to the pool, this second charge is
        // dropped and released.
        let _ = self.charge.set(charge);
        true
    }
}
