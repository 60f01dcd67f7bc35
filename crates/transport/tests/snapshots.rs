//! Snapshots over their own connection.

use crate::common;

use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use common::{FakeSnapshot, Proxy, ProxyFault, Server, Store, heartbeat, install_snapshot, pair};
use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_proto::peer::v1::snapshot_frame::Part;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::{SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader};

on_both_servers!(
    a_snapshot_is_staged_before_its_message_is_delivered,
    concurrent_snapshots_are_rejected_as_busy,
    small_snapshots_run_concurrently_up_to_a_limit,
    a_size_hint_that_is_too_low_does_not_fail_the_transfer,
    failed_transfers_are_reported_and_cleaned_up,
    a_corrupt_chunk_is_rejected,
    every_chunk_is_verified,
    both_sides_abort_a_stalled_stream,
    only_a_segment_has_a_time_limit,
    a_broken_link_resumes_instead_of_starting_over,
    an_abandoned_partial_snapshot_is_discarded,
    a_later_leader_replaces_a_partial_snapshot,
    a_retry_replaces_a_half_open_call
);

fn image(pieces: usize, bytes: usize) -> Box<FakeSnapshot> {
    let piece: Vec<u8> = (0..bytes).map(|i| (i * 31 % 251) as u8).collect();
    Box::new(FakeSnapshot { left: pieces, piece: Bytes::from(piece), pause: Duration::ZERO })
}

/// A snapshot reader that yields the chunks that the test sends it, and ends when the test drops the sender.
struct Fed(mpsc::Receiver<Bytes>);

impl SnapshotReader for Fed {
    fn read(&mut self) -> std::io::Result<Option<Bytes>> {
        Ok(self.0.recv().ok())
    }
}

/// Starts a transfer, and waits until `to` has written its first chunk. It completes when the result is dropped.
fn begin_transfer(from: &Store, to: &Store) -> mpsc::Sender<Bytes> {
    let (before, (chunks, fed)) = (to.host.with(|log| log.chunks_written), mpsc::channel());
    chunks.send(Bytes::from_static(b"piece")).unwrap();
    from.transport.send_snapshot(to.id, GroupId(1), install_snapshot(from.id, to.id), Box::new(Fed(fed)));
    to.host.wait("the first chunk", |log| log.chunks_written > before);
    chunks
}

/// Starts a transfer that never completes, and waits until `to` has written some chunks. If a busy machine
/// makes the transfer hit its stall timeout, starts another. Returns the number of transfers started.
fn begin_endless_transfer(from: &Store, to: &Store) -> usize {
    let mut started = 0;
    common::eventually("chunks", || {
        if from.host.with(|log| log.snapshots_sent.len()) == started {
            let (piece, pause) = (Bytes::from(vec![1; 100_000]), Duration::from_millis(10));
            let endless = Box::new(FakeSnapshot { left: usize::MAX, piece, pause });
            from.transport.send_snapshot(to.id, GroupId(1), install_snapshot(from.id, to.id), endless);
            started += 1;
        }
        to.host.with(|log| log.chunks_written > 10)
    });
    started
}

fn a_snapshot_is_staged_before_its_message_is_delivered(server: Server) {
    let (a, b) = pair(server);
    let message = install_snapshot(a.id, b.id);
    a.transport.send_snapshot(b.id, GroupId(6), message.clone(), image(100, SNAPSHOT_CHUNK_BYTES_MAX));
    a.host.wait("the end", |log| !log.snapshots_sent.is_empty());
    assert_eq!(a.host.with(|log| log.snapshots_sent[0]), (b.id, GroupId(6), true));
    b.host.with(|log| {
        assert_eq!(log.images.len(), 1);
        assert_eq!(log.images[0].len(), 100 * SNAPSHOT_CHUNK_BYTES_MAX);
        assert!(log.images[0].chunks(SNAPSHOT_CHUNK_BYTES_MAX).all(|c| c[250] == (250 * 31 % 251) as u8));
        assert_eq!(log.received, [(a.id, GroupId(6), message.clone())]);
    });
    // An empty snapshot also works.
    a.transport.send_snapshot(b.id, GroupId(7), message, image(0, 0));
    a.host.wait("the end", |log| log.snapshots_sent.len() == 2);
    assert!(a.host.with(|log| log.snapshots_sent[1].2));
}

fn concurrent_snapshots_are_rejected_as_busy(server: Server) {
    let (a, b) = pair(server);
    let first = begin_transfer(&a, &b);
    a.transport.send_snapshot(b.id, GroupId(2), install_snapshot(a.id, b.id), image(1, 10));
    a.host.wait("the second", |log| log.snapshots_sent.len() == 1);
    drop(first);
    a.host.wait("both", |log| log.snapshots_sent.len() == 2);
    assert_eq!(
        a.host.with(|log| log.snapshots_sent.clone()),
        [(b.id, GroupId(2), false), (b.id, GroupId(1), true)]
    );
    // The receiver rejects a second snapshot from another store while one is in progress.
    let c = Store::start(server, 0xc);
    b.knows(&c);
    c.knows(&b);
    let first = begin_transfer(&a, &b);
    c.transport.send_snapshot(b.id, GroupId(3), install_snapshot(c.id, b.id), image(1, 10));
    c.host.wait("refusal", |log| log.snapshots_sent.len() == 1);
    assert!(!c.host.with(|log| log.snapshots_sent[0].2));
    drop(first);
    a.host.wait("the end", |log| log.snapshots_sent.len() == 3);
    assert!(a.host.with(|log| log.snapshots_sent[2].2));
}

/// A snapshot reader that reports a small size.
struct Small(Box<dyn SnapshotReader>);

impl SnapshotReader for Small {
    fn read(&mut self) -> std::io::Result<Option<Bytes>> {
        self.0.read()
    }

    fn size_hint(&self) -> Option<u64> {
        Some(100)
    }
}

fn small_snapshots_run_concurrently_up_to_a_limit(server: Server) {
    let (a, b) = pair(server);
    let c = Store::start(server, 0xc);
    b.knows(&c);
    c.knows(&b);
    c.wait_up(b.id);
    let send_small = |from: &Store, group| {
        let (chunks, fed) = mpsc::channel();
        chunks.send(Bytes::from_static(b"piece")).unwrap();
        let reader = Box::new(Small(Box::new(Fed(fed))));
        from.transport.send_snapshot(b.id, GroupId(group), install_snapshot(from.id, b.id), reader);
        chunks
    };
    let is_rejected = |from: &Store, group| {
        let before = from.host.with(|log| log.snapshots_sent.len());
        drop(send_small(from, group));
        from.host.wait("the result", |log| log.snapshots_sent.len() > before);
        !from.host.with(|log| log.snapshots_sent[before].2)
    };
    // A large snapshot of group 1 stalls. It delays only another snapshot of the same group.
    let large = begin_transfer(&a, &b);
    assert!(is_rejected(&c, 1));
    assert!(!is_rejected(&a, 2));
    let small: Vec<_> = (10..18).map(|group| send_small(&a, group)).collect();
    b.host.wait("eight small ones at once", |log| log.chunks_written == 10);
    assert!(is_rejected(&a, 20), "the sender's limit");
    assert!(is_rejected(&c, 21), "the receiver's limit");
    drop((small, large));
    a.host.wait("all", |log| log.snapshots_sent.len() == 11);
    assert_eq!(a.host.with(|log| log.snapshots_sent.iter().filter(|sent| sent.2).count()), 10);
    assert_eq!(b.host.with(|log| log.images.len()), 10);
}

fn a_size_hint_that_is_too_low_does_not_fail_the_transfer(server: Server) {
    let (a, b) = pair(server);
    let reader = Box::new(Small(image(40, SNAPSHOT_CHUNK_BYTES_MAX)));
    a.transport.send_snapshot(b.id, GroupId(1), install_snapshot(a.id, b.id), reader);
    a.host.wait("the end", |log| !log.snapshots_sent.is_empty());
    assert_eq!(b.host.with(|log| log.images[0].len()), 40 * SNAPSHOT_CHUNK_BYTES_MAX);
}

fn failed_transfers_are_reported_and_cleaned_up(server: Server) {
    let (a, b) = pair(server);
    let message = install_snapshot(a.id, b.id);
    // The receiving application rejects the snapshot.
    b.host.refuse_snapshots.store(true, Ordering::Relaxed);
    a.transport.send_snapshot(b.id, GroupId(1), message.clone(), image(50, 1000));
    a.host.wait("refused", |log| log.snapshots_sent.len() == 1);
    b.host.refuse_snapshots.store(false, Ordering::Relaxed);
    // The snapshot reader returns a chunk above the size limit.
    a.transport.send_snapshot(b.id, GroupId(1), message.clone(), image(1, SNAPSHOT_CHUNK_BYTES_MAX + 1));
    a.host.wait("too large", |log| log.snapshots_sent.len() == 2);
    // The message is not an `InstallSnapshot`.
    a.transport.send_snapshot(b.id, GroupId(1), heartbeat(a.id, b.id, 1), image(1, 1));
    a.host.wait("no snapshot", |log| log.snapshots_sent.len() == 3);
    assert!(a.host.with(|log| log.snapshots_sent.iter().all(|s| !s.2)));
    // A store transfers one snapshot at a time, guarded by a permit. A valid snapshot now succeeds, so none
    // of the failures has leaked that permit.
    common::eventually("a good one", || {
        let before = a.host.with(|log| log.snapshots_sent.len());
        a.transport.send_snapshot(b.id, GroupId(1), message.clone(), image(1, 1));
        a.host.wait("an end", |log| log.snapshots_sent.len() > before);
        a.host.with(|log| log.snapshots_sent.last().unwrap().2)
    });
    assert_eq!(b.host.with(|log| log.images.len()), 1);
}

fn a_corrupt_chunk_is_rejected(server: Server) {
    let b = Store::start(server, 0xb);
    let proxy = Proxy::to(b.address);
    let a = Store::start(server, 0xa);
    b.knows(&a);
    a.transport.set_peer(b.id, proxy.address.to_string());
    a.wait_up(b.id);
    proxy.set(ProxyFault::Corrupt);
    for i in 0..4 {
        a.transport.send_snapshot(b.id, GroupId(1), install_snapshot(a.id, b.id), image(3, 200_000));
        a.host.wait("an end", |log| log.snapshots_sent.len() == i + 1);
    }
    assert!(a.host.with(|log| log.snapshots_sent.iter().all(|s| !s.2)));
    b.host.with(|log| {
        assert!(log.images.is_empty());
        assert!(log.received.is_empty());
    });
}

fn every_chunk_is_verified(server: Server) {
    let b = Store::start(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    let hello = pb::Hello {
        protocol_version: 1,
        cluster: common::CLUSTER,
        store: 0xa,
        to_store: 0xb,
        lane: pb::LaneKind::Snapshot.into(),
        features: common::PREVIOUS_RELEASE,
        ..Default::default()
    };
    let meta = pb::SnapshotMeta {
        index: 5,
        term: 1,
        configuration: Some(pb::Configuration { voters: vec![0xa, 1], ..Default::default() }),
        ..Default::default()
    };
    let body = Some(pb::raft_message::Body::InstallSnapshot(meta));
    let message = pb::RaftMessage { group: 1, term: 2, body, ..Default::default() };
    let header =
        Part::Header(pb::SnapshotHeader { hello: Some(hello), message: Some(message), ..Default::default() });
    let chunk = |offset, data: &'static [u8], crc32c| {
        Part::Chunk(pb::SnapshotChunk { offset, data: data.into(), crc32c })
    };
    let good = chunk(0, b"good", crc32c::crc32c(b"good"));
    let trailer = |bytes, crc32c| Part::Trailer(pb::SnapshotTrailer { bytes, crc32c });
    let cases: [(Vec<Part>, &str); 8] = [
        (vec![good.clone()], "no header"),
        (vec![header.clone(), chunk(0, b"goad", crc32c::crc32c(b"good"))], "corrupt"),
        (vec![header.clone(), chunk(1, b"good", crc32c::crc32c(b"good"))], "at offset 0"),
        (vec![header.clone(), good.clone(), trailer(5, crc32c::crc32c(b"good"))], "trailer"),
        (vec![header.clone(), good.clone(), trailer(4, 1)], "trailer"),
        (vec![header.clone(), header.clone()], "second header"),
        (vec![header.clone(), good.clone()], "before its trailer"),
        (vec![header, good, trailer(4, crc32c::crc32c(b"good"))], ""),
    ];
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut client = PeerClient::connect(format!("http://{}", b.address)).await.unwrap();
        let start = std::time::Instant::now();
        for (parts, words) in cases {
            let frames: Vec<_> = parts.into_iter().map(|p| pb::SnapshotFrame { part: Some(p) }).collect();
            // The receiver accepts another snapshot only once the previous writer thread has exited.
            let result = loop {
                let result = client.snapshot(tokio_stream::iter(frames.clone())).await.unwrap().into_inner();
                if !result.busy {
                    break result;
                }
                assert!(start.elapsed() < common::TIMEOUT, "{words}: the receiver stays busy");
            };
            assert!(result.refused.contains(words), "{words}: {}", result.refused);
            assert_eq!(result.refused.is_empty(), words.is_empty(), "{}", result.refused);
        }
    });
    b.host.wait("the six invalid snapshots with a header are discarded", |log| log.sinks_dropped == 6);
    assert_eq!(b.host.with(|log| log.images.clone()), [b"good"]);
    assert_eq!(b.host.with(|log| log.received.len()), 1);
}

fn both_sides_abort_a_stalled_stream(server: Server) {
    let mut config = common::config(0xb);
    config.limits.snapshot_stall = Duration::from_secs(1);
    let b = Store::with(server, config);
    let proxy = Proxy::to(b.address);
    let mut config = common::config(0xa);
    config.limits.snapshot_stall = Duration::from_secs(1);
    let a = Store::with(server, config);
    b.knows(&a);
    a.transport.set_peer(b.id, proxy.address.to_string());
    a.wait_up(b.id);
    let started = begin_endless_transfer(&a, &b);
    proxy.set(ProxyFault::BlackHole);
    a.host.wait("the transfer is aborted", |log| {
        log.snapshots_sent == vec![(b.id, GroupId(1), false); started]
    });
    b.host.wait("thrown away", |log| log.sinks_dropped == log.sinks_begun);
    // After the aborted transfer, both sender and receiver accept a new snapshot.
    proxy.set(ProxyFault::Healthy);
    common::eventually("the next one", || {
        let before = a.host.with(|log| log.snapshots_sent.len());
        a.transport.send_snapshot(b.id, GroupId(1), install_snapshot(a.id, b.id), image(2, 1000));
        a.host.wait("an end", |log| log.snapshots_sent.len() > before);
        a.host.with(|log| log.snapshots_sent.last().unwrap().2)
    });
}

fn only_a_segment_has_a_time_limit(server: Server) {
    let [a, b] = [0xa, 0xb].map(|id| {
        let mut config = common::config(id);
        config.limits.snapshot_duration_max = Duration::from_secs(3);
        Store::with(server, config)
    });
    b.knows(&a);
    a.knows(&b);
    a.wait_up(b.id);
    // Each snapshot takes 4 s or more. The first has sixteen segments, and the second one.
    for (sent, (left, bytes)) in [(64 << 20) / SNAPSHOT_CHUNK_BYTES_MAX, 100]
        .into_iter()
        .zip([SNAPSHOT_CHUNK_BYTES_MAX, 10])
        .enumerate()
    {
        let pause = Duration::from_secs(4) / u32::try_from(left).unwrap();
        let slow = Box::new(FakeSnapshot { left, piece: vec![1; bytes].into(), pause });
        a.transport.send_snapshot(b.id, GroupId(1), install_snapshot(a.id, b.id), slow);
        a.host.wait("the end", |log| log.snapshots_sent.len() > sent);
    }
    assert_eq!(
        a.host.with(|log| log.snapshots_sent.clone()),
        [(b.id, GroupId(1), true), (b.id, GroupId(1), false)]
    );
}

/// A snapshot reader that counts its reads.
struct Counted {
    image: FakeSnapshot,
    read: std::sync::Arc<std::sync::atomic::AtomicUsize>,
}

impl SnapshotReader for Counted {
    fn read(&mut self) -> std::io::Result<Option<Bytes>> {
        self.read.fetch_add(1, Ordering::Relaxed);
        self.image.read()
    }
}

fn a_broken_link_resumes_instead_of_starting_over(server: Server) {
    let b = Store::start(server, 0xb);
    let a = Store::start(server, 0xa);
    b.knows(&a);
    let mut proxy = Proxy::to(b.address);
    a.transport.set_peer(b.id, proxy.address.to_string());
    a.wait_up(b.id);
    let read = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    // A snapshot of 20 MB, which takes several gRPC calls. It is read slowly, so that the connection can
    // break in the middle.
    let piece = Bytes::from((0..200_000u32).map(|i| (i * 7 % 253) as u8).collect::<Vec<_>>());
    let image = FakeSnapshot { left: 100, piece: piece.clone(), pause: Duration::from_millis(10) };
    let counted = Counted { image, read: std::sync::Arc::clone(&read) };
    a.transport.send_snapshot(b.id, GroupId(1), install_snapshot(a.id, b.id), Box::new(counted));
    for pieces in [10, 35, 60, 85] {
        common::eventually("more of it", || read.load(Ordering::Relaxed) >= pieces);
        // Break the snapshot's connection by dropping the proxy. The new proxy has another address, which the
        // sender must be told.
        let next = Proxy::to(b.address);
        a.transport.set_peer(b.id, next.address.to_string());
        drop(std::mem::replace(&mut proxy, next));
    }
    a.host.wait("the end", |log| !log.snapshots_sent.is_empty());
    assert_eq!(a.host.with(|log| log.snapshots_sent.clone()), [(b.id, GroupId(1), true)]);
    assert_eq!(read.load(Ordering::Relaxed), 101, "each chunk is read once, plus one read at the end");
    b.host.with(|log| {
        assert_eq!(log.images.len(), 1);
        assert_eq!(log.images[0].len(), 100 * piece.len());
        assert!(log.images[0].chunks(piece.len()).all(|c| c == piece));
        assert_eq!(log.sinks_dropped, 0, "nothing was thrown away on the way");
        assert_eq!(log.received.len(), 1);
    });
}

fn an_abandoned_partial_snapshot_is_discarded(server: Server) {
    let mut config = common::config(0xb);
    config.limits.snapshot_stall = Duration::from_secs(1);
    let b = Store::with(server, config);
    let a = Store::start(server, 0xa);
    b.knows(&a);
    a.knows(&b);
    a.wait_up(b.id);
    begin_endless_transfer(&a, &b);
    drop(a);
    b.host.wait("thrown away", |log| log.sinks_dropped == log.sinks_begun);
    // With the partial snapshot discarded, the receiver accepts snapshots from other senders.
    let c = Store::start(server, 0xc);
    b.knows(&c);
    c.knows(&b);
    common::eventually("the next one", || {
        let before = c.host.with(|log| log.snapshots_sent.len());
        c.transport.send_snapshot(b.id, GroupId(1), install_snapshot(c.id, b.id), image(2, 1000));
        c.host.wait("an end", |log| log.snapshots_sent.len() > before);
        c.host.with(|log| log.snapshots_sent.last().unwrap().2)
    });
}

fn a_later_leader_replaces_a_partial_snapshot(server: Server) {
    let mut config = common::config(0xb);
    config.limits.snapshot_stall = Duration::from_hours(1);
    let (a, b, c) = (Store::start(server, 0xa), Store::with(server, config), Store::start(server, 0xc));
    for sender in [&a, &c] {
        b.knows(sender);
        sender.knows(&b);
        sender.wait_up(b.id);
    }
    begin_endless_transfer(&a, &b);
    drop(a);
    let is_accepted = |group, later_terms| {
        let (before, mut message) =
            (c.host.with(|log| log.snapshots_sent.len()), install_snapshot(c.id, b.id));
        message.term.0 += later_terms;
        c.transport.send_snapshot(b.id, GroupId(group), message, image(2, 1000));
        c.host.wait("an end", |log| log.snapshots_sent.len() > before);
        c.host.with(|log| log.snapshots_sent.last().unwrap().2)
    };
    assert!(!is_accepted(1, 0) && !is_accepted(2, 1), "the first sender may still resume");
    common::eventually("the later leader's snapshot", || is_accepted(1, 1));
}

/// The sender has lost its connection, but the receiver has not noticed. The sender's retry takes over from
/// the half-open call.
fn a_retry_replaces_a_half_open_call(server: Server) {
    let b = Store::start(server, 0xb);
    b.transport.set_peer(StoreId(0xa), "127.0.0.1:1");
    let hello = pb::Hello {
        protocol_version: 1,
        cluster: common::CLUSTER,
        store: 0xa,
        to_store: 0xb,
        lane: pb::LaneKind::Snapshot.into(),
        features: common::PREVIOUS_RELEASE,
        ..Default::default()
    };
    let meta = pb::SnapshotMeta {
        index: 5,
        term: 1,
        configuration: Some(pb::Configuration { voters: vec![0xa, 1], ..Default::default() }),
        ..Default::default()
    };
    let body = Some(pb::raft_message::Body::InstallSnapshot(meta));
    let message = pb::RaftMessage { group: 1, term: 2, body, ..Default::default() };
    let header = |image| pb::SnapshotFrame {
        part: Some(Part::Header(pb::SnapshotHeader {
            hello: Some(hello.clone()),
            message: Some(message.clone()),
            image,
            offset: 0,
        })),
    };
    let chunk = |offset, data: &'static [u8]| pb::SnapshotFrame {
        part: Some(Part::Chunk(pb::SnapshotChunk {
            offset,
            data: data.into(),
            crc32c: crc32c::crc32c(data),
        })),
    };
    let trailer = pb::SnapshotFrame {
        part: Some(Part::Trailer(pb::SnapshotTrailer { bytes: 8, crc32c: crc32c::crc32c(b"onetwo3!") })),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let connect = || PeerClient::connect(format!("http://{}", b.address));
        // The first call sends a little data and then stalls, with its stream open.
        let (say, said) = tokio::sync::mpsc::channel(4);
        let mut first = connect().await.unwrap();
        let hanging =
            tokio::spawn(
                async move { first.snapshot(tokio_stream::wrappers::ReceiverStream::new(said)).await },
            );
        for frame in [header(77), chunk(0, b"one")] {
            say.send(frame).await.unwrap();
        }
        b.host.wait("the first chunk", |log| log.chunks_written == 1);
        // A different snapshot would be rejected as busy, but the same snapshot resumes.
        let frames = [header(77), chunk(0, b"one"), chunk(3, b"two3!"), trailer];
        let mut second = connect().await.unwrap();
        let result = second.snapshot(tokio_stream::iter(frames)).await.unwrap().into_inner();
        assert_eq!(result.refused, "");
        let overtaken = hanging.await.unwrap().unwrap().into_inner();
        assert!(overtaken.refused.contains("another call"), "{}", overtaken.refused);
        drop(say);
    });
    b.host.with(|log| {
        assert_eq!(log.images, [b"onetwo3!"]);
        assert_eq!(log.sinks_dropped, 0, "the data of the first call was kept");
    });
}
