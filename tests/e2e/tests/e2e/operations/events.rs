//! The timeline, on a secure cluster with more stores than replicas.

use pontoon_harness::{Cli, Cluster, KEEP_HISTORY, addressed, put_request, retry};
use pontoon_proto::etcdserverpb::DeleteRangeRequest;
use serde_json::Value;

/// Waits for an event of this kind whose JSON contains `phrase`, and returns it.
pub(super) async fn event(cli: &Cli, flags: &[&str], kind: &str, phrase: &str) -> Value {
    retry(kind, || async {
        let (_, listed, said) = cli.try_json(&[&["events", "--since=3h"], flags].concat());
        let mut events = listed["events"].as_array().into_iter().flatten();
        let found = events.find(|it| it["kind"] == kind && it.to_string().contains(phrase));
        found.cloned().ok_or_else(|| format!("{listed} {said}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_deletion_leads_to_its_rewind_and_only_its_owner_sees_it() {
    let cluster = Cluster::start_with_forwarding(&[KEEP_HISTORY]);
    let (cli, kv) = (cluster.cli(0), cluster.admin(0).kv().await);
    cli.done(&["keyspace", "create", "shop"]);
    let mut before = 0;
    for n in 0..120 {
        let put = || async {
            let request = addressed(put_request(&format!("/secret/{n}"), "v"), "shop");
            kv.clone().put(request).await.map_err(|it| it.to_string())
        };
        before = retry("put", put).await.into_inner().header.expect("a header").revision;
    }
    let all = DeleteRangeRequest { key: "/".into(), range_end: "0".into(), ..DeleteRangeRequest::default() };
    kv.clone().delete_range(addressed(all, "shop")).await.expect("deletes");

    let deletion = event(&cluster.cli(3), &["--keyspace=shop"], "deletion", "shop").await;
    assert_eq!((&deletion["keys"], &deletion["revision"]), (&120.into(), &before.into()), "{deletion}");
    let printed = deletion["rewind"].as_str().expect("a command").replace(" --dry-run", " --prefix=/secret/");
    let rewound = cli.done(&printed.split(' ').skip(1).collect::<Vec<_>>());
    assert_eq!(rewound["put"].as_array().map(Vec::len), Some(120), "{rewound}");
    assert_eq!(event(&cli, &["--keyspace=shop"], "change", "Rewrite").await["operator"], "admin");
    assert!(!cli.run(&["events"]).contains("secret"));

    let added = cli.run(&["operator", "add", "tess", "--role=owner", "--owns=shop"]);
    let owner = cluster.cli(1).with_token(added.lines().last().expect("a token"));
    assert_eq!(event(&owner, &["--keyspace=shop"], "change", "Rewrite").await["operator"], Value::Null);
    owner.refused(&["events", "--keyspace=tenant"], "its own keyspaces");
    owner.refused(&["events"], "its own keyspaces");
}

#[tokio::test(flavor = "multi_thread")]
async fn outages_moves_and_alarms_are_listed_after_a_restart_of_all_stores() {
    let mut cluster = Cluster::new_with_forwarding(&[KEEP_HISTORY]).in_separate_zones().started();
    let (cli, name) = (cluster.cli(1), |i: usize| format!("n{}", i + 1));
    let holders = cluster.replicas().await;
    let other = (0..5).find(|i| !holders.contains(i)).expect("five stores");
    cli.run(&["keyspace", "move", "tenant", "--from", &name(holders[0]), "--to", &name(other)]);
    event(&cli, &[], "move", &name(other)).await;
    assert!(cluster.admin(1).etcdctl().args(["put", "k", "v"]).output().expect("runs").status.success());
    cli.done(&["keyspace", "set", "default", "--storage=2MiB"]);
    event(&cli, &["--keyspace=default"], "change", "UpdateKeyspace default").await;
    let kv = cluster.admin(1).kv().await;
    while kv.clone().put(put_request("k", pontoon_harness::noise(50_000))).await.is_ok() {}
    event(&cli, &["--keyspace=default"], "problem-began", "keyspace-full").await;

    cluster.kill(0);
    event(&cli, &[], "store-down", "n1 does not respond").await;
    cluster.restart(0);
    event(&cli, &[], "store-started", "n1 started again after it was killed").await;
    event(&cli, &[], "store-up", "n1 responds again").await;

    // An event is durable within a second.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    (0..5).for_each(|store| cluster.kill(store));
    cluster.restart_all();
    for (kind, phrase) in [
        ("move", "tenant"),
        ("store-down", "n1 does"),
        ("problem-began", "keyspace-full"),
        ("change", "default"),
    ] {
        event(&cluster.cli(4), &[], kind, phrase).await;
    }
}
