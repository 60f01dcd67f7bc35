//! Connections to the client listeners of other stores.
//!
//! Calls of all tenants share these connections, so no call may exhaust a resource of its connection. Another connection is opened
//! before the stream limit is near, and the connection window is far larger than the windows of all stalled streams together
//! (`forward/response.rs` bounds their number).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use pontoon_kv::outcome;
use pontoon_node::meta::Registry;
use pontoon_raft_core::types::StoreId;
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

use crate::tls::StoreDialer;

/// The receive window of one stream: hyper's default, which [`StoreDialer`] keeps.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// The maximum number of streams on one connection to another store. It is well below that store's limit of
/// 10,000 streams. It is also low enough for that store's admission control to accept all of them, even while
/// one tenant uses its full share of the request slots.
const STREAMS_MAX: usize = 1_000;

/// The kind of a call to another store. Forwarded client calls and this store's own calls use separate connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Traffic {
    Forwarded,
    Own,
}

/// Counts as one stream of a connection until it is dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamSlot(Arc<()>);

/// The connections to one address. Each has a `StreamSlot` whose clones count its streams.
#[derive(Debug, Default)]
struct Connections(Vec<(Channel, StreamSlot)>);

impl Connections {
    fn reserve(
        &mut self,
        dial: impl FnOnce() -> Result<Channel, Status>,
    ) -> Result<(Channel, StreamSlot), Status> {
        if let Some(found) = self.0.iter().find(|(_, slots)| Arc::strong_count(&slots.0) <= STREAMS_MAX) {
            return Ok(found.clone());
        }
        let added = (dial()?, StreamSlot::default());
        self.0.push(added.clone());
        Ok(added)
    }
}

/// This store's gRPC channels to the other stores. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Channels(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    registry: watch::Receiver<Arc<Registry>>,
    dialer: StoreDialer,
    open: Mutex<HashMap<(String, Traffic), Connections>>,
}

impl Channels {
    pub(crate) fn new(registry: watch::Receiver<Arc<Registry>>, dialer: StoreDialer) -> Self {
        Self(Arc::new(Shared { registry, dialer, open: Mutex::default() }))
    }

    /// Returns a channel to `store`, for an occasional short call that this store makes itself. It connects
    /// on first use, and reconnects when necessary.
    ///
    /// # Errors
    /// `store` has not announced its client address. Nothing was sent.
    pub(crate) fn to(&self, store: StoreId) -> Result<Channel, Status> {
        self.reserve(store, Traffic::Own).map(|(channel, _)| channel)
    }

    /// Returns a channel to `store` that has capacity for one more stream, and the slot that reserves that
    /// capacity. Hold the slot until the call has ended.
    ///
    /// # Errors
    /// As for [`Channels::to`].
    pub(crate) fn reserve(&self, store: StoreId, traffic: Traffic) -> Result<(Channel, StreamSlot), Status> {
        let registry = Arc::clone(&self.0.registry.borrow());
        let address = registry
            .stores
            .get(&store.0)
            .map(|record| record.client_address.clone())
            .filter(|address| !address.is_empty())
            .ok_or_else(|| {
                let text = format!("pontoon: store {store} has not announced its address yet");
                outcome::mark(Status::unavailable(text), outcome::NOT_EXECUTED)
            })?;
        let mut open = self.0.open.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (address, traffic);
        if let Some(connections) = open.get_mut(&key) {
            return connections.reserve(|| self.0.dialer.channel(&key.0));
        }
        let mut connections = Connections::default();
        let reserved = connections.reserve(|| self.0.dialer.channel(&key.0))?;
        // Close the connections to stores that have moved or left.
        open.retain(|(known, _), _| registry.stores.values().any(|record| record.client_address == *known));
        open.insert(key, connections);
        Ok(reserved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_further_connection_is_opened_only_while_the_others_are_full() {
        let mut connections = Connections::default();
        // The channels connect lazily and are never used, so the address does not matter.
        let dial = || StoreDialer::default().channel("127.0.0.1:1");
        let mut slots: Vec<_> = (0..2 * STREAMS_MAX).map(|_| connections.reserve(dial).unwrap()).collect();
        assert_eq!(connections.0.len(), 2);
        slots.swap_remove(0);
        slots.push(connections.reserve(dial).unwrap());
        assert_eq!(connections.0.len(), 2);
        slots.push(connections.reserve(dial).unwrap());
        assert_eq!(connections.0.len(), 3);
    }
}
