//! Makes a listener follow the client's order of elliptic curves.
//!
//! rustls chooses P-384 whenever both sides have it. Go's clients offer it, but send a key share for X25519. Each of their
//! handshakes would then take another round trip, and several times the CPU time. rustls has no setting for that order, so a
//! listener has a second configuration without P-384.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{ConfigBuilder, NamedGroup, ServerConfig, WantsVerifier};

use crate::crypto::provider;
use crate::policy::TlsPolicy;

/// The curve that a client lists first, among those that the listener has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstCurve {
    P384,
    Other,
}

impl FirstCurve {
    /// Skips the groups with ML-KEM. Both configurations prefer them, but TLS 1.2 needs a curve.
    pub(crate) fn of(offered: &[NamedGroup]) -> Self {
        let provider = provider();
        let is_supported = |name| provider.kx_groups.iter().any(|group| group.name() == name);
        match offered.iter().find(|&&name| !name.post_quantum_secure() && is_supported(name)) {
            Some(NamedGroup::secp384r1) => Self::P384,
            _ => Self::Other,
        }
    }
}

/// The configurations of a listener, which differ only in their groups.
#[derive(Debug)]
pub(crate) struct ServerConfigs {
    with_p384: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

fn without_p384(provider: Arc<CryptoProvider>) -> Arc<CryptoProvider> {
    let mut provider = Arc::unwrap_or_clone(provider);
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

impl ServerConfigs {
    /// `finish` adds the certificates to each configuration.
    pub(crate) fn new(
        policy: &TlsPolicy,
        finish: impl Fn(ConfigBuilder<ServerConfig, WantsVerifier>) -> ServerConfig,
    ) -> Self {
        let build = |with_provider| Arc::new(finish(policy.builder(with_provider)));
        Self {
            with_p384: build(ServerConfig::builder_with_provider),
            without_p384: build(|provider| ServerConfig::builder_with_provider(without_p384(provider))),
        }
    }

    pub(crate) fn for_client(&self, curve: FirstCurve) -> Arc<ServerConfig> {
        Arc::clone(match curve {
            FirstCurve::P384 => &self.with_p384,
            FirstCurve::Other => &self.without_p384,
        })
    }
}
