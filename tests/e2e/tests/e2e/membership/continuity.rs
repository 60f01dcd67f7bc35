//! Clients that never resume a stream or repeat a call, while replicas move and other stores fail.

use std::time::{Duration, Instant};

use pontoon_harness::{Cluster, KEEP_HISTORY, PATIENCE, addressed, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use pontoon_proto::v1::TailLogRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v3electionpb::election_client::ElectionClient;
use pontoon_proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use pontoon_proto::v3lockpb::lock_client::LockClient;
use pontoon_proto::v3lockpb::{LockRequest, UnlockRequest};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::storage::damage::hang_checkpoints;

const TTL: i64 = 600;

async fn next<T>(stream: &mut Streaming<T>) -> T {
    let message = tokio::time::timeout(PATIENCE, stream.message()).await;
    message.expect("a response in time").expect("no error").expect("the stream is open")
}

/// Opens a stream with a watcher for each key.
async fn watch(channel: &Channel, keys: &[&'static str]) -> Streaming<WatchResponse> {
    let create = |key: &&'static str| {
        let create = WatchCreateRequest { key: (*key).into(), ..WatchCreateRequest::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let requests =
        tokio_stream::iter(keys.iter().map(create).collect::<Vec<_>>()).chain(tokio_stream::pending());
    let mut responses =
        WatchClient::new(channel.clone()).watch(requests).await.expect("a stream").into_inner();
    for _ in keys {
        assert!(next(&mut responses).await.created);
    }
    responses
}

/// One connection with a call of each long-lived kind.
struct Client {
    /// The name of its lock, for which it waits.
    name: String,
    holder: bytes::Bytes,
    waiter: JoinHandle<Result<(), Status>>,
    observed: Streaming<LeaderResponse>,
    /// The watcher 0 follows the key `busy`, and the watcher 1 the key `quiet`.
    events: Streaming<WatchResponse>,
    versions: [i64; 2],
    lease: i64,
    keep_alives: mpsc::UnboundedSender<LeaseKeepAliveRequest>,
    renewals: Streaming<LeaseKeepAliveResponse>,
}

impl Client {
    /// Every second client campaigns instead of locking.
    async fn open(cluster: &Cluster, store: usize, number: usize) -> Self {
        let (channel, name) = (cluster.tenant(store).channel().await, format!("lock-{number}"));
        let (mut leases, mut locks) = (LeaseClient::new(channel.clone()), LockClient::new(channel.clone()));
        let mut grant =
            async || leases.lease_grant(LeaseGrantRequest { ttl: TTL, id: 0 }).await.expect("granted");
        let (other, lease) = (grant().await.into_inner().id, grant().await.into_inner().id);
        let lock = LockRequest { name: name.clone().into(), lease: other };
        let holder = locks.lock(lock.clone()).await.expect("it is free").into_inner().key;
        let mut elections = ElectionClient::new(channel.clone());
        let observe = elections.observe(LeaderRequest { name: lock.name.clone() });
        let mut observed = observe.await.expect("a stream").into_inner();
        assert_eq!(next(&mut observed).await.kv.map(|kv| kv.lease), Some(other));
        let waiter = tokio::spawn(async move {
            if number.is_multiple_of(2) {
                return locks.lock(LockRequest { lease, ..lock }).await.map(drop);
            }
            elections.campaign(CampaignRequest { name: lock.name, lease, value: "v".into() }).await.map(drop)
        });
        retry("the waiter's key", || async {
            let queued = cluster.range(store, &format!("{name}/"), false).await.count;
            (queued == 2).then_some(()).ok_or_else(String::new)
        })
        .await;
        let (keep_alives, requests) = mpsc::unbounded_channel();
        let renewals = leases.lease_keep_alive(UnboundedReceiverStream::new(requests));
        let renewals = renewals.await.expect("a stream").into_inner();
        let events = watch(&channel, &["busy", "quiet"]).await;
        Self { name, holder, waiter, observed, events, versions: [0; 2], lease, keep_alives, renewals }
    }

    /// Renews the lease, and receives each version of the two keys once, up to `versions`.
    async fn follow(&mut self, versions: [i64; 2]) {
        self.keep_alives.send(LeaseKeepAliveRequest { id: self.lease }).expect("the stream is open");
        assert_eq!(next(&mut self.renewals).await.ttl, TTL);
        while self.versions != versions {
            let response = next(&mut self.events).await;
            assert!(!response.events.is_empty(), "{}: {response:?}", self.name);
            let seen = &mut self.versions[usize::try_from(response.watch_id).expect("a watcher's id")];
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                *seen += 1;
                assert_eq!(kv.version, *seen, "{}", self.name);
            }
        }
    }

    /// Releases the lock, which the waiter and the observer must notice.
    async fn finish(mut self, channel: Channel) {
        if self.waiter.is_finished() {
            panic!("{} has stopped waiting: {:?}", self.name, self.waiter.await);
        }
        LockClient::new(channel).unlock(UnlockRequest { key: self.holder }).await.expect("unlocked");
        let waited = tokio::time::timeout(PATIENCE, self.waiter).await;
        waited.expect("the waiter learns that it holds the lock").expect("no panic").expect("no error");
        assert_eq!(next(&mut self.observed).await.kv.map(|kv| kv.lease), Some(self.lease));
    }
}

/// The clients of some stores, and the writes that they must see.
struct Clients {
    all: Vec<Client>,
    /// A store that stays up.
    via: usize,
    written: i64,
}

impl Clients {
    async fn open(cluster: &Cluster, stores: &[usize]) -> Self {
        let mut all = Vec::new();
        for (number, store) in stores.iter().enumerate() {
            all.push(Client::open(cluster, *store, number).await);
        }
        Self { all, via: stores[0], written: 0 }
    }

    async fn write(&mut self, cluster: &Cluster) {
        for _ in 0..3 {
            cluster.put(self.via, "busy", "v").await;
            self.written += 1;
        }
        for client in &mut self.all {
            client.follow([self.written, 0]).await;
        }
    }

    /// Compacts the revision at which the quiet watchers began.
    async fn compact(&mut self, cluster: &Cluster) {
        self.write(cluster).await;
        let revision = cluster.range(self.via, "busy", false).await.header.expect("a header").revision;
        let compact = addressed(CompactionRequest { revision, physical: false }, cluster.keyspace());
        cluster.kv(self.via).await.compact(compact).await.expect("compacted");
        self.write(cluster).await;
    }

    async fn finish(self, cluster: &Cluster) {
        cluster.put(self.via, "quiet", "v").await;
        for mut client in self.all {
            client.follow([self.written, 1]).await;
            client.finish(cluster.tenant(self.via).channel().await).await;
        }
    }
}

/// Starts five stores. Returns the three with a replica of the tenant's keyspace, and the two others.
async fn start(extra: &[&str]) -> (Cluster, Vec<usize>, Vec<usize>) {
    let cluster = Cluster::start_with_forwarding(extra);
    let replicas = cluster.replicas().await;
    let outside = (0..5).filter(|store| !replicas.contains(store)).collect();
    (cluster, replicas, outside)
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_continue_while_their_replica_moves() {
    let (cluster, _, outside) = start(&[KEEP_HISTORY]).await;
    // The stores n and n + 3 share a zone.
    let (to, from) = (outside[0], (outside[0] + 3) % 6);
    let mut clients = Clients::open(&cluster, &[from, from, to, to, outside[1], outside[1]]).await;
    clients.compact(&cluster).await;
    let mut command = cluster.command();
    command.args(["keyspace", "move", "tenant", "--endpoints", &cluster.endpoint(0)]);
    command.args([format!("--from=n{}", from + 1), format!("--to=n{}", to + 1)]);
    let mut moving = command.spawn().expect("the binary runs");
    let began = Instant::now();
    while !cluster.log(from).contains("destroying a removed replica") {
        assert!(began.elapsed() < PATIENCE, "{}", cluster.log(from));
        clients.write(&cluster).await;
    }
    assert!(moving.wait().expect("it ends").success());
    clients.write(&cluster).await;
    clients.finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_calls_continue_while_each_replica_fails_in_another_way() {
    let (mut cluster, replicas, outside) = start(&[KEEP_HISTORY]).await;
    let mut clients = Clients::open(&cluster, &outside.repeat(3)).await;
    clients.compact(&cluster).await;

    cluster.signal(replicas[0], "STOP");
    clients.write(&cluster).await;
    cluster.signal(replicas[0], "CONT");
    cluster.catch_up(replicas[0], cluster.keyspace()).await;

    cluster.kill(replicas[1]);
    clients.write(&cluster).await;
    cluster.restart(replicas[1]);

    cluster.signal(replicas[2], "TERM");
    assert_eq!(cluster.wait_exit(replicas[2]), Some(0));
    clients.write(&cluster).await;
    clients.finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_responses_and_log_tails_continue_while_each_replica_is_killed() {
    const VALUES: usize = 24;
    let (mut cluster, replicas, outside) = start(&[KEEP_HISTORY]).await;
    let via = outside[0];
    let prefix = "k".repeat(500);
    for n in 0..VALUES {
        cluster.put(replicas[0], &format!("{prefix}/{n:02}"), &"x".repeat(500_000)).await;
    }
    let (key, range_end) =
        (bytes::Bytes::from(format!("{prefix}/")), bytes::Bytes::from(format!("{prefix}0")));
    let mut watches = Vec::new();
    for fragment in [false, true] {
        let (key, range_end) = (key.clone(), range_end.clone());
        let create = WatchCreateRequest { key, range_end, prev_kv: true, fragment, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client =
            WatchClient::new(cluster.tenant(via).channel().await).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(tokio_stream::iter([create])).await.expect("a stream").into_inner();
        assert!(next(&mut responses).await.created);
        watches.push(responses);
    }
    cluster.cli(via).run(&["log", "create", "events", "--replicas=3"]);
    let mut tails = Vec::new();
    for store in 0..5 {
        let request = TailLogRequest { name: "events".into(), from: None };
        let mut tail =
            AdminClient::new(cluster.channel(store).await).tail_log(request).await.expect("a stream");
        assert!(next(tail.get_mut()).await.entries.is_empty());
        tails.push((store, tail.into_inner()));
    }

    // The watchers do not read, so flow control stops their responses in the middle.
    let delete = addressed(DeleteRangeRequest { key, range_end, prev_kv: false }, cluster.keyspace());
    cluster.kv(via).await.delete_range(delete).await.expect("deleted");
    for store in replicas {
        cluster.cli(via).run(&["log", "append", "events", "before"]);
        cluster.kill(store);
        tails.retain(|(at, _)| *at != store);
        cluster.restart(store);
        cluster.cli(via).run(&["log", "append", "events", "after"]);
        for (_, tail) in &mut tails {
            let mut entries = Vec::new();
            while entries.len() < 2 {
                entries.extend(next(tail).await.entries.into_iter().map(|entry| entry.data));
            }
            assert_eq!(entries, ["before", "after"]);
        }
    }
    cluster.put(via, &format!("{prefix}/last"), "v").await;
    for mut responses in watches {
        let mut events = Vec::new();
        loop {
            let response = next(&mut responses).await;
            events.extend(response.events);
            if !response.fragment {
                break;
            }
        }
        let deleted: Vec<_> = events.into_iter().take(VALUES).filter_map(|event| event.prev_kv).collect();
        assert!(deleted.iter().map(|kv| kv.key.clone()).eq((0..VALUES).map(|n| format!("{prefix}/{n:02}"))));
        assert!(deleted.iter().all(|kv| kv.value == "x".repeat(500_000)));
        assert_eq!(next(&mut responses).await.events[0].kv.as_ref().map(|kv| &kv.value[..]), Some(&b"v"[..]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_disk_hangs_is_unready_and_gets_no_forwarded_call() {
    let (cluster, replicas, outside) = start(&[KEEP_HISTORY, "--memory-budget=16MiB"]).await;
    let hung = replicas[0];
    let mut clients = Clients::open(&cluster, &outside.repeat(2)).await;
    hang_checkpoints(cluster.data_dir(hung)).await;
    for n in 0..24 {
        cluster.put(replicas[1], &format!("large/{n}"), &"x".repeat(1 << 20)).await;
    }
    retry("an unready store", || async {
        let (code, report) = cluster.admin(hung).page("/readyz/serving")?;
        if code == 503 && report.contains("disk hangs") { Ok(()) } else { Err(report) }
    })
    .await;
    clients.write(&cluster).await;
    for store in outside.repeat(6) {
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        KvClient::new(cluster.tenant(store).channel().await).put(put).await.expect("a sound store serves it");
    }
    clients.finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_sends_its_clients_away_only_while_other_stores_may_be_better_off() {
    let mut cluster = Cluster::start(3, &[]);
    let shared = || cluster.tenant(0).channel_as("balancer");
    let mut direct = watch(&cluster.tenant(0).channel().await, &["k"]).await;
    let mut balanced = watch(&shared(), &["k"]).await;
    (1..3).for_each(|store| cluster.signal(store, "STOP"));
    let ended = tokio::time::timeout(PATIENCE, balanced.message()).await.expect("the store is cut off");
    assert_eq!(ended.expect_err("the stream ends").code(), Code::Unavailable);

    (1..3).for_each(|store| cluster.signal(store, "CONT"));
    cluster.put(0, "k", "v").await;
    retry("a fit store", || async {
        cluster.log(0).contains("keeps its clients again").then_some(()).ok_or_else(String::new)
    })
    .await;
    assert_eq!(next(&mut direct).await.events.len(), 1);
    let mut balanced = watch(&shared(), &["k"]).await;
    (1..3).for_each(|store| cluster.kill(store));
    let ended = tokio::time::timeout(Duration::from_secs(6), balanced.message()).await;
    ended.expect_err("the last running store keeps its clients");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_watch_gets_progress_notifications_without_a_write() {
    let (mut cluster, replicas, outside) =
        start(&[KEEP_HISTORY, "--watch-progress-notify-interval=200ms"]).await;
    cluster.put(outside[0], "k", "v").await;
    let create =
        WatchCreateRequest { key: "k".into(), progress_notify: true, ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(cluster.tenant(outside[0]).channel().await);
    let responses = client.watch(tokio_stream::once(create).chain(tokio_stream::pending())).await;
    let mut responses = responses.expect("a stream").into_inner();
    assert!(next(&mut responses).await.created);
    // One of the replicas serves the watch.
    for replica in replicas {
        cluster.kill(replica);
        // Notifications of the former replica may still be queued.
        let killed = Instant::now();
        while killed.elapsed() < Duration::from_secs(1) {
            assert!(next(&mut responses).await.events.is_empty());
        }
        cluster.restart(replica);
        cluster.catch_up(replica, cluster.keyspace()).await;
    }
}
