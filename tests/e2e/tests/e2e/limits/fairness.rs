//! Fair queueing among the keyspaces of a real store.

use pontoon_harness::{Cluster, Open, addressed, json, metric, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Starts closed-loop writers. Dropping the set cancels their requests.
fn writers(channel: &Channel, keyspace: &'static str, count: usize) -> JoinSet<()> {
    let mut writers = JoinSet::new();
    for n in 0..count {
        let mut kv = KvClient::new(channel.clone());
        let put = PutRequest { key: format!("k{n}").into(), value: "v".into(), ..PutRequest::default() };
        writers.spawn(async move {
            loop {
                // On a loaded machine the store may shed a request.
                let _ = kv.put(addressed(put.clone(), keyspace)).await;
            }
        });
    }
    writers
}

/// Overloads the keyspace `busy`, created with `flags`, while `default` has one client.
async fn a_flood_queues_visibly_and_leaves_nothing_behind(cluster: Cluster, flags: &[&str]) {
    cluster.leader(&[0]).await;
    json(&cluster, &[&["keyspace", "create", "busy"], flags].concat());
    let channel = cluster.channel(0).await;
    let quiet = writers(&cluster.channel(0).await, "default", 1);
    let busy = writers(&channel, "busy", 1000);

    retry("explain names the queue", || async {
        let explained = json(&cluster, &["explain", "busy"]);
        if explained["cause"]["name"] == "queued" { Ok(()) } else { Err(explained.to_string()) }
    })
    .await;
    let p99 = |keyspace| {
        metric(&cluster, 0, &format!("pontoon_keyspace_queue_wait_p99_seconds{{keyspace=\"{keyspace}\"}}"))
    };
    assert!(p99("busy").expect("the busy keyspace waits") > 0.0);
    assert!(p99("default").is_none(), "the light keyspace never waits");
    assert!(metric(&cluster, 0, "pontoon_fair_queue_wait_seconds_count").expect("a histogram") > 0.0);
    let top = json(&cluster, &["top", "--interval", "100ms"]);
    let groups = top["groups"].as_array().expect("groups");
    let waiting: Vec<_> =
        groups.iter().filter(|g| g["queue_wait_p99_us"].is_u64()).map(|g| &g["group"]).collect();
    assert_eq!(waiting, ["busy"], "{top}");
    let health = RangeRequest { key: "health".into(), ..RangeRequest::default() };
    KvClient::new(channel).range(addressed(health, "busy")).await.expect("a health check is served");

    drop((busy, quiet));
    retry("cancelled requests leave the queue and the window", || async {
        let waiting = metric(&cluster, 0, "pontoon_fair_queue_waiting_requests").ok_or("no such metric")?;
        let used = metric(&cluster, 0, "pontoon_fair_queue_window_used").ok_or("no such metric")?;
        if waiting + used == 0.0 { Ok(()) } else { Err(format!("{waiting} wait, {used} used")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_on_the_fast_path_queues() {
    a_flood_queues_visibly_and_leaves_nothing_behind(Cluster::start_open(Open::FastPath, 1, &[]), &[]).await;
}

/// An operator's calls are authorized one by one.
#[tokio::test(flavor = "multi_thread")]
async fn overload_on_the_layer_stack_queues() {
    a_flood_queues_visibly_and_leaves_nothing_behind(Cluster::start(1, &[]), &["--class", "gold"]).await;
}

#[test]
fn the_flag_turns_fair_queueing_off() {
    let cluster = Cluster::start(1, &["--fair-queueing", "off"]);
    assert_eq!(metric(&cluster, 0, "pontoon_fair_queue_window"), Some(0.0));
}
