//! In a cluster with many keyspaces, a leader moves to the store that its clients use.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest, StatusRequest};
use serde_json::Value;
use tonic::transport::Channel;

use crate::cluster::{Cluster, KEEP_HISTORY, PATIENCE, addressed, retry};
use crate::keyspaces::pontoon_at;
use crate::placement::{json, put};
use crate::zones::{create, tenants};

/// A leader that will move has begun to after this time: 3 s of forwarded writes, and a check every second.
const MOVES_WITHIN: Duration = Duration::from_secs(6);

/// Starts three stores with `keyspaces` keyspaces. The long election timeout keeps a slow machine from moving leaders.
/// Frequent compactions would count as requests at the leader's store.
async fn start(keyspaces: usize, flags: &[&str]) -> (Cluster, Vec<Channel>) {
    let cluster = Cluster::start(3, &[flags, &["--election-timeout=4s", KEEP_HISTORY]].concat());
    create(&cluster, keyspaces);
    let channels = join_all((0..3).map(|store| cluster.channel(store))).await;
    (cluster, channels)
}

/// Returns the index of the store that leads `keyspace`.
async fn leader(channels: &[Channel], keyspace: &str) -> usize {
    retry("a leader", || async {
        for (store, channel) in channels.iter().enumerate() {
            let mut client = MaintenanceClient::new(channel.clone());
            let status = client.status(addressed(StatusRequest::default(), keyspace)).await;
            let status = status.map_err(|error| error.to_string())?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(store);
            }
        }
        Err(format!("no store leads {keyspace}"))
    })
    .await
}

/// Writes through the stores `through` in turn, for [`MOVES_WITHIN`] and until `expected` leads the keyspace. Asserts that each
/// write succeeds, and is applied once.
async fn write(channels: &[Channel], keyspace: &str, through: &[usize], expected: usize) {
    let (began, mut puts) = (Instant::now(), 0);
    for store in through.iter().cycle() {
        let put = PutRequest { key: "counted".into(), ..PutRequest::default() };
        KvClient::new(channels[*store].clone()).put(addressed(put, keyspace)).await.expect("a put");
        puts += 1;
        if began.elapsed() > MOVES_WITHIN && leader(channels, keyspace).await == expected {
            break;
        }
        assert!(began.elapsed() < PATIENCE, "store {expected} does not lead {keyspace}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let get = RangeRequest { key: "counted".into(), ..RangeRequest::default() };
    let got = KvClient::new(channels[0].clone()).range(addressed(get, keyspace)).await.expect("a read");
    assert_eq!(got.into_inner().kvs[0].version, puts);
}

async fn grant_lease(channels: &[Channel], keyspace: &str) {
    let mut leases = LeaseClient::new(channels[leader(channels, keyspace).await].clone());
    leases.lease_grant(addressed(LeaseGrantRequest { ttl: 3600, id: 0 }, keyspace)).await.expect("a lease");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_follows_its_clients_unless_they_spread_or_a_move_would_do_harm() {
    let (cluster, channels) = start(33, &[]).await;
    // A keyspace that is created alone elects its first leader in another way than those of a list.
    json(&cluster, &["keyspace", "create", "alone"]);
    let follows = async |keyspace| {
        let other = (leader(&channels, keyspace).await + 1) % 3;
        write(&channels, keyspace, &[other], other).await;
    };
    let spread = async { write(&channels, "t1", &[0, 1, 2], leader(&channels, "t1").await).await };
    let first = leader(&channels, "t2").await;
    let chosen = (first + 1) % 3;
    json(&cluster, &["transfer-leadership", "t2", &format!("n{}", chosen + 1)]);
    let placed_by_hand = async { write(&channels, "t2", &[first], chosen).await };
    let taken_by_hand = async {
        let first = leader(&channels, "t5").await;
        let taker = (first + 1) % 3;
        assert_eq!(pontoon_at(&cluster, taker, &["take-leadership", "t5"]).0, Some(0));
        write(&channels, "t5", &[first], taker).await;
    };
    grant_lease(&channels, "t4").await;
    tokio::join!(follows("t0"), follows("alone"), follows("t4"), spread, placed_by_hand, taken_by_hand);
    cluster.verify_backup(0, &["t0", "t4"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_returns_to_the_clients_of_a_restarted_store_also_with_a_lease() {
    let (mut cluster, channels) = start(33, &[]).await;
    // The balancer moves the first groups, so it leaves these two alone.
    let (plain, leased) = ("t29", "t32");
    grant_lease(&channels, leased).await;
    let killed = leader(&channels, leased).await;
    cluster.kill(killed);
    join_all([plain, leased].map(|keyspace| put(&cluster, (killed + 1) % 3, keyspace, "v"))).await;
    cluster.restart(killed);
    let channels = join_all((0..3).map(|store| cluster.channel(store))).await;
    let through = [killed];
    tokio::join!(write(&channels, plain, &through, killed), write(&channels, leased, &through, killed));
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_stay_in_a_small_cluster_and_with_the_flag_off() {
    let stays = async |(_cluster, channels): (Cluster, Vec<Channel>)| {
        let first = leader(&channels, "t0").await;
        write(&channels, "t0", &[(first + 1) % 3], first).await;
    };
    let (small, off) = (start(1, &[]).await, start(33, &["--leaders-follow-clients", "off"]).await);
    tokio::join!(stays(small), stays(off));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_store_gets_no_leadership_for_its_former_clients() {
    let (mut cluster, channels) = start(33, &[]).await;
    let leaders = |cluster: &Cluster, at| -> Vec<(Value, Value)> {
        let (_, out, err) = pontoon_at(cluster, at, &["keyspace", "list", "--output", "json"]);
        let list: Value = serde_json::from_str(&out).expect(&err);
        tenants(&list).map(|keyspace| (keyspace["leader"].clone(), keyspace["term"].clone())).collect()
    };
    // All clients use the first store, so the balance keeps most leaders from following them.
    for _ in 0..20 {
        let names: Vec<_> = (0..33).map(|n| format!("t{n}")).collect();
        join_all(names.iter().map(|name| put(&cluster, 0, name, "v"))).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let before = retry("the moves to end", || async {
        let earlier = leaders(&cluster, 0);
        tokio::time::sleep(Duration::from_secs(2)).await;
        if leaders(&cluster, 0) == earlier { Ok(earlier) } else { Err(format!("{earlier:?}")) }
    })
    .await;
    let stopping = format!("{:016x}", cluster.store_id(0).await);

    // A request whose body never ends keeps the store from exiting until its drain times out.
    let mut leases = LeaseClient::new(channels[0].clone());
    let stream = leases.lease_keep_alive(futures_util::stream::pending()).await.expect("a stream");
    cluster.signal(0, "TERM");
    assert_eq!(cluster.wait_exit(0), Some(0));
    drop(stream);
    for (before, after) in before.iter().zip(leaders(&cluster, 1)) {
        assert!(before.0 == stopping || *before == after, "{before:?} became {after:?}");
    }
}
