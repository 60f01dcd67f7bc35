//! Messages too large for a frame are fragmented, interleaved with other messages, and use bounded memory.

use crate::common;

use std::sync::atomic::Ordering;

use common::*;
use pontoon_proto::peer::features;
use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_raft_core::message::Message;
use pontoon_raft_core::types::{EntryId, GroupId, StoreId};
use pontoon_transport::{Direction, Lane, ProposalOutcome};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

on_both_servers!(
    a_large_entry_stays_in_order_within_its_group,
    large_messages_of_many_groups_all_arrive,
    a_stream_that_breaks_mid_message_is_reported,
    invalid_fragments_close_the_stream,
    a_hot_group_does_not_hold_up_others
);

const LARGE: usize = 8 << 20;

fn is_large(message: &Message) -> bool {
    entries_of(message).first().is_some_and(|entry| entry.size_bytes() > 1 << 20)
}

/// A large entry arrives before the later messages of its own group.
fn a_large_entry_stays_in_order_within_its_group(server: Server) {
    let (a, b) = pair(server);
    a.host.set_entries(GroupId(1), 2, LARGE);
    a.host.set_entries(GroupId(2), 200, 1000);
    let large = [(GroupId(1), append(a.id, b.id, 0, 1))];
    let small = (0..200).map(|n| (GroupId(2), append(a.id, b.id, n, n + 1)));
    // A leader sends an empty append to check that its earlier entries arrived. That append must not overtake
    // the large entry.
    let behind = [(GroupId(1), append(a.id, b.id, 1, 1)), (GroupId(1), append(a.id, b.id, 1, 2))];
    a.transport.send_all(b.id, large.into_iter().chain(small).chain(behind));
    b.host.wait("everything", |log| log.received.len() == 203);
    b.host.with(|log| {
        // This test checks only the order of group 1's messages. The frame builder's unit tests check that
        // other groups' small messages do not wait for the large one.
        let large = log.received.iter().position(|r| is_large(&r.2)).unwrap();
        eprintln!("{large} of 200 small messages came before the large one that was sent first");
        let prev: Vec<_> = log
            .received
            .iter()
            .filter(|r| r.1 == GroupId(1))
            .map(|(_, _, message)| (entries_of(message).len(), is_large(message)))
            .collect();
        assert_eq!(prev, [(1, true), (0, false), (1, true)], "the large group's own order holds");
    });
    let out = a.link(b.id, Lane::Log, Direction::Outbound).unwrap();
    assert!(out.frames > 2 * LARGE as u64 / (300 << 10), "no frame is larger than a few fragments: {out:?}");
    assert_eq!((out.messages, out.dropped, out.large_bytes, out.waits_for), (203, 0, 0, None));
    let link = b.link(a.id, Lane::Log, Direction::Inbound).unwrap();
    assert_eq!((link.messages, link.dropped, link.refused_frames, link.large_bytes), (203, 0, 0, 0));
    eventually("all is processed", || b.transport.received_bytes_waiting() == 0);
    assert!(a.host.with(|log| log.unreachable.is_empty()));
}

/// Large entries of many groups all arrive, as do large proposals.
fn large_messages_of_many_groups_all_arrive(server: Server) {
    let (a, b) = pair(server);
    for group in 1..=20 {
        a.host.set_entries(GroupId(group), 3, 3 << 20);
    }
    for n in 0..3 {
        for group in 1..=20 {
            a.transport.send(b.id, GroupId(group), append(a.id, b.id, n, n + 1));
        }
    }
    a.transport.send_proposal(b.id, proposal(1, 42, 2 << 20)).unwrap();
    let mut next = [1u64; 21];
    let mut arrived = 0;
    eventually("all entries", || {
        let received = b.host.with(|log| std::mem::take(&mut log.received));
        for (_, group, message) in &received {
            for entry in entries_of(message) {
                assert_eq!(entry.index.0, next[group.0 as usize], "in order");
                next[group.0 as usize] += 1;
                arrived += 1;
            }
        }
        arrived == 60
    });
    b.host.wait("the proposal", |log| !log.proposals.is_empty());
    b.host.with(|log| assert_eq!(log.proposals[0].1, proposal(1, 42, 2 << 20)));
    assert_eq!(b.link(a.id, Lane::Log, Direction::Inbound).unwrap().dropped, 0);
}

/// If a stream breaks during large messages, their groups are notified, a proposal is reported as not sent, and the
/// receiver frees the partial data.
fn a_stream_that_breaks_mid_message_is_reported(server: Server) {
    let b = Store::start(server, 0xb);
    let proxy = Proxy::to(b.address);
    let a = Store::start(server, 0xa);
    a.transport.set_peer(b.id, proxy.address.to_string());
    b.knows(&a);
    a.wait_up(b.id);
    b.wait_up(a.id);
    a.host.set_entries(GroupId(7), 1, 1000);
    a.host.set_entries(GroupId(1), 1, LARGE);
    // Drop the acknowledgements, so that the sender stalls in the middle of the large message once its
    // in-flight window (half of the queue's byte limit) is full.
    proxy.set(ProxyFault::DropReplies);
    a.transport.send_proposal(b.id, proposal(7, 42, 6 << 20)).unwrap();
    let out = || a.link(b.id, Lane::Log, Direction::Outbound).unwrap();
    eventually("it has begun", || out().large_bytes > 0);
    // This append overtakes the large proposal.
    a.transport.send(b.id, GroupId(7), append(a.id, b.id, 0, 1));
    let held = || b.link(a.id, Lane::Log, Direction::Inbound).unwrap().large_bytes;
    eventually("part of the message has arrived", || held() > 1 << 20);
    assert!(b.transport.received_bytes_waiting() > 1 << 20, "it is in the budget");
    assert!(out().large_bytes > 0 && out().waits_for.is_some(), "{:?}", out());
    // A keep-alive probe detects that the connection is dead.
    a.transport.set_election_timer(FAST_PROBES_MS);
    a.host.wait("the loss is reported", |log| {
        log.unreachable.contains(&(b.id, GroupId(7))) && !log.replies.is_empty()
    });
    a.host.with(|log| {
        assert_eq!(log.unreachable.iter().filter(|r| r.1 == GroupId(7)).count(), 1, "once");
        let (_, reply) = &log.replies[0];
        assert_eq!((reply.id, &reply.outcome), (EntryId(42), &ProposalOutcome::NotSent));
    });
    eventually("it is free again", || b.transport.received_bytes_waiting() == 0 && held() == 0);
    assert!(b.host.with(|log| log.proposals.is_empty()));
    // The next stream starts without any partially received message.
    a.transport.set_election_timer(NO_PROBES_MS);
    proxy.set(ProxyFault::Healthy);
    a.wait_up(b.id);
    a.transport.send(b.id, GroupId(1), append(a.id, b.id, 0, 1));
    b.host.wait("whole", |log| log.received.iter().any(|r| is_large(&r.2)));
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Invalid fragments close the stream and free its other partial messages.
fn invalid_fragments_close_the_stream(server: Server) {
    let mut config = config(0xb);
    config.limits.receive_bytes_max = 4 << 20;
    let b = Store::with(server, config);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    let piece = |message, offset: u64, total, bytes: usize| pb::Piece {
        message,
        offset,
        data: vec![9; bytes].into(),
        total,
        of: if offset == 0 { pb::PieceOf::Append.into() } else { 0 },
        charge: total,
    };
    let frame = |pieces: Vec<pb::Piece>| pb::LaneFrame { pieces, ..pb::LaneFrame::default() };
    let many = (1..=9).map(|n| frame(vec![piece(n, 0, 1000, 10)])).collect();
    let cases: [(&str, pb::LaneKind, u64, Vec<pb::LaneFrame>); 5] = [
        ("a gap", pb::LaneKind::Log, 0, vec![frame(vec![piece(1, 0, 1000, 10), piece(1, 11, 0, 10)])]),
        ("too many at a time", pb::LaneKind::Log, 0, many),
        // A stream starts with 256 KiB of flow-control credit, which does not cover this message.
        ("no credit", pb::LaneKind::Log, features::CREDITS, vec![frame(vec![piece(1, 0, 3 << 20, 10)])]),
        ("an impossible length", pb::LaneKind::Log, 0, vec![frame(vec![piece(1, 0, u64::MAX, 10)])]),
        ("another lane", pb::LaneKind::Control, 0, vec![frame(vec![piece(1, 0, 1000, 10)])]),
    ];
    runtime().block_on(async {
        for (what, lane, features, bad) in cases {
            let mut client = PeerClient::connect(format!("http://{}", b.address)).await.unwrap();
            let (frames, stream) = mpsc::channel(8);
            let hello = pb::Hello {
                protocol_version: 1,
                cluster: CLUSTER,
                store: 0xa,
                to_store: 0xb,
                lane: lane.into(),
                features: features | PREVIOUS_RELEASE,
                incarnation: 1,
                ..pb::Hello::default()
            };
            frames.send(pb::LaneFrame { hello: Some(hello), ..Default::default() }).await.unwrap();
            let mut replies = client.lane(ReceiverStream::new(stream)).await.unwrap().into_inner();
            assert!(replies.message().await.unwrap().unwrap().hello_ack.is_some());
            for frame in bad {
                let _ = frames.send(frame).await;
            }
            // Keep the sender open until the store ends the stream, because dropping it would end the stream
            // too.
            let ended = async { while let Ok(Some(_)) = replies.message().await {} };
            tokio::time::timeout(TIMEOUT, ended).await.unwrap_or_else(|_| panic!("{what}: not ended"));
            drop(frames);
        }
    });
    eventually("nothing is held", || b.transport.received_bytes_waiting() == 0);
    assert!(b.host.with(|log| log.received.is_empty()));
}

/// A group that saturates a slow receiver is throttled by flow control. Other groups wait only for its share
/// of one round-robin round, not for its whole backlog, and nothing is dropped.
fn a_hot_group_does_not_hold_up_others(server: Server) {
    const HOT: u64 = 400;
    let mut slow = config(0xb);
    slow.limits.receive_bytes_max = 1 << 20;
    let b = Store::with(server, slow);
    b.host.hold_permits.store(true, Ordering::Relaxed);
    let (a, b) = linked(Store::start(server, 0xa), b);
    a.host.set_entries(GroupId(1), HOT, 16 << 10);
    a.transport.send_all(b.id, (0..HOT).map(|n| (GroupId(1), append(a.id, b.id, n, n + 1))));
    let waits = || a.link(b.id, Lane::Log, Direction::Outbound).unwrap();
    eventually("the credit is used up", || {
        waits().waits_for == Some(pontoon_transport::WaitsFor::Credit) && waits().queued_messages > 100
    });
    // Nine other groups each send a tenth as many entries as the busy group.
    for group in 2..=10 {
        a.host.set_entries(GroupId(group), HOT / 10, 16 << 10);
    }
    let one = |n| (2..=10).map(move |group| (GroupId(group), (n, n + 1)));
    let others =
        (0..HOT / 10).flat_map(one).map(|(group, (prev, last))| (group, append(a.id, b.id, prev, last)));
    a.transport.send_all(b.id, others);
    // Count on the sender, because messages that it sent before the others may not have arrived yet.
    let before = waits().messages as usize;
    eventually("everything is processed, a little at a time", || {
        let done: Vec<_> = b.host.with(|log| {
            let n = log.permits.len().min(4);
            log.permits.drain(..n).collect()
        });
        drop(done);
        b.host.with(|log| log.received.len() as u64 == 10 * (HOT / 10) - HOT / 10 + HOT)
    });
    let order: Vec<u64> = b.host.with(|log| log.received.iter().map(|r| r.1.0).collect());
    let last_of_others = order.iter().rposition(|group| *group != 1).unwrap();
    let hot_meanwhile = order[before..last_of_others].iter().filter(|group| **group == 1).count();
    // Each group may send 256 KiB, or 16 entries, per round-robin round. The other groups have 40 entries
    // each, so they need three rounds.
    assert!(
        hot_meanwhile <= 5 * 17,
        "{hot_meanwhile} of the hot group's entries went before the others were done"
    );
    let link = b.link(a.id, Lane::Log, Direction::Inbound).unwrap();
    assert_eq!((link.dropped, waits().dropped), (0, 0));
    assert!(a.host.with(|log| log.unreachable.is_empty()));
}
