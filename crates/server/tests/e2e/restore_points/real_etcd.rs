//! Against the `etcd` on the `PATH` (Debian: etcd-server). Without one, these tests say so and pass.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use pontoon_etcd_file::EtcdFile;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use tonic::transport::Channel;

use super::migration::Import;
use super::{Cli, text};
use crate::cluster::{Cluster, free_ports, retry};

/// One member. It is killed when dropped.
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
    // Each value fills a leaf, and a branch page has 123 children.
    for leaves in 1..=247 {
        cluster.put(0, &format!("k{leaves:03}"), &"x".repeat(3000)).await;
        if ![123, 124, 125, 246, 247].contains(&leaves) {
            continue;
        }
        // The compaction then empties most of the last leaf, which makes etcd rebalance it.
        cluster.put(0, &format!("k{leaves:03}"), "small").await;
        let file = cluster.beside(&format!("{leaves}.snapshot"));
        Cli::at(&cluster, 0).done(&["keyspace", "save", "default", "--format=etcd", "--to", text(&file)]);
        let (_etcd, mut kv) = Etcd::start(&cluster.beside(&format!("{leaves}.etcd")), Some(&file)).await;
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
    // A physical compaction commits the database, so that only the next write is missing there.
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
