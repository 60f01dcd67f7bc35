//! The salvage of a stopped engine exports every intact key and no wrong one, and reports what is missing.

use super::*;

#[test]
fn salvage_exports_the_readable_keys_and_lists_the_lost_ones() {
    let Pair { victim, twin, dirs } = with_a_lost_page();
    assert!(StoppedEngine::open(dirs[0].path()).is_err_and(|error| !error.is_damage()), "it is in use");
    drop((victim, twin));
    let stopped = StoppedEngine::open(dirs[0].path()).unwrap();
    let states = stopped.states().unwrap();
    let damaged: Vec<_> = states.iter().filter(|state| !state.damaged_files.is_empty()).collect();
    assert_eq!(damaged.iter().map(|state| state.group).collect::<Vec<_>>(), [Some(group(1))]);
    let mut file = Vec::new();
    let salvaged = stopped.export_keyspace(damaged[0], &mut file).unwrap();
    let lost = LostKeys { first: b"lost".to_vec(), last: Some(b"overwritten".to_vec()), count: Some(2) };
    assert_eq!(salvaged.lost_keys, [lost]);
    let has = |key: &str| !positions(&file, key.as_bytes()).is_empty();
    assert_eq!(["kept", "deleted", "overwritten"].map(has), [true, false, false]);
}

/// Exports each keyspace of a closed engine that is found, and restores it. Returns its keys, and whether any loss was reported.
fn salvage_all(dir: &Path) -> BTreeMap<usize, (Vec<KeyValue>, bool)> {
    let (stopped, scratch) = (StoppedEngine::open(dir).unwrap(), tempfile::tempdir().unwrap());
    let (mut store, mut found) = (Store::open(scratch.path()), BTreeMap::new());
    for state in stopped.states().unwrap() {
        let (at, mut file) = (state.slot as usize - 1, Vec::new());
        let salvaged = stopped.export_keyspace(&state, &mut file).unwrap();
        // Make the export a snapshot at index 1: set the header's applied index, and the checksum.
        let end = file.len() - 4;
        file[5..13].copy_from_slice(&1u64.to_le_bytes());
        let crc = crc32c::crc32c(&file[..end]);
        file[end..].copy_from_slice(&crc.to_le_bytes());
        let mut sink = store.machine(at).stage(LogIndex(1)).unwrap();
        sink.write(file.into()).and_then(|()| sink.finish()).unwrap();
        store.machine(at).activate(LogIndex(1)).unwrap();
        let reports_loss = !(salvaged.lost_keys.is_empty() && salvaged.lost_other.is_empty());
        found.insert(at, (read(store.machine(at), "\0", "filler").unwrap(), reports_loss));
    }
    found
}

/// Returns the keys of each keyspace, and the directory of the closed engine.
fn filled_and_closed(seed: u64) -> (Vec<Vec<KeyValue>>, tempfile::TempDir) {
    let mut pair = Pair::new();
    pair.fill(&mut rng(seed));
    let expected = (0..KEYSPACES).map(|at| read_all(pair.twin.machine(at)).unwrap()).collect();
    // The last leaf of values holds only this key, so damage to the end of the last checkpoint must cost no other.
    for _ in 0..2 {
        pair.checkpoint();
        pair.apply(KEYSPACES - 1, &put("filler", &noise(&mut rng(seed), 20_000)));
    }
    let Pair { victim, twin, dirs: [dir, _] } = pair;
    drop((victim, twin));
    (expected, dir)
}

#[test]
fn salvage_finds_all_keys_without_an_intact_manifest() {
    for seed in seeds().step_by(6) {
        let (expected, dir) = filled_and_closed(seed);
        let manifest = dir.path().join("MANIFEST");
        let intact = fs::read(&manifest).unwrap();
        for (zeroed, is_lost) in [(0..BLOCK, false), (BLOCK..2 * BLOCK, false), (0..2 * BLOCK, true)] {
            let mut bytes = intact.clone();
            bytes[zeroed].fill(0);
            fs::write(&manifest, bytes).unwrap();
            let stopped = StoppedEngine::open(dir.path()).unwrap();
            assert_eq!((stopped.manifest_error.is_some(), stopped.corrected.is_empty()), (is_lost, is_lost));
            drop(stopped);
            let all = expected.iter().map(|keys| (keys.clone(), is_lost)).enumerate().collect();
            assert!(salvage_all(dir.path()) == all, "seed {seed}");
        }
    }
}

#[test]
fn salvage_loses_only_the_values_in_a_zeroed_block_and_exports_no_wrong_one() {
    let (mut pair, random) = (Pair::new(), &mut rng(1));
    // Each value fills a page. The branches follow the last value directly, so one block can take both.
    for n in 0..6 {
        pair.apply(1 + n % 2, &put(&n.to_string(), &noise(random, 9_000)));
    }
    let expected = [1, 2].map(|at| read_all(pair.twin.machine(at)).unwrap());
    let Pair { victim, twin, dirs: [dir, _] } = pair;
    drop((victim, twin));
    for file in segments(dir.path()) {
        let intact = fs::read(&file).unwrap();
        for end in (1..=intact.len()).rev().step_by(BLOCK) {
            let mut zeroed = intact.clone();
            zeroed[end.saturating_sub(BLOCK)..end].fill(0);
            fs::write(&file, zeroed).unwrap();
            let (found, mut lost) = (salvage_all(dir.path()), 0);
            for (at, expected) in (1..).zip(&expected) {
                let (keys, reports_loss) = &found[&at];
                assert!(keys.iter().all(|kv| expected.contains(kv)), "a wrong value, with zeros up to {end}");
                assert!(keys == expected || *reports_loss, "a silent loss, with zeros up to {end}");
                lost += expected.len() - keys.len();
            }
            assert!(lost <= 2, "{lost} values are lost, with zeros up to {end}");
        }
        fs::write(&file, intact).unwrap();
    }
}

/// The roots are at the end of the newest segment.
#[test]
fn salvage_finds_the_keys_below_a_damaged_root_and_reports_every_difference() {
    let (expected, dir) = filled_and_closed(seeds().start);
    let total: usize = expected.iter().map(Vec::len).sum();
    let newest = segments(dir.path()).pop().unwrap();
    let intact = fs::read(&newest).unwrap();
    let check = |what: String, lost_max: usize| {
        let (found, mut lost) = (salvage_all(dir.path()), 0);
        for (at, expected) in expected.iter().enumerate().filter(|(_, keys)| !keys.is_empty()) {
            let Some((keys, reports_loss)) = found.get(&at) else {
                assert!(StoppedEngine::open(dir.path()).unwrap().may_lack_states(), "{what}");
                lost += expected.len();
                continue;
            };
            assert!(keys == expected || *reports_loss, "{what}: keyspace {at} differs silently");
            lost += expected.iter().filter(|kv| !keys.contains(kv)).count();
        }
        eprintln!("{what}: {lost} of {total} keys lost");
        assert!(lost <= lost_max, "{what}");
        fs::write(&newest, &intact).unwrap();
    };
    for from_end in (1..intact.len().min(4000)).step_by(250) {
        flip(&newest, (intact.len() - from_end) as u64, 6);
        check(format!("two bits {from_end} bytes from the end"), 0);
    }
    let mut zeroed = intact.clone();
    zeroed[intact.len().saturating_sub(4096)..].fill(0);
    fs::write(&newest, zeroed).unwrap();
    check("the last block".to_owned(), total / 10);
    fs::remove_file(&newest).unwrap();
    check("the last segment".to_owned(), total / 10);
}

fn log_from(first: u64, commands: &[Command]) -> Vec<Entry> {
    let entry = |(index, command): (u64, &Command)| Entry {
        index: LogIndex(index),
        term: Term(1),
        id: EntryId::NONE,
        payload: Payload::Command(command.encode()),
    };
    (first..).zip(commands).map(entry).collect()
}

/// Returns an engine without a manifest, whose checkpoint of `interrupted` has written only the segment with the values.
fn with_an_interrupted_checkpoint(durable: &[Command], interrupted: &Command) -> tempfile::TempDir {
    let (mut pair, crashed) = (Pair::new(), tempfile::tempdir().unwrap());
    let to = crashed.path().join("segments");
    fs::create_dir(&to).unwrap();
    let copy_of = |file: &Path| to.join(file.file_name().unwrap());
    for command in durable {
        pair.apply(1, command);
    }
    let mut pair = pair.restart(|dir| {
        for file in segments(dir) {
            fs::copy(&file, copy_of(&file)).unwrap();
        }
    });
    pair.apply(1, interrupted);
    pair.restart(|dir| {
        let new = segments(dir).into_iter().filter(|file| !copy_of(file).exists());
        let values = new.max_by_key(|file| fs::metadata(file).unwrap().len()).unwrap();
        fs::copy(&values, copy_of(&values)).unwrap();
    });
    crashed
}

#[test]
fn a_replay_continues_an_interrupted_checkpoint_without_a_manifest() {
    // The root of the values is a leaf, or a branch.
    for len in [10, 20_000] {
        let large = |seed| put("interrupted", &noise(&mut rng(seed), 300_000));
        let durable = [put("first", &noise(&mut rng(1), len)), put("second", b"v")];
        let dir = with_an_interrupted_checkpoint(&durable, &large(2));
        let stopped = StoppedEngine::open(dir.path()).unwrap();
        let state = stopped.states().unwrap().into_iter().find(|it| it.group == Some(group(1))).unwrap();
        assert_eq!(state.applied, Some(LogIndex(2)));
        let exported = |stopped: &StoppedEngine, state| {
            let mut file = Vec::new();
            stopped.export_keyspace(&state, &mut file).unwrap();
            ["first", "second", "interrupted", "only in the log"]
                .map(|key| !positions(&file, key.as_bytes()).is_empty())
        };
        let replayed = |command| {
            let (log, scratch) =
                (log_from(3, &[command, put("only in the log", b"v")]), tempfile::tempdir().unwrap());
            let replayed =
                StoppedEngine::replay(Some((&stopped, &state)), group(1), false, &log, scratch.path());
            replayed.unwrap().map(|(stopped, state)| exported(&stopped, state))
        };
        assert_eq!(exported(&stopped, state.clone()), [true, true, true, false], "{len}");
        assert_eq!(replayed(large(2)), Some([true; 4]), "{len}");
        assert_eq!(replayed(large(3)), None, "the replay would replace a version that was found");
    }
}

#[test]
fn a_replay_continues_a_damaged_state_until_a_command_needs_a_lost_value() {
    let Pair { victim, twin, dirs } = with_a_lost_page();
    drop((victim, twin));
    let stopped = StoppedEngine::open(dirs[0].path()).unwrap();
    let state = stopped.states().unwrap().into_iter().find(|state| state.group == Some(group(1))).unwrap();
    let keep = PutRequest { key: "overwritten".into(), ignore_value: true, ..PutRequest::default() };
    let entries = log_from(7, &[put("lost", b"written again"), Command::Put(keep), put("too late", b"v")]);
    let scratch = tempfile::tempdir().unwrap();
    let (replayed, state) =
        StoppedEngine::replay(Some((&stopped, &state)), group(1), false, &entries, scratch.path())
            .unwrap()
            .unwrap();
    assert_eq!(state.applied, Some(LogIndex(7)));
    let mut file = Vec::new();
    let lost = replayed.export_keyspace(&state, &mut file).unwrap().lost_keys;
    assert_eq!(
        lost,
        [LostKeys { first: b"overwritten".to_vec(), last: Some(b"overwritten".to_vec()), count: Some(1) }]
    );
    let has = |text: &str| !positions(&file, text.as_bytes()).is_empty();
    assert_eq!(["kept", "written again", "too late"].map(has), [true, true, false]);
}
