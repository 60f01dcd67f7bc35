//! The effects on clients of a store restart, a lost leader and a lost link.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pontoon_harness::{Cluster, Open, PATIENCE, Remote, in_touch, pontoon, put_request, retry, until};
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, MemberListRequest, MemberRemoveRequest,
    RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::StreamExt as _;
use tonic::{Code, Request, Status, Streaming};

async fn ready(store: &Remote) {
    let start = Instant::now();
    while !matches!(store.page("/readyz"), Ok((200, _))) {
        assert!(start.elapsed() < PATIENCE, "{} is never ready", store.address);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Opens a watch that requires a leader (`hasleader`).
async fn watch(cluster: &Cluster, i: usize, key: &str) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest { key: key.to_owned().into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut request = Request::new(tokio_stream::iter([create]).chain(tokio_stream::pending()));
    request.metadata_mut().insert("hasleader", "true".parse().expect("a value"));
    let mut answers = WatchClient::new(cluster.tenant(i).channel().await).watch(request).await?.into_inner();
    assert!(answers.message().await?.is_some_and(|answer| answer.created));
    Ok(answers)
}

/// A store must not report that it is ready while it still returns `no leader`.
#[tokio::test(flavor = "multi_thread")]
async fn a_ready_store_serves_and_earlier_clients_wait() {
    let mut cluster = Cluster::start(3, &[]);
    for i in [0, 1, 2, 0] {
        cluster.signal(i, "TERM");
        assert_eq!(cluster.wait_exit(i), Some(0));
        cluster.spawn(i);
        // The client port opens long before the store takes part in its groups, so this client connects
        // early.
        let mut early = cluster.tenant(i).kv().await;
        let early = tokio::spawn(async move { early.put(put_request("early", "v")).await });
        ready(&cluster.admin(i)).await;
        let mut kv = cluster.tenant(i).kv().await;
        kv.put(put_request("late", "v")).await.expect("it said that it is ready");
        let range = RangeRequest { key: "late".into(), ..RangeRequest::default() };
        assert_eq!(kv.range(range).await.expect("it said that it is ready").into_inner().count, 1);
        watch(&cluster, i, "late").await.expect("it said that it is ready");
        early.await.expect("it ends").expect("it waited until the store took part");
    }
}

/// With many keyspaces, clients must not wait for seconds until the store has opened all the other keyspaces.
#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_is_asked_for_is_opened_before_others() {
    const KEYSPACES: usize = 12_000;
    let mut cluster = Cluster::start_open(Open::LazyOpening, 3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    let lines: String = (0..KEYSPACES).map(|n| format!("t{n}\n")).collect();
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), lines).expect("writes");
    let path = file.path().to_str().expect("UTF-8");
    let (code, _, err) = pontoon(&cluster, &["keyspace", "create", "--from", path]);
    assert_eq!(code, Some(0), "{err}");
    (0..3).for_each(|i| cluster.kill(i));
    (0..3).for_each(|i| cluster.spawn(i));
    for (i, n) in [(0, KEYSPACES - 1), (1, KEYSPACES / 2), (2, KEYSPACES - 100)] {
        let (kv, name) = (cluster.kv(i).await, format!("t{n}"));
        retry("a write to one of many", || {
            let (mut kv, mut request) = (kv.clone(), Request::new(put_request("k", "v")));
            request.metadata_mut().insert("pontoon-keyspace", name.parse().expect("ASCII"));
            async move {
                kv.put(request).await.map_err(|status| {
                    assert!(!status.message().contains("is not open on this store yet"), "{status}");
                    status.to_string()
                })
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_watches_wait_for_the_next_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<_> = (0..3).filter(|i| *i != leader).collect();
    cluster.put(others[0], "a", "1").await;
    cluster.kill(leader);
    let began = Instant::now();
    // Spread the watch requests over the time that the election of a new leader takes.
    for n in 0..40 {
        if let Err(status) = watch(&cluster, others[n % 2], "a").await {
            panic!("{status} {:?} after the leader's end", began.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The leader is frozen, which looks like a partition to its peers. Lease calls that a follower has forwarded to it must go to
/// the new leader, and not hang for as long as the old connection seems alive.
#[tokio::test(flavor = "multi_thread")]
async fn lease_calls_to_a_lost_leader_go_to_the_next_one() {
    // Use a long lease TTL. With a short one, the follower would end the keep-alive stream during the election,
    // to make the client try another store.
    const TTL: i64 = 60;
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let follower = (leader + 1) % 3;
    let mut client = LeaseClient::new(cluster.tenant(follower).channel().await);
    client.lease_grant(LeaseGrantRequest { ttl: TTL, id: 7 }).await.expect("granted");
    let (requests, stream) = tokio::sync::mpsc::channel(1);
    let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
    let mut answers = client.lease_keep_alive(stream).await.expect("a stream").into_inner();
    let mut last = Instant::now();
    for is_lost in [false, true, true, true] {
        if is_lost && last.elapsed() < Duration::from_secs(1) {
            // Suspend the leader while no keep-alive is in flight on the stream to its store.
            cluster.signal(leader, "STOP");
        }
        requests.send(LeaseKeepAliveRequest { id: 7 }).await.expect("the stream is open");
        let answer = answers.message().await.expect("the stream goes on").expect("an answer");
        // On a very slow machine the lease may have expired.
        assert!(answer.ttl == TTL || last.elapsed() > Duration::from_secs(TTL as u64), "{answer:?}");
        last = Instant::now();
    }
    let left =
        client.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true }).await.expect("an answer");
    assert_eq!(left.into_inner().granted_ttl, TTL);
    cluster.signal(leader, "CONT");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_the_quorum_needs_is_not_removed() {
    let mut cluster = Cluster::start(3, &["--election-timeout", "500ms"]);
    let mut client = ClusterClient::new(cluster.channel(0).await);
    let list = |mut client: ClusterClient<_>| async move {
        let answer = client.member_list(MemberListRequest { linearizable: true }).await;
        answer.expect("a list").into_inner().members
    };
    let members = list(client.clone()).await;
    let id = |name: &str| members.iter().find(|member| member.name == name).expect("it is there").id;
    cluster.kill(2);
    until("its end is noticed", || in_touch(&cluster, 0) == 2).await;
    let refused = client.member_remove(MemberRemoveRequest { id: id("n2") }).await.expect_err("two of two");
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: unhealthy cluster"));
    assert_eq!(list(client.clone()).await.len(), 3);
    // A store that is down contributes to no quorum, so it can be removed.
    client.member_remove(MemberRemoveRequest { id: id("n3") }).await.expect("removed");
    let start = Instant::now();
    while list(client.clone()).await.len() > 2 {
        assert!(start.elapsed() < PATIENCE, "it is never gone");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A proxy for the connections from one store to another. It carries no data while it is cut.
struct Link {
    address: String,
    /// Whether each direction is cut: towards the other store, and back.
    cut: Arc<[AtomicBool; 2]>,
}

impl Link {
    async fn to(peer: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let cut: Arc<[AtomicBool; 2]> = Arc::default();
        let is_cut = Arc::clone(&cut);
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(("127.0.0.1", peer)).await else { continue };
                let ((near_from, near_to), (far_from, far_to)) = (near.into_split(), far.into_split());
                let is_cut = Arc::clone(&is_cut);
                tokio::spawn(async move {
                    tokio::select! {
                        () = carry(near_from, far_to, &is_cut[0]) => {}
                        () = carry(far_from, near_to, &is_cut[1]) => {}
                    }
                });
            }
        });
        Self { address, cut }
    }
}

async fn carry(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    cut: &AtomicBool,
) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(n @ 1..) = from.read(&mut buffer).await {
        while cut.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        if to.write_all(&buffer[..n]).await.is_err() {
            return;
        }
    }
}

/// An asymmetric partition: one direction between the leader and a follower is dead, and both reach the third store. The
/// follower's clients must still be served.
async fn asymmetric_partition(towards_follower: bool) {
    let mut cluster = Cluster::new(3, &[]);
    // `links[i][j]` carries the connections that store i opens to store j.
    let mut links = Vec::new();
    for i in 0..3 {
        let mut row = Vec::new();
        for store in &cluster.stores {
            row.push(Link::to(store.peer).await);
        }
        let dial: Vec<_> = (0..3).map(|j| format!("n{}={}", j + 1, row[j].address)).collect();
        *cluster.extra_mut() = vec!["--dial".to_owned(), dial.join(",")];
        cluster.spawn(i);
        links.push(row);
    }
    for i in 0..3 {
        cluster.wait_ready(i);
    }
    cluster.provision();
    // Drops all data from `from` to `to`, regardless of which store opened the connection.
    let lose = |from: usize, to: usize, lost: bool| {
        links[from][to].cut[0].store(lost, Ordering::Relaxed);
        links[to][from].cut[1].store(lost, Ordering::Relaxed);
    };
    let leader = cluster.leader(&[0, 1, 2]).await;
    let follower = (leader + 1) % 3;
    let mut kv = cluster.tenant(follower).kv().await;
    let mut watched = watch(&cluster, follower, "k").await.expect("a watch");
    kv.put(put_request("before", "v")).await.expect("all is well");
    let (from, to) = if towards_follower { (leader, follower) } else { (follower, leader) };
    lose(from, to, true);
    let began = Instant::now();
    kv.put(put_request("k", "v")).await.expect("by way of the third store");
    let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    assert_eq!(kv.range(range).await.expect("by way of the third store").into_inner().count, 1);
    let event = tokio::time::timeout(PATIENCE, watched.message()).await.expect("in time");
    assert_eq!(event.expect("the watch goes on").expect("an event").events.len(), 1);
    eprintln!("served again after {:?}", began.elapsed());
    assert_ne!(cluster.leader(&[0, 1, 2]).await, leader, "the third store leads");
    lose(from, to, false);
    cluster.equal_hashes().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_follower_that_does_not_hear_the_leader_are_served() {
    asymmetric_partition(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_follower_that_the_leader_does_not_hear_are_served() {
    asymmetric_partition(false).await;
}
