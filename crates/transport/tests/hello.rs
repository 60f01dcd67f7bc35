//! Unknown and misbehaving peers: the store rejects them and keeps working.

use crate::common;

use std::time::Duration;

use common::{CLUSTER, Server, Store, config, eventually, heartbeat, pair};
use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::{Direction, Lane, TransportConfig};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

on_both_servers!(
    a_wrong_hello_is_refused_with_its_reason,
    the_dialer_learns_why_it_is_refused,
    bad_frames_are_refused_and_the_stream_survives_some,
    a_peer_without_credits_is_held_to_the_budget,
    a_newer_stream_replaces_the_older_one,
    shutdown_ends_the_streams_of_both_sides
);

pub(crate) fn hello(from: u64, to: u64) -> pb::Hello {
    pb::Hello {
        protocol_version: 1,
        cluster: CLUSTER,
        store: from,
        to_store: to,
        name: "by hand".to_owned(),
        lane: pb::LaneKind::Log.into(),
        features: common::PREVIOUS_RELEASE,
        incarnation: 1,
        ..pb::Hello::default()
    }
}

/// A peer stream that the test drives through a raw gRPC client.
pub(crate) struct RawStream {
    frames: mpsc::Sender<pb::LaneFrame>,
    replies: tonic::Streaming<pb::LaneReply>,
}

impl RawStream {
    async fn open(to: &Store, first: pb::LaneFrame) -> Self {
        let mut client = PeerClient::connect(format!("http://{}", to.address)).await.unwrap();
        let (frames, stream) = mpsc::channel(8);
        frames.send(first).await.unwrap();
        let replies = client.lane(ReceiverStream::new(stream)).await.unwrap().into_inner();
        Self { frames, replies }
    }

    pub(crate) async fn greet(to: &Store, hello: pb::Hello) -> (Self, pb::HelloAck) {
        let mut raw = Self::open(to, pb::LaneFrame { hello: Some(hello), ..Default::default() }).await;
        let ack = raw.replies.message().await.unwrap().unwrap().hello_ack.unwrap();
        (raw, ack)
    }

    /// Whether the store has ended the stream.
    pub(crate) async fn over(&mut self) -> bool {
        matches!(self.replies.message().await, Ok(None) | Err(_))
    }
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn a_wrong_hello_is_refused_with_its_reason(server: Server) {
    let b = Store::start(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    runtime().block_on(async {
        let good = hello(0xa, 0xb);
        let cases = [
            (pb::Hello { protocol_version: 2, ..good.clone() }, pb::Refusal::Version),
            (pb::Hello { cluster: 1, ..good.clone() }, pb::Refusal::Cluster),
            (pb::Hello { to_store: 0xc, ..good.clone() }, pb::Refusal::Destination),
            (pb::Hello { store: 0xc, ..good.clone() }, pb::Refusal::UnknownStore),
            (pb::Hello { store: 0, ..good.clone() }, pb::Refusal::Malformed),
            (pb::Hello { store: 0xb, ..good.clone() }, pb::Refusal::Malformed),
            (pb::Hello { lane: 77, ..good.clone() }, pb::Refusal::Malformed),
            (pb::Hello { lane: pb::LaneKind::Snapshot.into(), ..good.clone() }, pb::Refusal::Malformed),
        ];
        for (hello, refusal) in cases {
            let (mut raw, ack) = RawStream::greet(&b, hello).await;
            assert_eq!(ack.refusal(), refusal, "{}", ack.reason);
            assert!(!ack.reason.is_empty() && ack.store == 0xb && ack.cluster == CLUSTER);
            assert!(raw.over().await);
        }
        // The first frame is not a handshake.
        let mut raw = RawStream::open(&b, pb::LaneFrame { ping: Some(1), ..Default::default() }).await;
        let ack = raw.replies.message().await.unwrap().unwrap().hello_ack.unwrap();
        assert_eq!(ack.refusal(), pb::Refusal::Malformed);
        assert!(raw.over().await);
        // A valid handshake is accepted.
        let (_hand, ack) = RawStream::greet(&b, good).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
    });
    assert!(b.host.with(|log| log.received.is_empty()));
}

fn the_dialer_learns_why_it_is_refused(server: Server) {
    let b = Store::start(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    // The dialling store belongs to another cluster.
    let config = TransportConfig { cluster: 99, ..config(0xa) };
    let a = Store::with(server, config);
    a.knows(&b);
    let error = |a: &Store, to| a.link(to, Lane::Control, Direction::Outbound).unwrap().last_error;
    eventually("wrong cluster", || error(&a, b.id).is_some_and(|e| e.contains("(cluster)")));
    // The dialled address belongs to a different store than expected.
    let c = Store::start(server, 0xc);
    let meant = StoreId(0xd);
    c.transport.set_peer(meant, b.address.to_string());
    eventually("wrong destination", || error(&c, meant).is_some_and(|e| e.contains("(destination)")));
    let link = c.link(meant, Lane::Control, Direction::Outbound).unwrap();
    assert!(!link.connected && link.successes == 0);
    assert!(c.host.with(|log| log.up.is_empty()));
}

fn bad_frames_are_refused_and_the_stream_survives_some(server: Server) {
    let b = Store::start(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    runtime().block_on(async {
        let (mut raw, _) = RawStream::greet(&b, hello(0xa, 0xb)).await;
        let message = |body| pb::RaftMessage { group: 1, term: 3, body, ..Default::default() };
        let append = |entries, prev| {
            let append =
                pb::AppendEntries { prev_log_index: prev, prev_log_term: 1, leader_commit: 0, entries };
            message(Some(pb::raft_message::Body::Append(append)))
        };
        let entry =
            |term| pb::Entry { term, payload: Some(pb::entry::Payload::Noop(true)), ..Default::default() };
        let bad = [
            message(None),
            append(vec![entry(4)], 1),
            append(vec![entry(2), entry(1)], 1),
            append(vec![pb::Entry { term: 1, ..Default::default() }], 1),
            append(vec![], u64::MAX),
            message(Some(pb::raft_message::Body::HeartbeatReply(u64::MAX))),
            message(Some(pb::raft_message::Body::InstallSnapshot(pb::SnapshotMeta::default()))),
        ];
        let count = bad.len() as u64;
        for message in bad {
            let good = append(vec![entry(1)], 1);
            let frame = pb::LaneFrame { messages: vec![good, message], ..Default::default() };
            raw.frames.send(frame).await.unwrap();
        }
        // Two more invalid frames: one with more messages than the limit, and a second handshake.
        let flood =
            pb::LaneFrame { messages: vec![pb::RaftMessage::default(); 20_000], ..Default::default() };
        raw.frames.send(flood).await.unwrap();
        let again = pb::LaneFrame { hello: Some(hello(0xa, 0xb)), ..Default::default() };
        raw.frames.send(again).await.unwrap();
        raw.frames.send(pb::LaneFrame { ping: Some(42), ..Default::default() }).await.unwrap();
        let pong = loop {
            let reply = raw.replies.message().await.unwrap().unwrap();
            if reply.pong.is_some() {
                break reply;
            }
        };
        assert_eq!((pong.pong, pong.received_frames), (Some(42), count + 4));
        let link = b.link(StoreId(0xa), Lane::Log, Direction::Inbound).unwrap();
        assert_eq!((link.refused_frames, link.messages), (count + 2, 0), "a bad frame is refused as a whole");
        // A valid frame is still delivered after the invalid ones.
        let frame = pb::LaneFrame { messages: vec![append(vec![entry(1)], 1)], ..Default::default() };
        raw.frames.send(frame).await.unwrap();
        b.host.wait("the good frame", |log| log.received.len() == 1);
        // A peer that keeps sending invalid frames is disconnected.
        for _ in 0..200 {
            let frame = pb::LaneFrame { messages: vec![message(None)], ..Default::default() };
            if raw.frames.send(frame).await.is_err() {
                break;
            }
        }
        while !raw.over().await {}
        // A frame over the size limit ends the stream before the store reads its body.
        let (mut raw, _) = RawStream::greet(&b, hello(0xa, 0xb)).await;
        let data = vec![0u8; 17 << 20].into();
        let giant = pb::RelayedProposal { group: 1, id_low: 1, data, ..Default::default() };
        let _ = raw.frames.send(pb::LaneFrame { proposals: vec![giant], ..Default::default() }).await;
        assert!(raw.over().await);
    });
    assert!(b.host.with(|log| log.proposals.is_empty()));
}

/// A peer without credit-based flow control is kept within the receive budget by
/// dropping its appends.
fn a_peer_without_credits_is_held_to_the_budget(server: Server) {
    let mut config = config(0xb);
    config.limits.receive_bytes_max = 1 << 20;
    let b = Store::with(server, config);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    b.host.hold_permits.store(true, std::sync::atomic::Ordering::Relaxed);
    runtime().block_on(async {
        let (raw, _) = RawStream::greet(&b, hello(0xa, 0xb)).await;
        let payload = pb::entry::Payload::Command(vec![7; 64 << 10].into());
        let entry = pb::Entry { term: 1, payload: Some(payload), ..Default::default() };
        let append = pb::AppendEntries {
            prev_log_index: 1,
            prev_log_term: 1,
            entries: vec![entry],
            ..Default::default()
        };
        let body = Some(pb::raft_message::Body::Append(append));
        let message = pb::RaftMessage { group: 1, term: 3, body, ..Default::default() };
        for _ in 0..40 {
            let frame = pb::LaneFrame { messages: vec![message.clone()], ..Default::default() };
            raw.frames.send(frame).await.unwrap();
        }
        let link = || b.link(StoreId(0xa), Lane::Log, Direction::Inbound).unwrap();
        eventually("all frames", || link().messages == 40);
        eventually("drops", || link().dropped > 0);
        assert!(b.transport.received_bytes_waiting() <= 1 << 20);
    });
}

fn a_newer_stream_replaces_the_older_one(server: Server) {
    let (a, b) = pair(server);
    runtime().block_on(async {
        let (mut first, _) = RawStream::greet(&b, hello(0xa, 0xb)).await;
        let (_second, ack) = RawStream::greet(&b, hello(0xa, 0xb)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        assert!(first.over().await);
    });
    // The test's raw client claimed to be store `a`, and so replaced the real store's stream. The real store
    // must reconnect by itself.
    eventually("a's own stream", || {
        b.host.with(|log| log.received.clear());
        a.transport.send(b.id, GroupId(1), heartbeat(a.id, b.id, 1));
        std::thread::sleep(Duration::from_millis(20));
        b.host.with(|log| !log.received.is_empty())
    });
}

fn shutdown_ends_the_streams_of_both_sides(server: Server) {
    let (a, b) = pair(server);
    b.transport.shutdown();
    a.host.wait("down", |log| !log.down.is_empty());
    eventually("no inbound stream", || b.transport.links().iter().all(|l| !l.connected));
    b.transport.send(a.id, GroupId(1), heartbeat(b.id, a.id, 1));
}
