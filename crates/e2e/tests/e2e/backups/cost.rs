//! The requests that a continuous backup of many keyspaces makes. `PONTOON_KEYSPACES=N` changes their number.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use pontoon_archive::{Catalogue, Download, Until, histories};
use pontoon_harness::{Cluster, Stage, addressed, catalogued, metric, retry, shipped};
use pontoon_proto::etcdserverpb::PutRequest;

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
    let restored = cli.done(&["restore", &stage.server.url("b"), "--keyspace=t0", "--rename=copy"]);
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
