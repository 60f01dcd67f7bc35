//! Verifies certificates against a set of CAs, with rustls's verifiers and two additions that etcd's users rely on:
//!
//! - A certificate that is itself in the CA file is accepted, also if it is a CA. `openssl req -x509` makes such certificates.
//! - An X.509 v1 client certificate is accepted if a CA of the file has signed it directly. `openssl x509 -req` makes those
//!   unless it is given extensions. A v1 certificate is never accepted as an intermediate or for a server.

use std::fmt;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    RootCertStore, SignatureScheme,
};
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo, X509Certificate, X509Version};

use crate::crypto::{SUPPORTED, provider};

/// The advice for an X.509 v1 certificate in a place that needs v3.
pub(crate) const NEEDS_V3: &str =
    "reissue it as X.509 v3, for example with `openssl x509 -req -extfile FILE`";

/// A rejection with its cause and fix. rustls prints such errors with `Debug`.
#[derive(thiserror::Error)]
#[error("{0}")]
struct Rejection(String);

impl fmt::Debug for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn rejected(reason: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(Rejection(reason)))).into()
}

/// Describes a failed handshake or verification for a log or an error message.
pub(crate) fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(inner))) if inner.is::<Rejection>() => {
            inner.to_string()
        }
        Error::NoCertificatesPresented => format!(
            "{error}; give the client a certificate; if it has one, it withholds it because of its issuer or its key: {SUPPORTED}"
        ),
        // Go's clients send this alert if they cannot sign with any algorithm that the listener offers.
        Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            format!("{error}; the key of the client's certificate is probably not supported: {SUPPORTED}")
        }
        Error::PeerIncompatible(_) => {
            format!("{error}; the client needs a TLS version and a cipher suite that this listener allows")
        }
        _ => error.to_string(),
    }
}

/// The side of a connection on which a certificate is presented.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Usage {
    Client,
    Server,
}

impl Usage {
    /// Returns whether the certificate's extended key usage, if it has one, includes this usage.
    pub(crate) fn is_allowed_by(self, certificate: &X509Certificate<'_>) -> bool {
        certificate.extended_key_usage().is_ok_and(|usages| {
            usages.is_none_or(|usages| match self {
                Self::Client => usages.value.client_auth,
                Self::Server => usages.value.server_auth,
            })
        })
    }
}

pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der)
        .ok()
        .filter(|(rest, _)| rest.is_empty())
        .map(|(_, certificate)| certificate)
}

/// Parses a certificate if it is X.509 v1.
pub(crate) fn parse_v1(der: &[u8]) -> Option<X509Certificate<'_>> {
    // rustls parses only v3, and is much faster than `parse`.
    ParsedCertificate::try_from(&CertificateDer::from(der)).err()?;
    parse(der).filter(|it| it.version() == X509Version::V1 && it.extensions().is_empty())
}

pub(crate) fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), Error> {
    let (validity, now) = (certificate.validity(), i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    if now < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet.into())
    } else if now > validity.not_after.timestamp() {
        Err(CertificateError::Expired.into())
    } else {
        Ok(())
    }
}

/// Returns the contents of the element at `index` of a DER sequence.
fn element(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).ok()?.0;
    }
    Some(Any::from_der(rest).ok()?.1.data)
}

fn is_for_key(algorithm: &dyn SignatureVerificationAlgorithm, key: &SubjectPublicKeyInfo<'_>) -> bool {
    element(key.raw, 0) == Some(algorithm.public_key_alg_id().as_ref())
}

/// Returns whether signatures by this key can be verified.
pub(crate) fn is_supported_key(key: &SubjectPublicKeyInfo<'_>) -> bool {
    provider().signature_verification_algorithms.all.iter().any(|algorithm| is_for_key(*algorithm, key))
}

fn unsupported() -> Error {
    rejected(format!("a certificate of the chain has an unsupported key or signature; {SUPPORTED}"))
}

/// Verifies a signature with the one of `algorithms` that fits the key.
fn verify_signature<'a>(
    mut algorithms: impl Iterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> Result<(), Error> {
    let algorithm = algorithms.find(|algorithm| is_for_key(**algorithm, key)).ok_or_else(unsupported)?;
    let verified = algorithm.verify_signature(&key.subject_public_key.data, message, signature);
    verified.map_err(|_| CertificateError::BadSignature.into())
}

/// The CAs of one file or one keyspace, as a verifier of clients and of servers.
#[derive(Debug)]
pub(crate) struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    pub(crate) roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
}

impl Authorities {
    /// Fails with the reason if a certificate cannot be a CA, or there is none.
    pub(crate) fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone()).map_err(|error| error.to_string())?;
        }
        let (roots, provider) = (Arc::new(roots), provider());
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let servers = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        Ok(Self {
            certificates,
            roots,
            algorithms: provider.signature_verification_algorithms,
            clients: clients.build().map_err(|error| error.to_string())?,
            servers: servers.build().map_err(|error| error.to_string())?,
        })
    }

    pub(crate) fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Verifies a server's chain, but not its name.
    pub(crate) fn verify_server_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let verified = ParsedCertificate::try_from(leaf).and_then(|parsed| {
            let (roots, all) = (&self.roots, self.algorithms.all);
            rustls::client::verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)
        });
        verified.or_else(|error| self.reconsider(leaf, Usage::Server, now, error))
    }

    /// Applies this module's additions to a certificate that rustls has rejected with `error`.
    fn reconsider(
        &self,
        der: &CertificateDer<'_>,
        usage: Usage,
        now: UnixTime,
        error: Error,
    ) -> Result<(), Error> {
        let is_in_file = self.certificates.iter().any(|trusted| trusted.as_ref() == der.as_ref());
        // The common case: a well-formed v3 certificate that only a keyspace trusts.
        if !is_in_file && matches!(error, Error::InvalidCertificate(CertificateError::UnknownIssuer)) {
            return Err(error);
        }
        let Some(leaf) = parse(der) else { return Err(error) };
        let is_v1 = parse_v1(der).is_some();
        if is_v1 && matches!(usage, Usage::Server) {
            return Err(rejected(format!(
                "the certificate is X.509 v1, which cannot name a host; {NEEDS_V3}"
            )));
        }
        if is_in_file {
            if !usage.is_allowed_by(&leaf) {
                return Err(CertificateError::InvalidPurpose.into());
            }
            return check_validity(&leaf, now);
        }
        if is_v1 {
            return check_validity(&leaf, now).and_then(|()| self.verify_v1(der, &leaf));
        }
        match error {
            Error::InvalidCertificate(
                CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ) => Err(unsupported()),
            Error::InvalidCertificate(CertificateError::Other(_)) if leaf.is_ca() => Err(rejected(
                "the certificate is a CA that is not in the CA file; add it there, or reissue it with basicConstraints CA:FALSE"
                    .to_owned(),
            )),
            error => Err(error),
        }
    }

    /// Checks that one of the CAs has signed an X.509 v1 certificate. CAs with name constraints are skipped, because the
    /// constraints are not evaluated here.
    fn verify_v1(&self, der: &[u8], leaf: &X509Certificate<'_>) -> Result<(), Error> {
        let is_issuer = |ca: &X509Certificate<'_>| {
            ca.subject().as_raw() == leaf.issuer().as_raw() && matches!(ca.name_constraints(), Ok(None))
        };
        let is_used = |algorithm: &&&'static dyn SignatureVerificationAlgorithm| {
            element(der, 1) == Some(algorithm.signature_alg_id().as_ref())
        };
        let mut result = Err(rejected(format!(
            "the certificate is X.509 v1, and no trusted CA without name constraints has signed it directly; trust its issuer, or \
             {NEEDS_V3}"
        )));
        for ca in self.certificates.iter().filter_map(|ca| parse(ca)).filter(is_issuer) {
            let (message, signature) = (leaf.tbs_certificate.as_ref(), &leaf.signature_value.data);
            result = verify_signature(
                self.algorithms.all.iter().filter(is_used),
                ca.public_key(),
                message,
                signature,
            );
            if result.is_ok() {
                break;
            }
        }
        result
    }
}

impl ClientCertVerifier for Authorities {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.clients.verify_client_cert(leaf, intermediates, now).or_else(|error| {
            self.reconsider(leaf, Usage::Client, now, error).map(|()| ClientCertVerified::assertion())
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(v1) = parse_v1(certificate) else {
            return self.clients.verify_tls12_signature(message, certificate, signed);
        };
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        verify_signature(of_scheme.flat_map(|(_, all)| *all), v1.public_key(), message, signed.signature())
            .map(|()| HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match parse_v1(certificate) {
            Some(v1) => verify_tls13_signature_with_raw_key(
                message,
                &v1.public_key().raw.into(),
                signed,
                &self.algorithms,
            ),
            None => self.clients.verify_tls13_signature(message, certificate, signed),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Authorities {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_server_chain(leaf, intermediates, now)?;
        rustls::client::verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.servers.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.servers.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
