//! Dormant keyspaces, which are not loaded at startup, and all events that must load them.

use pontoon_harness::{Cluster, addressed, json, metric, noise, pontoon_at, retry};
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{LeaseGrantRequest, PutRequest, StatusRequest};
use pontoon_registry::AUDIT_NAME;
use serde_json::Value;

const KEYSPACES: usize = 12;
/// The registry, `default` and the audit log.
const SYSTEM_GROUPS: usize = 3;
const ALL: [usize; 3] = [0, 1, 2];

/// Starts a cluster with keyspaces `t0` and up. Each has a key with the keyspace's name as its value, on all stores.
async fn filled() -> Cluster {
    let cluster = Cluster::start(3, &["--dormant-above", "5"]);
    cluster.leader(&ALL).await;
    let names: Vec<_> = (0..KEYSPACES).map(|n| format!("t{n}")).collect();
    for name in &names {
        json(&cluster, &["keyspace", "create", name]);
        cluster.keys(0, name).put("k", name).await;
    }
    for name in &names {
        until_idle(&cluster, &ALL, name).await;
    }
    cluster
}

/// Waits until a keyspace is compacted and backed up. A store that starts would otherwise open it for that work.
async fn until_idle(cluster: &Cluster, stores: &[usize], keyspace: &str) {
    retry("the compaction", || async {
        let described = json(cluster, &["keyspace", "describe", keyspace]);
        if described["compact_revision"] == described["revision"] {
            Ok(())
        } else {
            Err(described.to_string())
        }
    })
    .await;
    for i in stores {
        cluster.catch_up(*i, keyspace).await;
    }
    until_metric(cluster, stores, "pontoon_backup_behind_seconds", 0).await;
}

/// Kills the stores once their applied state is on disk. They are not stopped gracefully, because that would
/// transfer their leaderships.
async fn kill(cluster: &mut Cluster, stores: &[usize]) {
    cluster.put(stores[0], "filler/0", "x").await;
    for i in stores {
        cluster.range(*i, "filler/", false).await;
    }
    // An empty write buffer means that the engine has written a checkpoint.
    until_metric(cluster, stores, "pontoon_state_write_buffer_bytes", 0).await;
    stores.iter().for_each(|i| cluster.signal(*i, "STOP"));
    stores.iter().for_each(|i| cluster.kill(*i));
}

async fn until_metric(cluster: &Cluster, stores: &[usize], name: &str, wanted: usize) {
    retry(name, || async {
        let seen: Vec<_> = stores.iter().map(|i| metric(cluster, *i, name)).collect();
        seen.iter()
            .all(|n| *n == Some(wanted as f64))
            .then_some(())
            .ok_or_else(|| format!("{seen:?}, not {wanted}"))
    })
    .await;
}

/// Waits until each store has `wanted` dormant keyspaces. The audit log is opened first, because whether it starts
/// dormant depends on the timing of its last record.
async fn until_dormant(cluster: &Cluster, stores: &[usize], wanted: usize) {
    for i in stores {
        cluster.run_until(*i, &["keyspace", "describe", AUDIT_NAME], |it| it.is_some());
    }
    until_metric(cluster, stores, "pontoon_groups_dormant", wanted).await;
}

/// Returns a store's summary of a group, without waking the group.
fn summary(cluster: &Cluster, i: usize, name: &str) -> Value {
    let (_, out, _) = pontoon_at(cluster, i, &["keyspace", "list", "--output", "json"]);
    let list: Value = serde_json::from_str(&out).unwrap_or_default();
    let all = list["keyspaces"].as_array().or_else(|| list.as_array());
    all.into_iter().flatten().find(|keyspace| keyspace["name"] == name).cloned().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dormant_keyspace_is_opened_only_on_demand() {
    const LARGE_BYTES: usize = 200_000;
    let mut cluster = filled().await;
    // `t11` stays dormant. It outweighs the audit log, whose size changes with each operator access.
    cluster.keys(0, "t11").put("k", &noise(LARGE_BYTES)).await;
    until_idle(&cluster, &ALL, "t11").await;
    kill(&mut cluster, &ALL).await;
    cluster.restart_all();
    cluster.leader(&ALL).await;
    until_metric(&cluster, &ALL, "pontoon_groups_without_leader", 0).await;
    json(&cluster, &["status"]);
    cluster.range(0, "filler/", false).await;
    assert_eq!(summary(&cluster, 0, "t0")["name"], "t0");
    until_dormant(&cluster, &ALL, KEYSPACES).await;
    let bytes = metric(&cluster, 0, "pontoon_keyspace_bytes").expect("the metric") as usize;
    assert_eq!(bytes / LARGE_BYTES, 1, "{bytes} bytes: a dormant keyspace counts once");

    assert_eq!(cluster.keys(0, "t0").get("k").await.as_deref(), Some("t0"));
    assert_eq!(cluster.keys(1, "t1").serializable().get("k").await.as_deref(), Some("t1"));
    assert_eq!(json(&cluster, &["keyspace", "describe", "t2"])["revision"], 2);
    retry("a leader", || async {
        let mut client = MaintenanceClient::new(cluster.channel(2).await);
        let status = client.status(addressed(StatusRequest {}, "t3")).await.map_err(|e| e.to_string())?;
        status.into_inner().errors.pop().map_or(Ok(()), Err)
    })
    .await;
    until_dormant(&cluster, &ALL, KEYSPACES - 4).await;

    json(&cluster, &["keyspace", "delete", "t4", "--yes", "--grace", "0"]);
    until_dormant(&cluster, &ALL, KEYSPACES - 5).await;
    cluster.kill(2);
    cluster.keys(1, "t5").put("k", "by two").await;
    assert_eq!(cluster.keys(0, "t5").get("k").await.as_deref(), Some("by two"));
    cluster.kill(1);
    // With two of three stores down, no group has a leader.
    until_metric(&cluster, &[0], "pontoon_groups_without_leader", KEYSPACES - 1 + SYSTEM_GROUPS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_with_a_lease_is_opened_without_being_asked() {
    let mut cluster = filled().await;
    let grant = addressed(LeaseGrantRequest { id: 7, ttl: 600 }, "t0");
    LeaseClient::new(cluster.channel(0).await).lease_grant(grant).await.expect("granted");
    let leased = PutRequest { key: "k".into(), lease: 7, ..PutRequest::default() };
    cluster.kv(0).await.put(addressed(leased, "t0")).await.expect("put");
    until_idle(&cluster, &ALL, "t0").await;
    kill(&mut cluster, &ALL).await;
    cluster.restart_all();
    until_dormant(&cluster, &ALL, KEYSPACES - 1).await;
    retry("a leader, who can end the lease", || async {
        let told = summary(&cluster, 0, "t0");
        told["leader"].is_string().then_some(()).ok_or_else(|| told.to_string())
    })
    .await;
}

/// While none of a group's replicas is loaded, the group has no leader that could detect a lagging replica.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_has_missed_something_catches_up_though_all_are_dormant() {
    let mut cluster = filled().await;
    kill(&mut cluster, &ALL).await;
    let start_two = |cluster: &mut Cluster| {
        (0..2).for_each(|i| cluster.spawn(i));
        (0..2).for_each(|i| cluster.wait_ready(i));
    };
    start_two(&mut cluster);
    cluster.keys(0, "t0").put("k", "missed").await;
    until_idle(&cluster, &[0, 1], "t0").await;
    kill(&mut cluster, &[0, 1]).await;
    start_two(&mut cluster);
    until_dormant(&cluster, &[0, 1], KEYSPACES).await;
    cluster.restart(2);
    until_dormant(&cluster, &ALL, KEYSPACES - 1).await;
    retry("it has the write", || async {
        let value = cluster.keys(2, "t0").serializable().get("k").await;
        (value.as_deref() == Some("missed")).then_some(()).ok_or_else(|| format!("{value:?}"))
    })
    .await;
    cluster.kill_and_check();
}

/// A rolling update stops the next store as soon as the previous one is ready, so readiness must cover the
/// replicas that are not loaded (dormant) too.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_is_ready_only_when_its_dormant_replicas_have_caught_up() {
    let mut cluster = filled().await;
    kill(&mut cluster, &[2]).await;
    let missed = "x".repeat(1 << 20);
    for _ in 0..8 {
        cluster.keys(0, "t0").put("k", &missed).await;
    }
    cluster.keys(0, "t0").put("k", "last").await;
    cluster.spawn(2);
    cluster.until_readyz(2).await;
    (0..2).for_each(|i| cluster.kill(i));
    let value = cluster.keys(2, "t0").serializable().get("k").await.expect("the key");
    assert!(value == "last", "a stale value of {} bytes", value.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn dormant_keyspaces_move_when_a_store_is_replaced() {
    let mut cluster = filled().await;
    kill(&mut cluster, &ALL).await;
    cluster.restart_all();
    until_dormant(&cluster, &ALL, KEYSPACES).await;
    cluster.add(3);
    cluster.spawn_joining(3, &[0]);
    cluster.wait_ready(3);
    cluster.kill(2);
    json(&cluster, &["kick", "n3"]);
    until_metric(&cluster, &[3], "pontoon_groups", KEYSPACES + SYSTEM_GROUPS).await;
    for name in (0..KEYSPACES).map(|n| format!("t{n}")) {
        assert_eq!(cluster.keys(3, &name).get("k").await, Some(name));
    }
}
