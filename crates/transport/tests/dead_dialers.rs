//! Tests of inbound connections whose peer dies silently, trickles data, never reads replies or never sends a
//! handshake. Each case is detected, and uses bounded resources meanwhile. `dead_links.rs` tests outbound
//! connections.

use crate::common;

use std::net::SocketAddr;
use std::time::Duration;

use common::{CLUSTER, FAST_PROBES_MS, Proxy, ProxyFault, Server, Store, TIMEOUT, eventually};
use futures_util::future::join_all;
use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_raft_core::types::StoreId;
use pontoon_transport::{Direction, Lane, LinkStatus};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

on_both_servers!(
    a_dialer_that_stalls_mid_message_is_disconnected,
    replies_to_a_dialer_that_never_reads_are_bounded,
    streams_without_a_handshake_are_limited_and_time_out
);

const DIALER: u64 = 0xa;

/// The transport's limit on streams that have not sent a handshake, over all connections.
const PENDING_HANDSHAKES_MAX: usize = 256;
/// Maximum streams per connection.
const STREAMS_MAX: usize = 16;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Starts a store that accepts the test's client as a peer, but cannot connect back to it.
fn store(server: Server) -> Store {
    let store = Store::start(server, 0xb);
    store.transport.set_peer(StoreId(DIALER), "127.0.0.1:1");
    store
}

fn link(store: &Store) -> Option<LinkStatus> {
    store.link(StoreId(DIALER), Lane::Log, Direction::Inbound)
}

async fn client(address: SocketAddr) -> PeerClient<Channel> {
    PeerClient::connect(format!("http://{address}")).await.unwrap()
}

/// Opens a log stream with a raw gRPC client, and returns it with the response to its handshake.
async fn greet(
    client: &mut PeerClient<Channel>,
) -> (mpsc::Sender<pb::LaneFrame>, Streaming<pb::LaneReply>, pb::HelloAck) {
    let (frames, stream) = mpsc::channel(8);
    let hello = pb::Hello {
        protocol_version: 1,
        cluster: CLUSTER,
        store: DIALER,
        to_store: 0xb,
        lane: pb::LaneKind::Log.into(),
        features: common::PREVIOUS_RELEASE,
        incarnation: 1,
        ..pb::Hello::default()
    };
    frames.send(pb::LaneFrame { hello: Some(hello), ..Default::default() }).await.unwrap();
    let mut replies = client.lane(ReceiverStream::new(stream)).await.unwrap().into_inner();
    let ack = replies.message().await.unwrap().unwrap().hello_ack.unwrap();
    (frames, replies, ack)
}

/// Runs a dialer that stops in the middle of a large message without closing its stream.
fn falls_silent(server: Server, fault: ProxyFault) {
    let b = store(server);
    b.transport.set_election_timer(FAST_PROBES_MS);
    let proxy = Proxy::to(b.address);
    runtime().block_on(async {
        let (frames, _replies, _) = greet(&mut client(proxy.address).await).await;
        let piece = pb::Piece {
            message: 1,
            total: 3 << 20,
            of: pb::PieceOf::Append.into(),
            charge: 3 << 20,
            data: vec![7; 100 << 10].into(),
            ..pb::Piece::default()
        };
        frames.send(pb::LaneFrame { pieces: vec![piece.clone()], ..Default::default() }).await.unwrap();
        eventually("part of the message has arrived", || link(&b).is_some_and(|link| link.large_bytes > 0));
        assert!(b.transport.received_bytes_waiting() > 0);
        proxy.set(fault);
        let next = pb::Piece { offset: 100 << 10, total: 0, of: 0, charge: 0, ..piece };
        let _ = frames.send(pb::LaneFrame { pieces: vec![next], ..Default::default() }).await;
        eventually("the stream is closed", || link(&b).is_some_and(|link| !link.connected));
        let ended = link(&b).unwrap();
        assert!(ended.last_error.as_ref().is_some_and(|why| why.contains("silent")), "{fault:?}: {ended:?}");
        assert_eq!(ended.large_bytes, 0, "{fault:?}");
        eventually("nothing is held for it", || b.transport.received_bytes_waiting() == 0);
    });
}

fn a_dialer_that_stalls_mid_message_is_disconnected(server: Server) {
    std::thread::scope(|scope| {
        for fault in
            [ProxyFault::BlackHole, ProxyFault::DropRequests, ProxyFault::NeverReads, ProxyFault::Trickle]
        {
            scope.spawn(move || falls_silent(server, fault));
        }
    });
}

/// If a peer does not read its replies, the store keeps reading from it, merges the pending replies into one,
/// and delivers the latest once the peer reads.
fn replies_to_a_dialer_that_never_reads_are_bounded(server: Server) {
    const PINGS: u64 = 30_000;
    let b = store(server);
    runtime().block_on(async {
        // The default window would hold a reply to every ping.
        let endpoint = Endpoint::from_shared(format!("http://{}", b.address)).unwrap();
        let channel = endpoint.initial_stream_window_size(16 << 10).connect().await.unwrap();
        let (frames, mut replies, _) = greet(&mut PeerClient::new(channel)).await;
        for ping in 1..=PINGS {
            frames.send(pb::LaneFrame { ping: Some(ping), ..Default::default() }).await.unwrap();
        }
        eventually("everything is read", || link(&b).is_some_and(|link| link.frames == PINGS));
        let mut told = 0;
        loop {
            let reply = tokio::time::timeout(TIMEOUT, replies.message()).await.expect("the last word");
            let reply = reply.unwrap().expect("the stream goes on");
            told += 1;
            if reply.pong == Some(PINGS) {
                assert_eq!(reply.received_frames, PINGS + 1);
                break;
            }
        }
        // The store buffers unread replies only in the HTTP/2 window, in one chunk of the response body, and
        // in the sixteen slots of its reply channel.
        assert!(told < PINGS / 2, "{told} replies waited");
    });
}

/// Streams that send no handshake are limited in number and time out, after which a known peer can connect.
fn streams_without_a_handshake_are_limited_and_time_out(server: Server) {
    let b = store(server);
    runtime().block_on(async {
        let until = std::time::Instant::now() + TIMEOUT;
        let mut silent = Vec::new();
        // On a busy machine the first streams hit the handshake timeout before the last are open, so keep
        // opening streams until the store's limit is reached.
        loop {
            let clients =
                join_all((0..PENDING_HANDSHAKES_MAX / STREAMS_MAX).map(|_| client(b.address))).await;
            let mut known_peer = client(b.address).await;
            let open = |mut client: PeerClient<Channel>| async move {
                let (frames, stream) = mpsc::channel::<pb::LaneFrame>(1);
                // The store rejects the stream once it has reached its limit on streams without a handshake.
                let replies = client.lane(ReceiverStream::new(stream)).await.ok()?;
                Some((frames, replies.into_inner()))
            };
            let streams = clients.into_iter().flat_map(|client| vec![client; STREAMS_MAX]).map(open);
            silent.extend(join_all(streams).await.into_iter().flatten());
            let (_frames, _replies, ack) = greet(&mut known_peer).await;
            if ack.refusal() == pb::Refusal::Busy {
                break;
            }
            assert!(std::time::Instant::now() < until, "{ack:?}");
        }
        for (_, replies) in &mut silent {
            // Some streams receive the reason for their rejection before they end.
            let end = async { while let Ok(Some(_)) = replies.message().await {} };
            tokio::time::timeout(TIMEOUT, end).await.expect("the stream ends");
        }
        let until = std::time::Instant::now() + TIMEOUT;
        loop {
            let (_frames, _replies, ack) = greet(&mut client(b.address).await).await;
            if ack.refusal() == pb::Refusal::Unspecified {
                break;
            }
            assert!(std::time::Instant::now() < until, "{ack:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}
