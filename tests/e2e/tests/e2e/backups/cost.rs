//! The requests that a continuous backup of many keyspaces makes. `PONTOON_KEYSPACES=N` changes their number.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use pontoon_archive::{Catalogue, Download, Until, histories};
use pontoon_harness::{Cluster, Stage, addressed, catalogued, files, metric, retry, shipped};
use pontoon_proto::etcdserverpb::PutRequest;

use super::standby::until_followed;
use super::text;

async fn write_all(cluster: &Cluster, names: &[String]) {
    let kv = cluster.kv(0).await;
    let put = async |name: &String| {
        let request = || {
            addressed(
                PutRequest { key: "k".into(), value: name.clone().into(), ..PutRequest::default() },
                name,
            )
        };
        kv.clone().put(request()).await.expect("writes");
    };
    stream::iter(names).for_each_concurrent(64, put).await;
}

/// Waits until the bucket can restore each keyspace except `default` to `revision`.
async fn until_all_at(stage: &Stage, revision: i64) {
    let root = stage.bucket("b");
    let bucket = root.below(&histories(&root).await.expect("a history")[0].name);
    let groups = Catalogue::load(&bucket, u64::MAX).await.expect("read").expect("a catalogue").groups;
    let ids: Vec<_> = groups.iter().filter(|group| group.name != "default").map(|group| group.id).collect();
    retry("the uploads", || async {
        let download = Download::new(&bucket, &ids, Until::Now).await.map_err(|error| error.to_string())?;
        for id in &ids {
            let reached = download.locate(*id).await.expect("no gap").map(|point| point.plan.revision);
            if reached != Some(revision) {
                return Err(format!("group {id} is at {reached:?}"));
            }
        }
        Ok(())
    })
    .await;
}

/// Restarts the store after its engine has checkpointed, so that idle keyspaces stay dormant.
async fn restart(cluster: &mut Cluster) {
    retry("a checkpoint", || async {
        let dirty = metric(cluster, 0, "pontoon_state_write_buffer_bytes");
        (dirty == Some(0.0)).then_some(()).ok_or_else(|| format!("{dirty:?}"))
    })
    .await;
    cluster.kill(0);
    cluster.restart(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_follow_time_and_not_the_number_of_keyspaces() {
    let count = std::env::var("PONTOON_KEYSPACES").map_or(200, |count| count.parse().expect("a number"));
    let stage = Stage::new();
    let (proxy, mut cluster) = (stage.server.proxy().await, stage.cluster(1, &["--dormant-above=5"]));
    cluster.restart_all();
    let (cli, list) = (cluster.cli(0), cluster.beside("names"));
    let names: Vec<_> = (0..count).map(|n| format!("t{n}")).collect();
    std::fs::write(&list, names.join("\n")).expect("written");
    cli.done(&["keyspace", "create", "--from", text(&list)]);
    write_all(&cluster, &names).await;

    // Keyspaces that are not loaded (dormant) and not yet in the bucket are opened and uploaded.
    cluster.extra_mut().extend(["--backup-to".to_owned(), proxy.url("b")]);
    restart(&mut cluster).await;
    assert!(cluster.log(0).contains(&format!("dormant={count}")), "{}", cluster.log(0));
    catalogued(&stage, &names[count - 1]).await;
    until_all_at(&stage, 2).await;

    let (begun, _) = (Instant::now(), proxy.take_requests());
    let (mut rounds, mut behind) = (tokio::time::interval(Duration::from_secs(1)), 0.0);
    for _ in 0..4 {
        rounds.tick().await;
        write_all(&cluster, &names).await;
        behind = metric(&cluster, 0, "pontoon_backup_behind_seconds").unwrap_or(0.0).max(behind);
    }
    until_all_at(&stage, 6).await;
    let (requests, seconds) = (proxy.take_requests(), begun.elapsed().as_secs() as usize);
    eprintln!("{requests:?} in {seconds} s, up to {behind} s behind");
    assert!((1..=seconds + 2).contains(&requests.puts) && requests.lists == 0, "{requests:?} in {seconds} s");

    restart(&mut cluster).await;
    write_all(&cluster, &names[..1]).await;
    shipped(&stage, &cluster, ("keyspace", "t0"), 7).await;
    let requests = proxy.take_requests();
    eprintln!("{requests:?} at the restart");
    assert!(requests.lists <= 12 && requests.puts <= 6, "{requests:?}");
    assert_eq!(metric(&cluster, 0, "pontoon_groups_dormant"), Some(count as f64 - 1.0));
    let restored = cli.done(&["restore", &stage.server.url("b"), "--keyspace=t0", "--as=copy"]);
    assert_eq!(restored["groups"][0]["revision"], 7);
}

/// Downloading the 256 batches of a segment delays the clients of a busy store, and doubles the traffic to the bucket.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_indexes_its_batches_without_downloading_them() {
    let stage = Stage::new();
    let proxy = stage.server.proxy().await;
    let mut cluster = stage.cluster(1, &["--backup-to", &proxy.url("b"), "--backup-interval=100ms"]);
    cluster.restart_all();
    let (cli, names) = (cluster.cli(0), ["t".to_owned()]);
    cli.done(&["keyspace", "create", "t"]);
    catalogued(&stage, "t").await;
    let root = stage.bucket("b");
    let bucket = root.below(&histories(&root).await.expect("a history")[0].name);

    let (begun, _, mut revision) = (Instant::now(), proxy.take_requests(), 1);
    while bucket.list("index", None).next().await.is_none() {
        assert!(begun.elapsed() < Duration::from_secs(300), "no index");
        for _ in 0..10 {
            write_all(&cluster, &names).await;
            revision += 1;
            tokio::time::sleep(Duration::from_millis(80)).await;
        }
    }
    // The store also polls for a standby's fence and for its history, less than once a second.
    let (requests, seconds) = (proxy.take_requests(), begun.elapsed().as_secs() as usize);
    assert!(requests.puts > 200 && requests.gets <= seconds, "{requests:?} in {seconds} s");
    until_all_at(&stage, revision).await;
    cli.done(&["backup", "verify", &stage.server.url("b")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_replaces_no_heartbeat_and_a_standby_polls_only_the_end_of_a_long_history() {
    const WEEK_MS: u64 = 7 * 86_400_000;
    let stage = Stage::new();
    let (uploads, polls) = (stage.server.proxy().await, stage.server.proxy().await);
    let primary = stage.cluster(1, &["--backup-to", &uploads.url("b"), "--backup-interval=200ms"]).started();
    let standby = stage.cluster(1, &["--standby-of", &polls.url("b")]).started();
    let write = async || primary.keys(0, "default").put("k", "v").await;
    until_followed(&standby, "default", write().await);
    let anchor = retry("a heartbeat", || async {
        files(&stage.server.objects(), "/HEARTBEAT").pop().ok_or_else(|| "none".to_owned())
    })
    .await;
    let first = std::fs::read(&anchor).expect("reads");

    // One store writes about 2,400 segments in a week. The standby reads no index, so empty ones suffice.
    let indexes = anchor.with_file_name("index");
    std::fs::create_dir_all(&indexes).expect("a directory");
    for n in 0..2400 {
        let start_ms = pontoon_common::now_ms() - WEEK_MS + n * 250_000;
        std::fs::write(indexes.join(format!("{start_ms:016x}-{:016x}-h", 7)), "").expect("writes");
    }
    retry("cheap polls", || async {
        let (begun, _) = (Instant::now(), polls.take_requests());
        while begun.elapsed() < Duration::from_secs(4) {
            until_followed(&standby, "default", write().await);
        }
        let (requests, polls_max) = (polls.take_requests(), 2 * begun.elapsed().as_secs() as usize + 3);
        // A poll lists the catalogues, the indexes, the batches, the full copies, and at most one earlier segment.
        let is_cheap = requests.lists <= 5 * polls_max && requests.response_bytes <= 20_000 * polls_max;
        is_cheap.then_some(()).ok_or_else(|| format!("{requests:?} in {polls_max} polls"))
    })
    .await;

    retry("an idle period", || async {
        let _ = uploads.take_requests();
        tokio::time::sleep(Duration::from_secs(8)).await;
        let requests = uploads.take_requests();
        (requests.puts <= 1).then_some(()).ok_or_else(|| format!("{requests:?} in 8 s"))
    })
    .await;
    assert_eq!(std::fs::read(&anchor).expect("reads"), first, "HEARTBEAT was replaced");
    let revision = write().await;
    until_followed(&standby, "default", revision);
    assert_eq!(standby.cli(0).done(&["standby", "promote"])["promoted"][0], "default");
}
