//! Damaged files of the engine: no wrong data, no effect on other keyspaces, and every kind of repair.
//!
//! Each test applies the same commands to a victim and to an undamaged twin, which is both the oracle and the peer.

mod salvage;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use pontoon_kv::repair::{LostKeys, ScrubCursor, StoppedEngine};
use pontoon_kv::{Command, Engine, EngineOptions, KeyspaceMachine, Limits};
use pontoon_node::state_machine::{Committed, MachineError, StateMachine as _};
use pontoon_proto::etcdserverpb::compare::CompareTarget;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use pontoon_proto::mvccpb::KeyValue;
use pontoon_proto::peer::v1::VersionsReply;
use pontoon_raft_core::types::{Entry, EntryId, GroupId, LogIndex, Payload, Term};
use proptest::prelude::{Rng as _, RngExt as _};
use proptest::test_runner::{RngAlgorithm, TestRng};

use crate::support::Running;

const KEYSPACES: usize = 5;
const BLOCK: usize = 4096;

fn rng(seed: u64) -> TestRng {
    TestRng::from_seed(
        RngAlgorithm::XorShift,
        &[(!seed).to_le_bytes(), (seed * 0x9e37_79b9).to_le_bytes()].concat(),
    )
}

fn noise(random: &mut TestRng, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    random.fill_bytes(&mut bytes);
    bytes
}

fn put(key: &str, value: &[u8]) -> Command {
    Command::Put(PutRequest {
        key: key.to_owned().into(),
        value: value.to_vec().into(),
        ..PutRequest::default()
    })
}

fn delete(key: &str) -> Command {
    Command::DeleteRange(DeleteRangeRequest { key: key.to_owned().into(), ..DeleteRangeRequest::default() })
}

fn group(at: usize) -> GroupId {
    GroupId(at as u64 + 1)
}

fn entry(machine: &KeyspaceMachine, command: &Command) -> [Committed; 1] {
    let (index, command) = (machine.applied().next(), Some(command.encode()));
    [Committed { index, term: Term(1), id: EntryId::NONE, command, wants_reply: false }]
}

fn read(machine: &KeyspaceMachine, key: &str, range_end: &str) -> Result<Vec<KeyValue>, String> {
    let request = RangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        ..RangeRequest::default()
    };
    machine.keyspace().range(&request).map(|found| found.kvs).map_err(|error| error.to_string())
}

fn read_all(machine: &KeyspaceMachine) -> Result<Vec<KeyValue>, String> {
    read(machine, "\0", "\0")
}

fn copy_state(
    from: &mut KeyspaceMachine,
    to: &mut KeyspaceMachine,
) -> Result<(), Box<dyn std::error::Error>> {
    let (mut snapshot, mut sink) = (from.snapshot()?, to.stage(from.applied())?);
    while let Some(chunk) = snapshot.read()? {
        sink.write(chunk)?;
    }
    sink.finish()?;
    Ok(to.activate(from.applied())?)
}

struct Store {
    /// `None` for a replica that is closed, has failed or cannot be opened.
    machines: Vec<Option<KeyspaceMachine>>,
    engine: Engine,
}

impl Store {
    fn open(dir: &Path) -> Self {
        // Without a cache, every read meets the disk.
        let engine =
            Engine::open(dir, &EngineOptions { cache_bytes: 0, ..EngineOptions::default() }).unwrap();
        Self { machines: (0..KEYSPACES).map(|at| engine.open_keyspace(group(at)).ok()).collect(), engine }
    }

    fn machine(&mut self, at: usize) -> &mut KeyspaceMachine {
        self.machines[at].as_mut().expect("the keyspace is open")
    }

    fn apply(&mut self, at: usize, command: &Command) -> Result<(), MachineError> {
        let machine = self.machine(at);
        machine.apply(&entry(machine, command)).map(drop)
    }

    /// Scrubs all data, and returns the damaged keyspaces.
    fn scrub(&self) -> BTreeSet<usize> {
        let (damage, mut cursor) = (self.engine.damage(), ScrubCursor::default());
        while damage.scrub(&mut cursor, 20_000).unwrap().is_some() {}
        damage.review(|| (0..KEYSPACES).map(group).collect()).unwrap();
        (0..KEYSPACES).filter(|at| damage.state(group(*at)).is_some()).collect()
    }

    /// Repairs a keyspace in place, with the versions that `peers` supply.
    fn mend(&self, at: usize, peers: &[&Self]) -> bool {
        let mut lost = self.engine.damage().lost_versions(group(at)).unwrap();
        while let Some(lost) = &mut lost
            && let Some(request) = lost.request(0)
        {
            if !peers.iter().any(|peer| lost.accept(peer.engine.damage().read_versions(&request).unwrap())) {
                lost.skip();
            }
        }
        self.engine.damage().mend_with(group(at), lost).unwrap()
    }

    /// Applies the commands that keyspace 1 has not applied yet, and waits for the removal of compacted versions.
    fn catch_up(&mut self, log: &[Command]) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for command in log.iter().skip(self.machine(1).applied().0 as usize) {
            self.apply(1, command).unwrap();
            if let Command::Compact(request) = command {
                runtime.block_on(self.machine(1).keyspace().compacted(request.revision));
            }
        }
    }

    fn reopen(&mut self, at: usize) {
        self.machines[at] = None;
        self.machines[at] = Some(self.engine.open_keyspace(group(at)).unwrap());
    }
}

struct Pair {
    victim: Store,
    twin: Store,
    dirs: [tempfile::TempDir; 2],
}

impl Pair {
    fn new() -> Self {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        Self { victim: Store::open(dirs[0].path()), twin: Store::open(dirs[1].path()), dirs }
    }

    fn dir(&self) -> PathBuf {
        self.dirs[0].path().to_owned()
    }

    fn apply(&mut self, at: usize, command: &Command) {
        self.twin.apply(at, command).unwrap();
        self.victim.apply(at, command).unwrap();
    }

    fn compact(&mut self, at: usize) {
        let revision = self.twin.machine(at).keyspace().revision();
        self.apply(at, &Command::Compact(CompactionRequest { revision, physical: false }));
        let keyspace = self.victim.machine(at).keyspace();
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(keyspace.compacted(revision));
    }

    fn checkpoint(&self) {
        self.victim.engine.damage().persist().unwrap();
    }

    /// Writes a random history in several checkpoints. The keyspaces differ in size, and the first stays empty.
    fn fill(&mut self, random: &mut TestRng) {
        for _ in 0..3 {
            for at in 1..KEYSPACES {
                for _ in 0..[0, 2, 10, 40, 90][at] {
                    let key = format!("{:060}", random.random_range(0..150));
                    let len = [10, 300, 3_000][random.random_range(0..3)];
                    let command = match random.random_range(0..20) {
                        0 => Command::LeaseGrant(LeaseGrantRequest {
                            id: random.random_range(1..1000),
                            ttl: 600,
                        }),
                        1..4 => delete(&key),
                        _ => put(&key, &noise(random, len)),
                    };
                    self.apply(at, &command);
                }
                if random.random_bool(0.3) {
                    self.compact(at);
                }
            }
            self.checkpoint();
        }
    }

    /// Closes the victim, runs `meanwhile` on its directory, and opens it again.
    fn restart(self, meanwhile: impl FnOnce(&Path)) -> Self {
        let Self { victim, twin, dirs } = self;
        drop(victim);
        meanwhile(dirs[0].path());
        Self { victim: Store::open(dirs[0].path()), twin, dirs }
    }

    fn assert_equal(&mut self, at: usize) {
        let (victim, twin) = (self.victim.machine(at), self.twin.machine(at));
        assert!(read_all(victim).unwrap() == read_all(twin).unwrap(), "keyspace {at}");
        assert_eq!(victim.keyspace().hash().unwrap(), twin.keyspace().hash().unwrap(), "keyspace {at}");
    }
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        fs::read_dir(dir.join("segments")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn flip(file: &Path, at: u64, mask: u8) {
    // An open engine may have deleted the file meanwhile.
    let (Ok(file), mut byte) = (fs::File::options().read(true).write(true).open(file), [0]) else { return };
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ mask], at).unwrap();
}

fn positions(file: &[u8], bytes: &[u8]) -> Vec<usize> {
    (0..file.len()).filter(|at| file[*at] == bytes[0] && file[*at..].starts_with(bytes)).collect()
}

/// Flips two bits in every copy of `bytes` in the segments. The engine would correct one.
fn flip_in(dir: &Path, bytes: &[u8]) {
    let mut copies = 0;
    for file in segments(dir) {
        for at in positions(&fs::read(&file).unwrap_or_default(), bytes) {
            flip(&file, at as u64, 3);
            copies += 1;
        }
    }
    assert!(copies > 0, "the bytes are not on disk");
}

/// Damages some segments. Returns their former contents.
fn damage_at_random(dir: &Path, random: &mut TestRng) -> Vec<(PathBuf, Vec<u8>)> {
    let before: Vec<_> =
        segments(dir).into_iter().filter_map(|file| Some((file.clone(), fs::read(file).ok()?))).collect();
    for _ in 0..random.random_range(1..4) {
        let file = &before[random.random_range(0..before.len())].0;
        let Some(len) = fs::metadata(file).ok().map(|metadata| metadata.len()).filter(|len| *len > 0) else {
            continue;
        };
        // The small tables and the branches are at the end of a file.
        let from = if random.random_bool(0.5) { len.saturating_sub(6_000) } else { 0 };
        match random.random_range(0..10) {
            0 => fs::remove_file(file).unwrap(),
            1 => fs::File::options()
                .write(true)
                .open(file)
                .unwrap()
                .set_len(random.random_range(from..len))
                .unwrap(),
            _ => flip(file, random.random_range(from..len), 3u8.rotate_left(random.random_range(0..8))),
        }
    }
    before
}

fn seeds() -> std::ops::Range<u64> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("PONTOON_FIRST_SEED", 0);
    first..first + number("PONTOON_SEEDS", 24)
}

/// Reads and writes all keyspaces, the writes in one shared batch. Returns the keyspaces that failed.
fn exercise(pair: &mut Pair, random: &mut TestRng) -> BTreeSet<usize> {
    let mut failed = BTreeSet::new();
    let command = put(&format!("{:060}", random.random_range(0..150)), b"after the damage");
    for at in 0..KEYSPACES {
        match pair.victim.machines[at].as_ref().map(read_all) {
            Some(Ok(found)) => {
                assert!(found == read_all(pair.twin.machine(at)).unwrap(), "wrong data in keyspace {at}");
            }
            _ => _ = failed.insert(at),
        }
        pair.twin.apply(at, &command).unwrap();
        pair.victim.machines[at].take_if(|machine| machine.prepare(&entry(machine, &command)).is_err());
    }
    for (at, machine) in pair.victim.machines[..KEYSPACES].iter_mut().enumerate() {
        machine.take_if(|machine| machine.publish().is_err());
        failed.extend(machine.is_none().then_some(at));
    }
    failed
}

#[test]
fn random_damage_fails_only_damaged_keyspaces_and_is_repaired() {
    let (mut repaired, mut spared) = (0, 0);
    // Seed 56 damages the metadata together with the roots of other tables, while the engine is open.
    for seed in seeds().chain([56]) {
        eprintln!("PONTOON_FIRST_SEED={seed} PONTOON_SEEDS=1");
        let (mut pair, random) = (Pair::new(), &mut rng(seed));
        pair.fill(random);
        if random.random_bool(0.5) {
            pair = pair.restart(|dir| drop(damage_at_random(dir, random)));
        } else {
            damage_at_random(&pair.dir(), random);
        }
        let failed = exercise(&mut pair, random);
        let restarts = random.random_bool(0.3);
        if restarts {
            pair = pair.restart(|_| ());
        }
        let damaged = pair.victim.scrub();
        // Until all of several adjacent damaged pages are isolated, the engine can suspect a neighbour too.
        for at in failed.difference(&damaged) {
            assert!(
                restarts || pair.victim.engine.damage().found() > 1,
                "the undamaged keyspace {at} has failed"
            );
            pair.victim.reopen(*at);
            copy_state(pair.twin.machine(*at), pair.victim.machine(*at)).unwrap();
        }
        assert!(exercise(&mut pair, random).is_subset(&damaged), "an undamaged keyspace has failed");
        let damage = pair.victim.engine.damage();
        for &at in &damaged {
            if !pair.victim.mend(at, &[&pair.twin]) {
                pair.victim.machines[at] = None;
                damage.set_aside(group(at)).unwrap();
            }
            pair.victim.reopen(at);
            if pair.victim.machine(at).applied() < pair.twin.machine(at).applied() {
                copy_state(pair.twin.machine(at), pair.victim.machine(at)).unwrap();
            }
            assert!(damage.finish(group(at)).unwrap());
        }
        damage.finish_all().unwrap();
        drop(damage);
        (repaired, spared) = (
            repaired + damaged.len(),
            spared + if damaged.is_empty() { 0 } else { KEYSPACES - damaged.len() },
        );
        // The deletion of the old states ends the holes, and resumes after a restart.
        pair = pair.restart(|_| ());
        while pair.victim.scrub().len() + usize::from(pair.victim.engine.is_suspect()) > 0 {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        (0..KEYSPACES).for_each(|at| pair.assert_equal(at));
        pair.restart(|dir| {
            assert!(StoppedEngine::open(dir).unwrap().damaged_files().is_empty());
            assert_eq!(fs::read(dir.join("MANIFEST")).unwrap()[4], 1, "earlier releases can read it again");
        });
    }
    assert!(seeds().count() < 10 || (repaired > 0 && spared > 0), "{repaired} repaired, {spared} spared");
}

/// A volume that returns wrong data for a while must not cost the only copy anything.
#[test]
fn damage_that_goes_away_loses_nothing() {
    for seed in seeds() {
        eprintln!("PONTOON_FIRST_SEED={seed} PONTOON_SEEDS=1");
        let (mut pair, random) = (Pair::new(), &mut rng(seed));
        pair.fill(random);
        let mut before = Vec::new();
        pair = pair.restart(|dir| before = damage_at_random(dir, random));
        let damaged = pair.victim.scrub();
        for at in (0..KEYSPACES).filter(|at| !damaged.contains(at)) {
            pair.victim.reopen(at);
            pair.apply(at, &put("meanwhile", b"1"));
        }
        pair.checkpoint();
        let needed = |file: &Path| file.exists() || !damaged.is_empty();
        before
            .iter()
            .filter(|(file, _)| needed(file))
            .for_each(|(file, bytes)| fs::write(file, bytes).unwrap());
        assert_eq!(pair.victim.scrub(), BTreeSet::new());
        for at in 0..KEYSPACES {
            pair.victim.reopen(at);
            pair.assert_equal(at);
        }
    }
}

/// Compactions leave the key ranges of a keyspace's first and last page overlapping those of its neighbours.
#[test]
fn a_damaged_value_concerns_only_its_keyspace() {
    for (at, last) in [(1, false), (2, true), (4, true)] {
        let (mut pair, random) = (Pair::new(), &mut rng(7));
        let values: Vec<_> = (0..2 * KEYSPACES).map(|_| noise(random, 20_000)).collect();
        for at in 1..KEYSPACES {
            (0..3).for_each(|_| pair.apply(at, &put("first", &noise(random, 20_000))));
            pair.apply(at, &put("first", &values[2 * at]));
            pair.apply(at, &put("last", &values[2 * at + 1]));
            pair.compact(at);
        }
        pair.checkpoint();
        flip_in(&pair.dir(), &values[2 * at + usize::from(last)][..32]);
        assert_eq!(exercise(&mut pair, random), BTreeSet::from([at]));
        assert_eq!(pair.victim.scrub(), BTreeSet::from([at]));
        let (lost, readable) = if last { ("last", "first") } else { ("first", "last") };
        assert!(read(pair.victim.machine(at), lost, "").unwrap_err().contains(".seg is damaged"));
        assert_eq!(read(pair.victim.machine(at), readable, "").unwrap().len(), 1);
        let mut new = pair.victim.engine.open_keyspace(GroupId(99)).unwrap();
        new.apply(&entry(&new, &put("k", b"v"))).unwrap();
    }
}

/// Returns a pair whose keyspace 1 has lost the value of `lost`, an overwrite of `overwritten`, and the deletion of
/// `deleted`.
fn with_a_lost_page() -> Pair {
    let (mut pair, random) = (Pair::new(), &mut rng(1));
    // The last value fills its page, so that the later writes get another one.
    for (key, len) in [("deleted", 200), ("overwritten", 200), ("kept", 17_000)] {
        pair.apply(1, &put(key, &noise(random, len)));
    }
    pair.checkpoint();
    let marker = noise(random, 500);
    for command in [delete("deleted"), put("lost", &marker), put("overwritten", b"new")] {
        pair.apply(1, &command);
    }
    pair.restart(|dir| flip_in(dir, &marker[..32]))
}

#[test]
fn deleting_the_lost_keys_and_compacting_repairs_the_only_copy() {
    let mut pair = with_a_lost_page();
    assert_eq!(pair.victim.scrub(), BTreeSet::from([1]));
    let damage = pair.victim.engine.damage();
    for command in [delete("lost"), put("overwritten", b"newer")] {
        pair.compact(1);
        assert!(!damage.mend_keyspace(group(1)).unwrap(), "a key still needs the page");
        pair.apply(1, &command);
    }
    assert!(!damage.mend_keyspace(group(1)).unwrap(), "a past revision still needs the page");
    pair.compact(1);
    assert!(damage.mend_keyspace(group(1)).unwrap());
    assert_eq!(pair.victim.scrub(), BTreeSet::new());
    pair.assert_equal(1);
    // A snapshot must not bring back the key whose deletion was lost.
    let mut copy = pair.twin.engine.open_keyspace(GroupId(99)).unwrap();
    copy_state(pair.victim.machine(1), &mut copy).unwrap();
    let keys: Vec<_> = read_all(&copy).unwrap().into_iter().map(|kv| kv.key).collect();
    assert_eq!(keys, ["kept", "overwritten"]);
}

/// Returns puts, deletions and compactions of few keys, and the beginnings of the large values among them.
fn random_log(random: &mut TestRng) -> (Vec<Command>, Vec<Vec<u8>>) {
    let (mut log, mut large, mut live, mut revision) = (Vec::new(), Vec::new(), BTreeSet::new(), 1);
    let compacts = random.random_bool(0.8);
    for n in 1..=150 {
        let key = random.random_range(0..25).to_string();
        if compacts && n % 25 == 0 {
            log.push(Command::Compact(CompactionRequest { revision: revision - n % 2 * 5, physical: false }));
            continue;
        }
        revision += 1;
        let value = noise(random, if n % 10 == 1 { 8_000 } else { 300 });
        if value.len() < 8_000 && random.random_bool(0.3) && live.remove(&key) {
            log.push(delete(&key));
        } else {
            large.extend((n % 20 == 1).then(|| value[..32].to_vec()));
            log.push(put(&key, &value));
            live.insert(key);
        }
    }
    (log, large)
}

/// The replicas are at different indexes, so each has removed versions that another has lost, or has kept ones that another has
/// removed.
#[test]
fn replicas_with_different_damage_heal_each_other_in_place() {
    let mut healed = 0;
    for seed in seeds().step_by(3) {
        eprintln!("PONTOON_FIRST_SEED={seed} PONTOON_SEEDS=1");
        let random = &mut rng(seed);
        let ((log, large), dirs) = (random_log(random), [(); 4].map(|()| tempfile::tempdir().unwrap()));
        let [mut oracle, a, b, c] = dirs.each_ref().map(|dir| Store::open(dir.path()));
        let mut stores = [a, b, c];
        for (n, store) in stores.iter_mut().enumerate() {
            let damaged_at = random.random_range(65..125);
            for end in [random.random_range(0..damaged_at), damaged_at] {
                store.catch_up(&log[..end]);
                store.engine.damage().persist().unwrap();
            }
            // The removal of compacted versions may have taken the value from the disk.
            for file in segments(dirs[n + 1].path()) {
                let copies = positions(&fs::read(&file).unwrap_or_default(), &large[n + seed as usize % 2]);
                copies.into_iter().for_each(|at| flip(&file, at as u64, 3));
            }
            healed += store.scrub().len();
            store.catch_up(&log[..random.random_range(damaged_at..log.len())]);
        }
        for is_level in [false, true] {
            stores.iter_mut().filter(|_| is_level).for_each(|store| store.catch_up(&log));
            for n in 0..3 {
                let peers = [&stores[(n + 1) % 3], &stores[(n + 2) % 3]];
                let is_intact = stores[n].engine.damage().of(group(1)).is_none() || stores[n].mend(1, &peers);
                assert!(is_intact || !is_level, "store {n}");
                // The review resumes the removal of compacted versions.
                assert_eq!(stores[n].scrub().is_empty(), is_intact);
            }
        }
        let expected = |store: &mut Store| {
            let keyspace = store.machine(1).keyspace();
            (keyspace.hash().unwrap(), read_all(store.machine(1)).unwrap())
        };
        oracle.catch_up(&log);
        let before = expected(&mut oracle);
        let revision = oracle.machine(1).keyspace().revision() + 1;
        let last = [put("last", b""), Command::Compact(CompactionRequest { revision, physical: false })];
        let log = [&log[..], &last].concat();
        oracle.catch_up(&log);
        for (n, store) in stores.iter_mut().enumerate() {
            assert!(expected(store) == before, "store {n}");
            // A version that no compaction finds would stay in the size, and come back to life in a snapshot.
            store.catch_up(&log);
            let sizes = [&mut *store, &mut oracle].map(|it| it.machine(1).keyspace().size_bytes());
            assert_eq!(sizes[0], sizes[1], "store {n}");
            let mut copy = store.engine.open_keyspace(GroupId(99)).unwrap();
            copy_state(store.machine(1), &mut copy).unwrap();
            assert!(read_all(&copy) == read_all(oracle.machine(1)), "store {n}");
        }
    }
    assert!(healed >= seeds().count() / 8, "only {healed} replicas were damaged");
}

#[test]
fn a_repair_in_place_moves_one_page_and_rejects_what_does_not_fit_into_the_hole() {
    let (mut pair, random) = (Pair::new(), &mut rng(1));
    let values: Vec<_> = (0..400).map(|_| noise(random, 5_000)).collect();
    values.iter().enumerate().for_each(|(n, value)| pair.apply(1, &put(&n.to_string(), value)));
    pair = pair.restart(|dir| flip_in(dir, &values[200][..32]));
    assert_eq!(pair.victim.scrub(), BTreeSet::from([1]));
    let (damage, written) = (pair.victim.engine.damage(), pair.victim.engine.disk_usage().written_bytes);
    let lost = || damage.lost_versions(group(1)).unwrap().unwrap();
    let reply = pair.twin.engine.damage().read_versions(&lost().request(0).unwrap()).unwrap();
    assert!((1..=3).contains(&reply.versions.len()), "{} versions", reply.versions.len());
    let mend_with = |change: fn(&mut VersionsReply)| {
        let (mut lost, mut reply) = (lost(), reply.clone());
        change(&mut reply);
        lost.accept(reply) && damage.mend_with(group(1), Some(lost)).unwrap()
    };
    assert!(!mend_with(|reply| drop(reply.versions.pop())));
    assert!(!mend_with(|reply| reply.versions[0].position.as_mut().unwrap().revision -= 1));
    assert!(!mend_with(|reply| reply.versions[0].record.truncate(2)));
    assert!(!mend_with(|reply| reply.versions[0].record.truncate(100)));
    assert!(!mend_with(|reply| reply.end.as_mut().unwrap().revision = i64::MAX));
    assert!(!mend_with(|reply| reply.compacted = reply.end));
    assert!(mend_with(|_| ()));
    pair.checkpoint();
    let written = pair.victim.engine.disk_usage().written_bytes - written;
    assert!(written < 64 << 10, "{written} bytes were written");
    pair.assert_equal(1);
}

#[test]
fn a_replica_that_a_damaged_page_has_stopped_is_not_replaced_as_failing() {
    let mut pair = with_a_lost_page();
    let keep = Command::Put(PutRequest { key: "lost".into(), ignore_value: true, ..PutRequest::default() });
    pair.victim.apply(1, &keep).unwrap_err();
    pair.victim.scrub();
    assert!(pair.victim.mend(1, &[&pair.twin]));
    let damage = pair.victim.engine.damage();
    [1, 2].into_iter().for_each(|at| damage.report_failing(group(at)));
    assert_eq!(damage.take_failing(), BTreeSet::from([group(2)]));
    pair.victim.reopen(1);
    pair.apply(1, &keep);
    pair.assert_equal(1);
}

/// In the log, each of these writes would stop the only replica for good.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_reads_a_lost_value_is_rejected_before_it_is_proposed() {
    let (dir, value) = (tempfile::tempdir().unwrap(), noise(&mut rng(1), 20_000));
    let mut machine =
        Engine::open(dir.path(), &EngineOptions::default()).unwrap().open_keyspace(GroupId(0)).unwrap();
    for command in [put("lost", &value), put("kept", b"v")] {
        machine.apply(&entry(&machine, &command)).unwrap();
    }
    drop(machine);
    flip_in(dir.path(), &value[..32]);
    let running = Running::start_in(dir, Limits::default(), &EngineOptions::default()).await;
    let mut kv = KvClient::new(running.channel().await);
    let op = |request| vec![RequestOp { request: Some(request) }];
    let write = PutRequest { key: "lost".into(), ..PutRequest::default() };
    let removal = DeleteRangeRequest { key: "lost".into(), ..DeleteRangeRequest::default() };
    let swap_if = |key: &'static str| TxnRequest {
        compare: vec![Compare { key: key.into(), target: CompareTarget::Value.into(), ..Compare::default() }],
        success: op(Request::RequestPut(write.clone())),
        failure: Vec::new(),
    };
    let get = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    let nested = TxnRequest { failure: op(Request::RequestRange(get)), ..swap_if("kept") };
    let results = [
        kv.txn(swap_if("lost")).await.map(drop),
        kv.txn(TxnRequest { success: op(Request::RequestTxn(nested)), ..TxnRequest::default() })
            .await
            .map(drop),
        kv.put(PutRequest { prev_kv: true, ..write.clone() }).await.map(drop),
        kv.put(PutRequest { ignore_value: true, ..write.clone() }).await.map(drop),
        kv.delete_range(DeleteRangeRequest { prev_kv: true, ..removal.clone() }).await.map(drop),
    ];
    for result in results {
        assert!(result.unwrap_err().message().contains("copy of the data is damaged"));
    }
    assert_eq!(running.applied(0), LogIndex(2));
    kv.txn(swap_if("kept")).await.unwrap();
    assert_eq!(kv.delete_range(removal).await.unwrap().into_inner().deleted, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_list_over_a_damaged_page_fails_with_a_status_that_clients_retry() {
    let (dir, random) = (tempfile::tempdir().unwrap(), &mut rng(1));
    let values: Vec<_> = (0..40).map(|_| noise(random, 20_000)).collect();
    let mut machine =
        Engine::open(dir.path(), &EngineOptions::default()).unwrap().open_keyspace(GroupId(0)).unwrap();
    for (at, value) in values.iter().enumerate() {
        machine.apply(&entry(&machine, &put(&format!("k{at:02}"), value))).unwrap();
    }
    drop(machine);
    flip_in(dir.path(), &values[25][..32]);
    let running = Running::start_in(dir, Limits::default(), &EngineOptions::default()).await;
    let mut kv = KvClient::new(running.channel().await);
    for first in ["k00", "k25"] {
        let list = RangeRequest { key: first.into(), range_end: "l".into(), ..RangeRequest::default() };
        assert_eq!(kv.range(list).await.unwrap_err().code(), tonic::Code::Unavailable);
    }
}

#[test]
fn a_state_that_is_set_aside_survives_a_restart_and_can_be_taken_back() {
    let mut pair = with_a_lost_page();
    pair.victim.scrub();
    pair.victim.machines[1] = None;
    pair.victim.engine.damage().set_aside(group(1)).unwrap();
    pair = pair.restart(|_| ());
    let damage = pair.victim.engine.damage();
    assert_eq!(pair.victim.machine(1).applied().0, 0);
    assert!(!damage.finish(group(1)).unwrap(), "there is no replacement yet");
    pair.victim.machines[1] = None;
    damage.take_back(group(1)).unwrap();
    pair.victim.reopen(1);
    assert_eq!(read(pair.victim.machine(1), "kept", ""), read(pair.twin.machine(1), "kept", ""));
    assert!(read(pair.victim.machine(1), "lost", "").is_err());
}

#[test]
fn a_damaged_list_of_keys_is_rebuilt_from_the_history() {
    let mut pair = Pair::new();
    // The random suffixes keep the pages from being compressed.
    let (mut random, letter) = (rng(1), |byte: u8| char::from(byte & 0x7f));
    let mut key =
        |n| format!("key-{n:03}{}", noise(&mut random, 200).into_iter().map(letter).collect::<String>());
    let keys: Vec<_> = (0..200).map(&mut key).collect();
    for key in &keys {
        pair.apply(2, &put(key, b"v"));
    }
    pair.apply(2, &delete(&keys[101]));
    // Only the table of current keys has the slot's prefix directly before a key.
    pair = pair.restart(|dir| flip_in(dir, b"\x01\x03key-100"));
    assert!(pair.victim.scrub().contains(&2));
    assert!(pair.victim.engine.damage().mend_keyspace(group(2)).unwrap());
    pair.assert_equal(2);
}

/// `tests/golden/labels` is the directory of this test before the damage. `PONTOON_WRITE_GOLDEN_LABELS` names a directory to write
/// it to.
#[test]
fn a_directory_opens_whole_with_a_flipped_bit_in_a_page_and_a_zeroed_block_of_the_manifest() {
    let value = noise(&mut rng(1), 1_000);
    if let Some(to) = std::env::var_os("PONTOON_WRITE_GOLDEN_LABELS") {
        let mut pair = Pair::new();
        pair.apply(1, &put("key", &value));
        pair.restart(|dir| crate::golden::copy(dir, Path::new(&to)));
    }
    for block in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        crate::golden::copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/labels"), dir.path());
        let mut manifest = fs::read(dir.path().join("MANIFEST")).unwrap();
        manifest[block * BLOCK..][..BLOCK].fill(0);
        fs::write(dir.path().join("MANIFEST"), manifest).unwrap();
        // The value's leaf begins the last segment.
        flip(&segments(dir.path()).pop().unwrap(), 500, 1);
        assert_eq!(StoppedEngine::open(dir.path()).unwrap().corrected.len(), 2);
        let mut store = Store::open(dir.path());
        assert_eq!(read(store.machine(1), "key", "").unwrap()[0].value.len(), value.len());
        assert_eq!((store.scrub(), store.engine.damage().found()), (BTreeSet::new(), 2));
        drop(store);
        assert_eq!(StoppedEngine::open(dir.path()).unwrap().corrected, [""; 0]);
    }
}

#[test]
fn a_flipped_bit_in_any_page_fails_no_request_and_damages_no_keyspace() {
    let mut found = 0;
    let (mut pair, random) = (Pair::new(), &mut rng(seeds().start));
    pair.fill(random);
    for round in 0..40 {
        pair = pair.restart(|dir| {
            // The small tables and the branches are at the end of the newest file.
            let files = segments(dir);
            let file =
                &files[if round % 4 == 0 { random.random_range(0..files.len()) } else { files.len() - 1 }];
            let len = fs::metadata(file).unwrap().len();
            flip(file, random.random_range(len.saturating_sub(6_000)..len), 1 << random.random_range(0..8));
        });
        if round % 2 == 0 {
            assert_eq!(exercise(&mut pair, random), BTreeSet::new(), "round {round}");
        }
        assert_eq!(pair.victim.scrub(), BTreeSet::new(), "round {round}");
        found += pair.victim.engine.damage().found();
    }
    assert!(found >= 10, "only {found} bits were in live pages");
    (0..KEYSPACES).for_each(|at| pair.assert_equal(at));
}

/// `tests/golden/manifest-2` is the directory of [`with_a_lost_page`] after a scrub. `PONTOON_WRITE_GOLDEN` names a directory
/// to write it to.
#[test]
fn a_directory_with_a_hole_opens_and_never_takes_a_lost_key_for_absent() {
    if let Some(to) = std::env::var_os("PONTOON_WRITE_GOLDEN") {
        let pair = with_a_lost_page();
        pair.victim.scrub();
        pair.restart(|dir| crate::golden::copy(dir, Path::new(&to)));
    }
    let dir = tempfile::tempdir().unwrap();
    crate::golden::copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/manifest-2"), dir.path());
    assert_eq!(fs::read(dir.path().join("MANIFEST")).unwrap()[4], 2);
    let mut store = Store::open(dir.path());
    assert_eq!(read(store.machine(1), "kept", "").unwrap()[0].value.len(), 17_000);
    assert!(read(store.machine(1), "lost", "").unwrap_err().contains("is damaged"));
    assert_eq!(store.scrub(), BTreeSet::from([1]));
}

/// The bytes that this thread has made the kernel fetch from devices.
#[cfg(target_os = "linux")]
fn device_read_bytes() -> Option<u64> {
    let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok())
}

#[test]
#[cfg(target_os = "linux")]
fn the_scrub_reads_the_device_although_the_kernel_has_the_files_cached() {
    let (mut pair, random) = (Pair::new(), &mut rng(1));
    (0..20).for_each(|n| pair.apply(1, &put(&n.to_string(), &noise(random, 50_000))));
    pair.checkpoint();
    let read_files = || segments(&pair.dir()).into_iter().for_each(|file| drop(fs::read(file)));
    for file in segments(&pair.dir()).into_iter().filter_map(|file| fs::File::open(file).ok()) {
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    }
    let uncached = device_read_bytes();
    read_files();
    let cached = device_read_bytes();
    if cached == uncached {
        eprintln!("skipped: the temporary directory is not on a block device");
        return;
    }
    assert_eq!(pair.victim.scrub(), BTreeSet::new());
    assert!(device_read_bytes() >= cached.map(|bytes| bytes + 1_000_000));
}
