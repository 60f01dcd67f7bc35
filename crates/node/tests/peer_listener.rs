//! The peer listener of a transport that has TLS.

use std::sync::Arc;

use pontoon_node::StoreId;
use pontoon_node::tls::ClientTls;
use pontoon_node::tls::testing::Authority;
use pontoon_node::transport::{Direction, Event, Transport, TransportConfig, incoming, server_builder};
use tokio::net::TcpListener;

use crate::support::until;

fn transport(id: u64, tls: Option<ClientTls>) -> Transport {
    let config = TransportConfig { tls, ..TransportConfig::new(7, StoreId(id), id.to_string()) };
    let (inbox, no_entries) = (tokio::sync::mpsc::unbounded_channel::<Event>().0, |_, _, _, _, _| None);
    Transport::start(config, Arc::new(inbox), Arc::new(no_entries), tokio::runtime::Handle::current())
}

/// Dials store 1 as store 2, and returns the error of the first attempt that ends.
fn dial(listener: &TcpListener, tls: Option<ClientTls>) -> impl Future<Output = Result<(), String>> + use<> {
    let dialer = transport(2, tls);
    dialer.set_peer(StoreId(1), listener.local_addr().unwrap().to_string());
    async move {
        let outcome = || async {
            let link = dialer.links().into_iter().find(|link| link.direction == Direction::Outbound)?;
            if link.connected { Some(Ok(())) } else { link.last_error.map(Err) }
        };
        let outcome = until("an attempt", outcome).await;
        dialer.shutdown();
        outcome
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_peer_with_a_certificate_of_the_authority_connects() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), Authority::new("stores"));
    let tls = |certificate| Some(ClientTls::load(authority.write(dir.path()), certificate).unwrap());
    let member = tls(Some(authority.issue(dir.path(), "member", &[])));
    let foreign = tls(Some(Authority::new("other").issue(dir.path(), "foreign", &[])));
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let start = || {
        let store = transport(1, member.clone());
        store.set_peer(StoreId(2), unused.local_addr().unwrap().to_string());
        store
    };
    for (dialer, connects) in [(member.clone(), true), (None, false), (tls(None), false), (foreign, false)] {
        let (store, listener) = (start(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let outcome = dial(&listener, dialer);
        store.serve(listener);
        let outcome = outcome.await;
        assert_eq!(outcome.is_ok(), connects, "{outcome:?}");
        store.shutdown();
    }

    // The application's own server forgets TLS.
    let (store, listener) = (start(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let outcome = dial(&listener, None);
    tokio::spawn(server_builder().add_service(store.peer_service()).serve_with_incoming(incoming(listener)));
    let error = outcome.await.unwrap_err();
    assert!(error.contains("this connection is plaintext"), "{error}");
    store.shutdown();
}
