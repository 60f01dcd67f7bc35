//! The progress of a watch stream. Pure.
//!
//! A response's header has the revision up to which its watcher has been sent all events, so the events need no decoding. The
//! next attempt creates each watcher again, with the same id and from the revision after that. Its confirmations are dropped.
//! A replica handles a stream's requests in order, which matches confirmations to requests.

use std::collections::{BTreeMap, VecDeque};

use pontoon_kv::internal::{KeptKeys, POSITION_REPORT_ID};
use pontoon_proto::etcdserverpb::watch_create_request::FilterType;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use pontoon_proto::framing::{message_bytes, payload};
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::framing::{Verdict, decode, encode};
use super::progress::{Progress, Resumption};
use super::replay::{Replay, Unfinished};

/// The field number of `WatchResponse::events`. A store encodes all other fields before it.
const EVENTS_TAG: u32 = 11;
/// The most unanswered requests of a stream, and the most bytes of their keys. Further ones wait in HTTP/2's flow control.
const UNANSWERED_MAX: usize = 256;
const UNANSWERED_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
struct Watcher {
    /// The request that continues the watcher: it has its id, and the first revision that the client lacks. The replica's limit on
    /// watchers counts its keys.
    create: WatchCreateRequest,
    /// Whether the current attempt has confirmed the watcher.
    is_confirmed: bool,
}

impl Watcher {
    fn advance(&mut self, revision: i64) {
        self.create.start_revision = self.create.start_revision.max(revision.saturating_add(1));
    }
}

#[derive(Debug)]
enum Unanswered {
    Create(Box<WatchCreateRequest>),
    Cancel(i64),
}

impl Unanswered {
    fn create(&self) -> Option<&WatchCreateRequest> {
        if let Self::Create(create) = self { Some(create) } else { None }
    }
}

#[derive(Debug, Default)]
pub(super) struct Watches {
    /// Boxed, because most streams have one watcher, and a node of the map has room for eleven.
    watchers: BTreeMap<i64, Box<Watcher>>,
    /// The watchers that the current attempt has yet to confirm, in the order of their requests.
    restoring: VecDeque<i64>,
    unanswered: VecDeque<Unanswered>,
    progress_requests: u32,
    /// The id after the last that was assigned to a watcher whose client has chosen none.
    next_id: i64,
    /// Whether this store assigns those ids. A later attempt would begin again with 0.
    assigns_ids: bool,
    /// The response of which the client has only a part. A replica sends no other one in between.
    unfinished: Option<Box<Unfinished>>,
    is_malformed: bool,
    keys: KeptKeys,
}

/// Decodes a response without its events, and returns their bytes.
fn decode_head(message: &[u8]) -> Option<(WatchResponse, &[u8])> {
    let fields = payload(message)?;
    let mut rest = fields;
    while !rest.is_empty() {
        let mut after = rest;
        let (tag, wire_type) = decode_key(&mut after).ok()?;
        if tag == EVENTS_TAG {
            break;
        }
        skip_field(wire_type, tag, &mut after, DecodeContext::default()).ok()?;
        rest = after;
    }
    Some((WatchResponse::decode(&fields[..fields.len() - rest.len()]).ok()?, rest))
}

fn encode_request(request: RequestUnion) -> bytes::Bytes {
    encode(&WatchRequest { request_union: Some(request) })
}

pub(super) fn encode_create(create: WatchCreateRequest) -> bytes::Bytes {
    encode_request(RequestUnion::CreateRequest(create))
}

impl Watches {
    pub(super) fn new(keys: KeptKeys) -> Self {
        Self { keys, ..Self::default() }
    }

    /// Advances the watcher of the unfinished response, if the client now has all of it.
    fn finish(&mut self) {
        if let Some(response) = self.unfinished.take_if(|it| it.is_complete())
            && let Some(watcher) = self.watchers.get_mut(&response.watch_id)
        {
            watcher.advance(response.header.revision);
        }
    }

    fn creates(&self) -> impl Iterator<Item = &WatchCreateRequest> {
        self.unanswered.iter().filter_map(Unanswered::create)
    }

    /// Records a request for a new watcher. Returns the request to send instead, if this store has assigned its id.
    fn create(&mut self, mut create: WatchCreateRequest) -> Option<bytes::Bytes> {
        let filters = [FilterType::Noput as i32, FilterType::Nodelete as i32];
        create.filters = filters.into_iter().filter(|filter| create.filters.contains(filter)).collect();
        let is_assigned = self.assigns_ids && create.watch_id == 0;
        if is_assigned {
            let is_taken =
                |id: &i64| self.watchers.contains_key(id) || self.creates().any(|it| it.watch_id == *id);
            create.watch_id = (self.next_id..i64::MAX).find(|id| !is_taken(id))?;
            self.next_id = create.watch_id + 1;
        }
        let replacement = is_assigned.then(|| encode_create(create.clone()));
        self.keys.push(&create.key, &create.range_end);
        self.unanswered.push_back(Unanswered::Create(Box::new(create)));
        replacement
    }

    /// Forgets the cancellations of unknown watchers, which get no response.
    fn forget_void_cancellations(&mut self) {
        if self.creates().next().is_none() {
            self.unanswered
                .retain(|it| matches!(it, Unanswered::Cancel(id) if self.watchers.contains_key(id)));
        }
    }

    fn created(&mut self, response: &WatchResponse, revision: i64) -> Option<Verdict> {
        self.keys.pop();
        if let Some(id) = self.restoring.pop_front() {
            let watcher =
                self.watchers.get_mut(&id).filter(|_| !response.canceled && response.watch_id == id)?;
            watcher.is_confirmed = true;
            return Some(Verdict::Drop);
        }
        // The replica has handled the cancellations before this request.
        let mut handled = std::iter::from_fn(|| self.unanswered.pop_front());
        let create =
            handled.find_map(|it| if let Unanswered::Create(create) = it { Some(*create) } else { None });
        self.is_malformed |= create.is_none();
        if let Some(create) = create.filter(|_| !response.canceled) {
            if create.watch_id == 0 {
                self.next_id = response.watch_id.saturating_add(1);
            }
            let start_revision =
                if create.start_revision == 0 { revision + 1 } else { create.start_revision };
            let create = WatchCreateRequest { watch_id: response.watch_id, start_revision, ..create };
            let watcher = Watcher { create, is_confirmed: true };
            self.watchers.insert(response.watch_id, Box::new(watcher));
        }
        self.forget_void_cancellations();
        Some(Verdict::Pass)
    }
}

impl Progress for Watches {
    fn request(&mut self, message: &[u8]) -> Verdict {
        match decode::<WatchRequest>(message).map(|request| request.request_union) {
            Some(Some(RequestUnion::CreateRequest(create))) => {
                return self.create(create).map_or(Verdict::Pass, Verdict::Replace);
            }
            Some(Some(RequestUnion::CancelRequest(cancel))) => {
                self.unanswered.push_back(Unanswered::Cancel(cancel.watch_id));
                self.forget_void_cancellations();
            }
            Some(Some(RequestUnion::ProgressRequest(_))) => {
                self.progress_requests = self.progress_requests.saturating_add(1);
            }
            Some(None) => {}
            None => self.is_malformed = true,
        }
        Verdict::Pass
    }

    fn response(&mut self, message: &[u8]) -> Option<Verdict> {
        let Some((response, events)) = decode_head(message) else {
            self.is_malformed = true;
            return Some(Verdict::Pass);
        };
        let (id, revision) = (response.watch_id, response.header.map_or(0, |header| header.revision));
        if response.created {
            return self.created(&response, revision);
        }
        if response.canceled {
            self.watchers.remove(&id);
            let request =
                self.unanswered.iter().position(|it| matches!(it, Unanswered::Cancel(it) if *it == id));
            if let Some(request) = request {
                self.unanswered.remove(request);
            }
            self.forget_void_cancellations();
        } else if let Some(watcher) = self.watchers.get_mut(&id) {
            let owed_bytes = message_bytes(message).map_or(0, |bytes| bytes - message.len());
            if owed_bytes == 0 && !response.fragment {
                watcher.advance(revision);
                self.unfinished = None;
            } else {
                let unfinished = self.unfinished.get_or_insert_default();
                (unfinished.watch_id, unfinished.header) = (id, response.header.unwrap_or_default());
                (unfinished.owed_bytes, unfinished.is_fragment) = (owed_bytes, response.fragment);
                unfinished.add(events);
            }
        } else {
            // The response concerns all watchers that the replica has.
            self.watchers.values_mut().filter(|it| it.is_confirmed).for_each(|it| it.advance(revision));
            if id == POSITION_REPORT_ID {
                return Some(Verdict::Drop);
            }
            self.progress_requests = self.progress_requests.saturating_sub(1);
        }
        Some(Verdict::Pass)
    }

    fn response_continues(&mut self, bytes: &[u8]) {
        if let Some(unfinished) = &mut self.unfinished {
            unfinished.owed_bytes = unfinished.owed_bytes.saturating_sub(bytes.len());
            unfinished.add(bytes);
            self.finish();
        }
    }

    fn replay(&self) -> Option<Box<Replay>> {
        let unfinished = self.unfinished.as_deref()?;
        Some(Box::new(Replay::new(&self.watchers.get(&unfinished.watch_id)?.create, unfinished.clone())))
    }

    fn is_full(&self) -> bool {
        self.unanswered.len() >= UNANSWERED_MAX
            || self.creates().map(|it| it.key.len() + it.range_end.len()).sum::<usize>()
                >= UNANSWERED_BYTES_MAX
    }

    fn can_resume(&self) -> bool {
        !self.is_malformed
    }

    fn resume(&mut self) -> Resumption {
        // No request can ask for the id 0, but the replica assigns it to the only request here that asks for none.
        self.assigns_ids = self.next_id > 0;
        self.restoring = self.watchers.keys().copied().collect();
        self.keys.clear();
        let mut requests = VecDeque::new();
        for watcher in self.watchers.values_mut() {
            watcher.is_confirmed = false;
            self.keys.push(&watcher.create.key, &watcher.create.range_end);
            requests.push_back(encode_create(watcher.create.clone()));
        }
        for request in std::mem::take(&mut self.unanswered) {
            requests.push_back(match request {
                Unanswered::Create(create) => {
                    self.create((*create).clone()).unwrap_or_else(|| encode_create(*create))
                }
                Unanswered::Cancel(watch_id) => {
                    self.unanswered.push_back(request);
                    encode_request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
                }
            });
        }
        self.progress_requests = self.progress_requests.min(1);
        if self.progress_requests > 0 {
            requests.push_back(encode_request(RequestUnion::ProgressRequest(WatchProgressRequest {})));
        }
        Resumption { requests, position: i64::try_from(self.restoring.len()).ok() }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::ResponseHeader;
    use pontoon_proto::mvccpb::Event;

    use super::*;

    fn create(watch_id: i64, start_revision: i64) -> bytes::Bytes {
        let create = WatchCreateRequest { key: "k".into(), watch_id, start_revision, ..Default::default() };
        encode_request(RequestUnion::CreateRequest(create))
    }

    fn cancel(watch_id: i64) -> bytes::Bytes {
        encode_request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
    }

    /// Passes a response of this `kind` to the stream.
    fn respond(stream: &mut Watches, kind: &str, watch_id: i64, revision: i64) -> Option<Verdict> {
        stream.response(&encode(&WatchResponse {
            header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
            watch_id,
            created: matches!(kind, "created" | "refused"),
            canceled: matches!(kind, "canceled" | "refused"),
            events: vec![Event::default(); usize::from(kind == "events")],
            ..WatchResponse::default()
        }))
    }

    fn with_watchers(count: i64) -> Watches {
        let mut stream = Watches::default();
        for id in 0..count {
            stream.request(&create(0, 0));
            assert_eq!(respond(&mut stream, "created", id, 10), Some(Verdict::Pass));
        }
        stream
    }

    #[test]
    fn watchers_continue_with_their_ids_after_their_last_events_and_no_id_is_used_twice() {
        let mut stream = with_watchers(3);
        respond(&mut stream, "events", 1, 15);
        stream.request(&cancel(2));
        respond(&mut stream, "canceled", 2, 15);
        for request in [create(0, 4), cancel(1)] {
            assert_eq!(stream.request(&request), Verdict::Pass);
        }
        let resumption = stream.resume();
        assert_eq!(resumption.requests, [create(0, 11), create(1, 16), create(3, 4), cancel(1)]);
        assert_eq!(resumption.position, Some(2));
        let verdicts = [0, 1, 3].map(|id| respond(&mut stream, "created", id, 20));
        assert_eq!(verdicts, [Verdict::Drop, Verdict::Drop, Verdict::Pass].map(Some));
        respond(&mut stream, "canceled", 1, 20);
        assert_eq!(stream.request(&create(0, 0)), Verdict::Replace(create(4, 0)));
        assert_eq!(stream.resume().requests, [create(0, 11), create(3, 4), create(4, 0)]);
    }

    #[test]
    fn a_position_report_advances_only_the_watchers_that_the_replica_has() {
        let mut stream = with_watchers(2);
        assert_eq!(respond(&mut stream, "progress", POSITION_REPORT_ID, 50), Some(Verdict::Drop));
        stream.resume();
        respond(&mut stream, "created", 0, 90);
        respond(&mut stream, "progress", POSITION_REPORT_ID, 90);
        assert_eq!(stream.resume().requests, [create(0, 91), create(1, 51)]);
    }

    #[test]
    fn an_unanswered_progress_request_is_repeated() {
        let mut stream = with_watchers(1);
        let progress = encode_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        stream.request(&progress);
        assert_eq!(stream.resume().requests, [create(0, 11), progress]);
        respond(&mut stream, "created", 0, 30);
        assert_eq!(respond(&mut stream, "progress", -1, 30), Some(Verdict::Pass));
        assert_eq!(stream.resume().requests, [create(0, 31)]);
    }

    #[test]
    fn an_attempt_fails_if_its_replica_refuses_a_watcher() {
        let mut stream = with_watchers(1);
        stream.resume();
        assert_eq!(respond(&mut stream, "refused", -1, 12), None);
    }

    #[test]
    fn a_watcher_of_a_long_key_continues() {
        let mut stream = Watches::default();
        let long = WatchCreateRequest { key: vec![b'k'; 30_000].into(), ..Default::default() };
        stream.request(&encode_create(long.clone()));
        respond(&mut stream, "created", 0, 10);
        assert!(stream.can_resume());
        assert_eq!(
            stream.resume().requests,
            [encode_create(WatchCreateRequest { start_revision: 11, ..long })]
        );
    }

    #[test]
    fn unanswered_requests_are_bounded_and_void_cancellations_do_not_count() {
        let mut stream = with_watchers(1);
        (1..1000).for_each(|id| _ = stream.request(&cancel(id)));
        assert!(!stream.is_full());
        stream.request(&create(0, 0));
        (1..UNANSWERED_MAX).for_each(|_| _ = stream.request(&cancel(7)));
        assert!(stream.is_full());
        respond(&mut stream, "refused", -1, 10);
        assert!(stream.unanswered.is_empty());
    }
}
