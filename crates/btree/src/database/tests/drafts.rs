//! Merges drafts with commits that were published after their base.

use std::time::{Duration, Instant};

use super::*;
use crate::batch::Operation;
use crate::draft::Draft;
use crate::holes::Hole;

/// Commits a draft, and returns the number of changes that were made under the write lock.
fn merge(db: &Database, mut draft: Draft<'_>) -> Result<usize, StoreError> {
    db.shared.change(|state, released| draft.merge_into(state, released))
}

fn apply_to(model: &mut Model, batch: &Batch) {
    for (table, operation) in batch.operations() {
        match operation {
            Operation::Insert { key, value, .. } => _ = model.insert((table, key.to_vec()), value.to_vec()),
            Operation::Remove { first, last } => {
                let range = (table, first.to_vec())..=(table, last.to_vec());
                model.extract_if(range, |_, _| true).for_each(drop);
            }
            other => unreachable!("{other:?}"),
        }
    }
}

/// Mostly inserts, of few keys or many. Half of those into the table of values are appended.
fn random_writes(random: &mut Random, appended: &mut u64) -> Batch {
    let mut batch = Batch::default();
    for _ in 0..=[1, 6, 40][random.below(3) as usize] {
        let table = [Table::Current, Table::History, Table::Meta][random.below(3) as usize];
        *appended += 1;
        let n = if random.below(2) == 0 { *appended } else { random.below(*appended) };
        let slot = random.below(5) as u8;
        let (key, len) = match table {
            Table::History => (history_key(slot, n), [100, 3_000, 9_000][random.below(3) as usize]),
            Table::Current => (random_key(random), random.below(400) as usize),
            _ => (vec![random.below(256) as u8], 50),
        };
        match random.below(300) {
            0 if table == Table::History => batch.remove_range(table, &key, &history_key(slot, n + 900)),
            0 => {
                let last = [&key[..key.len().saturating_sub(1).max(1)], &[0xff]].concat();
                batch.remove_range(table, &key, &last);
            }
            1..4 => batch.remove(table, &key),
            _ => batch.insert(table, &key, vec![random.next_u64() as u8; len]),
        }
    }
    batch
}

#[test]
fn overlapping_commits_match_a_model_and_release_each_page_once() {
    for seed in seeds() {
        eprintln!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let (mut random, mut model, mut appended) = (Random(seed), Model::new(), 0);
        let db = Database::create(dir.path(), SMALL).unwrap();
        let batches: Vec<_> = (0..1500).map(|_| random_writes(&mut random, &mut appended)).collect();
        let (mut drafts, mut repeated) = (Vec::new(), 0);
        for (round, batch) in batches.iter().enumerate() {
            drafts.push((Draft::new(db.shared.latest(), batch).unwrap(), batch));
            match random.below(100) {
                0 => db.when_durable(db.last_commit(), |_| ()),
                1 => db.persist().unwrap(),
                2 if round % 4 == 0 => db.reclaim(|_| ()),
                _ => {}
            }
            while drafts.len() as u64 > random.below(8) {
                let (draft, batch) = drafts.swap_remove(random.below(drafts.len() as u64) as usize);
                repeated += merge(&db, draft).unwrap();
                apply_to(&mut model, batch);
            }
            if round % 100 == 0 {
                compare_reads(&mut random, &db.snapshot(), &model);
            }
        }
        // A record in the wrong leaf may be in order for a scan, but a search would miss it.
        let snapshot = db.snapshot();
        assert!(contents(&snapshot) == model);
        assert!(model.keys().all(|(table, key)| snapshot.get(*table, key).unwrap().is_some()));
        let merged = appended as usize - repeated;
        assert!(
            merged.min(repeated) > 1_000,
            "one path is hardly tested: {merged} merged, {repeated} repeated"
        );
        drop((drafts, snapshot));
        drop(db);
        audit(dir.path());
        assert!(contents(&Database::open(dir.path(), SMALL).unwrap().snapshot()) == model);
    }
}

/// A put changes three tables. Only the leaves of `meta` hold records of many keyspaces.
#[test]
fn four_workers_whose_commits_all_overlap_repeat_about_a_quarter_of_their_inserts() {
    // Simulated time stands still here, so no checkpoint adds conflicts.
    simulated_disk::Disk::run(|_| {
        let dir = Path::new("/kv");
        pontoon_platform::fs::create_dir(dir).unwrap();
        let db = Database::create(dir, Options { write_buffer_bytes: 1 << 30, ..SMALL }).unwrap();
        let mut random = Random(1);
        let mut puts = |worker: u8, revision: u64| {
            let mut batch = Batch::default();
            for slot in (0..32).map(|n| 4 * n + worker) {
                batch.insert(Table::History, history_key(slot, revision), [0; 500]);
                batch.insert(Table::Current, history_key(slot, random.below(200)), [0; 50]);
                batch.insert(Table::Meta, [slot], [0; 50]);
            }
            batch
        };
        let (mut inserts, mut repeated) = (0, 0);
        for revision in 0..300 {
            let batches = [0, 1, 2, 3].map(|worker| puts(worker, revision));
            let drafts = batches.each_ref().map(|batch| Draft::new(db.shared.latest(), batch).unwrap());
            let counts = drafts.map(|draft| merge(&db, draft).unwrap());
            // New keyspaces share leaves until those are full.
            if revision >= 200 {
                inserts += batches.iter().map(Batch::len).sum::<usize>();
                repeated += counts.iter().sum::<usize>();
            }
        }
        assert_eq!(db.snapshot().totals::<&[u8]>(Table::History, ..).unwrap().records, 300 * 128);
        assert!(repeated * 100 < inserts * 30, "{repeated} of {inserts} inserts are repeated");
    });
}

#[test]
fn a_commit_reads_its_pages_from_disk_without_the_write_lock() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path(), SMALL).unwrap();
    let mut batch = Batch::default();
    batch.insert(Table::Current, "k", "v");
    let (write_lock, read, began) = (db.shared.write_lock(), db.disk_usage().read_bytes, Instant::now());
    thread::scope(|scope| {
        scope.spawn(|| db.commit(&batch).unwrap());
        while db.disk_usage().read_bytes == read && began.elapsed() < Duration::from_secs(60) {
            thread::sleep(Duration::from_millis(1));
        }
        let has_read = db.disk_usage().read_bytes > read;
        assert_eq!(db.snapshot().get(Table::Current, "k").unwrap(), None);
        drop(write_lock);
        assert!(has_read);
    });
    assert!(db.snapshot().get(Table::Current, "k").unwrap().is_some());
}

#[test]
fn an_attempt_to_commit_leaves_the_cache_alone_while_the_write_lock_is_held() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path(), SMALL).unwrap();
    let mut batch = Batch::default();
    batch.insert(Table::Current, "k", "v");
    db.commit(&batch).unwrap();
    drop(db);
    let db = Database::open(dir.path(), SMALL).unwrap();
    assert!(db.snapshot().get(Table::Current, "k").unwrap().is_some());
    let write_lock = db.shared.write_lock();
    let attempt = thread::scope(|scope| scope.spawn(|| db.try_commit(&batch)).join().unwrap());
    drop(write_lock);
    assert_eq!(attempt, None);
    assert_ne!(db.cached_bytes(), 0);
}

#[test]
fn a_draft_fails_if_a_hole_has_appeared_at_one_of_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path(), SMALL).unwrap();
    let mut batch = Batch::default();
    batch.insert(Table::Current, "k", "v");
    let draft = Draft::new(db.shared.latest(), &batch).unwrap();
    let page = db.shared.latest().roots[Table::Lease as usize].clone();
    let hole = Hole { table: Table::Current, page, ranges: vec![b"a".to_vec()..b"z".to_vec()] };
    let add_hole = |state: &mut State, _: &mut _| {
        Arc::make_mut(&mut state.holes).0.push(hole);
        Ok(())
    };
    db.shared.change(add_hole).unwrap();
    assert!(merge(&db, draft).unwrap_err().is_damage());
}
