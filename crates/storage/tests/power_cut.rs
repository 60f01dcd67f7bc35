//! Simulates power failures throughout a recorded run. Acknowledged batches must survive, and batches must be
//! atomic.

use crate::common;

use common::*;
use pontoon_raft_core::types::LogIndex;
use pontoon_storage::GroupWrite;
use pontoon_storage::disk::memory::MemoryDisk;

const GROUPS: u64 = 5;

/// Runs a workload on a recording disk. Returns the model after each batch.
fn record(seed: u64, batches: u64, disk: &MemoryDisk) -> Vec<Model> {
    let mut random = Random(seed);
    let mut model = Model::default();
    let mut models = vec![model.clone()];
    let (store, _) = open_memory(disk, small()).unwrap();
    for n in 1..=batches {
        let batch = model.random_batch(&mut random, GROUPS);
        models.push(model.clone());
        let acknowledged = disk.clone();
        let done = Box::new(move |outcome: Result<(), _>| {
            outcome.unwrap();
            acknowledged.mark(n);
        });
        store.submit(of(batch), done);
        if random.between(0, 4) == 0 {
            put(&store, vec![]).unwrap();
            models.push(model.clone());
        }
    }
    assert!(store.stats().checkpoints > 0);
    models
}

/// Checks recovery from a power failure after `at` disk operations. Returns a description of the failure, if any.
fn check_recovery(
    disk: &MemoryDisk,
    models: &[Model],
    at: usize,
    seed: u64,
    acknowledged: &dyn Fn(u64) -> u64,
) -> Option<String> {
    let (cut, mark) = disk.after_power_cut(at, seed);
    let acknowledged = mark.map_or(0, acknowledged);
    let (store, report) = match open_memory(&cut, small()) {
        Ok(opened) => opened,
        Err(e) => return Some(format!("cut {at}: {e}")),
    };
    if report.last_batch < acknowledged {
        return Some(format!("cut {at}: {acknowledged} was acknowledged, {} is there", report.last_batch));
    }
    models[report.last_batch as usize].check(&store);
    // The recovered store must accept writes and reopen.
    put(&store, vec![create(99), append(99, 1, 3, 1, 700)]).unwrap();
    drop(store);
    let (store, again) = open_memory(&cut, small()).unwrap();
    assert_eq!(again.last_batch, report.last_batch + 1);
    assert_eq!(again.doubt, report.doubt, "doubt stays until it is settled");
    assert_eq!(all_entries(&store, 99).len(), 3);
    None
}

/// Simulates `cuts` power failures in one recorded workload, and returns a description of each failed
/// recovery.
fn run(seed: u64, batches: u64, unsynced: Option<&str>, cuts: usize) -> Vec<String> {
    let disk = MemoryDisk::recording();
    if let Some(prefix) = unsynced {
        disk.ignore_syncs_of(prefix);
    }
    let mut random = Random(seed);
    let mut model = Model::default();
    // Repeat the random choices that the function `record` made, to find the store's batch number after each
    // step of the workload.
    let mut numbers = vec![0];
    let mut next = 0;
    for _ in 0..batches {
        model.random_batch(&mut random, GROUPS);
        next += 1;
        numbers.push(next);
        if random.between(0, 4) == 0 {
            next += 1;
        }
    }
    let models = record(seed, batches, &disk);
    let total = disk.recorded();
    (0..cuts)
        .filter_map(|n| {
            let at = if cuts >= total { n } else { random.between(0, total as u64) as usize };
            check_recovery(&disk, &models, at, random.next_u64(), &|step| numbers[step as usize])
        })
        .collect()
}

#[test]
fn acknowledged_batches_survive_and_all_batches_are_atomic() {
    for seed in 0..pontoon_testing::variant(2, 8) {
        let failures = run(seed, 250, None, 250);
        assert!(failures.is_empty(), "seed {seed}: {failures:#?}");
    }
}

#[test]
fn the_test_notices_a_journal_that_is_not_synced() {
    assert!((1..=10).any(|seed| !run(seed, 120, Some("journal"), 100).is_empty()));
}

#[test]
fn the_test_notices_a_cold_tier_that_is_not_synced() {
    let mut failures = (1..=10).flat_map(|seed| run(seed, 250, Some("COLD"), 100));
    assert!(failures.any(|failure| failure.contains("cold tier")));
}

/// Generates batch `n` deterministically from the model, the seed `life` and `n`.
fn batch(model: &mut Model, life: u64, n: u64) -> Vec<GroupWrite> {
    model.random_batch(&mut Random(life.wrapping_mul(1 << 32).wrapping_add(n)), GROUPS + 1)
}

/// Cuts the power repeatedly at arbitrary points. Each of the `lives` runs starts from the disk that the
/// previous run left.
fn repeated_power_failures(seed: u64, lives: u64) -> u64 {
    let mut random = Random(seed);
    let mut disk = MemoryDisk::new();
    let mut models = vec![Model::default()];
    for life in 0..lives {
        disk.record();
        let mut options = if life % 4 == 0 { small_sled() } else { small() };
        options.kept_segments_max = if life % 3 == 0 { 8 } else { 0 };
        let (store, report) =
            open_memory(&disk, options).unwrap_or_else(|e| panic!("seed {seed}, life {life}: {e}"));
        let last = report.last_batch as usize;
        models.truncate(last + 1);
        models[last].check(&store);
        if report.doubt {
            store.settle_doubt().unwrap();
        }
        let mut model = models[last].clone();
        let end = last as u64 + random.between(5, 90);
        for n in last as u64 + 1..=end {
            let batch = batch(&mut model, seed, n);
            models.push(model.clone());
            let mark = disk.clone();
            let done = Box::new(move |outcome: Result<(), _>| {
                outcome.unwrap();
                mark.mark(n);
            });
            store.submit(of(batch), done);
            if n % 8 == 0 || n == end {
                // Wait for the submitted batches to become durable only now and then, so that group commits
                // hold several batches and the background threads get time to run.
                while store.stats().pending_bytes > 0 {
                    assert_eq!(store.failed(), None, "seed {seed}, life {life}");
                    std::thread::yield_now();
                }
            }
        }
        let total = disk.recorded();
        let at = random.between(total as u64 / 2, total as u64) as usize;
        let (cut, acknowledged) = disk.after_power_cut(at, random.next_u64());
        drop(store);
        let check = cut.copy();
        let (store, report) = open_memory(&check, small())
            .unwrap_or_else(|e| panic!("seed {seed}, life {life}, cut {at}: {e}"));
        let acknowledged = acknowledged.unwrap_or(0);
        assert!(report.last_batch >= acknowledged, "seed {seed}, life {life}: {report:?}, {acknowledged}");
        drop(store);
        disk = cut;
    }
    models.len() as u64
}

/// A checkpoint must not free a journal segment until the batch that removed the segment's last live entry is
/// durable, even if there is nothing to copy. If a crash lost that batch, the entry would be needed again,
/// but would be neither in the journal nor in sled. `crash.rs` hits this case only about once in 400 kills.
#[test]
fn a_segment_is_kept_until_the_batch_that_dropped_its_last_entry_is_durable() {
    let disk = MemoryDisk::recording();
    let mut options = small();
    options.live_segments_max = 2;
    options.kept_segments_max = 0;
    let (store, _) = open_memory(&disk, options.clone()).unwrap();
    // `filler(n)` appends an entry that is large enough to need a new journal segment, and compacts the
    // previous filler entry.
    let filler = |n: u64| GroupWrite { compact: (n > 1).then(|| meta(n - 1, 1)), ..append(1, n, 1, 1, 9000) };
    put(&store, vec![create(1), create(6), append(6, 1, 1, 1, 10), filler(1)]).unwrap();
    put(&store, vec![append(6, 2, 1, 1, 10), filler(2)]).unwrap();
    put(&store, vec![filler(3)]).unwrap();
    until_stats(&store, |stats| stats.checkpoints >= 1 && stats.spare_segments >= 1);
    // The only live data in the second segment is entry 2 of group 6, whose checkpointed metadata is up to
    // date. The batch that removes this entry starts the fourth segment, which triggers a checkpoint of the
    // second. Make that batch's sync hang.
    disk.hang_syncs_of(Some("journal"));
    let drops = GroupWrite { truncate_from: Some(LogIndex(2)), ..write(6) };
    store.submit(of(vec![drops, filler(4)]), Box::new(|_| ()));
    let began = std::time::Instant::now();
    while store.stats().checkpoints < 2 && began.elapsed().as_millis() < 500 {
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
    for seed in 0..20 {
        let (cut, _) = disk.after_power_cut(disk.recorded(), seed);
        let (store, report) =
            open_memory(&cut, options.clone()).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        let last = if report.last_batch == 3 { 2 } else { 1 };
        assert_eq!(all_entries(&store, 6).len(), last, "seed {seed}: {report:?}");
    }
    disk.hang_syncs_of(None);
    // The checkpoint completes as soon as the write batch whose sync was blocked is durable.
    until_stats(&store, |stats| stats.checkpoints >= 2);
}

#[test]
fn survives_repeated_power_failures() {
    let lives = std::env::var("PONTOON_POWER_LIVES").map_or(12, |n| n.parse().unwrap());
    for seed in 0..6 {
        assert!(repeated_power_failures(seed, lives) > 100);
    }
}
