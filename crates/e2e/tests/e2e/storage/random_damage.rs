//! Random damage to any file of up to three stopped stores heals without a command.
//!
//! `PONTOON_FIRST_SEED` and `PONTOON_SEEDS` select the cases, which run in turn on one cluster.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::time::Instant;

use pontoon_harness::{Cluster, noise, until_repaired};
use serde_json::Value;

const KEYS: usize = 120;

struct Random {
    seed: u64,
    draws: u64,
}

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.draws += 1;
        (BuildHasherDefault::<DefaultHasher>::new().hash_one((self.seed, self.draws)) % bound as u64) as usize
    }
}

/// Returns the files below `dir` that are not empty, in order.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else if path.metadata().expect("a file").len() > 0 {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Damages one file below `dir`, in the part that is in use. Returns a description.
fn damage(dir: &Path, random: &mut Random) -> String {
    let files = files(dir);
    let path = &files[random.below(files.len())];
    let mut bytes = fs::read(path).expect("a file");
    let at = random.below(bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1));
    let kind = ["a flipped bit", "a zeroed block", "garbage", "truncation", "deletion"][random.below(5)];
    match kind {
        "a flipped bit" => bytes[at] ^= 1 << random.below(8),
        "a zeroed block" => bytes[at & !4095..].iter_mut().take(4096).for_each(|byte| *byte = 0),
        "garbage" => bytes[at..].iter_mut().take(512).for_each(|byte| *byte = random.below(256) as u8),
        _ => bytes.truncate(at),
    }
    if kind == "deletion" { fs::remove_file(path) } else { fs::write(path, bytes) }.expect("damaged");
    format!("{kind} at byte {at} of {}", path.display())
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

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::print_stdout, reason = "the output of a failed test names its damage")]
async fn random_damage_to_any_file_heals_without_a_command() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let first = number("PONTOON_FIRST_SEED", 0);
    let mut cluster = Cluster::start(3, &["--scrub-interval=2s"]);
    let (text, mut model) = (noise(1 << 20), BTreeMap::new());
    for seed in first..first + number("PONTOON_SEEDS", 2) {
        let mut random = Random { seed, draws: 0 };
        for _ in 0..if model.is_empty() { KEYS } else { 20 } {
            let key = format!("k/{}", random.below(KEYS));
            let value = text[random.below(1 << 19)..][..[10, 600, 20_000][random.below(3)]].to_owned();
            cluster.put(random.below(3), &key, &value).await;
            model.insert(key, value);
        }
        cluster.equal_hashes().await;

        let (start, count) = (random.below(3), 1 + random.below(3));
        let victims = Vec::from_iter((start..start + count).map(|store| store % 3));
        for (nth, &store) in victims.iter().enumerate() {
            // The third victim keeps a good copy of each key: it saves its state, and only its log is damaged.
            let is_killed = nth < 2 && random.below(2) == 0;
            if is_killed {
                cluster.kill(store);
            } else {
                cluster.signal(store, "TERM");
                assert_eq!(cluster.wait_exit(store), Some(0));
            }
            let part = ["log", "meta", "log", "kv", "kv"][random.below(if nth < 2 { 5 } else { 3 })];
            let what = damage(&cluster.data_dir(store).join(part), &mut random);
            println!("seed {seed}: store {store}, killed: {is_killed}; {what}");
        }
        let damaged = Instant::now();
        for &store in &victims {
            cluster.spawn(store);
        }
        for &store in &victims {
            cluster.wait_ready(store);
        }

        until_scrubbed(&cluster, damaged);
        until_repaired(&cluster).await;
        cluster.equal_hashes().await;
        for store in 0..3 {
            let kvs = cluster.range(store, "k/", true).await.kvs;
            let found = kvs.iter().map(|kv| (&kv.key[..], &kv.value[..]));
            let expected = model.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()));
            assert!(found.eq(expected), "seed {seed}: store {store} differs from the model");
        }
        println!("seed {seed}: healed");
    }
}
