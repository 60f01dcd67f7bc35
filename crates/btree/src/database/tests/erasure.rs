//! An erasure removes a deleted owner from every file and keeps all others, also after failed I/O calls and power cuts.

use std::time::Duration;

use pontoon_platform::{mpsc, thread};
use rustix::io::Errno;

use super::*;
use crate::label::{self, LABEL_BYTES};
use crate::scavenge::parse;
use crate::simulated_disk::{Disk, Image};

const DIR: &str = "/kv";
const SECRET: &[u8] = b"a tenant's secret";
const OWNERS: u8 = 5;

/// The long common prefix makes the trees deep, and puts the text into every separator.
fn key(owner: u8, text: &[u8], n: u64) -> Vec<u8> {
    [&[owner][..], &text.repeat(30), &n.to_be_bytes()].concat()
}

/// Writes all owners in several checkpoints, and removes the records of the owner `deleted`.
fn fill_and_delete(deleted: u8, records: u64) -> (Database, Model) {
    pontoon_platform::fs::create_dir(DIR).unwrap();
    let (db, mut random) = (Database::create(Path::new(DIR), SMALL).unwrap(), Random(deleted.into()));
    for _ in 0..4 {
        let mut batch = Batch::default();
        for _ in 0..records / 4 {
            let owner = random.below(OWNERS);
            let text = if owner == deleted { SECRET } else { b"of another tenant" };
            batch.insert(Table::Current, key(owner, text, random.next_u64()), random.bytes(400));
            batch.insert(Table::History, history_key(owner, random.next_u64()), text.repeat(20));
        }
        db.commit(&batch).unwrap();
        db.persist().unwrap();
    }
    let mut batch = Batch::default();
    for table in [Table::Current, Table::History] {
        batch.remove_range(table, &[deleted], &[deleted + 1]);
    }
    db.commit(&batch).unwrap();
    db.persist().unwrap();
    let model = contents(&db.snapshot());
    (db, model)
}

fn begin(db: &Database, deleted: u8) -> mpsc::Receiver<Result<(), ErasureError>> {
    let kept = (0..OWNERS).filter(|owner| *owner != deleted).map(u64::from).collect();
    let owners = Owners { of_key: |key| key.first().copied().map(u64::from), kept };
    let (done, result) = mpsc::channel();
    db.erase(owners, Instant::now() + Duration::from_secs(3600), move |result| drop(done.send(result)));
    result
}

fn erase(db: &Database, deleted: u8) -> Result<(), ErasureError> {
    begin(db, deleted).recv().unwrap()
}

/// Returns the heights of the stored pages that hold the secret, whether they are live or not.
fn pages_with_secret(image: &Image) -> Vec<u8> {
    let mut heights = Vec::new();
    for (_, file) in image.iter().filter(|(path, _)| path.extension().is_some_and(|it| it == "seg")) {
        let (file, mut at) = (bytes::Bytes::from(file.clone()), 0);
        while at < file.len() {
            let (page, end) =
                parse(&file, at + label::table_in(&file[at..]).map_or(0, |_| LABEL_BYTES)).unwrap();
            let mut parts =
                (0..page.entries.len()).flat_map(|at| [page.entries.key(at), page.entries.value(at)]);
            if parts.any(|part| part.windows(SECRET.len()).any(|window| window == SECRET)) {
                heights.push(page.height);
            }
            at = end;
        }
    }
    heights
}

fn assert_erased(disk: &Disk, db: &Database, model: &Model) {
    let image = disk.state().after_power_cut(false);
    assert_eq!(pages_with_secret(&image), [0u8; 0]);
    audit(Path::new(DIR));
    let snapshot = db.snapshot();
    assert!(contents(&snapshot) == *model);
    // Unlike a scan, a lookup depends on every separator.
    assert!(
        model
            .iter()
            .all(|((table, key), value)| snapshot.get(*table, key).unwrap().is_some_and(|it| it == value))
    );
}

#[test]
fn an_erasure_removes_leaves_and_separators_while_other_owners_write() {
    for deleted in 0..OWNERS {
        Disk::run(move |disk| {
            let ((db, mut model), mut random) = (fill_and_delete(deleted, 2_000), Random(7));
            let heights = pages_with_secret(&disk.state().after_power_cut(false));
            assert!(heights.contains(&0) && heights.contains(&2), "{heights:?}");
            let ended = begin(&db, deleted);
            let result = loop {
                let (mut batch, owner) = (Batch::default(), (deleted + 1 + random.below(4) as u8) % OWNERS);
                let key = key(owner, b"of another tenant", random.next_u64());
                batch.insert(Table::Current, &key, b"new");
                model.insert((Table::Current, key), b"new".to_vec());
                db.commit(&batch).unwrap();
                db.background().note_request();
                thread::sleep(Duration::from_millis(2));
                if let Some(result) = ended.try_iter().next() {
                    break result;
                }
            };
            result.unwrap();
            db.persist().unwrap();
            assert_erased(&disk, &db, &model);
            assert!(
                db.background()
                    .paused(pontoon_platform::internal::sharing::background::Priority::Maintenance)
                    > Duration::ZERO
            );
        });
    }
}

#[test]
fn an_erasure_writes_no_file_without_a_deleted_owner_and_reads_it_only_once() {
    Disk::run(|_| {
        let (db, _) = fill_and_delete(2, 200);
        erase(&db, 2).unwrap();
        let (mut batch, mut random) = (Batch::default(), Random(1));
        (0..500).for_each(|n| batch.insert(Table::Lease, history_key(4, n), random.bytes(4_000)));
        db.commit(&batch).unwrap();
        db.persist().unwrap();
        let written = db.disk_usage().written_bytes;
        erase(&db, 2).unwrap();
        assert_eq!(db.disk_usage().written_bytes, written);
        // A second search would take a file that it cannot read for one to rewrite.
        let newest = db.shared.latest().segments.path(db.snapshot().generation() - 1);
        pontoon_platform::fs::rename(&newest, newest.with_extension("away")).unwrap();
        erase(&db, 2).unwrap();
        assert_eq!(db.disk_usage().written_bytes, written);
    });
}

#[test]
fn an_erasure_fails_while_a_snapshot_pins_a_file() {
    Disk::run(|disk| {
        let (db, model) = fill_and_delete(1, 200);
        let snapshot = db.snapshot();
        assert!(matches!(erase(&db, 1), Err(ErasureError::Pinned)));
        assert!(contents(&snapshot) == model);
        drop(snapshot);
        erase(&db, 1).unwrap();
        assert_erased(&disk, &db, &model);
    });
}

#[test]
fn an_erasure_succeeds_only_with_clean_files_and_can_be_repeated_after_any_failed_call() {
    let reaches = |&calls: &u64| {
        Disk::run(move |disk| {
            let (db, model) = fill_and_delete(2, 200);
            disk.state().fault = Some((calls, if calls & 2 == 0 { Errno::IO } else { Errno::NOSPC }));
            let result = erase(&db, 2);
            let is_reached = disk.state().fault.take().is_none();
            assert!(is_reached || result.is_ok(), "{result:?}");
            let image = disk.state().after_power_cut(calls.is_multiple_of(2));
            assert!(result.is_err() || pages_with_secret(&image).is_empty(), "after {calls} calls");
            drop(db);
            disk.state().restore(image);
            let db = Database::open(Path::new(DIR), SMALL).unwrap();
            erase(&db, 2).unwrap();
            assert_erased(&disk, &db, &model);
            is_reached
        })
    };
    let calls = (0..).take_while(reaches).count();
    assert!(calls > 20, "only {calls} calls");
}
