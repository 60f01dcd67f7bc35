//! Tests against the real `etcd` on the `PATH` (Debian: etcd-server). Without one, these tests print a
//! message and pass.
//!
//! `PONTOON_SWEEP=all` tests an exported bbolt file of every size up to two branch pages, and of the sizes at
//! which its tree gets a third level.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use pontoon_etcd_file::EtcdFile;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use tonic::transport::Channel;

use super::migration::{AT_ONCE, Import};
use super::model::Random;
use super::{Cli, text};
use crate::cluster::{Cluster, free_ports, retry};

/// A single-member etcd. It is killed when dropped.
struct Etcd {
    child: Child,
    url: String,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn is_available() -> bool {
    let found = Command::new("etcd").arg("--version").output().is_ok() && crate::etcdctl::available();
    if !found {
        eprintln!("SKIPPED: no etcd on the PATH");
    }
    found
}

impl Etcd {
    /// Starts a member in a new directory, from a snapshot if there is one.
    async fn start(directory: &Path, snapshot: Option<&Path>) -> (Self, KvClient<Channel>) {
        let [url, peer] = [0, 1].map(|_| format!("http://127.0.0.1:{}", free_ports(1)[0]));
        let cluster = format!("e={peer}");
        let member = ["--name", "e", "--data-dir", text(directory)];
        let member =
            [&member[..], &["--initial-cluster", &cluster, "--initial-advertise-peer-urls", &peer]].concat();
        if let Some(snapshot) = snapshot {
            let mut restore = Command::new("etcdctl");
            let restored =
                restore.args(["snapshot", "restore", text(snapshot)]).args(&member).output().expect("runs");
            assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
        }
        let child = Command::new("etcd")
            .args(member)
            .args([
                "--listen-client-urls",
                &url,
                "--advertise-client-urls",
                &url,
                "--listen-peer-urls",
                &peer,
            ])
            .args([
                "--heartbeat-interval",
                "20",
                "--election-timeout",
                "200",
                "--max-request-bytes",
                "6291456",
            ])
            .stderr(Stdio::null())
            .spawn()
            .expect("starts");
        let etcd = Self { child, url };
        let kv = retry("etcd listens", || async {
            KvClient::connect(etcd.url.clone()).await.map_err(|e| e.to_string())
        });
        let kv = kv.await;
        (etcd, kv)
    }
}

async fn put(kv: &KvClient<Channel>, key: &str) -> Result<i64, String> {
    let put = kv.clone().put(PutRequest { key: key.to_owned().into(), ..PutRequest::default() }).await;
    put.map(|response| response.into_inner().header.unwrap_or_default().revision).map_err(|e| e.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_compacts_saved_files_around_the_size_of_a_branch_page() {
    if !is_available() {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    // The sizes are numbers of leaves in etcd's bbolt tree. Each value fills a leaf, and a branch page has
    // 123 children.
    let sizes: Vec<i64> = match std::env::var("PONTOON_SWEEP").as_deref() {
        Ok("all") => (1..=250).chain(123 * 123 - 1..=123 * 123 + 2).collect(),
        _ => vec![1, 2, 123, 124, 125, 246, 247],
    };
    for leaves in 1..=sizes[sizes.len() - 1] {
        cluster.put(0, &format!("k{leaves:05}"), &"x".repeat(3000)).await;
        if !sizes.contains(&leaves) {
            continue;
        }
        // Overwrite the last key with a small value. A later compaction then empties most of the last leaf,
        // which makes etcd rebalance it.
        cluster.put(0, &format!("k{leaves:05}"), "small").await;
        let file = cluster.beside(&format!("{leaves}.snapshot"));
        Cli::at(&cluster, 0).done(&["keyspace", "save", "default", "--format=etcd", "--to", text(&file)]);
        let directory = tempfile::tempdir().expect("a directory");
        let (_etcd, mut kv) = Etcd::start(&directory.path().join("etcd"), Some(&file)).await;
        std::fs::remove_file(&file).expect("deleted");
        let count = || async {
            let all = RangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                count_only: true,
                ..Default::default()
            };
            kv.clone().range(all).await.map_err(|e| e.to_string())
        };
        let counted = retry("a read", count).await.into_inner();
        assert_eq!(counted.count, leaves);
        let revision = counted.header.expect("a header").revision;
        let compacted = kv.compact(CompactionRequest { revision, physical: true }).await;
        compacted.unwrap_or_else(|status| panic!("{leaves} leaves: {status}"));
        assert_eq!(put(&kv, "last").await, Ok(revision + 1), "{leaves} leaves");
        // Fill the last leaf again, so that the next size has one more leaf.
        cluster.put(0, &format!("k{leaves:05}"), &"x".repeat(3000)).await;
        let revision = cluster.range(0, "none", false).await.header.expect("a header").revision;
        cluster.kv(0).await.compact(CompactionRequest { revision, physical: true }).await.expect("compacts");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_keeps_every_acknowledged_put() {
    if !is_available() {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    let (cli, (etcd, kv)) = (Cli::at(&cluster, 0), Etcd::start(&cluster.beside("etcd"), None).await);
    let mut acknowledged = retry("a put", || put(&kv, "k")).await;
    let import = Import::start(&cli, "copy", &etcd.url, &["--cut-over", "--fence", "--watch-for=1s"]);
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
async fn the_directory_of_a_killed_member_has_its_last_write_or_is_refused() {
    if !is_available() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let (etcd, kv) = Etcd::start(directory.path(), None).await;
    retry("a put", || put(&kv, "k")).await;
    // A physical compaction makes etcd commit its database file, so that only the next write is missing from
    // it.
    kv.clone().compact(CompactionRequest { revision: 2, physical: true }).await.expect("compacts");
    let revision = put(&kv, "last").await.expect("writes");
    drop(etcd);
    match EtcdFile::open(directory.path()) {
        Ok(file) => assert_eq!(file.revision(), revision),
        Err(error) => assert!(error.to_string().contains("only in the log"), "{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_larger_than_a_grpc_message_is_imported() {
    if !is_available() {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    let (etcd, mut kv) = Etcd::start(&cluster.beside("etcd"), None).await;
    retry("a put", || put(&kv, "k")).await;
    let large = PutRequest { key: "large".into(), value: vec![7; 5 << 20].into(), ..PutRequest::default() };
    kv.put(large.clone()).await.expect("writes");
    let at_once = ["--cut-over", "--quiet-for=0s", "--watch-for=0s"];
    Cli::at(&cluster, 0)
        .done(&[&["keyspace", "import", "default", "--from", &etcd.url][..], &at_once].concat());
    let range = RangeRequest { key: large.key, ..RangeRequest::default() };
    let found = cluster.kv(0).await.max_decoding_message_size(usize::MAX).range(range).await;
    assert!(found.expect("reads").into_inner().kvs[0].value == large.value);
}

/// Makes random puts, range deletions, transactions, grants and revocations. `leases` are those that are alive.
async fn write_at_random(channel: &Channel, leases: &mut Vec<i64>, random: &mut Random) {
    let (mut kv, mut lessor) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    for _ in 0..40 {
        let first = random.below(8);
        let lease = leases.get(random.below(4)).copied().unwrap_or(0);
        let put = |n: usize| {
            Request::RequestPut(PutRequest {
                key: format!("k{n}").into(),
                value: vec![7; n * 900].into(),
                lease,
                ..Default::default()
            })
        };
        let (key, range_end) = (format!("k{first}").into(), format!("k{}", first + 2).into());
        let delete = Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, ..Default::default() });
        let requests = match random.below(8) {
            0 if lease != 0 => {
                lessor.lease_revoke(LeaseRevokeRequest { id: lease }).await.expect("revoked");
                leases.retain(|id| *id != lease);
                continue;
            }
            0 | 1 => {
                let id = 1 + random.below(1 << 40) as i64;
                lessor.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.expect("granted");
                leases.push(id);
                continue;
            }
            2 => vec![delete],
            3 => vec![put(first + 2), delete, put(first + 3)],
            _ => vec![put(first)],
        };
        let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.expect("writes");
    }
}

/// Compares the keys of both sides at every revision.
async fn assert_same_history(sides: [&Channel; 2]) {
    let read = async |side: usize, revision| {
        let all =
            RangeRequest { key: "k".into(), range_end: "l".into(), revision, ..RangeRequest::default() };
        let found = KvClient::new(sides[side].clone()).range(all).await.expect("reads").into_inner();
        (found.header.expect("a header").revision, found.kvs)
    };
    for revision in 0..=read(0, 0).await.0 {
        assert!(read(0, revision).await == read(1, revision).await, "at revision {revision}");
    }
}

/// `PONTOON_SEED=N` chooses another history.
#[tokio::test(flavor = "multi_thread")]
async fn a_random_history_survives_an_interrupted_import_and_an_export() {
    if !is_available() {
        return;
    }
    let mut random = Random(std::env::var("PONTOON_SEED").map_or(1, |seed| seed.parse().expect("a number")));
    let cluster = Cluster::start(1, &[]);
    let (cli, (etcd, kv)) = (Cli::at(&cluster, 0), Etcd::start(&cluster.beside("etcd"), None).await);
    retry("a put", || put(&kv, "k")).await;
    let source = Channel::from_shared(etcd.url.clone()).expect("a URL").connect().await.expect("connects");
    let (keyspace, mut leases) = (cluster.channel(0).await, Vec::new());
    write_at_random(&source, &mut leases, &mut random).await;
    let mut import = Import::start(&cli, "default", &etcd.url, &[]);
    import.until_it_says("follows from");
    write_at_random(&source, &mut leases, &mut random).await;
    drop(import);
    write_at_random(&source, &mut leases, &mut random).await;
    cli.done(&[&["keyspace", "import", "default", "--from", &etcd.url][..], &AT_ONCE].concat());
    assert_same_history([&source, &keyspace]).await;
    for _ in 0..2 {
        write_at_random(&keyspace, &mut leases, &mut random).await;
        cli.done(&["keyspace", "export", "default", "--once", "--to", &etcd.url]);
        assert_same_history([&keyspace, &source]).await;
    }
}
