//! Damaged pages in `kv` cost one repair each, and never an outage while a good copy exists.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use pontoon_harness::{
    Cluster, KEEP_HISTORY, addressed, etcdctl, files, free_ports, noise, pontoon, pontoon_at, problem, retry,
    until_repaired,
};
use pontoon_kv::repair::StoppedEngine;
use pontoon_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use serde_json::Value;

const NO_SCRUB: &str = "--scrub-interval=off";
/// A value of this size has a page of its own.
const VALUE_BYTES: usize = 20_000;

/// The value of the key `marked` in the keyspace with this number.
fn marked(keyspace: usize) -> String {
    noise((keyspace + 1) * VALUE_BYTES).split_off(keyspace * VALUE_BYTES)
}

fn name(keyspace: usize) -> String {
    format!("tenant-{keyspace}")
}

async fn put(cluster: &Cluster, store: usize, keyspace: usize, key: &str, value: String) {
    cluster.keys(store, &name(keyspace)).put(key, value).await;
}

async fn get(cluster: &Cluster, store: usize, keyspace: usize, key: &str) -> Result<Option<String>, String> {
    cluster.keys(store, &name(keyspace)).try_get(key).await.map_err(|e| e.to_string())
}

/// Writes `swapped` in the first keyspace if `key` has the value `expected`, and returns whether it has.
async fn swap_if(cluster: &Cluster, store: usize, key: &str, expected: String) -> Result<bool, String> {
    let compare = Compare {
        key: key.to_owned().into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(expected.into())),
        ..Compare::default()
    };
    let put = Request::RequestPut(PutRequest { key: "swapped".into(), ..PutRequest::default() });
    let txn = TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(put) }],
        failure: vec![],
    };
    let done = cluster.kv(store).await.txn(addressed(txn, &name(0))).await.map_err(|e| e.to_string())?;
    Ok(done.into_inner().succeeded)
}

/// Creates keyspaces with the keys `marked` and `other`. The logs of the first `compacted` are compacted, so that no store
/// can rebuild those states alone.
async fn fill(cluster: &Cluster, keyspaces: usize, compacted: usize) {
    for keyspace in 0..keyspaces {
        let (code, out, err) = pontoon(cluster, &["keyspace", "create", &name(keyspace)]);
        assert_eq!(code, Some(0), "{out}{err}");
        put(cluster, 0, keyspace, "marked", marked(keyspace)).await;
        put(cluster, 0, keyspace, "other", "there".to_owned()).await;
    }
    for keyspace in 0..compacted {
        for _ in 0..24 {
            put(cluster, 0, keyspace, "filler", "x".repeat(1 << 20)).await;
        }
        cluster.run_until(0, &["status", "--group", &name(keyspace)], |status| {
            status.is_some_and(|status| status["log_first"].as_u64() > Some(2))
        });
    }
}

/// Flips two bits in each copy of a keyspace's marked value, as soon as a checkpoint has written one. A store would correct one.
async fn flip(data_dir: &Path, keyspace: usize) {
    let value = marked(keyspace);
    let needle = &value.as_bytes()[VALUE_BYTES / 2..][..24];
    retry("a checkpoint", || async {
        let mut copies = 0;
        for entry in fs::read_dir(data_dir.join("kv/segments")).expect("a directory") {
            // The cleaner may have deleted the file meanwhile.
            let path = entry.expect("an entry").path();
            let (Ok(bytes), Ok(file)) = (fs::read(&path), File::options().write(true).open(&path)) else {
                continue;
            };
            for at in
                (0..bytes.len()).filter(|at| bytes[*at] == needle[0] && bytes[*at..].starts_with(needle))
            {
                file.write_all_at(&[bytes[at] ^ 0x41], at as u64).expect("writes");
                copies += 1;
            }
        }
        if copies > 0 { Ok(()) } else { Err("the value is not on disk".to_owned()) }
    })
    .await;
}

/// Stops the first `stores` stores, damages the keyspaces that `victims` names for each, and starts them again. A running store
/// may have the page in its cache, and would then only write it again.
async fn flip_stopped(cluster: &mut Cluster, stores: usize, victims: impl Fn(usize) -> Vec<usize>) {
    for store in 0..stores {
        for keyspace in victims(store) {
            cluster.catch_up(store, &name(keyspace)).await;
        }
    }
    (0..stores).for_each(|store| cluster.signal(store, "TERM"));
    for store in 0..stores {
        assert_eq!(cluster.wait_exit(store), Some(0));
        for keyspace in victims(store) {
            flip(cluster.data_dir(store), keyspace).await;
        }
    }
    cluster.restart_all();
}

async fn until_problem(cluster: &Cluster, name: &str, severity: &str) -> Value {
    retry(name, || async {
        problem(cluster, name).filter(|it| it["severity"] == severity).ok_or_else(|| cluster.log(0))
    })
    .await
}

async fn until_logged(cluster: &Cluster, store: usize, text: &str) {
    retry(text, || async {
        Some(()).filter(|()| cluster.log(store).contains(text)).ok_or_else(|| cluster.log(store))
    })
    .await;
}

/// Runs an offline command, and returns its exit code and all its output.
fn offline(cluster: &Cluster, command: &str, more: &[&str]) -> (Option<i32>, String) {
    let output = cluster.command().arg(command).arg(cluster.data_dir(0)).args(more).output().expect("runs");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_page_on_every_store_stops_no_keyspace() {
    let mut cluster = Cluster::start(3, &[KEEP_HISTORY, NO_SCRUB]);
    fill(&cluster, 4, 3).await;
    cluster.verify_backup(0, &[&name(0), &name(1), &name(2)]);
    flip_stopped(&mut cluster, 3, |store| vec![store]).await;
    for store in 0..3 {
        retry("the undamaged keyspace", || get(&cluster, store, 3, "other")).await;
    }
    retry("all repairs", || async {
        for store in 0..3 {
            assert_eq!(
                get(&cluster, store, 3, "marked").await,
                Ok(Some(marked(3))),
                "the undamaged keyspace"
            );
            // The read that finds the damage fails.
            assert!(
                get(&cluster, store, store, "marked").await.ok().is_none_or(|it| it == Some(marked(store)))
            );
        }
        let is_repaired = |store| cluster.log(store).contains("the damaged state is repaired");
        Some(()).filter(|()| (0..3).all(is_repaired)).ok_or_else(|| cluster.log(0))
    })
    .await;
    for store in 0..3 {
        for keyspace in 0..4 {
            assert_eq!(
                retry("get", || get(&cluster, store, keyspace, "marked")).await,
                Some(marked(keyspace))
            );
        }
        let log = cluster.log(store);
        assert!(!log.contains("setting a damaged state aside") && log.contains(&name(store)), "{log}");
        assert!(!log.contains("restarting") && !log.contains("quarantined"), "{log}");
        assert_eq!(log.matches("state of a group is damaged").count(), 1, "{log}");
    }
    until_problem(&cluster, "damage-repaired", "note").await;
    cluster.kill_and_check();
}

/// Each transaction goes through a store that can read its value, and stops the replica that cannot.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_with_different_damage_heal_each_other_and_finish_their_transactions() {
    let mut cluster = Cluster::start(3, &[KEEP_HISTORY, NO_SCRUB]);
    fill(&cluster, 1, 1).await;
    for store in 0..3 {
        put(&cluster, 0, 0, &format!("lost-{store}"), marked(store + 1)).await;
    }
    for store in 0..3 {
        cluster.catch_up(store, &name(0)).await;
    }
    (0..3).for_each(|store| cluster.signal(store, "TERM"));
    for store in 0..3 {
        assert_eq!(cluster.wait_exit(store), Some(0));
        flip(cluster.data_dir(store), store + 1).await;
    }
    cluster.restart_all();
    for store in 0..3 {
        let key = format!("lost-{store}");
        assert!(
            retry("the transaction", || swap_if(&cluster, (store + 1) % 3, &key, marked(store + 1))).await
        );
    }
    for store in 0..3 {
        until_logged(&cluster, store, "the damaged state is repaired").await;
        let key = format!("lost-{store}");
        assert_eq!(retry("get", || get(&cluster, store, 0, &key)).await, Some(marked(store + 1)));
        assert!(!cluster.log(store).contains("state aside"), "{}", cluster.log(store));
    }
    until_repaired(&cluster).await;
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scrub_repairs_two_copies_of_a_keyspace_that_no_client_reads() {
    let cluster = Cluster::start(3, &[KEEP_HISTORY, "--scrub-interval=1s"]);
    fill(&cluster, 1, 1).await;
    for store in 0..2 {
        flip(cluster.data_dir(store), 0).await;
    }
    // The files that belong to no keyspace are written again.
    fs::write(cluster.data_dir(2).join("kv/TABLES"), "damaged").expect("writes");
    for store in 0..2 {
        until_logged(&cluster, store, "found a damaged page").await;
        let (_, metrics) = cluster.admin(store).page("/metrics").expect("metrics");
        assert!(metrics.contains("pontoon_damage_found_total 1\n"), "{metrics}");
        assert_eq!(retry("get", || get(&cluster, store, 0, "marked")).await, Some(marked(0)));
    }
    until_problem(&cluster, "damage-repaired", "note").await;
    until_repaired(&cluster).await;
    until_logged(&cluster, 2, "format markers again").await;
    cluster.run_until(0, &["status"], |status| {
        status
            .and_then(|it| it["stores"].as_array())
            .is_some_and(|all| all.iter().all(|it| it["scrub"]["bytes"].as_u64() > Some(0)))
    });
    cluster.kill_and_check();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_pass_of_the_scrub_outlives_a_restart() {
    let mut cluster = Cluster::start(1, &[KEEP_HISTORY]);
    let last_pass = |cluster: &Cluster| {
        let has_passed =
            |status: Option<&Value>| status.is_some_and(|it| it["stores"][0]["scrub"].is_object());
        let status = cluster.run_until(0, &["status"], has_passed);
        ["took_ms", "bytes"].map(|field| status["stores"][0]["scrub"][field].clone())
    };
    let before = last_pass(&cluster);
    cluster.kill(0);
    cluster.restart(0);
    assert_eq!(last_pass(&cluster), before);
}

/// Each store learns only from its own read that the copy which it counted on is damaged too.
#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_without_a_good_copy_keeps_serving_what_is_readable() {
    let mut cluster = Cluster::start(3, &[KEEP_HISTORY, NO_SCRUB]);
    fill(&cluster, 1, 1).await;
    flip_stopped(&mut cluster, 3, |_| vec![0]).await;
    retry("every store knows", || async {
        for store in 0..3 {
            assert!(get(&cluster, store, 0, "marked").await.is_err());
        }
        problem(&cluster, "data-damaged").filter(|it| it["severity"] == "down").ok_or_else(|| cluster.log(0))
    })
    .await;
    for store in 0..3 {
        assert_eq!(retry("get", || get(&cluster, store, 0, "other")).await.as_deref(), Some("there"));
        put(&cluster, store, 0, "new", "value".to_owned()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_store_reports_its_damage_and_can_be_salvaged_or_repaired() {
    let of_tenant = format!("127.0.0.1:{}", free_ports(1)[0]);
    let listener = format!("--listen-client={of_tenant}={}", name(0));
    let mut cluster = Cluster::start(1, &[KEEP_HISTORY, NO_SCRUB, &listener]);
    fill(&cluster, 2, 1).await;
    flip_stopped(&mut cluster, 1, |_| vec![0, 1]).await;
    // The transaction is the first to meet the damage. In the log, it would stop the keyspace for good.
    let swapped = swap_if(&cluster, 0, "marked", marked(0)).await.map(drop);
    let delete = DeleteRangeRequest { key: "marked".into(), prev_kv: true, ..DeleteRangeRequest::default() };
    let deleted = cluster.kv(0).await.delete_range(addressed(delete, &name(0))).await;
    for result in
        [swapped, deleted.map(drop).map_err(|e| e.to_string()), get(&cluster, 0, 0, "marked").await.map(drop)]
    {
        let error = result.expect_err("the page is damaged");
        assert!(error.contains("copy of the data is damaged"), "{error}");
    }
    // The store has sent a part of this list when it meets the damage. Unlike tonic, gRPC-Go ignores the status of a call whose
    // message is incomplete.
    if etcdctl::available() {
        let (success, out, error) = etcdctl::attempt(
            &cluster.admin(0).with_address(of_tenant),
            &["get", "--from-key", "a", "--command-timeout=10s"],
            None,
        );
        assert!(!success && out.is_empty() && error.contains("code = Unavailable"), "{error}");
    }
    // The log of the second keyspace is complete, so the store rebuilds that state.
    assert_eq!(retry("the replay", || get(&cluster, 0, 1, "marked")).await, Some(marked(1)));
    until_logged(&cluster, 0, "the damaged state is repaired").await;
    let damaged = until_problem(&cluster, "data-damaged", "down").await;
    assert_eq!(damaged["groups"], serde_json::json!([name(0)]));
    assert_eq!(get(&cluster, 0, 0, "other").await, Ok(Some("there".to_owned())));

    cluster.signal(0, "TERM");
    assert_eq!(cluster.wait_exit(0), Some(0));
    for command in ["inspect", "check-cluster", "verify"] {
        let (code, text) = offline(&cluster, command, &[]);
        assert!(code == Some(1) && text.contains("tenant-0: damaged pages in"), "{command}: {text}");
    }
    let saved = cluster.beside("salvaged");
    let (code, text) = offline(&cluster, "salvage", &["--to", saved.to_str().expect("UTF-8")]);
    assert!(code == Some(1) && text.contains("lost: the key \"marked\""), "{text}");
    cluster.restart(0);
    let file = saved.join("tenant-0.save");
    let (code, out, err) =
        pontoon_at(&cluster, 0, &["keyspace", "restore", &name(2), "--from", file.to_str().expect("UTF-8")]);
    assert_eq!(code, Some(0), "{out}{err}");
    assert_eq!(get(&cluster, 0, 2, "other").await, Ok(Some("there".to_owned())));
    assert_eq!(get(&cluster, 0, 2, "marked").await, Ok(None));

    let mut kv = cluster.kv(0).await;
    let delete = DeleteRangeRequest { key: "marked".into(), ..DeleteRangeRequest::default() };
    let deleted = kv.delete_range(addressed(delete, &name(0))).await.expect("deletes").into_inner();
    let compact = CompactionRequest { revision: deleted.header.expect("a header").revision, physical: true };
    kv.compact(addressed(compact, &name(0))).await.expect("compacts");
    until_repaired(&cluster).await;
    let (code, out, err) = pontoon(&cluster, &["backup", cluster.beside("backup").to_str().expect("UTF-8")]);
    assert_eq!(code, Some(0), "{out}{err}");
    cluster.signal(0, "TERM");
    assert_eq!(cluster.wait_exit(0), Some(0));
    let (code, text) = offline(&cluster, "verify", &[]);
    assert_eq!(code, Some(0), "{text}");
}

/// Zeroes the page that lists the states of a stopped engine, and the few small pages that follow it in its file.
fn zero_from_list_of_states(kv: &Path) {
    for path in files(&kv.join("segments"), "") {
        let intact = fs::read(&path).expect("reads");
        for at in (0..intact.len()).rev().take(4096).step_by(32) {
            let mut bytes = intact.clone();
            bytes[at..].fill(0);
            fs::write(&path, bytes).expect("writes");
            if StoppedEngine::open(kv).expect("opens").may_lack_states() {
                return;
            }
        }
        fs::write(&path, intact).expect("writes");
    }
    panic!("no segment has the list of states");
}

/// The repair of this page ends after those of the keyspaces, when the store has deleted the records that lost their owner.
#[tokio::test(flavor = "multi_thread")]
async fn status_reports_a_damaged_list_of_states_until_its_repair_is_on_disk() {
    let mut cluster = Cluster::start(1, &[KEEP_HISTORY, NO_SCRUB]);
    fill(&cluster, 2, 0).await;
    cluster.signal(0, "TERM");
    assert_eq!(cluster.wait_exit(0), Some(0));
    zero_from_list_of_states(&cluster.data_dir(0).join("kv"));
    cluster.restart(0);
    until_problem(&cluster, "damage-repaired", "note").await;
    cluster.kill(0);
    let (code, text) = offline(&cluster, "inspect", &[]);
    assert_eq!(code, Some(0), "{text}");
    cluster.restart(0);
    assert_eq!(retry("get", || get(&cluster, 0, 1, "marked")).await, Some(marked(1)));
}

/// Makes the next checkpoint of a store block for ever, when it opens a named pipe. Returns the pipe.
pub(crate) async fn hang_checkpoints(data_dir: &Path) -> PathBuf {
    let pipe = data_dir.join("kv/MANIFEST.new");
    retry("a named pipe", || async {
        let made = std::process::Command::new("mkfifo").arg(&pipe).status().expect("runs");
        Some(()).filter(|()| made.success()).ok_or_else(|| "a checkpoint is in flight".to_owned())
    })
    .await;
    pipe
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_replays_the_log_and_fails_while_anything_is_missing() {
    let mut cluster = Cluster::start(1, &[KEEP_HISTORY, NO_SCRUB]);
    fill(&cluster, 2, 1).await;
    let pipe = hang_checkpoints(cluster.data_dir(0)).await;
    for keyspace in 0..2 {
        put(&cluster, 0, keyspace, "late", "only in the log".to_owned()).await;
    }
    cluster.kill(0);
    fs::remove_file(pipe).expect("removes");
    let (data, saved) = (cluster.data_dir(0).to_owned(), cluster.beside("salvaged"));
    // Returns the exit code, and which exports have the early and the late write.
    let salvage = |cluster: &Cluster| {
        let _ = fs::remove_dir_all(&saved);
        let (code, text) = offline(cluster, "salvage", &["--to", saved.to_str().expect("UTF-8")]);
        eprintln!("{text}");
        let has = |keyspace| {
            let file = fs::read(saved.join(format!("{}.save", name(keyspace)))).unwrap_or_default();
            ["otherthere", "only in the log"].map(|text| String::from_utf8_lossy(&file).contains(text))
        };
        (code, [has(0), has(1)])
    };
    assert_eq!(salvage(&cluster), (Some(0), [[true; 2]; 2]));

    // The store must not advise deleting the only copy.
    let marker = fs::read(data.join("log/MARKER")).expect("reads");
    fs::rename(data.join("log"), data.join("log.intact")).expect("renames");
    fs::create_dir(data.join("log")).expect("creates");
    fs::write(data.join("log/MARKER"), marker).expect("writes");
    cluster.spawn(0);
    assert_eq!(cluster.wait_exit(0), Some(2));
    let log = cluster.log(0);
    assert!(
        log.contains("keep this data directory") && log.contains("pontoon salvage") && !log.contains("wipe"),
        "{log}"
    );
    assert_eq!(salvage(&cluster).0, Some(1));
    fs::remove_dir_all(data.join("log")).expect("removes");
    fs::rename(data.join("log.intact"), data.join("log")).expect("renames");

    fs::remove_file(data.join("kv/MANIFEST")).expect("removes");
    assert_eq!(salvage(&cluster), (Some(1), [[true; 2]; 2]));
    // Only the second keyspace has a complete log.
    fs::remove_dir_all(data.join("kv/segments")).expect("removes");
    fs::create_dir(data.join("kv/segments")).expect("creates");
    assert_eq!(salvage(&cluster), (Some(1), [[false; 2], [true; 2]]));
    let (code, text) = offline(&cluster, "verify", &[]);
    assert!(code == Some(1) && text.contains("tenant-0:\n  may be incomplete: the writes of"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_checkpoints_hang_gives_up_its_leadership() {
    let cluster = Cluster::start(3, &[KEEP_HISTORY, NO_SCRUB, "--memory-budget=16MiB"]);
    let hung = cluster.leader(&[0, 1, 2]).await;
    let others = [(hung + 1) % 3, (hung + 2) % 3];
    hang_checkpoints(cluster.data_dir(hung)).await;
    for n in 0..24 {
        cluster.put(others[0], &format!("k/{n}"), &"x".repeat(1 << 20)).await;
    }
    cluster.leader(&others).await;
    until_logged(&cluster, hung, "the disk hangs").await;
    cluster.put(others[1], "k/last", "written").await;
}
