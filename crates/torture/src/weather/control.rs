//! Measures the delay of periodic heartbeats while log entries saturate a rate-limited link. Entries and
//! heartbeats use separate connections (lanes). Both transports run in this process, so that one clock times
//! both ends.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use pontoon_raft_core::message::{AppendEntries, Body, Entries as Carried, Heartbeat, Message};
use pontoon_raft_core::types::{Entry, EntryId, GroupId, LogIndex, Payload, ReplicaId, StoreId, Term};
use pontoon_transport::{
    Direction, EntrySource, Inbound, Lane, LinkStatus, ProposalReply, ReceivePermit, Refused,
    RelayedProposal, SnapshotSink, Transport, TransportConfig, incoming, server_builder,
};
use tokio::net::TcpListener;

use super::proxy::Proxy;
use super::{ControlArguments, Verdict};

const A: StoreId = StoreId(0xa);
const B: StoreId = StoreId(0xb);
/// The heartbeat interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(10);
/// The bound on a heartbeat's delay, in addition to the round trip.
const DELAY_MAX: Duration = Duration::from_millis(25);
/// A group with small entries, which shares the connection for log entries with the groups that saturate it.
const SMALL_GROUP: GroupId = GroupId(100);
/// The bound on a small entry's delay, as a fraction of an oversized entry's transfer time. The small entry
/// has to wait for the data in flight, and for its group's turn on the connection.
const SMALL_PART_MAX: f64 = 0.2;

/// The size of the entries that saturate the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entries {
    /// Log entries of 64 KiB.
    Normal,
    /// Log entries of 64 MiB, each of which takes seconds to transfer.
    Oversized,
}

impl Entries {
    fn bytes(self) -> usize {
        match self {
            Self::Normal => 64 << 10,
            Self::Oversized => 64 << 20,
        }
    }
}

/// One end of the link. Its log has an entry of the same size at every index.
struct Host {
    command: Bytes,
    /// The send time of each heartbeat, indexed by its round number.
    sent: Arc<Mutex<Vec<Instant>>>,
    delays: Arc<Mutex<Vec<Duration>>>,
    /// The delays of the appends of `SMALL_GROUP`, the group with small entries. To identify its send time,
    /// each append has the number of the current heartbeat round as its `prev_log_index`.
    small_delays: Mutex<Vec<Duration>>,
    log_bytes: AtomicU64,
}

impl Host {
    fn note(&self, round: u64, delays: &Mutex<Vec<Duration>>) {
        let now = Instant::now();
        let sent = self.sent.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = sent.get(round as usize) {
            delays.lock().unwrap_or_else(PoisonError::into_inner).push(now - *at);
        }
    }
}

impl Inbound for Host {
    fn receive(&self, _: StoreId, messages: Vec<(GroupId, Message)>, _: ReceivePermit) {
        for (group, message) in messages {
            match message.body {
                Body::Heartbeat(heartbeat) => self.note(heartbeat.round, &self.delays),
                Body::AppendEntries(append) if group == SMALL_GROUP => {
                    self.note(append.prev_log_index.0, &self.small_delays);
                }
                Body::AppendEntries(AppendEntries { entries: Carried::Inline(entries), .. }) => {
                    let bytes: u64 = entries.iter().map(Entry::size_bytes).sum();
                    self.log_bytes.fetch_add(bytes, Ordering::Relaxed);
                }
                _ => {}
            }
        }
    }
    fn proposals(&self, _: StoreId, _: Vec<RelayedProposal>, _: ReceivePermit) {}
    fn proposal_replies(&self, _: StoreId, _: Vec<ProposalReply>) {}
    fn unreachable(&self, _: StoreId, _: Vec<GroupId>) {}
    fn link_down(&self, _: StoreId, _: bool) {}
    fn link_up(&self, _: StoreId) {}
    fn snapshot_begin(&self, _: StoreId, _: GroupId, _: Message) -> Result<Box<dyn SnapshotSink>, Refused> {
        Err(Refused::UnknownReplica)
    }
    fn snapshot_sent(&self, _: StoreId, _: GroupId, _: ReplicaId, _: bool) {}
}

impl EntrySource for Host {
    fn entries(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        term: Term,
        _: u64,
    ) -> Option<Vec<Entry>> {
        // Return one entry at a time, as a real log would for entries of this size.
        let index = prev.next();
        let command = if group == SMALL_GROUP { self.command.slice(..100) } else { self.command.clone() };
        let payload = Payload::Command(command);
        (index <= last).then(|| vec![Entry { index, term, id: EntryId(u128::from(index.0)), payload }])
    }
}

struct End {
    transport: Transport,
    host: Arc<Host>,
    proxy: Proxy,
}

async fn end(store: StoreId, entries: Entries) -> anyhow::Result<End> {
    let host = Arc::new(Host {
        command: vec![7; entries.bytes()].into(),
        sent: Arc::default(),
        delays: Arc::default(),
        small_delays: Mutex::default(),
        log_bytes: AtomicU64::new(0),
    });
    let mut config = TransportConfig::new(1, store, "weather");
    if entries == Entries::Oversized {
        config.limits.message_bytes_max = entries.bytes() + (1 << 20);
        config.limits.receive_bytes_max = 4 * entries.bytes() as u64;
    }
    let runtime = tokio::runtime::Handle::current();
    let transport = Transport::start(config, Arc::<Host>::clone(&host), Arc::<Host>::clone(&host), runtime);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let proxy = Proxy::to(listener.local_addr()?).await?;
    tokio::spawn(
        server_builder().add_service(transport.peer_service()).serve_with_incoming(incoming(listener)),
    );
    Ok(End { transport, host, proxy })
}

/// An append of one entry.
fn append(prev: u64) -> Message {
    message(Body::AppendEntries(AppendEntries {
        prev_log_index: LogIndex(prev),
        prev_log_term: Term(1),
        leader_commit: LogIndex(prev),
        entries: Carried::Interval { last: LogIndex(prev + 1), last_term: Term(1) },
    }))
}

fn message(body: Body) -> Message {
    let replica = |store| ReplicaId { store, number: 1 };
    Message { from: replica(A), to: replica(B), term: Term(1), doubt: None, body }
}

/// Sends heartbeats for `length`, while log entries saturate the link if `full` is set. Returns the
/// heartbeats' sorted delays.
async fn beat(a: &End, b: &End, length: Duration, full: bool) -> anyhow::Result<Vec<Duration>> {
    let log = |link: &LinkStatus| link.lane == Lane::Log && link.direction == Direction::Outbound;
    let mut next = 0;
    let start = Instant::now();
    let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
    let first = b.host.sent.lock().unwrap_or_else(PoisonError::into_inner).len();
    b.host.delays.lock().unwrap_or_else(PoisonError::into_inner).clear();
    b.host.small_delays.lock().unwrap_or_else(PoisonError::into_inner).clear();
    while start.elapsed() < length {
        ticks.tick().await;
        let waiting = a.transport.links().into_iter().find(log).map_or(0, |link| link.queued_messages);
        if full && waiting < 64 {
            let appends = (0..64).map(|_| {
                next += 1;
                (GroupId(1 + next % 20), append(next))
            });
            a.transport.send_all(B, appends);
        }
        let round = {
            let mut sent = b.host.sent.lock().unwrap_or_else(PoisonError::into_inner);
            sent.push(Instant::now());
            sent.len() as u64 - 1
        };
        let heartbeat = Heartbeat { leader_commit: LogIndex(1), round, quiesce: false };
        a.transport.send(B, GroupId(9), message(Body::Heartbeat(heartbeat)));
        if round % 10 == 0 {
            a.transport.send(B, SMALL_GROUP, append(round));
        }
    }
    let sent = b.host.sent.lock().unwrap_or_else(PoisonError::into_inner).len() - first;
    let patience = Instant::now() + Duration::from_secs(10);
    loop {
        let delays = b.host.delays.lock().unwrap_or_else(PoisonError::into_inner).len();
        if delays >= sent {
            break;
        }
        if Instant::now() > patience {
            bail!("{} of {sent} heartbeats did not arrive", sent - delays);
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
    let mut delays = b.host.delays.lock().unwrap_or_else(PoisonError::into_inner).clone();
    delays.sort_unstable();
    Ok(delays)
}

/// Creates the two transports at the ends of the test link, and waits until they are connected.
async fn linked(entries: Entries) -> anyhow::Result<(End, End)> {
    let (a, b) = (end(A, entries).await?, end(B, entries).await?);
    a.transport.set_peer(B, b.proxy.address.to_string());
    b.transport.set_peer(A, a.proxy.address.to_string());
    let patience = Instant::now() + Duration::from_secs(10);
    while [&a, &b].iter().any(|end| end.transport.links().iter().any(|link| !link.connected)) {
        if Instant::now() > patience {
            bail!("the two ends did not connect");
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
    Ok((a, b))
}

pub(crate) async fn run(arguments: &ControlArguments, entries: Entries) -> anyhow::Result<bool> {
    let (a, b) = linked(entries).await?;
    a.proxy.set_rate(arguments.rate);
    b.proxy.set_rate(arguments.rate);
    let length = Duration::from_secs(arguments.seconds);
    let at = |delays: &[Duration], share: f64| delays[((delays.len() - 1) as f64 * share).ceil() as usize];
    let idle = beat(&a, &b, length.min(Duration::from_secs(5)), false).await?;
    let ms = |delay: Duration| delay.as_secs_f64() * 1e3;
    println!("one way, idle: p50 {:.2} ms, p99 {:.2} ms", ms(at(&idle, 0.5)), ms(at(&idle, 0.99)));
    let carried = b.proxy.carried();
    let full = beat(&a, &b, length, true).await?;
    let used = (b.proxy.carried() - carried) as f64 / length.as_secs_f64() / arguments.rate as f64;
    println!(
        "one way, log lane full: p50 {:.2} ms, p99 {:.2} ms, p99.9 {:.2} ms, worst {:.2} ms; {} heartbeats",
        ms(at(&full, 0.5)),
        ms(at(&full, 0.99)),
        ms(at(&full, 0.999)),
        ms(at(&full, 1.0)),
        full.len()
    );
    let mut small = b.host.small_delays.lock().unwrap_or_else(PoisonError::into_inner).clone();
    small.sort_unstable();
    if !small.is_empty() {
        println!(
            "concurrent small entries: p50 {:.2} ms, p99 {:.2} ms; {} arrived",
            ms(at(&small, 0.5)),
            ms(at(&small, 0.99)),
            small.len()
        );
    }
    let mut verdict = Verdict::default();
    let round_trip = at(&idle, 0.5) * 2;
    verdict.at_least("link utilization", used, 0.5);
    verdict.at_most("p99 of a heartbeat's delay, ms", ms(at(&full, 0.99)), ms(round_trip + DELAY_MAX));
    if entries == Entries::Oversized {
        let p99 = if small.is_empty() { length } else { at(&small, 0.99) };
        let giant = entries.bytes() as f64 / arguments.rate as f64;
        let part = p99.as_secs_f64() / giant;
        verdict.at_most(
            "p99 of a small entry's delay, as a fraction of an oversized entry's transfer time",
            part,
            SMALL_PART_MAX,
        );
    }
    let links = a.transport.links().into_iter().chain(b.transport.links());
    let lost: u64 = links.map(|link| link.disconnections).sum();
    verdict.at_most("connections lost, of both lanes", lost as f64, 0.0);
    let arrived = b.host.log_bytes.load(Ordering::Relaxed) as f64 / entries.bytes() as f64;
    verdict.at_least("entries that arrived", arrived, 1.0);
    a.transport.shutdown();
    b.transport.shutdown();
    Ok(verdict.holds())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A short run: the link saturates, and every heartbeat arrives. The delay is not checked, because the machine may be
    /// busy.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn heartbeats_cross_a_full_link() {
        let (a, b) = linked(Entries::Normal).await.unwrap();
        b.proxy.set_rate(20_000_000);
        let idle = beat(&a, &b, Duration::from_millis(200), false).await.unwrap();
        let carried = b.proxy.carried();
        let full = beat(&a, &b, Duration::from_millis(500), true).await.unwrap();
        assert!(!idle.is_empty() && !full.is_empty());
        assert!(b.proxy.carried() - carried > 1 << 20, "the log lane was used");
        a.transport.shutdown();
        b.transport.shutdown();
    }
}
