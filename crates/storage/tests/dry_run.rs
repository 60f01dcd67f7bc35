//! The dry run of a recovery changes nothing, and has the result of the store's own.

use std::fs;
use std::path::Path;

use pontoon_raft_core::types::*;
use pontoon_storage::check::check;
use pontoon_storage::internal::{dry_run, open_approved};
use pontoon_storage::records::StoreRecords;
use pontoon_storage::{LogStore, OpenError};

use crate::check::contents;
use crate::common::*;
use crate::repair_at_open::{damage_randomly, fill_and_close};

const SEGMENT: &str = "journal-00000001.seg";

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_dry_run_agrees_with_the_store_after_damage_to_any_two_files() {
    let (intact, mut random) = (memory_dir(), Random(1));
    let model = fill_and_close(LogStore::open(intact.path(), repairing()).unwrap().0, 2, 100);
    let names: Vec<_> = contents(intact.path()).into_iter().map(|(name, _)| name).collect();
    let mut opened = 0;
    for case in 0..pontoon_testing::variant(20, 200) {
        let dir = memory_dir();
        copy_dir(intact.path(), dir.path());
        for name in [&names[case % names.len()], &names[random.next_u64() as usize % names.len()]] {
            edit(&dir.path().join(name), |bytes| damage_randomly(bytes, &mut random));
        }
        let before = contents(dir.path());
        let run = dry_run(dir.path(), &[]);
        assert!(contents(dir.path()) == before, "case {case}: the dry run changed a file");
        match (
            run.and_then(|mut run| run.records.refused.take().map_or(Ok(run), Err)),
            LogStore::open(dir.path(), repairing()),
        ) {
            (Ok(run), Ok((store, _))) => {
                let groups = || run.records.groups.iter();
                assert!(groups().all(|(id, group)| group.state == store.group(*id)), "case {case}");
                let lost = groups().flat_map(|(id, group)| group.lost.iter().map(move |index| (*id, *index)));
                assert_eq!(Vec::from_iter(lost), store.damaged_entries(), "case {case}");
                if store.header().is_some() {
                    crate::repair_at_open::check(&store, &model);
                }
                opened += 1;
            }
            (Err(_), Err(_)) => {}
            (run, store) => panic!("case {case}: {:?}, but {:?}", run.err(), store.err()),
        }
    }
    assert!(opened >= 10, "{opened}");
}

#[test]
fn a_repaired_store_is_read_and_agrees_with_its_peer() {
    let dirs = [memory_dir(), memory_dir()];
    for dir in &dirs {
        let (store, _) = LogStore::open(dir.path(), repairing()).unwrap();
        put(&store, vec![create(1), append(1, 1, 3, 1, 2000)]).unwrap();
    }
    edit(&dirs[0].path().join(SEGMENT), |bytes| bytes[4096 + 3000..][..100].fill(0));
    drop(LogStore::open(dirs[0].path(), repairing()).unwrap());
    let records = dirs.each_ref().map(|dir| StoreRecords::read(dir.path(), &[GroupId(1)]).unwrap());
    assert!(records[0].refused.is_none(), "{:?}", records[0].refused);
    let group = &records[0].groups[&GroupId(1)];
    assert_eq!(group.lost, [LogIndex(2)]);
    assert_eq!(group.entries, [entry(1, 1, 1, 2000), entry(1, 3, 1, 2000)]);
    assert_eq!(check(&records).violations, []);
}

#[test]
fn an_outline_of_an_earlier_run_does_not_show_where_the_journal_ended() {
    for (options, is_end_unknown) in [(repairing(), false), (small(), true)] {
        let (dir, killed) = (memory_dir(), memory_dir());
        let (store, _) = LogStore::open(dir.path(), repairing()).unwrap();
        put(&store, vec![create(1), append(1, 1, 3, 1, 1000)]).unwrap();
        store.close();
        let (store, _) = LogStore::open(dir.path(), options).unwrap();
        put(&store, vec![append(1, 4, 3, 1, 1000)]).unwrap();
        until_stats(&store, |stats| stats.spare_segments > 0);
        copy_dir(dir.path(), killed.path());
        edit(&killed.path().join(SEGMENT), |bytes| bytes.truncate(5000));
        // A refusal must keep the evidence.
        let refuse = |_| Err(OpenError::WritesLost { what: String::new() });
        let refused = open_approved(killed.path(), repairing(), &[], &refuse);
        assert!(matches!(refused, Err(OpenError::WritesLost { .. })), "{refused:?}");
        assert_eq!(dry_run(killed.path(), &[]).unwrap().is_end_unknown, is_end_unknown);
    }
}
