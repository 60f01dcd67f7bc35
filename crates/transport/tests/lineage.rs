//! Tests of peer identity: the data directory id in the handshake, permanent rejections, and two processes
//! with one store id.

use crate::common;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use common::{CLUSTER, FAST_PROBES_MS, NO_PROBES_MS, Server, Store, eventually, heartbeat, linked};
use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::{Direction, Lane, PeerRejected};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

on_both_servers!(
    the_handshake_exchanges_directory_ids_and_log_positions,
    a_process_that_fails_admit_is_disconnected_at_its_first_message,
    nothing_of_a_refused_process_is_delivered,
    a_snapshot_of_a_refused_process_is_not_taken,
    a_permanently_rejected_store_closes_all_its_links,
    only_the_addressed_store_can_reject_permanently,
    a_duplicate_process_is_rejected_permanently_once_the_first_proves_alive,
    a_duplicate_with_a_wrong_directory_is_rejected_immediately,
    a_restarted_process_is_accepted_once_the_old_one_is_gone,
    an_unresponsive_process_is_replaced_after_a_timeout,
    an_attempt_that_comes_late_does_not_replace_a_newer_stream,
    processes_without_a_directory_id_replace_each_other
);

const GROUP: GroupId = GroupId(1);

fn hello(incarnation: u64, lane: pb::LaneKind) -> pb::Hello {
    pb::Hello {
        protocol_version: 1,
        cluster: CLUSTER,
        store: 0xa,
        to_store: 0xb,
        name: "by hand".to_owned(),
        lane: lane.into(),
        features: common::PREVIOUS_RELEASE,
        incarnation,
        lineage: Some(pb::Lineage { lineage: 0x100a, start: 4, opened_at: 20, reached: 21, in_doubt: false }),
        ..pb::Hello::default()
    }
}

/// A peer stream that the test drives through a raw gRPC client.
struct RawStream {
    _frames: mpsc::Sender<pb::LaneFrame>,
    replies: tonic::Streaming<pb::LaneReply>,
}

impl RawStream {
    /// Sends a handshake, and then a heartbeat with term 7 without waiting for the response.
    async fn greet(to: &Store, hello: pb::Hello) -> (Self, pb::HelloAck) {
        let mut client = PeerClient::connect(format!("http://{}", to.address)).await.unwrap();
        let (frames, stream) = mpsc::channel(8);
        frames.send(pb::LaneFrame { hello: Some(hello), ..Default::default() }).await.unwrap();
        let body = pb::raft_message::Body::Heartbeat(pb::Heartbeat::default());
        let message = pb::RaftMessage { group: 1, term: 7, body: Some(body), ..Default::default() };
        frames.send(pb::LaneFrame { messages: vec![message], ..Default::default() }).await.unwrap();
        let mut replies = client.lane(ReceiverStream::new(stream)).await.unwrap().into_inner();
        let ack = replies.message().await.unwrap().unwrap().hello_ack.unwrap();
        (Self { _frames: frames, replies }, ack)
    }

    async fn over(&mut self) -> bool {
        matches!(self.replies.message().await, Ok(None) | Err(_))
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn refuse(at: &Store, whom: StoreId, final_: bool) {
    let rejected = PeerRejected { final_, reason: "its directory is not the one".to_owned() };
    at.host.rejected.lock().unwrap().insert(whom, rejected);
}

fn identified_pair(server: Server) -> (Store, Store) {
    linked(Store::identified(server, 0xa), Store::identified(server, 0xb))
}

fn the_handshake_exchanges_directory_ids_and_log_positions(server: Server) {
    let (a, b) = identified_pair(server);
    for (here, there) in [(&a, &b), (&b, &a)] {
        here.host.with(|log| {
            // The peer identifies its data directory four times: in its two handshakes (control and log
            // connection), and in its responses to our two.
            assert!(log.claims.len() >= 4);
            let incarnation = log.claims[0].1.unwrap().incarnation;
            for (store, claim) in &log.claims {
                let claim = claim.unwrap();
                assert_eq!((*store, claim.identity.lineage), (there.id, 0x1000 + there.id.0));
                assert_eq!((claim.identity.start, claim.identity.opened_at), (3, 17));
                assert_eq!(claim.incarnation, incarnation);
            }
        });
    }
    a.host.durable.store(55, Ordering::Relaxed);
    a.transport.send(b.id, GROUP, heartbeat(a.id, b.id, 1));
    b.host.wait("the heartbeat", |log| !log.received.is_empty());
    b.host.with(|log| {
        assert_eq!(
            log.reached.last(),
            Some(&(a.id, 55, 0)),
            "the log position is reported before the messages that depend on it"
        );
        let admitted: Vec<_> = log.admitted.iter().map(|(from, claim, n)| (*from, *claim, *n)).collect();
        assert_eq!(admitted.len(), 1, "a link without messages is no act");
        assert_eq!((admitted[0].0, admitted[0].1.unwrap().identity.start, admitted[0].2), (a.id, 3, 0));
    });
}

fn a_process_that_fails_admit_is_disconnected_at_its_first_message(server: Server) {
    let (a, b) = identified_pair(server);
    let refusal = PeerRejected { final_: false, reason: "not now".to_owned() };
    b.host.not_admitted.lock().unwrap().insert(a.id, refusal);
    a.host.durable.store(55, Ordering::Relaxed);
    a.transport.send(b.id, GROUP, heartbeat(a.id, b.id, 1));
    b.host.wait("the question", |log| !log.admitted.is_empty());
    eventually("the process is disconnected", || {
        let link = b.link(a.id, Lane::Control, Direction::Inbound).unwrap();
        link.disconnections > 0 && link.last_error.is_some_and(|why| why.contains("not now"))
    });
    assert!(b.host.with(|log| log.received.is_empty() && log.reached.is_empty()));
    b.host.not_admitted.lock().unwrap().clear();
    eventually("it acts", || {
        a.transport.send(b.id, GROUP, heartbeat(a.id, b.id, 1));
        b.host.with(|log| !log.received.is_empty())
    });
}

fn nothing_of_a_refused_process_is_delivered(server: Server) {
    let b = Store::identified(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    runtime().block_on(async {
        for lane in [pb::LaneKind::Control, pb::LaneKind::Log] {
            for (final_, refusal) in [(true, pb::Refusal::Fenced), (false, pb::Refusal::Busy)] {
                refuse(&b, StoreId(0xa), final_);
                let (mut raw, ack) = RawStream::greet(&b, hello(1, lane)).await;
                assert_eq!(ack.refusal(), refusal);
                assert!(ack.reason.contains("not the one") && ack.store == 0xb && ack.cluster == CLUSTER);
                assert!(raw.over().await);
            }
        }
        assert!(b.host.with(|log| log.received.is_empty() && log.reached.is_empty()));
        b.host.rejected.lock().unwrap().clear();
        let (_hand, ack) = RawStream::greet(&b, hello(1, pb::LaneKind::Control)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        assert_eq!(ack.lineage.unwrap().lineage, 0x100b);
        b.host.wait("the heartbeat", |log| log.received.len() == 1);
    });
}

fn a_snapshot_of_a_refused_process_is_not_taken(server: Server) {
    let (a, b) = identified_pair(server);
    refuse(&b, a.id, false);
    let image = common::FakeSnapshot { left: 3, piece: vec![1; 100].into(), pause: Duration::ZERO };
    a.transport.send_snapshot(b.id, GROUP, common::install_snapshot(a.id, b.id), Box::new(image));
    a.host.wait("the refusal", |log| log.snapshots_sent == [(StoreId(0xb), GROUP, false)]);
    assert!(b.host.with(|log| log.images.is_empty() && log.sinks_dropped == 0));
}

fn a_permanently_rejected_store_closes_all_its_links(server: Server) {
    let (a, b) = identified_pair(server);
    let c = Store::identified(server, 0xc);
    a.knows(&c);
    c.knows(&a);
    a.wait_up(c.id);
    c.wait_up(a.id);
    // After a temporary rejection, the dialer keeps retrying.
    let d = Store::identified(server, 0xd);
    refuse(&d, a.id, false);
    d.transport.set_peer(a.id, "127.0.0.1:1");
    a.knows(&d);
    eventually("several attempts", || {
        a.link(d.id, Lane::Control, Direction::Outbound).is_some_and(|l| l.attempts >= 2)
    });
    assert!(a.host.with(|log| log.fenced.is_empty()));
    d.host.rejected.lock().unwrap().clear();
    a.wait_up(d.id);
    // A permanent rejection shuts down the dialling store's transport at its next handshake.
    let e = Store::identified(server, 0xe);
    refuse(&e, a.id, true);
    e.transport.set_peer(a.id, "127.0.0.1:1");
    a.knows(&e);
    a.host.wait("the process learns of its rejection", |log| !log.fenced.is_empty());
    for peer in [&b, &c, &d] {
        eventually("no link", || {
            peer.link(a.id, Lane::Control, Direction::Inbound).is_some_and(|l| !l.connected)
                && peer.link(a.id, Lane::Log, Direction::Inbound).is_some_and(|l| !l.connected)
        });
        peer.host.with(|log| log.received.clear());
        a.transport.send(peer.id, GROUP, heartbeat(a.id, peer.id, 9));
    }
    std::thread::sleep(Duration::from_millis(300));
    assert!([&b, &c, &d].iter().all(|peer| peer.host.with(|log| log.received.is_empty())));
    a.host.with(|log| {
        assert_eq!(log.fenced.len(), 1, "once");
        assert!(log.fenced[0].0 == e.id && log.fenced[0].1.contains("not the one"), "{:?}", log.fenced);
    });
}

fn only_the_addressed_store_can_reject_permanently(server: Server) {
    let b = Store::identified(server, 0xb);
    refuse(&b, StoreId(0xa), true);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    let a = Store::identified(server, 0xa);
    // A handshake addressed to another store is rejected before its data directory is checked.
    a.transport.set_peer(StoreId(0xc), b.address.to_string());
    eventually("attempts", || {
        a.link(StoreId(0xc), Lane::Control, Direction::Outbound).is_some_and(|l| l.attempts >= 2)
    });
    assert!(a.host.with(|log| log.fenced.is_empty()));
}

#[test]
fn the_dialer_sends_nothing_to_a_peer_that_it_rejects() {
    let (a, b) = (Store::identified(Server::Tonic, 0xa), Store::identified(Server::Tonic, 0xb));
    refuse(&a, b.id, true);
    b.transport.set_peer(a.id, "127.0.0.1:1");
    a.knows(&b);
    let link = || a.link(b.id, Lane::Control, Direction::Outbound).unwrap();
    eventually("the rejection", || {
        link()
            .last_error
            .is_some_and(|why| why.contains("not accepted as store") && why.contains("not the one"))
    });
    let link = link();
    assert!(!link.connected && link.successes == 0);
    assert!(a.host.with(|log| log.up.is_empty() && log.fenced.is_empty()));
}

fn a_duplicate_process_is_rejected_permanently_once_the_first_proves_alive(server: Server) {
    let (a, b) = identified_pair(server);
    let first = || b.link(a.id, Lane::Control, Direction::Inbound).unwrap();
    let before = first();
    runtime().block_on(async {
        let start = Instant::now();
        let (mut raw, ack) = RawStream::greet(&b, hello(1, pb::LaneKind::Control)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Duplicate, "{}", ack.reason);
        assert!(raw.over().await);
        let reason = loop {
            let (_, ack) = RawStream::greet(&b, hello(1, pb::LaneKind::Log)).await;
            if ack.refusal() == pb::Refusal::Fenced {
                break ack.reason;
            }
            assert_eq!(ack.refusal(), pb::Refusal::Duplicate);
            assert!(start.elapsed() < common::TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert!(reason.contains("another process"), "{reason}");
    });
    let after = first();
    assert_eq!(
        (after.connected, after.attempts, after.disconnections),
        (true, before.attempts, before.disconnections)
    );
    assert!(b.link(a.id, Lane::Control, Direction::Outbound).unwrap().disconnections == 0);
    b.host.with(|log| {
        assert!(log.received.is_empty(), "nothing of the second one");
        assert!(log.admitted.is_empty(), "and so nothing of it is remembered");
    });
}

fn a_duplicate_with_a_wrong_directory_is_rejected_immediately(server: Server) {
    let (a, b) = identified_pair(server);
    for (final_, refusal) in [(false, pb::Refusal::Duplicate), (true, pb::Refusal::Fenced)] {
        refuse(&b, a.id, final_);
        runtime().block_on(async {
            let (mut raw, ack) = RawStream::greet(&b, hello(1, pb::LaneKind::Control)).await;
            assert_eq!(ack.refusal(), refusal, "{}", ack.reason);
            assert!(raw.over().await);
        });
    }
    assert!(b.link(a.id, Lane::Control, Direction::Inbound).unwrap().connected);
}

fn a_restarted_process_is_accepted_once_the_old_one_is_gone(server: Server) {
    let (a, b) = identified_pair(server);
    // No keep-alive probe is due, so only closed sockets reveal that the peer has died.
    let _port = a.kill();
    let start = Instant::now();
    runtime().block_on(async {
        loop {
            assert!(start.elapsed() < common::TIMEOUT, "the process is rejected permanently");
            let (_hand, ack) = RawStream::greet(&b, hello(1, pb::LaneKind::Control)).await;
            if ack.refusal() == pb::Refusal::Unspecified {
                break;
            }
            // The store has not yet seen all sockets of the old process close, so it rejects the new one for
            // now.
            assert_eq!(ack.refusal(), pb::Refusal::Duplicate);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

fn an_unresponsive_process_is_replaced_after_a_timeout(server: Server) {
    let b = Store::identified(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    runtime().block_on(async {
        // The first process keeps its connections open but sends nothing more.
        let start = Instant::now();
        let (mut control, ack) = RawStream::greet(&b, hello(1, pb::LaneKind::Control)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        let (mut log, ack) = RawStream::greet(&b, hello(1, pb::LaneKind::Log)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        let (_, ack) = RawStream::greet(&b, hello(2, pb::LaneKind::Control)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Duplicate);
        b.transport.set_election_timer(FAST_PROBES_MS);
        let _second = loop {
            let (second, ack) = RawStream::greet(&b, hello(2, pb::LaneKind::Control)).await;
            match ack.refusal() {
                pb::Refusal::Unspecified => break second,
                pb::Refusal::Duplicate => {}
                other => panic!("{other:?}: {}", ack.reason),
            }
            assert!(start.elapsed() < common::TIMEOUT);
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        assert!(start.elapsed() > Duration::from_secs(2), "it seemed alive for a while");
        b.transport.set_election_timer(NO_PROBES_MS);
        assert!(control.over().await && log.over().await, "all streams of the old process are closed");
        let (_, ack) = RawStream::greet(&b, hello(1, pb::LaneKind::Log)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Duplicate, "now the old one is the second one");
    });
}

/// A store that resumes after a pause finds abandoned connection attempts in its accept queue. They must not
/// replace the live stream.
fn an_attempt_that_comes_late_does_not_replace_a_newer_stream(server: Server) {
    let b = Store::start(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    let attempt = |attempt| pb::Hello { attempt, ..hello(1, pb::LaneKind::Log) };
    runtime().block_on(async {
        let (_early, ack) = RawStream::greet(&b, attempt(6)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        let (mut newest, ack) = RawStream::greet(&b, attempt(8)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        let (_late, ack) = RawStream::greet(&b, attempt(7)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Busy, "{}", ack.reason);
        assert!(tokio::time::timeout(Duration::from_millis(200), newest.over()).await.is_err(), "it stays");
        // Older versions do not number their connection attempts. Their handshake always replaces the current
        // stream.
        let (_older, ack) = RawStream::greet(&b, attempt(0)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        assert!(newest.over().await);
    });
}

fn processes_without_a_directory_id_replace_each_other(server: Server) {
    let b = Store::start(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    let silent = |incarnation| pb::Hello { lineage: None, ..hello(incarnation, pb::LaneKind::Control) };
    runtime().block_on(async {
        let (mut first, ack) = RawStream::greet(&b, silent(1)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        let (_second, ack) = RawStream::greet(&b, silent(2)).await;
        assert_eq!((ack.refusal(), ack.lineage), (pb::Refusal::Unspecified, None));
        assert!(first.over().await);
    });
    assert!(b.host.with(|log| log.claims.iter().all(|(_, claim)| claim.is_none())));
}
