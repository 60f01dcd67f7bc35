//! The *callers*: stores that have dialled this one, but are not in its registry. `node/discovery.rs` decides their roles.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pontoon_raft_core::types::StoreId;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The most callers that a store tracks. Further ones are ignored until an entry expires.
const CALLERS_MAX: usize = 16;

/// The trust that a store places in a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The store dials the caller, and stops if the caller rejects it permanently. It accepts no Raft message.
    Witness,
    /// The store dials the caller. Once that has succeeded, it accepts its Raft messages. It ignores a rejection.
    Provisional,
}

/// A caller that claims to belong to this store's cluster.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) name: String,
    /// The peer address that the caller advertises, not validated.
    pub(crate) address: String,
    pub(crate) since: Instant,
    /// `None` while the caller is not a peer of the transport.
    pub(crate) role: Option<Role>,
}

#[derive(Debug, Default)]
pub(crate) struct Callers {
    all: Mutex<BTreeMap<StoreId, Caller>>,
    /// Notified when a caller is added.
    pub(crate) added: Notify,
    /// The name and address of the latest caller of any cluster.
    pub(crate) latest: watch::Sender<Option<String>>,
}

impl Callers {
    pub(crate) fn all(&self) -> MutexGuard<'_, BTreeMap<StoreId, Caller>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record(&self, store: StoreId, name: String, address: String, is_same_cluster: bool) {
        self.latest.send_replace(Some(format!("{name:?} at {address:?}")));
        let mut all = self.all();
        if is_same_cluster && store.0 != 0 && all.len() < CALLERS_MAX {
            all.entry(store).or_insert_with(|| Caller { name, address, since: Instant::now(), role: None });
            self.added.notify_one();
        }
    }

    /// Returns the role of a peer; `None` for a member.
    pub(crate) fn role(&self, store: StoreId) -> Option<Role> {
        self.all().get(&store)?.role
    }
}
