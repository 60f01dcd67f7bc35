//! The watch cache of one Kubernetes resource: a list, a watch, and a periodic check that the cache is current.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    RangeRequest, RangeResponse, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use pontoon_proto::mvccpb::{Event, event::EventType};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use super::client::{Client, RANGE, RETRY_PAUSE, WATCH, random};
use super::stats::Stats;
use super::transport::Call;

/// The API server estimates each resource's size after this time, plus up to a fifth.
const ESTIMATE_EVERY: Duration = Duration::from_secs(60);
/// The pause before a cache is filled again after an error.
const RELIST_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Informer {
    client: Client,
    prefix: String,
    stats: Arc<Stats>,
    /// The revision of the last change of each key, and the revision up to which that is complete.
    keys: HashMap<Vec<u8>, i64>,
    revision: i64,
    next_estimate: Instant,
}

impl Informer {
    /// `prefix` has no trailing slash.
    pub(super) fn new(client: Client, prefix: String, stats: Arc<Stats>) -> Self {
        let next_estimate = Instant::now() + ESTIMATE_EVERY.mul_f64(1.1 * random());
        Self { client, prefix, stats, keys: HashMap::new(), revision: 0, next_estimate }
    }

    /// Keeps the cache current, for ever.
    pub(super) async fn run(mut self) {
        loop {
            if let Err(status) = self.list_and_watch().await {
                self.stats.fail(WATCH, &status);
                sleep(RELIST_PAUSE).await;
            }
        }
    }

    /// Returns `Ok` if the watch's revision was compacted.
    async fn list_and_watch(&mut self) -> Result<(), Status> {
        let (key, range_end) = (format!("{}/", self.prefix).into(), format!("{}0", self.prefix).into());
        let all = RangeRequest { key, range_end, ..RangeRequest::default() };
        let listed: RangeResponse = self.client.call(RANGE, &all).await?;
        self.keys = listed.kvs.iter().map(|kv| (kv.key.to_vec(), kv.mod_revision)).collect();
        self.revision = listed.header.map_or(0, |header| header.revision);
        drop(listed);
        loop {
            let create = WatchCreateRequest {
                key: all.key.clone(),
                range_end: all.range_end.clone(),
                start_revision: self.revision + 1,
                progress_notify: true,
                prev_kv: true,
                ..WatchCreateRequest::default()
            };
            let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let ended = match self.client.open(WATCH, &create).await {
                Ok(call) => {
                    self.stats.watches.increment();
                    let ended = self.follow(call).await;
                    self.stats.watches.decrement();
                    ended
                }
                Err(status) => Err(status),
            };
            match ended {
                // The etcd client resumes the watch, and the API server does not notice.
                Err(status) if status.code() == Code::Unavailable => sleep(RETRY_PAUSE).await,
                ended => return ended,
            }
        }
    }

    async fn follow(&mut self, mut call: Call) -> Result<(), Status> {
        loop {
            let response = tokio::select! {
                response = call.next::<WatchResponse>() => response?,
                () = sleep_until(self.next_estimate) => {
                    self.estimate(&mut call).await?;
                    continue;
                }
            };
            let response = response.ok_or_else(|| Status::unavailable("the watch stream has ended"))?;
            if response.compact_revision != 0 {
                return Ok(());
            }
            if response.canceled {
                return Err(Status::cancelled(response.cancel_reason));
            }
            if response.events.is_empty() && !response.created {
                self.revision = self.revision.max(response.header.map_or(0, |header| header.revision));
            }
            response.events.iter().for_each(|event| self.apply(event));
        }
    }

    fn apply(&mut self, event: &Event) {
        let Some(kv) = &event.kv else { return };
        let cached = match event.r#type() {
            EventType::Put => self.keys.insert(kv.key.to_vec(), kv.mod_revision),
            EventType::Delete => self.keys.remove(&kv.key[..]),
        };
        // A compaction may have removed the previous value.
        if event.prev_kv.as_ref().is_some_and(|previous| Some(previous.mod_revision) != cached) {
            self.stats.missed_events.increment();
        }
        self.revision = kv.mod_revision;
    }

    /// Reads the current revision, and asks for a progress notification if the cache is behind it.
    async fn estimate(&mut self, call: &mut Call) -> Result<(), Status> {
        self.next_estimate = Instant::now() + ESTIMATE_EVERY.mul_f64(1.0 + 0.2 * random());
        if self.stats.is_paused.load(Ordering::Relaxed) {
            return Ok(());
        }
        let get = RangeRequest { key: self.prefix.clone().into(), limit: 1, ..RangeRequest::default() };
        let current: RangeResponse = self.client.call(RANGE, &get).await?;
        if current.header.is_some_and(|header| header.revision > self.revision) {
            call.send(&WatchRequest {
                request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            })?;
        }
        Ok(())
    }
}
