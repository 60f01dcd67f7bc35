//! Streams the changes of an etcd or a keyspace from a given revision, in whole transactions.

use anyhow::{anyhow, bail};
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use pontoon_proto::mvccpb::event::EventType;
use pontoon_proto::v1::{Change, Place};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::client::Etcd;

/// The start revision has been compacted, so the watch cannot resume.
#[derive(Debug, thiserror::Error)]
#[error(
    "the changes since revision {from} are no longer available: the history is compacted to revision {compacted}"
)]
pub(super) struct Compacted {
    /// The requested start revision.
    pub(super) from: i64,
    /// The server's compaction revision.
    pub(super) compacted: i64,
}

/// An open watch of all keys.
pub(super) struct Watch {
    responses: Streaming<WatchResponse>,
    /// Dropping this sender ends the watch.
    _requests: mpsc::Sender<WatchRequest>,
    from: i64,
}

impl Watch {
    /// Starts a watch at revision `from`.
    pub(super) async fn open(etcd: &Etcd, from: i64) -> anyhow::Result<Self> {
        let (requests, stream) = mpsc::channel(1);
        let all = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: from,
            ..WatchCreateRequest::default()
        };
        requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) }).await?;
        // Lift the message size limit: all events of a transaction arrive in one message, however large.
        let mut client = WatchClient::new(etcd.channel()).max_decoding_message_size(usize::MAX);
        let responses = etcd.call(client.watch(etcd.request(ReceiverStream::new(stream))?)).await?;
        Ok(Self { responses, _requests: requests, from })
    }

    /// Returns the next changes: one or more complete transactions, in order.
    pub(super) async fn next(&mut self) -> anyhow::Result<Vec<Change>> {
        loop {
            let response = self
                .responses
                .message()
                .await
                .map_err(|status| anyhow!("{}", anyhow!(status).root_cause()))?;
            let response = response.ok_or_else(|| anyhow!("the watch has ended"))?;
            if response.canceled && response.compact_revision > 0 {
                return Err(Compacted { from: self.from, compacted: response.compact_revision }.into());
            }
            if response.canceled {
                bail!("the watch was refused: {}", response.cancel_reason);
            }
            if !response.events.is_empty() {
                return Ok(changes(response));
            }
        }
    }
}

fn changes(response: WatchResponse) -> Vec<Change> {
    let mut last = Place::default();
    let change = |event: pontoon_proto::mvccpb::Event| {
        let deleted = event.r#type == i32::from(EventType::Delete);
        let kv = event.kv.unwrap_or_default();
        let number = if kv.mod_revision == last.revision { last.number + 1 } else { 0 };
        last = Place { revision: kv.mod_revision, number };
        let change = Change { place: Some(last), key: kv.key, deleted, ..Change::default() };
        if deleted {
            return change;
        }
        Change {
            value: kv.value,
            create_revision: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
            ..change
        }
    };
    response.events.into_iter().map(change).collect()
}

/// Returns a change's position in the history: its revision, and its number within that transaction.
pub(super) fn position(change: &Change) -> Place {
    change.place.unwrap_or_default()
}
