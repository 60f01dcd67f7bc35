//! Divides the client listeners' connection limit among keyspaces and client addresses.
//!
//! A connection is billed to its client address and keyspace at its first request for a keyspace, and is then
//! safe from eviction. The pool for such connections is smaller than the listeners' limit. All other
//! connections (probes, operators, and those that are idle from the start or over their share) use the rest,
//! where a new connection evicts an older one. So a probe or an operator can always connect.

use std::sync::{Arc, OnceLock};

use pontoon_tls::EvictionHandle;

use super::{Account, Charge, Pool, Tenant, metrics};

/// A client address with at most this many connections to a keyspace counts as *light*, and may exceed the
/// keyspace's usual share (see `pool.rs`).
const LIGHT_CONNECTIONS: usize = 4;

/// Returns the pool that limits the connections that serve keyspaces. Its capacity is the listeners' total
/// limit, `connections_max`, minus a reserve for probes and operators.
pub(crate) fn connection_pool(connections_max: usize) -> Arc<Pool> {
    let reserve = (connections_max / 16).clamp(8, 1024);
    Pool::new(connections_max.saturating_sub(reserve), LIGHT_CONNECTIONS, &metrics::CONNECTIONS)
}

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) eviction_handle: Arc<EvictionHandle>,
    /// The pool of connections that serve keyspaces; `None` on a listener that serves none.
    pool: Option<Arc<Pool>>,
    charge: OnceLock<Charge>,
}

impl Slot {
    pub(super) fn new(eviction_handle: Arc<EvictionHandle>, pool: Option<Arc<Pool>>) -> Self {
        Self { eviction_handle, pool, charge: OnceLock::new() }
    }

    pub(super) fn claim(&self, tenant: Tenant) -> bool {
        let Some(pool) = self.pool.as_ref().filter(|_| self.charge.get().is_none()) else { return true };
        // The connection pool is divided by client address, not by connection, so the address goes into the
        // account's `connection` field.
        let address = Account::new(self.eviction_handle.source(), tenant);
        let mut charge = pool.charge(Arc::new(address));
        if !charge.resize(1) {
            return false;
        }
        self.eviction_handle.protect();
        // If a concurrent request has already billed this connection to the pool, this second charge is
        // dropped and released.
        let _ = self.charge.set(charge);
        true
    }
}
