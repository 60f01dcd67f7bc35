//! A removal succeeds only when no group counts on the store. Each test destroys the store right after the success.

use std::time::Duration;

use pontoon_harness::{Cluster, etcdctl, in_touch, problem, states, until, voters};
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::etcdserverpb::{MemberListRequest, MemberRemoveRequest};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{KickStoreRequest, LeaveRequest};
use tonic::{Code, Request, Status};

use super::zones::create;

/// Kills a store, and deletes its data.
pub(super) fn destroy(cluster: &mut Cluster, i: usize) {
    cluster.kill(i);
    std::fs::remove_dir_all(cluster.data_dir(i)).expect("removes");
}

/// Returns the store that has the only replica of a keyspace.
pub(super) fn holder(cluster: &Cluster, keyspace: &str) -> usize {
    let id = cluster.cli(0).json(&["keyspace", "describe", keyspace])["replicas"][0].clone();
    (0..cluster.stores.len()).find(|i| cluster.cli(*i).json(&["sid"])["store"] == id).expect("a store")
}

/// Creates keyspaces with a key each, and a log with an entry. Returns the keyspaces' names.
async fn fill(cluster: &Cluster, keyspaces: usize) -> Vec<String> {
    let mut names = create(cluster, keyspaces);
    cluster.cli(0).json(&["keyspace", "create", "single", "--replicas=1"]);
    names.extend(["single", "default"].map(str::to_owned));
    for name in &names {
        cluster.keys(0, name).put("k", name).await;
    }
    cluster.cli(0).json(&["log", "create", "orders"]);
    cluster.cli(0).run(&["log", "append", "orders", "the first order"]);
    names
}

/// Checks that the data of [`fill`] is there, and that its groups and the registry take writes.
async fn check(cluster: &Cluster, at: usize, names: &[String]) {
    for name in names {
        assert_eq!(cluster.keys(at, name).get("k").await.as_ref(), Some(name));
        cluster.keys(at, name).put("later", "v").await;
    }
    assert!(cluster.cli(at).run(&["log", "read", "orders"]).contains("the first order"));
    cluster.cli(at).json(&["keyspace", "create", "new", "--replicas=1"]);
}

async fn member_remove(
    cluster: &Cluster,
    at: usize,
    id: u64,
    timeout: Option<Duration>,
) -> Result<usize, Status> {
    let mut request = Request::new(MemberRemoveRequest { id });
    timeout.into_iter().for_each(|timeout| request.set_timeout(timeout));
    Ok(ClusterClient::new(cluster.channel(at).await).member_remove(request).await?.into_inner().members.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_stores_is_removed_by_etcdctl_through_either() {
    if !etcdctl::available() {
        return;
    }
    for asked in [0, 1] {
        let mut cluster = Cluster::start(2, &[]);
        let names = fill(&cluster, 2).await;
        let id = format!("{:x}", cluster.store_id(1).await);
        let (ok, _, error) = etcdctl::attempt(&cluster.admin(asked), &["member", "remove", &id], None);
        assert!(ok, "through store {asked}: {error}");
        destroy(&mut cluster, 1);
        check(&cluster, 0, &names).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_stores_are_replaced_by_the_different_calls() {
    let mut cluster = Cluster::start(3, &[]);
    let names = fill(&cluster, 4).await;
    for old in 0..4 {
        let new = old + 3;
        cluster.add(new);
        cluster.spawn_joining(new, &[old + 1]);
        cluster.wait_ready(new);
        let (id, name) = (cluster.store_id(old).await, cluster.stores[old].name.clone());
        match old {
            0 => assert_eq!(member_remove(&cluster, 1, id, None).await.expect("removed"), 3),
            1 => {
                let request = KickStoreRequest { store: name, ..KickStoreRequest::default() };
                let kicked = AdminClient::new(cluster.channel(new).await).kick_store(request).await;
                assert!(kicked.expect("removed").into_inner().gone);
            }
            2 => drop(
                AdminClient::new(cluster.channel(old).await)
                    .leave(LeaveRequest::default())
                    .await
                    .expect("left"),
            ),
            _ => assert_eq!(
                cluster.cli(old).json(&["store", "remove", &name, "--wait=60s"])["state"],
                "kicked"
            ),
        }
        destroy(&mut cluster, old);
    }
    check(&cluster, 6, &names).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_store_is_removed_once_its_replicas_are_rebuilt() {
    let mut cluster = Cluster::start(4, &[]);
    let names = fill(&cluster, 8).await;
    let kept = holder(&cluster, "single");
    let [dead, next] = [1, 2].map(|n| (kept + n) % 4);
    let id = cluster.store_id(dead).await;
    destroy(&mut cluster, dead);
    until("it is missed", || in_touch(&cluster, kept) == 3).await;
    assert_eq!(member_remove(&cluster, kept, id, None).await.expect("removed"), 3);
    destroy(&mut cluster, next);
    for name in &names {
        assert_eq!(cluster.keys(kept, name).get("k").await.as_ref(), Some(name));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pending_removal_is_reported_and_a_retry_completes_it() {
    let mut cluster = Cluster::start(3, &[]);
    let names = fill(&cluster, 1).await;
    cluster.cli(0).json(&["keyspace", "create", "stuck", "--replicas=1"]);
    if holder(&cluster, "stuck") != 2 {
        cluster.cli(0).json(&["keyspace", "move", "stuck", "--to=n3"]);
    }
    cluster.keys(0, "stuck").put("k", "only on n3").await;
    let id = cluster.store_id(2).await;
    cluster.signal(2, "STOP");
    until("it is missed", || in_touch(&cluster, 0) == 2 && in_touch(&cluster, 1) == 2).await;
    // The call's audit record needs a leader.
    cluster.run_until(0, &["store", "undrain", "n1"], |it| it.is_some());

    let pending = member_remove(&cluster, 0, id, Some(Duration::from_secs(5))).await.expect_err("pending");
    assert_eq!(pending.code(), Code::Unavailable, "{pending:?}");
    assert!(pending.message().contains("has no quorum, because the stores [n3] are down"), "{pending:?}");
    let list = ClusterClient::new(cluster.channel(1).await)
        .member_list(MemberListRequest { linearizable: true })
        .await;
    assert!(list.expect("a list").into_inner().members.iter().any(|member| member.id == id));
    assert_eq!(problem(&cluster, "removal-pending").expect("status reports it")["severity"], "risk");
    until("it has no vote in the registry", || voters(&cluster, 0, "meta") == ["n1", "n2"]).await;

    cluster.signal(2, "CONT");
    until("the removal has continued without a caller", || states(&cluster, 0).len() == 2).await;
    assert_eq!(member_remove(&cluster, 0, id, None).await.expect("the retry succeeds"), 2);
    destroy(&mut cluster, 2);
    assert_eq!(member_remove(&cluster, 0, id, None).await.expect_err("as in etcd").code(), Code::NotFound);
    assert_eq!(cluster.keys(1, "stuck").get("k").await.as_deref(), Some("only on n3"));
    check(&cluster, 0, &names).await;
}
