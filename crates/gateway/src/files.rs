//! The budget of file descriptors.
//!
//! Connections, log segments and the engine's tables all need descriptors, and a client must never take one that the log
//! needs. So the store raises the soft limit to the hard limit at startup, and limits each listener to a share that leaves
//! enough for the rest:
//!
//! | use | share of a limit `L` |
//! |---|---|
//! | tables of the key-value engine | a quarter, at most 900 (`pontoon_kv::table_files_max`) |
//! | log, metadata files, certificates, outgoing connections | 64 |
//! | peers | an eighth, at most 8,192 |
//! | the metrics listener | 1/32, at least 8, at most 64 |
//! | clients | the remainder, as far as the memory allows |

use std::sync::Arc;
use std::time::Duration;

use pontoon_common::UsageError;
use pontoon_platform::internal::raise_open_files_limit;
use pontoon_tls::ConnectionLimit;

/// The descriptors reserved for the log, metadata files, certificates and outgoing connections.
const RESERVED: usize = 64;
/// The most connections of the peer listener. A peer needs a few.
const PEERS_MAX: usize = 8192;
/// A listener's warning persists this long after it rejects a connection, because an operator's status query
/// may not get through while the listener is full.
const WARNING_DURATION: Duration = Duration::from_secs(60);
/// The lowest usable limit on open files. Below it, almost no descriptors would remain for clients.
const LIMIT_MIN: usize = 160;

/// The connection limits of the listeners, and the descriptor limit that they derive from.
#[derive(Clone, Debug)]
pub struct Files {
    /// The process's limit on open file descriptors.
    pub limit: usize,
    /// The connection limit of the client listeners.
    pub clients: Arc<ConnectionLimit>,
    /// The connection limit of the peer listener.
    pub peers: Arc<ConnectionLimit>,
    /// The connection limit of the metrics listener.
    pub metrics: Arc<ConnectionLimit>,
}

impl Files {
    /// Raises the soft limit on open files to the hard limit, and divides it among the listeners.
    ///
    /// # Errors
    /// The limit is too low to run a store.
    pub fn claim() -> Result<Self, UsageError> {
        let limit = usize::try_from(raise_open_files_limit()).unwrap_or(usize::MAX / 2);
        if limit < LIMIT_MIN {
            return Err(UsageError::new(format!(
                "this process is limited to {limit} open files (ulimit -Hn); a store needs {LIMIT_MIN}, plus one for each client \
                 connection; raise the limit, preferably to 1048576"
            )));
        }
        tracing::debug!(limit, "open files");
        Ok(Self::divide(limit))
    }

    /// Lowers the limit of the client listeners to `max`, if it is higher. Call it before they start.
    #[must_use]
    pub fn with_clients_max(self, max: usize) -> Self {
        Self { clients: ConnectionLimit::evicting(max.min(self.clients.max())), ..self }
    }

    fn divide(limit: usize) -> Self {
        let peers = PEERS_MAX.min(limit / 8);
        let metrics = (limit / 32).clamp(8, 64);
        let clients = limit - pontoon_kv::table_files_max(limit) - RESERVED - peers - metrics;
        Self {
            limit,
            clients: ConnectionLimit::evicting(clients),
            peers: ConnectionLimit::new(peers),
            metrics: ConnectionLimit::evicting(metrics),
        }
    }

    /// Returns each listener's name and connection limit.
    pub fn places(&self) -> [(&'static str, &ConnectionLimit); 3] {
        [("client", &self.clients), ("peer", &self.peers), ("metrics", &self.metrics)]
    }

    /// Returns a warning for each listener that is full or has recently rejected a connection.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let is_full = |places: &ConnectionLimit| {
            places.open() >= places.max() || places.refused_within(WARNING_DURATION)
        };
        let full_listeners = self.places().into_iter().filter(move |(_, places)| is_full(places));
        full_listeners.map(|(listener, places)| {
            format!(
                "{} of {} allowed {listener} connections are open, and connections were closed at that limit ({} so \
                 far); the process is limited to {} open files",
                places.open(),
                places.max(),
                places.refused(),
                self.limit
            )
        })
    }
}

/// Returns the number of open file descriptors of the process, or `None` on a system without `/proc`.
pub fn open() -> Option<usize> {
    // Subtract the descriptor that reads the directory.
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_enough_descriptors_for_the_store() {
        for limit in [LIMIT_MIN, 256, 1024, 65_536, 1 << 30, usize::MAX / 2] {
            let files = Files::divide(limit);
            let listeners: usize = files.places().iter().map(|(_, places)| places.max()).sum();
            let rest = limit - listeners;
            assert!(files.clients.max() >= 20, "{limit}: {files:?}");
            assert_eq!(rest, pontoon_kv::table_files_max(limit) + RESERVED, "{limit}");
        }
        assert_eq!(Files::divide(1024).clients.max(), 544);
    }

    #[test]
    fn a_full_listener_causes_a_warning() {
        let files = Files::divide(1024);
        assert_eq!(files.warnings().count(), 0);
        let full = Files { metrics: ConnectionLimit::new(0), ..files };
        let warnings: Vec<_> = full.warnings().collect();
        assert!(warnings.len() == 1 && warnings[0].contains("metrics") && warnings[0].contains("1024"));
    }
}
