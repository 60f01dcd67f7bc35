//! Watchers that resume at other stores, and the watcher that records the history.

use std::sync::Arc;
use std::time::Duration;

use pontoon_kv::keyspace::Directory as _;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_create_request::FilterType;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use pontoon_proto::mvccpb::event::EventType;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::random_range;
use crate::history::{KeyRange, kv_of};
use crate::ledger::{COMPACTION, Checked, Claim, Interest, Ledger, WATCHES, ensure};
use crate::tenant::{Connection, Tenant};

/// The time within which a store must send a revision that it has applied.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A watch stream with one watcher.
struct Stream<'a> {
    connection: Connection<'a>,
    requests: UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl<'a> Stream<'a> {
    async fn open(connection: Connection<'a>, create: WatchCreateRequest) -> Result<Self, Status> {
        let (requests, sent) = unbounded_channel();
        let mut client = WatchClient::new(connection.services.etcd.watch());
        let request = connection.request(UnboundedReceiverStream::new(sent));
        let responses = connection.call(client.watch(request)).await?;
        let stream = Self { connection, requests, responses };
        stream.send(RequestUnion::CreateRequest(create));
        Ok(stream)
    }

    fn send(&self, request: RequestUnion) {
        // If the stream has ended, `next` reports that.
        let _ = self.requests.send(WatchRequest { request_union: Some(request) });
    }

    /// Returns the next response, or `None` if the stream has ended.
    async fn next(&mut self) -> Option<WatchResponse> {
        self.connection.receive(self.responses.message()).await.ok().flatten()
    }
}

fn create_request(interest: &Interest, start_revision: i64) -> WatchCreateRequest {
    let filter = |without| if without == EventType::Put { FilterType::Noput } else { FilterType::Nodelete };
    WatchCreateRequest {
        key: interest.range.start.clone(),
        range_end: interest.range.end.clone(),
        start_revision,
        filters: interest.without.into_iter().map(|without| filter(without) as i32).collect(),
        prev_kv: interest.prev_kv,
        ..WatchCreateRequest::default()
    }
}

/// Watches a random range at a few stores in turn. Each stream resumes after the last event or progress notification.
pub(super) async fn watch(tenant: &Tenant) {
    let world = tenant.world();
    let without = world.pick([None, None, Some(EventType::Put), Some(EventType::Delete)]).flatten();
    let interest = Interest { range: random_range(world), without, prev_kv: world.chance(500) };
    let past = (tenant.ledger().observed - world.random(|rng| rng.below(60)) as i64).max(1);
    let mut next = if world.chance(500) { past } else { 0 };
    for _ in 0..3 {
        let create =
            WatchCreateRequest { progress_notify: world.chance(500), ..create_request(&interest, next) };
        let Ok(mut stream) = Stream::open(tenant.connect().await, create).await else { continue };
        world.event("watch opened", format_args!("{} from revision {next}", tenant.name));
        let is_slow = world.chance(200);
        let read = async {
            while let Some(response) = stream.next().await {
                let is_cancelled = response.canceled;
                if is_cancelled {
                    world.event("watch compacted", format_args!("{} at revision {next}", tenant.name));
                }
                tenant.check(|ledger| check_response(ledger, &interest, &mut next, response));
                if is_cancelled {
                    return;
                }
                if is_slow {
                    sleep(world.millis(0, 1_500)).await;
                }
                if world.chance(100) {
                    stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                }
            }
        };
        let _ = timeout(world.millis(0, 4_000), read).await;
    }
}

/// Checks a response, and advances `next`, the first revision that the watcher has not seen.
fn check_response(
    ledger: &mut Ledger,
    interest: &Interest,
    next: &mut i64,
    response: WatchResponse,
) -> Checked {
    let WatchResponse { header, created, canceled, compact_revision, cancel_reason, events, .. } = response;
    let (from, current) = (*next, header.unwrap_or_default().revision);
    if canceled {
        // The compacted revision itself can still be watched.
        *next = compact_revision;
        return ensure(
            from < compact_revision && compact_revision <= ledger.compaction_requested,
            COMPACTION,
            || {
                format!(
                    "a watch from {from} was cancelled with compact_revision {compact_revision}: {cancel_reason}"
                )
            },
        );
    }
    if created {
        *next = if from == 0 { current + 1 } else { from };
        return Ok(());
    }
    // A response without events is a progress notification.
    let to = events.last().map_or(current, |event| kv_of(event).mod_revision);
    ensure(to + 1 >= from, WATCHES, || format!("a watch at revision {from} went back to {to}"))?;
    *next = to + 1;
    ledger.claim(to, Claim::Events { interest: interest.clone(), from, events })
}

/// Records every revision of the keyspace in its history.
pub(super) async fn record(tenant: Arc<Tenant>) {
    let (world, interest) =
        (tenant.world(), Interest { range: KeyRange::all(), without: None, prev_kv: false });
    let next = || tenant.ledger().history.revision() + 1;
    let observed = || tenant.ledger().observed;
    loop {
        sleep(world.millis(1, 50)).await;
        // Connect only while a revision is missing, so that an idle keyspace can stay dormant.
        while observed() < next() {
            sleep(Duration::from_millis(100)).await;
        }
        let create = create_request(&interest, next());
        let Ok(mut stream) = Stream::open(tenant.connect().await, create).await else { continue };
        let (directory, store) =
            (Arc::clone(&stream.connection.services.store.directory), stream.connection.process.store);
        let applied = || directory.find(&tenant.name).map_or(0, |keyspace| keyspace.revision());
        loop {
            let is_due = applied() >= next();
            let Ok(response) = timeout(DELIVERY_TIMEOUT, stream.next()).await else {
                let is_running = stream.connection.process.life.is_alive();
                let detail =
                    || format!("store {store} has applied revision {}, but does not send it", next());
                let checked = ensure(!(is_due && is_running), "watches make progress", detail);
                tenant.check(|_| checked);
                if applied() < next() && next() <= observed() {
                    break;
                }
                continue;
            };
            let Some(response) = response else { break };
            tenant.check(|ledger| {
                ensure(!response.canceled, COMPACTION, || format!("store {store} sent {response:?}"))?;
                let mut revisions =
                    response.events.chunk_by(|a, b| kv_of(a).mod_revision == kv_of(b).mod_revision);
                revisions.try_for_each(|events| ledger.append(events.to_vec(), world.now()))
            });
        }
    }
}
