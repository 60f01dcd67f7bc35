//! Verifies client certificates against the listener's CAs, and then against the certificates and CAs that
//! individual keyspaces trust.
//!
//! A keyspace accepts a client certificate in one of two ways: it pins the certificate's public key, common
//! name and expiry, or it trusts the CA that signed it. Either way the certificate is restricted (*bound*) to
//! that keyspace, whatever names it contains.

use std::cell::RefCell;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use tokio::sync::watch;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::certificate::PeerCertificate;
use crate::first_bytes::FirstBytes;
use crate::summary::{Sha256, Summary};
use crate::token_certificate::has_token;
use crate::verify::Authorities;

/// Limits on the work that an unauthenticated client can cause in one TLS handshake: the number of its
/// intermediate certificates that are considered (`INTERMEDIATES_MAX`), and the number of CAs that are tried
/// (`CANDIDATES_MAX`).
const INTERMEDIATES_MAX: usize = 3;
const CANDIDATES_MAX: usize = 8;

/// A client certificate or a CA that one or more keyspaces trust.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Accepted {
    /// The digest of the trusted certificate's public key.
    pub key: Sha256,
    /// The trusted certificate's common name.
    pub common_name: String,
    /// The trusted certificate's expiry, in milliseconds since 1970.
    pub ends_ms: u64,
    /// The certificate of a CA, in DER; `None` for a client certificate.
    pub ca: Option<Vec<u8>>,
    /// The names of the keyspaces that trust this certificate or CA, the oldest first.
    pub keyspaces: Vec<String>,
}

/// Looks up the client certificates and CAs that individual keyspaces currently trust.
pub trait KeyspaceTrust: Debug + Send + Sync + 'static {
    /// Returns up to `max` trusted certificates and CAs whose public key digest, or one of whose
    /// [`Summary::subject_digests`], equals `digest`. Revoked ones are not returned.
    fn find(&self, digest: &Sha256, max: usize) -> Vec<Accepted>;

    /// Whether a public key is revoked.
    fn is_revoked(&self, key: &Sha256) -> bool;

    /// Returns a channel that is notified whenever a certificate or CA may have been revoked.
    fn changes(&self) -> watch::Receiver<()>;

    /// Reports a handshake that failed because of a certificate, or because the client does not speak TLS.
    fn refused(&self, _handshake: &RefusedHandshake) {}

    /// Returns the hash of the operator's token with this id, if that is valid.
    #[doc(hidden)]
    fn token_sha256(&self, _id: u64) -> Option<Vec<u8>> {
        None
    }
}

/// A handshake that has failed.
#[derive(Debug)]
#[non_exhaustive]
pub struct RefusedHandshake {
    /// The host name that the client dialled (SNI).
    pub server_name: Option<String>,
    /// The client certificate that the listener refused; `None` if the client presented none. Anyone can present any certificate.
    pub certificate: Option<Summary>,
    /// Whether the client refused the listener's certificate.
    pub by_client: bool,
    /// Whether the client sent HTTP instead of TLS.
    pub is_plaintext: bool,
    /// Whether the cause is neither that nor a certificate, such as a TLS version.
    pub is_incompatible: bool,
    /// A description of the handshake for people: the name that was dialled, the versions or the first bytes, and the error.
    pub evidence: String,
    /// The client's address.
    pub remote: SocketAddr,
    /// Whether the client has proved that it has the private key of the certificate.
    pub has_key: bool,
    /// The keyspaces for which the certificate was valid until it expired.
    pub expired_for: Vec<String>,
}

/// A client certificate that the [`Verifier`] has refused.
pub(crate) struct RefusedCertificate {
    summary: Option<Summary>,
    error: Error,
    has_key: bool,
    expired_for: Vec<String>,
}

/// The client that a verified certificate identifies.
pub(crate) struct Identity {
    pub(crate) certificate: PeerCertificate,
    /// Present if the certificate is bound to keyspaces, and the listener can revoke it.
    pub(crate) credential: Option<BoundCredential>,
    /// The time since 1970 at which the certificate or its keyspace's CA expires. Clients may send further certificates that the
    /// verified chain does not use, so those do not count.
    pub(crate) expiry: Option<Duration>,
}

impl Identity {
    /// Reads a certificate without verifying it. Parsing is expensive, so a handshake does it once.
    pub(crate) fn read(leaf: &CertificateDer<'_>) -> (Self, Option<Summary>) {
        let parsed = X509Certificate::from_der(leaf).ok().map(|(_, parsed)| parsed);
        let certificate = parsed.as_ref().map_or_else(PeerCertificate::unreadable, PeerCertificate::of);
        let summary = parsed.as_ref().map(Summary::of);
        (
            Self { certificate, credential: None, expiry: summary.as_ref().map(|it| expiry(it.ends_ms)) },
            summary,
        )
    }
}

/// Returns the time since 1970 at which a certificate stops being valid. Its `notAfter` names the last valid second.
fn expiry(ends_ms: u64) -> Duration {
    Duration::from_millis(ends_ms.saturating_add(1000))
}

/// The [`Verifier`]'s decision on a client certificate.
pub(crate) type Verdict = Result<Identity, Box<RefusedCertificate>>;

tokio::task_local! {
    /// The verdict in this task's handshake. rustls returns only whether the certificate is valid.
    static VERDICT: RefCell<Option<Verdict>>;
}

/// Runs a handshake, and also returns its [`Verifier`]'s verdict. A resumed session has none.
pub(crate) async fn with_verdict<T>(handshake: impl Future<Output = T>) -> (T, Option<Verdict>) {
    VERDICT.scope(RefCell::new(None), async { (handshake.await, VERDICT.with(RefCell::take)) }).await
}

/// The facts about a client that a listener has before the handshake.
pub(crate) type Client = (SocketAddr, Option<String>, FirstBytes);

/// Reports a failed handshake to `trust`.
pub(crate) fn report(
    trust: &SharedTrust,
    error: &Error,
    (remote, server_name, first_bytes): Client,
    refused: Option<Box<RefusedCertificate>>,
) {
    let is_plaintext = matches!(first_bytes, FirstBytes::Http(_));
    let (by_client, is_incompatible) = match error {
        Error::NoCertificatesPresented | Error::InvalidCertificate(_) => (false, false),
        // A client sends `DecryptError` if it trusts another CA of the same name.
        Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::DecryptError,
        ) => (true, false),
        _ => (false, !is_plaintext),
    };
    let evidence = match (&first_bytes, &server_name) {
        (FirstBytes::Tls(_), Some(name)) => format!("it dialled {name}; {}; {error}", first_bytes.describe()),
        (FirstBytes::Tls(_), None) => {
            format!("it dialled an IP address; {}; {error}", first_bytes.describe())
        }
        _ => first_bytes.describe(),
    };
    let Some(trust) = trust.get() else { return };
    let (certificate, has_key, expired_for) =
        refused.map(|it| (it.summary, it.has_key, it.expired_for)).unwrap_or_default();
    let handshake = RefusedHandshake {
        server_name,
        certificate,
        by_client,
        is_plaintext,
        is_incompatible,
        evidence,
        remote,
        has_key,
        expired_for,
    };
    trust.refused(&handshake);
}

/// Fails the handshake if its certificate was refused, and records whether the client's signature is valid.
fn finish(signature: Result<HandshakeSignatureValid, Error>) -> Result<HandshakeSignatureValid, Error> {
    let refusal = VERDICT.try_with(|verdict| {
        let mut verdict = verdict.borrow_mut();
        let refused = verdict.as_mut()?.as_mut().err()?;
        refused.has_key = signature.is_ok();
        Some(refused.error.clone())
    });
    refusal.ok().flatten().map_or(signature, Err)
}

/// The verified client certificate of a connection, if it is restricted to certain keyspaces.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct BoundCredential {
    /// The digest of the certificate's public key.
    pub key: Sha256,
    /// The keyspace's pinned certificate or CA that accepted this certificate in the handshake; `None` if the
    /// listener's own CA signed it.
    pub accepted_by: Option<Accepted>,
}

pub(crate) type SharedTrust = Arc<OnceLock<Arc<dyn KeyspaceTrust>>>;

/// The client certificate verifier of one listener, which consults its own CAs and those that keyspaces
/// trust.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) listener: Arc<dyn ClientCertVerifier>,
    pub(crate) trust: SharedTrust,
}

impl Verifier {
    /// Describes a certificate chain that failed with `error`.
    pub(crate) fn refusal(
        &self,
        (leaf, intermediates): (&CertificateDer<'_>, &[CertificateDer<'_>]),
        error: Error,
        has_key: bool,
    ) -> Box<RefusedCertificate> {
        let summary = Summary::read(leaf);
        // The expiry is checked before the issuer's signature, so the error does not show that the certificate is genuine.
        let expired_for = summary.as_ref().and_then(|summary| {
            let end = UnixTime::since_unix_epoch(Duration::from_millis(summary.ends_ms));
            let identity = (end < UnixTime::now()).then(|| self.identify(leaf, intermediates, end))?.ok()?;
            let accepted_by = identity.credential?.accepted_by;
            Some(accepted_by.map_or_else(|| summary.keyspaces.iter().cloned().collect(), |it| it.keyspaces))
        });
        Box::new(RefusedCertificate { summary, error, has_key, expired_for: expired_for.unwrap_or_default() })
    }

    /// Verifies a client's certificate chain, and restricts it to the keyspaces that accept it.
    pub(crate) fn identify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Identity, Error> {
        let by_listener = self.listener.verify_client_cert(leaf, intermediates, now);
        let (mut identity, summary) = Identity::read(leaf);
        let Some((trust, summary)) = self.trust.get().zip(summary) else {
            return by_listener.map(|_| identity);
        };
        let accepted_by = match by_listener {
            Ok(_) if summary.keyspaces.is_empty() => return Ok(identity),
            _ if trust.is_revoked(&summary.key) => return Err(CertificateError::Revoked.into()),
            Ok(_) => None,
            // The holder has signed this certificate, so none of its names count.
            Err(_) if has_token(&summary, |id| trust.token_sha256(id)) => {
                return Ok(Identity {
                    certificate: PeerCertificate::default(),
                    credential: None,
                    expiry: None,
                });
            }
            Err(error) => Some(accepted_by(&**trust, (leaf, &summary), intermediates, now, error)?),
        };
        if let Some(accepted) = &accepted_by {
            // An empty set of keyspaces means "unrestricted", and would grant access to all of them.
            if accepted.keyspaces.is_empty() {
                return Err(CertificateError::UnknownIssuer.into());
            }
            identity.certificate.keyspaces = accepted.keyspaces.iter().cloned().collect();
            identity.expiry = Some(expiry(summary.ends_ms.min(accepted.ends_ms)));
        }
        Ok(Identity { credential: Some(BoundCredential { key: summary.key, accepted_by }), ..identity })
    }
}

impl BoundCredential {
    /// Returns whether the certificate is still accepted.
    pub(crate) fn holds(&self, trust: &dyn KeyspaceTrust) -> bool {
        let is_still_accepted = |then: &Accepted| {
            trust
                .find(&then.key, 1)
                .iter()
                .flat_map(|now| &now.keyspaces)
                .any(|name| then.keyspaces.contains(name))
        };
        !trust.is_revoked(&self.key) && self.accepted_by.as_ref().is_none_or(is_still_accepted)
    }
}

/// Finds a keyspace's pinned certificate or CA that accepts a chain, after the listener's own CAs have
/// rejected it with `error`.
fn accepted_by(
    trust: &dyn KeyspaceTrust,
    (leaf, summary): (&CertificateDer<'_>, &Summary),
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
    mut error: Error,
) -> Result<Accepted, Error> {
    let is_current = |entry: &Accepted| now.as_secs().saturating_mul(1000) <= entry.ends_ms;
    // The holder of a pinned key can self-sign any certificate for that key, so the common name and the
    // expiry must match the pinned ones too.
    let pins = |entry: &Accepted| {
        entry.ca.is_none() && entry.common_name == summary.common_name && entry.ends_ms == summary.ends_ms
    };
    if let Some(pinned) = trust.find(&summary.key, 1).into_iter().find(pins) {
        return if is_current(&pinned) { Ok(pinned) } else { Err(CertificateError::Expired.into()) };
    }
    let intermediates = &intermediates[..intermediates.len().min(INTERMEDIATES_MAX)];
    let chain = intermediates.iter().filter_map(|der| Summary::read(der));
    let digests = summary.issuer_digests.iter().copied().chain(chain.flat_map(|one| one.issuer_digests));
    let candidates = digests.flat_map(|digest| trust.find(&digest, CANDIDATES_MAX));
    for entry in candidates.take(CANDIDATES_MAX).filter(is_current) {
        let Some(verifier) = entry.ca.as_deref().and_then(verifier_of) else { continue };
        match verifier.verify_client_cert(leaf, intermediates, now) {
            Ok(_) => return Ok(entry),
            Err(refused) => error = refused,
        }
    }
    Err(error)
}

pub(crate) fn roots_of(ca: &[u8]) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(ca)).ok().map(|()| roots)
}

fn verifier_of(ca: &[u8]) -> Option<Arc<dyn ClientCertVerifier>> {
    Some(Arc::new(Authorities::new(vec![ca.to_vec().into()]).ok()?))
}

impl ClientCertVerifier for Verifier {
    /// Sends no list of accepted CAs. Go and Java clients withhold a certificate whose issuer is missing from
    /// a non-empty list, and a complete list would reveal all tenants.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        if self.trust.get().is_some() { &[] } else { self.listener.root_hint_subjects() }
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // The task has no verdict when a store checks its own certificate.
        let record = |verdict| VERDICT.try_with(|own| own.replace(Some(verdict))).is_ok();
        match self.identify(leaf, intermediates, now) {
            Ok(identity) => _ = record(Ok(identity)),
            // Defer the refusal to the client's signature, which follows and shows whether the client owns the certificate.
            Err(error) => {
                let refusal = || self.refusal((leaf, intermediates), error.clone(), false);
                if self.trust.get().is_none() || !record(Err(refusal())) {
                    return Err(error);
                }
            }
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        finish(self.listener.verify_tls12_signature(message, certificate, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        finish(self.listener.verify_tls13_signature(message, certificate, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.listener.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;
    use crate::issue::{Ca, Issued, pinned};

    const DAY: Duration = Duration::from_secs(86_400);

    /// A fake trust store. Each certificate belongs to a keyspace whose name is the certificate's index in
    /// the list.
    #[derive(Debug)]
    struct Listed(Vec<(Summary, Vec<u8>)>);

    impl KeyspaceTrust for Listed {
        fn find(&self, digest: &Sha256, max: usize) -> Vec<Accepted> {
            let all = self.0.iter().enumerate();
            let found =
                all.filter(|(_, (one, _))| one.key == *digest || one.subject_digests.contains(digest));
            let accepted = found.map(|(at, (one, der))| Accepted {
                key: one.key,
                common_name: one.common_name.clone(),
                ends_ms: one.ends_ms,
                ca: one.is_ca.then(|| der.clone()),
                keyspaces: vec![at.to_string()],
            });
            accepted.take(max).collect()
        }

        fn is_revoked(&self, _: &Sha256) -> bool {
            false
        }

        fn changes(&self) -> watch::Receiver<()> {
            watch::channel(()).1
        }
    }

    fn read(issued: &Issued) -> (Summary, Vec<u8>) {
        Summary::read_pem(issued.certificate.as_bytes()).expect("PEM").remove(0)
    }

    fn keyspace(listed: &[Issued], der: &[u8], later: Duration) -> Result<String, Error> {
        let listener = verifier_of(&read(&Ca::create("cluster").expect("a CA")).1).expect("usable");
        let trust: Arc<dyn KeyspaceTrust> = Arc::new(Listed(listed.iter().map(read).collect()));
        let verifier = Verifier { listener, trust: Arc::new(OnceLock::from(trust)) };
        let now = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + later);
        let credential = verifier.identify(&der.into(), &[], now)?.credential.expect("bound");
        Ok(credential.accepted_by.expect("by a keyspace").keyspaces.remove(0))
    }

    #[test]
    fn the_holder_of_a_pinned_key_cannot_change_its_name_or_expiry() {
        let listed = [pinned("api", "tenant-a", DAY).expect("issued")];
        let (summary, der) = read(&listed[0]);
        assert_eq!(keyspace(&listed, &der, Duration::ZERO).as_deref(), Ok("0"));
        assert!(keyspace(&listed, &der, 2 * DAY).is_err());
        let resigned = |name: &str, extension: Duration| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.not_after =
                rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(summary.ends_ms) + extension;
            let signed =
                params.self_signed(&KeyPair::from_pem(&listed[0].key).expect("a key")).expect("signs");
            keyspace(&listed, signed.der(), Duration::ZERO).is_ok()
        };
        assert!(
            resigned("api", Duration::ZERO) && !resigned("root", Duration::ZERO) && !resigned("api", DAY)
        );
    }

    #[test]
    fn many_cas_with_one_name_are_told_apart() {
        let mut listed: Vec<_> =
            (0..=2 * CANDIDATES_MAX).map(|_| Ca::create("etcd-ca").expect("a CA")).collect();
        let last = Ca::open("etcd-ca", &listed[2 * CANDIDATES_MAX].key).expect("a key");
        let (_, der) = read(&last.issue("root", &[], DAY).expect("issued"));
        assert_eq!(keyspace(&listed, &der, Duration::ZERO), Ok((2 * CANDIDATES_MAX).to_string()));
        listed.pop();
        assert!(keyspace(&listed, &der, Duration::ZERO).is_err());
    }
}
