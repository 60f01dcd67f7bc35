//! Waits until a cluster's continuous backup has a keyspace that was loaded from a live source. That source stops serving, so
//! the backup and a standby are the only other places with the keyspace's data.

use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use pontoon_platform::time::Instant;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{HealthRequest, HealthResponse};
use tokio::time::timeout;
use tonic::Response;

use crate::error::Error;
use crate::session::{Retry, Session, is_unavailable};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A store waits one second for the reports of its peers.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(2);
/// A wait that takes longer is announced.
const NOTE_AFTER: Duration = Duration::from_secs(3);
/// The time for which any keyspace is awaited.
const WAIT_MIN: Duration = Duration::from_secs(10);
/// A larger keyspace is awaited as long as its upload takes at this rate, unless the backup reports an error.
const BYTES_PER_SECOND_MIN: u64 = 2 << 20;

/// Whether a catalogue in the backup lists the group. A store of release 0.3 may have uploaded one, but does not report it.
fn is_listed(health: &HealthResponse, group: u64) -> bool {
    let mut marks = health.reports.iter().filter_map(|report| report.upload_mark);
    marks.any(|mark| mark.last_listed_group.is_none_or(|last| last >= group))
}

/// Why the backup lacks a keyspace, and the time that its upload may take.
struct Pending {
    why: String,
    upload: Duration,
}

/// Returns `None` if the backup lists the keyspace and has its current ownership state and `revision`, or if the cluster has no backup.
fn pending(health: &HealthResponse, revision: i64) -> Option<Pending> {
    let now = |why: &str| Some(Pending { why: why.to_owned(), upload: Duration::ZERO });
    let uploads = |store: u64| health.reports.iter().any(|it| it.store == store && !it.backups.is_empty());
    let has_backup = health.reports.iter().any(|it| uploads(it.store));
    let leaders =
        health.group.iter().flat_map(|group| &group.replicas).filter(|it| it.leader == Some(it.store));
    let Some(leader) = leaders.max_by_key(|it| it.term) else {
        // An owner sees no store's backup, nor the cluster's replication.
        return now("its leader does not respond").filter(|_| has_backup || health.replication.is_none());
    };
    let Some(backed_up) = leader.backup_revision else {
        return now("its leader's store has no --backup-to").filter(|_| has_backup && !uploads(leader.store));
    };
    let has_data = backed_up >= revision;
    if has_data && (!has_backup || is_listed(health, leader.group_id)) {
        return None;
    }
    let reports = health.reports.iter().filter(|it| has_data || it.store == leader.store);
    match reports.flat_map(|it| &it.backups).find(|it| !it.trouble.is_empty()) {
        Some(backup) => now(&backup.trouble),
        None => Some(Pending {
            why: "the upload is not finished".to_owned(),
            upload: Duration::from_secs(leader.size_bytes / BYTES_PER_SECOND_MIN),
        }),
    }
}

/// Adds what the session's other endpoints report, because the store that has responded may be cut off from its peers.
async fn add_other_endpoints(session: &Session, request: &HealthRequest, health: &mut HealthResponse) {
    let ask = async |endpoint| {
        let channel = session.connector.connect(endpoint).await.ok()?;
        AdminClient::new(channel).health(request.clone()).await.ok().map(Response::into_inner)
    };
    let asked = (0..session.connector.endpoints()).map(|endpoint| timeout(ENDPOINT_TIMEOUT, ask(endpoint)));
    for other in join_all(asked).await.into_iter().flatten().flatten() {
        health.reports.extend(other.reports);
        health.group.get_or_insert_default().replicas.extend(other.group.unwrap_or_default().replicas);
    }
}

/// Waits until the cluster's continuous backup, if it has one, restores the keyspace with `revision`.
///
/// # Errors
/// [`Error::Unavailable`] if that takes too long, or the error of the call that asks the cluster.
pub(crate) async fn wait(session: &Session, name: &str, revision: i64) -> anyhow::Result<()> {
    let (begun, request) =
        (Instant::now(), HealthRequest { group: name.to_owned(), ..HealthRequest::default() });
    let (what, mut is_noted) = (format!("the target's continuous backup lacks the keyspace {name}"), false);
    loop {
        let health = session.admin(Retry::Idempotent, async |client| client.health(request.clone()).await);
        let mut health = health.await.with_context(|| format!("cannot tell whether {what}"))?;
        if !health.silent.is_empty() && pending(&health, revision).is_some() {
            add_other_endpoints(session, &request, &mut health).await;
        }
        let Some(Pending { why, upload }) = pending(&health, revision) else { return Ok(()) };
        if begun.elapsed() > WAIT_MIN + upload {
            return Err(Error::Unavailable(format!("{what}: {why}")).into());
        }
        if begun.elapsed() > NOTE_AFTER && !std::mem::replace(&mut is_noted, true) {
            session.note(&format!("waiting, because {what}: {why}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`wait`], without a time limit.
pub(crate) async fn wait_without_limit(session: &Session, name: &str, revision: i64) -> anyhow::Result<()> {
    loop {
        match wait(session, name, revision).await {
            Err(error) if is_unavailable(&error) => tokio::time::sleep(NOTE_AFTER).await,
            ended => return ended,
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{
        FollowingBackup, GroupHealth, ReplicaHealth, Replication, StoreHealth, UploadMark,
    };

    use super::*;

    #[test]
    fn only_a_leader_that_has_uploaded_the_keyspace_ends_the_wait() {
        let is_done = |uploads: bool, leader, backup_revision| {
            let replica =
                ReplicaHealth { store: 2, leader: Some(leader), backup_revision, ..Default::default() };
            let report = StoreHealth {
                store: 1,
                backups: vec![FollowingBackup::default(); uploads.into()],
                upload_mark: Some(UploadMark::default()),
                ..StoreHealth::default()
            };
            let health = HealthResponse {
                group: Some(GroupHealth { replicas: vec![replica], ..GroupHealth::default() }),
                reports: vec![report],
                replication: Some(Replication::default()),
                ..HealthResponse::default()
            };
            pending(&health, 7).is_none()
        };
        assert!(is_done(true, 2, Some(7)) && is_done(false, 2, None) && is_done(false, 3, None));
        assert!(!is_done(true, 2, Some(6)) && !is_done(true, 2, None) && !is_done(true, 3, None));
    }
}
