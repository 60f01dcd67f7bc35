//! Tests a log's control record: fences, raises and loads. Also tests the quota.

use pontoon_kv::internal::log::{
    Conditions, LogExport, LogRecord, TrimOutcome, encode_append, load_command, pin, position, recovery_raise,
};
use pontoon_proto::v1::load_log_request::Step;
use pontoon_proto::v1::{LoadLogRequest, LostIndexes};
use prost::Message as _;

use super::trim::{run, snapshot_of, transfer, trim, trimmed};
use super::*;

fn fence(machine: &mut LogMachine, wanted: Option<u64>) {
    let commands = machine.state().control().borrow().fence_commands(wanted);
    commands.into_iter().for_each(|command| _ = run(machine, Some(command)));
}

fn load(machine: &mut LogMachine, source: u64, requests: u64, step: Step) -> TrimOutcome {
    let request = LoadLogRequest { source, requests, step: Some(step), ..LoadLogRequest::default() };
    trimmed(machine, load_command(request)).0
}

fn lost(machine: &LogMachine) -> Vec<LostIndexes> {
    machine.state().control().borrow().lost().to_vec()
}

#[test]
fn a_fence_stops_appends_and_trims_and_reaches_other_replicas() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ((_engine, mut first), (_other, mut second)) = (open(here.path()), open(there.path()));
    fence(&mut first, Some(7));
    assert_eq!((position(&first.state()), first.state().figures().unwrap().last.0), (1, 0));
    transfer(&mut first, &mut second);
    assert_eq!(judged(&run(&mut second, append(10, Some(0), "a"))), Err(AppendRefused::Fenced));
    assert_eq!(trimmed(&mut second, trim(1, None).command()).0, TrimOutcome::NotServed);
    fence(&mut second, None);
    assert_eq!(judged(&run(&mut second, append(10, Some(0), "a"))), new_at(5));
    assert_eq!(second.state().used_bytes(), 17);
}

#[test]
fn a_raise_skips_indexes_once_and_survives_a_restart() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, mut machine) = open(here.path());
    run(&mut machine, append(10, None, "a"));
    let raise = machine.state().control().borrow().raise_command(5, 1000);
    run(&mut machine, raise.clone());
    run(&mut machine, raise);
    run(&mut machine, Some(recovery_raise(1000)));
    assert_eq!(lost(&machine), [LostIndexes { after: 1, through: 2004 }]);
    machine.sync().unwrap();
    drop((machine, engine));
    let ((_engine, mut machine), (_other, mut second)) = (open(here.path()), open(there.path()));
    assert_eq!(judged(&run(&mut machine, append(11, Some(10), "b"))), new_at(2005));
    assert_eq!(trimmed(&mut machine, trim(2, Some("of a lost entry")).command()).0, TrimOutcome::Lost);
    transfer(&mut machine, &mut second);
    assert_eq!(judged(&run(&mut second, append(12, Some(11), "c"))), new_at(2007));
}

#[test]
fn a_load_keeps_the_indexes_and_accepts_only_its_own_next_step() {
    use TrimOutcome::{Done, Invalid, Occupied};
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ((_engine, mut original), (_other, mut copy)) = (open(here.path()), open(there.path()));
    run(&mut original, Some(recovery_raise(100)));
    (10..13).for_each(|id| _ = run(&mut original, append(id, None, "x")));
    trimmed(&mut original, trim(102, Some("state")).command());
    let pinned = pin(&original.state()).unwrap();
    let records = Step::Records(LogExport::new(&pinned, 0).read().unwrap().unwrap().slice(5..));
    let begin = Step::Begin(pinned.position());
    assert_eq!(load(&mut original, 7, 0, begin.clone()), Occupied);

    assert_eq!(load(&mut copy, 7, 0, begin.clone()), Done);
    assert_eq!(judged(&run(&mut copy, append(20, None, "early"))), Err(AppendRefused::Incoming));
    let beyond = LogRecord { index: 999, id: vec![1; 16].into(), ..LogRecord::default() };
    for (source, requests, step, outcome) in [
        (8, 0, begin.clone(), Occupied),
        (8, 0, records.clone(), Occupied),
        (7, 1, records.clone(), Occupied),
        (7, 0, Step::Records(beyond.encode_length_delimited_to_vec().into()), Invalid),
        (7, 0, Step::Records("garbage".into()), Invalid),
        (7, 0, records.clone(), Done),
        (7, 0, records.clone(), Done),
        (7, 1, records, Invalid),
        (7, 0, Step::GiveUp(true), Occupied),
        (7, 0, Step::Open(0), Occupied),
        (7, 1, Step::Open(1000), Done),
        (7, 1, Step::Open(1000), Done),
        (7, 1, Step::GiveUp(true), Occupied),
        (8, 0, begin, Occupied),
    ] {
        assert_eq!(load(&mut copy, source, requests, step.clone()), outcome, "{source} {requests} {step:?}");
    }
    assert_eq!((all(&copy.state()), snapshot_of(&copy)), (all(&original.state()), Some("state".into())));
    assert_eq!(copy.state().used_bytes(), original.state().used_bytes());
    let retry = judged(&run(&mut copy, append(10, None, "x")));
    assert_eq!(retry, Ok(Appended { index: LogIndex(102), repeated: true }));
    let [first, second] = lost(&copy)[..] else { panic!("{:?}", lost(&copy)) };
    assert_eq!((first, second.after), (lost(&original)[0], 104));
    assert!(judged(&run(&mut copy, append(13, Some(12), "y"))).unwrap().index.0 > second.through.max(1104));
}

#[test]
fn the_quota_is_exact_within_a_batch_and_lets_a_retry_pass() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = open(dir.path());
    let limited = |index, id| {
        let append = Append { id: EntryId(id), prerequisite: None, data: "1234".into() };
        entry(index, Some(encode_append(&append, Conditions { since: None, quota_bytes: Some(40) })))
    };
    let replies = machine.apply(&[limited(1, 10), limited(2, 11), limited(3, 12), limited(4, 10)]).unwrap();
    let repeated = Ok(Appended { index: LogIndex(1), repeated: true });
    assert_eq!(
        Vec::from_iter(replies.iter().map(judged)),
        [new_at(1), new_at(2), Err(AppendRefused::OverQuota), repeated]
    );
    assert_eq!(pin(&machine.state()).unwrap().bytes_after(1).unwrap(), 20);
    trimmed(&mut machine, trim(1, None).command());
    assert_eq!(judged(&machine.apply(&[limited(6, 12)]).unwrap()[0]), new_at(6));
}
