//! Two of seven stores are permanently lost. The running cluster recovers the groups that have lost their quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pontoon_harness::{
    ALLOWED, Cluster, KEEP_HISTORY, PATIENCE, addressed, arm, died, put_request, until, voters,
};
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tonic::Streaming;

const RAISE: i64 = 1_000_000_000;

fn name(store: usize) -> String {
    format!("n{}", store + 1)
}

fn group<'a>(document: &'a Value, name: &str) -> &'a Value {
    let groups = document["groups"].as_array().expect("a list");
    groups.iter().find(|it| it["group"] == name).unwrap_or_else(|| panic!("no {name}: {document}"))
}

/// Returns the stores that have the voters of a group.
fn hosts(cluster: &Cluster, asked: usize, group: &str) -> BTreeSet<usize> {
    let names = voters(cluster, asked, group);
    (0..cluster.stores.len()).filter(|store| names.contains(&name(*store))).collect()
}

/// Creates groups until one has its voters where `is_wanted` accepts them. Each goes to the stores with the fewest replicas.
fn create_on(
    cluster: &Cluster,
    (kind, group, replicas): (&str, &str, &str),
    is_wanted: impl Fn(&BTreeSet<usize>) -> bool,
) -> (String, BTreeSet<usize>) {
    let mut created = (0..20).map(|n| {
        let name = format!("{group}-{n}");
        cluster.cli(0).run(&[kind, "create", &name, "--replicas", replicas]);
        let hosts = hosts(cluster, 0, &name);
        (name, hosts)
    });
    created.find(|(_, hosts)| is_wanted(hosts)).unwrap_or_else(|| panic!("no {group} was placed as wanted"))
}

async fn watch(
    cluster: &Cluster,
    store: usize,
    keyspace: &str,
    start_revision: i64,
) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest { key: "k".into(), start_revision, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = addressed(tokio_stream::once(request).chain(tokio_stream::pending()), keyspace);
    let mut watch =
        WatchClient::new(cluster.channel(store).await).watch(requests).await.expect("opens").into_inner();
    assert!(watch.message().await.expect("a response").expect("a response").created);
    watch
}

/// Returns the revision at which the watch is cancelled as compacted; `None` if its stream ends first.
async fn compacted_at(mut watch: Streaming<WatchResponse>) -> Option<i64> {
    let cancelled = async {
        loop {
            let response = watch.message().await.ok()??;
            if response.canceled {
                return Some(response.compact_revision);
            }
        }
    };
    tokio::time::timeout(PATIENCE, cancelled).await.expect("the watch ends")
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_without_a_quorum_are_recovered_while_another_tenant_writes() {
    let mut cluster = Cluster::new(7, &[ALLOWED[0], KEEP_HISTORY]).in_separate_zones().started();
    cluster.run_until(0, &["recover", "plan"], |plan| plan.is_some_and(|plan| plan["confirm"].is_null()));
    let (orders, on) = create_on(&cluster, ("keyspace", "orders", "3"), |_| true);
    let [survivor, lost @ ..]: [usize; 3] = Vec::from_iter(on).try_into().expect("three voters");
    let lost_in = |hosts: &BTreeSet<usize>| lost.iter().filter(|store| hosts.contains(store)).count();
    let (events, _) = create_on(&cluster, ("log", "events", "4"), |hosts| lost_in(hosts) == 2);
    let (single, _) = create_on(&cluster, ("keyspace", "single", "1"), |hosts| lost_in(hosts) == 1);
    let (other, on) = create_on(&cluster, ("keyspace", "other", "3"), |hosts| {
        lost_in(hosts) < 2 && !hosts.contains(&survivor)
    });
    let witness = *on.iter().find(|store| !lost.contains(store)).expect("a surviving voter");
    let cli = cluster.cli(witness);
    cli.run(&["log", "append", &events, "before"]);
    cluster.keys(witness, &single).put("k", "saved").await;
    cluster.verify_backup(witness, &[&single]);
    let saved_at = Instant::now();
    let lost_names = lost.map(name).join(",");
    cli.refused(&["recover", "plan", "--lost", &lost_names], "it is running");
    cli.refused(&["recover", "plan", "--lost", "n9"], "there is no such store");

    // The lost stores acknowledge writes that the survivor never gets.
    let kept = cluster.keys(survivor, &orders).put("k", "kept").await;
    cluster.signal(survivor, "TERM");
    assert_eq!(cluster.wait_exit(survivor), Some(0));
    let mut seen = kept;
    for _ in 0..5 {
        seen = cluster.keys(lost[0], &orders).put("k", "lost").await;
    }
    cluster.verify_backup(lost[0], &[&orders]);
    lost.into_iter().for_each(|store| cluster.kill(store));

    // A plan needs every store that has a replica.
    let has_plan = |plan: Option<&Value>| plan.is_some_and(|plan| plan["lost"] == json!(lost.map(name)));
    let blind = cluster.run_until(witness, &["recover", "plan", "--lost", &lost_names], has_plan);
    assert!(blind["confirm"].is_null(), "{blind}");
    assert_eq!(group(&blind, &orders)["missing"], json!([name(survivor)]), "{blind}");
    let stale =
        cluster.run_until(witness, &["recover", "plan"], |it| it.is_some_and(|it| it["confirm"].is_string()));
    cluster.restart(survivor);
    let plan = cluster.run_until(witness, &["recover", "plan"], |it| {
        has_plan(it) && it.is_some_and(|it| it["confirm"].is_string())
    });
    let fates =
        [&orders, &events, &single].map(|it| (&group(&plan, it)["fate"], &group(&plan, it)["may_lose"]));
    assert_eq!(json!(fates), json!([["forced", true], ["forced", false], ["gone", true]]), "{plan}");
    assert_eq!(group(&plan, &orders)["raise_by"], RAISE);
    assert!(!plan.to_string().contains(&other), "{plan}");
    let code = plan["confirm"].as_str().expect("a code");
    let text = cli.run(&["recover", "plan"]);
    assert!(text.trim_end().ends_with(&format!("--lost {lost_names} --confirm {code}")), "{text}");
    assert!(text.contains(&format!("{single} is gone")), "{text}");
    cli.refused(
        &["recover", "apply", "--confirm", stale["confirm"].as_str().expect("a code")],
        "does not match",
    );
    let (_, out, _) = cli.try_run(&["status"]);
    assert!(out.contains("pontoon recover plan"), "{out}");
    let token = cli.run(&["operator", "add", "olive", "--role=operator"]);
    let operator = cluster.cli(witness).with_token(token.lines().last().expect("a token"));
    operator.refused(&["recover", "apply", "--confirm", code], "admin");

    // Another tenant writes throughout, without retries. A client that saw the lost writes resumes its watch at the survivor.
    cluster.keys(witness, &other).put("k", "first").await;
    let (stop, mut kv, keyspace) =
        (Arc::new(AtomicBool::new(false)), cluster.kv(witness).await, other.clone());
    let stopped = Arc::clone(&stop);
    let writer = tokio::spawn(async move {
        let mut writes = 0;
        while writes == 0 || !stopped.load(Ordering::Relaxed) {
            kv.put(addressed(put_request("k", "v"), &keyspace))
                .await
                .expect("the other tenant notices nothing");
            writes += 1;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let resumed = watch(&cluster, survivor, &orders, seen + 1).await;

    // The command is interrupted, and the survivor crashes right after it has written the new configuration.
    arm(&cluster, survivor, "crash-after-recover-groups");
    let apply = ["recover", "apply", "--lost", &lost_names, "--confirm", code, "--note", "rack 4 burnt down"];
    cli.refused(&[&apply[..], &["--wait=1ms"]].concat(), "continues in the background");
    died(&mut cluster, survivor, "crash-after-recover-groups");
    let applied = cli.json(&apply);
    assert_eq!(
        (&applied["gone"], &group(&applied, &orders)["may_have_lost"]),
        (&json!([single]), &json!(true))
    );
    assert_eq!(cli.json(&apply), applied, "a repeated command changes nothing");
    assert_eq!(cluster.keys(witness, &orders).get("k").await.as_deref(), Some("kept"));
    let revision = cluster.keys(witness, &orders).put("k", "after").await;
    assert!((kept + RAISE + 1..kept + 2 * RAISE).contains(&revision), "one raise: {kept}, then {revision}");
    assert!(compacted_at(resumed).await.is_none_or(|at| at > seen));
    assert!(compacted_at(watch(&cluster, survivor, &orders, seen + 1).await).await > Some(seen));
    cluster.run_until(witness, &["log", "append", &events, "after"], |it| it.is_some());
    let read = cli.json(&["log", "read", &events]);
    assert_eq!(read["entries"][0]["data"], "before", "{read}");
    stop.store(true, Ordering::Relaxed);
    writer.await.expect("no write has failed");

    // The lost stores return together, and could elect a leader with their old configuration.
    lost.into_iter().for_each(|store| cluster.spawn(store));
    for store in lost {
        assert_eq!(cluster.wait_exit(store), Some(2), "{}", cluster.log(store));
    }
    let history = cli.json(&["recover", "history"]);
    assert_eq!(history["recoveries"].as_array().map(Vec::len), Some(1), "{history}");
    assert_eq!(history["recoveries"][0]["note"], "rack 4 burnt down");
    let audit = cli.run(&["audit", "--about", "ApplyRecovery"]);
    assert!(audit.contains("admin") && audit.contains("olive"), "{audit}");

    // The commands that the plan names bring back the keyspace that is gone, and the backup follows the recovered one.
    let backup = cluster.backup_url();
    cli.run(&["keyspace", "delete", &single, "--yes"]);
    let before = format!("{}s ago", saved_at.elapsed().as_secs());
    cli.run(&["restore", &backup, "--keyspace", &single, "--at", &before]);
    assert_eq!(cluster.keys(witness, &single).get("k").await.as_deref(), Some("saved"));
    cluster.verify_backup(witness, &[&orders]);
    cli.run(&["restore", &backup, "--keyspace", &orders, "--as", "copy"]);
    assert_eq!(cluster.keys(witness, "copy").get("k").await.as_deref(), Some("after"));
    cluster.run_until(witness, &["store", "list"], |list| {
        list.and_then(|list| list["stores"].as_array()).is_some_and(|stores| stores.len() == 5)
    });
    until("the keyspace has three voters", || hosts(&cluster, witness, &orders).len() == 3).await;
    let survivors: Vec<_> = (0..7).filter(|store| !lost.contains(store)).collect();
    cluster.kill_and_check_of(&survivors);
}
