//! Zones, self-healing, drains, `keyspace set`, and the host names that select keyspaces.

use std::collections::BTreeSet;

use pontoon_harness::{
    Cluster, KEEP_HISTORY, Open, Proxy, free_ports, golden_directory, json, pontoon, pontoon_at, retry,
};
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{MemberListRequest, RangeRequest};
use serde_json::{Value, json as object};
use tonic::Code;
use tonic::transport::Channel;

/// Starts a store for each letter of `zones`, which is its zone.
fn in_zones(zones: &str, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(zones.len(), flags);
    for (i, zone) in zones.chars().enumerate() {
        cluster.extra_mut().push(format!("--zone={zone}"));
        cluster.spawn(i);
        cluster.extra_mut().pop();
    }
    (0..zones.len()).for_each(|i| cluster.wait_ready(i));
    cluster.provision();
    cluster
}

async fn until(what: &str, cluster: &Cluster, args: &[&str], holds: impl Fn(&Value) -> bool) {
    retry(what, || async {
        let found = json(cluster, args);
        if holds(&found) { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().expect("a list").iter()
}

/// Returns a field of the store with this id.
fn of_store(stores: &Value, id: &Value, field: &str) -> String {
    let store = items(&stores["stores"]).find(|store| store["store"] == *id);
    store.and_then(|store| store[field].as_str()).unwrap_or_default().to_owned()
}

pub(crate) fn tenants(list: &Value) -> impl Iterator<Item = &Value> {
    items(&list["keyspaces"])
        .filter(|keyspace| keyspace["name"] != "default" && keyspace["name"] != "pontoon-audit")
}

pub(crate) fn create(cluster: &Cluster, count: usize) -> Vec<String> {
    let names: Vec<_> = (0..count).map(|n| format!("t{n}")).collect();
    let file = cluster.beside("names");
    std::fs::write(&file, names.join("\n")).expect("writes");
    json(cluster, &["keyspace", "create", "--from", file.to_str().expect("UTF-8")]);
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspaces_outlive_a_zone_and_a_lost_store_is_rebuilt_without_a_command() {
    let mut cluster = in_zones("aabbcc", &["--rebuild-after", "3s"]);
    until("zones", &cluster, &["store", "list"], |all| {
        items(&all["stores"]).all(|it| it["zone"].is_string())
    })
    .await;
    let stores = json(&cluster, &["store", "list"]);
    let names = create(&cluster, 12);
    let is_spread = |keyspace: &Value| {
        let zones: Vec<_> = items(&keyspace["replicas"]).map(|id| of_store(&stores, id, "zone")).collect();
        zones.len() == 3 && zones.iter().collect::<BTreeSet<_>>().len() == 3 && keyspace["replicas_live"] == 3
    };
    until("a replica in each zone", &cluster, &["keyspace", "list"], |list| tenants(list).all(is_spread))
        .await;

    cluster.kill(4);
    cluster.kill(5);
    for name in &names {
        cluster.keys(0, name).put("k", "without zone c").await;
    }
    until("2 of 3", &cluster, &["keyspace", "list"], |list| tenants(list).all(|it| it["replicas_live"] == 2))
        .await;
    let (code, out, _) = pontoon(&cluster, &["status", "--check"]);
    assert!(code != Some(0) && out.contains("12 under-replicated"), "{out}");
    assert!(pontoon(&cluster, &["keyspace", "list"]).1.contains("2/3"));
    let (code, out, _) = pontoon(&cluster, &["store", "can-stop", "n2"]);
    assert!(code == Some(1) && out.contains("n5 does not answer"), "{out}");

    // Restart one of the two stores of the lost zone. The replicas of the store that stays down are then
    // rebuilt on it.
    cluster.extra_mut().push("--zone=c".into());
    cluster.restart(4);
    until("full replication", &cluster, &["keyspace", "list"], |list| tenants(list).all(is_spread)).await;
    cluster.kill(2);
    for name in &names {
        retry("a read from the rebuilt replica", || async {
            let (code, out, err) = pontoon_at(&cluster, 4, &["get", "k", "--keyspace", name]);
            if code == Some(0) && out.trim() == "without zone c" { Ok(()) } else { Err(out + &err) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_keyspaces_go_to_stores_that_are_up() {
    let mut cluster = Cluster::start(5, &[]);
    cluster.leader(&[0, 1, 2, 3, 4]).await;
    cluster.kill(3);
    cluster.kill(4);
    let alive = |all: &Value| items(&all["stores"]).filter(|store| store["alive"] == true).count() == 3;
    until("two stores down", &cluster, &["store", "list"], alive).await;
    let stores = json(&cluster, &["store", "list"]);
    for (n, replicas) in ["3", "3", "3", "1", "1", "1", "1", "1"].into_iter().enumerate() {
        let created = json(&cluster, &["keyspace", "create", &format!("t{n}"), "--replicas", replicas]);
        let hosts: Vec<_> = items(&created["replicas"]).map(|id| of_store(&stores, id, "name")).collect();
        assert!(hosts.iter().all(|name| ["n1", "n2", "n3"].contains(&name.as_str())), "{hosts:?}");
        cluster.keys(0, &format!("t{n}")).put("k", "v").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_returns_a_leadership_that_a_partial_partition_has_moved() {
    let (mut cluster, mut links) = (Cluster::new(3, &[]), Vec::new());
    for (store, peer) in [(0, 1), (1, 0)] {
        let link = Proxy::start(vec![cluster.stores[peer].peer_address()]).await;
        cluster.extra_mut().push(format!("--dial=n{}={}", peer + 1, link.address));
        cluster.spawn(store);
        cluster.extra_mut().pop();
        links.push(link);
    }
    cluster.spawn(2);
    (0..3).for_each(|store| cluster.wait_ready(store));
    cluster.provision();
    cluster.run_until(0, &["take-leadership", cluster.keyspace()], |it| it.is_some());
    cluster.put(1, "k", "before").await;

    links.iter().for_each(|link| link.cut(true));
    cluster.put(0, "k", "during").await;
    assert_eq!(cluster.leader(&[2]).await, 2, "only n3 reaches both other stores");
    links.iter().for_each(|link| link.cut(false));

    // That leaves the former leader as the only successor.
    cluster.run_until(0, &["store", "drain", "n2", "--detach"], |it| it.is_some());
    assert_eq!(json(&cluster, &["store", "drain", "n3", "--wait=60s"])["state"], "drained");
    assert_eq!(cluster.leader(&[0, 1, 2]).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_is_drained_and_settings_move_replicas_and_leaders() {
    let cluster = in_zones("aabc", &[]);
    until("zones", &cluster, &["store", "list"], |all| {
        items(&all["stores"]).all(|it| it["zone"].is_string())
    })
    .await;
    let stores = json(&cluster, &["store", "list"]);
    for name in create(&cluster, 6) {
        cluster.keys(0, &name).put("k", "v").await;
    }

    let drained = json(&cluster, &["store", "drain", "n2"]);
    assert_eq!(drained, object!({"name": "n2", "state": "drained", "replicas_left": 0}));
    assert_eq!(json(&cluster, &["store", "can-stop", "n2"])["safe"], true);
    let (code, _, err) = pontoon(&cluster, &["keyspace", "move", "t0", "--to", "n2"]);
    assert!(code == Some(1) && err.contains("draining"), "{err}");
    json(&cluster, &["store", "undrain", "n2"]);

    for zone in ["b", "c"] {
        json(&cluster, &["keyspace", "set", "t0", "--leader-zone", zone]);
        retry("the leader in its zone", || async {
            let (_, out, err) = pontoon_at(&cluster, 3, &["keyspace", "describe", "t0", "--output", "json"]);
            let found: Value = serde_json::from_str(&out).map_err(|_| err)?;
            if of_store(&stores, &found["leader"], "zone") == zone { Ok(()) } else { Err(out) }
        })
        .await;
    }
    json(&cluster, &["keyspace", "set", "t0", "--replicas", "1"]);
    until("one replica", &cluster, &["keyspace", "describe", "t0"], |found| {
        items(&found["replicas"]).map(|id| of_store(&stores, id, "zone")).eq(["c"])
    })
    .await;
    let (code, out, _) = pontoon(&cluster, &["store", "can-stop", "n4"]);
    assert!(code == Some(1) && out.contains("t0"), "{out}");
    assert_eq!(pontoon(&cluster, &["get", "k", "--keyspace", "t0"]).1.trim(), "v");

    json(&cluster, &["keyspace", "delete", "t0", "--yes", "--grace", "1h"]);
    let (code, out, _) = pontoon(&cluster, &["store", "can-stop", "n4"]);
    assert!(code == Some(1) && out.contains("t0 (deleted)"), "it could not be undeleted: {out}");
}

#[tokio::test(flavor = "multi_thread")]
async fn four_stores_in_three_zones_outlive_the_zone_that_has_two() {
    let mut cluster = in_zones("aabc", &[]);
    until("three voters of `default`", &cluster, &["keyspace", "describe", "default"], |found| {
        items(&found["replicas"]).count() == 3 && found["replicas_wanted"] == 3
    })
    .await;
    retry("a learner of the registry", || async {
        let (_, out, err) = pontoon(&cluster, &["status", "--problems"]);
        let is_demoted = (0..4).any(|i| cluster.log(i).contains("replica of the registry is now a learner"));
        if is_demoted && !out.contains("zone") { Ok(()) } else { Err(out + &err) }
    })
    .await;

    cluster.kill(0);
    cluster.kill(1);
    retry("a new keyspace without zone a", || async {
        let (code, out, err) = pontoon_at(&cluster, 2, &["keyspace", "create", "late"]);
        if code == Some(0) || err.contains("exists already") { Ok(()) } else { Err(out + &err) }
    })
    .await;
    for name in ["default", "late"] {
        cluster.keys(3, name).put("k", "without zone a").await;
    }
    let (_, out, _) = pontoon_at(&cluster, 2, &["status", "--problems"]);
    assert!(out.contains("store-down") && !out.contains("no quorum: 2 of 4"), "{out}");
    cluster.until_readyz(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_created_while_one_of_three_stores_is_down_gets_its_third_replica_later() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    cluster.kill(2);
    until("a store down", &cluster, &["store", "list"], |all| all["stores"][2]["alive"] == false).await;
    cluster.put(0, "k", "v").await;
    let (code, out, err) = pontoon(&cluster, &["keyspace", "create", "t0"]);
    assert!(code == Some(0) && out.contains("is ready on 2 of its 3 stores"), "{out}{err}");
    assert!(!pontoon(&cluster, &["keyspace", "list"]).1.contains("3/3"));
    cluster.restart(2);
    until("3 of 3", &cluster, &["keyspace", "describe", "t0"], |found| found["replicas_live"] == 3).await;
    cluster.kill(1);
    cluster.keys(2, "t0").put("k", "v").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_wants_as_many_replicas_as_there_are_stores() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let (_, out, _) = pontoon(&cluster, &["operator", "add", "ann", "--role=admin"]);
    let token = out.lines().last().expect("a token");
    let found = retry("the audit log", || async {
        let cli = cluster.cli(0).with_default_timeout().with_token(token);
        let output = cli.output(&["keyspace", "describe", "pontoon-audit", "--output=json"]);
        let found = serde_json::from_slice::<Value>(&output.stdout).ok().filter(|_| output.status.success());
        found.ok_or_else(|| format!("{output:?}"))
    })
    .await;
    assert_eq!(found["replicas_wanted"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_with_an_empty_volume_replaces_itself_and_a_missing_store_is_unhealthy() {
    let mut cluster = Cluster::start(3, &["--initial-cluster-state", "auto", "--rebuild-after", "1s"]);
    cluster.put(0, "k", "before").await;
    let before = json(&cluster, &["store", "list"])["stores"][2]["store"].clone();
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data_dir(2).join("log")).expect("removes");
    cluster.spawn(2);
    assert_eq!(cluster.wait_exit(2), Some(2), "the log's disk may only be unmounted");
    assert!(cluster.data_dir(2).join("kv/TABLES").exists());
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("removes");
    cluster.spawn(2);
    until("the successor", &cluster, &["store", "list"], |all| {
        let new = &all["stores"][2];
        items(&all["stores"]).count() == 3
            && new["store"] != before
            && new["state"] == "member"
            && new["replicas"] == 3
    })
    .await;
    until("health", &cluster, &["status", "--problems"], |verdict| {
        let problems = verdict["problems"].as_array().expect("a list");
        // The test machine's disk may be slow at any time.
        problems.iter().all(|problem| problem["severity"] == "note" || problem["name"] == "disk-slow")
    })
    .await;
    assert_eq!(cluster.range(2, "k", false).await.kvs[0].value, "before");

    json(&cluster, &["kick", "n3", "--yes"]);
    let (code, out, _) = pontoon(&cluster, &["status", "--check"]);
    assert!(code != Some(0) && out.starts_with("2 keyspaces are under-replicated: default"), "{out}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_of_an_earlier_release_cannot_join_once_zones_are_in_use() {
    use pontoon_proto::peer::v1::membership_client::MembershipClient;
    use pontoon_proto::peer::v1::{JoinOutcome, JoinRequest};
    let cluster = Cluster::start_open(Open::Plaintext, 1, &["--zone=a"]);
    until("the zone", &cluster, &["store", "list"], |all| all["stores"][0]["zone"] == "a").await;
    let peer = format!("http://127.0.0.1:{}", cluster.stores[0].peer);
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let request = JoinRequest {
        protocol_version: 1,
        store: 7,
        lineage: 7,
        name: "old".into(),
        peer_address: address.clone(),
        client_address: address,
        ..JoinRequest::default()
    };
    let mut membership = MembershipClient::connect(peer).await.expect("connects");
    let reply = membership.join(request).await.expect("a reply").into_inner();
    assert!(
        reply.outcome() == JoinOutcome::Refused && reply.reason.contains("runs release 0.2 or earlier"),
        "{reply:?}"
    );
}

fn dial(cluster: &Cluster, host: &str) -> Channel {
    cluster.admin(0).channel_as(host)
}

/// Reads the key `k` at the first store, under another host name.
async fn read_at(cluster: &Cluster, host: &str) -> Result<String, Code> {
    let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    let found = KvClient::new(dial(cluster, host)).range(range).await.map_err(|status| status.code())?;
    Ok(String::from_utf8_lossy(&found.into_inner().kvs[0].value).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn aliases_and_retention_belong_to_a_keyspace_and_survive_a_backup() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY, "--advertise-client", "pontoon-0.pontoon-peers:2379"]);
    create(&cluster, 2);
    for name in ["default", "t0", "t1", "t0", "t1"] {
        cluster.keys(0, name).put("k", name).await;
    }
    for host in ["pontoon-0.pontoon-peers", "pontoon.ns.svc", "etcd.ns.svc"] {
        assert_eq!(read_at(&cluster, host).await.as_deref(), Ok("default"), "{host}");
    }
    json(
        &cluster,
        &["keyspace", "set", "t0", "--alias", "Etcd.A.svc", "--auto-compaction", "1s", "--storage", "9MiB"],
    );
    assert_eq!(read_at(&cluster, "etcd.a.svc").await.as_deref(), Ok("t0"));
    assert_eq!(read_at(&cluster, "etcd.b.svc").await, Err(Code::NotFound));
    for (alias, why) in [
        ("etcd.a.svc", "selects the keyspace t0"),
        ("t0.db.example", "selects the keyspace t0"),
        ("pontoon-0.pontoon-peers", "name of a store"),
        ("https://a:1", "without a scheme"),
    ] {
        let (code, _, err) = pontoon(&cluster, &["keyspace", "set", "t1", "--alias", alias]);
        assert!(code == Some(1) && err.contains(why), "{alias}: {err}");
    }
    until("compaction", &cluster, &["keyspace", "describe", "t0"], |found| found["compact_revision"] == 3)
        .await;
    assert!(json(&cluster, &["keyspace", "describe", "t1"])["compact_revision"].as_i64() < Some(1));

    json(&cluster, &["keyspace", "clone", "t0", "copy"]);
    let copy = json(&cluster, &["keyspace", "describe", "copy"]);
    assert_eq!((&copy["auto_compaction"], &copy["aliases"]), (&object!("1s"), &Value::Null));
    json(&cluster, &["keyspace", "set", "default", "--alias", "db.example"]);
    let backup = cluster.beside("backup");
    let backup = backup.to_str().expect("UTF-8");
    json(&cluster, &["backup", backup]);
    let other = Cluster::new(1, &[]).without_users().started();
    json(&other, &["restore", backup]);
    assert_eq!(read_at(&other, "db.example").await.as_deref(), Ok("default"));
    assert_eq!(read_at(&other, "etcd.a.svc").await.as_deref(), Ok("t0"));
    assert_eq!(json(&other, &["keyspace", "describe", "t0"])["auto_compaction"], "1s");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alias_never_leads_a_client_to_another_tenant() {
    let cluster = Cluster::start_open(Open::FastPath, 1, &[]);
    for name in create(&cluster, 2) {
        cluster.keys(0, &name).put("k", &name).await;
    }
    json(&cluster, &["keyspace", "set", "t0", "--alias", "shop.db.example"]);
    let (code, _, err) = pontoon(&cluster, &["keyspace", "create", "shop"]);
    assert!(code == Some(1) && err.contains("has the alias shop.db.example"), "{err}");

    // Use one connection throughout, because a connection caches the keyspace that its headers select.
    let kv = KvClient::new(dial(&cluster, "shop.db.example"));
    let read = async || {
        let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        kv.clone().range(range).await.map(|found| found.into_inner().kvs[0].value.clone())
    };
    assert_eq!(read().await.expect("reads"), "t0");
    json(&cluster, &["keyspace", "set", "t0", "--remove-alias", "shop.db.example"]);
    json(&cluster, &["keyspace", "set", "t1", "--alias", "shop.db.example"]);
    assert_eq!(read().await.expect("reads"), "t1");

    json(&cluster, &["keyspace", "delete", "t1", "--yes"]);
    let refused = read().await.expect_err("deleted");
    assert!(refused.message().contains("no keyspace \"shop\""), "{refused}");
    json(&cluster, &["keyspace", "create", "shop"]);
    json(&cluster, &["keyspace", "undelete", "t1"]);
    cluster.keys(0, "shop").put("k", "shop").await;
    assert_eq!(read().await.expect("reads"), "shop");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_lists_name_the_keyspace_at_each_store() {
    let mut cluster = Cluster::new(3, &[]);
    let ports = free_ports(3);
    for (i, port) in ports.iter().enumerate() {
        *cluster.extra_mut() = vec![format!("--listen-client=127.0.0.1:{port}=t0")];
        cluster.spawn(i);
    }
    (0..3).for_each(|i| cluster.wait_ready(i));
    cluster.provision();
    create(&cluster, 1);
    let urls = async |channel: Channel| {
        let list = ClusterClient::new(channel).member_list(MemberListRequest::default()).await;
        let members = list.map_err(|status| status.to_string())?.into_inner().members;
        Ok::<BTreeSet<_>, String>(members.into_iter().flat_map(|member| member.client_ur_ls).collect())
    };
    let by_name =
        cluster.stores.iter().map(|store| format!("https://t0.{}.db.example:{}", store.name, store.client));
    assert_eq!(urls(dial(&cluster, "t0.n1.db.example")).await, Ok(by_name.collect()));

    let by_listener: BTreeSet<_> = ports.iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
    let bound = cluster.admin(0).with_address(format!("127.0.0.1:{}", ports[0])).channel().await;
    retry("each store's bound listener", || async {
        let found = urls(bound.clone()).await?;
        if found == by_listener { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

/// The fixture `server/tests/golden/registry-3` holds the cluster's metadata (the `meta/` directory) in format 3. It
/// is from a single store with a zone, a listener bound to a keyspace, and a keyspace with settings.
#[test]
fn a_registry_of_version_3_opens_with_all_its_data() {
    use pontoon_node::internal::RegistryMachine;
    use pontoon_registry::Registry;
    let golden = golden_directory("registry-3");
    assert_eq!(std::fs::read(golden.join("registry")).expect("reads")[..8], *b"PNTNREG\x03");
    let registry = RegistryMachine::open(&golden, Registry::default()).expect("opens").1.borrow().clone();
    let site = registry.sites.stores.values().next().expect("a store");
    assert_eq!((site.zone.as_str(), site.draining), ("zone-a", true));
    assert_eq!(site.listeners["tenant"], "127.0.0.1:2479");
    let tenant = registry.groups.aliased("etcd.tenant.svc").expect("an alias");
    assert_eq!((tenant.name.as_str(), tenant.leader_zone(), tenant.wished), ("tenant", Some("zone-a"), 1));
    assert_eq!(
        tenant.settings.as_ref().and_then(|it| it.auto_compaction).map(|it| it.period_ms),
        Some(300_000)
    );
}

/// The fixture `server/tests/golden/registry-4` holds the cluster's metadata (the `meta/` directory) in format 4. It
/// is from one of four stores in three zones.
#[test]
fn a_registry_of_the_fourth_version_keeps_its_demoted_voter() {
    use pontoon_node::internal::RegistryMachine;
    use pontoon_registry::Registry;
    let golden = golden_directory("registry-4");
    assert_eq!(std::fs::read(golden.join("registry")).expect("reads")[..8], *b"PNTNREG\x04");
    let registry = RegistryMachine::open(&golden, Registry::default()).expect("opens").1.borrow().clone();
    let meta = registry.meta.as_ref().expect("founded");
    let zones: BTreeSet<_> = meta.voters().map(|voter| registry.sites.zone(voter.store)).collect();
    assert_eq!((meta.replicas.len(), meta.voters().count(), zones), (4, 3, ["a", "b", "c"].into()));
    assert!(registry.sites.demotes);
}
