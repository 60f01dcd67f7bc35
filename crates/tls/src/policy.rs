//! Restrictions of the TLS versions and cipher suites, with the meaning of etcd's flags.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CipherSuite, ConfigBuilder, ConfigSide, SignatureAlgorithm, SupportedCipherSuite, WantsVerifier,
    WantsVersions,
};

use crate::crypto::provider;

/// The suites of Go's TLS library that rustls lacks, because they have no forward secrecy or no AEAD cipher.
const LEGACY_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

const CHACHA20_SUITES: [&str; 3] = [
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// A version of TLS. It is written `TLS1.2` or `TLS1.3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TlsVersion {
    /// TLS 1.2.
    V1_2,
    /// TLS 1.3.
    V1_3,
}

impl FromStr for TlsVersion {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        match text.trim().to_ascii_lowercase().trim_start_matches("tls").trim_start_matches([' ', 'v']) {
            "1.2" => Ok(Self::V1_2),
            "1.3" => Ok(Self::V1_3),
            _ => Err(PolicyError("give TLS1.2 or TLS1.3; earlier versions are not supported".to_owned())),
        }
    }
}

impl fmt::Display for TlsVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V1_2 => "TLS1.2",
            Self::V1_3 => "TLS1.3",
        })
    }
}

/// A [`TlsPolicy`] is invalid. The message names the cause and the fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PolicyError(String);

/// The TLS versions and cipher suites that a listener or a dialer allows. The default allows all that are supported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsPolicy {
    excluded: Vec<CipherSuite>,
    skipped: Vec<String>,
    pub(crate) ignores_parent_cas: bool,
}

fn version_of(suite: &SupportedCipherSuite) -> TlsVersion {
    if suite.tls13().is_some() { TlsVersion::V1_3 } else { TlsVersion::V1_2 }
}

/// Returns a suite's name in the IANA registry.
fn name_of(suite: &SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
}

/// Describes the versions and suites that a policy allows, such as `TLS1.3 with 3 suites`.
#[must_use]
pub fn policy_summary(policy: &TlsPolicy) -> String {
    let suites = policy.provider().cipher_suites;
    let part = |version| {
        let count = suites.iter().filter(|suite| version_of(suite) == version).count();
        (count > 0).then(|| format!("{version} with {count} suites"))
    };
    [TlsVersion::V1_2, TlsVersion::V1_3].into_iter().filter_map(part).collect::<Vec<_>>().join(" and ")
}

impl TlsPolicy {
    /// Allows `versions`, and the suites with these IANA names; all suites if there are none. As in etcd, a list that names no
    /// suite of TLS 1.3 does not restrict that version.
    ///
    /// # Errors
    /// A name is unknown, or the list and the versions contradict each other.
    pub fn new(versions: RangeInclusive<TlsVersion>, names: &[String]) -> Result<Self, PolicyError> {
        let (supported, (min, max)) = (provider().cipher_suites.clone(), (versions.start(), versions.end()));
        if versions.is_empty() {
            return Err(PolicyError(format!(
                "the minimum version {min} is above the maximum {max}; change one of them"
            )));
        }
        let offered = || supported.iter().filter(|suite| versions.contains(&version_of(suite)));
        let choices = || offered().map(name_of).collect::<Vec<_>>().join(", ");
        let (mut listed, mut skipped) = (Vec::new(), Vec::new());
        for name in names.iter().map(|name| name.trim().to_ascii_uppercase()).filter(|name| !name.is_empty())
        {
            // Go also has the names of the ChaCha20 suites without their hash function.
            let full = if name.ends_with("POLY1305") { format!("{name}_SHA256") } else { name.clone() };
            match supported.iter().find(|suite| name_of(suite) == full) {
                Some(suite) => listed.push(suite),
                // FIPS mode has no ChaCha20.
                None if LEGACY_SUITES.contains(&&name[..]) || CHACHA20_SUITES.contains(&&full[..]) => {
                    skipped.push(name);
                }
                None => {
                    return Err(PolicyError(format!(
                        "{name} is not a cipher suite; choose from {}",
                        choices()
                    )));
                }
            }
        }
        let has_list = !(listed.is_empty() && skipped.is_empty());
        if has_list && !offered().any(|suite| listed.contains(&suite)) {
            return Err(PolicyError(format!(
                "no listed cipher suite is supported with {min} to {max}; choose from {}",
                choices()
            )));
        }
        let is_restricted = |version| match version {
            TlsVersion::V1_2 => has_list,
            TlsVersion::V1_3 => listed.iter().any(|suite| version_of(suite) == version),
        };
        let is_excluded = |suite: &&SupportedCipherSuite| {
            !versions.contains(&version_of(suite))
                || (is_restricted(version_of(suite)) && !listed.contains(suite))
        };
        Ok(Self {
            excluded: supported.iter().filter(is_excluded).map(SupportedCipherSuite::suite).collect(),
            skipped,
            ignores_parent_cas: false,
        })
    }

    /// Sets whether a CA is ignored if it has issued another CA of the same file. A file with the chain of an intermediate CA
    /// then admits the certificates of that CA, and not those of the root's other intermediates.
    #[must_use]
    pub fn ignoring_parent_cas(self, ignores_parent_cas: bool) -> Self {
        Self { ignores_parent_cas, ..self }
    }

    /// Returns the listed suites that are never offered, because they have no forward secrecy or no AEAD cipher, or FIPS
    /// mode excludes them.
    #[must_use]
    pub fn skipped(&self) -> &[String] {
        &self.skipped
    }

    fn provider(&self) -> CryptoProvider {
        let mut provider = Arc::unwrap_or_clone(provider());
        provider.cipher_suites.retain(|suite| !self.excluded.contains(&suite.suite()));
        provider
    }

    /// Returns whether a listener with a key of this kind can complete any handshake.
    pub(crate) fn allows_key(&self, algorithm: SignatureAlgorithm) -> bool {
        self.provider().cipher_suites.iter().any(|suite| suite.usable_for_signature_algorithm(algorithm))
    }

    /// Starts a configuration with the `builder_with_provider` of a listener or a dialer.
    pub(crate) fn builder<Side: ConfigSide>(
        &self,
        with_provider: fn(Arc<CryptoProvider>) -> ConfigBuilder<Side, WantsVersions>,
    ) -> ConfigBuilder<Side, WantsVerifier> {
        let provider = self.provider();
        let mut versions = vec![&TLS13, &TLS12];
        versions.retain(|version| provider.cipher_suites.iter().any(|suite| suite.version() == *version));
        with_provider(Arc::new(provider)).with_protocol_versions(&versions).expect("a policy leaves a suite")
    }
}

#[cfg(test)]
mod tests {
    use super::TlsVersion::{V1_2, V1_3};
    use super::*;

    const ECDSA: &str = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    const ALL_OF_1_3: &str = "TLS_AES_256_GCM_SHA384,TLS_AES_128_GCM_SHA256,TLS_CHACHA20_POLY1305_SHA256";

    fn offered(versions: RangeInclusive<TlsVersion>, names: &str) -> Result<String, String> {
        let names: Vec<_> = names.split(',').map(str::to_owned).collect();
        let policy = TlsPolicy::new(versions, &names).map_err(|error| error.to_string())?;
        Ok(policy.provider().cipher_suites.iter().map(name_of).collect::<Vec<_>>().join(","))
    }

    #[test]
    fn a_list_restricts_tls_1_3_only_if_it_names_one_of_its_suites() {
        assert_eq!(offered(V1_3..=V1_3, ""), Ok(ALL_OF_1_3.to_owned()));
        assert_eq!(offered(V1_2..=V1_3, ECDSA), Ok(format!("{ALL_OF_1_3},{ECDSA}")));
        assert_eq!(offered(V1_2..=V1_3, " tls_aes_128_gcm_sha256"), Ok("TLS_AES_128_GCM_SHA256".to_owned()));
        assert_eq!(
            offered(V1_2..=V1_2, "TLS_RSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"),
            Ok("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256".to_owned())
        );
    }

    #[test]
    fn a_policy_that_cannot_take_effect_is_rejected() {
        for (versions, names, hint) in [
            (V1_3..=V1_2, "", "above the maximum"),
            (V1_2..=V1_3, "AES256", "AES256 is not a cipher suite; choose from TLS_AES"),
            (V1_3..=V1_3, ECDSA, "no listed cipher suite"),
            (V1_2..=V1_3, "TLS_RSA_WITH_AES_128_CBC_SHA", "no listed cipher suite"),
        ] {
            let error = offered(versions, names).expect_err(hint);
            assert!(error.contains(hint), "{error}");
        }
        assert!("TLS1.1".parse::<TlsVersion>().is_err());
        assert_eq!(["TLS1.2", "tlsv1.3", "1.3"].map(|text| text.parse().ok()), [V1_2, V1_3, V1_3].map(Some));
    }
}
