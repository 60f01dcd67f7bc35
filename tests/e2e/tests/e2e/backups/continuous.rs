//! A continuous backup whose bucket fails, is damaged or is emptied.

use std::path::PathBuf;

use futures_util::{StreamExt as _, stream};
use pontoon_bucket::testing::{Fault, Proxy};
use pontoon_harness::{
    Cli, Cluster, Stage, addressed, catalogued, files, hash, metric, put_numbered, retry, shipped,
};
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, PutRequest,
};

use super::now;

/// A test setup: one store that backs up through a proxy, with the keyspace `tenant` already in the bucket.
struct Scene {
    cluster: Cluster,
    cli: Cli,
    proxy: Proxy,
    /// The bucket's URL, bypassing the proxy.
    url: String,
    stage: Stage,
}

impl Scene {
    async fn new(flags: &[&str]) -> Self {
        let stage = Stage::new();
        let proxy = stage.server.proxy().await;
        let mut cluster =
            stage.cluster(1, &[&["--backup-to", &proxy.url("b"), "--backup-interval=200ms"], flags].concat());
        cluster.restart_all();
        let scene = Self { cli: cluster.cli(0), cluster, proxy, url: stage.server.url("b"), stage };
        scene.cli.done(&["keyspace", "create", "tenant"]);
        for n in 0..2 {
            scene.put_and_wait(n).await;
        }
        catalogued(&scene.stage, "tenant").await;
        scene
    }

    async fn put_and_wait(&self, n: usize) -> i64 {
        let revision = put_numbered(&self.cluster, "tenant", n, 0).await;
        shipped(&self.stage, &self.cluster, ("keyspace", "tenant"), revision).await;
        revision
    }

    /// Returns the paths of the bucket's objects that contain `text`.
    fn objects_with(&self, text: &str) -> Vec<PathBuf> {
        let has = |bytes: Vec<u8>| bytes.windows(text.len()).any(|window| window == text.as_bytes());
        let mut objects = files(&self.stage.server.objects().join("b"), "");
        objects.retain(|path| std::fs::read(path).is_ok_and(has));
        objects
    }

    async fn until_pruned(&self, text: &str) {
        retry("pruning", || async {
            let objects = self.objects_with(text);
            if objects.is_empty() { Ok(()) } else { Err(format!("{text} is in {objects:?}")) }
        })
        .await;
    }

    /// Writes a value to the key `k` of a keyspace, and returns the revision.
    async fn write(&self, keyspace: &str, value: &str) -> i64 {
        let put = addressed(
            PutRequest { key: "k".into(), value: value.to_owned().into(), ..PutRequest::default() },
            keyspace,
        );
        self.cluster
            .kv(0)
            .await
            .put(put)
            .await
            .expect("writes")
            .into_inner()
            .header
            .expect("a header")
            .revision
    }

    async fn until_uploaded(&self, keyspace: &str, revision: i64) {
        shipped(&self.stage, &self.cluster, ("keyspace", keyspace), revision).await;
    }

    /// Ends an outage of the bucket, so that the next batch is read after this call began. An earlier batch may still be on its
    /// way, and only one is in flight at a time, so this first waits for a refused upload.
    async fn end_outage(&self) {
        let _ = self.proxy.take_requests();
        retry("a refused upload", || async {
            (self.proxy.take_requests().blocked_puts > 0).then_some(()).ok_or_else(|| "none yet".to_owned())
        })
        .await;
        self.proxy.set(Fault::None);
    }

    /// Restores `tenant` under a new name, and returns the revision of the copy.
    fn restore_as(&self, name: &str, flags: &[&str]) -> Option<i64> {
        self.cli.done(&[&["restore", &self.url, "--keyspace", "tenant", "--as", name], flags].concat());
        self.cli.done(&["keyspace", "describe", name])["revision"].as_i64()
    }

    /// Waits until a store whose backup lags has completed an upload cycle that began after this call.
    async fn next_tick(&self) {
        for _ in 0..2 {
            let before = metric(&self.cluster, 0, "pontoon_backup_behind_seconds").expect("a gauge");
            let moved = || async {
                (metric(&self.cluster, 0, "pontoon_backup_behind_seconds").expect("a gauge") > before)
                    .then_some(())
            };
            retry("a tick", || async { moved().await.ok_or_else(|| "no tick".to_owned()) }).await;
        }
    }

    async fn until_verified(&self) {
        retry("an intact backup", || async {
            let (code, _, error) = self.cli.try_json(&["backup", "verify", &self.url]);
            if code == Some(0) { Ok(()) } else { Err(error) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_was_stored_without_a_response_does_not_fork_the_chain() {
    let scene = Scene::new(&[]).await;
    scene
        .cluster
        .run_until(0, &["status"], |it| it.is_some_and(|it| it["backup"]["restorable_time"].is_string()));
    scene.proxy.set(Fault::LostResponse);
    scene.put_and_wait(2).await;
    scene.proxy.set(Fault::Refused);
    let revision = put_numbered(&scene.cluster, "tenant", 3, 0).await;
    let backup = &scene.cli.done(&["status"])["backup"];
    assert!(backup["restorable_time"].is_string(), "{backup}");
    scene.proxy.set(Fault::None);
    shipped(&scene.stage, &scene.cluster, ("keyspace", "tenant"), revision).await;
    let revision = scene.put_and_wait(4).await;
    assert_eq!(scene.restore_as("copy", &[]), Some(revision));
    assert_eq!(hash(&scene.cluster, "copy", 0).await, hash(&scene.cluster, "tenant", 0).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_inside_an_outage_restores_the_revision_of_that_time() {
    let scene = Scene::new(&[]).await;
    scene.proxy.set(Fault::Refused);
    let mut points = Vec::new();
    for n in 2..5 {
        let revision = put_numbered(&scene.cluster, "tenant", n, 0).await;
        scene.next_tick().await;
        points.push((now(), revision));
    }
    put_numbered(&scene.cluster, "tenant", 5, 0).await;
    scene.proxy.set(Fault::None);
    scene.put_and_wait(6).await;
    for (time, revision) in points {
        let name = format!("at-{revision}");
        assert_eq!(scene.restore_as(&name, &["--at", &time]), Some(revision), "{time}");
        assert_eq!(hash(&scene.cluster, &name, 0).await, hash(&scene.cluster, "tenant", revision).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_starts_during_an_outage_reports_its_lag_before_a_request_fails() {
    let mut scene = Scene::new(&[]).await;
    scene.cluster.kill(0);
    scene.proxy.set(Fault::Throttled);
    scene.cluster.restart_all();
    let gauge = |name| metric(&scene.cluster, 0, name).expect("a gauge");
    retry("a failing backup", || async {
        (gauge("pontoon_backup_failing") > 0.0).then_some(()).ok_or_else(|| "no error".to_owned())
    })
    .await;
    assert!(gauge("pontoon_backup_behind_seconds") >= 15.0);
    scene.proxy.set(Fault::None);
    scene.put_and_wait(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_byte_in_a_log_fails_restore_and_verify() {
    let scene = Scene::new(&[]).await;
    scene.cli.done(&["log", "create", "orders"]);
    scene.cli.done(&["log", "append", "orders", "pay 100"]);
    let last = scene.cli.done(&["log", "describe", "orders"])["last"].as_i64().expect("an index");
    shipped(&scene.stage, &scene.cluster, ("log", "orders"), last).await;
    catalogued(&scene.stage, "orders").await;
    for path in scene.objects_with("pay 100") {
        let mut bytes = std::fs::read(&path).expect("an object");
        if let Some(at) = bytes.windows(7).position(|window| window == b"pay 100") {
            bytes[at + 4] = b'9';
            std::fs::write(&path, bytes).expect("written");
        }
    }
    let mut other = scene.stage.cluster(1, &[]);
    other.restart_all();
    other.cli(0).refused(&["restore", &scene.url], "is damaged");
    scene.cli.refused(&["backup", "verify", &scene.url], "log orders: ");
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_repair_missing_objects_and_an_emptied_bucket() {
    let scene = Scene::new(&["--backup-keep", "8s"]).await;
    scene.until_uploaded("tenant", scene.write("tenant", "in a lost batch").await).await;
    let revision = scene.put_and_wait(2).await;
    for path in scene.objects_with("in a lost batch") {
        std::fs::remove_file(path).expect("deleted");
    }
    scene.until_uploaded("tenant", revision).await;
    assert_eq!(scene.restore_as("repaired", &[]), Some(revision));
    assert!(scene.cluster.log(0).contains("objects of the backup are missing"));

    let objects = scene.stage.server.objects();
    std::fs::rename(objects.join("b"), scene.cluster.beside("deleted")).expect("emptied");
    scene.until_verified().await;
    assert_eq!(scene.restore_as("again", &[]), Some(revision));
    assert!(scene.cluster.log(0).contains("were deleted from the bucket"));
}

#[tokio::test(flavor = "multi_thread")]
async fn old_values_and_deleted_keyspaces_are_pruned_although_an_idle_one_shares_their_batches() {
    let scene = Scene::new(&["--backup-keep", "1s"]).await;
    scene.cli.done(&["keyspace", "create", "idle"]);
    // A bucket outage makes the store upload the next two writes in one batch.
    scene.proxy.set(Fault::Refused);
    let idle = scene.write("idle", "idle value").await;
    let old = scene.write("tenant", "old value").await;
    scene.end_outage().await;
    scene.until_uploaded("tenant", old).await;
    // A compaction that removes changes before they are uploaded forces a full backup.
    scene.proxy.set(Fault::Refused);
    scene.write("tenant", "overtaken").await;
    let revision = scene.write("tenant", "new value").await;
    let compact = addressed(CompactionRequest { revision, physical: true }, "tenant");
    scene.cluster.kv(0).await.compact(compact).await.expect("compacts");
    scene.end_outage().await;
    scene.until_uploaded("tenant", revision).await;
    scene.until_pruned("old value").await;
    assert!(!scene.objects_with("new value").is_empty());

    let id = scene.cli.done(&["keyspace", "describe", "tenant"])["id"].as_str().expect("an id").to_owned();
    scene.cli.done(&["keyspace", "delete", "tenant", "--id", &id, "--grace", "1s"]);
    scene.until_pruned("new value").await;
    scene.until_verified().await;
    let restored = scene.cli.done(&["restore", &scene.url, "--keyspace=idle", "--as=copy"]);
    assert_eq!(restored["groups"][0]["revision"], idle);
    assert!(!scene.cluster.log(0).contains("objects of the backup are missing"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_refuses_a_time_after_the_last_upload() {
    let scene = Scene::new(&[]).await;
    scene.proxy.set(Fault::Refused);
    scene.write("tenant", "good").await;
    scene.next_tick().await;
    let then = now();
    scene.next_tick().await;
    let revision = scene.write("tenant", "bad").await;
    let rewind = ["keyspace", "rewind", "tenant", "--backup", &scene.url, "--at", &then];
    scene.cli.refused(&rewind, "may lack writes");
    assert_eq!(scene.cli.done(&["keyspace", "describe", "tenant"])["revision"], revision);
    scene.proxy.set(Fault::None);
    scene.until_uploaded("tenant", revision).await;
    assert_eq!(scene.cli.done(&rewind)["to_revision"], revision - 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn list_and_verify_show_the_gap_of_a_compaction_during_an_outage() {
    let scene = Scene::new(&[]).await;
    scene.proxy.set(Fault::Refused);
    let mut revision = 0;
    for n in 2..8 {
        revision = put_numbered(&scene.cluster, "tenant", n, 0).await;
    }
    let compact = addressed(CompactionRequest { revision, physical: true }, "tenant");
    scene.cluster.kv(0).await.compact(compact).await.expect("compacts");
    scene.end_outage().await;
    scene.until_uploaded("tenant", revision).await;
    let listed = scene.cli.done(&["backup", "list", &scene.url]);
    let ranges = &listed["groups"][1]["ranges"];
    assert!(ranges[0]["last_revision"] == 3 && ranges[1]["first_revision"] == revision, "{listed}");
    scene.cli.refused(&["backup", "verify", &scene.url], "compacted before their upload");
    let gap = &listed["compaction_gaps"][0];
    assert!(
        gap["name"] == "tenant" && gap["after_revision"] == 3 && gap["before_revision"] == revision,
        "{listed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_verifies_while_an_import_waits_for_its_cut_over() {
    let scene = Scene::new(&[]).await;
    let etcd = Cluster::start_open(pontoon_harness::Open::LikeEtcd, 1, &[]);
    etcd.put(0, "k", "first").await;
    let mut import = super::migration::Import::start(&scene.cli, "copy", &etcd.endpoint(0), &[]);
    import.until_it_says("follows from");
    catalogued(&scene.stage, "copy").await;
    scene.until_verified().await;
    assert_eq!(scene.cli.done(&["keyspace", "describe", "copy"])["restore"]["follows"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_outlives_its_identity_object() {
    let mut scene = Scene::new(&[]).await;
    let expected = hash(&scene.cluster, "tenant", 0).await;
    scene.cluster.kill(0);
    std::fs::remove_file(&files(&scene.stage.server.objects(), "/IDENTITY")[0]).expect("removed");
    let other = scene.stage.cluster(1, &[]).started();
    other.cli(0).done(&["restore", &scene.url, "--keyspace=tenant", "--as=copy"]);
    assert_eq!(hash(&other, "copy", 0).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_lease_does_not_upload_the_others_again() {
    const LEASES: i64 = 1000;
    let scene = Scene::new(&[]).await;
    let lessor = LeaseClient::new(scene.cluster.channel(0).await);
    let grant = async |id| {
        lessor
            .clone()
            .lease_grant(addressed(LeaseGrantRequest { id, ttl: 6000 }, "tenant"))
            .await
            .expect("granted");
    };
    stream::iter(1..=LEASES).for_each_concurrent(20, &grant).await;
    scene.put_and_wait(2).await;
    let _ = scene.proxy.take_requests();
    for n in 1..=3 {
        grant(LEASES + n).await;
        lessor
            .clone()
            .lease_revoke(addressed(LeaseRevokeRequest { id: n }, "tenant"))
            .await
            .expect("revoked");
        scene.put_and_wait(2).await;
    }
    // The uploads must contain only the changed leases. A lease takes 20 bytes, so uploading the full list of
    // leases even once would exceed this bound.
    let requests = scene.proxy.take_requests();
    assert!(requests.puts >= 3 && requests.bytes < 20 * LEASES as usize, "{requests:?}");
    scene.restore_as("copy", &[]);
    let listed = lessor.clone().lease_leases(addressed(LeaseLeasesRequest {}, "copy")).await.expect("leases");
    let mut ids: Vec<_> = listed.into_inner().leases.iter().map(|lease| lease.id).collect();
    ids.sort_unstable();
    assert!(ids.into_iter().eq(4..=LEASES + 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_store_downloads_only_the_start_of_each_batch() {
    const VALUE_BYTES: usize = 1 << 20;
    let mut scene = Scene::new(&[]).await;
    for n in 0..2 {
        let revision = scene.write("tenant", &n.to_string().repeat(VALUE_BYTES)).await;
        scene.until_uploaded("tenant", revision).await;
    }
    scene.cluster.kill(0);
    let _ = scene.proxy.take_requests();
    scene.cluster.restart_all();
    scene.put_and_wait(2).await;
    retry("an index", || async {
        let indexes = files(&scene.stage.server.objects().join("b"), "/index/");
        if indexes.is_empty() { Err("there is none".to_owned()) } else { Ok(()) }
    })
    .await;
    // The store reads both headers twice: to continue the backup, and to index their segment.
    let requests = scene.proxy.take_requests();
    assert!(requests.response_bytes < VALUE_BYTES, "{requests:?}");
    scene.until_verified().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pieces_that_are_too_large_for_a_batch_are_streamed() {
    let scene = Scene::new(&[]).await;
    scene.proxy.set(Fault::Refused);
    let mut revision = 0;
    for n in 0..5 {
        revision = scene.write("tenant", &n.to_string().repeat(1 << 20)).await;
    }
    scene.end_outage().await;
    scene.until_uploaded("tenant", revision).await;
    let early = (revision - 3, hash(&scene.cluster, "tenant", revision - 3).await);
    // After the compaction, a full copy has 5 MiB and replaces 12 MiB of changes, so the next upload adds one.
    for n in 0..7 {
        revision = scene.write("tenant", &n.to_string().repeat(1 << 20)).await;
    }
    scene.until_uploaded("tenant", revision).await;
    let compact = addressed(CompactionRequest { revision: revision - 4, physical: true }, "tenant");
    scene.cluster.kv(0).await.compact(compact).await.expect("compacts");
    scene.put_and_wait(2).await;
    retry("a full copy", || async {
        let objects = files(&scene.stage.server.objects().join("b"), "/copies/");
        if objects.is_empty() { Err("there is none".to_owned()) } else { Ok(()) }
    })
    .await;
    let last = scene.put_and_wait(3).await;
    scene.until_verified().await;
    for (revision, expected) in [early, (last, hash(&scene.cluster, "tenant", last).await)] {
        let name = format!("at-{revision}");
        assert_eq!(scene.restore_as(&name, &["--at", &revision.to_string()]), Some(revision));
        assert_eq!(hash(&scene.cluster, &name, 0).await, expected);
    }
}
