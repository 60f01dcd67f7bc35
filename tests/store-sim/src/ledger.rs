//! Checks what the clients of one keyspace observe against its history.
//!
//! Every response names its revision, so linearizability needs no search: the response must match the model at that
//! revision, and the revision must not precede one that was observed before the request was sent. A response can arrive
//! before the history has its revision, and is then checked later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use pontoon_proto::mvccpb::event::EventType;
use pontoon_proto::mvccpb::{Event, KeyValue};

use crate::history::{Change, History, KeyRange, Outcome, Write, deletion, kv_of};

pub(crate) const LINEARIZABLE: &str = "requests are linearizable";
pub(crate) const WATCHES: &str = "watches deliver every event once and in order";
pub(crate) const COMPACTION: &str = "only compacted revisions are unavailable";
const EXPLAINED: &str = "each revision is the effect of one request";

/// A violated property, and the details.
pub(crate) type Violation = (&'static str, String);
pub(crate) type Checked = Result<(), Violation>;

pub(crate) fn ensure(holds: bool, property: &'static str, detail: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err((property, detail())) }
}

/// The events that a watcher has asked for.
#[derive(Clone, Debug)]
pub(crate) struct Interest {
    pub(crate) range: KeyRange,
    pub(crate) without: Option<EventType>,
    pub(crate) prev_kv: bool,
}

/// A statement that a response makes about a revision.
#[derive(Debug)]
pub(crate) enum Claim {
    /// The write with this id had this outcome.
    Write(usize, Outcome),
    /// The range has `count` keys, and these are the first ones.
    Read { range: KeyRange, count: usize, kvs: Vec<KeyValue> },
    /// These are all events of interest since the revision `from`, inclusive.
    Events { interest: Interest, from: i64, events: Vec<Event> },
    /// A backup has these keys.
    Restored(Vec<KeyValue>),
}

#[derive(Debug)]
struct Submitted {
    write: Write,
    /// The newest revision that was observed before the write was sent.
    after: i64,
    is_rejected: bool,
    executed_at: Option<i64>,
}

#[derive(Debug, Default)]
struct Lease {
    /// The time until which the lease's grant or latest renewal guarantees that it exists.
    valid_until: Duration,
    /// The time at which a client first saw that the lease had ended.
    ended_at: Option<Duration>,
    is_revoked: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) history: History,
    /// The newest revision that any client has seen.
    pub(crate) observed: i64,
    /// The newest revision for which a compaction was requested.
    pub(crate) compaction_requested: i64,
    /// The newest revision for which a compaction was acknowledged.
    pub(crate) compacted: i64,
    writes: Vec<Submitted>,
    acknowledged_revisions: BTreeSet<i64>,
    /// The claims about revisions that the history does not have yet.
    pending: BTreeMap<i64, Vec<Claim>>,
    /// The first hash that a replica reported, by revision and compacted revision.
    hashes: BTreeMap<(i64, i64), u32>,
    leases: BTreeMap<i64, Lease>,
}

/// Describes keys without their values.
fn shown<'a>(kvs: impl IntoIterator<Item = &'a KeyValue>) -> String {
    let show = |kv: &KeyValue| {
        let KeyValue { key, mod_revision, create_revision, version, lease, value } = kv;
        let (key, len) = (String::from_utf8_lossy(key), value.len());
        format!(
            "{key}@{mod_revision} (created {create_revision}, version {version}, lease {lease}, {len} bytes)"
        )
    };
    format!("[{}]", kvs.into_iter().map(show).collect::<Vec<_>>().join(", "))
}

fn shown_events(events: &[Event]) -> String {
    shown(events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv)))
}

impl Ledger {
    /// Returns a value of `len` bytes, at least eight, that identifies the next write to be submitted.
    pub(crate) fn next_value(&self, len: usize) -> Bytes {
        (self.writes.len() as u64).to_be_bytes().into_iter().cycle().take(len.max(8)).collect()
    }

    /// Records that a write is about to be sent, and returns its id.
    pub(crate) fn submit(&mut self, write: Write) -> usize {
        self.writes.push(Submitted { write, after: self.observed, is_rejected: false, executed_at: None });
        self.writes.len() - 1
    }

    /// Records that a store has reported the write as not executed.
    pub(crate) fn reject(&mut self, id: usize) -> Checked {
        self.writes[id].is_rejected = true;
        let executed_at = self.writes[id].executed_at;
        ensure(executed_at.is_none(), EXPLAINED, || {
            format!("the rejected write {id} is revision {executed_at:?}")
        })
    }

    pub(crate) fn claim(&mut self, revision: i64, claim: Claim) -> Checked {
        self.observed = self.observed.max(revision);
        if revision <= self.history.revision() {
            return self.check(revision, &claim);
        }
        self.pending.entry(revision).or_default().push(claim);
        Ok(())
    }

    /// Adds the next revision to the history, as the recording watcher has received it at the time `now`.
    pub(crate) fn append(&mut self, events: Vec<Event>, now: Duration) -> Checked {
        let revision = self.history.revision() + 1;
        let is_next = events.iter().all(|event| kv_of(event).mod_revision == revision);
        ensure(is_next, WATCHES, || format!("expected revision {revision}, got {}", shown_events(&events)))?;
        self.explain(revision, &events, now)?;
        self.history.append(events);
        self.observed = self.observed.max(revision);
        let claims = self.pending.remove(&revision).unwrap_or_default();
        claims.iter().try_for_each(|claim| self.check(revision, claim))
    }

    /// Checks that a submitted write or the end of a lease has exactly these events.
    fn explain(&mut self, revision: i64, events: &[Event], now: Duration) -> Checked {
        let history = &self.history;
        let explains = |submitted: &Submitted| {
            !submitted.is_rejected
                && submitted.executed_at.is_none()
                && submitted.after < revision
                && history.execute(&submitted.write, revision - 1).1 == events
        };
        let unexplained = || format!("revision {revision} is {}", shown_events(events));
        if let Some(put) = events.iter().find(|event| event.r#type() == EventType::Put) {
            let id = kv_of(put).value.clone().try_get_u64().map_or(usize::MAX, |id| id as usize);
            ensure(self.writes.get(id).is_some_and(explains), EXPLAINED, unexplained)?;
            self.writes[id].executed_at = Some(revision);
            return Ok(());
        }
        // Only the end of its lease deletes a leased key.
        let lease = history.get(&kv_of(&events[0]).key, revision - 1).map_or(0, |kv| kv.lease);
        if lease == 0 {
            return ensure(self.writes.iter().rev().any(explains), EXPLAINED, unexplained);
        }
        let attached =
            history.range(&KeyRange::all(), revision - 1).into_iter().filter(|kv| kv.lease == lease);
        let expected: Vec<_> = attached.map(|kv| deletion(kv.key, revision)).collect();
        ensure(expected == events, EXPLAINED, unexplained)?;
        self.lease_ended(lease, now)
    }

    fn check(&mut self, revision: i64, claim: &Claim) -> Checked {
        match claim {
            Claim::Write(id, outcome) => self.check_write(revision, *id, outcome),
            Claim::Read { range, count, kvs } => {
                let expected = self.history.range(range, revision);
                ensure(expected.len() == *count && expected.starts_with(kvs), LINEARIZABLE, || {
                    format!(
                        "a read at {revision} counted {count} and got {}, not {}",
                        shown(kvs),
                        shown(&expected)
                    )
                })
            }
            Claim::Events { interest, from, events } => self.check_events(interest, *from, revision, events),
            Claim::Restored(kvs) => {
                let expected = self.history.range(&KeyRange::all(), revision);
                ensure(expected == *kvs, "a restore equals the history", || {
                    format!("revision {revision} was restored as {}, not {}", shown(kvs), shown(&expected))
                })
            }
        }
    }

    fn check_write(&mut self, revision: i64, id: usize, outcome: &Outcome) -> Checked {
        let Submitted { write, after, .. } = &self.writes[id];
        let puts = write.changes.iter().any(|change| matches!(change, Change::Put { .. }));
        let changes = outcome.succeeded && (puts || !outcome.kvs.is_empty());
        let base = revision - i64::from(changes);
        ensure(base >= *after, LINEARIZABLE, || {
            format!("write {id} was executed on revision {base}, but {after} had been observed")
        })?;
        let (expected, events) = self.history.execute(write, base);
        let is_kept = !changes
            || (events == self.history.events(revision) && self.acknowledged_revisions.insert(revision));
        ensure(is_kept, "no acknowledged write is lost", || {
            let actual = shown_events(self.history.events(revision));
            format!("write {id} was acknowledged as {}, but the history has {actual}", shown_events(&events))
        })?;
        ensure(expected == *outcome, LINEARIZABLE, || {
            let (actual, wanted) = (shown(&outcome.kvs), shown(&expected.kvs));
            format!("write {id} on revision {base} returned {} and {actual}, not {wanted}", outcome.succeeded)
        })
    }

    fn check_events(&self, interest: &Interest, from: i64, to: i64, events: &[Event]) -> Checked {
        let is_wanted = |event: &&Event| {
            interest.range.contains(&kv_of(event).key) && interest.without != Some(event.r#type())
        };
        let mut expected: Vec<_> = (from..=to)
            .flat_map(|revision| self.history.events(revision))
            .filter(is_wanted)
            .cloned()
            .collect();
        for (expected, actual) in expected.iter_mut().zip(events).filter(|_| interest.prev_kv) {
            // As in etcd, `prev_kv` may be missing if the previous revision is compacted.
            let KeyValue { key, mod_revision, .. } = kv_of(expected);
            if actual.prev_kv.is_some() || *mod_revision > self.compaction_requested {
                expected.prev_kv = self.history.get(key, mod_revision - 1).cloned();
            }
        }
        ensure(expected == events, WATCHES, || {
            let (actual, expected) = (shown_events(events), shown_events(&expected));
            format!("{interest:?} got {actual} for revisions {from} to {to}, not {expected}")
        })
    }

    /// Records a replica's hash, and returns whether it could be compared with an earlier one.
    pub(crate) fn hash(&mut self, revision: i64, compacted: i64, hash: u32) -> Result<bool, Violation> {
        let Some(first) = self.hashes.insert((revision, compacted), hash) else { return Ok(false) };
        ensure(first == hash, "replicas have the same hash", || {
            format!("{first:08x} and {hash:08x} at revision {revision}, compacted at {compacted}")
        })?;
        Ok(true)
    }

    /// Records an acknowledged grant or renewal: the time at which it was sent, plus its TTL.
    pub(crate) fn lease_renewed(&mut self, id: i64, valid_until: Duration) -> Checked {
        let lease = self.leases.entry(id).or_default();
        lease.valid_until = lease.valid_until.max(valid_until);
        lease.check(id)
    }

    /// Records that a revocation is about to be sent.
    pub(crate) fn lease_revoked(&mut self, id: i64) {
        self.leases.entry(id).or_default().is_revoked = true;
    }

    /// Records that a client has seen at the time `now` that the lease has ended.
    pub(crate) fn lease_ended(&mut self, id: i64, now: Duration) -> Checked {
        let lease = self.leases.entry(id).or_default();
        lease.ended_at.get_or_insert(now);
        lease.check(id)
    }
}

impl Lease {
    fn check(&self, id: i64) -> Checked {
        let Self { valid_until, ended_at, is_revoked } = self;
        ensure(*is_revoked || ended_at.is_none_or(|at| at >= *valid_until), "no lease expires early", || {
            format!("lease {id} was valid until {valid_until:?}, but had ended at {ended_at:?}")
        })
    }
}

#[cfg(test)]
mod tests;
