//! The group of the key exchange, which decides the cost of a handshake.

use std::sync::Arc;

use pontoon_tls::testing::Authority;
use pontoon_tls::{ClientTls, ServerTls, accept};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind, NamedGroup, RootCertStore};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_stream::StreamExt as _;

/// Runs a handshake with a new listener. Returns its group, and whether the listener has asked for another ClientHello.
async fn negotiate(
    server: &ServerTls,
    connect: impl AsyncFnOnce(TcpStream) -> std::io::Result<TlsStream<TcpStream>>,
) -> (NamedGroup, bool) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let socket = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("connects");
    let mut connections = accept(listener, Some(server.clone()));
    let accepted = async { connections.next().await.expect("listens") };
    let (dialled, _accepted) = tokio::try_join!(connect(socket), accepted).expect("connects");
    let session = dialled.get_ref().1;
    let group = session.negotiated_key_exchange_group().expect("the handshake is complete");
    (group.name(), session.handshake_kind() == Some(HandshakeKind::FullWithHelloRetryRequest))
}

#[tokio::test]
async fn a_listener_takes_the_first_curve_of_the_client() {
    let (directory, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("ours"));
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority.write(directory.path())).expect("PEM")).expect("a CA");
    let server =
        ServerTls::load(authority.issue(directory.path(), "store", &[]), None).expect("usable files");
    // The first list is that of Go.
    let lists = [
        vec![X25519, SECP256R1, SECP384R1],
        vec![SECP256R1, SECP384R1],
        vec![SECP384R1, X25519, SECP256R1],
        vec![SECP384R1],
    ];
    for kx_groups in lists {
        for version in [&TLS13, &TLS12] {
            let provider = CryptoProvider {
                kx_groups: kx_groups.clone(),
                ..Arc::unwrap_or_clone(pontoon_tls::provider())
            };
            let client =
                ClientConfig::builder_with_provider(provider.into()).with_protocol_versions(&[version]);
            let client =
                client.expect("has suites").with_root_certificates(roots.clone()).with_no_client_auth();
            let (client, host) =
                (TlsConnector::from(Arc::new(client)), "localhost".try_into().expect("a name"));
            let negotiated = negotiate(&server, async |socket| client.connect(host, socket).await).await;
            assert_eq!(negotiated, (kx_groups[0].name(), false), "{version:?} with {kx_groups:?}");
        }
    }
}

#[tokio::test]
async fn a_dialer_begins_with_x25519() {
    let (directory, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("ours"));
    let client = ClientTls::load(authority.write(directory.path()), None).expect("usable files");
    let server =
        ServerTls::load(authority.issue(directory.path(), "store", &[]), None).expect("usable files");
    let group = if cfg!(feature = "aws-lc-rs") { NamedGroup::X25519MLKEM768 } else { NamedGroup::X25519 };
    let connect = async |socket| client.connect("localhost", socket).await.map_err(std::io::Error::other);
    assert_eq!(negotiate(&server, connect).await, (group, false));
}
