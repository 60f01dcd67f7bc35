//! A continuous backup whose bucket fails, is damaged or is emptied.

use std::io::{Read as _, Write as _};
use std::path::PathBuf;

use pontoon_bucket::testing::{Fault, Proxy};
use pontoon_proto::etcdserverpb::CompactionRequest;

use super::{Cli, files, now};
use crate::archive::{Stage, catalogued, hash, of, put, shipped};
use crate::cluster::{Cluster, retry};

fn metric(cluster: &Cluster, name: &str) -> f64 {
    let mut stream = std::net::TcpStream::connect(cluster.endpoint(0)).expect("connects");
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .expect("sends");
    let mut page = String::new();
    stream.read_to_string(&mut page).expect("a page");
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

/// One store that backs up through a proxy, with the keyspace `tenant` in the bucket.
struct Scene {
    cluster: Cluster,
    cli: Cli,
    proxy: Proxy,
    /// The bucket without the proxy.
    url: String,
    stage: Stage,
}

impl Scene {
    async fn new(flags: &[&str]) -> Option<Self> {
        let stage = Stage::new()?;
        let proxy = stage.server.proxy().await;
        let mut cluster = stage.cluster(1, &[&["--backup-to", &proxy.url("b")], flags].concat());
        cluster.restart_all();
        let scene = Self { cli: Cli::at(&cluster, 0), cluster, proxy, url: stage.server.url("b"), stage };
        scene.cli.done(&["keyspace", "create", "tenant"]);
        for n in 0..2 {
            scene.put_and_wait(n).await;
        }
        catalogued(&scene.stage, "tenant").await;
        Some(scene)
    }

    async fn put_and_wait(&self, n: usize) -> i64 {
        let revision = put(&self.cluster, "tenant", n, 0).await;
        shipped(&self.stage, &self.cluster, ("keyspace", "tenant"), revision).await;
        revision
    }

    /// The objects of a group.
    fn objects(&self, kind: &str, name: &str) -> Vec<PathBuf> {
        let id = self.cli.done(&[kind, "describe", name])["id"].as_str().expect("an id").to_owned();
        files(&self.stage.server.objects().join("b"), &format!("/groups/{id}/"))
    }

    /// Restores `tenant` under a new name, and returns the revision of the copy.
    fn restore_as(&self, name: &str, flags: &[&str]) -> Option<i64> {
        self.cli.done(&[&["restore", &self.url, "--keyspace", "tenant", "--rename", name], flags].concat());
        self.cli.done(&["keyspace", "describe", name])["revision"].as_i64()
    }

    /// Waits until a store that lags has completed a tick that began after this call.
    async fn next_tick(&self) {
        for _ in 0..2 {
            let before = metric(&self.cluster, "pontoon_backup_behind_seconds ");
            let moved =
                || async { (metric(&self.cluster, "pontoon_backup_behind_seconds ") > before).then_some(()) };
            retry("a tick", || async { moved().await.ok_or_else(|| "no tick".to_owned()) }).await;
        }
    }

    async fn until_verified(&self) {
        retry("an intact backup", || async {
            let (code, _, error) = self.cli.run(&["backup", "verify", &self.url]);
            if code == Some(0) { Ok(()) } else { Err(error) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_was_stored_without_a_response_does_not_fork_the_chain() {
    let Some(scene) = Scene::new(&[]).await else { return };
    scene.proxy.set(Fault::LostResponse);
    scene.put_and_wait(2).await;
    scene.proxy.set(Fault::Refused);
    let revision = put(&scene.cluster, "tenant", 3, 0).await;
    scene.proxy.set(Fault::None);
    shipped(&scene.stage, &scene.cluster, ("keyspace", "tenant"), revision).await;
    let revision = scene.put_and_wait(4).await;
    assert_eq!(scene.restore_as("copy", &[]), Some(revision));
    assert_eq!(hash(&scene.cluster, "copy", 0).await, hash(&scene.cluster, "tenant", 0).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_inside_an_outage_restores_the_revision_of_that_time() {
    let Some(scene) = Scene::new(&[]).await else { return };
    scene.proxy.set(Fault::Refused);
    let mut points = Vec::new();
    for n in 2..5 {
        let revision = put(&scene.cluster, "tenant", n, 0).await;
        scene.next_tick().await;
        points.push((now(), revision));
    }
    put(&scene.cluster, "tenant", 5, 0).await;
    scene.proxy.set(Fault::None);
    scene.put_and_wait(6).await;
    for (time, revision) in points {
        let name = format!("at-{revision}");
        assert_eq!(scene.restore_as(&name, &["--at", &time]), Some(revision), "{time}");
        assert_eq!(hash(&scene.cluster, &name, 0).await, hash(&scene.cluster, "tenant", revision).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_byte_in_a_log_fails_restore_and_verify() {
    let Some(scene) = Scene::new(&[]).await else { return };
    scene.cli.done(&["log", "create", "orders"]);
    scene.cli.done(&["log", "append", "orders", "pay 100"]);
    let last = scene.cli.done(&["log", "describe", "orders"])["last"].as_i64().expect("an index");
    shipped(&scene.stage, &scene.cluster, ("log", "orders"), last).await;
    catalogued(&scene.stage, "orders").await;
    for path in scene.objects("log", "orders") {
        let mut bytes = std::fs::read(&path).expect("an object");
        if let Some(at) = bytes.windows(7).position(|window| window == b"pay 100") {
            bytes[at + 4] = b'9';
            std::fs::write(&path, bytes).expect("written");
        }
    }
    let mut other = scene.stage.cluster(1, &[]);
    other.restart_all();
    Cli::at(&other, 0).refused(&["restore", &scene.url], "is damaged");
    scene.cli.refused(&["backup", "verify", &scene.url], "log orders: ");
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_repair_missing_objects_and_an_emptied_bucket() {
    let Some(scene) = Scene::new(&["--backup-keep", "8s"]).await else { return };
    let revision = scene.put_and_wait(2).await;
    for path in
        scene.objects("keyspace", "tenant").iter().filter(|path| super::text(path).contains("/whole/"))
    {
        std::fs::remove_file(path).expect("deleted");
    }
    scene.until_verified().await;
    assert_eq!(scene.restore_as("repaired", &[]), Some(revision));
    assert!(scene.cluster.log(0).contains("objects of the backup are missing"));

    let objects = scene.stage.server.objects();
    std::fs::rename(objects.join("b"), scene.cluster.beside("deleted")).expect("emptied");
    scene.until_verified().await;
    assert_eq!(scene.restore_as("again", &[]), Some(revision));
    assert!(scene.cluster.log(0).contains("the backup was deleted from the bucket"));
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_and_compacted_keyspaces_are_pruned() {
    let Some(scene) = Scene::new(&["--backup-keep", "1s"]).await else { return };
    // A compaction that overtakes the uploads forces a full copy.
    scene.proxy.set(Fault::Refused);
    let mut revision = 0;
    for n in 2..8 {
        revision = put(&scene.cluster, "tenant", n, 0).await;
    }
    let compact = of("tenant", CompactionRequest { revision, physical: true });
    scene.cluster.kv(0).await.compact(compact).await.expect("compacts");
    scene.proxy.set(Fault::None);
    shipped(&scene.stage, &scene.cluster, ("keyspace", "tenant"), revision).await;
    retry("only the last full copy is left", || async {
        let objects = scene.objects("keyspace", "tenant");
        if objects.len() == 1 { Ok(()) } else { Err(format!("{objects:?}")) }
    })
    .await;
    assert_eq!(scene.restore_as("copy", &[]), Some(revision));

    let id = scene.cli.done(&["keyspace", "describe", "tenant"])["id"].as_str().expect("an id").to_owned();
    scene.cli.done(&["keyspace", "delete", "tenant", "--id", &id, "--grace", "3s"]);
    retry("the deleted keyspace is pruned", || async {
        let objects = files(&scene.stage.server.objects().join("b"), &format!("/groups/{id}/"));
        if objects.is_empty() { Ok(()) } else { Err(format!("{objects:?}")) }
    })
    .await;
}
