//! The links' evidence on a peer's health, and the calls that depend on it.

use std::sync::atomic::Ordering;

use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_transport::internal::{Contact, contact, disk_wait, probe};

use crate::common::{FAST_PROBES_MS, Proxy, ProxyFault, Server, Store, TIMEOUT, eventually, pair};

#[test]
fn a_stalled_disk_is_reported_to_a_peer_that_gets_no_raft_message() {
    let (a, b) = pair(Server::Tonic);
    a.host.disk_waits_ms.store(3_000, Ordering::Relaxed);
    eventually("the peer receives the report", || {
        probe(&a.transport, b.id);
        disk_wait(&b.transport, a.id).as_millis() == 3_000
    });
}

#[test]
fn a_peer_that_refuses_connections_has_stopped() {
    let (a, b) = pair(Server::Tonic);
    let peer = b.id;
    assert_eq!(contact(&a.transport, peer), Contact::Responsive);
    let _port = b.kill();
    eventually("a refused connection", || contact(&a.transport, peer) == Contact::Stopped);
}

#[test]
fn a_call_to_a_silent_peer_fails_with_the_link() {
    let (a, b) = (Store::start(Server::Tonic, 0xa), Store::start(Server::Tonic, 0xb));
    let proxy = Proxy::to(b.address);
    b.knows(&a);
    a.transport.set_peer(b.id, proxy.address.to_string());
    a.wait_up(b.id);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut client = PeerClient::new(a.transport.channel(b.id));
        // Any response shows that the call's connection is open.
        let _ = client.snapshot(tokio_stream::empty()).await;
        proxy.set(ProxyFault::BlackHole);
        a.transport.set_election_timer(FAST_PROBES_MS);
        let call = tokio::time::timeout(TIMEOUT, client.snapshot(tokio_stream::empty())).await;
        call.expect("the call ends").expect_err("the peer is silent");
    });
    assert_eq!(contact(&a.transport, b.id), Contact::Silent);
}
