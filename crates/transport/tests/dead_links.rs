//! Tests of outbound connections whose peer dies silently while a leader keeps sending. Keep-alive probes
//! detect each case in time, and the data buffered in the queue, HTTP/2 and the kernel stays within the
//! queue's limit.

use crate::common;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use common::{Proxy, ProxyFault, Server, Store, append, eventually, heartbeat, proposal};
use pontoon_raft_core::types::GroupId;
use pontoon_transport::{Direction, Lane, LinkErrorKind, LinkStatus};

on_both_servers!(accepts_and_never_reads, a_partition_of_the_reply_direction_is_detected);

/// The queue limit in these tests, for queued and in-flight bytes together.
const QUEUE_BYTES: usize = 1 << 20;
/// The probe interval and probe timeout: the election timer (0.1 s) plus 1 s.
const INTERVAL: Duration = Duration::from_millis(1100);
/// A generous test timeout for busy machines.
const TIMEOUT: Duration = Duration::from_secs(20);

/// What the test observed on one connection while its peer was unreachable.
#[derive(Debug)]
struct Found {
    after: Duration,
    /// Peak of the queued and in-flight bytes, according to the connection's status.
    held: usize,
    /// The peak number of bytes that the store had written to its control and log connections and the proxy
    /// had not read. This measures the HTTP/2 and kernel buffers from outside the transport.
    seen: usize,
}

/// Two stores, with a leader's traffic flowing through a proxy to the second.
struct Fixture {
    a: Store,
    b: Option<Store>,
    proxy: Proxy,
}

impl Fixture {
    fn new(server: Server) -> Self {
        let b = Store::start(server, 0xb);
        let proxy = Proxy::to(b.address);
        let a = Store::start(server, 0xa);
        // Give store `b` an unreachable address for `a`, so that `a` can detect the failure only by its own
        // keep-alive probes.
        b.transport.set_peer(a.id, "127.0.0.1:1");
        b.host.count_only.store(true, Ordering::Relaxed);
        a.transport.set_backlog_threshold(10_000, QUEUE_BYTES);
        a.transport.set_peer(b.id, proxy.address.to_string());
        a.host.set_entries(GroupId(1), 100, 1000);
        a.wait_up(b.id);
        Self { a, b: Some(b), proxy }
    }

    fn link(&self, lane: Lane) -> LinkStatus {
        self.a.link(pontoon_raft_core::types::StoreId(0xb), lane, Direction::Outbound).unwrap()
    }

    /// Injects the fault `happen`, keeps sending as a leader would, and waits until the control and log
    /// connections are both dropped.
    fn find(&mut self, happen: impl FnOnce(&mut Self)) -> [Found; 2] {
        let lanes = [Lane::Control, Lane::Log];
        let before = lanes.map(|lane| self.link(lane));
        let taken = self.proxy.taken.load(Ordering::Relaxed);
        happen(self);
        let since = Instant::now();
        let mut found = lanes.map(|_| Found { after: Duration::ZERO, held: 0, seen: 0 });
        let mut serial = 0;
        while found.iter().any(|found| found.after.is_zero()) {
            assert!(since.elapsed() < TIMEOUT, "not found: {:?}", lanes.map(|lane| self.link(lane)));
            let to = pontoon_raft_core::types::StoreId(0xb);
            for _ in 0..10 {
                serial += 1;
                self.a.transport.send(to, GroupId(2), heartbeat(self.a.id, to, serial));
                self.a.transport.send(to, GroupId(1), append(self.a.id, to, 0, 100));
                // Forwarded commands hold their data in the queue, unlike appends, so they fill it. Ignore
                // rejections by a full queue.
                let _ = self.a.transport.send_proposal(to, proposal(1, u128::from(serial), 16 << 10));
            }
            let given: u64 =
                lanes.iter().zip(&before).map(|(lane, before)| self.link(*lane).bytes - before.bytes).sum();
            let taken = self.proxy.taken.load(Ordering::Relaxed) - taken;
            for ((lane, before), found) in lanes.iter().zip(&before).zip(&mut found) {
                let link = self.link(*lane);
                if !found.after.is_zero() {
                    continue;
                }
                if link.disconnections > before.disconnections {
                    found.after = since.elapsed();
                } else {
                    found.held = found.held.max(link.queued_bytes + link.in_flight_bytes);
                    found.seen = found.seen.max((given as usize).saturating_sub(taken));
                }
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        found
    }

    /// Asserts that keep-alive probes detected the failure of both connections in time, and that buffering
    /// stayed within the limit.
    fn assert_found(&self, what: &str, found: &[Found; 2]) {
        for (lane, found) in ["control", "log"].iter().zip(found) {
            eprintln!(
                "{what}: {lane} lane dropped after {:.2} s (bound {:.1} s), {} KiB held (bound {} KiB); the proxy \
                 missed {} KiB of both lanes",
                found.after.as_secs_f64(),
                2.0 * INTERVAL.as_secs_f64(),
                found.held >> 10,
                QUEUE_BYTES >> 10,
                found.seen >> 10,
            );
            // Detecting the failure takes at least one keep-alive probe interval. The upper bound allows for
            // a busy machine.
            assert!(found.after > INTERVAL, "{what}: {found:?}");
            assert!(found.after < 2 * INTERVAL + Duration::from_secs(5), "{what}: {found:?}");
            assert!(found.held <= QUEUE_BYTES, "{what}: {found:?}");
            assert!(found.seen <= 2 * QUEUE_BYTES, "{what}: {found:?}");
        }
        self.a.host.wait("down", |log| !log.down.is_empty());
    }

    /// Asserts that the stores reconnect once the fault is removed.
    fn assert_recovers(&self) {
        self.proxy.set(ProxyFault::Healthy);
        self.a.wait_up(pontoon_raft_core::types::StoreId(0xb));
        eventually("the queues are empty", || {
            [Lane::Control, Lane::Log].iter().all(|lane| self.link(*lane).queued_bytes == 0)
        });
    }
}

fn fault(server: Server, what: &str, fault: ProxyFault) {
    let mut fixture = Fixture::new(server);
    let found = fixture.find(|fixture| fixture.proxy.set(fault));
    fixture.assert_found(what, &found);
    // The peer process is still alive, so the probe timeout remains the last error. With a dead peer, the
    // next connection attempt would fail immediately and replace that error.
    for lane in [Lane::Control, Lane::Log] {
        let link = fixture.link(lane);
        assert_eq!(link.last_error_kind, Some(LinkErrorKind::Silent), "{what}: {link:?}");
    }
    fixture.assert_recovers();
}

fn accepts_and_never_reads(server: Server) {
    fault(server, "accepts and never reads", ProxyFault::NeverReads);
}

fn a_partition_of_the_reply_direction_is_detected(server: Server) {
    fault(server, "replies are dropped", ProxyFault::DropReplies);
}

#[test]
fn a_partition_of_the_send_direction_is_detected() {
    fault(Server::Tonic, "requests are dropped", ProxyFault::DropRequests);
}

#[test]
fn trickles_a_byte_a_second() {
    fault(Server::Tonic, "trickles a byte a second", ProxyFault::Trickle);
}

#[test]
fn a_black_hole_is_detected() {
    fault(Server::Tonic, "takes everything, passes nothing on", ProxyFault::BlackHole);
}

#[test]
fn a_proxy_keeps_the_connection_open_after_the_peer_died() {
    let mut fixture = Fixture::new(Server::Tonic);
    let found = fixture.find(|fixture| {
        fixture.proxy.set(ProxyFault::KeepsOpen);
        fixture.b.take().unwrap().kill();
    });
    fixture.assert_found("the peer died behind a proxy", &found);
}

/// Changing the election timeout of a connected store changes both the keep-alive interval and the probe
/// timeout.
#[test]
fn a_changed_election_timer_changes_the_bound() {
    let mut fixture = Fixture::new(Server::Tonic);
    fixture.a.transport.set_election_timer(1000);
    let found = fixture.find(|fixture| fixture.proxy.set(ProxyFault::BlackHole));
    for found in &found {
        eprintln!("election timer 1 s: dropped after {:.2} s (bound 4.0 s)", found.after.as_secs_f64());
        // Detection now takes 2 s until the probe is sent and 2 s until it times out, less a small margin.
        // With the previous election timeout of 0.1 s it would take only 2.2 s.
        assert!(found.after > Duration::from_millis(3800), "{found:?}");
    }
    fixture.assert_recovers();
    fixture.a.transport.set_election_timer(100);
    let found = fixture.find(|fixture| fixture.proxy.set(ProxyFault::BlackHole));
    for found in &found {
        assert!(found.after > INTERVAL && found.after < 2 * INTERVAL + Duration::from_secs(5), "{found:?}");
    }
}
