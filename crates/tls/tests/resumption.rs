//! rustls does not verify the certificate of a resumed session, so the listener has to.

use std::sync::Arc;
use std::time::Duration;

use pontoon_tls::testing::Authority;
use pontoon_tls::{Accepted, ClientTls, KeyspaceTrust, ServerTls, Summary, accept};
use rustls::HandshakeKind;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use tonic::transport::server::Connected as _;

/// The keyspace `a` pins one certificate, until `is_revoked` is set.
#[derive(Debug)]
struct Pinned {
    certificate: Summary,
    is_revoked: watch::Sender<bool>,
    changed: watch::Sender<()>,
}

impl KeyspaceTrust for Pinned {
    fn find(&self, digest: &[u8; 32], _: usize) -> Vec<Accepted> {
        let Summary { key, common_name, ends_ms, .. } = self.certificate.clone();
        let accepted = Accepted { key, common_name, ends_ms, ca: None, keyspaces: vec!["a".to_owned()] };
        (key == *digest).then_some(accepted).into_iter().collect()
    }

    fn is_revoked(&self, _: &[u8; 32]) -> bool {
        *self.is_revoked.borrow()
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

#[tokio::test]
async fn a_resumed_session_is_bound_to_its_keyspace_and_ends_with_a_revocation() {
    let (directory, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("ours"));
    let (ca, own) = (authority.write(directory.path()), authority.issue(directory.path(), "store", &[]));
    // The certificate itself names no keyspace, so it would be unrestricted if only its contents counted.
    let tenant = Authority::new("theirs").issue(directory.path(), "tenant", &[]);
    let certificate =
        Summary::read_pem(&std::fs::read(&tenant.chain).expect("written")).expect("PEM").remove(0).0;
    let trust = Arc::new(Pinned {
        certificate,
        is_revoked: watch::Sender::new(false),
        changed: watch::Sender::new(()),
    });
    let server = ServerTls::load(own, Some(ca.clone())).expect("usable files");
    server.trust_keyspaces(trust.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let (address, mut accepted) = (listener.local_addr().expect("bound"), accept(listener, Some(server)));
    let client = ClientTls::load(ca, Some(tenant)).expect("usable files");
    let connect = async |kind| {
        let socket = TcpStream::connect(address).await.expect("listens");
        let stream = client.connect("localhost", socket).await.expect("the client's side finishes first");
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(kind));
        stream
    };

    let mut open = Vec::new();
    for kind in [HandshakeKind::Full, HandshakeKind::Resumed] {
        let mut near = connect(kind).await;
        let mut far = accepted.next().await.expect("listens").expect("accepted");
        assert_eq!(far.connect_info().certificate.expect("shown").keyspaces, ["a".to_owned()].into());
        // The client receives its session tickets with the first data.
        far.write_u8(1).await.expect("open");
        assert_eq!(near.read_u8().await.expect("open"), 1);
        open.push((near, far));
    }

    trust.is_revoked.send_replace(true);
    let mut refused = connect(HandshakeKind::Resumed).await;
    tokio::time::timeout(Duration::from_secs(20), refused.read_u8())
        .await
        .expect("closed")
        .expect_err("no data");
    // A store that stops closes its listener first, and serves its connections for a while.
    drop(accepted);
    tokio::task::yield_now().await;
    trust.changed.send_replace(());
    for (_near, mut far) in open {
        assert_eq!(far.read_u8().await.expect_err("revoked").kind(), std::io::ErrorKind::PermissionDenied);
    }
}
