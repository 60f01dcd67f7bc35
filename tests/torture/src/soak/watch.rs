//! A tenant's watchers. Some resume at another store, as a Kubernetes informer does, and some stop reading.

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use pontoon_proto::mvccpb::Event;
use pontoon_proto::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::history::{Change, FIRST_REVISION, Snapshot};
use super::recorder::{Check, lock};
use super::session::{Session, revision};
use super::tenant::{PREFIX, PREFIX_END, Tenant};
use crate::client::CallError;
use crate::random::SplitMix64;

/// The id of the watch whose events are checked. Further watches on a stream only add traffic.
const CHECKED_WATCH: i64 = 1;

/// An open watch stream on all keys of a tenant.
#[derive(Debug)]
pub(super) struct Watch {
    responses: Streaming<WatchResponse>,
    /// The sender of the watch requests. Dropping it with the watch ends the request stream, without which
    /// the HTTP/2 client would keep the connection open forever.
    _requests: mpsc::UnboundedSender<WatchRequest>,
    store: usize,
    /// The revision of the next event.
    next: i64,
    /// The store has cancelled the watch because the revision `next` is compacted.
    is_compacted: bool,
}

fn change(tenant: &Tenant, event: &Event) -> Change {
    let kv = event.kv.clone().unwrap_or_default();
    Change {
        revision: kv.mod_revision,
        key: String::from_utf8_lossy(&kv.key).into(),
        pair: (event.r#type() == EventType::Put).then(|| tenant.pair(&kv)),
        previous: event.prev_kv.as_ref().map(|kv| tenant.pair(kv)),
    }
}

/// Checks a watch response without events. Every revision changes a watched key, so a progress notification
/// must not report a revision whose events have not arrived yet.
fn check_eventless(response: &WatchResponse, next: i64) -> Result<(), String> {
    let (at, compacted) = (revision(response.header.as_ref()), response.compact_revision);
    if compacted != 0 && compacted <= next {
        return Err(format!("a watch at revision {next} was cancelled for a compaction at {compacted}"));
    }
    if !response.created && !response.canceled && compacted == 0 && at >= next {
        return Err(format!("a progress notification for revision {at} came before the events of {next}"));
    }
    Ok(())
}

impl Watch {
    /// Opens a stream with `watches` identical watches that start at revision `next`.
    pub(super) async fn open(session: &mut Session, next: i64, watches: i64) -> Result<Self, CallError> {
        let create = |watch_id| WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: PREFIX.into(),
                range_end: PREFIX_END.into(),
                start_revision: next,
                progress_notify: true,
                prev_kv: true,
                watch_id,
                ..WatchCreateRequest::default()
            })),
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        for id in CHECKED_WATCH..CHECKED_WATCH + watches {
            sender.send(create(id)).expect("the receiver is alive");
        }
        let requests = UnboundedReceiverStream::new(receiver);
        let store = session.store;
        let call = session
            .call(requests, |channel, request| async move { WatchClient::new(channel).watch(request).await });
        Ok(Self { responses: call.await?, _requests: sender, store, next, is_compacted: false })
    }

    /// Reads and checks responses until revision `last` has arrived, the deadline has passed, or the watch ends.
    pub(super) async fn read(&mut self, tenant: &Tenant, last: i64, deadline: Instant) {
        while self.next <= last {
            let response = match timeout_at(deadline, self.responses.message()).await {
                Ok(Ok(Some(response))) => response,
                Ok(Err(status)) => {
                    return tenant.recorder.error(&format!(
                        "watch: {:?}: {}",
                        status.code(),
                        status.message()
                    ));
                }
                Ok(Ok(None)) | Err(_) => return,
            };
            // Skip the responses of the extra watches, which exist only to add traffic. Do not skip the watch
            // id -1, which marks a refused watch or a notification for the whole stream.
            if response.watch_id > CHECKED_WATCH {
                continue;
            }
            let changes: Vec<_> = response.events.iter().map(|event| change(tenant, event)).collect();
            let result = if changes.is_empty() {
                check_eventless(&response, self.next)
            } else {
                lock(&tenant.history).observe(&mut self.next, &changes, tenant.recorder.now())
            };
            if let Err(text) = result {
                tenant
                    .recorder
                    .violate(Check::Watches, format!("{} at n{}: {text}", tenant.name, self.store + 1));
            }
            if response.canceled {
                self.is_compacted = response.compact_revision != 0;
                return tenant.recorder.error(&format!("watch cancelled: {}", response.cancel_reason));
            }
        }
    }
}

/// Follows all changes until the task is aborted. It resumes at a random store every few seconds and after each error, and
/// lists again if its revision has been compacted.
pub(super) async fn follow(tenant: Arc<Tenant>, mut random: SplitMix64) {
    let (mut next, mut must_list) = (FIRST_REVISION + 1, false);
    loop {
        let mut session = tenant.session(random.below(tenant.addresses.len()));
        if must_list && let Ok((revision, state)) = tenant.list(&mut session, 0).await {
            let source = "a watcher's list".to_owned();
            lock(&tenant.history).snapshots.push(Snapshot { check: Check::Lists, source, revision, state });
            next = revision + 1;
        }
        if let Ok(mut watch) = Watch::open(&mut session, next, 1).await {
            watch.read(&tenant, i64::MAX, Instant::now() + random.millis(1_000, 5_000)).await;
            (next, must_list) = (watch.next, watch.is_compacted);
        }
        // Writes continue during the pause, so the next watch starts at a past revision.
        sleep(Duration::from_millis(100) + random.millis(0, 400)).await;
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn a_premature_notification_and_a_needless_cancellation_are_rejected() {
        let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
        let progress = WatchResponse { header, ..WatchResponse::default() };
        assert!(check_eventless(&progress, 8).is_ok());
        assert!(check_eventless(&progress, 7).is_err());
        let cancelled = WatchResponse { canceled: true, compact_revision: 5, ..progress };
        assert!(check_eventless(&cancelled, 4).is_ok());
        assert!(check_eventless(&cancelled, 5).is_err());
    }
}
