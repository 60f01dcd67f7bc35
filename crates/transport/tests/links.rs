//! Two transports over loopback, from the first message to the death of a store.

use crate::common;

use std::sync::atomic::Ordering;
use std::time::Duration;

use common::{
    Log, Proxy, ProxyFault, Server, Store, append, entries_of, eventually, heartbeat, pair, proposal,
};
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, ReplicaId, StoreId, Term};
use pontoon_transport::{Direction, Lane, NotQueued, ProposalOutcome, ProposalReply, QueueFull, StateWanted};

on_both_servers!(
    messages_arrive_in_order_on_their_lanes,
    disk_stalls_are_reported_to_peers,
    the_leader_count_is_reported_to_peers,
    a_snapshot_request_is_delivered_without_other_traffic,
    waiting_messages_share_frames,
    a_long_interval_is_sent_in_parts_and_a_stale_one_is_cancelled,
    forwarded_proposals_get_replies,
    a_killed_store_is_noticed_at_once_and_found_again,
    an_idle_link_stays_up_and_follows_the_election_timer,
    a_busy_link_measures_its_round_trip_time,
    a_full_log_lane_does_not_delay_the_control_lane,
    over_the_receive_budget_entries_wait_and_control_goes_on,
    over_the_receive_budget_relayed_commands_are_refused,
    a_removed_peer_is_refused,
    a_peer_that_moved_is_followed
);

fn messages_arrive_in_order_on_their_lanes(server: Server) {
    let (a, b) = pair(server);
    for group in 1..=4 {
        a.host.set_entries(GroupId(group), 100, 300);
    }
    for i in 0..100 {
        a.transport.send(b.id, GroupId(i % 4 + 1), heartbeat(a.id, b.id, i + 1));
        a.transport.send(b.id, GroupId(i % 4 + 1), append(a.id, b.id, i, i + 1));
    }
    b.host.wait("all messages", |log| log.received.len() == 200);
    b.host.with(|log| {
        let serials: Vec<u64> =
            log.received.iter().filter(|r| entries_of(&r.2).is_empty()).map(|r| r.2.term.0).collect();
        assert_eq!(serials, (1..=100).collect::<Vec<_>>());
        let indexes: Vec<u64> =
            log.received.iter().flat_map(|r| entries_of(&r.2)).map(|e| e.index.0).collect();
        assert_eq!(indexes, (1..=100).collect::<Vec<_>>());
        assert!(log.received.iter().all(|r| r.0 == a.id && r.2.from.store == a.id && r.2.to.store == b.id));
    });
    let control = a.link(b.id, Lane::Control, Direction::Outbound).unwrap();
    let log = a.link(b.id, Lane::Log, Direction::Outbound).unwrap();
    assert_eq!((control.messages, log.messages), (100, 100));
    assert_eq!((control.queued_messages, control.successes, control.disconnections), (0, 1, 0));
    assert_eq!(control.name, "store-11");
    let inbound = b.link(a.id, Lane::Log, Direction::Inbound).unwrap();
    assert!(inbound.connected && inbound.messages == 100 && inbound.refused_frames == 0);
    // Store `b` responds over its own outbound connections, not over those that `a` opened.
    b.transport.send(a.id, GroupId(1), heartbeat(b.id, a.id, 7));
    a.host.wait("the answer", |log| log.received.len() == 1);
}

/// A store with a stalled disk still responds, so it must tell its peers not to rely on it.
fn disk_stalls_are_reported_to_peers(server: Server) {
    let (a, b) = pair(server);
    let says = |millis| {
        a.host.disk_waits_ms.store(millis, Ordering::Relaxed);
        a.transport.send(b.id, GroupId(1), heartbeat(a.id, b.id, 1));
    };
    let heard = || b.link(a.id, Lane::Control, Direction::Inbound).map(|link| link.disk_waits.as_millis());
    says(3_000);
    eventually("the peer receives the report", || heard() == Some(3_000));
    // A disk wait as short as a normal sync is not reported to the peer as a stall.
    says(20);
    eventually("and that it is over", || heard() == Some(0));
}

fn the_leader_count_is_reported_to_peers(server: Server) {
    let (a, b) = pair(server);
    for groups in [7, 0] {
        a.host.leads.store(groups, Ordering::Relaxed);
        a.transport.send(b.id, GroupId(1), heartbeat(a.id, b.id, 1));
        eventually("the peer receives the report", || {
            b.link(a.id, Lane::Control, Direction::Inbound).map(|link| link.leads) == Some(groups)
        });
    }
}

/// A snapshot request must be delivered without a preceding Raft message, because an idle group sends none.
fn a_snapshot_request_is_delivered_without_other_traffic(server: Server) {
    let (a, b) = pair(server);
    let replica = |store| ReplicaId { store, number: 1 };
    let (group, at_least) = (GroupId(1), LogIndex(0));
    let wanted = StateWanted { group, from: replica(a.id), to: replica(b.id), at_least };
    eventually("the request is delivered", || {
        a.transport.want_state(b.id, wanted);
        b.host.with(|log| log.states_wanted.contains(&(a.id, wanted)))
    });
    b.host.with(|log| assert!(log.received.is_empty() && !log.admitted.is_empty()));
}

fn waiting_messages_share_frames(server: Server) {
    let (a, b) = pair(server);
    a.transport.send_all(b.id, (0..5000).map(|i| (GroupId(i), heartbeat(a.id, b.id, i + 1))));
    b.host.wait("all", |log| log.received.len() == 5000);
    let batches = b.host.with(|log| log.batches.len());
    assert!(batches < 50, "5000 messages took {batches} frames");
}

fn a_long_interval_is_sent_in_parts_and_a_stale_one_is_cancelled(server: Server) {
    let (a, b) = pair(server);
    a.host.set_entries(GroupId(1), 3000, 1000);
    a.transport.send(b.id, GroupId(1), append(a.id, b.id, 0, 3000));
    // The transport cancels the next two appends: the first ends beyond the log, and the second is for an
    // unknown group.
    a.transport.send(b.id, GroupId(1), append(a.id, b.id, 0, 3001));
    a.transport.send(b.id, GroupId(2), append(a.id, b.id, 0, 1));
    a.transport.send(b.id, GroupId(1), append(a.id, b.id, 2999, 3000));
    b.host.wait("the last", |log| {
        log.received.iter().filter(|r| entries_of(&r.2).last().is_some_and(|e| e.index.0 == 3000)).count()
            == 2
    });
    b.host.with(|log| {
        let mut next = 1;
        let last = log.received.len() - 1;
        assert!(last >= 3, "3 MB fit in {last} frames of at most 1 MiB");
        for (_, _, message) in &log.received[..last] {
            for entry in entries_of(message) {
                assert_eq!(entry.index, LogIndex(next));
                next += 1;
            }
        }
        assert_eq!(next, 3001);
    });
    assert_eq!(a.link(b.id, Lane::Log, Direction::Outbound).unwrap().cancelled, 2);
    assert!(a.host.with(|log| log.unreachable.is_empty()));
}

fn forwarded_proposals_get_replies(server: Server) {
    let (a, b) = pair(server);
    a.transport.send_proposal(b.id, proposal(3, 77, 500)).unwrap();
    b.host.wait("the proposal", |log| log.proposals.len() == 1);
    assert_eq!(b.host.with(|log| log.proposals[0].clone()), (a.id, proposal(3, 77, 500)));
    let outcomes = [
        ProposalOutcome::Accepted { index: LogIndex(9), term: Term(5) },
        ProposalOutcome::NotLeader { leader: None },
        ProposalOutcome::NotLeader { leader: Some(ReplicaId { store: a.id, number: 4 }) },
        ProposalOutcome::Overloaded,
        ProposalOutcome::InProgress,
        ProposalOutcome::Failed { reason: "no such group".to_owned() },
    ];
    for outcome in outcomes.clone() {
        b.transport.send_proposal_reply(
            a.id,
            ProposalReply { group: GroupId(3), id: EntryId(77), term: Term(6), number: 2, outcome },
        );
    }
    a.host.wait("the answers", |log| log.replies.len() == outcomes.len());
    assert_eq!(
        a.host.with(|log| log.replies.iter().map(|r| r.1.outcome.clone()).collect::<Vec<_>>()),
        outcomes
    );

    let huge = proposal(3, 78, 16 << 20);
    assert!(matches!(
        a.transport.send_proposal(b.id, huge),
        Err(QueueFull { why: NotQueued::TooLarge { .. }, .. })
    ));
    let stranger = StoreId(0xdead);
    assert_eq!(
        a.transport.send_proposal(stranger, proposal(3, 79, 1)),
        Err(QueueFull { to: stranger, why: NotQueued::UnknownStore })
    );
}

fn a_killed_store_is_noticed_at_once_and_found_again(server: Server) {
    let (a, b) = pair(server);
    let (id, address) = (b.id, b.address);
    // Let the connection last long enough to count as stable, so that reconnecting starts without back-off.
    std::thread::sleep(Duration::from_millis(1100));
    // No keep-alive probe is due, so only closed sockets reveal that the peer has died.
    let _port = b.kill();
    a.host.wait("refused", |log| log.down.iter().any(|d| d.1));
    a.host.with(|log| {
        let told: Vec<_> = log.down.iter().map(|d| (d.0, d.1)).collect();
        assert_eq!(told, [(id, false), (id, true)], "down at once, then known to be gone, each once");
    });
    // Between connection attempts the send queue is closed, so forwarding a proposal fails.
    eventually("a refusal", || a.transport.send_proposal(id, proposal(1, 1, 10)).is_err());

    let b = Store::at(server, common::config(id.0), address);
    b.knows(&a);
    a.wait_up(id);
    b.wait_up(a.id);
    a.host.wait("the second link_up", |log| log.up.len() == 2);
    a.transport.send(id, GroupId(1), heartbeat(a.id, id, 5));
    b.host.wait("a message", |log| log.received.len() == 1);
}

#[test]
fn a_store_that_comes_back_late_is_dialed_when_it_says_hello() {
    let (a, b) = pair(Server::Tonic);
    let (id, address, mut b) = (b.id, b.address, Some(b));
    let backoff = || a.link(id, Lane::Control, Direction::Outbound).unwrap().backoff;
    // On a busy machine the back-off can end before the handshake of the restarted store arrives. Then the test repeats.
    eventually("a handshake resets the back-off", || {
        let _port = b.take().unwrap().kill();
        // Wait until `a` has used up its immediate reconnection attempts and its back-off is long.
        eventually("down", || !a.link(id, Lane::Control, Direction::Outbound).unwrap().connected);
        eventually("back-off", || backoff() >= Duration::from_secs(2));
        b.insert(Store::at(Server::Tonic, common::config(id.0), address)).knows(&a);
        a.wait_up(id);
        // A connection that had waited for the back-off would still report it.
        backoff().is_zero()
    });
}

#[test]
fn messages_queued_on_a_broken_stream_are_reported_once() {
    let b = Store::start(Server::Tonic, 0xb);
    let proxy = Proxy::to(b.address);
    let a = Store::start(Server::Tonic, 0xa);
    b.knows(&a);
    a.transport.set_peer(b.id, proxy.address.to_string());
    a.wait_up(b.id);
    let (bound, size) = (2 << 20, 32 << 10);
    a.transport.set_backlog_threshold(10_000, bound);
    for group in 1..=3 {
        a.host.set_entries(GroupId(group), 1, 10);
    }
    // The peer stops reading. Send proposals until the send queue rejects one. Before any stay queued, half
    // of the queue's byte limit plus one message can be in flight.
    proxy.set(ProxyFault::NeverReads);
    let more_than_goes = u32::try_from(bound / 2 / size).unwrap() + 2;
    let mut accepted = 0u32;
    let full = loop {
        match a.transport.send_proposal(b.id, proposal(1, u128::from(accepted) + 1, size)) {
            Ok(()) => accepted += 1,
            Err(full) if accepted >= more_than_goes => break full,
            Err(_) => std::thread::sleep(Duration::from_millis(1)),
        }
    };
    assert!(matches!(full.why, NotQueued::Bytes { .. }), "{full}");
    let link = || a.link(b.id, Lane::Log, Direction::Outbound).unwrap();
    assert!(link().queued_bytes <= bound, "{:?}", link());
    // A frame that is still being built may have emptied the queue before it filled up. That counts as a drain once it is sent.
    eventually("the last frame", || {
        let link = link();
        link.in_flight_bytes + link.queued_bytes >= accepted as usize * size
    });
    // These groups' messages are rejected by the full queue, or are still queued when the link fails.
    for _ in 0..1000 {
        for group in 1..=3 {
            a.transport.send(b.id, GroupId(group), append(a.id, b.id, 0, 1));
        }
    }
    assert_eq!(link().disconnections, 0);
    a.transport.set_election_timer(500);
    // A keep-alive probe detects the dead connection. The send queue is then emptied, and each proposal in it
    // is reported as not sent. The test cannot know how many, because the sockets may have accepted more
    // proposals since the queue filled up.
    eventually("the probe", || link().disconnections == 1);
    a.host.wait("not sent", |log| log.replies.last().is_some_and(|r| r.1.id.0 == u128::from(accepted)));
    a.host.wait("reports", |log| log.unreachable.len() >= 3);
    a.host.with(|log| {
        assert!(log.replies.iter().all(|r| r.1.outcome == ProposalOutcome::NotSent));
        let ids: Vec<u128> = log.replies.iter().map(|r| r.1.id.0).collect();
        // The proposals that are reported as not sent must be the newest ones, in order and without gaps. The
        // older ones were written to the stream, so their outcome is unknown.
        let first = u128::from(accepted) - ids.len() as u128 + 1;
        assert_eq!(ids, (first..=u128::from(accepted)).collect::<Vec<_>>());
        // The queue never drained and no new stream opened, so each group is notified of its losses only
        // once.
        let mut told: Vec<u64> = log.unreachable.iter().map(|(_, group)| group.0).collect();
        told.sort_unstable();
        assert_eq!(told, [1, 2, 3]);
    });
    assert_eq!((link().queued_messages, link().queued_bytes), (0, 0));
    assert!(link().last_error.is_some());
}

fn an_idle_link_stays_up_and_follows_the_election_timer(server: Server) {
    let (a, b) = pair(server);
    a.transport.set_election_timer(500);
    // A connection whose probes were not answered would be dropped after two intervals.
    let interval = Duration::from_millis(1500);
    eventually("both connections outlast two probes", || {
        let has_lasted = |lane| {
            let link = a.link(b.id, lane, Direction::Outbound).unwrap();
            link.connected && link.probe_interval == interval && link.since > 2 * interval + interval / 3
        };
        let is_probed = a.transport.round_trips().iter().all(|(_, _, times)| times.count() >= 2);
        is_probed && has_lasted(Lane::Control) && has_lasted(Lane::Log)
    });
}

fn a_busy_link_measures_its_round_trip_time(server: Server) {
    let (a, b) = pair(server);
    // No keep-alive probe is due during the test.
    a.transport.set_election_timer(3_600_000);
    eventually("a probe returns", || {
        a.transport.send_all(b.id, (1..=500).map(|i| (GroupId(i), heartbeat(a.id, b.id, i))));
        a.transport.round_trip(b.id).is_some()
    });
    let id = b.id;
    let _port = b.kill();
    eventually("the broken link has no round-trip time", || a.transport.round_trip(id).is_none());
}

/// Heartbeats overtake the appends that were queued before them.
fn a_full_log_lane_does_not_delay_the_control_lane(server: Server) {
    /// The number of queued appends, of 200 KB each.
    const BACKLOG: usize = 100;
    let (a, b) = pair(server);
    a.host.set_entries(GroupId(1), 1, 200_000);
    let (mut outstanding, mut overtaken) = (0, Vec::new());
    for serial in 1000..1011 {
        a.transport.send_all(b.id, (outstanding..BACKLOG).map(|_| (GroupId(1), append(a.id, b.id, 0, 1))));
        a.transport.send(b.id, GroupId(2), heartbeat(a.id, b.id, serial));
        let position = |log: &Log| log.received.iter().position(|r| r.2.term.0 == serial);
        // Wait for an append too, so that the next heartbeat is sent while the log lane is busy.
        b.host.wait("the heartbeat", |log| position(log).is_some() && log.received.len() > 1);
        b.host.with(|log| {
            overtaken.push(BACKLOG - position(log).unwrap());
            outstanding = BACKLOG - (log.received.len() - 1);
            log.received.clear();
        });
    }
    overtaken.sort_unstable();
    assert!(
        overtaken[overtaken.len() / 2] > BACKLOG / 2,
        "appends that each heartbeat overtook: {overtaken:?}"
    );
}

/// Returns two connected stores. The second has a receive budget of 1 MiB and processes nothing.
fn pair_with_a_small_budget(server: Server) -> (Store, Store) {
    let mut config = common::config(0xb);
    config.limits.receive_bytes_max = 1 << 20;
    let (a, b) = common::linked(Store::start(server, 0xa), Store::with(server, config));
    b.host.hold_permits.store(true, Ordering::Relaxed);
    (a, b)
}

fn over_the_receive_budget_entries_wait_and_control_goes_on(server: Server) {
    let (a, b) = pair_with_a_small_budget(server);
    a.host.set_entries(GroupId(1), 1000, 1000);
    for i in 0..400u64 {
        a.transport.send(b.id, GroupId(1), append(a.id, b.id, i, i + 10));
    }
    eventually("the queued messages", || {
        let link = a.link(b.id, Lane::Log, Direction::Outbound).unwrap();
        link.queued_messages > 0 && link.credit_bytes.is_some_and(|left| left < 11_000)
    });
    a.transport.send(b.id, GroupId(2), heartbeat(a.id, b.id, 99));
    b.host.wait("control", |log| log.received.iter().any(|r| r.2.term.0 == 99));
    assert!(b.transport.received_bytes_waiting() <= 1 << 20);
    // Processing the received messages (dropping their permits) frees the receive memory budget.
    b.host.hold_permits.store(false, Ordering::Relaxed);
    b.host.with(|log| log.permits.clear());
    eventually("release", || {
        b.host.with(|log| log.permits.clear());
        b.transport.received_bytes_waiting() == 0
    });
    // Flow control may split an append into several messages, but all its entries must arrive.
    b.host.wait("all entries", |log| {
        log.received.iter().map(|r| entries_of(&r.2).len()).sum::<usize>() == 4000
    });
    assert_eq!(b.link(a.id, Lane::Log, Direction::Inbound).unwrap().dropped, 0);
    assert!(a.host.with(|log| log.unreachable.is_empty()));
}

/// Forwarded commands must count against the receive budget even after delivery, or they could accumulate
/// without bound.
fn over_the_receive_budget_relayed_commands_are_refused(server: Server) {
    let (a, b) = pair_with_a_small_budget(server);
    for id in 1..=200 {
        a.transport.send_proposal(b.id, proposal(3, id, 10_000)).unwrap();
    }
    eventually("an end for each", || {
        b.host.with(|log| log.proposals.len()) + a.host.with(|log| log.replies.len()) == 200
    });
    assert!(b.transport.received_bytes_waiting() <= 1 << 20);
    a.host.with(|log| {
        assert!(log.replies.len() >= 95, "{} refused", log.replies.len());
        assert!(log.replies.iter().all(|(_, reply)| reply.outcome == ProposalOutcome::Overloaded));
    });
    b.host.hold_permits.store(false, Ordering::Relaxed);
    b.host.with(|log| log.permits.clear());
    assert_eq!(b.transport.received_bytes_waiting(), 0);
    a.transport.send_proposal(b.id, proposal(3, 999, 10_000)).unwrap();
    b.host.wait("one more", |log| log.proposals.iter().any(|p| p.1.id == EntryId(999)));
}

fn a_removed_peer_is_refused(server: Server) {
    let (a, b) = pair(server);
    b.transport.remove_peer(a.id);
    a.host.wait("down", |log| !log.down.is_empty());
    eventually("refused", || {
        let link = a.link(b.id, Lane::Control, Direction::Outbound).unwrap();
        link.last_error.is_some_and(|e| e.contains("unknown_store"))
    });
    assert!(b.transport.links().is_empty());
    // Once `b` adds `a` as a peer again, `a` can reconnect.
    b.knows(&a);
    a.wait_up(b.id);
}

fn a_peer_that_moved_is_followed(server: Server) {
    let (a, b) = pair(server);
    let proxy = Proxy::to(b.address);
    a.transport.set_peer(b.id, proxy.address.to_string());
    eventually("moved", || {
        [Lane::Control, Lane::Log]
            .iter()
            .all(|lane| a.link(b.id, *lane, Direction::Outbound).unwrap().successes == 2)
    });
    assert!(proxy.accepted.load(Ordering::Relaxed) >= 2);
    a.wait_up(b.id);
    a.transport.send(b.id, GroupId(1), heartbeat(a.id, b.id, 1));
    b.host.wait("a message", |log| !log.received.is_empty());
}

#[test]
fn the_backlog_threshold_acts_at_once() {
    let (a, b) = pair(Server::Tonic);
    a.transport.set_backlog_threshold(0, 0);
    // With a limit of zero, the queue accepts a message only while it is empty. Set the heartbeats' `doubt`
    // field (the sender may have lost its log tail), so that they are not coalesced into one message.
    let one_by_one = |group| {
        let doubt = Some(pontoon_raft_core::types::DoubtId(7));
        (GroupId(group), pontoon_raft_core::message::Message { doubt, ..heartbeat(a.id, b.id, group) })
    };
    a.transport.send_all(b.id, (0..2000).map(one_by_one));
    a.host.wait("reports", |log| log.unreachable.len() > 1000);
    a.transport.set_backlog_threshold(10_000, 8 << 20);
    b.host.with(|log| log.received.clear());
    a.transport.send_all(b.id, (0..2000).map(one_by_one));
    b.host.wait("all", |log| log.received.len() >= 2000);
}
