//! Each check accepts a correct history and rejects one with a single defect.

use pontoon_sim::linearizability::{KvInput, KvOutput, Operation};

use super::*;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn pair(value: u64, created: i64, modified: i64, version: i64) -> Pair {
    Pair { value, created, modified, version, lease: 0 }
}

fn change(revision: i64, key: &str, pair: Option<Pair>, previous: Option<Pair>) -> Change {
    Change { revision, key: key.into(), pair, previous }
}

fn operation(call: u64, action: Action, output: KvOutput) -> Recorded {
    let operation = Operation::answered(0, call, KvInput { key: "pod".into(), action }, call + 1, output);
    Recorded { operation, keyspace: 0, store: 0, serializable: false }
}

/// Two puts of `pod` at revisions 2 and 3, and a lease whose keys exist from revision 4 to 5.
fn events() -> Vec<Change> {
    let (first, leased) = (Some(pair(7, 2, 2, 1)), Some(pair(9, 4, 4, 1)));
    vec![
        change(2, "pod", first, None),
        change(3, "pod", Some(pair(8, 2, 3, 2)), first),
        change(4, "a", leased, None),
        change(4, "b", leased, None),
        change(5, "a", None, leased),
        change(5, "b", None, leased),
    ]
}

fn snapshot(check: Check, revision: i64, pod: Pair) -> Snapshot {
    Snapshot { check, source: "a copy".into(), revision, state: [("pod".into(), pod)].into() }
}

fn history(events: &[Change]) -> History {
    let mut history = History {
        operations: vec![
            operation(10, Action::Put(7), KvOutput::Written { revision: 2 }),
            operation(20, Action::Put(8), KvOutput::Written { revision: 3 }),
        ],
        snapshots: vec![
            snapshot(Check::Restores, 2, pair(7, 2, 2, 1)),
            snapshot(Check::Lists, 3, pair(8, 2, 3, 2)),
        ],
        leases: vec![Lease { keys: ["a".into(), "b".into()], value: 9, valid_until: secs(9) }],
        ..History::default()
    };
    history.observe(&mut 2, events, secs(10)).expect("the revisions are consecutive");
    history
}

fn outcomes(history: &History) -> Outcomes {
    let mut outcomes = Outcomes::default();
    history.check("tenant", &mut outcomes);
    outcomes
}

/// The checks that fail after `spoil` has changed a correct history.
fn failed(spoil: impl FnOnce(&mut History)) -> Vec<Check> {
    let mut history = history(&events());
    spoil(&mut history);
    outcomes(&history).failed()
}

#[test]
fn a_correct_history_passes() {
    let outcomes = outcomes(&history(&events()));
    assert_eq!(outcomes.failed(), []);
    assert_eq!(
        [Check::Lists, Check::Restores, Check::Leases].map(|check| outcomes.of(check).checked),
        [1; 3]
    );
}

#[test]
fn a_skipped_repeated_split_or_different_revision_is_rejected() {
    let (events, now) = (events(), secs(1));
    assert!(History::default().observe(&mut 2, &events[1..], now).is_err());
    assert!(History::default().observe(&mut 3, &events, now).is_err());
    let (mut split, mut next) = (History::default(), 2);
    assert!(split.observe(&mut next, &events[..3], now).is_ok());
    assert!(split.observe(&mut next, &events[3..], now).is_err());
    assert!(history(&events).observe(&mut 2, &[change(2, "other", None, None)], now).is_err());
}

#[test]
fn a_stale_read_is_rejected() {
    let stale = operation(30, Action::Get, KvOutput::Got { seen: Some((7, 2)), revision: 2 });
    assert_eq!(failed(|history| history.operations.push(stale)), [Check::Linearizability]);
}

#[test]
fn an_event_of_a_refused_write_is_rejected() {
    assert_eq!(failed(|history| drop(history.operations.pop())), [Check::Linearizability]);
}

#[test]
fn an_acknowledged_write_without_its_event_is_rejected() {
    let lost = operation(30, Action::Put(11), KvOutput::Written { revision: 4 });
    assert_eq!(failed(|history| history.operations.push(lost)), [Check::Watches]);
}

#[test]
fn a_wrong_previous_value_is_rejected() {
    let mut events = events();
    events[1].previous = None;
    assert_eq!(outcomes(&history(&events)).failed(), [Check::Watches]);
}

#[test]
fn a_list_or_a_restore_that_differs_is_rejected() {
    assert_eq!(failed(|history| history.snapshots[0].revision = 3), [Check::Restores]);
    assert_eq!(failed(|history| history.snapshots[1].state.clear()), [Check::Lists]);
}

#[test]
fn another_tenants_value_is_rejected() {
    let foreign = snapshot(Check::Lists, 2, pair(FOREIGN, 2, 2, 1));
    assert!(failed(|history| history.snapshots.push(foreign)).contains(&Check::Isolation));
}

#[test]
fn a_lease_that_expires_early_late_or_in_parts_is_rejected() {
    assert_eq!(failed(|history| history.leases[0].valid_until = secs(11)), [Check::Leases]);
    let late = |history: &mut History| history.revisions.get_mut(&5).expect("watched").0 += DEADLINE;
    assert_eq!(failed(late), [Check::Leases]);
    assert_eq!(outcomes(&history(&events()[..5])).failed(), [Check::Leases]);
}

#[test]
fn the_replay_resumes_at_the_first_list_after_a_gap() {
    let mut history = history(&events());
    history.revisions.remove(&2);
    history.snapshots.push(snapshot(Check::Restores, 5, pair(7, 2, 2, 1)));
    let outcomes = outcomes(&history);
    assert_eq!((outcomes.failed(), outcomes.of(Check::Restores).checked), (vec![Check::Restores], 1));
}
