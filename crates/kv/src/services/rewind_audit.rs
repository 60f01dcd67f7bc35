//! Reports rewinds to the store's audit log. Only the service knows which call of a rewind changes the keyspace.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use pontoon_proto::v1::RewriteRequest;
use tonic::Status;

/// The most characters of a record that name a rewind's keys.
const SCOPE_CHARS_MAX: usize = 4096;

/// Records the outcome of a rewind. If it is dropped instead, the record stays pending.
pub type FinishRewind = Box<dyn FnOnce(Option<&Status>) + Send>;

/// A request extension of `Restore.Rewrite`. The function durably records that a rewind is about to be written. It takes the
/// fields of the record that follow the keyspace. The rewind must not be written if it fails.
#[derive(Clone)]
pub struct RewindAudit(pub Arc<BeginRewind>);

type BeginRewind = dyn Fn(String) -> BoxFuture<'static, Result<FinishRewind, Status>> + Send + Sync;

impl std::fmt::Debug for RewindAudit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RewindAudit").finish_non_exhaustive()
    }
}

/// Describes a rewind by its target and by the prefixes that its caller has given. It names no other key.
pub(super) fn describe(request: &RewriteRequest) -> String {
    let target = request.step.iter().map(|step| format!(",to_revision:{}", step.to_revision));
    let namespace = Some(&request.kubernetes_namespace).filter(|name| !name.is_empty());
    let prefixes = request.prefixes.iter().map(|prefix| ("prefix", prefix));
    let mut room = SCOPE_CHARS_MAX;
    let scope =
        prefixes.chain(namespace.map(|name| ("kubernetes_namespace", name))).map_while(|(field, value)| {
            let shown: String = value.chars().take(room.checked_sub(field.len())?).collect();
            room = room.saturating_sub(field.len() + shown.len());
            Some(format!(",{field}:\"{}\"", shown.escape_default()))
        });
    target.chain(scope).collect()
}

/// Runs `write` between the two records.
pub(super) async fn audited<T>(
    audit: Option<RewindAudit>,
    described: String,
    write: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(RewindAudit(begin)) = audit else { return write.await };
    let finish = begin(described).await?;
    let written = write.await;
    finish(written.as_ref().err());
    written
}
