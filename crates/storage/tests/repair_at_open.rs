//! `Options::repair`: damage to a stopped store is repaired, and costs no vote, term or log position.

use pontoon_raft_core::types::*;
use pontoon_storage::disk::Disk;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{GroupWrite, Header, LogStore};

use crate::common::*;

const SEGMENT: &str = "journal-00000001.seg";

pub(crate) fn fill_and_close(store: LogStore, seed: u64, batches: u64) -> Model {
    let model = fill_store(&store, seed, batches);
    store.close();
    model
}

pub(crate) fn fill_store(store: &LogStore, seed: u64, batches: u64) -> Model {
    store.initialize(Header { cluster: 1, ..Header::default() }).unwrap();
    let (mut model, mut random) = (Model::default(), Random(seed));
    for _ in 0..batches {
        put(store, model.random_batch(&mut random, 4)).unwrap();
    }
    until_stats(store, |stats| stats.live_segments <= 3 && stats.spare_segments > 0);
    // A scrub ends when the checkpoint thread is idle, so no unfinished generation is left.
    let mut scrub = pontoon_storage::Scrub::default();
    while store.scrub(&mut scrub, 1 << 20).is_some() {}
    model
}

/// Returns the files of a store whose process was killed.
pub(crate) fn killed(seed: u64, batches: u64) -> (MemoryDisk, Model) {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, repairing()).unwrap();
    let model = fill_store(&store, seed, batches);
    (disk.copy(), model)
}

fn remove_outlines(disk: &MemoryDisk) {
    for name in disk.list().unwrap().iter().filter(|name| name.starts_with("outline-")) {
        disk.remove(name).unwrap();
    }
}

/// Damages a file at a random place within its used part: zeroes or garbles a range, or truncates it.
pub(crate) fn damage_randomly(bytes: &mut Vec<u8>, random: &mut Random) {
    let used = bytes.iter().rposition(|b| *b != 0).unwrap_or(0) as u64;
    let (at, len) = (random.between(0, used + 32) as usize, 1 << random.between(0, 13));
    match random.between(0, 3) {
        0 => bytes.truncate(at),
        1 => bytes.iter_mut().skip(at & !4095).take(4096).for_each(|b| *b = 0),
        _ => bytes.iter_mut().skip(at).take(len).for_each(|b| *b = random.next_u64() as u8),
    }
}

pub(crate) fn stopped(seed: u64, batches: u64) -> (MemoryDisk, Model) {
    let disk = MemoryDisk::new();
    let model = fill_and_close(open_memory(&disk, repairing()).unwrap().0, seed, batches);
    (disk, model)
}

/// Checks that the store equals the model, apart from the entries that it reports as damaged.
pub(crate) fn check(store: &LogStore, model: &Model) {
    let mut model = model.clone();
    for (group, index) in store.damaged_entries() {
        assert!(store.entries(group, index..index.next(), u64::MAX).is_err());
        let payload = &model.groups[&group.0].entries[&index.0].payload;
        assert!(matches!(payload, Payload::Command(_)), "only commands are lost: {payload:?}");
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
            assert_eq!(report.doubt, name == "MARKER", "{name}, byte {at}");
            repaired += store.damage_found();
            check(&store, &model);
        }
    }
    assert!(repaired > 300, "{repaired}");
}

#[test]
fn any_damage_to_one_file_costs_only_commands() {
    let (mut random, mut lost) = (Random(4), 0);
    for seed in 0..8 {
        let is_killed = seed % 2 == 1;
        let (disk, model) = if is_killed { killed(seed, 20 * seed) } else { stopped(seed, 10 + 20 * seed) };
        for name in disk.list().unwrap() {
            for n in 0..12 {
                let disk = disk.copy();
                match n {
                    0 => disk.remove(&name).unwrap(),
                    _ => disk.damage(&name, |bytes| damage_randomly(bytes, &mut random)),
                }
                let (store, _) = open_memory(&disk, repairing())
                    .unwrap_or_else(|e| panic!("seed {seed}, {name}, case {n}: {e}"));
                lost += store.damaged_entries().len();
                check(&store, &model);
            }
        }
    }
    assert!(lost > 100, "{lost}");
}

#[test]
fn without_outlines_wider_damage_is_rejected() {
    let (disk, model) = stopped(3, 120);
    remove_outlines(&disk);
    let (mut random, mut rejected) = (Random(4), 0);
    for name in disk.list().unwrap().iter().filter(|name| name.starts_with("journal")) {
        for _ in 0..50 {
            let disk = disk.copy();
            disk.damage(name, |bytes| damage_randomly(bytes, &mut random));
            match open_memory(&disk, repairing()) {
                Ok((store, _)) => check(&store, &model),
                Err(e) => {
                    assert!(e.to_string().contains("keep this data directory"), "{e}");
                    rejected += 1;
                }
            }
        }
    }
    assert!(rejected > 0);
}

/// Earlier releases write no outlines, and leave those that they find as they are.
#[test]
fn outlines_are_completed_after_a_run_without_them() {
    let (disk, mut model) = stopped(5, 60);
    let (store, mut random) = (open_memory(&disk, small()).unwrap().0, Random(6));
    for _ in 0..60 {
        put(&store, model.random_batch(&mut random, 4)).unwrap();
    }
    store.close();
    open_memory(&disk, repairing()).unwrap().0.close();
    for name in
        disk.list().unwrap().iter().filter(|name| name.starts_with("journal") || name.starts_with("COLD"))
    {
        disk.damage(name, Vec::clear);
    }
    let (store, report) = open_memory(&disk, repairing()).unwrap();
    assert!(!report.doubt);
    check(&store, &model);
}

#[test]
fn a_zeroed_end_of_the_journal_is_restored_in_doubt() {
    let (disk, model) = killed(1, 5);
    disk.damage(SEGMENT, |bytes| bytes[4096..].fill(0));
    disk.record();
    let (store, report) = open_memory(&disk, repairing()).unwrap();
    assert!(report.doubt, "the outline may lack further records");
    store.close();
    for at in 0..=disk.recorded() {
        for seed in 0..4 {
            let (store, report) = open_memory(&disk.after_power_cut(at, seed).0, repairing())
                .unwrap_or_else(|e| panic!("power cut {at}, seed {seed}: {e}"));
            assert!(report.doubt, "power cut {at}, seed {seed}");
            // A placeholder from before the start is reported once it has been read.
            for (group, held) in &model.groups {
                for index in held.entries.keys() {
                    let _ = store.entries(GroupId(*group), LogIndex(*index)..LogIndex(index + 1), u64::MAX);
                }
            }
            check(&store, &model);
        }
    }
}

/// Its outline shows that the record was acknowledged, so it is no torn write.
#[test]
fn the_last_record_of_a_killed_store_is_restored() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, repairing()).unwrap();
    put(&store, vec![create(1)]).unwrap();
    let (copied, copy) = std::sync::mpsc::channel();
    let original = disk.clone();
    store
        .submit(of(vec![append(1, 1, 1, 1, 2000)]), Box::new(move |_| copied.send(original.copy()).unwrap()));
    let disk = copy.recv().unwrap();
    disk.damage(SEGMENT, |bytes| bytes[4096 + 1000..][..100].fill(0));
    let (store, report) = open_memory(&disk, repairing()).unwrap();
    assert!(report.doubt);
    assert_eq!(store.damaged_entries(), [(GroupId(1), LogIndex(1))]);
}

#[test]
fn a_lost_marker_and_a_second_file_are_repaired_together() {
    let (disk, model) = stopped(3, 120);
    disk.remove("MARKER").unwrap();
    // A segment's header has its id at byte 24, and a live segment has an outline.
    let is_live = |name: &str| disk.read(&format!("outline-{:08x}", disk.read(name).unwrap()[24])).is_some();
    let names = disk.list().unwrap();
    for name in names.iter().filter(|name| name.starts_with('C') || (name.starts_with('j') && is_live(name)))
    {
        let disk = disk.copy();
        disk.damage(name, |bytes| bytes.iter_mut().skip(4096).take(4096).for_each(|byte| *byte = 0));
        check(&open_memory(&disk, repairing()).unwrap_or_else(|e| panic!("{name}: {e}")).0, &model);
    }
}

#[test]
fn a_damaged_outline_does_not_vouch_for_the_end_of_the_journal() {
    let (disk, _) = killed(1, 5);
    disk.remove(SEGMENT).unwrap();
    disk.damage("outline-00000001", |bytes| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    });
    assert!(open_memory(&disk, repairing()).is_err());
}

#[test]
fn power_cuts_leave_outlines_that_raise_no_alarm() {
    let disk = MemoryDisk::recording();
    let model = fill_and_close(open_memory(&disk, repairing()).unwrap().0, 7, 80);
    for at in (0..=disk.recorded()).step_by(3) {
        let (store, _) = open_memory(&disk.after_power_cut(at, at as u64).0, repairing())
            .unwrap_or_else(|e| panic!("power cut {at}: {e}"));
        assert_eq!(store.damaged_entries(), [], "power cut {at}");
    }
    // A clean shutdown has synced the outlines.
    let (disk, _) = disk.after_power_cut(disk.recorded(), 1);
    for name in disk.list().unwrap().iter().filter(|name| name.starts_with("journal")) {
        disk.damage(name, Vec::clear);
    }
    check(&open_memory(&disk, repairing()).unwrap().0, &model);
}

#[test]
fn a_command_with_a_flipped_bit_is_lost() {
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
        let (store, _) = open_memory(&disk, repairing()).unwrap();
        assert_eq!(store.term(GroupId(1), LogIndex(2)), Some(Term(1)));
        store.damaged_entries()
    };
    assert_eq!(open_with_damage_at(4), []);
    assert_eq!(open_with_damage_at(1000), [(GroupId(1), LogIndex(2))]);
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
        put(&store, vec![GroupWrite { entries: vec![entry.clone()], ..write(1) }]).unwrap();
        store.close();
        // An entry's header ends with its id and its kind.
        disk.damage(SEGMENT, |bytes| {
            let kind = bytes.windows(id.len()).position(|bytes| bytes == id).unwrap() + id.len();
            bytes[kind - 1..=kind].fill(COMMAND);
        });
        let (store, _) = open_memory(&disk, repairing()).unwrap();
        assert_eq!(store.entries(GroupId(1), index_range(2, 3), u64::MAX).unwrap(), [entry]);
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

/// Runs on the real sled.
#[test]
fn the_cold_tier_is_rebuilt_from_its_outline_with_all_its_commands() {
    let garble: fn(&mut Vec<u8>) = |bytes| *bytes = vec![0xa5; 100];
    let zero_block: fn(&mut Vec<u8>) = |bytes| bytes.iter_mut().take(4096).for_each(|b| *b = 0);
    let invert: fn(&mut Vec<u8>) = |bytes| {
        let middle = bytes.iter().rposition(|b| *b != 0).unwrap() / 2;
        bytes[middle..][..512].iter_mut().for_each(|b| *b = !*b);
    };
    for (batches, file, damage, has_outline) in [
        (5, "db", garble, true),
        (150, "conf", garble, true),
        (150, "snap.FFFFFFFFFFFFFFFF", garble, true),
        (150, "db", garble, true),
        (150, "db", zero_block, true),
        (150, "db", invert, true),
        (150, "db", garble, false),
    ] {
        let dir = memory_dir();
        let model = fill_and_close(LogStore::open(dir.path(), repairing()).unwrap().0, 2, batches);
        let list = |prefix: &str| -> Vec<_> {
            let files = std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
            files
                .filter(|file| file.file_name().to_str().unwrap().starts_with(prefix))
                .map(|f| f.path())
                .collect()
        };
        if !has_outline {
            list("outline-cold").iter().for_each(|path| std::fs::remove_file(path).unwrap());
        }
        let [cold] = &list("cold")[..] else { panic!("one generation") };
        let mut bytes = std::fs::read(cold.join(file)).unwrap_or_default();
        damage(&mut bytes);
        std::fs::write(cold.join(file), bytes).unwrap();
        let opened = LogStore::open(dir.path(), repairing());
        assert_eq!(opened.is_ok(), has_outline, "{file}: {opened:?}");
        assert_eq!(list("cold").len(), 1);
        if let Ok((store, report)) = opened {
            assert!(store.damage_found() > 0 && !report.doubt, "{file}");
            model.check(&store);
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
