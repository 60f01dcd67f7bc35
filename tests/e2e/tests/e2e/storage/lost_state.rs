//! Corruption in `kv` and `meta`. The votes and the log are intact, so the store restarts and fetches its state from its peers.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use pontoon_harness::{Cluster, KEEP_HISTORY, PATIENCE, noise, pontoon, retry, until_repaired};
use pontoon_proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use tonic::Request;

/// Enough values to trigger log compaction, so that the store needs a snapshot.
const VALUES: usize = 40;
/// Enough values for the engine to write segment files.
const SOME: usize = 12;

async fn fill(cluster: &Cluster, round: usize) {
    put(cluster, round, VALUES).await;
}

async fn put(cluster: &Cluster, round: usize, values: usize) {
    // Incompressible, so that the values make up most of each segment.
    let value = noise(1 << 20);
    for n in 0..values {
        cluster.put(0, &format!("large/{round}/{}", n % 4), &value).await;
    }
    cluster.put(0, &format!("small/{round}"), "there").await;
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

fn flip(file: &Path) {
    let mut bytes = std::fs::read(file).expect("reads");
    let at = bytes.len() / 2;
    bytes[at] ^= 0x10;
    std::fs::write(file, bytes).expect("writes");
}

/// Flips two bits in the middle of each larger segment, in place, because the engine has the files open. Returns whether it found
/// any.
fn rot(kv: &Path) -> bool {
    let mut any = false;
    for file in files(&kv.join("segments")) {
        // The engine's segment cleaner may have deleted the file meanwhile.
        let Ok(file) = File::options().read(true).write(true).open(file) else { continue };
        let (middle, mut byte) = (file.metadata().expect("a length").len() / 2, [0]);
        // The middle of a segment of equal values may be a label between them, which no read needs.
        for at in [middle, middle + 1000].into_iter().filter(|_| middle > 50_000) {
            file.read_exact_at(&mut byte, at).expect("reads");
            file.write_all_at(&[byte[0] ^ 0x11], at).expect("writes");
            any = true;
        }
    }
    any
}

type Damage = fn(&Path);

/// Kinds of damage to a data directory that leave its log intact.
const DAMAGES: [(&str, Damage); 5] = [
    ("the segments are gone", |data| {
        files(&data.join("kv/segments")).iter().for_each(|file| std::fs::remove_file(file).expect("removed"));
    }),
    ("a flipped bit", |data| flip(&data.join("kv/MANIFEST"))),
    ("everything of the engine is gone", |data| {
        std::fs::remove_dir_all(data.join("kv")).expect("removed");
    }),
    ("the registry is gone", |data| std::fs::remove_dir_all(data.join("meta")).expect("removed")),
    ("the registry is damaged, and the engine's manifest gone", |data| {
        files(&data.join("meta")).iter().for_each(|file| flip(file));
        std::fs::remove_file(data.join("kv/MANIFEST")).expect("removed");
    }),
];

#[tokio::test(flavor = "multi_thread")]
async fn damaged_state_is_fetched_from_the_other_stores() {
    let mut cluster = Cluster::start(3, &[]);
    for (round, (what, damage)) in DAMAGES.into_iter().enumerate() {
        // The logs stay compacted after the first round.
        put(&cluster, round, if round == 0 { VALUES } else { 4 }).await;
        let victim = round % 3;
        cluster.kill(victim);
        damage(cluster.data_dir(victim));
        cluster.restart(victim);
        // A read right after the restart is forwarded to another store, or waits. It is never served from the
        // empty state that replaces the damaged one.
        let found = cluster.range(victim, "small/", false).await;
        assert_eq!(found.kvs.len(), round + 1, "{what}");
        let described = cluster.cli(victim).done(&["keyspace", "describe", "default"]);
        assert!(described["revision"].as_i64() > Some(1), "{what}: it describes an empty state: {described}");
        // Other stores answer for the victim meanwhile, so only this keeps the next rounds from destroying the last state.
        cluster.until_readyz(victim).await;
        until_repaired(&cluster).await;
        cluster.equal_hashes().await;
        let found = cluster.range(victim, "small/", true).await;
        assert_eq!(found.kvs.len(), round + 1, "{what}");
        let aside = cluster.data_dir(victim).join("kv/damaged");
        retry("removed the quarantined files", || async {
            if aside.exists() { Err(format!("{} is there, after: {what}", aside.display())) } else { Ok(()) }
        })
        .await;
    }
    cluster.kill_and_check();
}

fn in_other<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("pontoon-keyspace", "other".parse().expect("a name"));
    request
}

/// The corrupt blocks are not read at startup, so the store detects them only later.
#[tokio::test(flavor = "multi_thread")]
async fn damage_found_at_run_time_is_repaired_and_other_keyspaces_continue() {
    let mut cluster = Cluster::start(3, &[KEEP_HISTORY, "--scrub-interval=off"]);
    cluster.leader(&[0, 1, 2]).await;
    let (code, out, err) = pontoon(&cluster, &["keyspace", "create", "other"]);
    assert_eq!(code, Some(0), "{out}{err}");
    let other = cluster.kv(0).await;
    let mut written = 0;
    for (round, met_by) in ["a read", "a compaction"].into_iter().enumerate() {
        put(&cluster, round, SOME).await;
        let victim = round + 1;
        retry("tables", || async {
            if rot(&cluster.data_dir(victim).join("kv")) {
                Ok(())
            } else {
                Err("none are written".to_owned())
            }
        })
        .await;
        let began = Instant::now();
        while !cluster.log(victim).contains("the damaged state is repaired") {
            assert!(began.elapsed() < 3 * PATIENCE, "{met_by} finds nothing wrong");
            if met_by == "a read" {
                let mut kv = cluster.kv(victim).await;
                for revision in (2..).take(SOME) {
                    let key = format!("large/0/{}", (revision - 2) % 4).into();
                    let past = RangeRequest { key, revision, serializable: true, ..RangeRequest::default() };
                    // Ignore the result: one of these reads hits the corruption and fails.
                    let _ = kv.range(past).await;
                }
            } else {
                let revision = cluster.range(0, "small/", false).await.header.expect("a header").revision;
                // Ignore the error: the compaction fails if the revision is compacted already.
                let _ = cluster.kv(0).await.compact(CompactionRequest { revision, physical: false }).await;
            }
            written += 1;
            retry("another keyspace", || {
                let mut other = other.clone();
                let value = written.to_string().into();
                let put = PutRequest { key: "k".into(), value, ..PutRequest::default() };
                async move { other.put(in_other(put)).await.map_err(|e| e.to_string()) }
            })
            .await;
        }
        cluster.equal_hashes().await;
        assert!(!cluster.log(victim).contains("restarting after a back-off"), "{met_by}");
        assert_eq!(cluster.range(victim, "small/", true).await.kvs.len(), round + 1, "{met_by}");
        let there = cluster.kv(victim).await;
        retry("the other keyspace is back", || {
            let mut there = there.clone();
            let get = RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() };
            async move {
                let found = there.range(in_other(get)).await.map_err(|e| e.to_string())?.into_inner().kvs;
                let value = found.first().map(|pair| String::from_utf8_lossy(&pair.value).into_owned());
                if value == Some(written.to_string()) { Ok(()) } else { Err(format!("{value:?}")) }
            }
        })
        .await;
    }
    scrub_and_stop(&mut cluster).await;
    cluster.kill_and_check();
}

/// Lets the scrub repair the damage that no reader has met: a repair in place leaves the other damaged segments as they are.
/// Then stops the stores cleanly, so that their last checkpoints include all repairs.
async fn scrub_and_stop(cluster: &mut Cluster) {
    *cluster.extra_mut() = [KEEP_HISTORY, "--scrub-interval=1s"].map(str::to_owned).to_vec();
    for store in 0..3 {
        cluster.kill(store);
        cluster.restart(store);
    }
    cluster.run_until(0, &["status"], |status| {
        let stores = status.and_then(|it| it["stores"].as_array());
        stores.is_some_and(|all| all.iter().all(|it| it["scrub"].is_object()))
    });
    cluster.equal_hashes().await;
    until_repaired(cluster).await;
    cluster.verify_backup(0, &[cluster.keyspace()]);
    (0..3).for_each(|store| cluster.signal(store, "TERM"));
    (0..3).for_each(|store| assert_eq!(cluster.wait_exit(store), Some(0)));
}

/// The store never discards a damaged state machine if no other replica could restore it. It tells the operator
/// what to do, and changes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn the_only_replica_of_a_state_is_left_as_it_is() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.put(0, "early", "there").await;
    cluster.kill(0);
    // The log is not compacted, so the store rebuilds the state by replaying it.
    std::fs::remove_dir_all(cluster.data_dir(0).join("kv")).expect("removed");
    cluster.restart(0);
    assert_eq!(cluster.range(0, "early", false).await.kvs.len(), 1);

    fill(&cluster, 0).await;
    cluster.kill(0);
    let manifest = cluster.data_dir(0).join("kv/MANIFEST");
    let before = std::fs::read(&manifest).expect("reads");
    std::fs::write(&manifest, "damaged").expect("writes");
    cluster.spawn(0);
    assert_eq!(cluster.wait_exit(0), Some(2), "its log:\n{}", cluster.log(0));
    let log = cluster.log(0);
    for part in ["the only replica of group", "put back", "restored from a backup"] {
        assert!(log.contains(part), "no {part:?} in {log}");
    }
    std::fs::write(&manifest, before).expect("writes");
    // The store writes a format marker again, because it holds no data.
    std::fs::write(cluster.data_dir(0).join("kv/version"), "damaged").expect("writes");
    cluster.restart(0);
    assert_eq!(cluster.range(0, "small/", false).await.kvs.len(), 1);
}
