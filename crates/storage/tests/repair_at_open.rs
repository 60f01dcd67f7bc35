//! `Options::repair`: damage to a stopped store is repaired where no vote, term or log position is lost.

use pontoon_raft_core::types::*;
use pontoon_storage::disk::Disk;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{GroupWrite, Header, LogStore, Options};

use crate::common::*;

const SEGMENT: &str = "journal-00000001.seg";

fn repairing() -> Options {
    let mut options = small();
    options.repair = true;
    options
}

fn fill_and_close(store: LogStore, seed: u64, batches: u64) -> Model {
    store.initialize(Header { cluster: 1, ..Header::default() }).unwrap();
    let (mut model, mut random) = (Model::default(), Random(seed));
    for _ in 0..batches {
        put(&store, model.random_batch(&mut random, 4)).unwrap();
    }
    until_stats(&store, |stats| stats.live_segments <= 3 && stats.spare_segments > 0);
    // A scrub ends when the checkpoint thread is idle, so no unfinished generation is left.
    let mut scrub = pontoon_storage::Scrub::default();
    while store.scrub(&mut scrub, 1 << 20).is_some() {}
    store.close();
    model
}

fn stopped(seed: u64, batches: u64) -> (MemoryDisk, Model) {
    let disk = MemoryDisk::new();
    let model = fill_and_close(open_memory(&disk, repairing()).unwrap().0, seed, batches);
    (disk, model)
}

/// Checks that the store equals the model, apart from the entries that it reports as damaged.
fn check(store: &LogStore, model: &Model) {
    let mut model = model.clone();
    for (group, index) in store.damaged_entries() {
        assert!(store.entries(group, index..index.next(), u64::MAX).is_err());
        let term = model.groups[&group.0].entries[&index.0].term;
        assert_eq!(store.term(group, index), Some(term));
        let write = GroupWrite { compact: Some(meta(index.0, term.0)), ..write(group.0) };
        model.apply(&write);
        put(store, vec![write]).unwrap();
    }
    model.check(store);
    assert_eq!(store.header().unwrap().cluster, 1);
}

#[test]
fn a_flipped_bit_in_the_journal_or_a_metadata_file_is_repaired() {
    let (disk, model) = stopped(1, 120);
    let (mut random, mut repaired) = (Random(2), 0);
    for name in disk.list().unwrap().iter().filter(|name| !name.starts_with("COLD")) {
        let used = disk.read(name).unwrap().iter().rposition(|b| *b != 0).unwrap() as u64;
        for n in 0..80 {
            let at = if n < 20 { n * 2 } else { random.between(used.min(4096) & !4095, used + 32) };
            let disk = disk.copy();
            disk.damage(name, |bytes| {
                let at = at as usize % bytes.len();
                bytes[at] ^= 1 << (n % 8);
            });
            let (store, report) =
                open_memory(&disk, repairing()).unwrap_or_else(|e| panic!("{name}, byte {at}: {e}"));
            assert!(!report.doubt, "{name}, byte {at}");
            repaired += store.damage_found();
            check(&store, &model);
        }
    }
    assert!(repaired > 300, "{repaired}");
}

#[test]
fn wider_damage_is_confined_to_commands_or_rejected() {
    let (disk, model) = stopped(3, 120);
    let (mut random, mut kept, mut rejected) = (Random(4), 0, 0);
    for name in disk.list().unwrap().iter().filter(|name| name.starts_with("journal")) {
        let used = disk.read(name).unwrap().iter().rposition(|b| *b != 0).unwrap() as u64;
        for n in 0..100 {
            let (disk, at) = (disk.copy(), random.between(0, used) as usize);
            disk.damage(name, |bytes| match n % 5 {
                0 => bytes.truncate(at),
                _ => bytes.iter_mut().skip(at).take(1 << (n % 10)).for_each(|b| *b = random.next() as u8),
            });
            match open_memory(&disk, repairing()) {
                Ok((store, _)) => {
                    kept += store.damaged_entries().len();
                    check(&store, &model);
                }
                Err(e) => {
                    assert!(e.to_string().contains("keep this data directory"), "{e}");
                    rejected += 1;
                }
            }
        }
    }
    assert!(kept > 0 && rejected > 0, "{kept}, {rejected}");
}

#[test]
fn a_bit_in_a_large_command_is_not_guessed() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, repairing()).unwrap();
    put(&store, vec![create(1), append(1, 1, 1, 1, 2000)]).unwrap();
    store.close();
    disk.damage(SEGMENT, |bytes| bytes[4096 + 1000] ^= 1);
    assert!(open_memory(&disk.copy(), small()).is_err(), "repairs are off by default");
    let (store, _) = open_memory(&disk, repairing()).unwrap();
    assert_eq!(store.damaged_entries(), [(GroupId(1), LogIndex(1))]);
}

#[test]
fn a_damaged_term_of_a_command_is_never_accepted() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, repairing()).unwrap();
    put(&store, vec![create(1), append(1, 1, 1, 1, 100)]).unwrap();
    put(&store, vec![append(1, 2, 1, 1, 2000)]).unwrap();
    store.close();
    // An entry's header has the length of its data, and then its term.
    let head = [&2000u32.to_le_bytes()[..], &1u64.to_le_bytes()].concat();
    let at = disk.read(SEGMENT).unwrap().windows(head.len()).position(|bytes| bytes == head).unwrap();
    let open_with_damage_at = |offset: usize| {
        let disk = disk.copy();
        disk.damage(SEGMENT, |bytes| bytes[at + offset] ^= 0x1c);
        open_memory(&disk, repairing()).map(|(store, _)| store.damaged_entries())
    };
    assert!(open_with_damage_at(4).is_err());
    assert_eq!(open_with_damage_at(1000).unwrap(), [(GroupId(1), LogIndex(2))]);
}

#[test]
fn an_entry_whose_kind_is_damaged_never_passes_for_a_command() {
    const COMMAND: u8 = 1;
    let configuration = Configuration { voters: [replica(1), replica(2)].into(), ..Configuration::default() };
    for payload in
        [Payload::Configuration(configuration), Payload::ElectionTimer { millis: 250 }, Payload::Noop]
    {
        let (disk, id) = (MemoryDisk::new(), [0x5a; 16]);
        let (store, _) = open_memory(&disk, repairing()).unwrap();
        let entry =
            Entry { index: LogIndex(2), term: Term(1), id: EntryId(u128::from_le_bytes(id)), payload };
        put(&store, vec![create(1), append(1, 1, 1, 1, 100)]).unwrap();
        put(&store, vec![GroupWrite { entries: vec![entry], ..write(1) }]).unwrap();
        store.close();
        // An entry's header ends with its id and its kind.
        disk.damage(SEGMENT, |bytes| {
            let kind = bytes.windows(id.len()).position(|bytes| bytes == id).unwrap() + id.len();
            bytes[kind - 1..=kind].fill(COMMAND);
        });
        assert!(open_memory(&disk, repairing()).is_err());
    }
}

#[test]
fn a_lost_metadata_file_is_rebuilt() {
    for seed in 0..20 {
        let (disk, model) = stopped(seed, 10 + 15 * seed);
        for name in ["HEADER", "HEADER.copy", "MARKER"] {
            for is_missing in [true, false] {
                let disk = disk.copy();
                if is_missing {
                    disk.remove(name).unwrap();
                } else {
                    disk.damage(name, |bytes| bytes.truncate(7));
                }
                let (store, report) =
                    open_memory(&disk, repairing()).unwrap_or_else(|e| panic!("seed {seed}, {name}: {e}"));
                assert_eq!(report.doubt, name == "MARKER");
                assert_eq!(disk.read("HEADER"), disk.read("HEADER.copy"));
                check(&store, &model);
            }
        }
    }
}

#[test]
fn a_segment_that_lost_only_unused_space_is_extended() {
    let (disk, model) = stopped(2, 5);
    for name in disk.list().unwrap().iter().filter(|name| name.starts_with("journal")) {
        disk.damage(name, |bytes| bytes.truncate(bytes.len() - 100));
    }
    assert!(open_memory(&disk.copy(), small()).is_err());
    check(&open_memory(&disk, repairing()).unwrap().0, &model);
}

#[test]
fn the_cold_tier_is_rebuilt_from_a_complete_journal_or_from_its_data_file() {
    for (batches, file, is_repaired) in
        [(5, "db", true), (150, "conf", true), (150, "snap.FFFFFFFFFFFFFFFF", true), (150, "db", false)]
    {
        let dir = memory_dir();
        let model = fill_and_close(LogStore::open(dir.path(), repairing()).unwrap().0, 2, batches);
        let list = |dir: &std::path::Path, prefix: &str| -> Vec<_> {
            let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
            files
                .filter(|file| file.file_name().to_str().unwrap().starts_with(prefix))
                .map(|f| f.path())
                .collect()
        };
        let [cold] = &list(dir.path(), "cold")[..] else { panic!("one generation") };
        std::fs::write(cold.join(file), [0xa5; 100]).unwrap();
        let opened = LogStore::open(dir.path(), repairing());
        assert_eq!(opened.is_ok(), is_repaired, "{file}: {opened:?}");
        assert_eq!(list(dir.path(), "cold").len(), 1);
        if let Ok((store, _)) = opened {
            assert_eq!(store.damage_found(), 1, "{file}");
            check(&store, &model);
        }
    }
}

/// A caller takes any other error for lost data, and gives up the store.
#[test]
fn write_errors_while_opening_or_repairing_are_io_errors_and_pass() {
    let (intact, model) = stopped(3, 5);
    let damages: [fn(&MemoryDisk); 3] =
        [|_| (), |disk| disk.remove("MARKER").unwrap(), |disk| disk.damage(SEGMENT, |bytes| bytes[9] ^= 1)];
    for damage in damages {
        for fail in [MemoryDisk::fail_writes_after, MemoryDisk::fail_syncs_after] {
            let disk = intact.copy();
            damage(&disk);
            fail(&disk, 0);
            let error = open_memory(&disk, repairing()).map(drop).unwrap_err();
            assert!(matches!(error, pontoon_storage::OpenError::Io { .. }), "{error}");
            check(&open_memory(&disk.copy(), repairing()).unwrap().0, &model);
        }
    }
}
