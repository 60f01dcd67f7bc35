//! Waits until a cluster's continuous backup has a keyspace that was loaded from a live source. That source stops serving, so
//! the backup and a standby are the only other places with the keyspace's data.

use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_proto::v1::{HealthRequest, HealthResponse};

use crate::session::{Retry, Session};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time for which any keyspace is awaited.
const WAIT_MIN: Duration = Duration::from_secs(10);
/// A larger keyspace is awaited as long as its upload takes at this rate, unless the backup reports an error.
const BYTES_PER_SECOND_MIN: u64 = 2 << 20;

/// Whether a catalogue in the backup lists the group. A store of release 0.3 may have uploaded one, but does not report it.
fn is_listed(health: &HealthResponse, group: u64) -> bool {
    let mut marks = health.reports.iter().filter_map(|report| report.upload_mark);
    marks.any(|mark| mark.last_listed_group.is_none_or(|last| last >= group))
}

/// Returns once the backup lists the keyspace and has its current ownership state and `revision`, or if the cluster has no backup.
/// Warns if that takes too long, or if the cluster does not tell.
pub(crate) async fn wait(session: &Session, name: &str, revision: i64) {
    let (begun, request) =
        (Instant::now(), HealthRequest { group: name.to_owned(), ..HealthRequest::default() });
    let warn = |problem: String| {
        session.note(&format!(
            "warning: {problem}; until `pontoon status` there shows no lag, keep the source's data: a restore or a forced \
             promotion would leave the keyspace out"
        ));
    };
    loop {
        let health =
            match session.admin(Retry::Idempotent, async |client| client.health(request.clone()).await).await
            {
                Ok(health) => health,
                Err(error) => {
                    return warn(format!(
                        "cannot tell whether the target's continuous backup has the keyspace {name} ({error})"
                    ));
                }
            };
        let Some((leader, backed_up)) = health
            .group
            .iter()
            .flat_map(|group| &group.replicas)
            .find_map(|replica| Some((replica, replica.backup_revision?)))
        else {
            return;
        };
        let has_data = backed_up >= revision;
        if has_data && is_listed(&health, leader.group_id) {
            return;
        }
        let reports = health.reports.iter().filter(|it| has_data || it.store == leader.store);
        let trouble = reports.flat_map(|it| &it.backups).map(|it| &it.trouble).find(|it| !it.is_empty());
        let upload =
            Duration::from_secs(if trouble.is_some() { 0 } else { leader.size_bytes / BYTES_PER_SECOND_MIN });
        if begun.elapsed() > WAIT_MIN + upload {
            let why = trouble.map(|trouble| format!(" ({trouble})")).unwrap_or_default();
            return warn(format!("the target's continuous backup lags behind the keyspace {name}{why}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tonic::Status;
    use tonic::body::Body;

    use super::*;
    use crate::session::Event;

    #[tokio::test]
    async fn a_failed_health_call_ends_the_wait_with_a_warning() {
        let failing =
            tower::service_fn(|_| async { Err::<http::Response<Body>, _>(Status::unavailable("no quorum")) });
        let notes = Arc::new(Mutex::new(String::new()));
        let noted = Arc::clone(&notes);
        let session = Session::new(failing).on_event(move |event| {
            if let Event::Note(text) = event {
                noted.lock().expect("not poisoned").push_str(text);
            }
        });
        wait(&session, "tenant-a", 7).await;
        let notes = notes.lock().expect("not poisoned");
        assert!(
            ["warning: cannot tell", "tenant-a", "no quorum", "keep the source's data"]
                .iter()
                .all(|it| notes.contains(it)),
            "{notes}"
        );
    }
}
