//! Tests against the real `etcd` on the `PATH` (Debian: etcd-server). Without one, these tests print a message and pass.
//!
//! `just etcd-interop` runs the full [`sweep`] and more seeds of [`round_trip`].

use pontoon_etcd_file::{EtcdFile, FileError};
use pontoon_harness::{Cluster, Open};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::compare::TargetUnion;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthUserListRequest, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tonic::transport::Channel;

use super::migration::{AT_ONCE, Import};
use super::text;
use member::{Member, is_available};

mod history;
mod member;
mod round_trip;
mod sweep;

async fn put(kv: &KvClient<Channel>, key: &str) -> Result<i64, String> {
    let put = kv.clone().put(PutRequest { key: key.to_owned().into(), ..PutRequest::default() }).await;
    put.map(|response| response.into_inner().header.unwrap_or_default().revision).map_err(|e| e.to_string())
}

/// Starts a store, and an etcd with the key `k` at revision 2.
async fn pair() -> (Cluster, Member, KvClient<Channel>) {
    let cluster = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    let mut etcd = Member::single(&cluster.beside("etcd"));
    let kv = KvClient::new(etcd.start().await);
    put(&kv, "k").await.expect("writes");
    (cluster, etcd, kv)
}

/// The saved bbolt file has 124 leaf pages, one more than a branch page can hold.
#[tokio::test(flavor = "multi_thread")]
async fn etcd_compacts_a_saved_keyspace_with_124_leaves() {
    if !is_available() {
        return;
    }
    let cluster = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    for n in 1..=124 {
        cluster.put(0, &format!("k{n:03}"), &"x".repeat(3000)).await;
    }
    // A small last key lets the compaction empty most of the last leaf page, which makes etcd rebalance the tree.
    cluster.put(0, "k124", "small").await;
    let (file, mut etcd) = (cluster.beside("saved"), Member::single(&cluster.beside("etcd")));
    cluster.cli(0).done(&["keyspace", "save", "default", "--format=etcd", "--to", text(&file)]);
    etcd.restore(&file, &[]);
    let mut kv = KvClient::new(etcd.start().await);
    kv.compact(CompactionRequest { revision: 126, physical: true }).await.expect("compacts");
    assert_eq!(put(&kv, "last").await, Ok(127));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_keeps_every_acknowledged_put() {
    if !is_available() {
        return;
    }
    let (cluster, etcd, kv) = pair().await;
    let (cli, mut acknowledged) = (cluster.cli(0), 2);
    let import = Import::start(&cli, "copy", &etcd.url, &["--cut-over", "--watch-for=1s"]);
    let finished = tokio::task::spawn_blocking(|| import.finish());
    while !finished.is_finished() {
        acknowledged = put(&kv, "k").await.unwrap_or(acknowledged);
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    let (code, notes) = finished.await.expect("no panic");
    assert_eq!(code, Some(0), "{notes}");
    assert_eq!(cli.done(&["keyspace", "describe", "copy"])["revision"], acknowledged);
    assert!(put(&kv, "k").await.is_err_and(|error| error.contains("space exceeded")));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_warns_if_the_etcd_hides_password_changes() {
    if !is_available() {
        return;
    }
    let cluster = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    let mut etcd = Member::single(&cluster.beside("etcd"));
    let (mut auth, root) = (AuthClient::new(etcd.start().await), || "root".to_owned());
    let hides_changes = auth.auth_status(AuthStatusRequest {}).await.is_err();
    let user = AuthUserAddRequest { name: root(), password: "secret".into(), ..Default::default() };
    auth.user_add(user).await.expect("adds");
    auth.user_grant_role(AuthUserGrantRoleRequest { user: root(), role: root() }).await.expect("grants");
    auth.auth_enable(AuthEnableRequest {}).await.expect("enables");
    let import = ["keyspace", "import", "copy", "--etcd-user=root:secret", "--from", &etcd.url];
    let (code, _, notes) = cluster.cli(0).try_json(&[&import[..], &AT_ONCE].concat());
    assert_eq!((code, notes.contains("hides password changes")), (Some(0), hides_changes), "{notes}");
}

/// Starts a member with the key `k` and the lease 1, which commits its database only when it stops or compacts.
async fn lazy_member(directory: &std::path::Path) -> (Member, Channel) {
    let mut etcd = Member::single(directory);
    etcd.flags.push("--backend-batch-interval=1h");
    let channel = etcd.start().await;
    LeaseClient::new(channel.clone())
        .lease_grant(LeaseGrantRequest { id: 1, ttl: 600 })
        .await
        .expect("grants");
    let mut kv = KvClient::new(channel.clone());
    put(&kv, "k").await.expect("writes");
    kv.compact(CompactionRequest { revision: 2, physical: true }).await.expect("compacts");
    (etcd, channel)
}

/// A transaction that puts a key if `k` has this version.
fn put_if_version(version: i64) -> TxnRequest {
    let compare =
        Compare { key: "k".into(), target_union: Some(TargetUnion::Version(version)), ..Compare::default() };
    let put = Request::RequestPut(PutRequest { key: "last".into(), ..PutRequest::default() });
    TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(put) }],
        failure: Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_a_killed_member_has_its_last_write_or_is_refused() {
    if !is_available() {
        return;
    }
    for write in ["put", "txn", "delete", "grant", "role"] {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut etcd, channel) = lazy_member(directory.path()).await;
        let mut kv = KvClient::new(channel.clone());
        let written = match write {
            "put" => {
                kv.put(PutRequest { key: "last".into(), lease: 1, ..PutRequest::default() }).await.map(drop)
            }
            "txn" => kv.txn(put_if_version(1)).await.map(drop),
            "delete" => {
                kv.delete_range(DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.map(drop)
            }
            "grant" => {
                LeaseClient::new(channel).lease_grant(LeaseGrantRequest { id: 2, ttl: 600 }).await.map(drop)
            }
            _ => AuthClient::new(channel).role_add(AuthRoleAddRequest { name: "r".into() }).await.map(drop),
        };
        written.expect("writes");
        etcd.stop("KILL");
        // Compute one number that each kind of write raises: the revision plus the counts of leases and
        // roles. It is 3 before the write, and 4 after it.
        let sum = |file: EtcdFile| {
            file.revision() as usize
                + file.leases().expect("leases").count()
                + file.auth().expect("roles").roles.len()
        };
        match EtcdFile::open(&etcd.directory) {
            Ok(file) => assert_eq!(sum(file), 4, "{write}"),
            Err(error) => assert!(matches!(error, FileError::Behind { changes: 1 }), "{write}: {error}"),
        }
        // Do what the `Behind` error advises: start etcd and stop it cleanly. Its database file must then
        // contain the write.
        etcd.start().await;
        etcd.shut_down().await;
        assert_eq!(sum(EtcdFile::open(&etcd.directory).expect(write)), 4, "{write}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_a_stopped_member_is_accepted_after_requests_without_effect() {
    if !is_available() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let (mut etcd, channel) = lazy_member(directory.path()).await;
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    assert!(!kv.txn(put_if_version(2)).await.expect("compares").into_inner().succeeded);
    kv.delete_range(DeleteRangeRequest { key: "none".into(), ..Default::default() }).await.expect("deletes");
    kv.put(PutRequest { key: "k".into(), lease: 9, ..PutRequest::default() })
        .await
        .expect_err("no such lease");
    leases.lease_grant(LeaseGrantRequest { id: 2, ttl: 600 }).await.expect("grants");
    leases.lease_revoke(LeaseRevokeRequest { id: 1 }).await.expect("revokes");
    AuthClient::new(channel).user_list(AuthUserListRequest {}).await.expect("lists");
    etcd.shut_down().await;
    assert_eq!(EtcdFile::open(&etcd.directory).expect("a stopped member").revision(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn values_larger_than_a_grpc_message_are_imported_from_the_snapshot_and_the_watch() {
    if !is_available() {
        return;
    }
    let (cluster, etcd, mut kv) = pair().await;
    let large = |key: &'static str| PutRequest {
        key: key.into(),
        value: vec![7; 5 << 20].into(),
        ..Default::default()
    };
    kv.put(large("copied")).await.expect("writes");
    let cli = cluster.cli(0);
    Import::start(&cli, "default", &etcd.url, &[]).until_it_says("follows from");
    kv.put(large("followed")).await.expect("writes");
    cli.done(&[&["keyspace", "import", "default", "--from", &etcd.url][..], &AT_ONCE].concat());
    for PutRequest { key, value, .. } in ["copied", "followed"].map(large) {
        let range = RangeRequest { key, ..RangeRequest::default() };
        let found = cluster.kv(0).await.max_decoding_message_size(usize::MAX).range(range).await;
        assert!(found.expect("reads").into_inner().kvs[0].value == value);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_revokes_a_lease_with_more_keys_than_a_transaction_has_operations() {
    if !is_available() {
        return;
    }
    let cluster = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    let mut etcd = Member::single(&cluster.beside("etcd"));
    let (mut target, mut kv) = (KvClient::new(etcd.start().await), cluster.kv(0).await);
    cluster.put(0, "first", "").await;
    let mut leases = LeaseClient::new(cluster.channel(0).await);
    leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.expect("grants");
    // Attach every second key to the lease. Revoking the lease then deletes keys that no single range deletion
    // could cover.
    for first in [0, 100, 200] {
        let put =
            |n: i64| PutRequest { key: format!("k{n:03}").into(), lease: n % 2 * 7, ..PutRequest::default() };
        let success =
            (first..first + 100).map(|n| RequestOp { request: Some(Request::RequestPut(put(n))) }).collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.expect("writes");
    }
    leases.lease_revoke(LeaseRevokeRequest { id: 7 }).await.expect("revokes");
    cluster.cli(0).done(&["keyspace", "export", "default", "--once", "--to", &etcd.url]);
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let exported = target.range(all).await.expect("reads").into_inner().kvs;
    assert!(exported.len() == 150 && exported == cluster.range(0, "k", false).await.kvs);
}
