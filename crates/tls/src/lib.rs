//! TLS for Pontoon's listeners and dialers, with certificates that can be replaced while the process runs.
//!
//! Renewing a certificate needs no restart: write the new files, and every later connection uses them ([`watch`]). Existing
//! connections stay open until their client certificate expires. An unusable file changes nothing, and is logged once.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use pontoon_tls::{Certificate, ClientTls, ServerTls};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let certificate = Certificate { chain: "store.pem".into(), key: "store.key".into() };
//! // A listener that accepts only clients with a certificate from this CA.
//! let server = ServerTls::load(certificate.clone(), Some("ca.pem".into()))?;
//! // A dialer that trusts only servers with a certificate from this CA, and presents its own.
//! let client = ClientTls::load("ca.pem".into(), Some(certificate))?;
//! tokio::spawn(pontoon_tls::watch(vec![server.reloader(), client.reloader()], Duration::from_secs(5)));
//!
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:2379").await?;
//! let connections = pontoon_tls::accept(listener, Some(server));
//! # let _ = connections;
//! # Ok(())
//! # }
//! ```
//!
//! Listeners also guard against unused connections: [`ConnectionLimit`] limits their number, a client has ten seconds to send its
//! preface or first request header, and TCP keep-alive detects dead clients.
//!
//! TLS 1.2 and 1.3 come from rustls with ring, and a [`TlsPolicy`] restricts them. HTTP/2 is advertised (ALPN `h2`), which gRPC clients require.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod accept;
mod certificate;
mod channel;
mod coalesce;
mod connect;
mod connection_info;
mod connection_limit;
mod connection_state;
mod crypto;
mod eviction;
mod files;
mod first_bytes;
mod handshake;
pub mod issue;
mod key_exchange;
mod observed;
mod policy;
mod preface;
mod reload;
mod reloader;
mod revocation;
mod self_check;
mod server_stream;
mod summary;
#[cfg(feature = "testing")]
pub mod testing;
mod token_certificate;
mod trust;
mod verify;

/// Items for Pontoon's own crates. They are not offered to users, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::connect::loopback_addresses;
    pub use crate::observed::{Handshake, TlsFailure, observed_handshake};
    pub use crate::policy::policy_summary;
    pub use crate::reload::{ListedHosts, reload_error, with_plaintext};
    pub use crate::token_certificate::TokenKey;
}

pub use accept::{ClientStream, accept, accept_local, accept_until, accept_within};
pub use certificate::PeerCertificate;
pub use channel::{channel, channel_over, channel_with, lazy_channel, lazy_channel_with, local_channel};
pub use coalesce::{Coalesced, Flusher, coalesce_writes};
pub use connect::{ClientTls, ConnectError, HANDSHAKE_MAX, Stream, connector, dial, local_connector};
pub use connection_info::ConnectionInfo;
pub use connection_limit::ConnectionLimit;
pub use connection_state::{ConnectionId, ConnectionState};
pub use crypto::{crypto_library, provider};
pub use eviction::EvictionHandle;
pub use files::{Certificate, TlsError};
pub use policy::{PolicyError, TlsPolicy, TlsVersion};
#[doc(hidden)]
pub use reload::AuthorityKeys;
pub use reload::ServerTls;
pub use reloader::{Reloader, watch};
pub use summary::{Sha256, Summary};
pub use trust::{Accepted, BoundCredential, KeyspaceTrust, RefusedHandshake};
