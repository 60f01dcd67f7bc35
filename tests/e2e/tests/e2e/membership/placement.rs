//! Replica placement and moves in a cluster with more stores than replicas.

use std::collections::BTreeMap;

use pontoon_harness::{Cluster, addressed, json, pontoon_at};
use pontoon_proto::etcdserverpb::RangeRequest;
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn six_stores_share_keyspaces_of_three_replicas_and_one_moves_by_hand() {
    const KEYSPACES: usize = 40;
    let cluster = Cluster::new(6, &[]).in_separate_zones().started();
    cluster.leader(&[0, 1, 2, 3, 4, 5]).await;
    let directory = tempfile::tempdir().expect("a directory");
    let list = directory.path().join("names");
    let names: Vec<_> = (0..KEYSPACES).map(|n| format!("t{n}")).collect();
    std::fs::write(&list, names.join("\n")).expect("writes");
    json(&cluster, &["keyspace", "create", "--from", list.to_str().expect("UTF-8")]);

    let described = json(&cluster, &["keyspace", "describe", "--from", list.to_str().expect("UTF-8")]);
    let mut hosted = BTreeMap::new();
    for keyspace in described["keyspaces"].as_array().expect("a list") {
        let replicas = keyspace["replicas"].as_array().expect("a list");
        assert_eq!(replicas.len(), 3, "{keyspace}");
        for store in replicas {
            *hosted.entry(store.as_str().expect("an id").to_owned()).or_insert(0) += 1;
        }
    }
    assert!(hosted.len() == 6 && hosted.values().all(|n| (19..=21).contains(n)), "{hosted:?}");
    // The keyspace is served through every store, whether or not that store has a replica.
    for i in 0..6 {
        cluster.keys(i, &format!("t{i}")).put("k", "before").await;
    }

    let replicas = |name: &str| {
        let described = json(&cluster, &["keyspace", "describe", name]);
        let replicas = described["replicas"].as_array().expect("a list").iter();
        replicas.map(|id| id.as_str().expect("an id").to_owned()).collect::<Vec<_>>()
    };
    let before = replicas("t0");
    let from = before[0].clone();
    let to = hosted.keys().find(|id| !before.contains(id)).expect("there are six").clone();
    let moved = json(&cluster, &["keyspace", "move", "t0", "--from", &from, "--to", &to]);
    assert_eq!((&moved["from"], &moved["to"]), (&Value::from(from.clone()), &Value::from(to.clone())));
    let after = replicas("t0");
    assert!(after.len() == 3 && after.contains(&to) && !after.contains(&from), "{before:?}, {after:?}");
    let (code, _, err) = pontoon_at(&cluster, 3, &["keyspace", "move", "t0", "--to", &to]);
    assert!(code == Some(1) && err.contains("has a replica"), "{err}");
    for i in 0..6 {
        let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        let found = cluster.kv(i).await.range(addressed(range, "t0")).await.expect("reads").into_inner();
        assert_eq!(found.kvs[0].value, "before", "through store {i}");
    }
}
