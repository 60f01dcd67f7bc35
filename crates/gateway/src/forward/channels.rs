//! Connections for calls to other stores: tunnels of the peer transport.
//!
//! Calls of all tenants share these connections, so no call may exhaust a resource of its connection. Another connection is opened
//! before the stream limit is near, and the connection window is far larger than the windows of all stalled streams together
//! (`forward/response.rs` bounds their number).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use http::{Request, Response};
use pontoon_kv::outcome;
use pontoon_node::meta::Registry;
use pontoon_raft_core::types::StoreId;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use crate::access::forwarded_identity::ForwardedIdentity;
use crate::tls::StoreDialer;

/// A gRPC channel to another store.
pub type StoreChannel = BoxCloneSyncService<Request<Body>, Response<Body>, tonic::transport::Error>;

/// The receive window of one stream, as the transport sets it.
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

/// The connections to one store. Each has a `StreamSlot` whose clones count its streams.
#[derive(Debug, Default)]
struct Connections(Vec<(StoreChannel, StreamSlot)>);

impl Connections {
    fn reserve(&mut self, dial: impl FnOnce() -> StoreChannel) -> (StoreChannel, StreamSlot) {
        if let Some(found) = self.0.iter().find(|(_, slots)| Arc::strong_count(&slots.0) <= STREAMS_MAX) {
            return found.clone();
        }
        let added = (dial(), StreamSlot::default());
        self.0.push(added.clone());
        added
    }
}

/// The connections to each store, with the generation of its link. They are replaced when the generation changes.
type Open = HashMap<(StoreId, Traffic), (u64, Connections)>;

/// This store's gRPC channels to the other stores. Clones share the connections.
#[derive(Clone, Debug)]
pub(crate) struct Channels {
    dialer: StoreDialer,
    registry: watch::Receiver<Arc<Registry>>,
    open: Arc<Mutex<Open>>,
}

/// Returns a channel that sends each request's [`ForwardedIdentity`] through a tunnel.
fn through_tunnel(channel: Channel) -> StoreChannel {
    StoreChannel::new(channel.map_request(|mut request: Request<Body>| {
        let identity = request.extensions_mut().remove::<ForwardedIdentity>().unwrap_or_default();
        identity.write_to(request.headers_mut());
        request
    }))
}

impl Channels {
    pub(crate) fn new(registry: watch::Receiver<Arc<Registry>>, dialer: StoreDialer) -> Self {
        Self { dialer, registry, open: Arc::default() }
    }

    /// Returns a clone that opens new connections with `dialer`.
    pub(crate) fn dialling(&self, dialer: &StoreDialer) -> Self {
        Self { dialer: dialer.clone(), registry: self.registry.clone(), open: Arc::clone(&self.open) }
    }

    /// Returns a channel to `store`, for an occasional short call that this store makes itself. It connects
    /// on first use, and reconnects when necessary.
    ///
    /// # Errors
    /// The dialer has no tunnels. Nothing was sent.
    pub(crate) fn to(&self, store: StoreId) -> Result<StoreChannel, Status> {
        self.reserve(store, Traffic::Own).map(|(channel, _)| channel)
    }

    /// Returns the stores with forwarded calls in flight.
    pub(crate) fn with_forwarded_calls(&self) -> Vec<StoreId> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let is_busy = |connections: &Connections| {
            connections.0.iter().any(|(_, slots)| Arc::strong_count(&slots.0) > 1)
        };
        let busy = open.iter().filter(|((_, traffic), (_, connections))| {
            *traffic == Traffic::Forwarded && is_busy(connections)
        });
        busy.map(|((store, _), _)| *store).collect()
    }

    /// Returns a channel to `store` that has capacity for one more stream, and the slot that reserves that
    /// capacity. Hold the slot until the call has ended.
    ///
    /// # Errors
    /// As for [`Channels::to`].
    pub(crate) fn reserve(
        &self,
        store: StoreId,
        traffic: Traffic,
    ) -> Result<(StoreChannel, StreamSlot), Status> {
        let transport = self.dialer.transport().ok_or_else(|| {
            let text = format!("pontoon: this store has no tunnel to store {store}; ask that store directly");
            outcome::mark(Status::unavailable(text), outcome::NOT_EXECUTED)
        })?;
        let (generation, registry) = (transport.link_generation(store), Arc::clone(&self.registry.borrow()));
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if open.get(&(store, traffic)).is_none_or(|(known, _)| *known != generation) {
            // Calls in flight keep their connections. Those to stores that have left are dropped here too.
            open.retain(|key, _| *key != (store, traffic) && registry.stores.contains_key(&key.0.0));
        }
        let (_, connections) =
            open.entry((store, traffic)).or_insert_with(|| (generation, Connections::default()));
        Ok(connections.reserve(|| through_tunnel(transport.tunnel(store))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_further_connection_is_opened_only_while_the_others_are_full() {
        let mut connections = Connections::default();
        // The channels connect lazily and are never used, so the address does not matter.
        let dial = || through_tunnel(StoreDialer::default().channel("127.0.0.1:1").unwrap());
        let mut slots: Vec<_> = (0..2 * STREAMS_MAX).map(|_| connections.reserve(dial)).collect();
        assert_eq!(connections.0.len(), 2);
        slots.swap_remove(0);
        slots.push(connections.reserve(dial));
        assert_eq!(connections.0.len(), 2);
        slots.push(connections.reserve(dial));
        assert_eq!(connections.0.len(), 3);
    }
}
