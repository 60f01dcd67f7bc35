//! Random damage to any file of stopped stores. A cluster heals without a command, and a single store has all its data or names
//! the loss. The offline commands agree with the store, before and after its start.
//!
//! The cases run in turn on the same stores, so each damages the result of earlier repairs. `PONTOON_FIRST_SEED` and
//! `PONTOON_SEEDS` select them.
#![expect(clippy::print_stdout, reason = "the output of a failed test names its damage")]

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use pontoon_harness::{
    Cluster, KEEP_HISTORY, PATIENCE, Random, copy_directory, files, noise, problem, retry, until_repaired,
};
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use pontoon_testing::variant;
use serde_json::Value;

use super::bad_blocks::BadBlocks;
use super::single_store::{all_commands, assert_all_commands_succeed, is_salvaged, stop};

type Model = BTreeMap<String, String>;

/// A single store is replaced after this many cases, so that its journal stays short.
const CASES_PER_STORE: usize = 10;
const KEYS: usize = 40;

/// Damages one file below `dir`, in the part that is in use. Returns a description.
fn damage(dir: &Path, bad_blocks: Option<&BadBlocks>, random: &mut Random) -> String {
    let mut files = files(dir, "");
    files.retain(|file| file.metadata().expect("a file").len() > 0);
    // Most of the log's files are small, so choose its segments more often.
    files.extend(files.clone().into_iter().filter(|path| path.extension().is_some_and(|it| it == "seg")));
    let path = &files[random.below(files.len())];
    let mut bytes = fs::read(path).expect("a file");
    let blocks =
        bytes.chunks(4096).rposition(|block| ![0; 4096].starts_with(block)).map_or(0, |last| last + 1);
    let used = bytes[..bytes.len().min(blocks * 4096)]
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(1, |last| last + 1);
    let at = random.below(used);
    let kind =
        ["a flipped bit", "a zeroed block", "garbage", "truncation", "deletion", "EIO"][random.below(6)];
    let what = format!("{kind} at byte {at} of {}", path.display());
    if let Some(bad_blocks) = bad_blocks.filter(|_| kind == "EIO") {
        bad_blocks.add(path, at);
        return what;
    }
    match kind {
        "a flipped bit" => bytes[at] ^= 1 << random.below(8),
        "a zeroed block" => bytes[at & !4095..].iter_mut().take(4096).for_each(|byte| *byte = 0),
        "garbage" => bytes[at..].iter_mut().take(512).for_each(|byte| *byte = random.below(256) as u8),
        _ => bytes.truncate(at),
    }
    if kind == "deletion" { fs::remove_file(path) } else { fs::write(path, bytes) }.expect("damaged");
    what
}

/// Waits until every store has completed a scrub that began after `start`.
fn until_scrubbed(cluster: &Cluster, start: Instant) {
    let is_recent = |store: &Value| {
        let [ago, took] = ["ended_ms_ago", "took_ms"].map(|field| store["scrub"][field].as_u64());
        ago.zip(took).is_some_and(|(ago, took)| u128::from(ago + took) < start.elapsed().as_millis())
    };
    cluster.run_until(0, &["status"], |status| {
        status.and_then(|it| it["stores"].as_array()).is_some_and(|stores| stores.iter().all(is_recent))
    });
}

fn seeds(default: u64) -> Range<u64> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let first = number("PONTOON_FIRST_SEED", 0);
    first..first + number("PONTOON_SEEDS", default)
}

async fn write(cluster: &Cluster, store: usize, model: &mut Model, random: &mut Random) {
    let (kv, text) = (cluster.tenant(store).kv().await, noise(1 << 15));
    for _ in 0..if model.is_empty() { KEYS } else { 6 } {
        let key = format!("k/{}", random.below(KEYS));
        let value = text[random.below(1 << 13)..][..[20, 600, 600, 10_000][random.below(4)]].to_owned();
        let put =
            PutRequest { key: key.clone().into(), value: value.clone().into(), ..PutRequest::default() };
        retry("put", || async { kv.clone().put(put.clone()).await.map_err(|status| status.to_string()) })
            .await;
        model.insert(key, value);
    }
}

/// Reads all keys, which must equal the model unless the read fails.
async fn read(cluster: &Cluster, store: usize, model: &Model) -> Result<(), String> {
    let range = RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() };
    let kvs = cluster
        .tenant(store)
        .kv()
        .await
        .range(range)
        .await
        .map_err(|status| status.to_string())?
        .into_inner()
        .kvs;
    let expected = model.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()));
    assert!(
        kvs.iter().map(|kv| (&kv.key[..], &kv.value[..])).eq(expected),
        "store {store} differs from the model"
    );
    Ok(())
}

/// Runs the offline commands on a damaged directory. Returns whether `verify` succeeds, and whether the others can read the log.
fn judge(cluster: &Cluster, store: usize, model: Option<&Model>) -> (bool, bool) {
    let outcomes = all_commands(cluster, store, "default");
    let [verify, salvage, inspect, check, plan] =
        outcomes.each_ref().map(|(code, _)| code.expect("no signal"));
    println!("  exit codes {:?}", [verify, salvage, inspect, check, plan]);
    assert!(!outcomes[3].1.contains("violations"), "{outcomes:#?}");
    assert!(verify <= 1 && inspect == check && (verify == 1 || (inspect <= 1 && plan == 0)), "{outcomes:#?}");
    if let Some(model) = model {
        assert!(verify == 1 || salvage == 0, "{outcomes:#?}");
        assert!(
            salvage != 0 || is_salvaged(cluster, "default", model.values().map(String::as_str)),
            "{outcomes:#?}"
        );
    }
    (verify == 0, inspect <= 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn random_damage_to_any_file_heals_without_a_command() {
    let (mut cluster, mut model) = (Cluster::start(3, &["--scrub-interval=2s"]), Model::new());
    let bad_blocks = BadBlocks::install(&mut cluster);
    for seed in seeds(variant(2, 30)) {
        let mut random = Random(seed);
        write(&cluster, random.below(3), &mut model, &mut random).await;
        cluster.equal_hashes().await;

        let (start, count) = (random.below(3), 1 + random.below(3));
        let victims = Vec::from_iter((start..start + count).map(|store| store % 3));
        for (nth, &store) in victims.iter().enumerate() {
            // The third victim keeps a good copy of each key: it saves its state, and only its log is damaged.
            let is_killed = nth < 2 && random.below(2) == 0;
            if is_killed {
                cluster.kill(store);
            } else {
                stop(&mut cluster, store);
            }
            assert_all_commands_succeed(&cluster, store, "default");
            let part = ["log", "meta", "log", "kv", "kv"][random.below(if nth < 2 { 5 } else { 3 })];
            let what = damage(&cluster.data_dir(store).join(part), bad_blocks.as_ref(), &mut random);
            println!("seed {seed}: store {store}, killed: {is_killed}; {what}");
            assert!(judge(&cluster, store, None).1, "the commands refuse a store that starts");
        }
        let damaged = Instant::now();
        victims.iter().for_each(|store| cluster.spawn(*store));
        victims.iter().for_each(|store| cluster.wait_ready(*store));

        until_scrubbed(&cluster, damaged);
        until_repaired(&cluster).await;
        cluster.equal_hashes().await;
        for store in 0..3 {
            retry("the keys", || read(&cluster, store, &model)).await;
        }
        bad_blocks.iter().for_each(BadBlocks::clear);
    }
}

/// Starts a single store. Returns whether it serves requests, or has refused with the exit code 2.
async fn starts(cluster: &mut Cluster, scrub_interval: &str) -> bool {
    *cluster.extra_mut() = vec![KEEP_HISTORY.to_owned(), format!("--scrub-interval={scrub_interval}")];
    cluster.spawn(0);
    let start = Instant::now();
    while !cluster.stores[0].is_ready() {
        if !cluster.runs(0) {
            assert_eq!(cluster.wait_exit(0), Some(2));
            return false;
        }
        assert!(start.elapsed() < PATIENCE, "the store neither starts nor refuses");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    true
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_store_has_all_its_data_exactly_if_verify_succeeds() {
    for seeds in Vec::from_iter(seeds(variant(6, 170))).chunks(CASES_PER_STORE) {
        let (mut cluster, mut model) =
            (Cluster::start(1, &[KEEP_HISTORY, "--scrub-interval=off"]), Model::new());
        let bad_blocks = BadBlocks::install(&mut cluster);
        let (data, intact) = (cluster.data_dir(0).to_owned(), cluster.beside("intact"));
        let mut keyspace = String::new();
        for &seed in seeds {
            let mut random = Random(!seed);
            if keyspace.is_empty() || random.below(4) == 0 {
                keyspace = format!("keyspace-{seed}");
                cluster.run_until(0, &["keyspace", "create", &keyspace], |it| it.is_some());
            }
            write(&cluster, 0, &mut model, &mut random).await;
            let is_killed = random.below(2) == 0;
            if is_killed {
                cluster.kill(0);
            } else {
                stop(&mut cluster, 0);
            }
            assert_all_commands_succeed(&cluster, 0, &keyspace);
            copy_directory(&data, &intact);

            let part = ["log", "log", "log", "meta", "kv", "kv"][random.below(6)];
            let what = damage(&data.join(part), bad_blocks.as_ref(), &mut random);
            println!("seed {seed}: killed: {is_killed}; {what}");
            let ((is_complete, _), damaged) = (judge(&cluster, 0, Some(&model)), Instant::now());
            // Only the scrub finds a damaged page that no request needs.
            let is_running = starts(&mut cluster, if part == "kv" { "1s" } else { "off" }).await;
            println!("  complete: {is_complete}, running: {is_running}");
            if is_running && part == "kv" {
                until_scrubbed(&cluster, damaged);
            }
            if is_complete {
                assert!(is_running, "the store refuses a directory that `verify` accepts");
            } else if is_running {
                let _ = read(&cluster, 0, &model).await;
                let is_down = |it: &Value| it["severity"] == "down";
                retry("the report", || async {
                    problem(&cluster, "data-damaged").filter(is_down).ok_or_else(String::new)
                })
                .await;
                cluster.kill(0);
            } else {
                let log = cluster.log(0);
                let error = log.lines().next_back().expect("a line");
                assert!(
                    error.contains("lacks the writes of") || error.contains("the only replica of"),
                    "{error}"
                );
            }
            bad_blocks.iter().for_each(BadBlocks::clear);
            if !is_complete {
                fs::remove_dir_all(&data).and_then(|()| fs::rename(&intact, &data)).expect("restores");
                assert!(starts(&mut cluster, "off").await);
            }
            let _ = fs::remove_dir_all(&intact);
            until_repaired(&cluster).await;
            retry("the keys", || read(&cluster, 0, &model)).await;
            cluster.catch_up(0, &keyspace).await;
        }
    }
}
