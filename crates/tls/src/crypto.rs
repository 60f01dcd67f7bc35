//! Selects the cryptographic library: ring, or AWS-LC with the feature `aws-lc-rs`.

use std::sync::Arc;

use rustls::NamedGroup;
use rustls::crypto::CryptoProvider;
#[cfg(feature = "aws-lc-rs")]
use rustls::crypto::aws_lc_rs as library;
#[cfg(not(feature = "aws-lc-rs"))]
use rustls::crypto::ring as library;

/// The advice for a key or a signature that the library cannot verify.
pub(crate) const SUPPORTED: &str = if cfg!(feature = "aws-lc-rs") {
    "use RSA with 2048 to 8192 bits, Ed25519, or ECDSA on P-256, P-384 or P-521 (SHA-1 is not supported)"
} else {
    "use RSA with 2048 to 8192 bits, Ed25519, or ECDSA on P-256 or P-384 with SHA-256 or SHA-384 \
     (P-521, ECDSA with SHA-512, and SHA-1 are not supported; a build with the feature aws-lc-rs has the first two)"
};

/// Returns the algorithms of all TLS connections.
#[doc(hidden)]
#[must_use]
#[cfg_attr(
    not(feature = "aws-lc-rs"),
    expect(deprecated, reason = "ring lacks ML-KEM, which the feature adds")
)]
pub fn provider() -> Arc<CryptoProvider> {
    let mut provider = library::default_provider();
    // A dialer sends a key share for its first group, and P-384 is by far the slowest.
    provider.kx_groups.sort_by_key(|group| group.name() == NamedGroup::secp384r1);
    Arc::new(provider)
}

/// Names the library, and its FIPS mode if that is in effect.
#[doc(hidden)]
#[must_use]
pub fn crypto_library() -> &'static str {
    match (cfg!(feature = "aws-lc-rs"), provider().fips()) {
        (false, _) => "ring",
        (true, false) => "aws-lc-rs",
        (true, true) => "aws-lc-rs in FIPS mode",
    }
}
