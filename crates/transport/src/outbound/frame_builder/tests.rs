//! Tests of frame building, without a connection.

use std::collections::HashMap;
use std::sync::Mutex;
use std::task::Waker;

use pontoon_proto::peer::features;
use pontoon_raft_core::types::{EntryId, LogIndex, Payload, ReplicaId, StoreId, Term};
use prost::Message as _;

use super::*;
use crate::send_queue::QueueLimits;
use crate::wire::fragments::{Reassembled, whole};

const KIB: usize = 1 << 10;
const LIMITS: FrameLimits = FrameLimits { target: 256 * KIB, several: 1024 * KIB, single: 64 << 20 };

/// A fake log in which all entries of a group have the same size.
struct Source(Mutex<HashMap<GroupId, usize>>);

impl EntrySource for Source {
    fn entries(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        term: Term,
        max: u64,
    ) -> Option<Vec<Entry>> {
        let size = *self.0.lock().unwrap().get(&group)?;
        let command = Bytes::from(vec![group.0 as u8; size]);
        let entry = |index| Entry {
            index: LogIndex(index),
            term,
            id: EntryId(u128::from(index)),
            payload: Payload::Command(command.clone()),
        };
        let n = (max as usize / size).max(1);
        Some((prev.0 + 1..=last.0).take(n).map(entry).collect())
    }
}

struct Fixture {
    queue: Arc<SendQueue>,
    source: Arc<Source>,
    stream: FrameStream,
    frames: u64,
}

impl Fixture {
    fn new(sizes: &[(u64, usize)]) -> Self {
        let limits = QueueLimits { messages: 10_000.into(), bytes: (8 << 20).into() };
        let queue = Arc::new(SendQueue::new(Arc::new(limits), Arc::default()));
        let source = Arc::new(Source(Mutex::default()));
        source.0.lock().unwrap().extend(sizes.iter().map(|(group, size)| (GroupId(*group), *size)));
        let epoch = queue.begin(pb::Hello::default());
        let entries: Arc<dyn EntrySource> = Arc::<Source>::clone(&source);
        let mut fixture = Self {
            stream: FrameStream::new(Arc::clone(&queue), epoch, entries, LIMITS),
            queue,
            source,
            frames: 0,
        };
        assert!(fixture.next().is_some_and(|frame| frame.hello.is_some()));
        fixture.queue.opened(features::SUPPORTED, None);
        fixture
    }

    /// Returns the next frame and acknowledges it immediately; `None` if there is nothing to send.
    fn next(&mut self) -> Option<pb::LaneFrame> {
        let mut cx = Context::from_waker(Waker::noop());
        let Poll::Ready(Some(frame)) = Pin::new(&mut self.stream).poll_next(&mut cx) else { return None };
        let frame = as_read(frame);
        self.frames += 1;
        self.queue.acknowledged(self.frames);
        assert!(frame.encoded_len() <= LIMITS.several + LIMITS.target, "{}", frame.encoded_len());
        Some(frame)
    }

    fn push(&self, group: u64, prev: u64, last: u64) {
        let id = ReplicaId::default();
        let append = AppendEntries {
            prev_log_index: LogIndex(prev),
            prev_log_term: Term(1),
            leader_commit: LogIndex(0),
            entries: Entries::Interval { last: LogIndex(last), last_term: Term(1) },
        };
        let body = Body::AppendEntries(append);
        self.queue
            .push([Item::Raft(
                GroupId(group),
                Message { from: id, to: id, term: Term(1), doubt: None, body },
            )])
            .unwrap();
    }

    fn groups(&self) -> Vec<u64> {
        let mut groups: Vec<u64> = self.queue.events().unreachable.iter().map(|g| g.0).collect();
        groups.sort_unstable();
        groups
    }
}

/// Encodes a frame and decodes it with the generated code.
fn as_read(frame: Outgoing) -> pb::LaneFrame {
    let (len, mut encoded) = (frame.encoded_len(), Vec::new());
    frame.encode(&mut encoded);
    assert_eq!(encoded.len(), len);
    pb::LaneFrame::decode(&encoded[..]).unwrap()
}

/// A model receiver that records the groups and indexes of the entries, in order.
#[derive(Default)]
struct Peer {
    partial: HashMap<u64, Vec<u8>>,
    totals: HashMap<u64, usize>,
    come: Vec<(u64, u64)>,
}

impl Peer {
    fn take(&mut self, frame: &pb::LaneFrame) {
        for message in &frame.messages {
            self.append(message);
        }
        for piece in &frame.pieces {
            assert!(piece.data.len() <= FRAGMENT_BYTES_MAX && !piece.data.is_empty());
            let partial = self.partial.entry(piece.message).or_default();
            assert_eq!(partial.len() as u64, piece.offset);
            partial.extend_from_slice(&piece.data);
            if piece.offset == 0 {
                self.totals.insert(piece.message, piece.total as usize);
            }
            if partial.len() == self.totals[&piece.message] {
                let encoded = self.partial.remove(&piece.message).unwrap();
                let message = pb::RaftMessage::decode(&encoded[..]).unwrap();
                self.append(&message);
                let ends = wire::Endpoints { from: StoreId(1), to: StoreId(2) };
                assert!(matches!(
                    whole(pb::PieceOf::Append, encoded.into(), ends),
                    Ok(Reassembled::Append(..))
                ));
            }
        }
    }

    fn append(&mut self, message: &pb::RaftMessage) {
        let Some(pb::raft_message::Body::Append(append)) = &message.body else { panic!("appends only") };
        let entries = append.entries.len() as u64;
        self.come.extend((0..entries).map(|n| (message.group, append.prev_log_index + 1 + n)));
    }

    fn of(&self, group: u64) -> Vec<u64> {
        self.come.iter().filter(|(g, _)| *g == group).map(|(_, index)| *index).collect()
    }
}

#[test]
fn small_appends_overtake_a_large_message_of_another_group() {
    let mut fixture = Fixture::new(&[(1, 32 << 20), (2, 1000)]);
    fixture.push(1, 0, 1);
    fixture.push(1, 1, 2);
    for n in 0..200 {
        fixture.push(2, n, n + 1);
    }
    let mut peer = Peer::default();
    for frame in 0.. {
        peer.take(&fixture.next().expect("there is more"));
        if peer.of(2).len() == 200 {
            assert!(frame < 3, "{frame} frames for 200 KB");
            break;
        }
    }
    // Send small appends one by one while the large append is in progress. Each must arrive within two
    // frames.
    let mut next = 200;
    while peer.of(1).len() < 2 {
        fixture.push(2, next, next + 1);
        next += 1;
        for _ in 0..2 {
            if let Some(frame) = fixture.next() {
                peer.take(&frame);
            }
        }
        assert_eq!(peer.of(2).last(), Some(&next));
    }
    assert_eq!((peer.of(1), fixture.next().is_none()), (vec![1, 2], true));
    assert!(next > 400, "the large messages took {next} frames");
    assert_eq!(fixture.queue.status().messages, 0);
}

#[test]
fn a_large_message_progresses_under_load() {
    let mut fixture = Fixture::new(&[(1, 4 << 20), (2, 1000)]);
    fixture.push(1, 0, 1);
    let (mut peer, mut prev, mut frames) = (Peer::default(), 0, 0);
    while peer.of(1).is_empty() {
        while fixture.queue.status().messages < 1000 {
            fixture.push(2, prev, prev + 1);
            prev += 1;
        }
        peer.take(&fixture.next().expect("the queue is never empty under this load"));
        frames += 1;
    }
    // The large append has 64 fragments, which are sent in every other frame.
    assert!((64..=140).contains(&frames), "{frames}");
}

#[test]
fn large_messages_are_sent_round_robin_and_all_complete() {
    let mut fixture = Fixture::new(&[(1, 20 << 20), (2, 3 << 20), (3, 3 << 20), (4, 9 << 20), (5, 2 << 20)]);
    for group in 1..=5 {
        fixture.push(group, 0, 1);
        fixture.push(group, 1, 2);
    }
    // One append's entries disappear from the log while it waits to be fragmented. It must not block the
    // other appends.
    let mut peer = Peer::default();
    while let Some(frame) = fixture.next() {
        peer.take(&frame);
        let under_way = peer.partial.values().map(Vec::len).sum::<usize>();
        assert!(under_way <= 28 << 20, "{under_way}: one of any size, and the queue's bound");
        if peer.of(1).len() == 1 {
            fixture.source.0.lock().unwrap().remove(&GroupId(4));
        }
    }
    for group in [1, 2, 3, 5] {
        assert_eq!(peer.of(group), [1, 2], "group {group}");
    }
    let held = fixture.queue.status();
    assert_eq!((held.messages, held.bytes, held.large_bytes), (0, 0, 0));
    let small = peer.come.iter().position(|come| *come == (5, 1)).unwrap();
    assert!(small < peer.come.iter().position(|come| *come == (1, 1)).unwrap(), "{:?}", peer.come);
}

/// Wherever the stream breaks, each message is either sent or reported as lost, but not both.
#[test]
fn a_broken_stream_reports_every_incomplete_message() {
    for frames in 0..60 {
        let mut fixture = Fixture::new(&[(1, 2 << 20), (2, 3 << 20), (3, 1000)]);
        for group in 1..=3 {
            fixture.push(group, 0, 1);
        }
        let mut peer = Peer::default();
        for _ in 0..frames {
            if let Some(frame) = fixture.next() {
                peer.take(&frame);
            }
        }
        fixture.queue.close();
        let lost: Vec<u64> = (1..=3).filter(|group| peer.of(*group).is_empty()).collect();
        // Every sent frame was acknowledged here, so only unsent messages are reported.
        assert_eq!(fixture.groups(), lost, "after {frames} frames");
        assert!(fixture.next().is_none());
        let held = fixture.queue.status();
        assert_eq!((held.messages, held.bytes, held.large_bytes, held.waits_for), (0, 0, 0, None));
    }
}

/// One group has a hundred times the backlog of nine others. Round-robin scheduling lets the nine finish
/// within a few rounds.
#[test]
fn groups_are_served_round_robin() {
    let sizes: Vec<_> = (1..=10).map(|group| (group, 10_000)).collect();
    let mut fixture = Fixture::new(&sizes);
    // The busy group queues one append of 1,000 entries and many appends of one entry.
    fixture.push(1, 0, 1000);
    for n in 1000..2000 {
        fixture.push(1, n, n + 1);
    }
    for n in 0..20 {
        for group in 2..=10 {
            fixture.push(group, n, n + 1);
        }
    }
    let mut peer = Peer::default();
    while (2..=10).any(|group| peer.of(group).len() < 20) {
        peer.take(&fixture.next().expect("there is more"));
    }
    let hot = peer.of(1).len();
    assert!(hot <= 3 * 26, "{hot} of the hot group went before the others were done");
    while let Some(frame) = fixture.next() {
        peer.take(&frame);
    }
    for group in 1..=10 {
        assert!(peer.of(group).iter().copied().eq(1..=if group == 1 { 2000 } else { 20 }), "group {group}");
    }
}

/// An entry source with a disk, whose reads block while `gate` is locked.
struct Disk {
    logs: Source,
    /// Entries up to this index are compacted.
    compacted: LogIndex,
    /// Entries up to this index are only on disk.
    cold: LogIndex,
    gate: Mutex<()>,
    reads: Mutex<Vec<(GroupId, std::thread::ThreadId)>>,
}

impl EntrySource for Disk {
    fn entries(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        term: Term,
        max: u64,
    ) -> Option<Vec<Entry>> {
        drop(self.gate.lock().unwrap());
        self.reads.lock().unwrap().push((group, std::thread::current().id()));
        if prev < self.compacted { None } else { self.logs.entries(group, prev, last, term, max) }
    }

    fn entries_at_hand(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        term: Term,
        max: u64,
    ) -> Result<Option<Vec<Entry>>, OnDisk> {
        if prev < self.cold {
            return Err(OnDisk);
        }
        Ok(self.logs.entries(group, prev, last, term, max))
    }
}

/// Appends as (group, prev, last): the followers of two groups lag far behind, and that of the third is current.
const APPENDS: [(u64, u64, u64); 4] = [(1, 0, 500), (2, 100, 1000), (3, 1000, 1010), (1, 500, 700)];

fn with_disk(compacted: u64, appends: &[(u64, u64, u64)]) -> (Arc<Disk>, Fixture) {
    let mut fixture = Fixture::new(&[]);
    let logs = Source(Mutex::new((1..=3).map(|group| (GroupId(group), 1000)).collect()));
    let disk = Arc::new(Disk {
        logs,
        compacted: LogIndex(compacted),
        cold: LogIndex(600),
        gate: Mutex::default(),
        reads: Mutex::default(),
    });
    fixture.stream.reads = Reads::new(Arc::<Disk>::clone(&disk));
    for (group, prev, last) in appends {
        fixture.push(*group, *prev, *last);
    }
    (disk, fixture)
}

#[tokio::test]
async fn disk_reads_run_on_another_thread_and_keep_the_order() {
    let (disk, mut fixture) = with_disk(0, &APPENDS);
    let mut peer = Peer::default();
    let mut frames = 0;
    while fixture.queue.status().messages > 0 {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut fixture.stream).poll_next(cx)).await;
        peer.take(&as_read(frame.expect("the stream goes on")));
        frames += 1;
        fixture.queue.acknowledged(frames + 1);
    }
    for (group, indexes) in [(1, 1..=700), (2, 101..=1000), (3, 1001..=1010)] {
        assert!(peer.of(group).iter().copied().eq(indexes), "group {group}");
    }
    let reads = disk.reads.lock().unwrap();
    let here = std::thread::current().id();
    assert!(
        reads.iter().all(|(_, thread)| *thread != here),
        "the thread that builds frames waited for a disk"
    );
    assert!(reads.len() < 30, "{} reads for 1.1 MB on the disk", reads.len());
}

/// An append is dropped because its first entries are compacted. The leader then sends the rest of the range,
/// with the same last index, and that append must not be dropped too.
#[tokio::test]
async fn an_append_that_was_stale_does_not_cancel_the_one_after_it() {
    let (_, mut fixture) = with_disk(50, &[(1, 0, 500), (1, 50, 500), (1, 50, 500)]);
    let mut peer = Peer::default();
    for frames in 2.. {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut fixture.stream).poll_next(cx)).await;
        peer.take(&as_read(frame.expect("the stream goes on")));
        fixture.queue.acknowledged(frames);
        if fixture.queue.status().messages == 0 {
            break;
        }
    }
    assert!(peer.of(1).iter().copied().eq((51..=500).chain(51..=500)), "{:?}", peer.of(1));
    assert_eq!(fixture.queue.status().counters.cancelled, 1);
}

#[tokio::test]
async fn a_stalled_disk_read_blocks_no_thread_and_loses_nothing_when_the_stream_ends() {
    let (disk, mut fixture) = with_disk(0, &APPENDS);
    let hangs = disk.gate.lock().unwrap();
    assert!(fixture.next().is_none(), "nothing before the first message, and no wait either");
    for number in 1..4 {
        fixture.queue.ping(number);
        let probe =
            fixture.next().expect("a probe does not wait for the disk, or the link is taken for dead");
        assert_eq!((probe.ping, probe.messages.len()), (Some(number), 0));
        assert!(fixture.next().is_none(), "one frame for each probe");
    }
    fixture.queue.close();
    assert_eq!(fixture.groups(), [1, 2, 3], "reported, as the disk has not answered");
    let mut cx = Context::from_waker(Waker::noop());
    let end = Pin::new(&mut fixture.stream).poll_next(&mut cx);
    assert!(matches!(end, Poll::Ready(None)), "the stream is over, whatever the disk does");
    drop(hangs);
}
