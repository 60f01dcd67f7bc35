//! Connections for calls to other stores: tunnels of the peer transport.
//!
//! Clients' calls use `pontoon-http2`'s client, which sends the calls of all tenants in common writes. No call may exhaust a resource of
//! its connection. So another connection is opened before the stream limit is near, and the connection window is far larger than the
//! windows of all stalled streams together (`forward/response.rs` bounds those).
//!
//! The calls to logs use that client too. The admin API's other calls are few, and use tonic's channels.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use http::{Request, Response};
use pontoon_http2::Client;
use pontoon_kv::outcome;
use pontoon_raft_core::types::StoreId;
use pontoon_registry::Registry;
use pontoon_transport::Transport;
use pontoon_transport::internal::dial_tunnel;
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

/// The maximum number of streams on one connection to another store. It is well below that store's limit of
/// 10,000 streams. It is also low enough for that store's admission control to accept all of them, even while
/// one tenant uses its full share of the request slots.
const STREAMS_MAX: usize = 1_000;

/// The kind of a call to another store. Each kind has its own connections, so that a large transfer delays no lease or status query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Traffic {
    /// Calls that may be many or large.
    Bulk,
    /// Small calls that must not wait.
    Urgent,
}

/// Counts as one stream of a connection until it is dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamSlot(Arc<()>);

/// The connections to one store. Each has a `StreamSlot` whose clones count its streams.
#[derive(Debug)]
struct Connections<C> {
    /// The generation of the store's link. The connections are replaced when it changes.
    generation: u64,
    open: Vec<(C, StreamSlot)>,
}

impl<C: Clone> Connections<C> {
    fn reserve(&mut self, dial: impl FnOnce() -> C) -> (C, StreamSlot) {
        if let Some(found) = self.open.iter().find(|(_, slots)| Arc::strong_count(&slots.0) <= STREAMS_MAX) {
            return found.clone();
        }
        let added = (dial(), StreamSlot::default());
        self.open.push(added.clone());
        added
    }
}

type ByStore<C> = BTreeMap<(StoreId, Traffic), Connections<C>>;

#[derive(Debug, Default)]
struct Open {
    for_clients: ByStore<Client>,
    for_admin: ByStore<StoreChannel>,
}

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

    /// Returns a channel to `store`, for a call that this store makes itself or for an operator. It connects on first use, and
    /// reconnects when necessary.
    ///
    /// # Errors
    /// The dialer has no tunnels. Nothing was sent.
    pub(crate) fn to(&self, store: StoreId, traffic: Traffic) -> Result<StoreChannel, Status> {
        let (transport, mut open) = (self.transport(store)?, self.lock());
        let connections = self.current(&mut open.for_admin, transport, (store, traffic));
        Ok(connections.reserve(|| through_tunnel(transport.tunnel(store))).0)
    }

    pub(crate) fn has_tunnels(&self) -> bool {
        self.dialer.transport().is_some()
    }

    pub(crate) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    /// Returns the stores with forwarded calls in flight.
    pub(crate) fn with_forwarded_calls(&self) -> Vec<StoreId> {
        let is_busy = |it: &Connections<_>| it.open.iter().any(|(_, slots)| Arc::strong_count(&slots.0) > 1);
        let open = self.lock();
        let busy =
            open.for_clients.iter().filter(|((_, traffic), it)| *traffic == Traffic::Bulk && is_busy(it));
        busy.map(|((store, _), _)| *store).collect()
    }

    /// Returns a connection to `store` that has capacity for one more call of a client, and the slot that reserves that
    /// capacity. Hold the slot until the call has ended.
    ///
    /// # Errors
    /// As for [`Channels::to`].
    pub(crate) fn reserve(&self, store: StoreId, traffic: Traffic) -> Result<(Client, StreamSlot), Status> {
        let (transport, mut open) = (self.transport(store)?, self.lock());
        let connections = self.current(&mut open.for_clients, transport, (store, traffic));
        connections.open.retain(|(client, _)| client.is_usable());
        Ok(connections.reserve(|| Client::connect(dial_tunnel(transport, store))))
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn transport(&self, store: StoreId) -> Result<&Transport, Status> {
        self.dialer.transport().ok_or_else(|| {
            let text = format!("pontoon: this store has no tunnel to store {store}; ask that store directly");
            outcome::mark(Status::unavailable(text), outcome::NOT_EXECUTED)
        })
    }

    /// Returns the connections for new calls to a store.
    fn current<'a, C>(
        &self,
        all: &'a mut ByStore<C>,
        transport: &Transport,
        wanted: (StoreId, Traffic),
    ) -> &'a mut Connections<C> {
        let generation = transport.link_generation(wanted.0);
        if all.get(&wanted).is_none_or(|known| known.generation != generation) {
            // Calls in flight keep their connections. Those to stores that have left are dropped here too.
            let registry = self.registry();
            all.retain(|key, _| *key != wanted && registry.stores.contains_key(&key.0.0));
        }
        all.entry(wanted).or_insert_with(|| Connections { generation, open: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_connection_is_opened_only_while_the_others_are_full() {
        let (mut connections, dial) = (Connections { generation: 0, open: Vec::new() }, || ());
        let mut slots: Vec<_> = (0..2 * STREAMS_MAX).map(|_| connections.reserve(dial)).collect();
        assert_eq!(connections.open.len(), 2);
        slots.swap_remove(0);
        slots.push(connections.reserve(dial));
        assert_eq!(connections.open.len(), 2);
        slots.push(connections.reserve(dial));
        assert_eq!(connections.open.len(), 3);
    }
}
