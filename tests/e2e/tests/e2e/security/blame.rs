//! The diagnosis remembers a tenant's locked-out client, and blames no tenant for what others send.

use std::time::Duration;

use pontoon_harness::{Random, retry};
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{AlarmRequest, PutRequest};
use pontoon_tls::{Certificate, ClientTls};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use super::Ca;
use super::isolation::{Scene, put};

/// Problems that an overloaded test machine really has.
const OF_THE_MACHINE: [&str; 3] = ["disk-slow", "slow", "queued"];

fn is_harmless(problem: &Value) -> bool {
    problem.is_null()
        || problem["severity"] == "note"
        || OF_THE_MACHINE.iter().any(|name| problem["name"] == *name)
}

/// Issues a certificate with `keyspace credentials`, and returns it with its id.
fn issue(scene: &Scene, keyspace: &str, directory: &str) -> (Certificate, String) {
    let out = scene.cluster.beside(directory);
    let issued =
        scene.admin.json(&["keyspace", "credentials", keyspace, "--out-dir", out.to_str().expect("UTF-8")]);
    let certificate = Certificate { chain: out.join("client.pem"), key: out.join("client.key") };
    (certificate, issued["id"].as_str().expect("an id").to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locked_out_client_is_reported_until_its_replacement_works() {
    let scene = Scene::start(&[]);
    let ((revoked, id), (other, _)) = (issue(&scene, "tenant-a", "old"), issue(&scene, "tenant-a", "other"));
    for certificate in [&revoked, &other] {
        put(&scene.channel(certificate)).await.expect("accepted");
    }
    scene.admin.run(&["keyspace", "certificates", "revoke", "tenant-a", &id]);
    for _ in 0..3 {
        put(&scene.channel(&revoked)).await.expect_err("revoked");
    }
    let explain = || scene.admin.json(&["explain", "tenant-a"]);
    // Wait until the failures have left the window. Another client of the keyspace works meanwhile.
    retry("no recent failure", || async {
        put(&scene.channel(&other)).await.expect("accepted");
        tokio::time::sleep(Duration::from_secs(1)).await;
        let explained = explain();
        if explained["requests"]["failures"] == serde_json::json!({}) {
            Ok(())
        } else {
            Err(explained.to_string())
        }
    })
    .await;
    let cause = explain()["cause"].to_string();
    assert!(
        ["certificates-refused", "locked out since", "from 127.0.0.1", &id]
            .iter()
            .all(|it| cause.contains(it)),
        "{cause}"
    );
    assert_eq!(scene.admin.json(&["status"])["troubled_keyspaces"], serde_json::json!(["tenant-a"]));

    tokio::time::sleep(Duration::from_millis(10)).await;
    put(&scene.channel(&issue(&scene, "tenant-a", "new").0)).await.expect("accepted");
    assert!(is_harmless(&explain()["cause"]), "{}", explain());
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_that_others_send_changes_the_verdict_on_a_tenant_or_the_cluster() {
    let scene = Scene::start(&[]);
    put(&scene.channel(&scene.certificate("tenant-a"))).await.expect("the victim works");
    let dial = |host: &str, ca: Option<&Ca>, own: Option<&Certificate>| -> Channel {
        let tls = ca.map(|ca| ClientTls::load(ca.file.clone(), own.cloned()).expect("usable files"));
        let endpoint = Endpoint::from_shared(format!("http://{host}:{}", scene.cluster.stores[0].client));
        pontoon_tls::lazy_channel(&endpoint.expect("an address"), tls)
    };
    let (ours, foreign) = (&scene.clients, Ca::new("clients"));
    let forged = foreign.issue("api", &["pontoon://keyspace/tenant-a"]);
    let neighbour = scene.certificate("tenant-b");
    let owner = scene.admin.login(&["operator", "add", "bob", "--role=owner", "--owns=tenant-b"]).token;
    let wrong_token =
        format!("{}{}", &owner[..owner.len() - 1], if owner.ends_with('a') { 'b' } else { 'a' });
    let callers = [
        (None, None),
        (Some(ours), None),
        (Some(&foreign), Some(&forged)),
        (Some(ours), Some(&forged)),
        (Some(ours), Some(&ours.store)),
        (Some(ours), Some(&ours.store)),
        (Some(ours), Some(&neighbour)),
    ];
    for seed in 0..4 {
        let mut random = Random(seed);
        for _ in 0..100 {
            let (ca, own) = callers[random.below(callers.len())];
            let mut pick = |values: &[&str]| values[random.below(values.len())].to_owned();
            let channel =
                dial(&pick(&["127.0.0.1", "127.0.0.1", "127.0.0.1", "tenant-a.localhost"]), ca, own);
            let mut metadata = tonic::metadata::MetadataMap::new();
            for (name, value) in [
                (
                    "pontoon-keyspace",
                    pick(&["", "tenant-a", "tenant-a", "tenant-b", "no space on the file system"]),
                ),
                ("grpc-timeout", pick(&["", "", "1u"])),
                ("token", pick(&["", "", "expired.1", &owner, &wrong_token])),
                ("pontoon-cause", pick(&["", "disk-full"])),
            ] {
                if !value.is_empty() {
                    metadata.insert(name, value.parse().expect("ASCII"));
                }
            }
            if random.below(10) == 0 {
                let (alarm, member_id) = (1 + random.below(2), random.below(2) as u64);
                let raise = AlarmRequest { action: AlarmAction::Activate.into(), alarm, member_id };
                let _ = MaintenanceClient::new(channel)
                    .alarm(tonic::Request::from_parts(metadata, Default::default(), raise))
                    .await;
            } else {
                let key = vec![b'k'; if random.below(4) == 0 { 40_000 } else { 1 }];
                let put = PutRequest { key: key.into(), ..PutRequest::default() };
                let _ = KvClient::new(channel)
                    .put(tonic::Request::from_parts(metadata, Default::default(), put))
                    .await;
            }
        }
        let explained = scene.admin.json(&["explain", "tenant-a"]);
        assert!(is_harmless(&explained["cause"]), "seed {seed}: {explained}");
        assert_eq!(explained["requests"]["failures"], serde_json::json!({}), "seed {seed}");
        let status = scene.admin.json(&["status", "--problems", "--scope=cluster"]);
        assert!(
            status["problems"].as_array().expect("a list").iter().all(is_harmless),
            "seed {seed}: {status}"
        );
        assert!(
            status["troubled_keyspaces"].as_array().expect("a list").iter().all(|it| it != "tenant-a"),
            "{status}"
        );
    }
    // The strangers count against their address, and are a hint on the keyspace.
    let hints = scene.admin.json(&["explain", "tenant-a"])["hints"].to_string();
    for part in [
        "from 127.0.0.1",
        "callers that name tenant-a",
        "cause: plaintext",
        "cause: store-certificate",
        "cause: login",
    ] {
        assert!(hints.contains(part), "{part}: {hints}");
    }
}
