//! Tests of outbound connections whose peer dies silently while a leader keeps sending. Keep-alive probes
//! detect each case in time, and the data buffered in the queue, HTTP/2 and the kernel stays within the
//! queue's limit.

use crate::common;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use common::{
    FAST_PROBES_MS, NO_PROBES_MS, Proxy, ProxyFault, Server, Store, TIMEOUT, append, eventually, heartbeat,
    proposal,
};
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::{Direction, Lane, LinkErrorKind, LinkStatus};

on_both_servers!(accepts_and_never_reads, a_partition_of_the_reply_direction_is_detected);

/// The queue limit in these tests, for queued and in-flight bytes together.
const QUEUE_BYTES: usize = 1 << 20;
const PEER: StoreId = StoreId(0xb);
/// A round of sending that takes longer than this was stalled by the machine, and so were the stores.
const ROUND_MAX: Duration = Duration::from_millis(10);

/// What the test observed on one connection while its peer was unreachable.
#[derive(Debug, Default)]
struct Found {
    /// The time from the start of the connection to its end, or more.
    lifetime: Duration,
    /// The time from the fault to the end of the connection, without the machine's stalls.
    after: Duration,
    /// The status in which the test first saw the connection dropped.
    dropped: Option<LinkStatus>,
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
    /// A time before the current connections were established.
    dialed: Instant,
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
        let dialed = Instant::now();
        a.transport.set_peer(b.id, proxy.address.to_string());
        a.host.set_entries(GroupId(1), 100, 1000);
        a.wait_up(b.id);
        Self { a, b: Some(b), proxy, dialed }
    }

    fn link(&self, lane: Lane) -> LinkStatus {
        self.a.link(PEER, lane, Direction::Outbound).unwrap()
    }

    /// Injects the fault `happen`, turns the keep-alive probes on, keeps sending as a leader would, and waits
    /// until the control and log connections are both dropped.
    fn find(&mut self, election_timer_ms: u64, happen: impl FnOnce(&mut Self)) -> [Found; 2] {
        let lanes = [Lane::Control, Lane::Log];
        let before = lanes.map(|lane| self.link(lane));
        let taken = self.proxy.taken.load(Ordering::Relaxed);
        happen(self);
        self.a.transport.set_election_timer(election_timer_ms);
        let (since, mut running) = (Instant::now(), Duration::ZERO);
        let mut found = lanes.map(|_| Found::default());
        let mut serial = 0;
        while found.iter().any(|found| found.dropped.is_none()) {
            assert!(since.elapsed() < TIMEOUT, "not found: {:?}", lanes.map(|lane| self.link(lane)));
            let (to, round) = (PEER, Instant::now());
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
                if found.dropped.is_some() {
                    continue;
                }
                if link.disconnections > before.disconnections {
                    // The probe timeout is the last error until the next connection attempt fails.
                    if link.attempts == before.attempts {
                        assert_eq!(link.last_error_kind, Some(LinkErrorKind::Silent), "{link:?}");
                    }
                    (found.lifetime, found.after, found.dropped) =
                        (self.dialed.elapsed(), running, Some(link));
                } else {
                    found.held = found.held.max(link.queued_bytes + link.in_flight_bytes);
                    found.seen = found.seen.max((given as usize).saturating_sub(taken));
                }
            }
            std::thread::sleep(Duration::from_millis(2));
            running += round.elapsed().min(ROUND_MAX);
        }
        found
    }

    /// Asserts that keep-alive probes detected the failure of both connections in time, and that buffering
    /// stayed within the limit.
    fn assert_found(&self, what: &str, election_timer_ms: u64, found: &[Found; 2]) {
        // The probe interval, which is also the probe timeout.
        let interval = Duration::from_millis(election_timer_ms + 1000);
        for (lane, found) in ["control", "log"].iter().zip(found) {
            eprintln!(
                "{what}: {lane} lane dropped after {:.2} s (bound {:.1} s), {} KiB held (bound {} KiB); the proxy \
                 missed {} KiB of both lanes",
                found.after.as_secs_f64(),
                2.0 * interval.as_secs_f64(),
                found.held >> 10,
                QUEUE_BYTES >> 10,
                found.seen >> 10,
            );
            assert_eq!(found.dropped.as_ref().unwrap().probe_interval, interval, "{what}");
            // The transport's clock has whole milliseconds.
            assert!(found.lifetime >= 2 * interval - Duration::from_millis(2), "{what}: {found:?}");
            assert!(found.after < 2 * interval + Duration::from_secs(5), "{what}: {found:?}");
            assert!(found.held <= QUEUE_BYTES, "{what}: {found:?}");
            assert!(found.seen <= 2 * QUEUE_BYTES, "{what}: {found:?}");
        }
        self.a.host.wait("down", |log| !log.down.is_empty());
    }

    /// Asserts that the stores reconnect once the fault is removed.
    fn assert_recovers(&mut self) {
        self.a.transport.set_election_timer(NO_PROBES_MS);
        self.dialed = Instant::now();
        self.proxy.set(ProxyFault::Healthy);
        self.a.wait_up(PEER);
        eventually("the queues are empty", || {
            [Lane::Control, Lane::Log].iter().all(|lane| self.link(*lane).queued_bytes == 0)
        });
    }
}

fn fault(server: Server, what: &str, fault: ProxyFault) {
    let mut fixture = Fixture::new(server);
    let found = fixture.find(FAST_PROBES_MS, |fixture| fixture.proxy.set(fault));
    fixture.assert_found(what, FAST_PROBES_MS, &found);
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
    let found = fixture.find(FAST_PROBES_MS, |fixture| {
        fixture.proxy.set(ProxyFault::KeepsOpen);
        fixture.b.take().unwrap().kill();
    });
    fixture.assert_found("the peer died behind a proxy", FAST_PROBES_MS, &found);
}

/// Changing the election timeout of a connected store changes both the keep-alive interval and the probe
/// timeout.
#[test]
fn a_changed_election_timer_changes_the_bound() {
    let mut fixture = Fixture::new(Server::Tonic);
    for election_timer_ms in [1000, FAST_PROBES_MS] {
        let found = fixture.find(election_timer_ms, |fixture| fixture.proxy.set(ProxyFault::BlackHole));
        fixture.assert_found("a changed election timer", election_timer_ms, &found);
        fixture.assert_recovers();
    }
}

/// Until it has a new connection, a leader leaves the peer's replicas behind, although the peer already takes calls.
#[test]
fn an_attempt_that_hangs_is_abandoned_when_the_silent_peer_dials_in() {
    let (a, b) = (Store::start(Server::Tonic, 0xa), Store::start(Server::Tonic, 0xb));
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    a.transport.set_peer(b.id, silent.local_addr().unwrap().to_string());
    let have_failed = |kind| {
        let last_error = |lane| a.link(PEER, lane, Direction::Outbound)?.last_error_kind;
        [Lane::Control, Lane::Log].map(last_error) == [Some(kind); 2]
    };
    eventually("a connect timeout", || have_failed(LinkErrorKind::TimedOut));
    b.knows(&a);
    eventually("new attempts", || have_failed(LinkErrorKind::Replaced));
}
