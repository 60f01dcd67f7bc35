//! Each check must reject an observation that violates its property.

use super::*;

const NOW: Duration = Duration::from_secs(5);

fn put(ledger: &mut Ledger, lease: i64) -> (usize, Outcome, Vec<Event>) {
    let change = Change::Put { key: "/a".into(), value: ledger.next_value(8), lease };
    let write = Write { condition: None, changes: vec![change] };
    let (outcome, events) = ledger.history.execute(&write, ledger.history.revision());
    (ledger.submit(write), outcome, events)
}

/// Returns a ledger whose revisions 2 and 3 are puts of one key.
fn two_puts() -> Ledger {
    let mut ledger = Ledger::default();
    for revision in [2, 3] {
        let (id, outcome, events) = put(&mut ledger, 0);
        ledger.claim(revision, Claim::Write(id, outcome)).unwrap();
        ledger.append(events, NOW).unwrap();
    }
    ledger
}

fn property(checked: Checked) -> &'static str {
    checked.unwrap_err().0
}

#[test]
fn an_acknowledged_write_must_be_its_revision() {
    let mut ledger = two_puts();
    let ((lost, outcome, _), (_, _, other)) = (put(&mut ledger, 0), put(&mut ledger, 0));
    ledger.claim(4, Claim::Write(lost, outcome)).unwrap();
    assert_eq!(property(ledger.append(other, NOW)), "no acknowledged write is lost");
}

#[test]
fn a_write_is_executed_at_most_once_and_never_after_its_rejection() {
    let mut ledger = two_puts();
    let (_, again) = ledger.history.execute(&ledger.writes[1].write, 3);
    assert_eq!(property(ledger.append(again, NOW)), EXPLAINED);
    assert_eq!(property(ledger.reject(0)), EXPLAINED);
    let (id, _, events) = put(&mut ledger, 0);
    ledger.reject(id).unwrap();
    assert_eq!(property(ledger.append(events, NOW)), EXPLAINED);
}

#[test]
fn reads_and_restores_must_match_their_revision() {
    let mut ledger = two_puts();
    let kvs = ledger.history.range(&KeyRange::all(), 2);
    let read = || Claim::Read { range: KeyRange::all(), count: 1, kvs: kvs.clone() };
    ledger.claim(2, read()).unwrap();
    assert_eq!(property(ledger.claim(3, read())), LINEARIZABLE);
    assert_eq!(property(ledger.claim(3, Claim::Restored(kvs))), "a restore equals the history");
}

#[test]
fn a_watch_must_not_skip_an_event_or_its_previous_version() {
    let mut ledger = two_puts();
    let events = ledger.history.events(3).to_vec();
    let claim = |from, prev_kv| {
        let interest = Interest { range: KeyRange::all(), without: None, prev_kv };
        Claim::Events { interest, from, events: events.clone() }
    };
    ledger.claim(3, claim(3, false)).unwrap();
    assert_eq!(property(ledger.claim(3, claim(2, false))), WATCHES);
    assert_eq!(property(ledger.claim(3, claim(3, true))), WATCHES);
}

#[test]
fn a_lease_must_outlive_its_renewal() {
    let mut ledger = Ledger::default();
    ledger.lease_renewed(7, NOW).unwrap();
    let (_, _, events) = put(&mut ledger, 7);
    ledger.append(events, NOW).unwrap();
    ledger.append(vec![deletion("/a".into(), 3)], NOW).unwrap();
    assert_eq!(property(ledger.lease_renewed(7, 2 * NOW)), "no lease expires early");
}

#[test]
fn hashes_are_compared_at_the_same_compaction() {
    let mut ledger = Ledger::default();
    assert_eq!(ledger.hash(5, 0, 1), Ok(false));
    assert_eq!(ledger.hash(5, 3, 2), Ok(false));
    assert_eq!(ledger.hash(5, 3, 2), Ok(true));
    assert_eq!(ledger.hash(5, 0, 2).unwrap_err().0, "replicas have the same hash");
}
