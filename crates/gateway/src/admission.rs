//! Limits on what one connection or tenant can make a store hold.
//!
//! Each limited resource is a [`Pool`] that connections and tenants share by the rule in `admission/pool.rs`. Every request runs
//! in the [`scope`] of an [`Account`], which names its connection and, once the request is routed, its tenant.
//!
//! | pool | holds | charged in |
//! |---|---|---|
//! | requests, reserved requests | open requests and streams | `layers.rs` |
//! | [`REQUEST_BYTES`] | request bodies | `http2.rs`, `receiving.rs`, `json/requests.rs` |
//! | [`RESPONSE_BYTES`] | unsent responses that `pontoon_kv` does not charge | `sending.rs`, `forward/response.rs` |

pub(crate) mod metrics;
mod pool;

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};

use pontoon_raft_core::types::GroupId;
use tokio::task::futures::TaskLocalFuture;

pub(crate) use pool::{Charge, Pool};

/// Four times the budget of waiting proposals, because not every request is a proposal.
const POOL_BYTES: usize = 256 << 20;

/// A connection that holds at most this much is light. It covers the largest request, as JSON and translated.
const LIGHT_BYTES: usize = 4 << 20;

/// Requests and responses up to this size are not charged by their bytes. The request slots bound their total, and a store that
/// is out of memory for large requests still serves them.
pub(crate) const SMALL_BYTES: usize = 8 << 10;

/// The memory for request bodies, over all client listeners of the process.
pub(crate) static REQUEST_BYTES: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::new(POOL_BYTES, LIGHT_BYTES, &metrics::REQUEST_BYTES));

/// The memory for responses that wait for their clients, over all client listeners of the process.
pub(crate) static RESPONSE_BYTES: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::new(POOL_BYTES, LIGHT_BYTES, &metrics::RESPONSE_BYTES));

/// A keyspace, or a class of requests that have no keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tenant(u64);

impl Tenant {
    /// The request is not routed yet.
    const UNASSIGNED: Self = Self(u64::MAX);
    /// Requests for keyspaces that do not exist or that the client may not use. They share one tenant, so a client gains nothing
    /// by inventing names and cannot use up the share of a closed keyspace.
    pub(crate) const UNKNOWN: Self = Self(u64::MAX - 1);
    /// The admin API and the console.
    pub(crate) const OPERATORS: Self = Self(u64::MAX - 2);
    /// Health checks and metrics.
    pub(crate) const PROBES: Self = Self(u64::MAX - 3);
}

impl From<GroupId> for Tenant {
    fn from(keyspace: GroupId) -> Self {
        Self(keyspace.0)
    }
}

/// The connection and tenant to which a [`Charge`] is billed.
#[derive(Debug)]
pub(crate) struct Account {
    connection: u64,
    tenant: AtomicU64,
    /// For a request, the account of its connection.
    parent: Option<Arc<Self>>,
}

impl Account {
    /// Creates the account of a new connection. Its tenant is that of the connection's latest request.
    pub(crate) fn for_connection() -> Arc<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let connection = NEXT.fetch_add(1, Relaxed);
        Arc::new(Self { connection, tenant: Tenant::UNASSIGNED.0.into(), parent: None })
    }

    /// Creates the account of a request on this connection.
    pub(crate) fn for_request(self: &Arc<Self>) -> Arc<Self> {
        let parent = Some(Arc::clone(self));
        Arc::new(Self { connection: self.connection, tenant: Tenant::UNASSIGNED.0.into(), parent })
    }

    /// Returns the account of the running request. A call from inside the process counts as a connection of its own.
    pub(crate) fn current() -> Arc<Self> {
        CURRENT.try_with(|scope| Arc::clone(&scope.account)).unwrap_or_else(|_| Self::for_connection())
    }

    /// Sets the tenant, unless it is set already.
    pub(crate) fn assign(&self, tenant: Tenant) {
        if self.tenant.compare_exchange(Tenant::UNASSIGNED.0, tenant.0, Relaxed, Relaxed).is_ok()
            && let Some(connection) = &self.parent
        {
            connection.tenant.store(tenant.0, Relaxed);
        }
    }

    fn tenant(&self) -> Tenant {
        Tenant(self.tenant.load(Relaxed))
    }
}

/// The task-local state of a request.
pub(crate) struct Scope {
    account: Arc<Account>,
    retained: Cell<Option<Charge>>,
}

tokio::task_local! {
    static CURRENT: Scope;
}

/// Runs a request with `account` as [`Account::current`].
pub(crate) fn scope<F: Future>(account: Arc<Account>, request: F) -> TaskLocalFuture<Scope, F> {
    CURRENT.scope(Scope { account, retained: Cell::new(None) }, request)
}

/// Keeps a charge until the running request's [`scope`] ends. Outside a scope the charge is released at once.
pub(crate) fn retain(charge: Charge) {
    let _ = CURRENT.try_with(|scope| scope.retained.set(Some(charge)));
}
