//! A peer connection that becomes idle frees the memory of its traffic. This test has its own process, with a
//! counting allocator.

mod common;

use std::alloc::System;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use common::{Server, Store, TIMEOUT, append, heartbeat, pair, proposal};
use pontoon_raft_core::types::GroupId;
use pontoon_transport::{Direction, Lane};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Memory that the idle connections between two stores may hold beyond what new connections hold, for both
/// ends together.
const IDLE_BYTES_MAX: usize = 16 << 10;
/// The read buffer that the HTTP/2 library keeps per connection once it has received full 16 KiB frames. The transport
/// cannot free it.
const CONNECTION_BYTES: usize = 32 << 10;
/// Each store opens two connections to its peer: control and log.
const CONNECTIONS: usize = 2;

const GROUPS: u64 = 500;

/// Returns the currently allocated bytes.
fn live_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    // Both totals already include reallocations, so `bytes_reallocated` must not be added.
    stats.bytes_allocated - stats.bytes_deallocated
}

/// Waits until the allocated bytes have stopped falling, and returns their minimum.
fn idle_bytes() -> usize {
    let (mut least, mut since) = (live_bytes(), Instant::now());
    // Wait longer than the probe interval, because the probe's reply acknowledges all frames.
    while since.elapsed() < Duration::from_millis(2500) {
        let now = live_bytes();
        if now < least {
            (least, since) = (now, Instant::now());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    least
}

/// Sends `rounds` rounds of traffic for every group, and waits until all of it has arrived.
fn burst(from: &Store, to: &Store, rounds: u64) {
    let before = to.host.counted.load(Ordering::Relaxed);
    let mut sent = 0;
    for round in 0..rounds {
        let groups = (1..=GROUPS).map(GroupId);
        from.transport.send_all(to.id, groups.clone().map(|g| (g, append(from.id, to.id, 0, 1))));
        from.transport.send_all(to.id, groups.map(|g| (g, heartbeat(from.id, to.id, round))));
        // This entry is too large for one frame, so it is sent in fragments.
        from.transport.send(to.id, GroupId(GROUPS + 1), append(from.id, to.id, 0, 1));
        from.transport.send_proposal(to.id, proposal(1, u128::from(round) + 1, 100_000)).unwrap();
        sent += 2 * GROUPS as usize + 1;
        let until = Instant::now() + TIMEOUT;
        while to.host.counted.load(Ordering::Relaxed) < before + sent {
            assert!(Instant::now() < until, "some messages have not arrived");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    to.host.with(|log| log.proposals.clear());
}

#[test]
fn an_idle_link_frees_its_buffers() {
    // One after the other, because the allocator counts the whole process.
    for server in [Server::Tonic, Server::Pontoon] {
        assert_buffers_are_freed(server);
    }
}

fn assert_buffers_are_freed(server: Server) {
    let (a, b) = pair(server);
    for store in [&a, &b] {
        store.host.count_only.store(true, Ordering::Relaxed);
        for group in 1..=GROUPS {
            store.host.set_entries(GroupId(group), 1, 4000);
        }
        store.host.set_entries(GroupId(GROUPS + 1), 1, 5 << 20);
    }
    // Send one message on each connection, so that the baseline includes one-time allocations.
    for (from, to) in [(&a, &b), (&b, &a)] {
        from.transport.send(to.id, GroupId(1), heartbeat(from.id, to.id, 1));
        from.transport.send(to.id, GroupId(1), append(from.id, to.id, 0, 1));
    }
    let before = idle_bytes();
    burst(&a, &b, 5);
    burst(&b, &a, 5);
    let busy = live_bytes();
    let after = idle_bytes();
    eprintln!("{before} bytes before, {busy} at the end of the burst, {after} when idle");
    for (from, to) in [(&a, &b), (&b, &a)] {
        for lane in [Lane::Control, Lane::Log] {
            let link = from.link(to.id, lane, Direction::Outbound).unwrap();
            assert_eq!((link.disconnections, link.dropped), (0, 0), "{link:?}");
        }
    }
    // Each of the two stores may keep `IDLE_BYTES_MAX`, plus the HTTP/2 read buffers of its connections.
    // Retaining even one frame would add 256 KiB.
    assert!(
        after <= before + 2 * (IDLE_BYTES_MAX + CONNECTIONS * CONNECTION_BYTES),
        "the idle connections still hold {} bytes",
        after.saturating_sub(before)
    );
}
