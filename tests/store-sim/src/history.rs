//! A sequential model of one keyspace, with all its revisions.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_proto::mvccpb::event::EventType;
use pontoon_proto::mvccpb::{Event, KeyValue};

/// The keys from `start` up to, but not including, `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyRange {
    pub(crate) start: Bytes,
    /// Empty for the single key `start`, as in etcd's API.
    pub(crate) end: Bytes,
}

impl KeyRange {
    pub(crate) fn key(key: Bytes) -> Self {
        Self { start: key, end: Bytes::new() }
    }

    /// Returns the range of the keys that begin with `prefix`. All keys are ASCII.
    pub(crate) fn prefix(prefix: &str) -> Self {
        Self { start: prefix.to_owned().into(), end: format!("{prefix}\x7f").into() }
    }

    pub(crate) fn all() -> Self {
        Self::prefix("/")
    }

    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        if self.end.is_empty() { *key == self.start } else { (&self.start..&self.end).contains(&key) }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Change {
    Put { key: Bytes, value: Bytes, lease: i64 },
    Delete(KeyRange),
}

/// A put, a deletion or a transaction. Its changes affect different keys.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    /// A key and its expected `mod_revision`. On a mismatch, the write only reads that key.
    pub(crate) condition: Option<(Bytes, i64)>,
    pub(crate) changes: Vec<Change>,
}

/// The fields of the response to a [`Write`] that the model predicts.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Outcome {
    pub(crate) succeeded: bool,
    /// The previous versions of the changed keys, or the key that did not match the condition.
    pub(crate) kvs: Vec<KeyValue>,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The events of each revision from 2 on, without `prev_kv`.
    revisions: Vec<Vec<Event>>,
    /// The versions of each key, oldest first. A deletion has the version number 0.
    versions: BTreeMap<Bytes, Vec<KeyValue>>,
}

pub(crate) fn kv_of(event: &Event) -> &KeyValue {
    event.kv.as_ref().expect("an event has a key")
}

pub(crate) fn deletion(key: Bytes, revision: i64) -> Event {
    let kv = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
    Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv: None }
}

fn version_at(versions: &[KeyValue], revision: i64) -> Option<&KeyValue> {
    versions[..versions.partition_point(|kv| kv.mod_revision <= revision)].last().filter(|kv| kv.version > 0)
}

impl History {
    pub(crate) fn revision(&self) -> i64 {
        self.revisions.len() as i64 + 1
    }

    /// Adds the next revision.
    pub(crate) fn append(&mut self, events: Vec<Event>) {
        for kv in events.iter().map(kv_of) {
            self.versions.entry(kv.key.clone()).or_default().push(kv.clone());
        }
        self.revisions.push(events);
    }

    pub(crate) fn events(&self, revision: i64) -> &[Event] {
        usize::try_from(revision - 2).map_or(&[], |at| &self.revisions[at])
    }

    pub(crate) fn get(&self, key: &Bytes, revision: i64) -> Option<&KeyValue> {
        version_at(self.versions.get(key)?, revision)
    }

    pub(crate) fn range(&self, range: &KeyRange, revision: i64) -> Vec<KeyValue> {
        let keys = self.versions.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
        keys.filter_map(|(_, versions)| version_at(versions, revision)).cloned().collect()
    }

    /// Returns the outcome and the events of executing `write` on the state at the revision `base`.
    pub(crate) fn execute(&self, write: &Write, base: i64) -> (Outcome, Vec<Event>) {
        if let Some((key, expected)) = &write.condition {
            let found = self.get(key, base);
            if found.map_or(0, |kv| kv.mod_revision) != *expected {
                return (Outcome { succeeded: false, kvs: found.into_iter().cloned().collect() }, Vec::new());
            }
        }
        let (revision, mut kvs, mut events) = (base + 1, Vec::new(), Vec::new());
        for change in &write.changes {
            match change {
                Change::Put { key, value, lease } => {
                    let previous = self.get(key, base);
                    let kv = KeyValue {
                        key: key.clone(),
                        create_revision: previous.map_or(revision, |kv| kv.create_revision),
                        mod_revision: revision,
                        version: previous.map_or(0, |kv| kv.version) + 1,
                        value: value.clone(),
                        lease: *lease,
                    };
                    events.push(Event { r#type: EventType::Put as i32, kv: Some(kv), prev_kv: None });
                    kvs.extend(previous.cloned());
                }
                Change::Delete(range) => {
                    let deleted = self.range(range, base);
                    events.extend(deleted.iter().map(|kv| deletion(kv.key.clone(), revision)));
                    kvs.extend(deleted);
                }
            }
        }
        (Outcome { succeeded: true, kvs }, events)
    }
}
