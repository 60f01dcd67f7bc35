//! Torn records are truncated and reported, corruption is rejected, and neither ever yields wrong data.

use crate::common;

use common::*;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{LogStore, OpenError, Options};

const SEGMENT: &str = "journal-00000001.seg";

fn one_segment() -> Options {
    let mut options = small();
    options.segment_bytes = 64 << 10;
    options
}

/// Calls `killed_after` with successive seeds until the last batch lands in the first journal segment, and
/// returns that result. With more than 100 batches, the first seed is always used.
fn killed(batches: u64, options: &Options) -> (MemoryDisk, MemoryDisk, Vec<Model>) {
    (11..)
        .map(|seed| killed_after(batches, options, seed))
        .find(|(before, after, _)| batches > 100 || before.read(SEGMENT) != after.read(SEGMENT))
        .unwrap()
}

/// Simulates a killed store. Returns its disk before and after the last batch, and the model after each batch.
fn killed_after(batches: u64, options: &Options, seed: u64) -> (MemoryDisk, MemoryDisk, Vec<Model>) {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, options.clone()).unwrap();
    let mut random = Random(seed);
    let mut model = Model::default();
    let mut models = vec![model.clone()];
    let mut before = disk.copy();
    for _ in 0..batches {
        before = disk.copy();
        let batch = model.random_batch(&mut random, 4);
        models.push(model.clone());
        put(&store, batch).unwrap();
    }
    // Wait until the next segment is preallocated. Recovery can detect the loss of the newest segment only if
    // that later file exists.
    while store.stats().spare_segments == 0 {
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    (before, disk.copy(), models)
}

#[test]
fn a_last_record_torn_at_any_byte_is_truncated_and_reported() {
    let (before, after, models) = killed(20, &one_segment());
    let (old, new) = (before.read(SEGMENT).unwrap(), after.read(SEGMENT).unwrap());
    let start = (0..new.len()).find(|i| old[*i] != new[*i]).unwrap() & !7;
    let end = (0..new.len()).rfind(|i| old[*i] != new[*i]).unwrap() + 1;
    for cut in start..=end {
        // Tear the record both ways: its end is lost, or its start is lost and the rest survives.
        for front_lost in [false, true] {
            let disk = after.copy();
            disk.damage(SEGMENT, |bytes| {
                let lost = if front_lost { start..cut } else { cut..end };
                bytes[lost.clone()].copy_from_slice(&old[lost]);
            });
            let whole = disk.read(SEGMENT).unwrap() == new;
            let (store, report) = open_memory(&disk, one_segment()).unwrap();
            assert_eq!(report.last_batch, if whole { 20 } else { 19 }, "cut at {cut}");
            models[report.last_batch as usize].check(&store);
            assert_eq!(report.torn_tail.is_some(), report.doubt);
            if !whole && !front_lost && cut > start {
                let torn = report.torn_tail.expect("told");
                assert_eq!((torn.offset, torn.batch), (start as u64, 20));
            }
            if cut % 16 == 0 && report.doubt {
                drop(store);
                let (store, again) = open_memory(&disk, one_segment()).unwrap();
                assert!(again.doubt && again.torn_tail.is_none());
                store.settle_doubt().unwrap();
                put(&store, vec![create(50)]).unwrap();
                drop(store);
                assert!(!open_memory(&disk, one_segment()).unwrap().1.doubt);
            }
        }
    }
}

#[test]
fn a_torn_record_after_a_clean_shutdown_is_corruption() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, one_segment()).unwrap();
    put(&store, vec![create(1)]).unwrap();
    put(&store, vec![append(1, 1, 1, 1, 500)]).unwrap();
    store.close();
    disk.damage(SEGMENT, |bytes| {
        let last = bytes.iter().rposition(|b| *b != 0).unwrap();
        bytes[last - 20] ^= 1;
    });
    let refused = open_memory(&disk, one_segment()).unwrap_err();
    let text = refused.to_string();
    assert!(matches!(refused, OpenError::ShorterThanMarker { .. } | OpenError::Damaged { .. }), "{text}");
    assert!(text.contains("keep this data directory, which may hold the only copy of some data"), "{text}");
}

/// Opens a corrupted store, which must either be rejected or have the correct contents. Returns whether it
/// was rejected.
fn refused_or_right(disk: &MemoryDisk, options: &Options, models: &[Model], what: &str) -> bool {
    let Ok((store, report)) = open_memory(disk, options.clone()) else { return true };
    let last = models.len() as u64 - 1;
    assert!(
        report.last_batch == last || (report.last_batch + 1 == last && report.doubt),
        "{what}: {report:?}"
    );
    models[report.last_batch as usize].check(&store);
    false
}

#[test]
fn a_flipped_bit_in_the_journal_never_yields_wrong_data() {
    let (_, disk, models) = killed(20, &one_segment());
    let end = disk.read(SEGMENT).unwrap().iter().rposition(|b| *b != 0).unwrap();
    let mut random = Random(3);
    let mut refused = 0;
    for at in (0..48).chain((4096..end + 40).step_by(3)) {
        let disk = disk.copy();
        disk.damage(SEGMENT, |bytes| bytes[at] ^= 1 << random.between(0, 7));
        refused += u64::from(refused_or_right(&disk, &one_segment(), &models, &format!("byte {at}")));
    }
    assert!(refused > (end as u64 - 4096) / 6);
}

#[test]
fn a_flipped_bit_in_any_file_never_yields_wrong_data() {
    let (_, disk, models) = killed(250, &small());
    let mut random = Random(4);
    let names = pontoon_storage::disk::Disk::list(&disk).unwrap();
    assert!(names.len() >= 6, "{names:?}");
    for name in &names {
        let len = disk.read(name).unwrap().len() as u64;
        for _ in 0..60 {
            let at = random.between(0, len - 1) as usize;
            let disk = disk.copy();
            disk.damage(name, |bytes| bytes[at] ^= 1 << random.between(0, 7));
            refused_or_right(&disk, &small(), &models, &format!("{name}, byte {at}"));
        }
    }
}

#[test]
fn a_missing_file_is_named() {
    let (_, disk, models) = killed(250, &small());
    let mut named = 0;
    for name in pontoon_storage::disk::Disk::list(&disk).unwrap() {
        let disk = disk.copy();
        pontoon_storage::disk::Disk::remove(&disk, &name).unwrap();
        match open_memory(&disk, small()) {
            Ok((store, report)) => {
                // The store opened, so the removed file was a preallocated segment without data. Nothing may
                // be lost.
                assert_eq!(report.last_batch as usize, models.len() - 1, "{name}");
                models.last().unwrap().check(&store);
            }
            Err(e) => {
                let text = e.to_string();
                assert!(text.contains("keep this data directory"), "{name}: {text}");
                named += 1;
            }
        }
    }
    assert!(named >= 4, "{named}");
}

#[test]
fn files_of_another_store_and_newer_formats_are_refused() {
    let (_, disk, _) = killed(3, &one_segment());
    let (_, other, _) = killed(3, &one_segment());
    let bytes = other.read(SEGMENT).unwrap();
    disk.damage(SEGMENT, |own| *own = bytes);
    let refused = open_memory(&disk, one_segment()).unwrap_err();
    assert!(matches!(refused, OpenError::Foreign { .. }), "{refused}");

    let (_, disk, _) = killed(3, &one_segment());
    for file in ["MARKER", SEGMENT] {
        let disk = disk.copy();
        disk.damage(file, |bytes| {
            // Write an unknown format version. That field follows the file's checksum and magic number.
            bytes[12] = 99;
            let end = if file == SEGMENT { 40 } else { bytes.len() };
            let crc = crc32c::crc32c(&bytes[4..end]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
        });
        let refused = open_memory(&disk, one_segment()).unwrap_err();
        assert!(matches!(refused, OpenError::NewerFormat { found: 99, .. }), "{file}: {refused}");
    }
}

/// Number of bit flips per kind of file. `just damage-storage` uses 1,000.
fn flips(usual: u64) -> u64 {
    std::env::var("PONTOON_FLIPS").map_or(usual, |n| n.parse().unwrap())
}

/// Returns a label for the result of opening a store. Asserts that every error message includes the remedy.
fn outcome<T>(opened: &Result<T, OpenError>) -> &'static str {
    let Err(error) = opened else { return "right" };
    let text = error.to_string();
    assert!(text.contains("keep this data directory"), "{text}");
    match error {
        OpenError::Damaged { .. } => "damaged",
        OpenError::Foreign { .. } => "foreign",
        OpenError::NewerFormat { .. } => "newer format",
        OpenError::MissingFile { .. } => "missing file",
        OpenError::SequenceGap { .. } => "sequence gap",
        OpenError::ShorterThanMarker { .. } => "shorter than marker",
        OpenError::ColdBehindMarker { .. } => "cold tier behind marker",
        OpenError::ColdIncomplete { .. } => "cold tier incomplete",
        OpenError::Cold { .. } => "cold tier unusable",
        OpenError::Group { .. } => "group does not add up",
        other => panic!("an outcome without a name: {other:?}"),
    }
}

#[test]
fn a_flipped_bit_in_any_kind_of_file_never_yields_wrong_data() {
    let (_, disk, models) = killed(120, &small());
    let (store, _) = open_memory(&disk, small()).unwrap();
    let header = pontoon_storage::Header { cluster: 1, ..Default::default() };
    store.initialize(header).unwrap();
    drop(store);
    // Clear the clean-shutdown flag, as after a kill, so that a torn tail is a possible outcome.
    disk.damage("MARKER", |bytes| {
        bytes[56] = 0;
        let crc = crc32c::crc32c(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
    });
    let names = pontoon_storage::disk::Disk::list(&disk).unwrap();
    let mut random = Random(11);
    for kind in ["HEADER", "MARKER", "journal", "COLD"] {
        let files: Vec<_> = names.iter().filter(|name| name.starts_with(kind)).collect();
        let mut outcomes = std::collections::BTreeMap::new();
        for n in 0..flips(250) {
            let name = files[random.between(0, files.len() as u64 - 1) as usize];
            let used = disk.read(name).unwrap().iter().rposition(|b| *b != 0).unwrap_or(0) as u64;
            // Flip each bit of a small file in turn. In a larger file, flip a random bit in or just past the
            // used part.
            let bit = if used < 200 { n % ((used + 1) * 8) } else { random.between(0, used * 8 + 4000) };
            let disk = disk.copy();
            disk.damage(name, |bytes| {
                if let Some(byte) = bytes.get_mut(bit as usize / 8) {
                    *byte ^= 1 << (bit % 8);
                }
            });
            let opened = open_memory(&disk, small());
            *outcomes.entry(outcome(&opened)).or_insert(0) += 1;
            if let Ok((store, report)) = opened {
                let last = models.len() as u64 - 1;
                let one_less = report.last_batch + 1 == last && report.doubt && report.torn_tail.is_some();
                assert!(report.last_batch == last || one_less, "{name}, bit {bit}: {report:?}");
                models[report.last_batch as usize].check(&store);
            }
        }
        eprintln!("{kind}: {outcomes:?}");
        assert!(outcomes.keys().any(|outcome| *outcome != "right"), "{kind}: {outcomes:?}");
    }
}

/// On corruption, sled may panic, mistake the database for a new one, or, if the corruption is near the end
/// of the file, silently lose its last writes.
#[test]
fn a_flipped_bit_in_sleds_files_never_yields_wrong_data() {
    let dir = memory_dir();
    let (store, _) = LogStore::open(dir.path(), small_sled()).unwrap();
    let mut random = Random(5);
    let mut model = Model::default();
    for _ in 0..300 {
        put(&store, model.random_batch(&mut random, 5)).unwrap();
    }
    until_stats(&store, |stats| stats.checkpoint_entries > 0);
    store.close();
    let cold = dir.path().join("cold");
    let names: Vec<_> = std::fs::read_dir(&cold)
        .unwrap()
        .map(|file| file.unwrap())
        .filter(|file| file.file_type().unwrap().is_file())
        .map(|file| file.file_name().into_string().unwrap())
        .collect();
    for kind in ["conf", "db", "snap."] {
        let name = names.iter().find(|name| name.starts_with(kind)).unwrap();
        let good = std::fs::read(cold.join(name)).unwrap();
        let used = good.iter().rposition(|b| *b != 0).unwrap() as u64;
        let mut outcomes = std::collections::BTreeMap::new();
        for n in 0..flips(20) {
            // Step through the bits of a small file. In a large file, flip a random bit in the used part.
            let bit = if used < 200 { n * 7 % ((used + 1) * 8) } else { random.between(0, used * 8 + 7) };
            let copy = memory_dir();
            copy_dir(dir.path(), copy.path());
            let mut bytes = good.clone();
            bytes[bit as usize / 8] ^= 1 << (bit % 8);
            std::fs::write(copy.path().join("cold").join(name), bytes).unwrap();
            let opened = LogStore::open(copy.path(), small_sled());
            *outcomes.entry(outcome(&opened)).or_insert(0) += 1;
            if let Ok((store, _)) = opened {
                model.check(&store);
            }
        }
        eprintln!("{kind}: {outcomes:?}");
        if kind == "db" {
            assert!(outcomes.keys().any(|outcome| *outcome != "right"), "{outcomes:?}");
        }
    }
}
