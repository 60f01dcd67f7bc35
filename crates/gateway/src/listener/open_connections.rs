//! The list of a store's client connections, through which it sends its clients to other stores.
//!
//! A store that can serve a client ends its connection only on an operator's command, because many clients do not resume their
//! streams. A store dismisses its connections gradually, because each costs another store a handshake.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::uri::Authority;
use pontoon_cluster::StoreHandle;
use pontoon_proto::v1::ShedConnectionsResponse;
use pontoon_registry::{Registry, StoreRecord};
use pontoon_tls::ConnectionId;
use tokio::sync::watch;

use crate::listener::dismissal::Dismissal;

const STEP: Duration = Duration::from_millis(100);
/// The connections that a stopping store dismisses in one step, if they were dialled through a shared name. Their clients' calls wait for the
/// next handshake. With RSA certificates that costs both sides milliseconds of CPU time, so this rate takes most of a core.
const MOVABLE_PER_STEP: usize = 10;
/// The same for other connections, whose clients are connected to other stores already, and only resume their streams there.
const FIXED_PER_STEP: usize = 100;
/// A stop dismisses faster if it would take more steps. systemd and Kubernetes kill a store after 30 s.
const STOP_STEPS_MAX: usize = 200;

/// Returns whether a dialled address may lead to several stores, as far as the registry shows.
fn is_shared(registry: &Registry, dialled: &Authority) -> bool {
    let (host, port) = (dialled.host().to_ascii_lowercase(), dialled.port_u16().map(|port| port.to_string()));
    let address = |store: &StoreRecord| {
        let (host, port) = store.client_address.rsplit_once(':')?;
        Some((host.to_ascii_lowercase(), port.to_owned()))
    };
    let on_port = registry.stores.values().filter_map(address).filter(|(_, own)| Some(own) == port.as_ref());
    let hosts: Vec<_> = on_port.map(|(host, _)| host).collect();
    let names_a_store = hosts.iter().any(|own| host == *own || host.ends_with(&format!(".{own}")))
        || host
            .split('.')
            .any(|label| registry.stores.values().any(|store| store.name.eq_ignore_ascii_case(label)));
    !names_a_store && hosts.len() != 1
}

/// The open HTTP/2 connections of a store's client listeners.
#[derive(Debug)]
pub(crate) struct OpenConnections {
    registry: watch::Receiver<Arc<Registry>>,
    /// The connections that have not been dismissed, oldest first.
    open: Mutex<BTreeMap<u64, Arc<Dismissal>>>,
}

/// Lists a connection among the [`OpenConnections`], until it is dropped.
pub(super) struct Listed(Arc<OpenConnections>, u64);

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl OpenConnections {
    pub(super) fn new(registry: watch::Receiver<Arc<Registry>>) -> Arc<Self> {
        Arc::new(Self { registry, open: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Dismissal>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn list(self: &Arc<Self>, connection: u64, dismissal: Arc<Dismissal>) -> Listed {
        self.lock().insert(connection, dismissal);
        Listed(Arc::clone(self), connection)
    }

    /// Returns whether a client that dialled this address may reach another store when it connects again.
    pub(super) fn is_shared(&self, dialled: &Authority) -> bool {
        is_shared(&self.registry.borrow(), dialled)
    }

    /// Dismisses the connections with these ids, evenly over `steps`.
    async fn dismiss(&self, connections: &[u64], steps: usize) {
        for (step, batch) in connections.chunks(connections.len().div_ceil(steps).max(1)).enumerate() {
            if step > 0 {
                tokio::time::sleep(STEP).await;
            }
            let mut open = self.lock();
            batch.iter().filter_map(|id| open.remove(id)).for_each(|dismissal| dismissal.send_away());
        }
    }

    pub(super) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    /// Dismisses the oldest connections that were dialled through a shared name: as many as other stores can accept in `time`.
    /// The other clients would only come back to this store.
    pub(super) fn dismiss_movable(&self, time: Duration) {
        let steps = usize::try_from(time.as_millis() / STEP.as_millis()).unwrap_or(usize::MAX);
        let mut open = self.lock();
        let count =
            MOVABLE_PER_STEP.saturating_mul(steps).max(open.len().saturating_mul(steps) / STOP_STEPS_MAX);
        let movable: Vec<_> =
            open.iter().filter(|(_, it)| it.is_movable()).map(|(id, _)| *id).take(count).collect();
        movable.iter().filter_map(|id| open.remove(id)).for_each(|dismissal| dismissal.send_away());
    }

    /// Dismisses all connections.
    pub(super) async fn drain(&self) {
        let all: Vec<_> = self.lock().keys().copied().collect();
        let movable = self.lock().values().filter(|it| it.is_movable()).count();
        let steps = movable / MOVABLE_PER_STEP + all.len() / FIXED_PER_STEP;
        self.dismiss(&all, steps.clamp(1, STOP_STEPS_MAX)).await;
    }
}

/// The number of connections that an operator sheds.
#[derive(Clone, Copy, Debug)]
pub enum ShedAmount {
    /// At most this many.
    Count(usize),
    /// This percentage of those through shared endpoints, rounded up.
    Percent(usize),
}

/// The admin API's handle to a store's client connections.
#[derive(Clone, Debug)]
pub struct ClientConnections(pub(super) Arc<OpenConnections>);

impl ClientConnections {
    /// Creates the empty list of a store.
    #[must_use]
    pub fn new(store: &StoreHandle) -> Self {
        Self(OpenConnections::new(store.registry.clone()))
    }

    /// Begins to dismiss the oldest connections that were dialled through a shared name, and reports them. The connection
    /// `caller` stays, and is not counted.
    #[must_use]
    pub fn shed(&self, amount: ShedAmount, caller: Option<ConnectionId>) -> ShedConnectionsResponse {
        let mut open = self.0.lock();
        let is_client =
            |id: &&u64| open[*id].is_movable.get().is_some() && Some(ConnectionId(**id)) != caller;
        let (movable, direct): (Vec<u64>, Vec<u64>) =
            open.keys().filter(is_client).partition(|id| open[*id].is_movable());
        let count = match amount {
            ShedAmount::Count(count) => count,
            ShedAmount::Percent(percent) => (movable.len() * percent).div_ceil(100),
        };
        // Taking them off the list keeps a second command from choosing them again.
        let chosen: Vec<_> = movable.iter().take(count).filter_map(|id| open.remove(id)).collect();
        let pauses = chosen.len().saturating_sub(1) / MOVABLE_PER_STEP;
        let response = ShedConnectionsResponse {
            shed: chosen.len() as u64,
            kept: (movable.len() - chosen.len()) as u64,
            direct: direct.len() as u64,
            duration_ms: pauses as u64 * STEP.as_millis() as u64,
            ..ShedConnectionsResponse::default()
        };
        tokio::spawn(async move {
            for batch in chosen.chunks(MOVABLE_PER_STEP) {
                batch.iter().for_each(|dismissal| dismissal.send_away());
                tokio::time::sleep(STEP).await;
            }
        });
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_names_no_store_is_shared() {
        let registry = |addresses: [&str; 3]| {
            let store = |(store, address): (u64, &str)| StoreRecord {
                store,
                name: format!("n{store}"),
                client_address: address.to_owned(),
                ..StoreRecord::default()
            };
            Registry::bootstrap((1..).zip(addresses).map(store))
        };
        let apart = registry(["10.0.0.1:2379", "10.0.0.2:2379", "db3.example:2379"]);
        let local = registry(["127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379"]);
        for (registry, dialled, shared) in [
            (&apart, "a.db.example:2379", true),
            (&apart, "10.0.0.9:2379", true),
            (&apart, "10.0.0.2:2379", false),
            (&apart, "a.N2.db.example:2379", false),
            (&apart, "a.db3.example:2379", false),
            (&local, "a.localhost:22379", false),
            (&local, "127.0.0.1:4000", true),
        ] {
            assert_eq!(is_shared(registry, &dialled.parse().expect("valid")), shared, "{dialled}");
        }
    }
}
