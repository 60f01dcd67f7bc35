//! Spreads the clients' connections over the stores, and their reconnects over time.
//!
//! A store that has restarted or joined has no connections, and gets none by itself. So stores tell each other their numbers of
//! connections, and those above the mean dismiss some that were dialled through a shared name. A stopping store dismisses all of
//! its connections. Both happen gradually, because each costs another store a handshake.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::uri::Authority;
use pontoon_node::Node;
use pontoon_node::meta::{Registry, StoreRecord};
use tokio::sync::watch;

use crate::listener::dismissal::Dismissal;
use crate::listener::stage::Stages;

const STEP: Duration = Duration::from_millis(100);
/// The connections that a stopping store dismisses in one step, if they were dialled through a shared name. Their clients' calls wait for the
/// next handshake. With RSA certificates that costs both sides milliseconds of CPU time, so this rate takes most of a core.
const MOVABLE_PER_STEP: usize = 10;
/// The same for other connections, whose clients are connected to other stores already, and only resume their streams there.
const FIXED_PER_STEP: usize = 100;
/// A stop dismisses faster if it would take more steps. systemd and Kubernetes kill a store after 30 s.
const STOP_STEPS_MAX: usize = 200;

/// A round of the balance has this many steps. It is long enough for the other stores to report its effect.
const ROUND_STEPS: usize = 50;
/// The most connections that one round moves, until the stores that lack connections have gained some.
const PROBE_CONNECTIONS: usize = 50;
/// Later rounds move this many, or 1/N of the store's connections if that is more. Several stores move theirs at once.
const ROUND_CONNECTIONS: usize = 125;
const ROUND_DIVISOR: usize = 20;
/// A store lacks connections if it is below the mean by a fifth, and by at least this many.
const DEFICIT_MIN: usize = 32;
/// The longest pause, in rounds, after rounds without an effect. The shared name may not lead to all stores.
const PAUSE_ROUNDS_MAX: usize = 128;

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

/// Decides how many connections a store moves in each round. Pure.
#[derive(Debug, Default)]
struct Balance {
    /// The other stores' total deficit in the previous round, and whether that round moved connections.
    deficit: usize,
    has_moved: bool,
    /// The connections of all stores in the previous round.
    total: Option<usize>,
    pause: usize,
    paused_for: usize,
}

impl Balance {
    fn round(&mut self, own: usize, others: &[usize]) -> usize {
        let total = own + others.iter().sum::<usize>();
        // Clients that arrive, as from a store that stops, need the handshakes more urgently.
        if self.total.replace(total).is_some_and(|before| total > before + ROUND_CONNECTIONS) {
            self.has_moved = false;
            return 0;
        }
        let mean = total / (others.len() + 1);
        let tolerated = DEFICIT_MIN.max(mean / 5);
        let deficit =
            others.iter().map(|other| mean.saturating_sub(*other)).filter(|it| *it > tolerated).sum();
        let (before, had_moved) =
            (std::mem::replace(&mut self.deficit, deficit), std::mem::take(&mut self.has_moved));
        // A deficit that jumps is that of a store which has just started.
        if deficit == 0 || deficit > before + tolerated {
            (self.pause, self.paused_for) = (0, 0);
        } else if had_moved && deficit >= before {
            (self.pause, self.paused_for) = ((2 * self.pause).clamp(1, PAUSE_ROUNDS_MAX), 0);
        }
        if deficit == 0 || own <= mean {
            return 0;
        }
        let had_effect = had_moved && deficit < before;
        if !had_effect && self.paused_for < self.pause {
            self.paused_for += 1;
            return 0;
        }
        self.has_moved = true;
        (own - mean).min(if had_effect {
            ROUND_CONNECTIONS.max(own / ROUND_DIVISOR)
        } else {
            PROBE_CONNECTIONS
        })
    }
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

    fn movable(&self, max: usize) -> Vec<u64> {
        self.lock().iter().filter(|(_, it)| it.is_movable()).map(|(id, _)| *id).take(max).collect()
    }

    /// Dismisses all connections.
    pub(super) async fn drain(&self) {
        let all: Vec<_> = self.lock().keys().copied().collect();
        let movable = self.lock().values().filter(|it| it.is_movable()).count();
        let steps = movable / MOVABLE_PER_STEP + all.len() / FIXED_PER_STEP;
        self.dismiss(&all, steps.clamp(1, STOP_STEPS_MAX)).await;
    }

    /// Keeps this store's connections near the mean of all stores, for ever.
    pub(super) async fn balance(&self, node: &Node, stages: &Stages) {
        let (transport, mut balance) = (node.transport(), Balance::default());
        let report = || {
            let count = self.lock().len();
            transport.report_client_connections(
                stages.is_ready().then(|| u32::try_from(count).unwrap_or(u32::MAX)),
            );
            count
        };
        loop {
            let others = self.registry.borrow().stores.values().map(StoreRecord::id).collect::<Vec<_>>();
            let others = others.into_iter().filter(|store| *store != node.store());
            let others =
                others.filter_map(|store| Some(transport.link_report(store).client_connections? as usize));
            let count = balance.round(report(), &others.collect::<Vec<_>>());
            let movable = self.movable(if stages.is_ready() { count } else { 0 });
            if !movable.is_empty() {
                tracing::debug!(connections = movable.len(), "moving connections to stores that have fewer");
            }
            let reports = async {
                for _ in 0..ROUND_STEPS / 10 {
                    tokio::time::sleep(10 * STEP).await;
                    report();
                }
            };
            tokio::join!(self.dismiss(&movable, ROUND_STEPS / 2), reports);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `rounds` with a shared name that leads to the first `reachable` stores in turn. Returns the reconnects.
    fn run(stores: &mut [(usize, Balance)], reachable: usize, rounds: usize) -> usize {
        let mut reconnects = 0;
        for _ in 0..rounds {
            let counts: Vec<_> = stores.iter().map(|(count, _)| *count).collect();
            for own in 0..stores.len() {
                let others = [&counts[..own], &counts[own + 1..]].concat();
                for _ in 0..stores[own].1.round(counts[own], &others) {
                    stores[own].0 -= 1;
                    stores[reconnects % reachable].0 += 1;
                    reconnects += 1;
                }
            }
        }
        reconnects
    }

    fn stores(counts: &[usize]) -> Vec<(usize, Balance)> {
        counts.iter().map(|count| (*count, Balance::default())).collect()
    }

    #[test]
    fn an_empty_store_gets_its_share_and_then_connections_stay() {
        for counts in [&[15_000, 15_000, 0][..], &[300, 300, 0], &[6000, 6000, 6000, 6000, 6000, 0]] {
            let (mut stores, mean) = (stores(counts), counts.iter().sum::<usize>() / counts.len());
            run(&mut stores, counts.len(), 30);
            assert!(stores.iter().all(|(count, _)| *count >= mean * 4 / 5), "{stores:?}");
            assert_eq!(run(&mut stores, counts.len(), 100), 0);
        }
        assert_eq!(run(&mut stores(&[60, 0, 0]), 3, 100), 0, "a few connections stay");
    }

    #[test]
    fn a_store_that_the_name_does_not_lead_to_causes_few_reconnects_and_hides_no_restart() {
        let mut stores = stores(&[9000, 9000, 9000, 0]);
        let rounds_per_hour = 720;
        assert!(run(&mut stores, 3, rounds_per_hour) <= 3 * 13 * PROBE_CONNECTIONS);
        (stores[0].0, stores[1].0, stores[2].0) = (13_500, 13_500, 0);
        run(&mut stores, 3, 30);
        assert!(stores[2].0 >= 5000, "{stores:?}");
    }

    #[test]
    fn no_connection_moves_while_those_of_a_stopping_store_arrive() {
        let mut balance = Balance::default();
        let moved = [0, 250, 500, 500].map(|arrived| balance.round(3000 + arrived, &[arrived]));
        assert!(matches!(moved, [(1..), 0, 0, (1..)]), "{moved:?}");
    }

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
