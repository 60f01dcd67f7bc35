//! A client's handshake that records what the server has shown and asked for, for `pontoon explain`.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::connect::ClientTls;
use crate::files::authorities;
use crate::summary::Summary;
use crate::verify::Authorities;

/// The server's part of a handshake, as far as the handshake got.
#[derive(Clone, Debug, Default)]
pub struct Handshake {
    /// The server's certificate, which may be untrusted.
    pub certificate: Option<Summary>,
    /// Whether the server has asked for a client certificate.
    pub asks_for_certificate: bool,
}

/// The reason why TLS has failed at a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFailure {
    /// The server's bytes are not TLS.
    NotTls,
    /// No trusted CA has signed the server's certificate.
    ServerUntrusted,
    /// The server's certificate does not list the dialled host.
    ServerName,
    /// The server's certificate has expired, or is not valid yet.
    ServerValidity,
    /// The server needs a client certificate.
    CertificateRequired,
    /// The server has refused the client's certificate.
    CertificateRefused,
    /// Any other reason, such as the lack of a common version or cipher suite.
    Other,
}

impl TlsFailure {
    /// Classifies the error of a handshake, or of a read after it. Returns `None` for an error of the socket.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        use AlertDescription as Alert;
        Some(match error.get_ref()?.downcast_ref()? {
            Error::InvalidMessage(_) => Self::NotTls,
            Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            ) => Self::ServerName,
            Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => Self::ServerValidity,
            Error::InvalidCertificate(_) => Self::ServerUntrusted,
            Error::AlertReceived(Alert::CertificateRequired) => Self::CertificateRequired,
            Error::AlertReceived(
                Alert::AccessDenied
                | Alert::BadCertificate
                | Alert::CertificateExpired
                | Alert::CertificateRevoked
                | Alert::CertificateUnknown
                | Alert::DecryptError
                | Alert::UnknownCA
                | Alert::UnsupportedCertificate,
            ) => Self::CertificateRefused,
            _ => Self::Other,
        })
    }
}

/// Wraps a dialer's verifier and its certificate, and records their use.
#[derive(Debug)]
struct Observer {
    verifier: Arc<Authorities>,
    certificate: Arc<dyn ResolvesClientCert>,
    seen: Mutex<Handshake>,
}

impl Observer {
    fn seen(&self) -> MutexGuard<'_, Handshake> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResolvesClientCert for Observer {
    fn resolve(&self, hints: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.seen().asks_for_certificate = true;
        self.certificate.resolve(hints, schemes)
    }

    fn has_certs(&self) -> bool {
        self.certificate.has_certs()
    }
}

impl ServerCertVerifier for Observer {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.seen().certificate = Summary::read(leaf);
        self.verifier.verify_server_cert(leaf, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(&*self.verifier, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(&*self.verifier, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(&*self.verifier)
    }
}

/// Performs a full handshake with the same verification as [`ClientTls::connect`], without a timeout. Also returns the server's
/// part of it.
pub async fn observed_handshake(
    tls: &ClientTls,
    host: &str,
    socket: TcpStream,
) -> (io::Result<TlsStream<TcpStream>>, Handshake) {
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other);
    let (name, verifier) =
        match (name, authorities(&tls.0.authority, &tls.0.policy).map_err(io::Error::other)) {
            (Ok(name), Ok(verifier)) => (name, verifier),
            (Err(error), _) | (_, Err(error)) => return (Err(error), Handshake::default()),
        };
    let mut config = Arc::unwrap_or_clone(tls.0.now.load_full());
    let certificate = Arc::clone(&config.client_auth_cert_resolver);
    let observer = Arc::new(Observer { verifier, certificate, seen: Mutex::default() });
    // A resumed session would exchange no certificates.
    config.resumption = Resumption::disabled();
    config.client_auth_cert_resolver = Arc::<Observer>::clone(&observer);
    config.dangerous().set_certificate_verifier(Arc::<Observer>::clone(&observer));
    let stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await;
    let seen = observer.seen().clone();
    (stream, seen)
}
