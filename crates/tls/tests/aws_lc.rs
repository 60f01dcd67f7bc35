//! The algorithms that the feature `aws-lc-rs` adds. The tests need `openssl`.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use pontoon_tls::testing::Authority;
use pontoon_tls::{Certificate, ClientTls, ServerTls, TlsPolicy, TlsVersion, accept, dial};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, NamedGroup, RootCertStore};
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::StreamExt as _;
use tonic::transport::server::Connected as _;

/// Makes a P-521 key and its certificate, signed with SHA-512.
fn p521(directory: &Path, name: &str, more: &str) -> Certificate {
    let arguments = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -sha512 -nodes -subj /CN={name} -keyout {name}.key \
         -out {name}.pem {more}"
    );
    let output = Command::new("openssl").args(arguments.split_whitespace()).current_dir(directory).output();
    let output = output.expect("openssl is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Certificate { chain: directory.join(format!("{name}.pem")), key: directory.join(format!("{name}.key")) }
}

#[tokio::test]
async fn the_ca_the_listener_and_the_client_may_have_p521_keys() {
    const LEAF: &str =
        "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1";
    let directory = tempfile::tempdir().expect("a directory");
    let ca = p521(directory.path(), "ca", "").chain;
    let server =
        ServerTls::load(p521(directory.path(), "store", LEAF), Some(ca.clone())).expect("usable files");
    let client = ClientTls::load(ca, Some(p521(directory.path(), "alice", LEAF))).expect("usable files");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let mut connections = accept(listener, Some(server));
    let accepted = async { connections.next().await.expect("listens") };
    let (_dialled, accepted) = tokio::try_join!(dial(&address, Some(&client)), accepted).expect("connects");
    let certificate = accepted.connect_info().certificate.expect("the client has one");
    assert_eq!(certificate.common_name.as_deref(), Some("alice"));
}

#[tokio::test]
async fn the_key_exchange_uses_ml_kem() {
    let (directory, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("ours"));
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority.write(directory.path())).expect("PEM")).expect("a CA");
    let client =
        ClientConfig::builder_with_provider(pontoon_tls::provider()).with_safe_default_protocol_versions();
    let client = client.expect("has versions").with_root_certificates(roots).with_no_client_auth();
    let server =
        ServerTls::load(authority.issue(directory.path(), "store", &[]), None).expect("usable files");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let socket = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("connects");
    let mut connections = accept(listener, Some(server));
    let dialled = tokio_rustls::TlsConnector::from(Arc::new(client))
        .connect("localhost".try_into().expect("a name"), socket);
    let accepted = async { connections.next().await.expect("listens") };
    let (dialled, _accepted) = tokio::try_join!(dialled, accepted).expect("connects");
    let group = dialled.get_ref().1.negotiated_key_exchange_group().expect("the handshake is complete");
    assert_eq!(group.name(), NamedGroup::X25519MLKEM768);
}

/// `cargo test --features aws-lc-rs,rustls/fips` runs the other half of this test.
#[test]
fn only_fips_mode_skips_chacha20() {
    let names = ["TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"].map(str::to_owned);
    let policy = TlsPolicy::new(TlsVersion::V1_2..=TlsVersion::V1_3, &names).expect("a policy");
    let expected = if pontoon_tls::provider().fips() {
        ("aws-lc-rs in FIPS mode", &names[1..])
    } else {
        ("aws-lc-rs", &[][..])
    };
    assert_eq!((pontoon_tls::crypto_library(), policy.skipped()), expected);
}
