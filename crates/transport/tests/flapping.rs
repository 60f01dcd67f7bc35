//! A peer whose connections are repeatedly reset does not affect other peers. Each loss is reported once, and
//! the peer is reconnected afterwards.

use crate::common;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use common::*;
use pontoon_raft_core::types::GroupId;
use pontoon_transport::{Direction, Lane};

on_both_servers!(a_flapping_link_costs_the_others_nothing);

/// Number of groups that send to each peer.
const GROUPS: u64 = 50;
/// The test runs at most this many rounds ahead of the healthy peer, so that the send queue cannot overflow.
const ROUNDS_AHEAD_MAX: u64 = 50;
const RESET_EVERY: Duration = Duration::from_millis(200);

/// Returns how long the link flaps: `PONTOON_FLAP_SECONDS`, or 4 s by default.
fn length() -> Duration {
    let seconds = std::env::var("PONTOON_FLAP_SECONDS").ok().and_then(|s| s.parse().ok());
    Duration::from_secs(seconds.unwrap_or(4))
}

fn a_flapping_link_costs_the_others_nothing(server: Server) {
    let (a, b, c) = (Store::start(server, 0xa), Store::start(server, 0xb), Store::start(server, 0xc));
    let (there, back) = (Proxy::to(b.address), Proxy::to(a.address));
    a.transport.set_peer(b.id, there.address.to_string());
    b.transport.set_peer(a.id, back.address.to_string());
    a.knows(&c);
    c.knows(&a);
    a.wait_up(b.id);
    b.wait_up(a.id);
    a.wait_up(c.id);
    for group in 1..=GROUPS {
        a.host.set_entries(GroupId(group), 1, 4000);
    }
    let lanes = [Lane::Control, Lane::Log];
    let epochs = || -> u64 {
        lanes.iter().map(|lane| a.link(b.id, *lane, Direction::Outbound).unwrap().attempts).sum()
    };
    let before = epochs();
    let (start, mut reset, mut rounds) = (Instant::now(), Instant::now(), 0u64);
    while start.elapsed() < length() {
        for to in [b.id, c.id] {
            a.transport.send_all(to, (1..=GROUPS).map(|group| (GroupId(group), append(a.id, to, 0, 1))));
        }
        rounds += 1;
        c.host
            .wait("the healthy peer", |log| log.received.len() as u64 / GROUPS + ROUNDS_AHEAD_MAX >= rounds);
        if reset.elapsed() >= RESET_EVERY {
            there.reset();
            back.reset();
            reset = Instant::now();
        }
        b.host.with(|log| log.received.clear());
        std::thread::sleep(Duration::from_millis(5));
    }
    let lost = a.host.with(|log| log.unreachable.iter().filter(|r| r.0 == b.id).count() as u64);
    // A group may be notified of a loss once per failed connection attempt or broken stream. Add 4 for
    // attempts that are still in progress and not counted yet.
    let epochs = 2 * (epochs() - before) + 4;
    eprintln!("{rounds} rounds, {lost} reports of {GROUPS} groups in at most {epochs} epochs");
    assert!(lost <= GROUPS * epochs, "{lost} reports of {GROUPS} groups in {epochs} epochs");
    // The other peer lost no messages, and no losses were reported for it.
    c.host.wait("all of the other link's", |log| log.received.len() as u64 == rounds * GROUPS);
    assert!(a.host.with(|log| log.unreachable.iter().all(|r| r.0 == b.id)));
    assert_eq!(a.link(c.id, Lane::Log, Direction::Outbound).unwrap().disconnections, 0);
    // The connection resets have stopped, so the link to `b` must recover.
    b.host.with(|log| log.received.clear());
    // Resend as a leader would, because the last reset may not have taken effect yet.
    eventually("every group reaches the peer again", || {
        let arrived: HashSet<_> = b.host.with(|log| log.received.iter().map(|r| r.1).collect());
        let missing = (1..=GROUPS).map(GroupId).filter(|group| !arrived.contains(group));
        a.transport.send_all(b.id, missing.map(|group| (group, append(a.id, b.id, 0, 1))));
        arrived.len() as u64 == GROUPS
    });
    a.wait_up(b.id);
}
