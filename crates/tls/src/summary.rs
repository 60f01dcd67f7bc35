//! The fields by which a keyspace identifies a client certificate or a CA.

use std::collections::BTreeSet;
use std::net::IpAddr;

use pem::{EncodeConfig, LineEnding, Pem};
use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::certificate::PeerCertificate;

/// A SHA-256 digest.
pub type Sha256 = [u8; 32];

/// The identifying fields of a certificate. Reading them verifies nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// The digest of the public key, by which a certificate is revoked. A digest of the whole certificate
    /// could be evaded: the holder can derive a second valid ECDSA signature from the first, which changes
    /// that digest.
    pub key: Sha256,
    /// The subject's last common name; empty if there is none.
    pub common_name: String,
    /// The start of the certificate's validity period, in milliseconds since 1970.
    pub begins_ms: u64,
    /// The end of the certificate's validity period, in milliseconds since 1970.
    pub ends_ms: u64,
    /// The certificate may sign others.
    pub is_ca: bool,
    /// Whether the certificate is self-issued: its issuer name equals its subject name.
    pub is_root: bool,
    /// The keyspaces to which the certificate's alternative names restrict it.
    pub keyspaces: BTreeSet<String>,
    /// The host names and IP addresses among the alternative names, in their order.
    pub hosts: Vec<String>,
    /// Digests of the subject name, with and without its key identifier. They equal the `issuer_digests` of
    /// the certificates that this one has signed.
    pub subject_digests: Vec<Sha256>,
    /// Digests of the issuer name, with and without its key identifier. The identifier is needed because many
    /// tenants give their CAs the same name.
    pub issuer_digests: Vec<Sha256>,
}

fn sha256(bytes: &[u8]) -> Sha256 {
    let mut sum = [0; 32];
    sum.copy_from_slice(digest(&SHA256, bytes).as_ref());
    sum
}

/// Hashes a subject or issuer name, with and without its key identifier. The prefix `name` keeps these
/// digests distinct from those of public keys.
fn name_digests(name: &[u8], key_identifier: Option<&[u8]>) -> Vec<Sha256> {
    let suffixes = key_identifier.into_iter().chain([&[][..]]);
    suffixes.map(|suffix| sha256(&[b"name", name, suffix].concat())).collect()
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    }
}

impl Summary {
    /// Reads a certificate in DER; `None` if it is malformed.
    #[must_use]
    pub fn read(der: &[u8]) -> Option<Self> {
        X509Certificate::from_der(der).ok().map(|(_, certificate)| Self::of(&certificate))
    }

    pub(crate) fn of(certificate: &X509Certificate<'_>) -> Self {
        let (mut subject_key, mut issuer_key, mut hosts) = (None, None, Vec::new());
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => subject_key = Some(id.0),
                ParsedExtension::AuthorityKeyIdentifier(id) => {
                    issuer_key = id.key_identifier.as_ref().map(|id| id.0);
                }
                ParsedExtension::SubjectAlternativeName(names) => {
                    hosts.extend(names.general_names.iter().filter_map(host));
                }
                _ => {}
            }
        }
        let PeerCertificate { common_name, keyspaces } = PeerCertificate::of(certificate);
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
        let (subject, issuer) = (certificate.subject().as_raw(), certificate.issuer().as_raw());
        Self {
            key: sha256(certificate.public_key().raw),
            common_name: common_name.as_deref().unwrap_or_default().to_owned(),
            begins_ms: ms(certificate.validity().not_before.timestamp()),
            ends_ms: ms(certificate.validity().not_after.timestamp()),
            is_ca: certificate.is_ca(),
            is_root: subject == issuer,
            keyspaces,
            hosts,
            subject_digests: name_digests(subject, subject_key),
            issuer_digests: name_digests(issuer, issuer_key),
        }
    }

    /// Reads the certificates of a PEM text, each with its DER; `None` if one is malformed or there is none.
    #[must_use]
    pub fn read_pem(pem: &[u8]) -> Option<Vec<(Self, Vec<u8>)>> {
        let read = |der: CertificateDer<'_>| Some((Self::read(&der)?, der.to_vec()));
        let pem = pontoon_platform::text::decode(pem).ok()?;
        let all: Option<Vec<_>> =
            CertificateDer::pem_slice_iter(pem.as_bytes()).map(|der| read(der.ok()?)).collect();
        all.filter(|all| !all.is_empty())
    }

    /// Returns the certificates of a PEM text without anything else, because a CA's file may also hold its private key. Returns `None`
    /// if one is malformed or there is none.
    #[must_use]
    pub fn only_certificates(pem: &[u8]) -> Option<String> {
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        let encode = |(_, der): (Self, Vec<u8>)| pem::encode_config(&Pem::new("CERTIFICATE", der), config);
        Some(Self::read_pem(pem)?.into_iter().map(encode).collect())
    }
}
