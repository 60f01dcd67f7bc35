//! Tests trimming: the user's snapshot, remembered ids, restarts and Raft snapshots.

use pontoon_kv::internal::log::{
    Conditions, LogExport, REMEMBERED_IDS, Remember, Trim, TrimOutcome, TrimReply, encode_append,
    fingerprint, is_expired, pin,
};
use prost::Message as _;

use super::*;

pub(super) fn run(machine: &mut LogMachine, command: Option<Bytes>) -> Bytes {
    machine.apply(&[entry(machine.applied().0 + 1, command)]).unwrap().remove(0)
}

pub(super) fn trim(through: u64, snapshot: Option<&str>) -> Trim {
    Trim { through, snapshot: snapshot.map(|text| text.to_owned().into()), ..Trim::default() }
}

/// Returns the outcome, the last trimmed index, and the number of removed entries.
pub(super) fn trimmed(machine: &mut LogMachine, command: Bytes) -> (TrimOutcome, u64, u64) {
    let reply = TrimReply::decode(run(machine, Some(command))).unwrap();
    (reply.outcome(), reply.trimmed, reply.removed)
}

pub(super) fn snapshot_of(machine: &LogMachine) -> Option<String> {
    let log = pin(&machine.state()).unwrap();
    let chunks = (0..u32::MAX).map_while(|number| log.chunk(number).unwrap());
    log.trim().snapshot_bytes.map(|_| String::from_utf8(chunks.flatten().collect()).unwrap())
}

fn image(machine: &mut LogMachine) -> Vec<Bytes> {
    let mut reader = machine.snapshot().unwrap();
    std::iter::from_fn(|| reader.read().unwrap()).collect()
}

/// Gives `to` the state of `from` by a Raft snapshot, and checks that both then produce the same one.
pub(super) fn transfer(from: &mut LogMachine, to: &mut LogMachine) {
    let (chunks, mut sink) = (image(from), to.stage(from.applied()).unwrap());
    chunks.iter().for_each(|chunk| sink.write(chunk.clone()).unwrap());
    sink.finish().unwrap();
    to.activate(from.applied()).unwrap();
    assert!(image(to) == chunks);
    assert_eq!(to.state().figures().unwrap(), from.state().figures().unwrap());
}

#[test]
fn a_trim_keeps_prerequisites_and_retries_correct() {
    use TrimOutcome::{Done, NoSuchEntry, TooLate};
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = open(dir.path());
    assert_eq!(trimmed(&mut machine, trim(1, None).command()), (NoSuchEntry, 0, 0));
    // The trim shares a batch with the appends that it removes, and names an index in a gap.
    let commands =
        [append(10, Some(0), "a"), None, append(11, Some(10), "b"), Some(trim(3, Some("A")).command())];
    machine
        .apply(&Vec::from_iter((2..).zip(commands).map(|(index, command)| entry(index, command))))
        .unwrap();
    assert_eq!((all(&machine.state()), snapshot_of(&machine)), (vec![(4, 11, "b".into())], Some("A".into())));
    assert_eq!(trimmed(&mut machine, trim(2, Some("A")).command()), (Done, 2, 0));
    assert_eq!(trimmed(&mut machine, trim(2, Some("other")).command()), (TooLate, 2, 0));
    assert_eq!(trimmed(&mut machine, trim(1, Some("old")).command()), (TooLate, 2, 0));
    assert_eq!(trimmed(&mut machine, trim(2, None).command()), (Done, 2, 0));
    assert_eq!(trimmed(&mut machine, trim(5, None).command()), (NoSuchEntry, 2, 0));
    assert_eq!(snapshot_of(&machine), Some("A".into()));
    assert_eq!(trimmed(&mut machine, trim(4, None).command()), (Done, 4, 1));
    assert_eq!((all(&machine.state()), snapshot_of(&machine)), (vec![], None));

    machine.sync().unwrap();
    drop((machine, engine));
    let (_engine, mut machine) = open(dir.path());
    let figures = machine.state().figures().unwrap();
    assert_eq!((figures.first.0, figures.last.0, figures.last_id.0), (0, 4, 11));
    let mut result = |command| judged(&run(&mut machine, command));
    assert_eq!(result(append(10, Some(0), "a")), Ok(Appended { index: LogIndex(2), repeated: true }));
    assert_eq!(result(append(10, None, "other")), Err(AppendRefused::IdTaken { index: LogIndex(2) }));
    assert_eq!(result(append(12, Some(0), "c")), Err(AppendRefused::BadPrerequisite { last: EntryId(11) }));
    assert_eq!(result(append(12, Some(11), "c")), new_at(15));
}

#[test]
fn an_upload_changes_nothing_until_its_last_chunk() {
    use TrimOutcome::{Done, Interrupted};
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ((_engine, mut first), (_other, mut machine)) = (open(here.path()), open(there.path()));
    let chunk = |upload, offset, data, more| Trim { upload, offset, more, ..trim(2, Some(data)) }.command();
    run(&mut first, append(10, None, "a"));
    run(&mut first, append(11, None, "b"));
    trimmed(&mut first, trim(1, Some("old")).command());
    assert_eq!(trimmed(&mut first, chunk(7, 0, "lost", true)), (Done, 1, 0));
    for _ in 0..2 {
        assert_eq!(trimmed(&mut first, chunk(8, 0, "ne", true)), (Done, 1, 0));
    }
    transfer(&mut first, &mut machine);
    assert_eq!(trimmed(&mut machine, chunk(7, 4, "x", false)), (Interrupted, 1, 0));
    assert_eq!(trimmed(&mut machine, chunk(8, 3, "x", false)), (Interrupted, 1, 0));
    assert_eq!(snapshot_of(&machine), Some("old".into()));
    let before = pin(&machine.state()).unwrap();
    assert_eq!(trimmed(&mut machine, chunk(8, 2, "w", false)), (Done, 2, 1));
    assert_eq!(trimmed(&mut machine, chunk(8, 2, "w", false)), (Done, 2, 0));
    assert_eq!(snapshot_of(&machine), Some("new".into()));
    assert_eq!(before.chunk(0).unwrap(), Some("old".into()));
    // The receiver counts the bytes again, so this also checks that no chunk has leaked.
    transfer(&mut machine, &mut first);
}

#[test]
fn the_remembered_ids_are_bounded() {
    const ROUND: u64 = REMEMBERED_IDS as u64 / 2 + 100;
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ((_engine, mut machine), (_other, mut follower)) = (open(here.path()), open(there.path()));
    let mut sizes = Vec::new();
    for _ in 0..3 {
        let first = machine.applied().0 + 1;
        let batch = Vec::from_iter((first..first + ROUND).map(|n| entry(n, append(n.into(), None, "x"))));
        machine.apply(&batch).unwrap();
        let last = machine.applied().0;
        assert_eq!(trimmed(&mut machine, trim(last, None).command()), (TrimOutcome::Done, last, ROUND));
        sizes.push(image(&mut machine).iter().map(Bytes::len).sum::<usize>());
    }
    assert!(sizes[1].abs_diff(sizes[2]) < 16, "{sizes:?}");
    transfer(&mut machine, &mut follower);
    // The last entry follows two trims, and one of them lies among the remembered entries.
    let oldest = 3 * ROUND + 2 - REMEMBERED_IDS as u64;
    let retry = |id: u64, since| {
        Some(encode_append(
            &Append { id: EntryId(id.into()), prerequisite: None, data: "x".into() },
            Conditions { since, quota_bytes: None },
        ))
    };
    for machine in [&mut machine, &mut follower] {
        let repeated = Ok(Appended { index: LogIndex(oldest), repeated: true });
        assert_eq!(judged(&run(machine, retry(oldest, Some(0)))), repeated);
        assert!(is_expired(&run(machine, retry(oldest - 1, Some(oldest - 2)))));
        assert!(!judged(&run(machine, retry(oldest - 1, Some(oldest - 1)))).unwrap().repeated);
    }
}

#[test]
fn restored_ids_deduplicate_and_never_replace_entries() {
    use TrimOutcome::{Done, Occupied};
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = open(dir.path());
    let remember = |prerequisite: u128, id: u128| {
        let ids = [&id.to_be_bytes()[..], &fingerprint(b"a")].concat().into();
        Remember { prerequisite: prerequisite.to_be_bytes().to_vec().into(), ids }.command()
    };
    assert_eq!(remember(0, 0), None);
    assert_eq!(trimmed(&mut machine, remember(0, 10).unwrap()), (Done, 1, 1));
    assert_eq!(trimmed(&mut machine, remember(0, 10).unwrap()), (Done, 1, 0));
    assert_eq!(trimmed(&mut machine, remember(0, 11).unwrap()), (Occupied, 1, 0));
    assert_eq!(trimmed(&mut machine, trim(1, Some("A")).command()), (Done, 1, 0));
    assert!(judged(&run(&mut machine, append(10, None, "a"))).unwrap().repeated);
    assert_eq!(judged(&run(&mut machine, append(11, Some(10), "b"))), new_at(6));
    assert_eq!(trimmed(&mut machine, remember(11, 12).unwrap()), (Occupied, 1, 0));

    // The backup format: the trim, the id, the snapshot and the entry.
    let id = |last: u8| [&[0x12, 16][..], &[0; 15], &[last]].concat();
    let file = [
        &b"PNLG\x02\x1a\x08\x04"[..],
        &id(10),
        b"\x20\x01\x28\x01\x30\x01\x20\x08\x01",
        &id(10),
        b"\x1a\x08",
        &0xe6c6_32b6_1e96_4e1f_u64.to_be_bytes(),
        b"\x20\x02\x07\x08\x04\x1a\x01A\x20\x03\x17\x08\x06",
        &id(11),
        b"\x1a\x01b",
    ];
    assert_eq!(
        LogExport::new(&pin(&machine.state()).unwrap(), 0).read().unwrap(),
        Some(file.concat().into())
    );
}

#[test]
fn the_golden_raft_snapshot_of_a_trimmed_log_is_installed() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = open(dir.path());
    let mut sink = machine.stage(LogIndex(3)).unwrap();
    sink.write(Bytes::from_static(include_bytes!("../golden/trimmed-log.snapshot"))).unwrap();
    sink.finish().unwrap();
    machine.activate(LogIndex(3)).unwrap();
    assert_eq!((all(&machine.state()), snapshot_of(&machine)), (vec![(2, 11, "b".into())], Some("A".into())));
    let retried = judged(&run(&mut machine, append(10, None, "a")));
    assert_eq!(retried, Ok(Appended { index: LogIndex(1), repeated: true }));
}
