//! `etcdserverpb.Watch`: streams of changes.
//!
//! Each stream has one task and one mailbox. Watchers that are caught up follow the keyspace's hub (`mvcc/hub.rs`),
//! which reads new events once for all streams. For lagging watchers the stream reads `history` itself, a page of
//! complete revisions at a time, until they can follow. A watcher that starts in the past and a slow one are thus
//! handled alike, and a slow client slows no other. A revision that exceeds a page is streamed (`watch/large_revision.rs`).
//!
//! A client that never reads must cost little. New events are queued for it while its memory budget allows
//! ([`StreamMemory`](crate::limits::responses::StreamMemory)), and are otherwise reread later. While a stream catches up, only
//! one response is in flight outside that budget. So no client waits for one that does not read, except for the memory of a large event or of a
//! part of a large revision; `limits/slow_watcher.rs` bounds that wait.

mod large_revision;
mod progress;
mod rights;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::future::{FutureExt as _, OptionFuture};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use pontoon_platform::task::in_order;
use pontoon_proto::etcdserverpb::watch_create_request::FilterType;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::watch_server::Watch;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use pontoon_proto::mvccpb::KeyValue;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::{Request, Response, Status, Streaming};

use self::progress::ProgressTimer;
use super::open_call::OpenCall;
use super::resumable::{KeptKeys, POSITION_REPORT_ID, Resumable};
use super::session::needs_leader;
use super::streams::{self, Part};
use super::{EtcdServices, read_events};
use crate::auth::Access;
use crate::check::check_key_len;
use crate::consensus::Consensus;
use crate::error::EtcdError;
use crate::error::outcome;
use crate::limits::responses::{ChargedStream, ResponseCharge};
use crate::limits::shares::{WatcherPermit, WatcherShare};
use crate::limits::slow_watcher::{PageCharge, StreamAbort};
use crate::mvcc::events;
use crate::mvcc::hub::{Followed, Interest, Mailbox, Page, SyncedWatcher};
use crate::mvcc::records::{KeyRange, Revision};
use crate::mvcc::shared_event::SharedEvent;
use crate::mvcc::state::{Keyspace, QuotaPermit};
use crate::ownership::{Ownership, Stage};
use pontoon_proto::FailureCause;

/// The bytes of past events (one page) that a stream reads at once for its lagging watchers. A page holds at
/// least one event, however large. The limit is small because each stream may hold one page outside any
/// memory budget.
const PAGE_BYTES: usize = 64 << 10;
/// While a stream catches up, each page may be twice as large as the one before, up to this size, if the stream's budget has the
/// memory. A client that reads promptly then outruns the writers.
const PAGE_BYTES_MAX: usize = 2 << 20;

/// The number of pages with reserved memory that may be in flight, so that one is read while the previous one is sent. Any other
/// page takes all these permits.
const PAGE_PERMITS: u32 = 2;

/// The maximum number of batches that a watch stream queues for its connection. A batch is one response, or the new events of one
/// turn of the hub.
const BATCHES_MAX: usize = 4;

/// Watchers with long keys weigh more against the store's limit on watchers: one extra for every this many
/// bytes of `key` and `range_end`.
const WATCHER_KEY_BYTES: usize = 1 << 10;

/// The approximate size limit of a response to a watcher that accepts fragments.
const FRAGMENT_BYTES: usize = 1024 * 1024;

/// The watch id of responses that concern no single watcher.
const NO_WATCHER: i64 = -1;

const OVER_SHARE: &str = "pontoon: the connection or its keyspace has used up its share of this store's \
                          watchers; cancel some, or watch at another store";

/// The cancel reason of a refused watcher, and its cause if it counts as a failure.
type Refusal = (String, Option<FailureCause>);

/// Formats an error as grpc-go does.
fn cancel_reason(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

struct Watcher {
    follower: Arc<SyncedWatcher>,
    fragment: bool,
    progress_notify: bool,
    /// Whether the watcher has received events since the last progress notification.
    busy: bool,
    /// While the watcher lags: the first revision that it has not been sent.
    next: i64,
    /// The revision that the client requested; 0 for new events only.
    start_revision: i64,
    /// Whether it continues a watcher of another replica. Its client then has the revision before `start_revision`.
    is_restored: bool,
    /// The watcher's permits under the store's and the keyspace's limits on watchers.
    _permits: (OwnedSemaphorePermit, Option<WatcherPermit>, QuotaPermit),
}

impl Watcher {
    /// Returns this lagging watcher's events in `page`, up to the revision `last`.
    fn events_in(&self, page: &Page, last: i64) -> Vec<SharedEvent> {
        let interest = &self.follower.interest;
        let range = KeyRange::new(&interest.key, &interest.range_end);
        let concerns =
            |kv: &KeyValue| (self.next..=last).contains(&kv.mod_revision) && range.contains(&kv.key);
        let concerning = page.events.iter().filter(|event| event.kv.as_ref().is_some_and(concerns));
        let wanted = concerning.filter(|event| interest.wants(event));
        wanted.map(|event| SharedEvent::new(interest.view(event))).collect()
    }
}

/// A response, with the memory charge that is held until the client has received it.
type Charged = (Result<Part<WatchResponse>, Status>, Option<ResponseCharge>);

/// The error that ends a watch stream's task: the client has disconnected, or has been sent a final error.
struct StreamClosed;

struct Stream<C> {
    services: EtcdServices<C>,
    keyspace: Arc<Keyspace>,
    responses: mpsc::Sender<Vec<Charged>>,
    mailbox: Arc<Mailbox>,
    /// See [`PAGE_PERMITS`]. They are held while a page of history for lagging watchers is in flight to the client.
    page_permit: Arc<Semaphore>,
    /// The memory of the last such page.
    page_bytes: usize,
    /// Boxed, because most streams have one watcher, and a node of the map has room for eleven.
    watchers: BTreeMap<i64, Box<Watcher>>,
    /// Maps a watcher's serial number, which its queued events carry, to its watch id. Clients may reuse ids,
    /// but serial numbers are unique.
    serials: HashMap<u64, i64>,
    next_serial: u64,
    /// The watchers that read the history themselves, because they lag behind the hub that distributes new
    /// events.
    lagging: BTreeSet<i64>,
    next_id: i64,
    /// The credentials with which the stream was opened. They are checked for each new watcher, and when users or roles change.
    call: OpenCall,
    /// The keyspace's count of such changes when the watchers were last checked.
    auth_changes: u64,
    share: Option<WatcherShare>,
    abort: StreamAbort,
    /// The keyspace's revision at the time of an unanswered progress request.
    progress_requested: Option<i64>,
    needs_leader: bool,
    /// Present if the stream gets [position reports](POSITION_REPORT_ID). Its position counts the watchers that are not restored yet.
    resumable: Option<Resumable>,
    kept_keys: KeptKeys,
    /// The revision that the next position report must reach, if one is due.
    position_wanted: Option<i64>,
}

impl<C: Consensus> Stream<C> {
    /// Serves the stream. Its arguments and its steps are boxed, so that the task of an idle stream is small.
    async fn run(mut self: Box<Self>, mut requests: Box<Streaming<WatchRequest>>) {
        let mut progress =
            ProgressTimer::new(self.services.0.started, self.services.limits().watch_progress_interval);
        let leader_lost = self.needs_leader.then(|| self.services.leader_lost(&self.keyspace));
        let mut leader_lost = pin!(OptionFuture::from(leader_lost));
        // A client may half-close the stream and keep receiving.
        let mut asks = true;
        let (mut ended, mut fenced) = (pin!(self.keyspace.ended()), self.keyspace.fenced.subscribe());
        let mut compaction = self.keyspace.compaction.subscribe();
        let mut auth_changes = self.keyspace.auth_changes.subscribe();
        loop {
            let behind = !self.lagging.is_empty();
            let (responses, mailbox) = (self.responses.clone(), Arc::clone(&self.mailbox));
            let (page_permit, permits) = (Arc::clone(&self.page_permit), self.permits_of_next_page());
            let step = tokio::select! {
                // Handle the client's requests first, so that it can cancel a watcher that is catching up.
                biased;
                request = requests.message(), if asks => match request {
                    Ok(Some(request)) => self.request(request).boxed(),
                    Ok(None) => {
                        asks = false;
                        continue;
                    }
                    Err(status) => self.end(status).boxed(),
                },
                () = responses.closed() => break,
                () = &mut ended => self.end_with_replica().boxed(),
                () = async { drop(in_order(fenced.wait_for(|fenced| *fenced)).await) } => self.end(EtcdError::Fenced.status()).boxed(),
                Ok(()) = in_order(auth_changes.changed()) => self.cancel_forbidden().boxed(),
                _ = &mut leader_lost, if self.needs_leader => self.end(outcome::no_leader()).boxed(),
                () = progress.tick(|| self.watchers_of_store(), || self.keyspace.note_skipped_progress()) => {
                    self.notify_progress().boxed()
                }
                Ok(()) = in_order(compaction.changed()), if self.resumable.is_some() => {
                    self.position_wanted = Some(self.keyspace.revision());
                    self.report_position().boxed()
                }
                () = mailbox.notify.notified() => self.distribute().boxed(),
                () = async { drop(page_permit.acquire_many(permits).await) }, if behind => self.catch_up().boxed(),
            };
            if step.await.is_err() {
                break;
            }
        }
        for watcher in self.watchers.values() {
            self.keyspace.hub.leave(&watcher.follower);
        }
    }

    fn watchers_of_store(&self) -> usize {
        self.services.watchers_max().min(Semaphore::MAX_PERMITS)
            - self.services.0.watchers.available_permits()
    }

    async fn send(&self, revision: i64, mut response: WatchResponse) -> Result<(), StreamClosed> {
        response.header = self.services.header(&self.keyspace, revision);
        self.send_part(Part::whole(response), None).await
    }

    async fn send_part(
        &self,
        part: Part<WatchResponse>,
        charge: Option<ResponseCharge>,
    ) -> Result<(), StreamClosed> {
        self.send_batch(vec![(Ok(part), charge)]).await
    }

    async fn send_batch(&self, batch: Vec<Charged>) -> Result<(), StreamClosed> {
        if batch.is_empty() {
            return Ok(());
        }
        let events = batch.iter().filter_map(|(part, _)| part.as_ref().ok()).map(|it| it.events.len());
        self.keyspace.account.count(crate::accounts::Item::WatchEvent, events.sum());
        self.responses.send(batch).await.map_err(|_| StreamClosed)
    }

    async fn end<T>(&self, status: Status) -> Result<T, StreamClosed> {
        // The stream ends whether or not the client receives this.
        let _ = self.send_batch(vec![(Err(status), None)]).await;
        Err(StreamClosed)
    }

    /// Ends the stream because its replica is closed. A resumable stream first gets its queued events, and its position.
    async fn end_with_replica(&mut self) -> Result<(), StreamClosed> {
        if self.resumable.is_some() {
            self.position_wanted = Some(0);
            self.distribute().await?;
        }
        self.end(outcome::replica_ended()).await
    }

    async fn request(&mut self, request: WatchRequest) -> Result<(), StreamClosed> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(r)) => self.create(r).await,
            Some(RequestUnion::CancelRequest(r)) => {
                if !self.remove(r.watch_id) {
                    return Ok(());
                }
                let current = self.keyspace.revision();
                let response = WatchResponse { watch_id: r.watch_id, canceled: true, ..Default::default() };
                self.send(current, response).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress_requested = Some(self.keyspace.revision());
                self.answer_progress().await
            }
            None => Ok(()),
        }
    }

    /// Removes a watcher. Returns false if the id is unknown.
    fn remove(&mut self, id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else { return false };
        self.keyspace.hub.leave(&watcher.follower);
        self.serials.remove(&watcher.follower.serial);
        self.lagging.remove(&id);
        true
    }

    async fn create(&mut self, r: WatchCreateRequest) -> Result<(), StreamClosed> {
        let current = self.keyspace.revision();
        let [key, range_end] = self.kept_keys.share(&r.key, &r.range_end);
        // As in etcd, an empty key means the smallest key.
        let key = if key.is_empty() { Bytes::from_static(&[0]) } else { key };
        let admitted = self.admit(&r, &key, &range_end);
        let is_restored = self.resumable.is_some_and(|it| it.position > Some(0));
        if let Some(restoring) = self.resumable.as_mut().and_then(|it| it.position.as_mut()) {
            *restoring = restoring.saturating_sub(1);
        }
        let place = match admitted {
            Ok(place) => place,
            Err((cancel_reason, cause)) => {
                if let Some(share) = &self.share {
                    share.report_refusal(&cancel_reason, cause);
                }
                let response = WatchResponse {
                    watch_id: NO_WATCHER,
                    created: true,
                    canceled: true,
                    cancel_reason,
                    ..Default::default()
                };
                return self.send(current, response).await;
            }
        };
        let watch_id = if r.watch_id != 0 {
            r.watch_id
        } else {
            while self.watchers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            self.next_id += 1;
            self.next_id - 1
        };
        let without = |filter: FilterType| r.filters.contains(&(filter as i32));
        let interest = Interest {
            key,
            range_end,
            puts: !without(FilterType::Noput),
            deletions: !without(FilterType::Nodelete),
            prev_kv: r.prev_kv,
        };
        let next = if r.start_revision == 0 { current + 1 } else { r.start_revision };
        let follower = self.follower(interest, next);
        let watcher = Watcher {
            follower,
            fragment: r.fragment,
            progress_notify: r.progress_notify,
            busy: false,
            next,
            start_revision: r.start_revision,
            is_restored,
            _permits: place,
        };
        self.watchers.insert(watch_id, Box::new(watcher));
        // The confirmation must precede all events.
        self.send(current, WatchResponse { watch_id, created: true, ..Default::default() }).await?;
        self.follow(watch_id, current);
        Ok(())
    }

    /// Validates and authorizes a new watcher. Returns its permits, or the cancel reason and its cause.
    fn admit(
        &self,
        r: &WatchCreateRequest,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(OwnedSemaphorePermit, Option<WatcherPermit>, QuotaPermit), Refusal> {
        if r.start_revision < 0 {
            return Err((EtcdError::Compacted.message().to_owned(), None));
        }
        if let Err(e) = check_key_len(key).and_then(|()| check_key_len(range_end)) {
            return Err((e.message().to_owned(), e.cause()));
        }
        let in_go = |status: Status| (cancel_reason(&status), FailureCause::of(&status));
        self.permit(key, range_end).map_err(|e| in_go(e.status()))?;
        if KeyRange::new(key, range_end).is_empty() {
            return Err(("mvcc: watcher range is empty".to_owned(), None));
        }
        if r.watch_id != 0 && self.watchers.contains_key(&r.watch_id) {
            return Err(("mvcc: duplicate watch ID provided on the WatchStream".to_owned(), None));
        }
        let limits = self.services.limits();
        if self.watchers.len() >= limits.stream_watchers_max {
            let max = limits.stream_watchers_max;
            let reason =
                format!("pontoon: the stream has {max} watchers, which is the limit; open another stream");
            return Err((reason, Some(FailureCause::KeyspaceLimit)));
        }
        let taken = self.keyspace.take_watch().map_err(in_go)?;
        let overloaded = |reason: String| (reason, Some(FailureCause::Overload));
        let places = 1 + (key.len() + range_end.len()) / WATCHER_KEY_BYTES;
        let take = |share: &WatcherShare| share.take(places).ok_or_else(|| overloaded(OVER_SHARE.to_owned()));
        let permit = self.share.as_ref().map(take).transpose()?;
        let places = u32::try_from(places).unwrap_or(u32::MAX);
        let place = Arc::clone(&self.services.0.watchers).try_acquire_many_owned(places).map_err(|_| {
            let max = limits.watchers_max;
            overloaded(format!(
                "pontoon: this store has reached its limit of {max} watchers; watch at another store"
            ))
        })?;
        Ok((place, permit, taken))
    }

    /// Checks that the stream's client may read a range of keys, by the current users and roles.
    fn permit(&self, key: &[u8], range_end: &[u8]) -> Result<(), EtcdError> {
        let control = self.keyspace.control();
        if !control.auth.is_enabled() {
            return Ok(());
        }
        let restoring = self.resumable.filter(|it| it.position > Some(0));
        let caller = self.call.shown.resolve(&control.auth, restoring.map_or(0, |it| it.age_seconds))?;
        control.auth.permit(&caller, Access::Read, key, range_end)
    }

    /// Creates a watcher's registration for the hub, which distributes new events. It gets a new serial
    /// number.
    fn follower(&mut self, interest: Interest, from: i64) -> Arc<SyncedWatcher> {
        let serial = self.next_serial;
        self.next_serial += 1;
        Arc::new(SyncedWatcher { serial, interest, from, mailbox: Arc::clone(&self.mailbox) })
    }

    /// Subscribes a watcher to new events (`mvcc/hub.rs`) if it is caught up, and otherwise marks it as
    /// lagging.
    fn follow(&mut self, id: i64, current: i64) {
        let Some(watcher) = self.watchers.get(&id) else { return };
        let follower = &watcher.follower;
        // Treat a watcher that starts at a compacted revision as lagging, which cancels it. It must not
        // subscribe to the hub, even if the hub is still distributing that revision.
        let is_compacted = follower.from < self.keyspace.physical.wanted.load(Ordering::Acquire);
        let followed =
            if is_compacted { Followed::Behind } else { self.keyspace.hub.follow(follower, current) };
        match followed {
            Followed::Behind => {
                self.lagging.insert(id);
                return;
            }
            Followed::Yes => {}
            Followed::First => {
                tokio::spawn(events::follow(Arc::clone(&self.keyspace)));
            }
        }
        self.serials.insert(follower.serial, id);
        self.lagging.remove(&id);
    }

    /// Sends the new events that are queued in this stream's mailbox.
    async fn distribute(&mut self) -> Result<(), StreamClosed> {
        let held = self.mailbox.take();
        if let Some(revision) = held.deliveries.iter().map(|delivery| delivery.revision).max() {
            self.check_rights(revision).await?;
        }
        let mut deliveries = held.deliveries.into_iter();
        while deliveries.len() > 0 {
            let granted = self.keyspace.hub.take_turn(deliveries.len()).await;
            let mut batch = Vec::with_capacity(granted);
            let mut header = self.services.header(&self.keyspace, 0);
            for delivery in deliveries.by_ref().take(granted) {
                let Some(&watch_id) = self.serials.get(&delivery.serial) else { continue };
                let Some(watcher) = self.watchers.get_mut(&watch_id) else { continue };
                watcher.busy = true;
                let (revision, (events, charge)) = (delivery.revision, delivery.into_charged());
                if watcher.fragment {
                    self.send_batch(mem::take(&mut batch)).await?;
                    self.send_events(watch_id, true, revision, events, &charge).await?;
                    continue;
                }
                header.get_or_insert_default().revision = revision;
                let message = WatchResponse { header, watch_id, ..Default::default() };
                batch.push((Ok(Part { message, events, following_bytes: 0 }), Some(charge)));
            }
            self.send_batch(batch).await?;
        }
        for (serial, next) in held.lagging {
            let Some(id) = self.serials.remove(&serial) else { continue };
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.next = next;
                self.lagging.insert(id);
            }
        }
        self.answer_progress().await
    }

    /// Reads a page of history for the watchers `ids`, and waits for memory if it is large and exceeds `reserved_bytes`.
    async fn read_page(
        &self,
        ids: &[i64],
        from: Revision,
        bytes_max: usize,
        reserved_bytes: usize,
    ) -> Result<(Page, PageCharge), StreamClosed> {
        if let ([id], 0) = (ids, from.sub)
            && let Some(watcher) = self.watchers.get(id)
            && let Some(page) = self.keyspace.recent_events(&watcher.follower.interest, from.main)
            && page.events_memory() <= bytes_max
            && let mut meter = self.mailbox.memory.meter()
            && meter.cover_page(page.events_memory()).is_ok()
        {
            return Ok((page, PageCharge::new(meter, &self.abort)));
        }
        let mut meter = self.mailbox.memory.meter();
        while !self.responses.is_closed() {
            let watchers = ids.iter().filter_map(|id| self.watchers.get(id));
            let interests: Vec<_> = watchers.map(|w| w.follower.interest.clone()).collect();
            let read = move |keyspace: &Arc<Keyspace>| {
                let page = keyspace.events_for(&interests, from, bytes_max)?;
                Ok(meter
                    .cover_page(page.events_memory().saturating_sub(reserved_bytes))
                    .map(|()| (page, meter)))
            };
            let wanted = match read_events(&self.keyspace, read).await {
                Ok(Ok((page, meter))) => return Ok((page, PageCharge::new(meter, &self.abort))),
                Ok(Err(wanted)) => wanted,
                Err(status) => return self.end(status).await,
            };
            meter = pontoon_platform::select! {
                meter = self.mailbox.memory.meter_with(wanted) => meter,
                () = self.responses.closed() => break,
                () = self.keyspace.ended() => break,
            };
        }
        self.end(outcome::replica_ended()).await
    }

    fn permits_of_next_page(&self) -> u32 {
        if self.page_bytes > 0 { 1 } else { PAGE_PERMITS }
    }

    /// Sends one page of history to the lagging watchers. Those that catch up are subscribed to new events again.
    async fn catch_up(&mut self) -> Result<(), StreamClosed> {
        let ids: Vec<i64> = self.lagging.iter().copied().collect();
        let from = ids.iter().filter_map(|id| self.watchers.get(id)).map(|w| w.next).min();
        let Some(main) = from else { return Ok(()) };
        let wanted = (2 * self.page_bytes + PAGE_BYTES).min(PAGE_BYTES_MAX);
        let reserved = (self.page_bytes > 0).then(|| self.mailbox.memory.take(wanted)).flatten();
        if reserved.is_none() && mem::take(&mut self.page_bytes) > 0 {
            // A page outside the budget must wait until no other one is in flight.
            return Ok(());
        }
        let permits = self.permits_of_next_page();
        let reserved_bytes = if reserved.is_some() { wanted } else { 0 };
        let (page, charge) = self
            .read_page(&ids, Revision { main, sub: 0 }, reserved_bytes.max(PAGE_BYTES), reserved_bytes)
            .await?;
        self.page_bytes = if page.next > page.revision { 0 } else { page.events_memory() };
        self.check_rights(page.revision).await?;
        self.cancel_compacted(&page).await?;
        if page.rest.is_some() {
            let revision = page.next;
            drop((page, charge, reserved));
            return self.send_large_revision(revision).await;
        }
        let charge = Arc::new(charge);
        for &id in &ids {
            // Send one lagging watcher's response at a time. Preparing all responses at once could keep one
            // copy of the events per watcher in memory.
            let permits = if ids.len() == 1 { permits } else { PAGE_PERMITS };
            let turn = Arc::clone(&self.page_permit).acquire_many_owned(permits).await;
            charge.record_progress();
            let Some(watcher) = self.watchers.get_mut(&id) else { continue };
            let events = watcher.events_in(&page, page.revision);
            // Take the maximum, because a watcher's start revision may be later than this page of events.
            watcher.next = watcher.next.max(page.next);
            if !events.is_empty() {
                watcher.busy = true;
                let fragment = watcher.fragment;
                let charge = ResponseCharge::new((turn, Arc::clone(&charge), reserved.clone()));
                self.send_events(id, fragment, page.next - 1, events, &charge).await?;
            }
        }
        for id in ids {
            self.follow_again(id, page.revision);
        }
        self.answer_progress().await
    }

    /// Subscribes a lagging watcher to new events again if it has no history left to read.
    fn follow_again(&mut self, id: i64, current: i64) {
        let Some(watcher) = self.watchers.get_mut(&id).filter(|w| w.next > current) else { return };
        let (interest, next) = (watcher.follower.interest.clone(), watcher.next);
        let follower = self.follower(interest, next);
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.follower = follower;
        }
        self.follow(id, current);
    }

    async fn send_events(
        &self,
        id: i64,
        fragment: bool,
        revision: i64,
        events: Vec<SharedEvent>,
        charge: &ResponseCharge,
    ) -> Result<(), StreamClosed> {
        let send = |events, fragment| {
            let header = self.services.header(&self.keyspace, revision);
            let message = WatchResponse { header, watch_id: id, fragment, ..Default::default() };
            self.send_part(Part { message, events, following_bytes: 0 }, Some(charge.clone()))
        };
        if !fragment {
            return send(events, false).await;
        }
        let mut part = Vec::new();
        let mut bytes = 0;
        for event in events {
            let size = event.encoded_len();
            if !part.is_empty() && bytes + size > FRAGMENT_BYTES {
                send(mem::take(&mut part), true).await?;
                bytes = 0;
            }
            bytes += size;
            part.push(event);
        }
        send(part, false).await
    }

    /// Cancels the watchers whose next revision is compacted, because they might miss events.
    async fn cancel_compacted(&mut self, page: &Page) -> Result<(), StreamClosed> {
        let compacted = |id: &&i64| {
            let next = self.watchers.get(id).map(|w| w.next);
            next.is_some_and(|next| next <= page.revision && next < page.compact_revision)
        };
        let ids: Vec<i64> = self.lagging.iter().filter(compacted).copied().collect();
        for watch_id in ids {
            self.remove(watch_id);
            let response = WatchResponse {
                watch_id,
                canceled: true,
                compact_revision: page.compact_revision,
                ..Default::default()
            };
            self.send(page.revision, response).await?;
        }
        Ok(())
    }

    /// The revision up to which all watchers of this stream have been sent all events, if that is at least
    /// `wanted`.
    fn settled(&self, wanted: i64) -> Option<i64> {
        if self.lagging.is_empty() { self.keyspace.hub.settled(&self.mailbox, wanted) } else { None }
    }

    /// Responds to a progress request once no watcher lags. The response carries one revision for the whole
    /// stream, so every watcher must have reached it.
    async fn answer_progress(&mut self) -> Result<(), StreamClosed> {
        self.report_position().await?;
        if self.watchers.is_empty() {
            self.progress_requested = None;
        }
        let Some(wanted) = self.progress_requested else { return Ok(()) };
        // Delay the progress response until the keyspace is at most one revision before every watcher's start
        // revision, so that no client gets an older revision than it already has. A watcher that starts at the
        // next revision causes no delay, because some clients use progress requests as a liveness check.
        let begun = self.watchers.values().map(|w| w.start_revision - 1).max().unwrap_or_default();
        let Some(revision) = self.settled(wanted.max(begun)) else { return Ok(()) };
        self.progress_requested = None;
        self.send(revision, WatchResponse { watch_id: NO_WATCHER, ..Default::default() }).await
    }

    /// Sends a position report if one is due, and no watcher lags.
    async fn report_position(&mut self) -> Result<(), StreamClosed> {
        if self.watchers.is_empty() || self.watchers.contains_key(&POSITION_REPORT_ID) {
            self.position_wanted = None;
        }
        let Some(revision) = self.position_wanted.and_then(|wanted| self.settled(wanted)) else {
            return Ok(());
        };
        self.position_wanted = None;
        self.send(revision, WatchResponse { watch_id: POSITION_REPORT_ID, ..Default::default() }).await
    }

    async fn notify_progress(&mut self) -> Result<(), StreamClosed> {
        let idle: Vec<_> = self
            .watchers
            .iter_mut()
            .filter_map(|(id, watcher)| {
                let busy = mem::take(&mut watcher.busy);
                let start = watcher.start_revision - i64::from(watcher.is_restored);
                (watcher.progress_notify && !busy).then_some((*id, start))
            })
            .collect();
        let Some(revision) = self.settled(0) else { return Ok(()) };
        // As in etcd, a watcher that starts in the future gets no notification before then.
        for (watch_id, _) in idle.into_iter().filter(|(_, start)| *start <= revision) {
            self.send(revision, WatchResponse { watch_id, ..Default::default() }).await?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl<C: Consensus> Watch for EtcdServices<C> {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // Do not authenticate the stream as a whole. Credentials are checked for each watcher, and a failure
        // is reported in that watcher's response.
        let keyspace = self.keyspace(&request)?;
        // A client can reach a copy shortly before it opens. etcd's clients resume a watch only after UNAVAILABLE.
        if self.ownership(&keyspace) == Ownership::Incoming(Stage::Following) {
            let refusal = EtcdError::Restoring.status();
            return Err(Status::with_metadata(
                tonic::Code::Unavailable,
                refusal.message(),
                refusal.metadata().clone(),
            ));
        }
        let _ = self.enter(&keyspace, request.metadata().as_ref(), request.extensions()).await?;
        let needs_leader = needs_leader(request.metadata().as_ref());
        let call = OpenCall::new(&keyspace, &request);
        call.confirm(0).await?;
        let (responses, mut taken) = mpsc::channel::<Vec<Charged>>(BATCHES_MAX);
        let mailbox = Arc::new(Mailbox::new(keyspace.answers().stream()));
        let task = Stream {
            services: self.clone(),
            auth_changes: keyspace.auth_changes.get(),
            keyspace,
            responses,
            mailbox,
            page_permit: Arc::new(Semaphore::new(PAGE_PERMITS as usize)),
            page_bytes: 0,
            watchers: BTreeMap::new(),
            serials: HashMap::new(),
            next_serial: 0,
            lagging: BTreeSet::new(),
            next_id: 0,
            call,
            share: request.extensions().get().cloned(),
            abort: request.extensions().get().cloned().unwrap_or_default(),
            progress_requested: None,
            needs_leader,
            resumable: request.extensions().get().copied(),
            kept_keys: request.extensions().get().cloned().unwrap_or_default(),
            position_wanted: None,
        };
        let is_wrapped = streams::is_wrapped(&request);
        tokio::spawn(Box::new(task).run(Box::new(request.into_inner())));
        let (mut batch, mut sent) = (Vec::<Charged>::new().into_iter(), None::<ResponseCharge>);
        // Return a response's memory to the stream's budget when the connection polls for the next one. It
        // polls only when it has capacity, so the previous response has been sent.
        let responses = stream::poll_fn(move |cx| {
            sent.take();
            loop {
                if let Some((response, charge)) = batch.next() {
                    sent = charge;
                    return Poll::Ready(Some(response));
                }
                // An idle stream holds no buffer.
                batch = Vec::new().into_iter();
                let Some(next) = ready!(taken.poll_recv(cx)) else { return Poll::Ready(None) };
                batch = next.into_iter();
            }
        });
        let mut response = streams::respond_in_parts(is_wrapped, responses.boxed());
        response.extensions_mut().insert(ChargedStream);
        Ok(response)
    }
}
