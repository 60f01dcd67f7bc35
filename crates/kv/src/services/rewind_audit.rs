//! Reports rewinds to the store's audit log. Only the service knows which call of a rewind changes the keyspace.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tonic::Status;

/// Records the outcome of a rewind. If it is dropped instead, the record stays pending.
pub type FinishRewind = Box<dyn FnOnce(Option<&Status>) + Send>;

/// A request extension of `Restore.Rewrite`. The function durably records that a rewind is about to be written, to the given
/// revision if that is known. The rewind must not be written if it fails.
#[derive(Clone)]
pub struct RewindAudit(pub Arc<BeginRewind>);

type BeginRewind = dyn Fn(Option<i64>) -> BoxFuture<'static, Result<FinishRewind, Status>> + Send + Sync;

impl std::fmt::Debug for RewindAudit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RewindAudit").finish_non_exhaustive()
    }
}

/// Runs `write` between the two records.
pub(super) async fn audited<T>(
    audit: Option<RewindAudit>,
    to_revision: Option<i64>,
    write: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(RewindAudit(begin)) = audit else { return write.await };
    let finish = begin(to_revision).await?;
    let written = write.await;
    finish(written.as_ref().err());
    written
}
