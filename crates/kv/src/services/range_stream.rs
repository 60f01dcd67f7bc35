//! `KV.RangeStream` of etcd 3.7: a range in parts, read with backpressure from the client.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use pontoon_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use tonic::{Request, Response, Status};

use super::session::Session;
use super::{EtcdServices, gather, streams};
use crate::auth::Access;
use crate::check;
use crate::consensus::Consensus;
use crate::error::EtcdError;
use crate::limits::responses::Meter;
use crate::mvcc::parts::{Part, Parts};
use crate::mvcc::state::Keyspace;

/// One message (part) of a `RangeStream` response ends with the key at which it reaches this size. That is
/// large enough to amortize calls and frames, and small enough for many clients to read at once.
const PART_BYTES: usize = 1 << 20;

/// The message size of a `RangeStream` call that starts while the memory budget for streams is exhausted. Such
/// a call is not charged to that budget. If a large value makes a message exceed this size, the listener
/// charges that message.
const SMALL_PART_BYTES: usize = 32 << 10;

/// The bytes that a `RangeStream` call with full-size messages takes from the streams' memory budget. It is
/// twice the message size, because a message's last key and value may overshoot that size.
const CHARGED_BYTES: usize = 2 * PART_BYTES;

/// Rejects sorting and filtering, which need all keys at once.
fn check_range_stream(r: &RangeRequest) -> Result<(), Status> {
    check::check_range(r).map_err(EtcdError::status)?;
    // `Range` takes a target without an order as ascending.
    if r.sort_target != i32::from(SortTarget::Key) || r.sort_order == i32::from(SortOrder::Descend) {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    let bounds = [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision];
    if bounds != [0; 4] {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// The stream of response messages to one `RangeStream` request.
pub(super) type RangeStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

impl<C: Consensus> EtcdServices<C> {
    pub(super) async fn read_range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeStream>, Status> {
        let session = self.session(request.metadata(), request.extensions()).await?;
        let is_wrapped = streams::is_wrapped(&request);
        let r = request.into_inner();
        check_range_stream(&r)?;
        if !r.serializable {
            self.read_barrier(&session).await?;
        }
        session.permit(Access::Read, &r.key, &r.range_end)?;
        let charge = session.answers().stream().take(CHARGED_BYTES);
        let is_charged = charge.is_some();
        let state = Some((self.clone(), session, Parts::new(r)));
        let parts = stream::unfold(state, move |state| async move {
            let (services, session, parts) = state?;
            match services.read_part(&session, parts, is_charged).await {
                Ok((part, Some(parts))) => Some((Ok(part), Some((services, session, parts)))),
                Ok((part, None)) => Some((Ok(part), None)),
                Err(status) => Some((Err(status), None)),
            }
        });
        let mut response = streams::respond(is_wrapped, parts.boxed());
        if let Some(charge) = charge {
            response.extensions_mut().insert(charge);
        }
        Ok(response)
    }

    /// Reads the next part. Returns the cursor too if more parts follow.
    async fn read_part(
        &self,
        session: &Session,
        parts: Parts,
        is_charged: bool,
    ) -> Result<(RangeStreamResponse, Option<Parts>), Status> {
        // The keyspace's limit on a list applies to each part, as it does to each page: Kubernetes fills a cache with one stream,
        // where it used to read pages. Half of the limit leaves room for the part's last key.
        let own_max = session.list_bytes_max().map_or(usize::MAX, |limit| limit.div_ceil(2));
        let bytes_max = own_max.min(if is_charged { PART_BYTES } else { SMALL_PART_BYTES });
        let read = move |keyspace: &Arc<Keyspace>, meter: &mut Meter| {
            let mut parts = parts.clone();
            let part = parts.next(keyspace, bytes_max)?;
            // A stream with small messages has reserved no memory, but one large value can make its message
            // large. Charge that message here, until the listener takes over the accounting.
            if !is_charged {
                meter.add(part.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum())?;
            }
            Ok((part, parts))
        };
        let ((Part { kvs, end }, parts), _meter) = gather(&session.keyspace, false, read).await?;
        session.check_unchanged()?;
        let mut range = RangeResponse { kvs, ..RangeResponse::default() };
        let parts = end.is_none().then_some(parts);
        if let Some(end) = end {
            range.header = self.header(session, end.revision);
            (range.more, range.count) = (end.more, end.count);
        }
        Ok((RangeStreamResponse { range_response: Some(range) }, parts))
    }
}
