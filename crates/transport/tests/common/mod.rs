//! Test fixtures: stores with a transport and a listener, and a fault-injecting proxy.

#![allow(dead_code, unreachable_pub, reason = "every test binary uses a part of it")]

mod servers;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pontoon_proto::peer::features;
use pontoon_raft_core::message::{AppendEntries, Body, Entries, Heartbeat, Message};
use pontoon_raft_core::types::{
    Configuration, Entry, EntryId, GroupId, LogIndex, Payload, ReplicaId, SnapshotMeta, StoreId, Term,
};
use pontoon_transport::{
    Claim, EntrySource, Identity, Inbound, LinkStatus, PeerRejected, ProposalReply, ReceivePermit, Refused,
    RelayedProposal, SnapshotReader, SnapshotSink, StateWanted, Transport, TransportConfig,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;

pub use servers::Server;

/// The feature bits without which a peer is refused as too old.
pub const PREVIOUS_RELEASE: u64 = features::VERSION_0_3 | features::VERSION_0_4;
pub const CLUSTER: u64 = 0xc1;
/// Timeout for all waits. It only ends a test that hangs, so it allows for an overloaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// The default election timer of the tests. Keep-alive timeouts derive from it, and this value keeps them from
/// closing a healthy connection on an overloaded machine.
pub const NO_PROBES_MS: u64 = 600_000;
/// The election timer for tests of keep-alive: an idle connection is probed after 1.1 s, and dropped after 2.2 s.
pub const FAST_PROBES_MS: u64 = 100;

/// A record of the callbacks that the transport has made.
#[derive(Default)]
pub struct Log {
    pub received: Vec<(StoreId, GroupId, Message)>,
    pub batches: Vec<usize>,
    pub permits: Vec<ReceivePermit>,
    pub proposals: Vec<(StoreId, RelayedProposal)>,
    pub replies: Vec<(StoreId, ProposalReply)>,
    pub unreachable: Vec<(StoreId, GroupId)>,
    pub up: Vec<StoreId>,
    pub down: Vec<(StoreId, bool, Instant)>,
    pub snapshots_sent: Vec<(StoreId, GroupId, bool)>,
    pub images: Vec<Vec<u8>>,
    pub sinks_begun: usize,
    pub chunks_written: usize,
    pub sinks_dropped: usize,
    pub claims: Vec<(StoreId, Option<Claim>)>,
    /// The `Inbound::admit` calls, each with the number of messages received before it.
    pub admitted: Vec<(StoreId, Option<Claim>, usize)>,
    /// The `Inbound::reached` calls (a peer's durable log position), each with the number of messages
    /// received before it.
    pub reached: Vec<(StoreId, u64, usize)>,
    pub fenced: Vec<(StoreId, String)>,
    pub states_wanted: Vec<(StoreId, StateWanted)>,
}

/// A fake application that records all callbacks from the transport.
#[derive(Default)]
pub struct Host {
    log: Mutex<Log>,
    changed: Condvar,
    /// If set, received messages keep their reservation in the receive budget, as if they were never
    /// processed.
    pub hold_permits: AtomicBool,
    /// Count and drop received messages, for tests with heavy traffic.
    pub count_only: AtomicBool,
    pub counted: AtomicUsize,
    pub refuse_snapshots: AtomicBool,
    /// The stores whose handshake `Inbound::meet` rejects, with their errors.
    pub rejected: Mutex<HashMap<StoreId, PeerRejected>>,
    /// The stores that `Inbound::admit` rejects at their first message, with their errors.
    pub not_admitted: Mutex<HashMap<StoreId, PeerRejected>>,
    /// The number of the last durable log batch, which this store reports to its peers.
    pub durable: AtomicU64,
    pub disk_waits_ms: AtomicU64,
    pub leads: AtomicU64,
    entries: Mutex<HashMap<GroupId, Vec<Entry>>>,
}

impl Host {
    pub fn with<R>(&self, f: impl FnOnce(&mut Log) -> R) -> R {
        f(&mut self.log.lock().unwrap())
    }

    fn note(&self, f: impl FnOnce(&mut Log)) {
        self.with(f);
        self.changed.notify_all();
    }

    /// Waits until the record of the transport's callbacks satisfies `what`.
    #[track_caller]
    pub fn wait(&self, why: &str, what: impl Fn(&Log) -> bool) {
        let until = Instant::now() + TIMEOUT;
        let mut log = self.log.lock().unwrap();
        while !what(&log) {
            let left = until.saturating_duration_since(Instant::now());
            assert!(!left.is_zero(), "waited too long for: {why}");
            log = self.changed.wait_timeout(log, left).unwrap().0;
        }
    }

    /// Gives `group` entries 1 to `n` of `bytes` each, all of term 1.
    pub fn set_entries(&self, group: GroupId, n: u64, bytes: usize) {
        let data = Bytes::from(vec![7u8; bytes]);
        let entries = (1..=n).map(|i| Entry {
            index: LogIndex(i),
            term: Term(1),
            id: EntryId(u128::from(i)),
            payload: Payload::Command(data.clone()),
        });
        self.entries.lock().unwrap().insert(group, entries.collect());
    }
}

impl EntrySource for Host {
    fn entries(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        last_term: Term,
        bytes_max: u64,
    ) -> Option<Vec<Entry>> {
        let all = self.entries.lock().unwrap();
        let log = all.get(&group)?;
        let at = |i: u64| log.get(usize::try_from(i).ok()?.checked_sub(1)?);
        at(last.0).filter(|e| e.term == last_term)?;
        let mut bytes = 0;
        let mut found = Vec::new();
        for index in prev.0 + 1..=last.0 {
            let entry = at(index)?;
            bytes += entry.size_bytes();
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
        }
        Some(found)
    }

    fn durable(&self) -> u64 {
        self.durable.load(Ordering::Relaxed)
    }

    fn disk_waits(&self) -> Duration {
        Duration::from_millis(self.disk_waits_ms.load(Ordering::Relaxed))
    }

    fn leads(&self) -> u64 {
        self.leads.load(Ordering::Relaxed)
    }
}

struct Sink {
    image: Vec<u8>,
    host: Arc<HostInbound>,
    finished: bool,
}

impl SnapshotSink for Sink {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        self.image.extend_from_slice(&chunk);
        self.host.0.note(|log| log.chunks_written += 1);
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.finished = true;
        let image = std::mem::take(&mut self.image);
        self.host.0.note(|log| log.images.push(image));
        Ok(())
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        if !self.finished {
            self.host.0.note(|log| log.sinks_dropped += 1);
        }
    }
}

/// Implements the transport's callbacks for a `Host`.
#[derive(Clone)]
pub struct HostInbound(pub Arc<Host>);

impl Inbound for HostInbound {
    fn receive(&self, from: StoreId, messages: Vec<(GroupId, Message)>, permit: ReceivePermit) {
        if self.0.count_only.load(Ordering::Relaxed) {
            self.0.counted.fetch_add(messages.len(), Ordering::Relaxed);
            self.0.changed.notify_all();
            return;
        }
        self.0.note(|log| {
            log.batches.push(messages.len());
            log.received.extend(messages.into_iter().map(|(group, message)| (from, group, message)));
            if self.0.hold_permits.load(Ordering::Relaxed) {
                log.permits.push(permit);
            }
        });
    }
    fn proposals(&self, from: StoreId, proposals: Vec<RelayedProposal>, permit: ReceivePermit) {
        self.0.note(|log| {
            log.proposals.extend(proposals.into_iter().map(|p| (from, p)));
            if self.0.hold_permits.load(Ordering::Relaxed) {
                log.permits.push(permit);
            }
        });
    }
    fn states_wanted(&self, from: StoreId, wanted: Vec<StateWanted>) {
        self.0.note(|log| log.states_wanted.extend(wanted.into_iter().map(|wanted| (from, wanted))));
    }
    fn proposal_replies(&self, from: StoreId, replies: Vec<ProposalReply>) {
        self.0.note(|log| log.replies.extend(replies.into_iter().map(|r| (from, r))));
    }
    fn unreachable(&self, store: StoreId, groups: Vec<GroupId>) {
        self.0.note(|log| log.unreachable.extend(groups.into_iter().map(|g| (store, g))));
    }
    fn link_down(&self, store: StoreId, refused: bool) {
        self.0.note(|log| log.down.push((store, refused, Instant::now())));
    }
    fn link_up(&self, store: StoreId) {
        self.0.note(|log| log.up.push(store));
    }
    fn snapshot_begin(&self, _: StoreId, _: GroupId, _: Message) -> Result<Box<dyn SnapshotSink>, Refused> {
        if self.0.refuse_snapshots.load(Ordering::Relaxed) {
            return Err(Refused::UnknownReplica);
        }
        self.0.note(|log| log.sinks_begun += 1);
        Ok(Box::new(Sink { image: Vec::new(), host: Arc::new(self.clone()), finished: false }))
    }
    fn snapshot_sent(&self, to: StoreId, group: GroupId, _: ReplicaId, ok: bool) {
        self.0.note(|log| log.snapshots_sent.push((to, group, ok)));
    }
    fn meet(&self, from: StoreId, claim: Option<Claim>) -> Result<(), PeerRejected> {
        self.0.note(|log| log.claims.push((from, claim)));
        self.0.rejected.lock().unwrap().get(&from).cloned().map_or(Ok(()), Err)
    }
    fn admit(&self, from: StoreId, claim: Option<Claim>) -> Result<(), PeerRejected> {
        self.0.note(|log| log.admitted.push((from, claim, log.received.len())));
        self.0.not_admitted.lock().unwrap().get(&from).cloned().map_or(Ok(()), Err)
    }
    fn reached(&self, from: StoreId, batch: u64) {
        self.0.note(|log| log.reached.push((from, batch, log.received.len())));
    }
    fn fenced(&self, by: StoreId, reason: String) {
        self.0.note(|log| log.fenced.push((by, reason)));
    }
}

/// A transport and its listener on their own runtime, so that a test can kill them together.
pub struct Store {
    pub id: StoreId,
    pub address: SocketAddr,
    pub host: Arc<Host>,
    pub transport: Transport,
    port: Arc<TcpSocket>,
    runtime: Option<Runtime>,
}

pub fn config(id: u64) -> TransportConfig {
    let mut config = TransportConfig::new(CLUSTER, StoreId(id), format!("store-{id}"));
    config.election_timer_ms = NO_PROBES_MS;
    config.limits.snapshot_stall = TIMEOUT;
    config
}

impl Store {
    pub fn start(server: Server, id: u64) -> Self {
        Self::with(server, config(id))
    }

    /// Starts a store that identifies its data directory in the handshake.
    pub fn identified(server: Server, id: u64) -> Self {
        let identity = Identity { lineage: 0x1000 + id, start: 3, opened_at: 17, in_doubt: false };
        let config = TransportConfig { identity: Some(identity), ..config(id) };
        Self::with(server, config)
    }

    pub fn with(server: Server, config: TransportConfig) -> Self {
        Self::at(server, config, "127.0.0.1:0".parse().unwrap())
    }

    pub fn at(server: Server, config: TransportConfig, address: SocketAddr) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let host = Arc::new(Host::default());
        let id = config.store;
        let inbound = Arc::new(HostInbound(Arc::clone(&host)));
        let source: Arc<Host> = Arc::clone(&host);
        let transport = Transport::start(config, inbound, source, runtime.handle().clone());
        let bind = |address| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            socket.bind(address).unwrap();
            socket
        };
        let port = Arc::new(bind(address));
        let address = port.local_addr().unwrap();
        let listener = runtime.block_on(async { bind(address).listen(64).unwrap() });
        runtime.spawn(server.serve(transport.peer_service(), listener));
        Self { id, address, host, transport, port, runtime: Some(runtime) }
    }

    pub fn knows(&self, other: &Self) {
        self.transport.set_peer(other.id, other.address.to_string());
    }

    /// Simulates `kill -9`: all sockets close, and the port refuses connections. The returned socket does not listen,
    /// but keeps other tests from getting the port.
    pub fn kill(mut self) -> Arc<TcpSocket> {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(TIMEOUT);
        }
        Arc::clone(&self.port)
    }

    pub fn link(
        &self,
        to: StoreId,
        lane: pontoon_transport::Lane,
        direction: pontoon_transport::Direction,
    ) -> Option<LinkStatus> {
        self.transport
            .links()
            .into_iter()
            .find(|l| l.store == to && l.lane == lane && l.direction == direction)
    }

    /// Waits until both outbound connections (control and log) to `to` are open.
    #[track_caller]
    pub fn wait_up(&self, to: StoreId) {
        use pontoon_transport::{Direction, Lane};
        eventually("both lanes up", || {
            [Lane::Control, Lane::Log]
                .iter()
                .all(|lane| self.link(to, *lane, Direction::Outbound).is_some_and(|l| l.connected))
        });
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            self.transport.shutdown();
            runtime.shutdown_background();
        }
    }
}

/// Starts two stores that are each other's peers, and waits until they are connected.
pub fn pair(server: Server) -> (Store, Store) {
    linked(Store::start(server, 0xa), Store::start(server, 0xb))
}

/// Makes two stores each other's peers, and waits until they are connected.
pub fn linked(a: Store, b: Store) -> (Store, Store) {
    a.knows(&b);
    b.knows(&a);
    a.wait_up(b.id);
    b.wait_up(a.id);
    (a, b)
}

#[track_caller]
pub fn eventually(why: &str, mut what: impl FnMut() -> bool) {
    let until = Instant::now() + TIMEOUT;
    while !what() {
        assert!(Instant::now() < until, "waited too long for: {why}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn message(from: StoreId, to: StoreId, term: u64, body: Body) -> Message {
    Message {
        from: ReplicaId { store: from, number: 1 },
        to: ReplicaId { store: to, number: 2 },
        term: Term(term),
        doubt: None,
        body,
    }
}

/// Returns a heartbeat with `serial` as its term and round number, by which a test can identify it.
pub fn heartbeat(from: StoreId, to: StoreId, serial: u64) -> Message {
    let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(9), round: serial, quiesce: false });
    message(from, to, serial, body)
}

/// An append of the entries `(prev, last]`.
pub fn append(from: StoreId, to: StoreId, prev: u64, last: u64) -> Message {
    let body = Body::AppendEntries(AppendEntries {
        prev_log_index: LogIndex(prev),
        prev_log_term: Term(u64::from(prev > 0)),
        leader_commit: LogIndex(prev),
        entries: Entries::Interval { last: LogIndex(last), last_term: Term(1) },
    });
    message(from, to, 1, body)
}

pub fn install_snapshot(from: StoreId, to: StoreId) -> Message {
    let meta = SnapshotMeta {
        index: LogIndex(50),
        term: Term(3),
        configuration: Configuration::of_voters([ReplicaId { store: from, number: 1 }]),
        election_timer_ms: 1000,
        last_command: Some(EntryId(7)),
    };
    message(from, to, 4, Body::InstallSnapshot(meta))
}

pub fn proposal(group: u64, id: u128, bytes: usize) -> RelayedProposal {
    RelayedProposal {
        group: GroupId(group),
        term: Term(5),
        id: EntryId(id),
        at: pontoon_raft_core::relay::RelayNumber { number: 1, floor: 1 },
        asks: false,
        prerequisite: None,
        class: pontoon_flow::Class::Regular,
        data: Bytes::from(vec![b'x'; bytes]),
    }
}

/// The entries of a received append.
pub fn entries_of(message: &Message) -> &[Entry] {
    match &message.body {
        Body::AppendEntries(AppendEntries { entries: Entries::Inline(entries), .. }) => entries,
        _ => &[],
    }
}

/// A snapshot reader that yields `left` copies of `piece`.
pub struct FakeSnapshot {
    pub left: usize,
    pub piece: Bytes,
    /// Delay before each snapshot chunk is returned.
    pub pause: Duration,
}

impl SnapshotReader for FakeSnapshot {
    fn read(&mut self) -> io::Result<Option<Bytes>> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        std::thread::sleep(self.pause);
        Ok(Some(self.piece.clone()))
    }
}

/// The fault that a proxy injects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ProxyFault {
    Healthy,
    /// Discards all data in both directions, and keeps the connections open.
    BlackHole,
    /// Stops reading from the dialer.
    NeverReads,
    /// Forwards the dialer's bytes and drops the responses.
    DropReplies,
    /// Drops the dialer's bytes and forwards the responses.
    DropRequests,
    /// Forwards one byte a second each way.
    Trickle,
    /// Keeps the connection from the dialer open, and keeps reading from it, after the dialled store has
    /// closed its end.
    KeepsOpen,
    /// Flips a bit in each large read from the dialer.
    Corrupt,
}

pub struct Proxy {
    pub address: SocketAddr,
    fault: Arc<AtomicU8>,
    pub accepted: Arc<AtomicUsize>,
    /// Bytes that the proxy has read from the stores that dialled it.
    pub taken: Arc<AtomicUsize>,
    /// The proxy closes all its connections when this value changes.
    resets: tokio::sync::watch::Sender<u64>,
    _runtime: Runtime,
}

impl Proxy {
    pub fn to(target: SocketAddr) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let fault = Arc::new(AtomicU8::new(ProxyFault::Healthy as u8));
        let accepted = Arc::new(AtomicUsize::new(0));
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let taken = Arc::new(AtomicUsize::new(0));
        let (w, n, t) = (Arc::clone(&fault), Arc::clone(&accepted), Arc::clone(&taken));
        let resets = tokio::sync::watch::Sender::new(0);
        let reset = resets.subscribe();
        runtime.spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                n.fetch_add(1, Ordering::Relaxed);
                let (w, t) = (Arc::clone(&w), Arc::clone(&t));
                let mut reset = reset.clone();
                reset.mark_unchanged();
                tokio::spawn(async move {
                    let Ok(far) = TcpStream::connect(target).await else { return };
                    near.set_nodelay(true).unwrap();
                    far.set_nodelay(true).unwrap();
                    let (near_read, near_write) = near.into_split();
                    let (far_read, far_write) = far.into_split();
                    let up = carry(near_read, far_write, Arc::clone(&w), Some(t));
                    let down = carry(far_read, near_write, w, None);
                    tokio::select! { () = up => {}, () = down => {}, _ = reset.changed() => {} }
                });
            }
        });
        Self { address, fault, accepted, taken, resets, _runtime: runtime }
    }

    /// Closes all connections, like a TCP reset.
    pub fn reset(&self) {
        self.resets.send_modify(|n| *n += 1);
    }

    pub fn set(&self, fault: ProxyFault) {
        self.fault.store(fault as u8, Ordering::SeqCst);
    }
}

async fn carry(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    fault: Arc<AtomicU8>,
    // Counts the bytes read from the dialling store; `None` when forwarding responses to it.
    taken: Option<Arc<AtomicUsize>>,
) {
    let upward = taken.is_some();
    let is = |w: ProxyFault| fault.load(Ordering::SeqCst) == w as u8;
    let mut buffer = vec![0u8; 64 << 10];
    // Set once the proxy has dropped data. It forwards nothing after that, because a TCP stream cannot have gaps.
    let mut lost = false;
    loop {
        while is(ProxyFault::NeverReads) && upward {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let max = if is(ProxyFault::Trickle) { 1 } else { buffer.len() };
        let Ok(n @ 1..) = from.read(&mut buffer[..max]).await else {
            if is(ProxyFault::KeepsOpen) && !upward {
                std::future::pending::<()>().await;
            }
            return;
        };
        if let Some(taken) = &taken {
            taken.fetch_add(n, Ordering::Relaxed);
        }
        if is(ProxyFault::NeverReads) && upward {
            // The proxy read this data just before the fault began. Drop it, or the receiving store would
            // take it as a sign that the connection is alive.
            lost = true;
            continue;
        }
        if is(ProxyFault::Trickle) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        lost |= is(ProxyFault::BlackHole)
            || (is(ProxyFault::DropReplies) && !upward)
            || ((is(ProxyFault::DropRequests) || is(ProxyFault::KeepsOpen)) && upward);
        if lost {
            continue;
        }
        if is(ProxyFault::Corrupt) && upward && n > 1000 {
            buffer[n / 2] ^= 0x10;
        }
        if to.write_all(&buffer[..n]).await.is_err() {
            return;
        }
    }
}
