//! The listener's TLS streams under fragmentation and backpressure, its policy, and a storm of handshakes.

use std::ops::RangeInclusive;

use pontoon_tls::TlsVersion::{self, V1_2, V1_3};
use pontoon_tls::testing::Authority;
use pontoon_tls::{ClientTls, ServerTls, TlsPolicy, accept, dial};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;

type Versions = RangeInclusive<TlsVersion>;

/// Starts an echo server with mutual TLS. Returns its address and a client.
async fn echo_server(of_server: Versions, of_client: Versions) -> (String, ClientTls) {
    let (directory, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("ours"));
    let (ca, own) = (authority.write(directory.path()), authority.issue(directory.path(), "store", &[]));
    let policy = |versions| TlsPolicy::new(versions, &[]).expect("valid");
    let server =
        ServerTls::load_with(own.clone(), Some(ca.clone()), policy(of_server)).expect("usable files");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let mut accepted = accept(listener, Some(server));
    tokio::spawn(async move {
        while let Some(Ok(stream)) = accepted.next().await {
            tokio::spawn(async move {
                let (mut from, mut to) = tokio::io::split(stream);
                tokio::io::copy(&mut from, &mut to).await?;
                to.shutdown().await
            });
        }
    });
    (address, ClientTls::load_with(ca, Some(own), policy(of_client)).expect("usable files"))
}

/// Returns a connection whose bytes reach the server in pieces of `size`.
async fn fragmented(address: &str, size: usize) -> DuplexStream {
    let (near, mut far) = tokio::io::duplex(size);
    let mut socket = TcpStream::connect(address).await.expect("listens");
    socket.set_nodelay(true).expect("a TCP socket");
    tokio::spawn(
        async move { tokio::io::copy_bidirectional_with_sizes(&mut far, &mut socket, size, size).await },
    );
    near
}

#[tokio::test(flavor = "multi_thread")]
async fn data_arrives_whole_in_pieces_of_any_size_and_across_key_updates() {
    for (version, piece, bytes) in
        [(V1_3, 7, 20_000), (V1_2, 7, 20_000), (V1_3, 5000, 3 << 20), (V1_2, 70_000, 3 << 20)]
    {
        let (address, client) = echo_server(V1_2..=V1_3, version..=version).await;
        let mut stream =
            client.connect("localhost", fragmented(&address, piece).await).await.expect("accepted");
        let sent: Vec<_> = (0..bytes).map(|n: u32| (n % 251).to_le_bytes()[0]).collect();
        for _ in 0..3 {
            let (mut received, (mut from, mut to)) = (vec![0; sent.len()], tokio::io::split(&mut stream));
            let write = async { to.write_all(&sent).await.and(to.flush().await) };
            tokio::try_join!(write, from.read_exact(&mut received)).expect("echoed");
            assert!(received == sent, "{version} in pieces of {piece}");
            if version == V1_3 {
                stream.get_mut().1.refresh_traffic_keys().expect("TLS 1.3 has key updates");
            }
        }
        stream.shutdown().await.expect("closes");
        assert_eq!(stream.read(&mut [0]).await.expect("the server sends close_notify"), 0);
    }
}

#[tokio::test]
async fn a_version_outside_the_policy_is_refused_with_an_alert() {
    for (of_server, of_client) in [(V1_3, V1_2), (V1_2, V1_3)] {
        let (address, client) = echo_server(of_server..=of_server, of_client..=of_client).await;
        let error = format!("{:?}", dial(&address, Some(&client)).await.expect_err("no common version"));
        assert!(error.contains("ProtocolVersion"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_stall_in_their_handshake_hold_up_no_other() {
    // Both ends of 300 connections are in this process, which exceeds the soft limit of macOS.
    pontoon_platform::internal::raise_open_files_limit();
    let (address, client) = echo_server(V1_2..=V1_3, V1_2..=V1_3).await;
    let (near, mut far) = tokio::io::duplex(4096);
    let mut hello = Vec::with_capacity(4096);
    tokio::select! {
        _ = client.connect("localhost", near) => panic!("nobody responds"),
        read = far.read_buf(&mut hello) => assert!(read.expect("the ClientHello") > 0),
    }
    // A third sends nothing, a third half of its hello, and a third never continues after it.
    let mut stalled = Vec::new();
    for n in 0..150 {
        let mut socket = TcpStream::connect(&address).await.expect("listens");
        socket.write_all(&hello[..hello.len() * (n % 3) / 2]).await.expect("sent");
        stalled.push(socket);
    }
    let mut clients = JoinSet::new();
    for _ in 0..150 {
        let (address, client) = (address.clone(), client.clone());
        clients.spawn(async move {
            let mut stream = dial(&address, Some(&client)).await?;
            stream.write_all(b"x").await?;
            stream.read_u8().await
        });
    }
    for echoed in clients.join_all().await {
        assert_eq!(echoed.expect("the first attempt succeeds"), b'x');
    }
}
