//! The settings of a client.

use std::time::Duration;

use pontoon_reconnect::driver::Jitter;
use tonic::transport::{ClientTlsConfig, Endpoint};

use crate::error::ConfigError;

/// Maximum gRPC channels (HTTP/2 connections) per store. Beyond this, the store's cost in handshakes and
/// memory outweighs the added parallelism.
const CHANNELS_MAX: usize = 64;

/// Store addresses, timeouts and retry settings of a [`Client`](crate::Client). Start from [`Config::new`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The stores' client addresses: `HOST:PORT`, or an `http` or `https` URI. At least one.
    pub remotes: Vec<String>,
    /// Connect only to leaders: each keyspace gets its own session to the store that leads it. This saves the
    /// hop through a follower, but needs separate connections per keyspace. Default: off, because any store
    /// can serve any call.
    pub leader_only: bool,
    /// HTTP/2 connections per session, 1 to 64. A single connection is a bottleneck under high concurrency.
    /// Default: 2.
    pub channels_per_store: usize,
    /// Timeout of a call, including retries and the wait for a connection. Default: 5 s.
    pub call_timeout: Duration,
    /// Idle time after which a connection is probed with a keep-alive request. If no response arrives within
    /// a second interval, the session reconnects. Zero disables probes; other values are raised to at least 1
    /// s. Default: 5 s.
    pub probe_interval: Duration,
    /// Interval at which a leader-only session checks that its store is still the leader. Each check is one
    /// small call, and a shorter interval detects leader changes sooner. Default: 500 ms.
    pub leader_check_interval: Duration,
    /// Initial reconnect back-off. A smaller value is raised to one second. Default: 1 s.
    pub backoff_min: Duration,
    /// Maximum reconnect back-off. A smaller value is raised to the initial back-off. Default: 8 s.
    pub backoff_max: Duration,
    /// Random delay added to each back-off, so that many clients do not reconnect at once. Default: none.
    pub jitter: Option<Jitter>,
    /// Try the store addresses in random order, so that clients do not all connect to the first one. Default:
    /// on.
    pub shuffle: bool,
    /// Retry a keyspace write even if the outcome of an earlier attempt is unknown. Default: on.
    ///
    /// This is safe because all attempts carry the same idempotency key (metadata `pontoon-eid`), and a
    /// keyspace executes each key at most once. It does not apply to admin calls, or to servers that do not
    /// advertise support for idempotency keys (etcd). If it is off, the first unknown outcome ends the call.
    pub retry_unknown_writes: bool,
    /// Maximum size of a response. Default: 64 MiB.
    pub response_bytes_max: usize,
    /// TLS settings for all store addresses, none of which may then be an `http` URI. Default: none.
    pub tls: Option<ClientTlsConfig>,
}

impl Config {
    /// Returns the default configuration with the given store addresses.
    #[must_use]
    pub fn new<R: Into<String>>(remotes: impl IntoIterator<Item = R>) -> Self {
        Self {
            remotes: remotes.into_iter().map(Into::into).collect(),
            leader_only: false,
            channels_per_store: 2,
            call_timeout: Duration::from_secs(5),
            probe_interval: Duration::from_secs(5),
            leader_check_interval: Duration::from_millis(500),
            backoff_min: Duration::from_secs(1),
            backoff_max: Duration::from_secs(8),
            jitter: None,
            shuffle: true,
            retry_unknown_writes: true,
            response_bytes_max: 64 * 1024 * 1024,
            tls: None,
        }
    }

    /// Validates the configuration and converts the store addresses to gRPC endpoints.
    pub(crate) fn endpoints(&self) -> Result<Vec<Endpoint>, ConfigError> {
        if self.remotes.is_empty() {
            return Err(ConfigError::NoRemotes);
        }
        if !(1..=CHANNELS_MAX).contains(&self.channels_per_store) {
            return Err(ConfigError::Channels { channels: self.channels_per_store, max: CHANNELS_MAX });
        }
        self.remotes.iter().map(|remote| self.endpoint(remote)).collect()
    }

    fn endpoint(&self, remote: &str) -> Result<Endpoint, ConfigError> {
        let bad = |source| ConfigError::Remote { remote: remote.to_owned(), source };
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let uri = if remote.contains("://") { remote.to_owned() } else { format!("{scheme}://{remote}") };
        let mut endpoint = Endpoint::from_shared(uri).map_err(bad)?;
        if endpoint.uri().port_u16().is_none() {
            return Err(ConfigError::Port { remote: remote.to_owned() });
        }
        if let Some(tls) = &self.tls {
            // tonic ignores its TLS settings for any other scheme.
            if endpoint.uri().scheme_str() != Some("https") {
                return Err(ConfigError::Plaintext { remote: remote.to_owned() });
            }
            endpoint = endpoint.tls_config(tls.clone()).map_err(bad)?;
        }
        // Use flow-control windows of several MiB. With the HTTP/2 default of 64 KiB, a large response needs
        // a round trip per 64 KiB and blocks the other responses on its connection.
        Ok(endpoint.initial_stream_window_size(2 << 20).initial_connection_window_size(8 << 20))
    }
}

/// Validates a keyspace name, which must be a DNS label.
pub(crate) fn check_keyspace(name: &str) -> Result<(), ConfigError> {
    let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let fits = (1..=63).contains(&name.len())
        && name.bytes().all(inner)
        && !name.starts_with('-')
        && !name.ends_with('-');
    if fits { Ok(()) } else { Err(ConfigError::Keyspace { name: name.to_owned() }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remotes_are_checked() {
        let endpoints = |remotes: &[&str]| Config::new(remotes.iter().copied()).endpoints();
        assert_eq!(endpoints(&["a:1", "http://b:2", "[::1]:3"]).unwrap().len(), 3);
        assert!(matches!(endpoints(&[]), Err(ConfigError::NoRemotes)));
        assert!(matches!(endpoints(&["a"]), Err(ConfigError::Port { .. })));
        assert!(matches!(endpoints(&["a:1", "a b:1"]), Err(ConfigError::Remote { .. })));
        let mut config = Config::new(["a:1"]);
        config.channels_per_store = 0;
        assert!(matches!(config.endpoints(), Err(ConfigError::Channels { channels: 0, .. })));
    }

    #[test]
    fn no_remote_is_plaintext_if_tls_is_set() {
        let endpoints =
            |remote| Config { tls: Some(ClientTlsConfig::new()), ..Config::new([remote]) }.endpoints();
        assert_eq!(endpoints("a:1").unwrap()[0].uri().scheme_str(), Some("https"));
        assert!(matches!(endpoints("http://a:1"), Err(ConfigError::Plaintext { .. })));
    }

    #[test]
    fn keyspaces_are_labels() {
        for good in ["a", "tenant-7", &"x".repeat(63)] {
            assert!(check_keyspace(good).is_ok(), "{good}");
        }
        for bad in ["", "-a", "a-", "A", "a.b", "a_b", "\u{e9}", &"x".repeat(64)] {
            assert!(check_keyspace(bad).is_err(), "{bad}");
        }
    }
}
