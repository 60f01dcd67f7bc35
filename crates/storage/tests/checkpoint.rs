//! Tests of checkpoints: moving data from the journal to the cold tier (sled), and reclaiming space.

use crate::common;

use std::path::Path;

use common::*;
use pontoon_raft_core::types::*;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{GroupWrite, LogStore, Options};

fn disk_bytes(dir: &Path) -> u64 {
    std::fs::read_dir(dir)
        .unwrap()
        .map(|f| {
            let f = f.unwrap();
            if f.file_type().unwrap().is_dir() { disk_bytes(&f.path()) } else { f.metadata().unwrap().len() }
        })
        .sum()
}

fn compact_to(store: &LogStore, group: u64, index: u64) {
    put(store, vec![GroupWrite { compact: Some(meta(index, 1)), ..write(group) }]).unwrap();
}

#[test]
fn idle_groups_do_not_hold_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = LogStore::open(dir.path(), small()).unwrap();
    let idle: Vec<_> = (100..160).flat_map(|g| [create(g), append(g, 1, 3, 1, 50)]).collect();
    put(&store, idle).unwrap();
    put(&store, vec![create(1)]).unwrap();
    for n in 0..60 {
        put(&store, vec![append(1, n * 8 + 1, 8, 1, 250)]).unwrap();
        compact_to(&store, 1, n * 8 + 8);
    }
    until_stats(&store, |stats| {
        stats.live_segments <= 4 && stats.checkpoints >= 5 && stats.checkpoint_entries >= 180
    });
    let stats = store.stats();
    assert!(stats.checkpoint_entries < 300, "{stats:?}");
    for g in 100..160 {
        assert_eq!(all_entries(&store, g), (1..4).map(|i| entry(g, i, 1, 50)).collect::<Vec<_>>());
    }
    assert!(store.stats().disk_reads > 0);
    drop(store);
    let (store, report) = LogStore::open(dir.path(), small()).unwrap();
    assert_eq!(report.groups, 61);
    for g in 100..160 {
        assert_eq!(all_entries(&store, g).len(), 3);
        // An idle group becomes active again, and its log continues in the journal.
        put(&store, vec![append(g, 4, 1, 2, 50)]).unwrap();
        assert_eq!(all_entries(&store, g).len(), 4);
    }
}

/// With this many keys in sled, recovery reopens the database after scanning it, to release the memory that
/// the scan used.
#[test]
fn thousands_of_idle_groups_come_back_from_the_cold_tier_and_take_little_memory() {
    const GROUPS: u64 = 6000;
    let dir = tempfile::tempdir().unwrap();
    let mut options = small();
    (options.segment_bytes, options.checkpoint_bytes_per_second) = (256 << 10, 1 << 30);
    let (store, _) = LogStore::open(dir.path(), options.clone()).unwrap();
    for first in (2..GROUPS + 2).step_by(100) {
        put(&store, (first..first + 100).flat_map(|g| [create(g), append(g, 1, 1, 1, 20)]).collect())
            .unwrap();
    }
    put(&store, vec![create(1)]).unwrap();
    let mut last = 0;
    let mut move_to_cold = |store: &LogStore, entries| {
        until("the entries are in sled", || {
            put(store, vec![append(1, last + 1, 1, 1, 30_000)]).unwrap();
            last += 1;
            compact_to(store, 1, last);
            store.stats().checkpoint_entries >= entries
        });
    };
    move_to_cold(&store, GROUPS);
    drop(store);
    let (store, _) = LogStore::open(dir.path(), options.clone()).unwrap();
    assert!(store.index_bytes() / GROUPS < 350, "{} bytes", store.index_bytes());
    put(&store, vec![append(2, 2, 1, 1, 20)]).unwrap();
    move_to_cold(&store, 1);
    drop(store);
    let (store, report) = LogStore::open(dir.path(), options).unwrap();
    assert_eq!(report.groups as u64, GROUPS + 1);
    assert_eq!(all_entries(&store, 2), [entry(2, 1, 1, 20), entry(2, 2, 1, 20)]);
    for group in 3..GROUPS + 2 {
        assert_eq!(all_entries(&store, group), [entry(group, 1, 1, 20)]);
    }
}

/// Entries appended per iteration of `ten_times_append_and_compact_stays_bounded_on_disk`.
fn entries_per_round() -> u64 {
    std::env::var("PONTOON_SPACE_ENTRIES").map_or(20_000, |n| n.parse().unwrap())
}

/// After a long log that was moved to sled is compacted, the store must be able to reopen after any
/// checkpoint. If a checkpoint deleted the entries while the group's metadata in sled still listed them,
/// recovery would reject the log's length as impossible.
#[test]
fn a_long_log_that_was_compacted_opens_again_at_any_time() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = Options::default();
    options.segment_bytes = 64 << 10;
    options.live_segments_max = 2;
    options.kept_segments_max = 0;
    options.checkpoint_bytes_per_second = 1 << 30;
    let (mut store, _) = LogStore::open(dir.path(), options.clone()).unwrap();
    put(&store, vec![create(1), create(2)]).unwrap();
    let (mut first, mut entries) = (1, 0);
    let mut fill = |store: &LogStore, rounds: u64| {
        for _ in 0..rounds {
            put(store, vec![append(1, first, 200, 1, 60)]).unwrap();
            first += 200;
            until_stats(store, |stats| stats.live_segments <= 3);
        }
        first - 1
    };
    for rounds_after in [1, 3, 4, 5, 7] {
        let last = fill(&store, 100);
        entries = entries.max(store.stats().checkpoint_entries);
        compact_to(&store, 1, last - 10);
        fill(&store, rounds_after);
        store.close();
        store = LogStore::open(dir.path(), options.clone()).expect("it was closed in order").0;
        let kept = all_entries(&store, 1).len() as u64;
        assert_eq!(kept, 10 + 200 * rounds_after, "after {rounds_after} rounds");
        // Compact the entire log, so that the next iteration starts without old entries.
        let last = fill(&store, 0);
        compact_to(&store, 1, last);
    }
    assert!(entries > 10_000, "most of it went through sled: {entries}");
}

/// Options with small segments, of which up to `kept_segments_max` may be retained for an unavailable follower.
fn keeping(kept_segments_max: usize) -> Options {
    let mut options = Options::default();
    options.segment_bytes = 64 << 10;
    options.live_segments_max = 3;
    options.kept_segments_max = kept_segments_max;
    options.space_reserve_bytes = 0;
    options.checkpoint_bytes_per_second = 1 << 30;
    options
}

/// A leader retains its log for an unavailable follower and keeps writing. The backlog stays in the journal,
/// up to a limit, and is freed when the log is compacted. Entries of idle groups do not pin a segment.
#[test]
fn a_backlog_is_kept_in_the_journal_and_idle_groups_are_moved() {
    let dir = tempfile::tempdir().unwrap();
    let options = keeping(20);
    let (store, _) = LogStore::open(dir.path(), options.clone()).unwrap();
    let settles = |store: &LogStore, most| until_stats(store, |stats| stats.live_segments <= most);
    // Fill most of a segment with entries of idle groups.
    put(&store, (1..=15).map(create).collect()).unwrap();
    (2..=15).for_each(|group| put(&store, vec![append(group, 1, 3, 1, 1000)]).unwrap());
    let mut last = 0;
    let mut write = |store: &LogStore, rounds: u64| {
        for _ in 0..rounds {
            put(store, vec![append(1, last + 1, 8, 1, 1000)]).unwrap();
            last += 8;
        }
        last
    };
    // Write about ten more journal segments of uncompacted entries.
    write(&store, 80);
    settles(&store, 12);
    let stats = store.stats();
    assert!(stats.live_segments >= 9, "it is kept: {stats:?}");
    assert!((42..100).contains(&stats.checkpoint_entries), "the idle groups' entries are moved: {stats:?}");
    assert_eq!(store.expiring(1).iter().map(|(group, _)| group.0).collect::<Vec<_>>(), [1]);
    // Write more uncompacted entries than the journal may retain (`kept_segments_max`).
    let last = write(&store, 160);
    settles(&store, 22);
    assert!(store.stats().checkpoint_entries > 300, "{:?}", store.stats());
    assert_eq!(all_entries(&store, 1).len() as u64, last);
    // Compact the log, as a leader does once its lagging follower has caught up.
    compact_to(&store, 1, last);
    write(&store, 16);
    settles(&store, 4);
    store.close();
    let (store, report) = LogStore::open(dir.path(), options).unwrap();
    assert_eq!((all_entries(&store, 1).len(), all_entries(&store, 9).len()), (128, 3), "{report:?}");
}

/// A lagging follower catches up group by group, so the live data in each journal segment shrinks gradually.
/// Checkpoints must not copy a segment's last quarter of live data to sled, because it is about to be
/// compacted. For a 1 GiB backlog, that copying would cause as much disk I/O as all other work together.
#[test]
fn a_shrinking_backlog_is_not_checkpointed() {
    const GROUPS: u64 = 16;
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = LogStore::open(dir.path(), keeping(60)).unwrap();
    put(&store, (1..=GROUPS + 1).map(create).collect()).unwrap();
    // Fill twenty journal segments, each with entries of every group.
    for n in 0..80 {
        put(&store, (1..=GROUPS).map(|group| append(group, n + 1, 1, 1, 1000)).collect()).unwrap();
    }
    let mut last = 0;
    let mut goes_on = |segments: u64| {
        for _ in 0..segments * 8 {
            put(&store, vec![append(GROUPS + 1, last + 1, 8, 1, 1000)]).unwrap();
            last += 8;
            compact_to(&store, GROUPS + 1, last);
        }
    };
    (1..=13).for_each(|group| compact_to(&store, group, 79));
    goes_on(2);
    std::thread::sleep(std::time::Duration::from_millis(300));
    let stats = store.stats();
    assert!(stats.live_segments > 20 && stats.checkpoint_entries < 20, "nothing is moved: {stats:?}");
    (14..=GROUPS).for_each(|group| compact_to(&store, group, 79));
    goes_on(2);
    until_stats(&store, |stats| stats.live_segments <= 4);
    assert!(store.stats().checkpoint_entries < 40, "{:?}", store.stats());
}

/// Nothing is compacted, and the write rate exceeds the checkpoint rate limit. Backpressure must keep the
/// journal bounded for as long as the load lasts.
#[test]
fn writes_above_the_checkpoint_rate_are_throttled_and_the_journal_stays_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = Options::default();
    options.segment_bytes = 256 << 10;
    options.live_segments_max = 2;
    options.kept_segments_max = 0;
    options.checkpoint_bytes_per_second = 8 << 20;
    let bound = options.live_segments_max as u64 + 2;
    let (store, _) = LogStore::open(dir.path(), options).unwrap();
    put(&store, vec![create(1)]).unwrap();
    let (mut most, mut beyond) = (0, 0);
    // Write 24 MiB, which is 96 journal segments.
    for n in 0..384 {
        put(&store, vec![append(1, n * 64 + 1, 64, 1, 1024)]).unwrap();
        let live = store.stats().live_segments;
        most = most.max(live);
        beyond += u64::from(live > bound);
    }
    assert!(
        most >= bound,
        "it was not written to fast enough to show anything: at most {most} live segments"
    );
    // Allow the journal to overshoot its size limit somewhat: a slow disk can delay a checkpoint, and
    // backpressure rises only gradually.
    assert!(most <= 3 * bound, "at most {most} live segments, {beyond} times beyond {bound}");
    assert_eq!(all_entries(&store, 1).len(), 64 * 384);
}

/// `PONTOON_SPACE_ENTRIES=100000 cargo test --release` runs this with a million entries in total.
#[test]
fn ten_times_append_and_compact_stays_bounded_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = Options::default();
    // A small journal, so that nearly all entries pass through sled before they are compacted.
    options.segment_bytes = 256 << 10;
    options.live_segments_max = 2;
    options.kept_segments_max = 0;
    options.checkpoint_bytes_per_second = 1 << 30;
    options.cold_slack_bytes = 24 << 20;
    let (store, _) = LogStore::open(dir.path(), options).unwrap();
    put(&store, vec![create(1), create(2), append(2, 1, 3, 1, 100)]).unwrap();
    let mut sizes = Vec::new();
    let (mut first, per_round) = (1, entries_per_round());
    // Wait for checkpoints, however slow the disk is: entries that are compacted too early never reach sled.
    let wait_for_checkpoints = || until_stats(&store, |stats| stats.live_segments <= 4);
    for _ in 0..10 {
        for _ in 0..per_round / 200 {
            put(&store, vec![append(1, first, 200, 1, 60)]).unwrap();
            first += 200;
            wait_for_checkpoints();
        }
        // Compact all but a few entries, as a leader does for a slightly lagging follower.
        compact_to(&store, 1, first - 1 - 10);
        sizes.push(disk_bytes(dir.path()) >> 20);
    }
    // Later checkpoints delete the compacted entries and rewrite the sled database. Its file must then be no
    // larger than a fixed multiple of its live data, plus the tolerated waste (`cold_slack_bytes`).
    let given_back = |stats: &pontoon_storage::Stats| {
        stats.cold_rewrites > 0
            && stats.cold_live_bytes <= 4 << 20
            && stats.cold_disk_bytes <= 8 * stats.cold_live_bytes + (24 << 20)
    };
    let began = std::time::Instant::now();
    while !given_back(&store.stats()) {
        assert!(began.elapsed() < std::time::Duration::from_secs(60), "{:?}", store.stats());
        put(&store, vec![append(1, first, 200, 1, 60)]).unwrap();
        first += 200;
        compact_to(&store, 1, first - 1 - 10);
        wait_for_checkpoints();
    }
    sizes.push(disk_bytes(dir.path()) >> 20);
    let stats = store.stats();
    eprintln!(
        "MiB on disk after each round of {per_round}: {sizes:?}; {} rewrites, {} entries went through sled",
        stats.cold_rewrites, stats.checkpoint_entries
    );
    // Most entries passed through sled, and have been deleted from it.
    assert!(stats.checkpoint_entries > 5 * per_round, "{stats:?}");
    // Disk usage at the end is about that at the midpoint, plus at most two sled segments.
    assert!(sizes[9] <= sizes[4] * 3 / 2 + 16 && sizes[10] <= sizes[4] + 16, "{sizes:?}");
    assert_eq!(all_entries(&store, 1).len(), 10);
    assert_eq!(all_entries(&store, 2).len(), 3);
    store.close();
    let (store, report) = LogStore::open(dir.path(), Options::default()).unwrap();
    assert_eq!((report.groups, report.entries), (2, 13));
    assert_eq!(all_entries(&store, 1).len(), 10);
    // Exactly one sled database remains, and it is a rewritten one, not the original.
    let generations =
        std::fs::read_dir(dir.path()).unwrap().map(|f| f.unwrap().file_name().into_string().unwrap());
    let generations: Vec<_> = generations.filter(|name| name.starts_with("cold")).collect();
    assert!(generations.len() == 1 && generations[0] != "cold", "{generations:?}");
}

#[test]
fn a_rewrite_keeps_everything_and_readers_do_not_notice() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, small()).unwrap();
    put(&store, vec![create(1), create(2), append(2, 1, 40, 1, 60)]).unwrap();
    store.put_note("kept", b"value").unwrap();
    put(&store, vec![create(3), GroupWrite { destroy: true, ..write(3) }]).unwrap();
    let expected: Vec<_> = (1..=40).map(|i| entry(2, i, 1, 60)).collect();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let began = std::time::Instant::now();
            let mut n = 0;
            // The checkpoint thread decides when to rewrite the sled database, so keep writing until it has
            // done so several times.
            while n < 300 || store.stats().cold_rewrites <= 3 {
                assert!(began.elapsed() < std::time::Duration::from_secs(60), "{:?}", store.stats());
                put(&store, vec![append(1, n * 8 + 1, 8, 1, 500)]).unwrap();
                if n % 20 == 19 {
                    compact_to(&store, 1, n * 8);
                }
                n += 1;
            }
        });
        while !writer.is_finished() {
            assert_eq!(all_entries(&store, 2), expected);
        }
    });
    assert!(store.stats().cold_rewrites > 3, "{:?}", store.stats());
    drop(store);
    let (store, _) = open_memory(&disk, small()).unwrap();
    assert_eq!(all_entries(&store, 2), expected);
    assert_eq!(store.note("kept").as_deref(), Some(&b"value"[..]));
    assert!(store.is_tombstoned(GroupId(3)));
    // The reopened store may be in the midst of another rewrite.
    let began = std::time::Instant::now();
    loop {
        let names = pontoon_storage::disk::Disk::list(&disk).unwrap();
        if names.iter().filter(|name| name.starts_with("COLD")).count() == 1 {
            break;
        }
        assert!(began.elapsed() < std::time::Duration::from_secs(60), "{names:?}");
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

#[test]
fn the_index_is_small_for_busy_and_for_idle_groups() {
    let disk = MemoryDisk::new();
    let mut options = small();
    options.segment_bytes = 1 << 20;
    let (store, _) = open_memory(&disk, options.clone()).unwrap();
    put(&store, vec![create(1)]).unwrap();
    let empty = store.index_bytes();
    let per_entry = |store: &LogStore, live: u64| {
        let bytes = (store.index_bytes() - empty) as f64 / live as f64;
        assert!(bytes <= 24.0, "{bytes} bytes for each of {live} entries");
    };
    // Check the index's memory per entry at every log length, because a table that doubles wastes the most
    // just past a power of two.
    for n in 0..700 {
        put(&store, vec![append(1, n * 100 + 1, 100, 1, 0)]).unwrap();
        if n >= 2 {
            per_entry(&store, (n + 1) * 100);
        }
    }
    for left in [50_000, 20_000, 3_000, 1_000] {
        compact_to(&store, 1, 70_000 - left);
        per_entry(&store, left);
    }
    drop(store);

    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, options.clone()).unwrap();
    const IDLE: u64 = 5_000;
    for g in 0..IDLE {
        // Include groups that were busy before they became idle.
        let count = if g % 10 == 0 { 60 } else { 3 };
        let keep = GroupWrite { compact: (count > 3).then(|| meta(count - 3, 1)), ..write(g + 10) };
        put(&store, vec![create(g + 10), append(g + 10, 1, count, 1, 20), keep]).unwrap();
    }
    put(&store, vec![create(1)]).unwrap();
    let began = std::time::Instant::now();
    let mut next = 1;
    while store.stats().checkpoint_entries < IDLE * 3 {
        assert!(began.elapsed() < std::time::Duration::from_secs(60), "{:?}", store.stats());
        put(&store, vec![append(1, next, 50, 1, 1000)]).unwrap();
        compact_to(&store, 1, next + 49);
        next += 50;
    }
    let idle = |store: &LogStore| store.index_bytes() / IDLE;
    assert!(idle(&store) <= 500, "{} bytes for each idle group", idle(&store));
    drop(store);
    let (store, _) = open_memory(&disk, options).unwrap();
    assert!(idle(&store) <= 500, "{} bytes for each idle group after reopening", idle(&store));
}

#[test]
fn a_backlog_that_is_never_compacted_moves_to_the_cold_tier_and_is_read_from_there() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, small()).unwrap();
    put(&store, vec![create(1)]).unwrap();
    for n in 0..300 {
        put(&store, vec![append(1, n + 1, 1, 1, 700)]).unwrap();
    }
    let expected: Vec<_> = (1..=300).map(|i| entry(1, i, 1, 700)).collect();
    assert_eq!(all_entries(&store, 1), expected);
    until_stats(&store, |stats| stats.checkpoint_entries > 100);
    // Truncate the log deep into the entries that were moved to sled, then append different ones.
    let cut = GroupWrite { truncate_from: Some(LogIndex(50)), ..append(1, 50, 5, 2, 700) };
    put(&store, vec![cut]).unwrap();
    for n in 55..300 {
        put(&store, vec![append(1, n, 1, 2, 700)]).unwrap();
    }
    let expected: Vec<_> = (1..300).map(|i| entry(1, i, if i < 50 { 1 } else { 2 }, 700)).collect();
    assert_eq!(all_entries(&store, 1), expected);
    drop(store);
    let (store, _) = open_memory(&disk, small()).unwrap();
    assert_eq!(all_entries(&store, 1), expected);
}

#[test]
fn readers_keep_reading_while_segments_are_recycled() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, small()).unwrap();
    put(&store, vec![create(1), create(2)]).unwrap();
    put(&store, vec![append(2, 1, 40, 1, 60)]).unwrap();
    let expected: Vec<_> = (1..=40).map(|i| entry(2, i, 1, 60)).collect();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for n in 0..400 {
                put(&store, vec![append(1, n * 4 + 1, 4, 1, 500)]).unwrap();
                compact_to(&store, 1, n * 4 + 4);
            }
        });
        while !writer.is_finished() {
            assert_eq!(all_entries(&store, 2), expected);
        }
    });
    assert!(store.stats().checkpoints > 10);
}
