//! Compares the database with a model, and tests its guarantees about space, memory and crashes.

mod drafts;
mod erasure;
mod faults;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::mpsc;
use std::{fs, thread};

use pontoon_testing::Random;

use super::*;
use crate::page::Link;
use crate::simulated_disk;

const SMALL: Options = Options {
    cache_bytes: 64 << 10,
    write_buffer_bytes: 0,
    open_files_max: 4,
    layout: |_, _, range| vec![range.clone()],
};

type Model = BTreeMap<(Table, Vec<u8>), Vec<u8>>;

/// Returns one of 20,000 keys at random. Some are longer than a page, and many share a long prefix, which
/// makes the B+trees deep.
fn random_key(random: &mut Random) -> Vec<u8> {
    let n = random.below(20_000_u64);
    let mut key = vec![(n % 4) as u8 * 85; if n % 4 == 1 { 700 } else { 1 }];
    key.extend_from_slice(&(n as u16).to_be_bytes());
    key.resize(key.len() + if n.is_multiple_of(997) { 20_000 } else { 0 }, 0xff);
    key
}

fn history_key(slot: u8, n: u64) -> Vec<u8> {
    [&[slot][..], &n.to_be_bytes()].concat()
}

fn reclaim(db: &Database) {
    let (done, result) = mpsc::channel();
    db.reclaim(move |result| done.send(result).unwrap());
    result.recv().unwrap().unwrap();
}

fn contents(snapshot: &Snapshot) -> Model {
    let records = |table| snapshot.prefix(table, []).map(move |record| (table, record.unwrap()));
    Table::ALL
        .into_iter()
        .flat_map(records)
        .map(|(t, (key, value))| ((t, key.to_vec()), value.to_vec()))
        .collect()
}

fn files(dir: &Path) -> Vec<u64> {
    let entries = fs::read_dir(dir.join(segments::DIRECTORY)).unwrap();
    entries.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len())).collect()
}

/// Checks that the manifest's live-byte counts cover exactly the pages that are reachable from the tables'
/// roots.
fn audit(dir: &Path) {
    fn walk(segments: &Segments, child: &Child, live: &mut BTreeMap<u64, u64>) {
        let Link::Stored(address) = child.link else { panic!("a dirty page in a manifest") };
        *live.entry(address.segment).or_default() += u64::from(address.len);
        let page = segments.read(address).unwrap();
        let totals = page.totals();
        assert_eq!((child.totals.records, child.totals.bytes), (totals.records, totals.bytes));
        assert_eq!(child.totals.stored, totals.stored + u64::from(address.len));
        page.children.iter().for_each(|child| walk(segments, child, live));
    }
    let (manifest, mut live) = (Manifest::read(dir).unwrap(), BTreeMap::new());
    let segments = Segments::new(dir, 0, 4, 0);
    manifest.roots.iter().for_each(|root| walk(&segments, root, &mut live));
    assert_eq!(live, manifest.segments.iter().map(|(segment, usage)| (*segment, usage.live)).collect());
}

fn random_batch(random: &mut Random, model: &mut Model, appended: &mut u64) -> Batch {
    let mut batch = Batch::default();
    let removal_percent = [2, 10, 60][random.below(3) as usize];
    for _ in 0..random.below(200) {
        let table = [Table::Current, Table::History, Table::Meta][random.below(3) as usize];
        let slot = random.below(5) as u8;
        let key = |random: &mut Random| match table {
            Table::History => history_key(slot, random.below(*appended + 1)),
            _ => random_key(random),
        };
        if random.below(1500) == 0 {
            let (first, last) = (key(random), key(random));
            batch.remove_range(table, &first, &last);
            model.retain(|(of, key), _| *of != table || *key < first || *key > last);
        } else if random.below(100) < removal_percent {
            let key = key(random);
            let key = model.range((table, key.clone())..).next().map_or(key, |((_, key), _)| key.clone());
            batch.remove(table, &key);
            model.remove(&(table, key));
        } else {
            let key = if table == Table::History { history_key(slot, *appended) } else { key(random) };
            *appended += 1;
            let len = if random.below(100) == 0 { 40_000 } else { [0, 9, 9, 300][random.below(4) as usize] };
            let value = if random.below(2) == 0 { random.bytes(len) } else { vec![slot; len] };
            if value.len().is_multiple_of(2) {
                batch.insert(table, &key, &value);
            } else {
                assert_eq!(batch.insert_parts(table, &key, value.split_at(value.len() / 3).into()), value);
            }
            model.insert((table, key), value);
        }
    }
    batch
}

fn compare_reads(random: &mut Random, snapshot: &Snapshot, model: &Model) {
    let table = Table::Current;
    let (a, b) = (random_key(random), random_key(random));
    assert_eq!(snapshot.get(table, &a).unwrap().as_deref(), model.get(&(table, a.clone())).map(|v| &v[..]));
    let mut bound = |key: &Vec<u8>| match random.below(5) {
        0 => Bound::Unbounded,
        1 | 2 => Bound::Included(key.clone()),
        _ => Bound::Excluded(key.clone()),
    };
    let range = (bound(&a), bound(&b));
    let keys = || model.keys().filter(|(of, _)| *of == table).map(|(_, key)| key);
    let expected: Vec<_> = keys().filter(|key| std::ops::RangeBounds::contains(&range, *key)).collect();
    let found: Vec<_> = snapshot.range(table, range.clone()).map(|record| record.unwrap().0).collect();
    assert!(found.iter().eq(expected.iter().copied()));
    assert_eq!(snapshot.totals(table, range).unwrap().records, expected.len() as u64);
    let skip = random.below(500);
    let nth = keys().filter(|key| **key >= a).nth(skip as usize);
    assert_eq!(snapshot.nth_key(table, &a, skip).unwrap().as_deref(), nth.map(|key| &key[..]));
}

/// The seeds of the model tests. `PONTOON_DB_SEEDS=500` runs more.
fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("PONTOON_DB_SEEDS")
        .map_or_else(|_| pontoon_testing::variant(1, 3), |seeds| seeds.parse().unwrap())
}

#[test]
fn random_changes_match_a_model_through_checkpoints_cleaning_and_restarts() {
    for seed in seeds() {
        eprintln!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let (mut random, mut model, mut appended) = (Random(seed), Model::new(), 0);
        let mut db = Database::create(dir.path(), SMALL).unwrap();
        let mut held = (db.snapshot(), model.clone());
        for round in 0..400 {
            let commit = db.commit(&random_batch(&mut random, &mut model, &mut appended)).unwrap();
            match random.below(40) {
                // Checkpoints and cleaning that are started here run concurrently with the next commits.
                0..4 => db.when_durable(commit, |_| ()),
                4 => db.reclaim(|_| ()),
                5 => db.persist().unwrap(),
                6..10 => compare_reads(&mut random, &db.snapshot(), &model),
                _ => {}
            }
            if round % 100 == 99 {
                assert!(contents(&held.0) == held.1, "an old snapshot has changed");
                drop((held, db));
                audit(dir.path());
                db = Database::open(dir.path(), SMALL).unwrap();
                held = (db.snapshot(), model.clone());
            }
        }
        assert!(contents(&held.0) == model);
    }
}

#[test]
fn a_snapshot_has_all_of_a_batch_or_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path(), SMALL).unwrap();
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for n in 0..200u64 {
                let mut batch = Batch::default();
                (0..300u64).for_each(|key| batch.insert(Table::Current, key.to_be_bytes(), n.to_be_bytes()));
                db.when_durable(db.commit(&batch).unwrap(), |_| ());
            }
        });
        while !writer.is_finished() {
            let snapshot = db.snapshot();
            let value = |key: u64| snapshot.get(Table::Current, key.to_be_bytes()).unwrap();
            assert_eq!(value(0), value(299));
        }
    });
}

/// Disk and memory use stay bounded although every twentieth record is kept, so that no segment file ever
/// becomes empty without cleaning.
#[test]
fn files_and_memory_stay_bounded_when_most_records_expire() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path(), Options { write_buffer_bytes: 4 << 20, ..SMALL }).unwrap();
    let value = Random(1).bytes(50_000);
    let (mut on_disk, mut in_memory) = (0, 0);
    for n in 0..6_000 {
        let mut batch = Batch::default();
        batch.insert(Table::History, history_key(1, n), &value);
        if n >= 200 && n % 20 != 0 {
            batch.remove(Table::History, history_key(1, n - 200));
        }
        db.commit(&batch).unwrap();
        (on_disk, in_memory) = (on_disk.max(db.disk_usage().physical_bytes), in_memory.max(db.dirty_bytes()));
    }
    assert!(on_disk < 180 << 20, "{on_disk} bytes on disk, of 300 MB written and 25 MB retained");
    assert!(in_memory < 20 << 20, "{in_memory} bytes of dirty pages");
    reclaim(&db);
    let retained = db.snapshot().totals::<&[u8]>(Table::History, ..).unwrap().bytes;
    assert!(files(dir.path()).iter().sum::<u64>() < retained / 10 * 11);
}

#[test]
fn a_range_is_dropped_without_reading_it_and_stays_readable_in_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path(), SMALL).unwrap();
    let value = Random(1).bytes(10_000);
    for n in 0..2_000 {
        let mut batch = Batch::default();
        batch.insert(Table::History, history_key(1, n), &value);
        db.commit(&batch).unwrap();
    }
    db.persist().unwrap();
    let (before, read) = (db.snapshot(), db.disk_usage().read_bytes);
    let mut batch = Batch::default();
    batch.remove_range(Table::History, &[1], &[2]);
    db.commit(&batch).unwrap();
    assert!(db.disk_usage().read_bytes - read < 200_000);
    db.persist().unwrap();
    assert_eq!(before.prefix(Table::History, [1]).map(Result::unwrap).count(), 2_000);
    assert!(db.disk_usage().reclaimable_bytes > 20_000_000);
    drop(before);
    reclaim(&db);
    assert!(files(dir.path()).iter().sum::<u64>() < 10_000);
}

#[test]
fn a_repeated_defragmentation_waits_for_the_background_budget() {
    use pontoon_platform::internal::sharing::background::Priority;

    let dir = tempfile::tempdir().unwrap();
    let (db, began) = (Database::create(dir.path(), SMALL).unwrap(), std::time::Instant::now());
    let pause = db.background().charge(Priority::Defragmentation, std::time::Duration::from_millis(250));
    // The first one adds to the debt, and the second waits for all of it.
    reclaim(&db);
    reclaim(&db);
    assert!(pause.as_millis() >= 750 && began.elapsed() >= pause, "{:?} of {pause:?}", began.elapsed());
}

#[test]
fn a_pause_after_a_commit_causes_a_checkpoint() {
    simulated_disk::Disk::run(|_| {
        let dir = Path::new("/kv");
        pontoon_platform::fs::create_dir(dir).unwrap();
        let db = Database::create(dir, SMALL).unwrap();
        let is_durable_after = |millis, commit| {
            pontoon_platform::thread::sleep(std::time::Duration::from_millis(millis));
            db.durable_commit() >= commit
        };
        assert!(is_durable_after(900, db.commit(&Batch::default()).unwrap()));
    });
}

/// Commits one record of the table `meta` for each of `groups`, and 8 MB of other records, of which each has its own page.
fn database_of_groups(groups: u64, cache_bytes: u64) -> Database {
    let dir = Path::new("/kv");
    pontoon_platform::fs::create_dir(dir).unwrap();
    let (db, mut batch) =
        (Database::create(dir, Options { cache_bytes, ..SMALL }).unwrap(), Batch::default());
    (0..groups).for_each(|n| batch.insert(Table::Meta, n.to_be_bytes(), []));
    (0..4_000_u64).for_each(|n| batch.insert(Table::Current, n.to_be_bytes(), [0; 2_000]));
    db.commit(&batch).unwrap();
    db.persist().unwrap();
    db
}

#[test]
fn small_writes_to_many_groups_do_not_cause_one_checkpoint_after_another() {
    let checkpoints_in_three_seconds = |groups| {
        simulated_disk::Disk::run(move |_| {
            let db = database_of_groups(groups, 256 << 20);
            let mut durable = std::collections::BTreeSet::from([db.durable_commit()]);
            for round in 0..12 {
                let mut batch = Batch::default();
                (0..1_000_u64).for_each(|n| batch.insert(Table::Current, n.to_be_bytes(), [round; 2_000]));
                db.commit(&batch).unwrap();
                pontoon_platform::thread::sleep(std::time::Duration::from_millis(250));
                durable.insert(db.durable_commit());
            }
            durable.len() - 1
        })
    };
    assert_eq!([1, 1_000].map(checkpoints_in_three_seconds), [12, 0]);
}

#[test]
fn the_page_cache_makes_room_for_a_larger_write_buffer() {
    let cached_bytes = |groups| {
        simulated_disk::Disk::run(move |_| {
            let db = database_of_groups(groups, 8 << 20);
            (0..4_000_u64).for_each(|n| drop(db.snapshot().get(Table::Current, n.to_be_bytes()).unwrap()));
            db.cached_bytes()
        })
    };
    let [few, many] = [1, 1_000].map(cached_bytes);
    assert!(few > 6 << 20 && many <= 4 << 20, "{few} and {many} bytes");
}

#[test]
fn many_small_checkpoints_do_not_leave_many_files() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path(), SMALL).unwrap();
    for n in 0..150 {
        let mut batch = Batch::default();
        batch.insert(Table::History, history_key(1, n), Random(n).bytes(2_000));
        db.commit(&batch).unwrap();
        db.persist().unwrap();
    }
    assert!(files(dir.path()).len() < 60, "{:?}", files(dir.path()));
}

/// Each checkpoint of such data writes a small segment, and so does each checkpoint of a merge.
#[test]
fn an_idle_database_stops_merging_segments_that_compress_well() {
    simulated_disk::Disk::run(|_| {
        let dir = Path::new("/kv");
        pontoon_platform::fs::create_dir(dir).unwrap();
        let options = Options { cache_bytes: 4 << 20, ..SMALL };
        let assert_comes_to_rest = |db: &Database| {
            let [first, second] = [4, 1].map(|seconds| {
                pontoon_platform::thread::sleep(std::time::Duration::from_secs(seconds));
                db.disk_usage().written_bytes
            });
            assert_eq!(first, second, "the bytes written by an idle database");
            assert_eq!(db.snapshot().totals::<&[u8]>(Table::History, ..).unwrap().records, 1_000);
        };
        let db = Database::create(dir, options).unwrap();
        for n in 0..1_000 {
            let mut batch = Batch::default();
            batch.insert(Table::History, history_key(1, n), vec![0; 64 << 10]);
            db.commit(&batch).unwrap();
        }
        assert_comes_to_rest(&db);
        drop(db);
        assert_comes_to_rest(&Database::open(dir, options).unwrap());
    });
}

#[test]
fn a_crash_during_a_checkpoint_leaves_the_one_before() {
    let dir = tempfile::tempdir().unwrap();
    let (mut random, mut model, mut appended) = (Random(7), Model::new(), 0);
    let db = Database::create(dir.path(), SMALL).unwrap();
    (0..20).for_each(|_| _ = db.commit(&random_batch(&mut random, &mut model, &mut appended)).unwrap());
    drop(db);
    let segments = Segments::new(dir.path(), 0, 4, 0);
    let torn = segments.path(Manifest::read(dir.path()).unwrap().next_segment);
    fs::write(&torn, random.bytes(5_000)).unwrap();
    fs::write(dir.path().join(manifest::NEW_FILE), "torn").unwrap();
    let db = Database::open(dir.path(), SMALL).unwrap();
    assert!(contents(&db.snapshot()) == model && !torn.exists());
    db.commit(&random_batch(&mut random, &mut model, &mut appended)).unwrap();
    drop(db);
    assert!(contents(&Database::open(dir.path(), SMALL).unwrap().snapshot()) == model);
}

#[test]
fn a_flipped_bit_or_a_missing_file_is_damage_and_never_wrong_data() {
    let dir = tempfile::tempdir().unwrap();
    let (mut random, mut model) = (Random(3), Model::new());
    let db = Database::create(dir.path(), Options { write_buffer_bytes: 64 << 20, ..SMALL }).unwrap();
    (0..5).for_each(|_| _ = db.commit(&random_batch(&mut random, &mut model, &mut 0)).unwrap());
    drop(db);
    let segments =
        fs::read_dir(dir.path().join(segments::DIRECTORY)).unwrap().map(|entry| entry.unwrap().path());
    let mut found = 0;
    for path in segments.chain([dir.path().join(manifest::FILE)]).collect::<Vec<_>>() {
        let intact = fs::read(&path).unwrap();
        for _ in 0..20 {
            let mut flipped = intact.clone();
            flipped[random.below(intact.len() as u64) as usize] ^= 1 << random.below(8);
            fs::write(&path, flipped).unwrap();
            match Database::open(dir.path(), SMALL).and_then(|db| db.snapshot().verify().map(|()| db)) {
                // The flipped bit was in garbage or in one copy of the manifest, so the contents must be intact.
                Ok(db) => {
                    found += u32::from(db.health().damage_found() > 0);
                    assert!(contents(&db.snapshot()) == model);
                }
                Err(error) => found += u32::from(error.is_damage()),
            }
        }
        fs::remove_file(&path).unwrap();
        let verified = Database::open(dir.path(), SMALL).and_then(|db| db.snapshot().verify());
        assert!(verified.is_err_and(|error| error.is_damage()), "{path:?}");
        fs::write(&path, intact).unwrap();
    }
    assert!(found >= 35, "only {found} flips were found");
}

/// `MANIFEST.new` is a link to `/dev/full` for a while, so that writing it fails as on a full disk.
#[cfg(target_os = "linux")]
#[test]
fn a_checkpoint_is_retried_on_a_full_disk_and_commits_continue() {
    let dir = tempfile::tempdir().unwrap();
    let (mut random, mut model, mut appended) = (Random(5), Model::new(), 0);
    let db = Database::create(dir.path(), Options { write_buffer_bytes: 64 << 20, ..SMALL }).unwrap();
    let mut write = || {
        (0..20).for_each(|_| _ = db.commit(&random_batch(&mut random, &mut model, &mut appended)).unwrap());
    };
    write();
    db.persist().unwrap();
    std::os::unix::fs::symlink("/dev/full", dir.path().join(manifest::NEW_FILE)).unwrap();
    for _ in 0..2 {
        write();
        let error = db.persist().unwrap_err();
        assert!(!error.is_damage() && error.to_string().contains("No space left"), "{error}");
    }
    assert!(db.load(&Batch::default()).is_err() && !db.health().has_failed());
    fs::remove_file(dir.path().join(manifest::NEW_FILE)).unwrap();
    db.persist().unwrap();
    drop(db);
    audit(dir.path());
    assert!(contents(&Database::open(dir.path(), SMALL).unwrap().snapshot()) == model);
}

#[test]
fn any_other_write_error_stops_the_database() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path(), SMALL).unwrap();
    fs::create_dir(dir.path().join(manifest::NEW_FILE)).unwrap();
    db.commit(&Batch::default()).unwrap();
    assert!(db.persist().is_err());
    assert!(
        db.health().subscribe().borrow().as_deref().is_some_and(|reason| reason.contains("cannot write"))
    );
    assert!(db.commit(&Batch::default()).is_err());
}
