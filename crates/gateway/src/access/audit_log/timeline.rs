//! Stores the timeline's events in the audit log's keyspace.
//!
//! The events that matter most happen while that keyspace has no quorum. So an event first goes to its store's *outbox*, whose
//! newest part is a note of the log, and leaves it once it is replicated. A cluster without an audit log has only the outboxes.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use pontoon_common::{Event, EventKind};
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use pontoon_registry::{AUDIT_NAME, ClusterVersion, Registry};
use ring::digest::{SHA256, digest};
use tokio::sync::Notify;
use tokio::time::timeout;
use tonic::Status;

use super::Log;
use super::format::{Class, key_at};
use super::request_text::request_text;
use crate::access::audit::Record;

const NOTE: &str = "timeline";
/// The size limit of a note of the log.
const NOTE_BYTES_MAX: usize = 32 << 10;
const OUTBOX_MAX: usize = 2000;
const CONCURRENT_PUTS: usize = 256;
/// The shortest interval between two writes, in which events gather.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const EVENTS_PER_READ: i64 = 2000;
const CLASSES: [Class; 3] = [Class::ClusterEvent, Class::ChangeEvent, Class::TenantEvent];

fn class_of(event: &Event) -> Class {
    match event.kind {
        EventKind::Change => Class::ChangeEvent,
        _ if event.keyspace.is_empty() => Class::ClusterEvent,
        _ => Class::TenantEvent,
    }
}

fn key_of_time(class: Class, ms: u64) -> String {
    key_at(class, UNIX_EPOCH + Duration::from_millis(ms))
}

/// The put of an event. Its key ends with a digest, so a repeated put changes nothing.
fn put(event: &Event) -> PutRequest {
    let value = serde_json::to_vec(event).expect("an event has no map");
    let digest = crate::sender::first_bytes(digest(&SHA256, &value).as_ref());
    let key = format!("{}.{digest:016x}", key_of_time(class_of(event), event.at_ms));
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

#[derive(Debug, Default)]
struct Waiting {
    events: VecDeque<Event>,
    dropped: u64,
}

/// The events of this store that are not replicated yet.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    waiting: Mutex<Waiting>,
    changed: Notify,
}

impl Outbox {
    pub(super) fn load(node: &pontoon_node::Node) -> Self {
        let note = node.log().note(NOTE).unwrap_or_default();
        let mut events: VecDeque<_> =
            serde_json::Deserializer::from_slice(&note).into_iter().map_while(Result::ok).collect();
        events.make_contiguous().reverse();
        Self { waiting: Mutex::new(Waiting { events, dropped: 0 }), changed: Notify::new() }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the newest events that fit a note, newest first.
    fn note(&self) -> Vec<u8> {
        let (waiting, mut bytes) = (self.waiting(), 0);
        let values = waiting.events.iter().rev().map(|event| put(event).value);
        let fitting = values.take_while(|value| {
            bytes += value.len();
            bytes <= NOTE_BYTES_MAX
        });
        fitting.flatten().collect()
    }
}

/// Describes an operator's change. It names the call and its subject, and nothing else of the request.
pub(super) fn change(record: &Record, registry: &Registry) -> Event {
    let audited = &record.audited;
    let (service, method) = audited.call.rsplit_once('/').unwrap_or_default();
    let request =
        record.summary.clone().or_else(|| request_text(&audited.call, &audited.message)).unwrap_or_default();
    let field = |name: &str| {
        request.strip_prefix(name)?.trim_start_matches([':', '[']).strip_prefix('"')?.split('"').next()
    };
    let is_of_operator = service.ends_with(".Operators") && !method.contains("Keyspace");
    let subject = ["name", "names", "keyspace", "group", "definition{name", "store"]
        .into_iter()
        .find_map(field)
        .filter(|_| !is_of_operator)
        .unwrap_or_default();
    let is_of_store = method.contains("Store") || method == "Join" || field("store").is_some();
    let keyspace = if is_of_store { "" } else { subject };
    Event {
        at_ms: audited.at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        keyspace: keyspace.to_owned(),
        keyspace_id: registry.group_named(keyspace).map_or(0, |group| group.group),
        operator: audited.caller.as_ref().map(|caller| caller.name.to_string()).unwrap_or_default(),
        ..Event::new(EventKind::Change, format!("{method} {subject}").trim_end())
    }
}

/// One store's access to the timeline.
#[derive(Clone, Debug)]
pub struct Timeline(pub(super) Arc<Log>);

impl Timeline {
    /// Records an event.
    pub fn record(&self, event: Event) {
        self.0.record(event);
    }

    /// Returns this store's events that are not replicated yet.
    #[must_use]
    pub fn unreplicated(&self) -> Vec<Event> {
        self.0.outbox.waiting().events.iter().cloned().collect()
    }

    /// Returns whether events are replicated. That needs an audit log, which commands of release 0.4 no longer read.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        let registry = self.0.store.registry.borrow();
        registry.version() >= ClusterVersion::V0_5
            && registry.group_named(AUDIT_NAME).is_some_and(|it| registry.is_closed(it.id()))
    }

    /// Reads the replicated events of a period that `is_wanted` accepts. Without a quorum, it reads what one replica has.
    ///
    /// # Errors
    /// No replica of the audit log responds.
    pub async fn replicated(
        &self,
        period_ms: std::ops::Range<u64>,
        is_wanted: impl Fn(&Event) -> bool,
    ) -> Result<Vec<Event>, Status> {
        let (mut events, mut serializable) = (Vec::new(), false);
        let Some(mut client) = self.0.client().filter(|_| self.is_replicated()) else { return Ok(events) };
        for class in CLASSES {
            let mut range = RangeRequest {
                key: key_of_time(class, period_ms.start).into(),
                range_end: key_of_time(class, period_ms.end).into(),
                limit: EVENTS_PER_READ,
                ..RangeRequest::default()
            };
            loop {
                let read =
                    timeout(CALL_TIMEOUT, client.range(RangeRequest { serializable, ..range.clone() })).await;
                let page = match read.unwrap_or_else(|_| Err(Status::unavailable("the read has timed out"))) {
                    Ok(page) => page.into_inner(),
                    Err(status) if serializable => return Err(status),
                    Err(_) => {
                        serializable = true;
                        continue;
                    }
                };
                events.extend(
                    page.kvs
                        .iter()
                        .filter_map(|kv| serde_json::from_slice(&kv.value).ok())
                        .filter(&is_wanted),
                );
                let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
                range.key = [&last.key[..], &[0]].concat().into();
            }
        }
        Ok(events)
    }

    /// Replicates the oldest events of the outbox.
    async fn replicate(&self) {
        let Some(client) = self.0.client().filter(|_| self.is_replicated()) else { return };
        let dropped = std::mem::take(&mut self.0.outbox.waiting().dropped);
        if dropped > 0 {
            self.record(Event::new(
                EventKind::Dropped,
                format!("{} dropped {dropped} events that it could not store", self.0.store.header.name),
            ));
        }
        let events: Vec<_> = self.0.outbox.waiting().events.iter().take(CONCURRENT_PUTS).cloned().collect();
        let puts = Vec::from_iter(events.into_iter().map(move |event| {
            let mut client = client.clone();
            async move { timeout(CALL_TIMEOUT, client.put(put(&event))).await.ok()?.ok().map(|_| event) }
        }));
        let stored: Vec<_> = join_all(puts).await.into_iter().flatten().collect();
        self.0.outbox.waiting().events.retain(|event| !stored.contains(event));
        stored.iter().for_each(|_| self.0.count_write());
    }

    /// Empties or saves the outbox whenever it has changed, for ever.
    pub(super) async fn run(self) {
        let (outbox, log) = (&self.0.outbox, self.0.store.node.log());
        loop {
            self.replicate().await;
            let note = outbox.note();
            if log.note(NOTE).unwrap_or_default() != note {
                // The node reports a log that cannot be written.
                let _ = log.submit_note(NOTE, &note, Box::new(|_| ()));
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
            if note.is_empty() || !self.is_replicated() {
                // The timeout finds an audit log that was created meanwhile.
                let _ = timeout(20 * WRITE_INTERVAL, outbox.changed.notified()).await;
            }
        }
    }
}

impl Log {
    pub(super) fn record(&self, event: Event) {
        let mut waiting = self.outbox.waiting();
        if waiting.events.len() >= OUTBOX_MAX {
            // The stores' own events go last.
            let oldest = waiting.events.iter().position(|it| class_of(it) != Class::ClusterEvent);
            waiting.events.remove(oldest.unwrap_or(0));
            waiting.dropped += 1;
        }
        waiting.events.push_back(Event { recorded_by: self.store.header.name.clone(), ..event });
        self.outbox.changed.notify_one();
    }
}
