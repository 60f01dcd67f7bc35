//! The watch hub: reads new events once, and fans them out to all watchers that are caught up. This module
//! calls them *followers* (etcd: synced watchers); they have nothing to do with Raft followers.
//!
//! The apply step puts the events that match each watcher into its stream's mailbox (`applied_events.rs`). If that could take
//! long, one task per watched keyspace reads them a page at a time (`events.rs`). The cost of a write is therefore proportional
//! to the watchers that it matches, not to all watchers or streams.
//!
//! A watcher that lags, because it starts in the past or its mailbox is full, is not served by the hub. Its
//! stream reads the history for it, with backpressure from the client, until it has caught up. The switch
//! between the two modes and its revision are decided under one lock, so no event is duplicated or lost.

use std::collections::HashMap;
use std::mem;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use pontoon_proto::mvccpb::event::EventType;
use pontoon_proto::mvccpb::{Event, KeyValue};
use tokio::sync::{Notify, Semaphore};

use super::interest::Interests;
use super::shared_event::SharedEvent;
use crate::limits::responses::{ResponseCharge, StreamMemory};

/// The maximum bytes of events queued for one stream, or one page if that is larger. A watcher that exceeds
/// it is dropped from the hub, and catches up from the history.
const MAILBOX_BYTES_MAX: usize = 8 << 20;
/// The maximum memory for all watchers' copies of one batch (page) of events; many watchers may match the
/// same keys. Watchers beyond the limit read those events from the history themselves.
const SHARES_BYTES_MAX: usize = 32 << 20;

/// The size up to which a watcher's queued events are joined into one response.
const JOINED_BYTES_MAX: usize = 64 << 10;

/// If one batch (page) of events goes to more watchers than this, their streams are throttled and send in turns.
const FAN_OUT_WATCHERS: usize = 64;
/// The number of socket writes that a keyspace's streams may cause before they yield to the runtime's other
/// tasks, while events go to many watchers. Otherwise every step of another keyspace's request would queue
/// behind all the streams.
const WRITES_PER_TURN: usize = 8;
/// This many responses of one stream take about as long as a socket write.
const RESPONSES_PER_WRITE: usize = 16;

/// The events of complete revisions, or of a part of one large revision, in order.
#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) events: Vec<Event>,
    /// The first revision after this page of events, from which the next read continues.
    pub(crate) next: i64,
    /// Set if the events are only a part of the revision `next`: the number of its first change that was not read.
    pub(crate) rest: Option<u32>,
    /// The keyspace's revision when these events were read. If `next` is greater than this, there are no later
    /// events to read.
    pub(crate) revision: i64,
    /// The compacted revision when these events were read. Events before it may be missing.
    pub(crate) compact_revision: i64,
}

impl Page {
    pub(crate) fn bytes(event: &Event) -> usize {
        let kv = |kv: &Option<KeyValue>| kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len() + 48);
        kv(&event.kv) + kv(&event.prev_kv)
    }

    /// The bytes of memory that a watch event takes. For a small event, most of it is the struct and not the
    /// key and value.
    pub(crate) fn memory(event: &Event) -> usize {
        size_of::<Event>() + Self::bytes(event)
    }

    /// The bytes of memory that all events of this page take.
    pub(crate) fn events_memory(&self) -> usize {
        self.events.iter().map(Self::memory).sum()
    }
}

/// The keys and event types that a watcher subscribes to.
#[derive(Clone, Debug)]
pub(crate) struct Interest {
    pub(crate) key: Bytes,
    pub(crate) range_end: Bytes,
    pub(crate) puts: bool,
    pub(crate) deletions: bool,
    /// Whether the watcher's events include the key's previous version.
    pub(crate) prev_kv: bool,
}

impl Interest {
    /// Returns whether the watcher's filters let an event of this type through.
    pub(crate) fn wants(&self, event: &Event) -> bool {
        if event.r#type == EventType::Delete as i32 { self.deletions } else { self.puts }
    }

    /// Returns the event as this watcher receives it.
    pub(crate) fn view(&self, event: &Event) -> Event {
        let prev_kv = event.prev_kv.clone().filter(|_| self.prev_kv);
        Event { r#type: event.r#type, kv: event.kv.clone(), prev_kv }
    }
}

/// A watcher that is caught up and served by the hub.
#[derive(Debug)]
pub(crate) struct SyncedWatcher {
    /// Identifies the watcher within its stream. Never reused there.
    pub(crate) serial: u64,
    pub(crate) interest: Interest,
    /// The first revision whose events the watcher has not been sent.
    pub(crate) from: i64,
    pub(crate) mailbox: Arc<Mailbox>,
}

/// The queue of new events for the watchers of one watch stream. The hub fills it, and the stream drains it.
#[derive(Debug)]
pub(crate) struct Mailbox {
    /// Orders the deliveries to different streams. Unlike an address, it keeps that order reproducible.
    id: u64,
    held: Mutex<Held>,
    /// Notified when the mailbox has new content.
    pub(crate) notify: Notify,
    /// The watch stream's memory budget for queued events.
    pub(crate) memory: StreamMemory,
}

/// The events and the notices of lagging watchers that are queued for one watch stream.
#[derive(Debug, Default)]
pub(crate) struct Held {
    pub(crate) deliveries: Vec<Delivery>,
    /// Watchers that the hub has dropped because they lag, each with the first revision that it has not been
    /// sent. Their earlier deliveries must be sent first.
    pub(crate) lagging: Vec<(u64, i64)>,
    bytes: usize,
    /// By watcher, the position of its last delivery.
    last: HashMap<u64, usize>,
}

/// A batch of events that is queued for one watcher. It holds only complete revisions.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) serial: u64,
    pub(crate) events: Vec<SharedEvent>,
    /// The revision of the first event.
    pub(crate) first_revision: i64,
    /// The revision up to which this batch has all of the watcher's events.
    pub(crate) revision: i64,
    /// The events' charges against the stream's memory budget, held until the client has received them.
    charge: ResponseCharge,
    joined_charges: Vec<ResponseCharge>,
    bytes: usize,
}

impl Delivery {
    /// Returns the events with their memory charge.
    pub(crate) fn into_charged(self) -> (Vec<SharedEvent>, ResponseCharge) {
        let Self { events, charge, joined_charges, .. } = self;
        (
            events,
            if joined_charges.is_empty() { charge } else { ResponseCharge::new((charge, joined_charges)) },
        )
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Mailbox {
    pub(crate) fn new(memory: StreamMemory) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Self { id, held: Mutex::default(), notify: Notify::new(), memory }
    }

    /// Removes and returns everything that is queued for the watch stream.
    pub(crate) fn take(&self) -> Held {
        mem::take(&mut *lock(&self.held))
    }
}

/// Distributes one keyspace's new events to its up-to-date watchers.
#[derive(Debug)]
pub(crate) struct Hub {
    state: Mutex<State>,
    /// Whether the last page went to more than [`FAN_OUT_WATCHERS`] watchers.
    is_fanning_out: AtomicBool,
    turn: Semaphore,
    /// Notified when the hub's last watcher leaves, and when the apply step has left events to the reading task.
    pub(super) wake_reader: Notify,
}

impl Default for Hub {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            is_fanning_out: AtomicBool::default(),
            turn: Semaphore::new(WRITES_PER_TURN),
            wake_reader: Notify::new(),
        }
    }
}

#[derive(Debug, Default)]
struct State {
    /// Whether the task that reads new events for the hub's watchers is running.
    runs: bool,
    /// The first revision whose events have not been distributed to watchers. Valid only while `runs` is
    /// true.
    next: i64,
    interests: Interests<Arc<SyncedWatcher>>,
    followers: usize,
    /// The number of the hub's watchers that asked for previous versions (`prev_kv`).
    with_prev: usize,
    /// The mailboxes of watch streams that wait to report progress, each with the revision that must be
    /// distributed before it is notified. That revision may never come, so an entry must not outlive its stream.
    waiting: Vec<(i64, Weak<Mailbox>)>,
}

/// The result of subscribing a watcher to new events with [`Hub::follow`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Followed {
    /// The watcher is subscribed, and will get all events from its next revision on.
    Yes,
    /// The watcher has joined as the hub's first, so the caller must start the reading task,
    /// [`follow`](super::events::follow).
    First,
    /// The watcher has not joined: the hub has already distributed events that it must first read from the
    /// history.
    Behind,
}

impl Hub {
    /// Subscribes a watcher to new events, if it has been sent all events that the hub has distributed so
    /// far. `current` is a revision of this keyspace that the caller read earlier.
    pub(crate) fn follow(&self, follower: &Arc<SyncedWatcher>, current: i64) -> Followed {
        let mut state = lock(&self.state);
        if follower.from < state.next_or(current) {
            return Followed::Behind;
        }
        state.insert(follower, current)
    }

    /// Subscribes a watcher to all events that the hub has not distributed yet. Also returns the first revision of those.
    pub(super) fn follow_from_now(&self, follower: &Arc<SyncedWatcher>, current: i64) -> (Followed, i64) {
        let mut state = lock(&self.state);
        (state.insert(follower, current), state.next)
    }

    /// Throttles watch streams while events go to many watchers, and returns how many of its `wanted` responses
    /// the calling stream may send before it calls again. The permits are released before the stream sends, so
    /// a client that does not read delays no other.
    pub(crate) async fn take_turn(&self, wanted: usize) -> usize {
        let granted = wanted.min(WRITES_PER_TURN * RESPONSES_PER_WRITE);
        if self.is_fanning_out.load(Ordering::Relaxed) {
            let _turn = self.turn.acquire_many(granted.div_ceil(RESPONSES_PER_WRITE) as u32).await;
            tokio::task::yield_now().await;
        }
        granted
    }

    /// Removes a watcher from the hub, if the hub serves it.
    pub(crate) fn leave(&self, follower: &Arc<SyncedWatcher>) {
        let mut state = lock(&self.state);
        state.remove(follower);
        if state.followers == 0 {
            self.wake_reader.notify_one();
        }
    }

    /// For progress notifications: returns the revision up to which this mailbox's stream has taken all
    /// events from the hub, if that is at least `wanted`. Returns `None` while events are queued or unread;
    /// the mailbox is notified when that changes.
    pub(crate) fn settled(&self, mailbox: &Arc<Mailbox>, wanted: i64) -> Option<i64> {
        let mut state = lock(&self.state);
        if state.runs && state.next <= wanted {
            state.waiting.retain(|(_, other)| other.strong_count() > 0);
            // Keep one waiting entry per watch stream, however often its client requests progress.
            match state.waiting.iter_mut().find(|(_, other)| other.as_ptr() == Arc::as_ptr(mailbox)) {
                Some((revision, _)) => *revision = wanted.max(*revision),
                None => state.waiting.push((wanted, Arc::downgrade(mailbox))),
            }
            return None;
        }
        let held = lock(&mailbox.held);
        (state.runs && held.deliveries.is_empty() && held.lagging.is_empty()).then(|| state.next - 1)
    }

    /// Returns the next revision to read events from, and whether a watcher needs previous versions
    /// (`prev_kv`). Returns `None` if the hub has no watchers, which ends the task that reads events.
    ///
    /// Also stores that revision in `unread`, which holds back the removal of compacted versions. It is stored
    /// under the lock, so that an ending task cannot overwrite the value of the next task.
    pub(super) fn wanted(&self, unread: &AtomicI64) -> Option<(i64, bool)> {
        let mut state = lock(&self.state);
        state.runs = state.followers > 0;
        unread.store(if state.runs { state.next } else { i64::MAX }, Ordering::Release);
        state.runs.then(|| (state.next, state.with_prev > 0))
    }

    /// Locks the hub for the apply step. Returns `None` if another thread holds the lock.
    pub(super) fn try_lock(&self) -> Option<Locked<'_>> {
        self.state.try_lock().ok().map(|state| Locked { hub: self, state })
    }

    /// Queues the events of `page`, which begins at the revision `from`, for the watchers that they match. Does nothing if the apply
    /// step has distributed that revision meanwhile.
    pub(super) fn distribute(&self, from: i64, with_prev: bool, page: &Page) {
        let mut locked = Locked { hub: self, state: lock(&self.state) };
        if locked.state.next == from {
            locked.distribute(with_prev, page);
        }
    }

    /// Unsubscribes all watchers from new events, unless the revision `from` has been distributed. They read the history themselves.
    pub(super) fn drop_all_watchers(&self, from: i64) {
        let mut state = lock(&self.state);
        if state.next == from {
            state.drop_watchers(from);
        }
    }
}

/// A hub whose watchers cannot change.
pub(super) struct Locked<'a> {
    hub: &'a Hub,
    state: MutexGuard<'a, State>,
}

impl Locked<'_> {
    /// Returns the first revision that has not been distributed; `None` if the hub is not running.
    pub(super) fn next(&self) -> Option<i64> {
        self.state.runs.then_some(self.state.next)
    }

    /// Returns the number of a key's watchers, and whether one of them needs previous versions.
    pub(super) fn watchers_of(&mut self, key: &[u8]) -> (usize, bool) {
        let (mut count, mut prev_kv) = (0, false);
        self.state.interests.of_key(key, |follower| {
            count += 1;
            prev_kv |= follower.interest.prev_kv;
        });
        (count, prev_kv)
    }

    /// Queues the events of `page`, which begins at [`Self::next`], for the watchers that they match.
    pub(super) fn distribute(&mut self, with_prev: bool, page: &Page) {
        assert!(page.rest.is_none(), "a delivery holds complete revisions");
        let (from, state) = (self.state.next, &mut *self.state);
        if page.compact_revision > from && from <= page.revision {
            // Compaction may have removed events, so unsubscribe all watchers. Each watch stream determines
            // which of its watchers are affected.
            state.drop_watchers(from);
            return;
        }
        let revision_of = |event: &Event| event.kv.as_ref().map_or(from, |kv| kv.mod_revision);
        debug_assert!(page.events.is_sorted_by_key(revision_of), "events are delivered in order");
        debug_assert!(page.events.iter().all(|event| (from..page.next).contains(&revision_of(event))));
        let mut shares: Vec<Share> = Vec::new();
        // By mailbox and serial number, the position of a watcher's share.
        let mut positions: HashMap<(u64, u64), usize> = HashMap::new();
        let mut bytes = 0;
        for event in &page.events {
            let Some(kv) = &event.kv else { continue };
            // The event without and with its previous version, each with its size.
            let mut views = [None, None];
            state.interests.of_key(&kv.key, |follower| {
                let interest = &follower.interest;
                if follower.from > kv.mod_revision || !interest.wants(event) {
                    return;
                }
                let (view, view_bytes) = views[usize::from(interest.prev_kv)].get_or_insert_with(|| {
                    let view = interest.view(event);
                    let bytes = Page::bytes(&view);
                    (SharedEvent::new(view), bytes)
                });
                let at = match page.events.len() {
                    1 => shares.len(),
                    _ => *positions.entry((follower.mailbox.id, follower.serial)).or_insert(shares.len()),
                };
                if at == shares.len() {
                    shares.push(Share::of(follower, kv.mod_revision));
                }
                let share = &mut shares[at];
                bytes += size_of::<Event>() + *view_bytes;
                share.is_whole &= bytes <= SHARES_BYTES_MAX;
                if share.is_whole {
                    share.events.push(view.clone());
                    share.bytes += *view_bytes;
                }
            });
        }
        if !shares.is_empty() {
            self.hub.is_fanning_out.store(shares.len() > FAN_OUT_WATCHERS, Ordering::Relaxed);
        }
        for mut share in shares {
            // A watcher with `prev_kv` may have subscribed while these events were being read without previous
            // versions. Mark such a watcher as lagging, so that its stream reads the events again.
            let complete = share.is_whole && (with_prev || !share.follower.interest.prev_kv);
            if !complete || !share.deliver(page.next - 1) {
                state.remove(&share.follower);
                share.follower.mailbox.mark_lagging(share.follower.serial, from);
            }
        }
        state.next = page.next;
        state.waiting.retain(|(wanted, mailbox)| {
            let Some(mailbox) = mailbox.upgrade() else { return false };
            let waits = page.next <= *wanted;
            if !waits {
                mailbox.notify.notify_one();
            }
            waits
        });
    }
}

struct Share {
    follower: Arc<SyncedWatcher>,
    events: Vec<SharedEvent>,
    first_revision: i64,
    /// The sum of [`Page::bytes`] over the events.
    bytes: usize,
    /// False if some of the watcher's events were left out, because the copies for all watchers exceeded
    /// their memory limit.
    is_whole: bool,
}

impl Share {
    fn of(follower: &Arc<SyncedWatcher>, first_revision: i64) -> Self {
        let (follower, events) = (Arc::clone(follower), Vec::with_capacity(1));
        Self { follower, events, first_revision, bytes: 0, is_whole: true }
    }

    /// Queues these events in the mailbox of the watcher's stream. Returns false, and changes nothing, if the
    /// mailbox is full.
    fn deliver(&mut self, revision: i64) -> bool {
        let (bytes, first_revision) = (self.bytes, self.first_revision);
        let mut held = lock(&self.follower.mailbox.held);
        if held.bytes > 0 && held.bytes + bytes > MAILBOX_BYTES_MAX {
            return false;
        }
        let memory = bytes + self.events.len() * size_of::<Event>();
        let Some(charge) = self.follower.mailbox.memory.take(memory) else { return false };
        let is_first = held.bytes == 0;
        held.bytes += bytes;
        let (serial, Held { deliveries, last, .. }) = (self.follower.serial, &mut *held);
        // A stream that is behind sends fewer and larger responses, which cost less at both ends.
        if let Some(queued) = last.get(&serial).map(|at| &mut deliveries[*at])
            && queued.bytes + bytes <= JOINED_BYTES_MAX
        {
            queued.events.append(&mut self.events);
            queued.joined_charges.push(charge);
            (queued.revision, queued.bytes) = (revision, queued.bytes + bytes);
        } else {
            last.insert(serial, deliveries.len());
            let (events, joined_charges) = (mem::take(&mut self.events), Vec::new());
            deliveries.push(Delivery {
                serial,
                events,
                first_revision,
                revision,
                charge,
                joined_charges,
                bytes,
            });
        }
        drop(held);
        if is_first {
            self.follower.mailbox.notify.notify_one();
        }
        true
    }
}

impl Mailbox {
    fn mark_lagging(&self, serial: u64, next: i64) {
        lock(&self.held).lagging.push((serial, next));
        self.notify.notify_one();
    }
}

impl State {
    /// Returns the first revision that a new watcher can get from the hub.
    fn next_or(&self, current: i64) -> i64 {
        if self.runs { self.next } else { current + 1 }
    }

    fn insert(&mut self, follower: &Arc<SyncedWatcher>, current: i64) -> Followed {
        let interest = &follower.interest;
        self.interests.insert(&interest.key, &interest.range_end, Arc::clone(follower));
        self.followers += 1;
        self.with_prev += usize::from(interest.prev_kv);
        self.next = self.next_or(current);
        if mem::replace(&mut self.runs, true) { Followed::Yes } else { Followed::First }
    }

    fn remove(&mut self, follower: &Arc<SyncedWatcher>) {
        let interest = &follower.interest;
        if self.interests.remove(&interest.key, &interest.range_end, |other| Arc::ptr_eq(other, follower)) {
            self.followers -= 1;
            self.with_prev -= usize::from(interest.prev_kv);
            debug_assert!(self.with_prev <= self.followers);
        }
    }

    fn drop_watchers(&mut self, from: i64) {
        for follower in self.interests.drain() {
            // Let the watcher catch up from `from`, or from its own start revision if that is later.
            follower.mailbox.mark_lagging(follower.serial, follower.from.max(from));
        }
        (self.followers, self.with_prev) = (0, 0);
        self.waiting.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::responses::ResponsePools;

    fn mailbox() -> Arc<Mailbox> {
        Arc::new(Mailbox::new(ResponsePools::new(16 * MAILBOX_BYTES_MAX as u64).stream()))
    }

    fn follower(mailbox: &Arc<Mailbox>, serial: u64, key: &'static str, from: i64) -> Arc<SyncedWatcher> {
        let interest = Interest {
            key: Bytes::from_static(key.as_bytes()),
            range_end: Bytes::new(),
            puts: true,
            deletions: true,
            prev_kv: false,
        };
        Arc::new(SyncedWatcher { serial, interest, from, mailbox: Arc::clone(mailbox) })
    }

    fn put(key: &'static str, revision: i64, value_bytes: usize) -> Event {
        let value = vec![0; value_bytes].into();
        let kv = KeyValue { key: key.into(), value, mod_revision: revision, ..KeyValue::default() };
        Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: None }
    }

    fn page(events: Vec<Event>, next: i64) -> Page {
        Page { events, next, rest: None, revision: next - 1, compact_revision: 0 }
    }

    fn told(held: &Held) -> Vec<(u64, Vec<i64>)> {
        let revisions = |d: &Delivery| {
            SharedEvent::decode_all(&d.events).into_iter().filter_map(|e| Some(e.kv?.mod_revision)).collect()
        };
        held.deliveries.iter().map(|d| (d.serial, revisions(d))).collect()
    }

    #[test]
    fn each_follower_gets_its_events_from_its_own_revision() {
        let hub = Hub::default();
        let mailbox = mailbox();
        assert_eq!(hub.settled(&mailbox, 0), None, "nobody reads yet");
        assert_eq!(hub.follow(&follower(&mailbox, 0, "a", 5), 5), Followed::Behind);
        assert_eq!(hub.follow(&follower(&mailbox, 0, "a", 6), 5), Followed::First);
        assert_eq!(hub.follow(&follower(&mailbox, 1, "b", 8), 5), Followed::Yes);
        assert_eq!(hub.wanted(&AtomicI64::default()), Some((6, false)));
        assert_eq!(hub.settled(&mailbox, 5), Some(5));
        assert_eq!(hub.settled(&mailbox, 8), None, "not read yet");
        hub.distribute(6, false, &page(vec![put("a", 6, 1), put("b", 7, 1), put("b", 8, 1)], 9));
        assert_eq!(hub.settled(&mailbox, 0), None, "something waits");
        assert_eq!(told(&mailbox.take()), [(0, vec![6]), (1, vec![8])]);
        assert_eq!(hub.settled(&mailbox, 0), Some(8));
        assert_eq!(hub.follow(&follower(&mailbox, 2, "a", 8), 7), Followed::Behind, "8 was handed out");
    }

    #[test]
    fn a_page_that_the_apply_step_has_overtaken_is_ignored() {
        let (hub, mailbox) = (Hub::default(), mailbox());
        hub.follow(&follower(&mailbox, 0, "a", 1), 0);
        hub.try_lock().unwrap().distribute(false, &page(vec![put("a", 1, 1)], 2));
        hub.distribute(1, false, &page(vec![put("a", 1, 1), put("a", 2, 1)], 3));
        hub.drop_all_watchers(1);
        let held = mailbox.take();
        assert_eq!((told(&held), held.lagging), (vec![(0, vec![1])], vec![]));
        assert_eq!(hub.wanted(&AtomicI64::default()), Some((2, false)));
    }

    #[test]
    fn the_queued_events_of_a_watcher_are_joined_up_to_a_size() {
        let (hub, mailbox) = (Hub::default(), mailbox());
        hub.follow(&follower(&mailbox, 0, "a", 1), 0);
        hub.follow(&follower(&mailbox, 1, "b", 1), 0);
        for (revision, (key, bytes)) in (1..).zip([("a", 1), ("b", 1), ("a", 1), ("a", JOINED_BYTES_MAX)]) {
            hub.distribute(revision, false, &page(vec![put(key, revision, bytes)], revision + 1));
        }
        let held = mailbox.take();
        assert_eq!(told(&held), [(0, vec![1, 3]), (1, vec![2]), (0, vec![4])]);
        assert_eq!(held.deliveries.iter().map(|it| it.revision).collect::<Vec<_>>(), [3, 2, 4]);
        assert_eq!(held.deliveries[0].joined_charges.len(), 1);
    }

    #[test]
    fn a_full_mailbox_makes_its_watcher_lag_at_a_revision_boundary() {
        let hub = Hub::default();
        let (slow, quick) = (mailbox(), mailbox());
        hub.follow(&follower(&slow, 0, "a", 1), 0);
        hub.follow(&follower(&quick, 0, "a", 1), 0);
        let large = MAILBOX_BYTES_MAX / 2;
        for revision in 1..=3 {
            hub.distribute(revision, false, &page(vec![put("a", revision, large)], revision + 1));
            assert_eq!(told(&quick.take()), [(0, vec![revision])]);
        }
        let held = slow.take();
        assert_eq!(told(&held), [(0, vec![1])]);
        assert_eq!(held.lagging, [(0, 2)]);
        assert_eq!(hub.wanted(&AtomicI64::default()), Some((4, false)), "the other one follows");
        hub.leave(&follower(&slow, 0, "a", 1));
        assert_eq!(hub.wanted(&AtomicI64::default()), Some((4, false)), "who does not follow cannot leave");
    }

    #[test]
    fn with_an_empty_pool_only_small_deliveries_are_queued() {
        let hub = Hub::default();
        let answers = ResponsePools::new(0);
        let (stuck, other) = (answers.stream(), Arc::new(Mailbox::new(answers.stream())));
        let _all: Vec<_> = std::iter::from_fn(|| stuck.take(100_000)).collect();
        hub.follow(&follower(&other, 0, "a", 1), 0);
        hub.distribute(1, false, &page(vec![put("a", 1, 1000)], 2));
        hub.distribute(2, false, &page(vec![put("a", 2, 100_000)], 3));
        let held = other.take();
        assert_eq!((told(&held), held.lagging), (vec![(0, vec![1])], vec![(0, 2)]));
    }

    #[test]
    fn the_shares_of_one_page_are_bounded_in_memory() {
        let hub = Hub::default();
        let mailboxes: Vec<_> = (0..40).map(|_| mailbox()).collect();
        for mailbox in &mailboxes {
            hub.follow(&follower(mailbox, 0, "a", 1), 0);
        }
        hub.distribute(1, false, &page(vec![put("a", 1, 1_000_000)], 2));
        let held: Vec<_> = mailboxes.iter().map(|mailbox| mailbox.take()).collect();
        let delivered = held.iter().filter(|held| told(held) == [(0, vec![1])]).count();
        let left_behind = held.iter().filter(|held| held.lagging == [(0, 1)]).count();
        assert_eq!(
            (delivered, left_behind),
            (SHARES_BYTES_MAX / 1_000_000, 40 - SHARES_BYTES_MAX / 1_000_000)
        );
    }

    #[test]
    fn repeated_progress_requests_keep_one_entry() {
        let hub = Hub::default();
        let (one, other) = (mailbox(), mailbox());
        hub.follow(&follower(&one, 0, "a", 6), 5);
        for wanted in 6..100 {
            assert_eq!(hub.settled(&one, wanted), None);
            assert_eq!(hub.settled(&other, 6), None);
        }
        let waiting =
            |hub: &Hub| lock(&hub.state).waiting.iter().map(|(wanted, _)| *wanted).collect::<Vec<_>>();
        assert_eq!(waiting(&hub), [99, 6]);
        hub.distribute(6, false, &page(vec![], 7));
        assert_eq!(waiting(&hub), [99]);
        for _ in 0..100 {
            assert_eq!(hub.settled(&mailbox(), i64::MAX), None);
        }
        assert_eq!(waiting(&hub), [99, i64::MAX], "closed streams leave no entries");
    }

    #[test]
    fn a_partly_compacted_page_is_not_distributed() {
        let hub = Hub::default();
        let mailbox = mailbox();
        hub.follow(&follower(&mailbox, 0, "a", 1), 0);
        hub.follow(&follower(&mailbox, 1, "a", 90), 0);
        hub.distribute(1, false, &Page { compact_revision: 5, ..page(vec![put("a", 7, 1)], 8) });
        let held = mailbox.take();
        assert!(held.deliveries.is_empty());
        assert_eq!(held.lagging, [(0, 1), (1, 90)]);
        assert_eq!(hub.wanted(&AtomicI64::default()), None);
    }
}
