//! Runs a standby's follower, and connects it to its own store.

use axum::http::Request;
use pontoon_archive::{Event, Session, StandbyTask};
use pontoon_assembly::Services;
use pontoon_cluster::runtime::Runtime;
use pontoon_gateway::ClientServer;
use pontoon_tls::ConnectionInfo;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::key_file;
use crate::config::Config;

/// The timeout of the follower's calls, some of which replicate megabytes.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

/// Returns a session with the rights of the store's own user on its Unix socket. Its changes are audited.
fn session(server: &ClientServer) -> Session {
    let as_own_user = |mut request: Request<Body>| {
        request.extensions_mut().insert(ConnectionInfo { is_own_user: true, ..ConnectionInfo::default() });
        request
    };
    Session::new(server.in_process().map_request(as_own_user)).timeout(TIMEOUT).on_event(|event| {
        if let Event::Note(text) = event {
            tracing::warn!("standby: {text}");
        }
    })
}

/// Starts the follower, if the store is configured as a standby.
pub(super) fn follow(config: &Config, runtime: &Runtime, services: &Services) {
    let Some(of) = config.standby.clone() else { return };
    runtime.background(key_file::watch(of.key_file, of.bucket.clone()));
    let task = StandbyTask::new(runtime.store.clone(), session(&services.server), of.bucket, of.history);
    let (admin, first_admin, stop) =
        (services.admin.clone(), config.access.initial_admin.clone(), runtime.stop.clone());
    runtime.spawn(async move {
        // A cluster that has the primary's admins would never add its own first one.
        if let Some(name) = first_admin {
            stop.run_until_cancelled(admin.audit_log.add_first_admin(&name, &admin.default_keyspace)).await;
        }
        task.run(stop.cancelled_owned()).await;
    });
}
