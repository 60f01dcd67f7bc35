//! Damage while the store is open: it is found and repaired, and the next start succeeds without repairs.

use std::io;
use std::sync::{Arc, Mutex};

use pontoon_raft_core::log_view::LogView as _;
use pontoon_raft_core::types::*;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::disk::{Disk, DiskFile};
use pontoon_storage::{GroupWrite, Header, LogStore, Scrub};

use crate::common::*;

const SEGMENT: &str = "journal-00000001.seg";

/// Runs a whole pass, and returns the size of its largest step.
fn scrub(store: &LogStore) -> u64 {
    let mut scrub = Scrub::default();
    std::iter::from_fn(|| store.scrub(&mut scrub, 4096)).max().unwrap()
}

fn compact(store: &LogStore, group: u64, index: u64) {
    let term = store.term(GroupId(group), LogIndex(index)).unwrap().0;
    put(store, vec![GroupWrite { compact: Some(meta(index, term)), ..write(group) }]).unwrap();
}

/// Compacts the damaged entries, as a node does, until no damage is left.
fn finish_repair(store: &LogStore, model: &mut Model) {
    until("the repair", || {
        for (group, index) in store.damaged_entries() {
            let term = store.term(group, index).unwrap().0;
            let write = GroupWrite { compact: Some(meta(index.0, term)), ..write(group.0) };
            model.apply(&write);
            put(store, vec![write]).unwrap();
        }
        store.damage().is_empty()
    });
    assert_eq!(store.failed(), None);
}

/// Fills a store with three segments at most, so that no checkpoint runs after this.
fn fill_store(store: &LogStore, random: &mut Random, batches: u64) -> Model {
    store.initialize(Header { cluster: 1, ..Header::default() }).unwrap();
    store.put_note("note", b"value").unwrap();
    let mut model = Model::default();
    for _ in 0..batches {
        put(store, model.random_batch(random, 5)).unwrap();
    }
    until_stats(store, |stats| stats.live_segments <= 3 && stats.spare_segments > 0);
    model
}

/// Flips two bits in the data of an entry.
fn damage_entry(disk: &MemoryDisk, file: &str, data: &[u8]) {
    disk.damage(file, |bytes| {
        let at = bytes.windows(data.len()).position(|window| window == data).unwrap();
        bytes[at + 9] ^= 3;
    });
}

/// Damages one file of a running store for each seed, and checks the repair. Returns how much damage the stores have found.
fn damage_and_repair(seeds: std::ops::Range<u64>) -> u64 {
    let mut found = 0;
    for seed in seeds {
        let (disk, mut random) = (MemoryDisk::new(), Random(seed));
        let (store, _) = open_memory(&disk, small()).unwrap();
        let batches = random.between(1, 150);
        let mut model = fill_store(&store, &mut random, batches);
        // The first pass also waits for the checkpoint thread to become idle.
        scrub(&store);
        assert_eq!(store.damage_found(), 0, "seed {seed}");
        let names = disk.list().unwrap();
        let name = &names[random.between(0, names.len() as u64 - 1) as usize];
        let Some(used) = disk.read(name).and_then(|bytes| bytes.iter().rposition(|b| *b != 0)) else {
            continue;
        };
        let at = random.between(0, used as u64) as usize;
        match seed % 4 {
            0 => disk.damage(name, |bytes| bytes[at] ^= 1 << (seed % 7)),
            1 => disk.damage(name, |bytes| bytes[at..used.min(at + 512)].fill(0xa5)),
            2 => disk.damage(name, |bytes| bytes.truncate(at)),
            _ => disk.remove(name).unwrap(),
        }
        scrub(&store);
        finish_repair(&store, &mut model);
        found += store.damage_found();
        model.check(&store);
        for _ in 0..20 {
            put(&store, model.random_batch(&mut random, 5)).unwrap();
        }
        store.close();
        // A freed segment is not scrubbed, and only a repairing start removes it if it is truncated.
        let mut options = small();
        options.repair = seed % 4 == 2;
        let (store, report) =
            open_memory(&disk, options).unwrap_or_else(|e| panic!("seed {seed}, {name}: {e}"));
        assert!(!report.doubt && store.header().is_some(), "seed {seed}, {name}");
        assert_eq!(store.note("note").unwrap(), "value");
        model.check(&store);
    }
    found
}

#[test]
fn any_damage_to_any_file_is_repaired_while_the_store_runs() {
    // A repair mostly waits, so the seeds run concurrently.
    let threads: [_; 8] = std::array::from_fn(|n| {
        let first = 15 * n as u64;
        std::thread::spawn(move || damage_and_repair(first..first + 15))
    });
    let found: u64 = threads.into_iter().map(|thread| thread.join().unwrap()).sum();
    assert!(found > 50, "{found}");
}

#[test]
fn a_scrub_of_an_intact_store_takes_bounded_steps_and_finds_nothing_under_load() {
    let (store, _) = open_memory(&MemoryDisk::new(), small()).unwrap();
    put(&store, vec![create(9), append(9, 1, 1, 1, 100_000)]).unwrap();
    let mut position = Scrub::default();
    let steps: Vec<_> = std::iter::from_fn(|| store.scrub(&mut position, 4096)).collect();
    assert!(steps.iter().sum::<u64>() > 100_000 && steps.iter().all(|bytes| *bytes <= 4096), "{steps:?}");
    put(&store, vec![GroupWrite { destroy: true, ..write(9) }]).unwrap();
    let (mut model, mut random) = (Model::default(), Random(1));
    for _ in 0..600 {
        put(&store, model.random_batch(&mut random, 5)).unwrap();
        store.scrub(&mut position, 4096);
    }
    assert_eq!((store.damage_found(), store.failed()), (0, None));
    model.check(&store);
}

#[test]
fn a_checkpoint_passes_a_damaged_entry_which_stays_reported_until_it_is_compacted() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, small()).unwrap();
    put(&store, vec![create(1), append(1, 1, 3, 1, 1000), create(2)]).unwrap();
    // Move the journal's end to another block, because the writer restores the last block from its buffer.
    store.put_note("padding", &[0; 4096]).unwrap();
    damage_entry(&disk, SEGMENT, &fill(1, 2, 1, 1000));
    for index in 1..=100 {
        put(&store, vec![append(2, index, 1, 1, 1000)]).unwrap();
    }
    until("the segment is deleted", || disk.read(SEGMENT).is_none());
    let damage = store.damage();
    assert_eq!(
        (damage.len(), damage[0].file.as_str(), &damage[0].groups[..]),
        (1, SEGMENT, &[GroupId(1)][..])
    );
    assert_eq!((store.failed(), store.damage_found()), (None, 1));
    scrub(&store);
    store.close();

    let (store, _) = open_memory(&disk, small()).unwrap();
    assert_eq!(store.damaged_entries(), [(GroupId(1), LogIndex(2))]);
    assert!(store.entries(GroupId(1), index_range(2, 3), u64::MAX).is_err());
    assert!(store.reader(GroupId(1)).entries(index_range(1, 4), u64::MAX).is_err());
    let hole =
        Entry { index: LogIndex(2), term: Term(1), id: EntryId::NONE, payload: Payload::Command("".into()) };
    let outline = store.outline_reader(GroupId(1)).entries(index_range(1, 4), u64::MAX).unwrap();
    assert_eq!(outline, [entry(1, 1, 1, 1000), hole, entry(1, 3, 1, 1000)]);
    assert_eq!(all_entries(&store, 2).len(), 100);
    compact(&store, 1, 2);
    assert_eq!(store.damage(), []);
}

#[test]
fn a_power_cut_during_a_repair_never_yields_wrong_data() {
    let (disk, options) = (MemoryDisk::new(), repairing());
    let (store, _) = open_memory(&disk, options.clone()).unwrap();
    let mut model = Model::default();
    for write in [create(1), append(1, 1, 3, 1, 1000), create(2), append(2, 1, 3, 1, 1000)] {
        model.apply(&write);
        put(&store, vec![write]).unwrap();
    }
    until_stats(&store, |stats| stats.spare_segments > 0);
    disk.damage(SEGMENT, |bytes| bytes[4096 + 40] ^= 1);
    disk.record();
    scrub(&store);
    until("the repair", || store.damage().is_empty() && disk.read(SEGMENT).is_none());
    store.close();
    for at in 0..=disk.recorded() {
        for seed in 0..4 {
            let (cut, _) = disk.after_power_cut(at, seed);
            model.check(&open_memory(&cut, options.clone()).unwrap_or_else(|e| panic!("{at}: {e}")).0);
        }
    }
}

/// A disk on which all reads of one file fail.
#[derive(Clone, Debug, Default)]
struct Unreadable {
    disk: MemoryDisk,
    name: Arc<Mutex<&'static str>>,
}

#[derive(Debug)]
struct File(Arc<dyn DiskFile>, String, Unreadable);

impl Disk for Unreadable {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(File(self.disk.open(name)?, name.to_owned(), self.clone())))
    }
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }
    fn sync_names(&self) -> io::Result<()> {
        self.disk.sync_names()
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }
    fn place(&self) -> String {
        self.disk.place()
    }
}

impl DiskFile for File {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if *self.2.name.lock().unwrap() == self.1 {
            return Err(io::Error::other("injected read error"));
        }
        self.0.read_at(offset, out)
    }
    fn write_some_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_some_at(offset, bytes)
    }
    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}

#[test]
fn a_read_error_is_repaired_and_loses_nothing_if_it_is_transient() {
    for is_transient in [true, false] {
        let disk = Unreadable::default();
        let (store, _) = LogStore::open_on(Arc::new(disk.clone()), small()).unwrap();
        let mut model = Model::default();
        for write in [create(1), append(1, 1, 3, 1, 2000)] {
            model.apply(&write);
            put(&store, vec![write]).unwrap();
        }
        *disk.name.lock().unwrap() = SEGMENT;
        assert!(store.entries(GroupId(1), index_range(1, 2), u64::MAX).is_err());
        assert_eq!(store.damage()[0].groups, [GroupId(1)]);
        if is_transient {
            *disk.name.lock().unwrap() = "";
            until("the repair", || store.damage().is_empty());
        }
        finish_repair(&store, &mut model);
        assert_eq!(all_entries(&store, 1).len(), if is_transient { 3 } else { 0 });
        store.close();
        model.check(&LogStore::open_on(Arc::new(disk), small()).unwrap().0);
    }
}

#[test]
fn damage_to_sleds_files_is_gone_after_a_scrub() {
    let damages: [fn(&std::path::Path); 3] = [
        |cold| std::fs::remove_dir_all(cold).unwrap(),
        |cold| std::fs::write(cold.join("conf"), "garbage").unwrap(),
        |cold| {
            let db = std::fs::OpenOptions::new().write(true).open(cold.join("db")).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&db, &[0xa5; 4096], 0).unwrap();
        },
    ];
    for damage in damages {
        let dir = memory_dir();
        let mut options = small();
        options.cold_slack_bytes = 1 << 30;
        let (store, _) = LogStore::open(dir.path(), options.clone()).unwrap();
        let mut model = fill_store(&store, &mut Random(5), 150);
        assert!(store.stats().checkpoint_entries > 0);
        damage(&dir.path().join("cold"));
        scrub(&store);
        finish_repair(&store, &mut model);
        store.close();
        model.check(&LogStore::open(dir.path(), options).unwrap().0);
    }
}

#[test]
fn a_scrub_rewrites_sled_only_if_its_files_have_changed() {
    let dir = memory_dir();
    let mut options = small();
    options.cold_slack_bytes = 1 << 30;
    let (store, _) = LogStore::open(dir.path(), options.clone()).unwrap();
    let model = fill_store(&store, &mut Random(5), 150);
    let rewrites_after_scrub = || {
        scrub(&store);
        store.stats().cold_rewrites
    };
    assert_eq!([rewrites_after_scrub(), rewrites_after_scrub()], [1, 1]);
    let db = std::fs::OpenOptions::new().write(true).open(dir.path().join("cold-00000001/db")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&db, &[0xa5; 4], 100).unwrap();
    assert_eq!([rewrites_after_scrub(), rewrites_after_scrub()], [2, 2]);
    store.close();
    model.check(&LogStore::open(dir.path(), options).unwrap().0);
}

/// sled silently drops a damaged tail, and each prefix of a rewrite has a valid digest.
#[test]
fn a_rewritten_cold_tier_that_loses_its_tail_is_rejected() {
    let disk = MemoryDisk::new();
    let (store, _) = open_memory(&disk, small()).unwrap();
    fill_store(&store, &mut Random(5), 150);
    scrub(&store);
    store.close();
    let name = disk.list().unwrap().into_iter().find(|name| name.starts_with("COLD-")).unwrap();
    disk.damage(&name, |bytes| bytes.truncate(bytes.len() - 1));
    let error = open_memory(&disk, small()).unwrap_err();
    assert!(matches!(error, pontoon_storage::OpenError::ColdBehindMarker { .. }), "{error}");
}
