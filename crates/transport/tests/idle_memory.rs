//! A peer connection that becomes idle frees the memory of its traffic. This test has its own process, with a
//! counting allocator.

mod common;

use std::alloc::System;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use common::{
    FAST_PROBES_MS, NO_PROBES_MS, Server, Store, TIMEOUT, append, eventually, heartbeat, pair, proposal,
};
use pontoon_raft_core::types::GroupId;
use pontoon_transport::Direction;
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

/// Waits until a keep-alive probe was answered on each connection. Its reply acknowledges all frames.
fn acknowledge_all(stores: [&Store; 2]) {
    let answered =
        |store: &Store| store.transport.round_trips().into_iter().map(|(_, _, times)| times.count());
    let before = stores.map(|store| answered(store).collect::<Vec<_>>());
    stores.iter().for_each(|store| store.transport.set_election_timer(FAST_PROBES_MS));
    for (store, before) in stores.iter().zip(before) {
        eventually("probes are answered", || answered(store).zip(&before).all(|(now, before)| now > *before));
    }
    stores.iter().for_each(|store| store.transport.set_election_timer(NO_PROBES_MS));
}

/// Waits until the allocated bytes have stopped falling, and returns their minimum.
fn idle_bytes() -> usize {
    let (mut least, mut since) = (live_bytes(), Instant::now());
    while since.elapsed() < Duration::from_millis(300) {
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
    to.host.wait("the proposals", |log| log.proposals.len() as u64 == rounds);
    to.host.with(|log| log.proposals.clear());
}

#[test]
fn an_idle_link_frees_its_buffers() {
    // One after the other, because the allocator counts the whole process.
    for server in [Server::Tonic, Server::Pontoon] {
        assert!((0..5).any(|_| buffers_are_freed(server)), "{server:?}: connections keep breaking");
    }
}

/// Asserts that the memory is freed. Returns `false` if that proves nothing, because a connection was dropped. That
/// happens when a busy machine delays the reply to a probe.
fn buffers_are_freed(server: Server) -> bool {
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
    acknowledge_all([&a, &b]);
    let before = idle_bytes();
    if has_reconnected(&a, &b) {
        return false;
    }
    burst(&a, &b, 5);
    burst(&b, &a, 5);
    let busy = live_bytes();
    acknowledge_all([&a, &b]);
    // Each of the two stores may keep `IDLE_BYTES_MAX`, plus the HTTP/2 read buffers of its connections.
    // Retaining even one frame would add 256 KiB.
    let allowed = before + 2 * (IDLE_BYTES_MAX + CONNECTIONS * CONNECTION_BYTES);
    eprintln!("{server:?}: {before} bytes before, {busy} after the burst, {} when idle", idle_bytes());
    eventually("the idle connections free their memory", || live_bytes() <= allowed);
    let is_valid = !has_reconnected(&a, &b);
    // Free everything before the next measurement.
    drop((a.kill(), b.kill()));
    is_valid
}

fn has_reconnected(a: &Store, b: &Store) -> bool {
    let mut links = a.transport.links().into_iter().chain(b.transport.links());
    links.any(|link| link.direction == Direction::Outbound && link.disconnections > 0)
}
