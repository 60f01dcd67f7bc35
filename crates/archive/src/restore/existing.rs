//! Decides whether a keyspace that a restore finds counts as restored.
//!
//! The registry records the data from which a keyspace was loaded, until the whole restore has finished. A repeated run thus
//! recognises the keyspaces of an interrupted one, although clients have written to them since. Any other keyspace counts as
//! restored only if it has the saved keys and users now.

use anyhow::{Context as _, bail};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_kv::archive::{Contents, ContentsHasher};
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::{ExpectRestoreRequest, LookResponse};

use super::keyspace::{Attempt, TRANSFERS};
use crate::session::{Retry, Session};
use crate::snapshot::download::SnapshotStream;

/// The number of keyspaces whose records are changed concurrently.
const CONCURRENT_CHANGES: usize = 32;

/// Returns whether the serving keyspace `name` has the saved keys and users, or `false` if it is blank.
///
/// # Errors
/// It has other data.
pub(super) async fn has_saved_state(
    (name, found): (&str, &LookResponse),
    saved: &Contents,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<bool> {
    let existing = contents(name, found.revision, user, session).await;
    let existing = existing.context("it exists already, and cannot be compared")?;
    // Authentication that was enabled since stays enabled.
    let has_users = saved.users.is_none() || existing.users == saved.users;
    if existing.is_blank || (existing.keys.is_some() && existing.keys == saved.keys && has_users) {
        return Ok(!existing.is_blank);
    }
    bail!(differs(name))
}

/// The error message for an existing keyspace with other data than the backup has.
pub(super) fn differs(name: &str) -> String {
    format!(
        "it exists already, and its keys or users differ from the saved ones; a restore overwrites nothing, so run `pontoon \
         keyspace rewind {name} --backup DIR|URL --at TIME|REVISION`, delete the keyspace first, or restore it with --keyspace \
         and --as"
    )
}

/// Compares a keyspace that was opened at `revision` with the keys that were loaded into it.
pub(super) async fn read_back(
    name: &str,
    revision: i64,
    saved: &Contents,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<()> {
    match contents(name, revision, user, session).await {
        // `keys` is `None` if the keyspace's clients have already compacted that revision.
        Ok(existing) if existing.keys.is_some() && existing.keys != saved.keys => {
            bail!("it differs from its source at revision {revision}; delete it, and report this as a bug")
        }
        Ok(_) => {}
        Err(error) => session
            .note(&format!("keyspace {name} is loaded, and was not read back for comparison: {error:#}")),
    }
    Ok(())
}

/// Records that the restore of these keyspaces has finished, so that a later one does not take them for its own work.
pub(super) async fn finish(names: impl Iterator<Item = &str>, session: &Session) -> anyhow::Result<()> {
    let change = async |name: &str| {
        let request = ExpectRestoreRequest { name: name.to_owned(), source: Attempt::NO_SOURCE };
        let call = async |channel| DisasterRecoveryClient::new(channel).expect_restore(request.clone()).await;
        session.call(Retry::Idempotent, call).await.map(drop)
    };
    let changes = stream::iter(names).map(change).buffer_unordered(CONCURRENT_CHANGES);
    changes.try_collect::<()>().await.context("the end of the restore cannot be recorded; run it again")
}

/// Downloads a snapshot of a live keyspace, and returns hashes of its keys at `revision` and of its users.
async fn contents(
    name: &str,
    revision: i64,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<Contents> {
    let _permit = TRANSFERS.acquire().await?;
    let mut download = SnapshotStream::as_cluster(name, user, session).await?;
    let mut hasher = ContentsHasher::new(revision);
    while let Some((bytes, _)) = download.next().await? {
        hasher.feed(&bytes)?;
    }
    Ok(hasher.finish()?)
}
