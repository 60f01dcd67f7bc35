use pontoon_raft_core::types::{EntryId, Term};

use super::table::SESSIONS_MAX;
use super::*;
use crate::store::entry::{Guard, Reply, expiring_entry, put_item, version_entry};
use crate::store::memory::{MemoryMachine, MemoryState};

#[derive(Default)]
struct Count(u8);

impl MemoryState for Count {
    fn apply(&mut self, _: &[u8]) -> Vec<u8> {
        self.0 += 1;
        vec![self.0]
    }
    fn snapshot(&self) -> Vec<u8> {
        vec![self.0]
    }
    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self(snapshot[0]))
    }
}

fn open(dir: &Path) -> Deduplicated {
    let inner = MemoryMachine::<Count>::open(dir.to_owned(), GroupId(2)).unwrap();
    Deduplicated::open(dir, GroupId(2), Box::new(inner), 1).unwrap()
}

/// Applies one batch of commands, given as (client, sequence), and returns the counts that they reply.
fn apply(machine: &mut Deduplicated, ids: &[(u64, u64)]) -> Vec<Option<u8>> {
    let entry = |(index, &(client, sequence))| Committed {
        index: LogIndex(index),
        term: Term(1),
        id: EntryId::NONE,
        command: Some(RequestId { client, sequence }.attach(b"add", b"")),
        wants_reply: true,
    };
    let batch: Vec<_> = (machine.applied().0 + 1..).zip(ids).map(entry).collect();
    let count = |reply| if let Reply::Applied(reply) = Reply::of(reply) { Some(reply[0]) } else { None };
    machine.apply(&batch).unwrap().into_iter().map(count).collect()
}

#[test]
fn a_duplicate_is_skipped_after_a_restart_and_a_snapshot() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut machine = open(here.path());
    assert_eq!(apply(&mut machine, &[(7, 1), (7, 1), (8, 1)]), [Some(1), Some(1), Some(2)]);
    assert_eq!(apply(&mut machine, &[(7, 2), (7, 1)]), [Some(3), None]);
    assert_eq!(machine.sync().unwrap(), LogIndex(5));
    let mut machine = open(here.path());
    assert_eq!(apply(&mut machine, &[(7, 2)]), [Some(3)]);

    let mut other = open(there.path());
    let (mut reader, mut sink) = (machine.snapshot().unwrap(), other.stage(LogIndex(6)).unwrap());
    let mut left = reader.size_hint().unwrap();
    while let Some(chunk) = reader.read().unwrap() {
        left -= chunk.len() as u64;
        chunk.chunks(5).for_each(|part| sink.write(Bytes::copy_from_slice(part)).unwrap());
    }
    assert_eq!(left, 0, "the size hint");
    sink.finish().unwrap();
    other.activate(LogIndex(6)).unwrap();
    assert_eq!(apply(&mut open(there.path()), &[(8, 1), (7, 3)]), [Some(2), Some(4)]);
}

#[test]
fn a_snapshot_is_premature_until_the_commands_outweigh_the_last_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path());
    apply(&mut machine, &[(7, 1)]);
    assert!(!machine.is_sync_premature());
    // The snapshot has one byte, and a command three.
    machine.sync().unwrap();
    apply(&mut machine, &[(7, 2)]);
    assert!(machine.is_sync_premature());
    apply(&mut machine, &[(7, 3)]);
    assert!(!machine.is_sync_premature());
}

#[test]
fn a_replica_without_a_waiting_caller_keeps_the_reply_for_a_retry() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path());
    let command = Some(RequestId { client: 7, sequence: 1 }.attach(b"add", b""));
    let entry =
        Committed { index: LogIndex(1), term: Term(1), id: EntryId::NONE, command, wants_reply: false };
    machine.apply(&[entry]).unwrap();
    assert_eq!(apply(&mut machine, &[(7, 1)]), [Some(1)]);
}

#[test]
fn a_state_that_is_ahead_of_the_table_applies_nothing_twice() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path());
    apply(&mut machine, &[(7, 1), (8, 1)]);
    machine.inner.sync().unwrap();
    let mut machine = open(dir.path());
    assert_eq!(machine.applied(), LogIndex::ZERO);
    assert!(machine.snapshot().unwrap().read().is_err(), "the state is not that of the applied index");
    assert_eq!(apply(&mut machine, &[(7, 1), (8, 1), (7, 1), (7, 2)]), [None, None, None, Some(3)]);
}

#[test]
fn the_least_recently_active_clients_are_evicted() {
    let mut table = Table::default();
    let id = |client| RequestId { client, sequence: 1 };
    (0..=SESSIONS_MAX as u64).for_each(|n| assert!(table.admit(id(n), LogIndex(n))));
    assert_eq!(table.sessions.keys().min(), Some(&(SESSIONS_MAX as u64 / 4)));
    assert!(!table.admit(id(SESSIONS_MAX as u64), LogIndex(u64::MAX)));
}

fn batch(first: u64, commands: impl IntoIterator<Item = Bytes>) -> Vec<Committed> {
    let entry = |(index, command)| Committed {
        index: LogIndex(index),
        term: Term(1),
        id: EntryId::NONE,
        command: Some(command),
        wants_reply: true,
    };
    (first..).zip(commands).map(entry).collect()
}

#[test]
fn replicas_reject_a_late_attempt_alike_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path());
    let command = |client| RequestId { client, sequence: 1 }.attach(b"add", b"");
    let attempt = |since| expiring_entry(&command(7), LogIndex(since));
    let replies = machine.apply(&batch(1, [version_entry(1), attempt(1), attempt(1)])).unwrap();
    assert_eq!(Reply::of(replies[2].clone()), Reply::Applied(vec![1].into()));
    (0..SESSIONS_MAX as u64).for_each(|n| {
        assert!(machine.table.admit(RequestId { client: 100 + n, sequence: 1 }, LogIndex(4 + n)));
    });
    machine.sync().unwrap();

    let next = 4 + SESSIONS_MAX as u64;
    for mut machine in [open(dir.path()), machine] {
        let mut reply = |index, entry| Reply::of(machine.apply(&batch(index, [entry])).unwrap().remove(0));
        assert_eq!(reply(next, attempt(1)), Reply::Expired(LogIndex(next)));
        assert_eq!(reply(next + 1, attempt(next)), Reply::Applied(vec![2].into()), "a new command");
    }
}

#[test]
fn a_table_without_a_version_keeps_its_format_and_implies_a_horizon() {
    let mut table = Table::default();
    (0..=SESSIONS_MAX as u64)
        .for_each(|n| assert!(table.admit(RequestId { client: n, sequence: 1 }, LogIndex(n))));
    let bytes = table.encode();
    assert_eq!(bytes.len(), table.sessions.len() * 28);
    assert_eq!(Table::decode(&bytes).unwrap().summary.horizon, LogIndex(SESSIONS_MAX as u64 / 4));
    assert_eq!(
        Table::decode(&bytes[28..]).unwrap().summary.horizon,
        LogIndex::ZERO,
        "too few for an eviction"
    );
}

#[test]
fn a_build_stops_at_a_version_that_it_does_not_support() {
    let dir = tempfile::tempdir().unwrap();
    let error = open(dir.path()).apply(&batch(1, [version_entry(2)])).unwrap_err();
    assert!(error.what.contains("has version 2, and this build supports only 1"), "{error}");
}

#[test]
fn a_group_with_a_version_stops_at_an_unknown_kind_of_entry() {
    let (dir, later) = (tempfile::tempdir().unwrap(), Bytes::from_static(b"a command, PNS3"));
    let mut machine = open(dir.path());
    machine.apply(&batch(1, [later.clone(), version_entry(0), "plain".into()])).unwrap();
    let cause = machine.apply(&batch(4, [later])).unwrap_err().source.unwrap();
    assert_eq!((cause.downcast_ref(), machine.applied()), (Some(&UnknownCommand(LogIndex(4))), LogIndex(3)));
}

#[test]
fn the_formats_of_a_group_with_a_version_are_stable() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path());
    let entries =
        [&b"\x01\0\0\0PNSV"[..], b"add\x07\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0PNS1\x01\0\0\0\0\0\0\0PNS2"];
    let command = RequestId { client: 7, sequence: 2 }.attach(b"add", b"");
    assert_eq!([version_entry(1), expiring_entry(&command, LogIndex(1))], entries);
    machine.apply(&batch(1, entries.map(Bytes::from_static))).unwrap();
    let session = b"\x07\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x02\0\0\0\x01\0";
    assert_eq!(machine.table.encode(), [&session[..], b"\x01\0\0\0", &[0; 8]].concat());
}

#[test]
fn a_batch_has_a_stable_format_and_is_applied_once_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut machine, mut commands) = (open(dir.path()), Vec::new());
    put_item(&mut commands, Some(&[b"a", b"b"]));
    put_item(&mut commands, Some(&[]));
    let entry = RequestId { client: 7, sequence: 2 }.attach_to_batch(commands);
    assert_eq!(entry, &b"\x02\0\0\0ab\0\0\0\0\x07\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0PNSB"[..]);
    let (entry, reply) = (expiring_entry(&entry, LogIndex(1)), &b"\x01\0\0\0\x01\x01\0\0\0\x02\0"[..]);
    assert_eq!(
        machine.apply(&batch(1, [version_entry(0), entry.clone(), entry.clone()])).unwrap()[1..],
        [reply; 2]
    );
    machine.sync().unwrap();
    let mut machine = open(dir.path());
    assert_eq!(machine.apply(&batch(4, [entry])).unwrap(), [reply]);
    assert_eq!(apply(&mut machine, &[(8, 1)]), [Some(3)]);
}

#[test]
fn a_retried_batch_loses_only_its_large_replies() {
    let (mut table, id) = (Table::default(), RequestId { client: 7, sequence: 1 });
    let [kept, large] = [0, 1].map(|excess| Bytes::from(vec![1; REPLY_BYTES_DEFAULT + excess]));
    table.admit(id, LogIndex(1));
    table.record(id, &[kept.clone(), large, kept.clone()], true, REPLY_BYTES_DEFAULT);
    let Reply::Applied(replies) = Reply::of(Table::decode(&table.encode()).unwrap().recorded(id)) else {
        panic!("the batch has a reply");
    };
    assert_eq!(Vec::from_iter(Items(replies)), [Some(kept.clone()), None, Some(kept)]);
}

fn guarded(machine: &mut Deduplicated, index: u64, (client, sequence): (u64, u64), guard: Guard) -> Reply {
    let entry = RequestId { client, sequence }.attach_guarded(b"add", b"", guard);
    Reply::of(machine.apply(&batch(index, [entry])).unwrap().remove(0))
}

#[test]
fn an_evicted_client_stays_rejected_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = open(dir.path());
    assert_eq!(guarded(&mut machine, 1, (7, 1), Guard::NotForgotten), Reply::Applied(vec![1].into()));
    (0..SESSIONS_MAX as u64).for_each(|n| {
        assert!(machine.table.admit(RequestId { client: 100 + n, sequence: 1 }, LogIndex(2 + n)));
    });
    machine.sync().unwrap();
    let next = 2 + SESSIONS_MAX as u64;
    for mut machine in [open(dir.path()), machine] {
        assert_eq!(guarded(&mut machine, next, (7, 1), Guard::NotForgotten), Reply::ClientForgotten);
        assert_eq!(
            guarded(&mut machine, next + 1, (8, 1), Guard::NotForgotten),
            Reply::Applied(vec![2].into())
        );
    }
}

#[test]
fn a_prerequisite_ignores_duplicates_and_rejected_commands_and_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut machine, after) = (open(dir.path()), |index| Guard::Prerequisite(LogIndex(index)));
    assert_eq!(guarded(&mut machine, 1, (7, 1), after(0)), Reply::Applied(vec![1].into()));
    assert_eq!(guarded(&mut machine, 2, (7, 1), after(0)), Reply::Applied(vec![1].into()), "a retry");
    machine.sync().unwrap();
    for mut machine in [open(dir.path()), machine] {
        assert_eq!(guarded(&mut machine, 3, (8, 1), after(0)), Reply::BadPrerequisite);
        assert_eq!(guarded(&mut machine, 4, (8, 2), after(1)), Reply::Applied(vec![2].into()));
    }
}

#[test]
fn the_formats_of_guarded_commands_are_stable() {
    let (id, fields) = (RequestId { client: 7, sequence: 2 }, b"\x07\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0");
    assert_eq!(id.attach_guarded(b"add", b"", Guard::NotForgotten), [&b"add"[..], fields, b"PNSO"].concat());
    assert_eq!(
        id.attach_guarded(b"add", b"", Guard::Prerequisite(LogIndex(5))),
        [&b"add\x05\0\0\0\0\0\0\0"[..], fields, b"PNSC"].concat()
    );
    let mut table = Table::default();
    table.check(id, Guard::NotForgotten).unwrap();
    assert_eq!(table.encode(), [[0; 16].as_slice(), &[0xff; 12]].concat());
}
