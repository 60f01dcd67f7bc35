//! Watch streams over a real connection.

use crate::support;

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_kv::Limits;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_create_request::FilterType;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchCancelRequest,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use pontoon_proto::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

use support::Running;

struct Watching {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watching {
    async fn start(server: &Running) -> Self {
        Self::start_with(server, |_| {}).await
    }

    async fn start_with(
        server: &Running,
        change: impl FnOnce(&mut Request<ReceiverStream<WatchRequest>>),
    ) -> Self {
        let (requests, stream) = mpsc::channel(100);
        let mut request = Request::new(ReceiverStream::new(stream));
        change(&mut request);
        let mut client = WatchClient::new(server.channel().await).max_decoding_message_size(usize::MAX);
        let responses = client.watch(request).await.unwrap().into_inner();
        Self { requests, responses }
    }

    async fn ask(&self, union: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(union) }).await.unwrap();
    }

    async fn next(&mut self) -> WatchResponse {
        timeout(Duration::from_secs(20), self.responses.message())
            .await
            .expect("in time")
            .unwrap()
            .expect("a response")
    }

    /// Creates a watcher and returns its id.
    async fn create(&mut self, r: WatchCreateRequest) -> i64 {
        self.ask(RequestUnion::CreateRequest(r)).await;
        let r = self.next().await;
        assert!(r.created && !r.canceled, "{r:?}");
        r.watch_id
    }

    async fn silent(&mut self) {
        let r = timeout(Duration::from_millis(200), self.responses.message()).await;
        assert!(r.is_err(), "{r:?}");
    }
}

fn all() -> WatchCreateRequest {
    WatchCreateRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() }
}

fn one(key: &'static str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), ..Default::default() }
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

/// Formats each event as "key=value@revision", or as "-key@revision" for a deletion.
fn describe(events: &[Event]) -> Vec<String> {
    let text = |e: &Event| {
        let kv = e.kv.as_ref().unwrap();
        let (key, value) = (String::from_utf8_lossy(&kv.key), String::from_utf8_lossy(&kv.value));
        if e.r#type == 1 {
            assert_eq!((kv.create_revision, kv.version), (0, 0));
            format!("-{key}@{}", kv.mod_revision)
        } else {
            format!("{key}={value}@{}", kv.mod_revision)
        }
    };
    events.iter().map(text).collect()
}

async fn kv(server: &Running) -> KvClient<Channel> {
    KvClient::new(server.channel().await)
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_see_what_they_asked_for() {
    let server = Running::start().await;
    let mut kv = kv(&server).await;
    kv.put(put("a", "0")).await.unwrap();
    let mut w = Watching::start(&server).await;
    let everything = w.create(all()).await;
    let only_b = w.create(one("b")).await;
    let past = w.create(WatchCreateRequest { start_revision: 2, prev_kv: true, ..one("a") }).await;
    assert_eq!((everything, only_b, past), (0, 1, 2));
    let r = w.next().await;
    assert_eq!((r.watch_id, describe(&r.events)), (past, vec!["a=0@2".to_owned()]));
    w.silent().await;

    kv.put(put("a", "1")).await.unwrap();
    let mut seen = BTreeMap::new();
    for _ in 0..2 {
        let r = w.next().await;
        assert_eq!(r.header.as_ref().unwrap().revision, 3);
        seen.insert(r.watch_id, r);
    }
    assert_eq!(describe(&seen[&everything].events), ["a=1@3"]);
    assert_eq!(seen[&everything].events[0].prev_kv, None);
    assert_eq!(seen[&past].events[0].prev_kv.as_ref().unwrap().value, "0");

    // One transaction: its events come together and in order.
    let ops = [
        Op::RequestPut(put("b", "1")),
        Op::RequestPut(put("c", "1")),
        Op::RequestDeleteRange(DeleteRangeRequest { key: "a".into(), ..Default::default() }),
    ];
    let success = ops.map(|request| RequestOp { request: Some(request) }).into();
    kv.txn(TxnRequest { success, ..Default::default() }).await.unwrap();
    let mut seen = BTreeMap::new();
    for _ in 0..3 {
        let r = w.next().await;
        seen.insert(r.watch_id, describe(&r.events));
    }
    assert_eq!(seen[&everything], ["b=1@4", "c=1@4", "-a@4"]);
    assert_eq!(seen[&only_b], ["b=1@4"]);
    assert_eq!(seen[&past], ["-a@4"]);

    w.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: everything })).await;
    let r = w.next().await;
    assert_eq!((r.watch_id, r.canceled, r.compact_revision), (everything, true, 0));
    kv.put(put("c", "2")).await.unwrap();
    w.silent().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_ids_and_refusals() {
    let server = Running::start().await;
    let mut kv = kv(&server).await;
    let mut w = Watching::start(&server).await;
    let no_puts = WatchCreateRequest { filters: vec![FilterType::Noput.into()], watch_id: 7, ..all() };
    assert_eq!(w.create(no_puts.clone()).await, 7);
    let no_deletions = WatchCreateRequest { filters: vec![FilterType::Nodelete.into()], ..all() };
    let puts = w.create(no_deletions).await;
    kv.put(put("a", "1")).await.unwrap();
    kv.delete_range(DeleteRangeRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    let mut seen: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    while seen.values().map(Vec::len).sum::<usize>() < 2 {
        let r = w.next().await;
        seen.entry(r.watch_id).or_default().extend(describe(&r.events));
    }
    assert_eq!((&seen[&7][..], &seen[&puts][..]), (&["-a@3".to_owned()][..], &["a=1@2".to_owned()][..]));

    w.ask(RequestUnion::CreateRequest(no_puts)).await;
    let r = w.next().await;
    let reason = "mvcc: duplicate watch ID provided on the WatchStream";
    assert_eq!((r.watch_id, r.created, r.canceled, &r.cancel_reason[..]), (-1, true, true, reason));
    w.ask(RequestUnion::CreateRequest(WatchCreateRequest { range_end: "a".into(), ..one("b") })).await;
    assert_eq!(w.next().await.cancel_reason, "mvcc: watcher range is empty");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_number_of_watchers_has_bounds_and_a_refusal_ends_no_stream() {
    let limits = Limits { stream_watchers_max: 3, watchers_max: 7, ..Limits::default() };
    let server = Running::start_with(limits).await;
    let long = |bytes: usize| WatchCreateRequest { key: vec![b'k'; bytes].into(), ..Default::default() };
    let (mut first, mut second) = (Watching::start(&server).await, Watching::start(&server).await);
    let refused = async |w: &mut Watching, r: WatchCreateRequest, reason: &str| {
        w.ask(RequestUnion::CreateRequest(r)).await;
        let r = w.next().await;
        assert_eq!((r.watch_id, r.created, r.canceled), (-1, true, true));
        assert!(r.cancel_reason.contains(reason), "{r:?}");
    };
    let too_large = "etcdserver: request is too large";
    refused(&mut first, long(32 << 10), too_large).await;
    refused(&mut first, WatchCreateRequest { range_end: long(32 << 10).key, ..one("a") }, too_large).await;
    for id in 0..3 {
        assert_eq!(first.create(one("a")).await, id);
    }
    refused(&mut first, one("a"), "open another stream").await;
    // This watcher's 2 KiB key makes it count as three watchers against the store's limit. The next watcher
    // then reaches that limit.
    second.create(long(2 << 10)).await;
    second.create(one("a")).await;
    refused(&mut second, one("a"), "watch at another").await;
    first.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 1 })).await;
    assert!(first.next().await.canceled);
    assert_eq!(second.create(one("a")).await, 2);
    kv(&server).await.put(put("a", "1")).await.unwrap();
    assert_eq!(describe(&first.next().await.events), ["a=1@2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watchers_of_one_stream_all_get_their_events() {
    let server = Running::start().await;
    let mut streams = support::watch_many(&server.channel().await, 1, 10_000).await;
    kv(&server).await.put(put(support::WATCHED, "1")).await.unwrap();
    let mut heard = std::collections::BTreeSet::new();
    while heard.len() < 10_000 {
        let r = streams[0].message().await.unwrap().unwrap();
        assert_eq!(describe(&r.events), ["watched=1@2"]);
        assert!(heard.insert(r.watch_id));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_start_is_refused_before_any_event() {
    let server = Running::start().await;
    let mut kv = kv(&server).await;
    for n in 0..10 {
        kv.put(put("a", &n.to_string())).await.unwrap();
    }
    kv.compact(CompactionRequest { revision: 8, physical: true }).await.unwrap();
    let mut w = Watching::start(&server).await;
    let id = w.create(WatchCreateRequest { start_revision: 3, ..all() }).await;
    let r = w.next().await;
    assert_eq!((r.watch_id, r.canceled, r.compact_revision, r.events.len()), (id, true, 8, 0));
    let id = w.create(WatchCreateRequest { start_revision: 8, prev_kv: true, ..all() }).await;
    let r = w.next().await;
    assert_eq!(
        (r.watch_id, describe(&r.events)),
        (id, (8..=11).map(|n| format!("a={}@{n}", n - 2)).collect())
    );
    // Compacted versions are not returned, even as an event's previous value.
    assert_eq!(r.events[0].prev_kv, None);
    assert_eq!(r.events[1].prev_kv.as_ref().unwrap().mod_revision, 8);
}

/// A client may have seen the writes that a recovery from quorum loss has lost, even if its watcher is caught up.
#[tokio::test(flavor = "multi_thread")]
async fn the_raise_of_a_recovery_cancels_every_watcher() {
    use pontoon_kv::consensus::Consensus as _;
    use pontoon_kv::internal::{RECOVERY_RAISE, recovery_raise};
    let server = Running::start().await;
    let mut kv = kv(&server).await;
    let mut w = Watching::start(&server).await;
    for _ in 0..2 {
        let before = kv.put(put("a", "0")).await.unwrap().into_inner().header.unwrap().revision;
        for start_revision in [0, before + 5] {
            w.create(WatchCreateRequest { start_revision, ..all() }).await;
        }
        server.consensus.propose(pontoon_node::GroupId(0), recovery_raise()).await.unwrap();
        for _ in 0..2 {
            let r = w.next().await;
            assert!(r.canceled && r.compact_revision >= before + RECOVERY_RAISE.cast_signed(), "{r:?}");
        }
    }
}

/// As in etcd, a watcher that is caught up gets each event before a compaction can remove it.
#[test]
fn a_compaction_right_after_writes_does_not_cancel_a_watcher_that_keeps_up() {
    // With many watchers, the hub reads events on the blocking pool. Occupying its only thread delays the hub until
    // after the compaction.
    let runtime = tokio::runtime::Builder::new_multi_thread().max_blocking_threads(1).enable_all().build();
    runtime.unwrap().block_on(async {
        let server = Running::start().await;
        let mut kv = kv(&server).await;
        let mut w = Watching::start(&server).await;
        w.create(one("a")).await;
        let mut others = Watching::start(&server).await;
        for _ in 0..200 {
            others.create(one("a")).await;
        }
        kv.put(put("a", "first")).await.unwrap();
        w.next().await;
        let (resume, paused) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || paused.recv());
        for value in ["x", "y", "z"] {
            kv.put(put("a", value)).await.unwrap();
        }
        kv.compact(CompactionRequest { revision: 5, physical: false }).await.unwrap();
        // Give the background thread time to remove the old versions, if it wrongly does so.
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(resume);
        let r = w.next().await;
        assert_eq!(describe(&r.events), ["a=x@3", "a=y@4", "a=z@5"], "{r:?}");
        // The removal of compacted versions resumes once the hub has read their events, so a physical
        // compaction completes.
        kv.put(put("b", "0")).await.unwrap();
        kv.compact(CompactionRequest { revision: 6, physical: true }).await.unwrap();
    });
}

/// Thousands of watchers resume when a store stops. A thread for each would take the CPU from all other requests.
#[test]
fn a_watcher_that_missed_few_changes_resumes_without_another_thread() {
    let runtime = tokio::runtime::Builder::new_multi_thread().max_blocking_threads(1).enable_all().build();
    runtime.unwrap().block_on(async {
        let server = Running::start().await;
        let (mut kv, mut w) = (kv(&server).await, Watching::start(&server).await);
        let (_resume, paused) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || paused.recv());
        for (key, value) in [("a", "seen"), ("a", "x"), ("b", "other"), ("a", "y")] {
            kv.put(put(key, value)).await.unwrap();
        }
        w.create(WatchCreateRequest { start_revision: 3, ..one("a") }).await;
        assert_eq!(describe(&w.next().await.events), ["a=x@3", "a=y@5"]);
    });
}

/// As in etcd since 3.5.16, a watch from the compacted revision gets that revision's deletions. A client that
/// listed just before it still holds the deleted key.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_from_the_compacted_revision_gets_its_deletions() {
    let server = Running::start().await;
    let mut kv = kv(&server).await;
    kv.put(put("a", "0")).await.unwrap();
    kv.delete_range(DeleteRangeRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    let mut w = Watching::start(&server).await;
    for _ in 0..2 {
        kv.compact(CompactionRequest { revision: 3, physical: true }).await.ok();
        w.create(WatchCreateRequest { start_revision: 3, prev_kv: true, ..all() }).await;
        let r = w.next().await;
        assert_eq!((describe(&r.events), r.canceled), (vec!["-a@3".to_owned()], false));
        assert_eq!(r.events[0].prev_kv, None);
    }
    kv.put(put("b", "0")).await.unwrap();
    for _ in 0..2 {
        w.next().await;
    }
    kv.compact(CompactionRequest { revision: 4, physical: true }).await.unwrap();
    w.create(WatchCreateRequest { start_revision: 4, ..all() }).await;
    assert_eq!(describe(&w.next().await.events), ["b=0@4"]);
}

/// As in etcd since 3.5.24: a negative start revision is ambiguous, and could mean all history or none.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_from_before_the_first_revision_is_refused() {
    let server = Running::start().await;
    kv(&server).await.put(put("a", "0")).await.unwrap();
    let mut w = Watching::start(&server).await;
    for start_revision in [-1, i64::MIN] {
        w.ask(RequestUnion::CreateRequest(WatchCreateRequest { start_revision, ..all() })).await;
        let r = w.next().await;
        assert_eq!((r.watch_id, r.created, r.canceled, r.compact_revision), (-1, true, true, 0));
        assert_eq!(r.cancel_reason, "etcdserver: mvcc: required revision has been compacted");
    }
}

/// As in etcd since 3.5.22: a client that comes from a store that is ahead must not get an older revision than it has.
#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_of_a_future_revision_gets_no_progress_before_it() {
    let limits = Limits { watch_progress_interval: Duration::from_millis(20), ..Limits::default() };
    let server = Running::start_with(limits).await;
    let mut kv = kv(&server).await;
    let mut w = Watching::start(&server).await;
    w.create(WatchCreateRequest { start_revision: 4, progress_notify: true, ..one("a") }).await;
    w.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    w.silent().await;
    kv.put(put("other", "2")).await.unwrap();
    w.silent().await;
    kv.put(put("other", "3")).await.unwrap();
    // The keyspace is now just before the watcher's start revision, so the pending progress request is answered.
    let r = w.next().await;
    assert_eq!((r.watch_id, r.header.unwrap().revision), (-1, 3));
    w.silent().await;
    kv.put(put("other", "4")).await.unwrap();
    let r = w.next().await;
    assert_eq!((r.watch_id, r.header.unwrap().revision), (0, 4));
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_never_ahead_of_events() {
    let server = Running::start().await;
    let mut kv = kv(&server).await;
    let mut w = Watching::start(&server).await;
    // A stream without watchers gets no response to a progress request.
    w.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    let id = w.create(WatchCreateRequest { progress_notify: true, ..one("a") }).await;
    kv.put(put("other", "1")).await.unwrap();
    w.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    let r = w.next().await;
    assert_eq!((r.watch_id, r.header.unwrap().revision, r.events.len()), (-1, 2, 0));
    // Periodic progress notifications arrive without a progress request.
    let r = w.next().await;
    assert_eq!((r.watch_id, r.header.unwrap().revision, r.events.len()), (id, 2, 0));

    for n in 0..50 {
        kv.put(put("a", &n.to_string())).await.unwrap();
        w.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    }
    let mut last = 2;
    let mut events = 0;
    while events < 50 {
        let r = w.next().await;
        if r.watch_id == -1 {
            assert!(r.header.unwrap().revision <= last, "progress ahead of undelivered events");
        }
        for e in r.events {
            let revision = e.kv.unwrap().mod_revision;
            assert_eq!(revision, last + 1);
            last = revision;
            events += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_progress_interval_is_configurable() {
    let interval = Duration::from_millis(50);
    let limits = Limits { watch_progress_interval: interval, ..Limits::default() };
    let server = Running::start_with(limits).await;
    let mut w = Watching::start(&server).await;
    let quiet = w.create(one("b")).await;
    let id = w.create(WatchCreateRequest { progress_notify: true, ..one("a") }).await;
    kv(&server).await.put(put("other", "1")).await.unwrap();
    // The notifications must use the test's short progress interval: at the default one, 15 would take over a minute.
    let many = async {
        for _ in 0..15 {
            let r = w.next().await;
            assert_eq!((r.watch_id, r.events.len()), (id, 0), "who did not ask hears nothing: {quiet}");
        }
    };
    timeout(Duration::from_secs(20), many).await.expect("in time");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_watcher_catches_up_exactly_once_while_writes_go_on() {
    let server = Running::start().await;
    let mut kv1 = kv(&server).await;
    let value = "v".repeat(5000);
    for n in 0..400 {
        kv1.put(put(&format!("k{}", n % 7), &value)).await.unwrap();
    }
    let mut w = Watching::start(&server).await;
    w.create(WatchCreateRequest { start_revision: 1, ..all() }).await;
    // The client may half-close the stream, and still receives events.
    let (closed, _) = mpsc::channel(1);
    w.requests = closed;
    let writer = tokio::spawn(async move {
        for n in 0..200 {
            kv1.put(put(&format!("k{}", n % 7), "w")).await.unwrap();
        }
    });
    let mut next = 2;
    while next <= 601 {
        let r = w.next().await;
        for e in &r.events {
            assert_eq!(e.kv.as_ref().unwrap().mod_revision, next);
            next += 1;
        }
        assert!(r.header.unwrap().revision >= next - 1);
    }
    writer.await.unwrap();
    w.silent().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fragments_split_large_revisions() {
    let server = Running::start().await;
    let mut kv = kv(&server).await;
    let mut w = Watching::start(&server).await;
    w.create(WatchCreateRequest { fragment: true, prev_kv: true, ..all() }).await;
    let value = "v".repeat(10_000);
    let ops = |value: &str| {
        let op = |n| RequestOp { request: Some(Op::RequestPut(put(&format!("k{n:03}"), value))) };
        TxnRequest { success: (0..120).map(op).collect(), ..Default::default() }
    };
    for value in [&value[..], "w"] {
        kv.txn(ops(value)).await.unwrap();
        let mut parts = 0;
        let mut events = 0;
        loop {
            let r = w.next().await;
            parts += 1;
            events += r.events.len();
            if !r.fragment {
                break;
            }
        }
        assert_eq!(events, 120);
        assert!(parts > 1, "{parts}");
    }
}

/// Writes 1,200 values of 15 kB, and deletes them. With their previous values, the deletion's events are too large for the hub.
/// Returns the revision of the deletion.
async fn delete_a_large_range(server: &Running, before_deleting: impl Future<Output = ()>) -> i64 {
    let (mut kv, value) = (kv(server).await, "v".repeat(15_000));
    for first in (0..1200).step_by(80) {
        let op = |n| RequestOp { request: Some(Op::RequestPut(put(&format!("k{n:04}"), &value))) };
        kv.txn(TxnRequest { success: (first..first + 80).map(op).collect(), ..Default::default() })
            .await
            .unwrap();
    }
    before_deleting.await;
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    kv.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_revision_arrives_in_one_response_or_in_fragments() {
    let server = Running::start().await;
    let mut w = Watching::start(&server).await;
    let watchers = [
        (WatchCreateRequest { prev_kv: true, ..all() }, 0..1200),
        (WatchCreateRequest { prev_kv: true, fragment: true, ..all() }, 0..1200),
        (all(), 0..1200),
        (WatchCreateRequest { prev_kv: true, ..one("k0700") }, 700..701),
        (WatchCreateRequest { filters: vec![FilterType::Nodelete.into()], ..all() }, 0..0),
    ];
    let create = async {
        for (create, _) in &watchers {
            w.create(create.clone()).await;
        }
    };
    let revision = delete_a_large_range(&server, create).await;
    kv(&server).await.put(put("k0700", "next")).await.unwrap();
    let mut received: BTreeMap<i64, Vec<WatchResponse>> = BTreeMap::new();
    let mut complete = 0;
    while complete < watchers.len() {
        let response = w.next().await;
        if response.events[0].kv.as_ref().unwrap().mod_revision > revision {
            assert_eq!(response.events.len(), 1);
            complete += 1;
        } else {
            assert_eq!(response.header.unwrap().revision, revision);
            received.entry(response.watch_id).or_default().push(response);
        }
    }
    for (id, (create, keys)) in (0..).zip(watchers) {
        let responses = received.remove(&id).unwrap_or_default();
        assert_eq!(responses.len() > 1, create.fragment, "watcher {id}");
        assert!(responses.iter().rev().enumerate().all(|(n, response)| response.fragment == (n > 0)));
        let events: Vec<_> = responses.into_iter().flat_map(|response| response.events).collect();
        let previous_bytes = |event: &Event| event.prev_kv.as_ref().map(|kv| kv.value.len());
        assert!(events.iter().all(|event| previous_bytes(event) == create.prev_kv.then_some(15_000)));
        assert!(events.into_iter().map(|event| event.kv.unwrap().key).eq(keys.map(|n| format!("k{n:04}"))));
    }
}

/// The compaction takes the previous values away. They were not read ahead, and the client must not get some without the others.
#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_during_a_large_revision_ends_the_stream_and_the_watch_resumes() {
    let server = Running::start().await;
    let revision = delete_a_large_range(&server, async {}).await;
    let create = WatchCreateRequest { prev_kv: true, fragment: true, start_revision: revision, ..all() };
    let mut w = Watching::start(&server).await;
    w.create(create.clone()).await;
    assert!(w.next().await.fragment);
    kv(&server).await.compact(CompactionRequest { revision, physical: false }).await.unwrap();
    let status = loop {
        match w.responses.message().await {
            Ok(response) => assert!(response.unwrap().fragment, "the revision was held in memory"),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), tonic::Code::Unavailable);
    let mut w = Watching::start(&server).await;
    w.create(WatchCreateRequest { fragment: false, ..create }).await;
    assert_eq!(w.next().await.events.len(), 1200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_without_the_wrapper_merges_the_parts_of_a_large_revision() {
    let server = Running::start().await;
    let start_revision = delete_a_large_range(&server, async {}).await;
    let create = RequestUnion::CreateRequest(WatchCreateRequest { start_revision, ..all() });
    let requests = tokio_stream::once(WatchRequest { request_union: Some(create) });
    let mut responses = WatchClient::new(server.services.watch()).watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    let response = responses.message().await.unwrap().unwrap();
    assert_eq!((response.header.unwrap().revision, response.events.len()), (start_revision, 1200));
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_need_a_leader_end_without_one() {
    let server = Running::start().await;
    let mut w = Watching::start_with(&server, |r| {
        drop(r.metadata_mut().insert("hasleader", "true".parse().unwrap()));
    })
    .await;
    w.create(all()).await;
    w.silent().await;
    server.consensus.0.lock().unwrap().leader = None;
    let status = timeout(Duration::from_secs(20), w.responses.message()).await.unwrap().unwrap_err();
    assert_eq!((status.code(), status.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
}
