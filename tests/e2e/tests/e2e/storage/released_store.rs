//! Starts the current build on the complete data directory of a release, which `server/tests/golden/write-store` has written.

use std::fs;

use pontoon_harness::{Cluster, Open, golden_directory, with_token};
use pontoon_node::internal::RegistryMachine;
use pontoon_proto::etcdserverpb::LeaseTimeToLiveRequest;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_registry::Registry;
use serde_json::{Map, Value};

/// Returns whether `now` equals `then`, apart from fields that a later release has added.
fn extends(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(_), Value::Object(then)) => {
            then.iter().all(|(name, value)| extends(&now[name], value))
        }
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| extends(now, then))
        }
        _ => now == then,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_release_0_3_opens_with_its_leases_rewinds_and_moves() {
    assert_opens_whole("store-0.3.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_release_0_4_opens_with_its_leases_rewinds_and_moves() {
    assert_opens_whole("store-0.4.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_the_cluster_version_0_5_opens_with_its_reused_names_and_restored_logs() {
    assert_opens_whole("store-0.5").await;
}

async fn assert_opens_whole(directory: &str) {
    let golden = golden_directory(directory);
    let mut cluster = Cluster::new_open(Open::Golden, 1, &[]);
    pontoon_testing::unpack(&golden.join("data.tar.gz"), cluster.data_dir(0));
    // A store purges the deleted keyspace once its grace period of a year has ended.
    let meta = cluster.data_dir(0).join("meta");
    let registry = RegistryMachine::open(&meta, Registry::default()).expect("opens").1.borrow().clone();
    assert!(
        registry.groups.values().any(|group| group.retired.is_some() && &*group.name == "deleted-stopped")
    );
    cluster.offline_cli().run(&["verify", cluster.data_dir(0).to_str().expect("UTF-8")]);

    cluster.spawn_prepared(0);
    cluster.wait_ready(0);
    let token = fs::read_to_string(golden.join("admin.token")).expect("a token");
    let admin = cluster.cli(0).with_token(token.trim());
    let expected = fs::read(golden.join("expected.json")).expect("reads");
    for (command, then) in serde_json::from_slice::<Map<_, _>>(&expected).expect("JSON") {
        let now = admin.json(&Vec::from_iter(command.split(' ')));
        assert!(extends(&now, &then), "{command}: {now}, and not {then}");
    }
    cluster.cli(0).refused(&["get", "a", "--keyspace=rewound-killed"], "there is no keyspace");

    for phase in ["stopped", "killed"] {
        let [rewound, arrived, left, incoming] =
            ["rewound", "arrived", "left", "incoming"].map(|name| format!("{name}-{phase}"));
        let limits = &admin.json(&["keyspace", "describe", &rewound])["limits"];
        assert_eq!((&limits["requests_per_second"], &limits["class"]), (&500.into(), &"gold".into()));
        for keyspace in [&rewound, &arrived] {
            let request = with_token(LeaseTimeToLiveRequest { id: 7, keys: true }, keyspace, token.trim());
            let lease = LeaseClient::new(cluster.channel(0).await).lease_time_to_live(request).await;
            assert_eq!(lease.expect("the lease").into_inner().keys, ["leased"]);
            admin.run(&["put", "a", "new", "--keyspace", keyspace]);
        }
        // The other cluster owns these two.
        for (keyspace, why) in [(&left, "fenced"), (&incoming, "being restored")] {
            let put = cluster.keys(0, keyspace).with_token(token.trim()).try_put("a", "new").await;
            let refusal = put.expect_err("it is not served here");
            assert!(refusal.message().contains(why), "{keyspace}: {refusal}");
        }
    }
}
