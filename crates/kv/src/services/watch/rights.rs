//! Keeps a stream from delivering an event that follows the loss of its client's rights.

use pontoon_proto::etcdserverpb::WatchResponse;

use super::{Stream, StreamClosed, cancel_reason};
use crate::auth::{Access, AuthStore, Caller};
use crate::consensus::Consensus;
use crate::mvcc::hub::Interest;

impl<C: Consensus> Stream<C> {
    /// Must be called between reading the events up to `revision` and sending them. It ends the stream if the host no longer
    /// authorizes it, and cancels the watchers whose keys the client may no longer read.
    pub(super) async fn check_rights(&mut self, revision: i64) -> Result<(), StreamClosed> {
        match self.call.confirm(revision).await {
            Ok(()) => self.cancel_forbidden().await,
            Err(status) => self.end(status).await,
        }
    }

    /// Cancels the watchers whose keys the client may no longer read, if users or roles have changed.
    pub(super) async fn cancel_forbidden(&mut self) -> Result<(), StreamClosed> {
        let changes = self.keyspace.auth_changes.get();
        if std::mem::replace(&mut self.auth_changes, changes) == changes {
            return Ok(());
        }
        let refusal = |Interest { key, range_end, .. }: &Interest| {
            self.call
                .permit(|auth: &AuthStore, caller: &Caller| auth.permit(caller, Access::Read, key, range_end))
                .err()
        };
        let refused =
            self.watchers.iter().filter_map(|(id, it)| Some((*id, refusal(&it.follower.interest)?)));
        for (watch_id, refusal) in refused.collect::<Vec<_>>() {
            self.remove(watch_id);
            let cancel_reason = cancel_reason(&refusal.status());
            let response = WatchResponse { watch_id, canceled: true, cancel_reason, ..Default::default() };
            self.send(self.keyspace.revision(), response).await?;
        }
        Ok(())
    }
}
