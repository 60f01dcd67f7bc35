//! Limits on what one connection or tenant can make a store hold.
//!
//! Each limited resource is a [`Pool`] that connections and tenants share by the rule in [`pontoon_flow::tenant_pool`]. Every request runs
//! in the [`scope`] of an [`Account`], which names its connection and, once the request is routed, its tenant.
//!
//! | pool | holds | charged in |
//! |---|---|---|
//! | connections | connections that serve a keyspace, by client address | `admission/connections.rs` |
//! | watchers | watchers of all streams | `listener/router.rs` |
//! | requests, reserved requests, probe requests | open requests and streams | `admission/slots.rs` |
//! | request bytes | request bodies | `listener/http2.rs`, `admission/receiving.rs`, `json/requests.rs` |
//! | response bytes | unsent responses that `pontoon_kv` does not charge | `admission/sending.rs`, `forward/response.rs`, `forward/list.rs`, `json/websocket.rs` |

mod charge;
mod connections;
pub(crate) mod metrics;
mod pools;
pub(crate) mod receiving;
pub(crate) mod sending;
pub(crate) mod slots;

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use pontoon_flow::tenant_pool::Holder;
use pontoon_kv::internal::{Accounts, OpenConnection};
use pontoon_raft_core::types::GroupId;
use pontoon_tls::{ConnectionId, EvictionHandle};
use tokio::task::futures::TaskLocalFuture;

pub(crate) use charge::Charge;
pub(crate) use pontoon_kv::Pool;
pub(crate) use pools::Pools;

use crate::sender::Sender;
use crate::tenancy::bill::Bill;
use connections::Slot;

/// Requests and responses up to this size are not charged to the memory pools. The limit on concurrent
/// requests bounds their total size, and a store that is out of memory for large requests still serves them.
pub(crate) const SMALL_BYTES: usize = 8 << 10;

/// A keyspace, or a class of requests that have no keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tenant(u64);

impl Tenant {
    /// The tenant of a request that has not been routed to a keyspace yet.
    const UNASSIGNED: Self = Self(Holder::UNROUTED);
    /// Requests for keyspaces that do not exist or that the client may not use. They share one tenant, so a
    /// client gains nothing by inventing names and cannot use up the share of a private keyspace.
    pub(crate) const UNKNOWN: Self = Self(u64::MAX - 1);
    /// The tenant of operators' requests, and of the metrics and console listeners.
    pub(crate) const OPERATORS: Self = Self(u64::MAX - 2);
    /// The tenant of anonymous health checks and metrics scrapes.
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
    ordinal: u64,
    pub(crate) pools: Arc<Pools>,
    tenant: AtomicU64,
    sender: OnceLock<Sender>,
    /// The bill of a request, once it is routed to a keyspace.
    bill: OnceLock<Bill>,
    /// The place of a connection among those of the first keyspace that it has called.
    counted: OnceLock<OpenConnection>,
    /// Whether the request's size, class or tenant explains a delay.
    is_excused: AtomicBool,
    /// The account of the connection, if this is the account of a request.
    parent: Option<Arc<Self>>,
    /// The connection's eviction state, if its listener may evict it to make room for a new one.
    slot: Option<Box<Slot>>,
}

impl Account {
    fn new(connection: u64, ordinal: u64, pools: Arc<Pools>) -> Self {
        Self {
            connection,
            ordinal,
            pools,
            tenant: Tenant::UNASSIGNED.0.into(),
            sender: OnceLock::new(),
            bill: OnceLock::new(),
            counted: OnceLock::new(),
            is_excused: AtomicBool::new(false),
            parent: None,
            slot: None,
        }
    }

    /// Creates the account of a connection that belongs to no store.
    pub(crate) fn for_connection() -> Arc<Self> {
        Self::for_accepted(ConnectionId::default(), None, Arc::default())
    }

    /// Creates the account of a new connection to the store with these pools. Its tenant is that of its latest request.
    pub(crate) fn for_accepted(
        id: ConnectionId,
        eviction_handle: Option<Arc<EvictionHandle>>,
        pools: Arc<Pools>,
    ) -> Arc<Self> {
        let slot = eviction_handle.map(|eviction_handle| Box::new(Slot::new(eviction_handle)));
        let ordinal = pools.accepted.fetch_add(1, Relaxed);
        Arc::new(Self { slot, ..Self::new(id.0, ordinal, pools) })
    }

    /// Returns the connection's id. Later connections have higher ones.
    pub(crate) fn connection(&self) -> u64 {
        self.connection
    }

    /// Returns the connection's number among those of its store. Unlike the id, it does not depend on other simulations in the process.
    pub(crate) fn ordinal(&self) -> u64 {
        self.ordinal
    }

    /// Creates the account of a request on this connection.
    pub(crate) fn for_request(self: &Arc<Self>) -> Arc<Self> {
        Arc::new(Self {
            parent: Some(Arc::clone(self)),
            ..Self::new(self.connection, self.ordinal, Arc::clone(&self.pools))
        })
    }

    /// Returns the account to which the running request's resources are billed. Only code behind a listener may call this:
    /// outside a request's [`scope`], the account belongs to no store, and so has none of its limits.
    pub(crate) fn current() -> Arc<Self> {
        CURRENT.try_with(|scope| Arc::clone(&scope.account)).unwrap_or_else(|_| Self::for_connection())
    }

    /// Like [`Account::current`], for code that also serves calls from inside the process. Each counts as a connection of its own.
    pub(crate) fn current_in(pools: &Arc<Pools>) -> Arc<Self> {
        CURRENT
            .try_with(|scope| Arc::clone(&scope.account))
            .unwrap_or_else(|_| Self::for_accepted(ConnectionId::default(), None, Arc::clone(pools)))
    }

    /// Returns a charge of zero against the memory for unsent responses.
    pub(crate) fn response_charge(self: &Arc<Self>) -> Charge {
        Charge::new(&self.pools.response_bytes, Arc::clone(self))
    }

    /// Sets the tenant that this account bills, unless it is set already.
    pub(crate) fn assign(&self, tenant: Tenant) {
        if self.tenant.compare_exchange(Tenant::UNASSIGNED.0, tenant.0, Relaxed, Relaxed).is_ok()
            && let Some(connection) = &self.parent
        {
            connection.tenant.store(tenant.0, Relaxed);
        }
    }

    /// Returns the keyspace that the request is billed to, if its tenant is one.
    pub(crate) fn keyspace(&self) -> Option<GroupId> {
        let Tenant(id) = self.tenant();
        (id < Tenant::PROBES.0).then_some(GroupId(id))
    }

    /// Bills the request, and its connection if that is new, to the request's keyspace.
    pub(crate) fn open_bill(&self, accounts: &Accounts, is_forwarded: bool) -> Option<&Bill> {
        let account = accounts.of(self.keyspace()?);
        if let Some(connection) = self.parent.as_ref().filter(|_| !is_forwarded) {
            connection.counted.get_or_init(|| account.connect());
        }
        Some(self.bill.get_or_init(|| Bill::open(account, is_forwarded)))
    }

    pub(crate) fn bill(&self) -> Option<&Bill> {
        self.bill.get()
    }

    pub(crate) fn is_excused(&self) -> bool {
        self.is_excused.load(Relaxed)
    }

    pub(crate) fn set_sender(&self, sender: Sender) {
        let _ = self.sender.set(sender);
    }

    /// Returns the request's sender, which is anonymous until the guard has identified it.
    pub(crate) fn sender(&self) -> Sender {
        self.sender.get().copied().unwrap_or_default()
    }

    /// Returns the keyspace for which the request's outcome counts. For a request that was rejected before it was routed, that is
    /// the keyspace of the connection's previous request.
    pub(crate) fn subject(&self) -> Option<GroupId> {
        let routed = if self.is_assigned() { Some(self) } else { self.parent.as_deref() };
        self.sender().subject.or_else(|| routed?.keyspace())
    }

    /// Records that this connection has sent a request.
    pub(crate) fn mark_active(&self) {
        if let Some(slot) = &self.slot {
            slot.eviction_handle.mark_active();
        }
    }

    /// Bills this request's connection to the request's keyspace, unless the connection is billed already.
    /// Returns `false` if the keyspace or the client address would exceed its share of the connection pool.
    pub(crate) fn claim_connection(&self) -> bool {
        let slot = self.parent.as_ref().and_then(|connection| connection.slot.as_ref());
        slot.zip(self.keyspace()).is_none_or(|(slot, keyspace)| slot.claim(&self.pools.connections, keyspace))
    }

    /// Returns whether [`Account::claim_connection`] has failed for this request's connection, and has not succeeded since.
    pub(crate) fn lacks_connection(&self) -> bool {
        self.parent.as_ref().and_then(|connection| connection.slot.as_deref()).is_some_and(Slot::is_refused)
    }

    /// Returns whether the account has been assigned to a tenant. No tenant's share limits the total that
    /// unassigned accounts hold, so each of them must be allowed only a small amount.
    pub(crate) fn is_assigned(&self) -> bool {
        self.tenant() != Tenant::UNASSIGNED
    }

    fn holder(&self) -> Holder {
        Holder { tenant: self.tenant().0, connection: Some(self.connection) }
    }

    fn tenant(&self) -> Tenant {
        Tenant(self.tenant.load(Relaxed))
    }
}

/// The task-local state of a request: its account, and a charge that is kept until the request ends.
pub(crate) struct Scope {
    account: Arc<Account>,
    retained: Cell<Option<Charge>>,
}

tokio::task_local! {
    static CURRENT: Scope;
}

/// Runs a request whose resources are billed to `account`, which [`Account::current`] then returns.
pub(crate) fn scope<F: Future>(
    account: Arc<Account>,
    request: F,
) -> TaskLocalFuture<Scope, TaskLocalFuture<u64, F>> {
    let request = pontoon_kv::on_connection(account.connection, request);
    CURRENT.scope(Scope { account, retained: Cell::new(None) }, request)
}

/// Records that the running request's size, class or tenant explains its delay, which then says nothing about the cluster.
pub(crate) fn excuse_delay() {
    let _ = CURRENT.try_with(|scope| scope.account.is_excused.store(true, Relaxed));
}

/// Keeps a charge against a pool until the running request's [`scope`] ends. Outside a scope the charge is
/// released at once.
pub(crate) fn retain(charge: Charge) {
    let _ = CURRENT.try_with(|scope| scope.retained.set(Some(charge)));
}

/// Takes the charge that [`retain`] has kept, for a response that outlives the request's [`scope`].
fn take_retained() -> Option<Charge> {
    CURRENT.try_with(|scope| scope.retained.take()).ok().flatten()
}
