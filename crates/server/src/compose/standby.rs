//! Connects a standby's follower, and a primary's heartbeats, to their own store.

use axum::http::Request;
use futures_util::future::BoxFuture;
use pontoon_admin::AdminService;
use pontoon_archive::{Event, Session};
use pontoon_gateway::ClientServer;
use pontoon_proto::v1::admin_server::Admin as _;
use pontoon_proto::v1::{HealthRequest, HealthResponse};
use pontoon_tls::ConnectionInfo;
use tonic::body::Body;
use tower::ServiceExt as _;

/// The timeout of the follower's calls, some of which replicate megabytes.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

/// Returns a session with the rights of the store's own user on its Unix socket. Its changes are audited.
pub(super) fn session(server: &ClientServer) -> Session {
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

/// Returns a function that collects the state of each store's continuous backup.
pub(super) fn ask_health(
    admin: AdminService,
) -> Box<dyn Fn() -> BoxFuture<'static, Option<HealthResponse>> + Send + Sync> {
    Box::new(move || {
        let (admin, request) = (
            admin.clone(),
            tonic::Request::new(HealthRequest { backups_only: true, ..HealthRequest::default() }),
        );
        Box::pin(async move { admin.health(request).await.ok().map(tonic::Response::into_inner) })
    })
}
