//! Simulates power failures with the real sled. A layer over a real directory drops arbitrary unsynced data.

use crate::common;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

use common::power::PowerDisk;
use common::*;
use pontoon_storage::{LogStore, OpenError, Options};
use tempfile::TempDir;

const GROUPS: u64 = 5;
const POLL: Duration = Duration::from_micros(100);

/// The directory left by a simulated power failure.
struct Cut {
    dir: TempDir,
    acknowledged: u64,
}

/// Writes `batches` batches and simulates up to `cuts` power failures along the way, each into a copy of the
/// directory. Once the store is open, syncs of files with the prefix `left_out` have no effect.
fn record(
    seed: u64,
    batches: u64,
    cuts: u64,
    left_out: Option<&str>,
    options: &Options,
) -> (Vec<Model>, Vec<Cut>) {
    let dir = memory_dir();
    let disk = PowerDisk::new(dir.path());
    let (store, _) = LogStore::open_on(Arc::new(disk.clone()), options.clone()).unwrap();
    if let Some(prefix) = left_out {
        disk.ignore_syncs_of(prefix);
    }
    let acknowledged = Arc::new(AtomicU64::new(0));
    // The sender is also dropped by a panic, which would otherwise wait for the other thread for ever.
    let (running, over) = mpsc::channel::<()>();
    let mut random = Random(seed);
    let mut model = Model::default();
    let mut models = vec![model.clone()];
    let found = std::thread::scope(|scope| {
        let (acknowledged, disk) = (&acknowledged, &disk);
        let cutter = scope.spawn(move || {
            let mut random = Random(!seed);
            let mut found = Vec::new();
            let mut next = disk.syncs();
            while over.try_recv() == Err(TryRecvError::Empty) && (found.len() as u64) < cuts {
                // Space the simulated power failures by sync count instead of time, so that a loaded machine
                // gets just as many.
                if disk.syncs() < next {
                    std::thread::sleep(POLL);
                    continue;
                }
                let dir = memory_dir();
                let seed = random.next_u64();
                let acknowledged = disk.cut(dir.path(), seed, || acknowledged.load(Ordering::SeqCst));
                found.push(Cut { dir, acknowledged });
                next = disk.syncs() + random.between(1, batches / cuts.max(1));
            }
            found
        });
        for n in 1..=batches {
            let batch = model.random_batch(&mut random, GROUPS);
            models.push(model.clone());
            let acknowledged = Arc::clone(acknowledged);
            let done = move |outcome: Result<(), _>| {
                outcome.unwrap();
                acknowledged.store(n, Ordering::SeqCst);
            };
            store.submit(of(batch), Box::new(done));
            let began = Instant::now();
            while acknowledged_is_behind(&store) {
                assert_eq!(store.failed(), None, "seed {seed}");
                assert!(began.elapsed() < Duration::from_secs(60));
                std::thread::sleep(POLL);
            }
        }
        store.clone().close();
        drop(running);
        cutter.join().unwrap()
    });
    assert!(store.stats().checkpoints > 0, "no checkpoint was reached");
    (models, found)
}

/// Backpressure for the test's writer: allows only a few batches in flight.
fn acknowledged_is_behind(store: &LogStore) -> bool {
    store.stats().pending_bytes > 20_000
}

/// Checks recovery from `cut`. Returns a description of the failure, if any.
fn check_recovery(cut: &Cut, models: &[Model], options: &Options) -> Option<String> {
    let told = |e: OpenError| format!("{} acknowledged, refused: {e}", cut.acknowledged);
    let (store, report) = match LogStore::open(cut.dir.path(), options.clone()) {
        Ok(opened) => opened,
        Err(e) => return Some(told(e)),
    };
    if report.last_batch < cut.acknowledged {
        return Some(format!("{} acknowledged, {} there", cut.acknowledged, report.last_batch));
    }
    models[report.last_batch as usize].check(&store);
    put(&store, vec![create(99), append(99, 1, 3, 1, 700)]).unwrap();
    drop(store);
    let (store, again) = LogStore::open(cut.dir.path(), options.clone()).unwrap();
    assert_eq!(again.last_batch, report.last_batch + 1);
    assert_eq!(all_entries(&store, 99).len(), 3);
    None
}

fn run(seeds: std::ops::Range<u64>, left_out: Option<&str>, options: &Options) -> (u64, Vec<String>) {
    let (mut cuts, mut failures) = (0, Vec::new());
    for seed in seeds {
        let (models, found) = record(seed, 250, 12, left_out, options);
        for cut in &found {
            cuts += 1;
            failures.extend(check_recovery(cut, &models, options).map(|what| format!("seed {seed}: {what}")));
        }
    }
    (cuts, failures)
}

fn seeds() -> u64 {
    std::env::var("PONTOON_POWER_SEEDS").map_or(3, |n| n.parse().unwrap())
}

#[test]
fn nothing_acknowledged_is_lost_with_sled_underneath() {
    // The second set of options rewrites the sled database after each checkpoint. Both runs mostly wait for the disk.
    let rewriting = std::thread::spawn(|| run(100..101 + seeds() / 2, None, &small()));
    let (cuts, failures) = run(0..seeds(), None, &small_sled());
    assert!(failures.is_empty(), "{} of {cuts}: {failures:#?}", failures.len());
    let (more, failures) = rewriting.join().unwrap();
    assert!(failures.is_empty(), "{} of {more}: {failures:#?}", failures.len());
    eprintln!("{} power cuts", cuts + more);
    assert!(cuts + more > 20, "{cuts} and {more} cuts");
}

#[test]
fn the_same_test_fails_without_the_sync_of_sleds_file() {
    let (cuts, failures) = run(0..2, Some("cold"), &small_sled());
    let ours = failures.iter().filter(|f| f.contains("cold tier")).count();
    assert!(ours > 0, "{cuts} cuts: {failures:#?}");
}

#[test]
fn the_same_test_fails_without_the_sync_of_the_journal() {
    let (cuts, failures) = run(0..2, Some("journal"), &small_sled());
    assert!(!failures.is_empty(), "{cuts} cuts");
}
