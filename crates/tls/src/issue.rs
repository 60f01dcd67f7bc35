//! A minimal CA: issues the certificates of a cluster and of its tenants. Keys are ECDSA P-256.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};

use crate::certificate::KEYSPACE_URI;

/// A certificate is valid from this long before its creation, for machines whose clocks are behind.
pub const BACKDATE: Duration = Duration::from_secs(3600);
/// The lifetime of a CA's certificate, and the longest lifetime of any other.
pub const LIFETIME_MAX: Duration = Duration::from_secs(3650 * 86_400);

/// A key or a certificate cannot be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot issue a certificate: {0}")]
pub struct IssueError(String);

pub(crate) fn failed(error: impl std::fmt::Display) -> IssueError {
    IssueError(error.to_string())
}

/// Generates a P-256 key. rcgen's default is P-384, with which a handshake takes several times the CPU time.
pub(crate) fn new_key() -> Result<KeyPair, IssueError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

/// A certificate and its private key, in PEM.
pub struct Issued {
    /// The issued certificate, in PEM.
    pub certificate: String,
    /// The private key (PKCS #8), not encrypted.
    pub key: String,
}

impl std::fmt::Debug for Issued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// A certificate authority with its private key, which signs certificates.
#[derive(Debug)]
pub struct Ca(Issuer<'static, KeyPair>);

pub(crate) fn params(
    name: &str,
    hosts: &[String],
    lifetime: Duration,
) -> Result<CertificateParams, IssueError> {
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name.push(DnType::CommonName, name);
    let now =
        rcgen::date_time_ymd(1970, 1, 1) + SystemTime::now().duration_since(UNIX_EPOCH).map_err(failed)?;
    (params.not_before, params.not_after) = (now - BACKDATE, now + lifetime.min(LIFETIME_MAX));
    Ok(params)
}

fn ca_params(name: &str) -> Result<CertificateParams, IssueError> {
    let mut params = params(name, &[], LIFETIME_MAX)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Issues a self-signed client certificate for a keyspace. No CA vouches for it, so the keyspace must pin its
/// public key ([`crate::KeyspaceTrust`]).
///
/// # Errors
/// The keyspace's name is not ASCII, or the system has no random numbers.
pub fn pinned(name: &str, keyspace: &str, lifetime: Duration) -> Result<Issued, IssueError> {
    pinned_by_all(name, &[keyspace], lifetime)
}

/// Like [`pinned`], for a certificate that several keyspaces pin.
///
/// # Errors
/// As for [`pinned`].
pub fn pinned_by_all(name: &str, keyspaces: &[&str], lifetime: Duration) -> Result<Issued, IssueError> {
    let mut params = params(name, &[], lifetime)?;
    for keyspace in keyspaces {
        params
            .subject_alt_names
            .push(SanType::URI(format!("{KEYSPACE_URI}{keyspace}").try_into().map_err(failed)?));
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let key = new_key()?;
    let certificate = params.self_signed(&key).map_err(failed)?;
    Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
}

impl Ca {
    /// Creates the key and the self-signed certificate of a CA with this common name.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn create(name: &str) -> Result<Issued, IssueError> {
        let key = new_key()?;
        let certificate = ca_params(name)?.self_signed(&key).map_err(failed)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Opens a CA that [`Ca::create`] made under this name.
    ///
    /// # Errors
    /// The key cannot be read.
    pub fn open(name: &str, key: &str) -> Result<Self, IssueError> {
        Ok(Self(Issuer::new(ca_params(name)?, KeyPair::from_pem(key).map_err(failed)?)))
    }

    /// Issues a client certificate. With `hosts`, which are DNS names or IP addresses, it is also a server certificate for those.
    ///
    /// # Errors
    /// A host is not ASCII, or the system has no random numbers.
    pub fn issue(&self, name: &str, hosts: &[String], lifetime: Duration) -> Result<Issued, IssueError> {
        let mut params = params(name, hosts, lifetime)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.0).map_err(failed)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_on_p256() {
        let ca = Ca::create("ca").expect("a CA");
        let signed = Ca::open("ca", &ca.key).expect("its key").issue("store", &[], LIFETIME_MAX);
        for issued in [Ok(ca), signed, pinned("tenant", "a", LIFETIME_MAX)] {
            let key = KeyPair::from_pem(&issued.expect("a certificate").key).expect("a key");
            assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
        }
    }
}
