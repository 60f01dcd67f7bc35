//! The plain HTTP endpoints `/metrics`, `/livez`, `/readyz`, `/health` and `/version`. They are served on the client port,
//! where etcd's users and tools expect them, and on a separate port.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use pontoon_cluster::placement::CatchUp;
use pontoon_kv::{ETCD_VERSION, Engine, MaintenanceStats};
use pontoon_node::Node;
use pontoon_tls::{ConnectionLimit, ServerTls};
use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::server::Connected as _;
use tower::ServiceBuilder;

use crate::access::exposure::Exposure;
use crate::admission::receiving::ReceivingLayer;
use crate::admission::{Account, Pools, Tenant};
use crate::files::Files;
use crate::listener::connections;
use crate::listener::http2::ListenerState;
use crate::listener::stage::Stages;
use backups::BackupMetrics;
use limits::LimitMetrics;
use metrics::{AdminMetrics, KeyspaceMetrics, NodeMetrics, ProcessMetrics};
use replication::ReplicationMetrics;
use space::SpaceMetrics;

mod admission;
mod backups;
mod calls;
mod damage;
mod etcd;
mod failures;
pub(crate) mod grpc;
mod keyspace;
mod latency;
mod limits;
mod metrics;
mod plaintext;
mod probes;
mod process;
mod replication;
mod space;
mod tenants;

pub(crate) use keyspace::KeyspaceEndpoint;
pub use latency::Measured;
pub use metrics::resident_bytes;

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The most concurrent requests on one HTTP/2 connection to the metrics or console listener. These listeners take no request
/// slots or response memory, so that they work on an overloaded store. This limit bounds their unread responses instead.
const STREAMS_MAX: u32 = 16;

/// Returns the HTTP endpoints of one store. `lost_lines` counts the log lines that could not be written to stdout or stderr.
pub fn routes(
    measured: Measured,
    upkeep: Arc<MaintenanceStats>,
    stages: Stages,
    files: Files,
    exposure: Exposure,
    lost_lines: fn() -> u64,
) -> Router {
    let store = measured.store.clone();
    let (node, engine) = (store.node.clone(), store.engine.clone());
    let mut metrics = Registry::default();
    metrics.register_collector(Box::new(ProcessMetrics { files, lost_lines }));
    metrics.register_collector(Box::new(process::ProcessUsage));
    metrics.register_collector(Box::new(process::BuildMetric));
    metrics.register_collector(Box::new(calls::CallMetrics(Arc::clone(&measured.requests.calls))));
    let probes = probes::Probes { catch_up: CatchUp::new(store.clone()), store: store.clone(), stages };
    let mut accounts = Registry::with_prefix("pontoon");
    accounts.register_collector(Box::new(tenants::TenantMetrics { store: store.clone() }));
    let ours = metrics.sub_registry_with_prefix("pontoon");
    ours.register_collector(Box::new(KeyspaceMetrics { engine: engine.clone(), upkeep }));
    ours.register_collector(Box::new(LimitMetrics { store: store.clone() }));
    ours.register_collector(Box::new(SpaceMetrics { store: store.clone() }));
    ours.register_collector(Box::new(damage::DamageMetrics { node: node.clone(), engine: engine.clone() }));
    ours.register_collector(Box::new(ReplicationMetrics { store: store.clone() }));
    let outcomes = Arc::clone(&measured.requests.calls.outcomes);
    ours.register_collector(Box::new(failures::FailureMetrics { outcomes, store }));
    ours.register_collector(Box::new(NodeMetrics(node.clone())));
    ours.register_collector(Box::new(exposure.expiry_metrics()));
    ours.register_collector(Box::new(AdminMetrics(exposure)));
    ours.register_collector(Box::new(BackupMetrics(engine.clone())));
    ours.register_collector(Box::new(admission::PoolMetrics(
        node.clone(),
        engine.clone(),
        measured.requests.clone(),
    )));
    ours.register_collector(Box::new(measured));
    let shared = Arc::new(HealthState { node, engine, metrics, accounts });
    Router::new()
        .route("/metrics", get(metrics_page))
        .route("/health", get(health))
        .route("/version", get(version))
        .route("/pontoon/version", get(own_version))
        .with_state(shared)
        .merge(probes.routes())
}

/// Serves `routes` on a separate port until `stop`. As on the client port, requests carry a
/// [`ConnectionInfo`](pontoon_tls::ConnectionInfo). Their memory is charged to `pools`.
pub(crate) fn serve(
    pools: Arc<Pools>,
    listener: TcpListener,
    tls: Option<ServerTls>,
    places: Arc<ConnectionLimit>,
    routes: Router,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let (has_tls, probes) = (tls.is_some(), routes.clone());
    let accepted = pontoon_tls::accept_until(listener, tls, places, stop.clone().cancelled_owned());
    let accepted = accepted.filter_map(move |connection| {
        std::future::ready(match connection {
            Ok(connection) if has_tls && !connection.connect_info().encrypted => {
                tokio::spawn(plaintext::serve(connection, probes.clone()));
                None
            }
            other => Some(other),
        })
    });
    let bill_operators = |request: http::Request<Body>| {
        Account::current().assign(Tenant::OPERATORS);
        request
    };
    let service = ServiceBuilder::new()
        .map_request(bill_operators)
        .layer(ReceivingLayer::new(Arc::clone(&pools), usize::MAX));
    let mut state = ListenerState::new(service.service(routes), pools);
    state.rules.streams_max = STREAMS_MAX;
    connections::serve(accepted.boxed(), state, stop).boxed()
}

/// Renders a store's `/metrics` page, and runs its readiness probe, for a caller in the process.
#[derive(Clone, Debug)]
pub struct MetricsPage(Router);

impl MetricsPage {
    /// Uses the metrics of `pages`, which [`routes`] has returned.
    #[must_use]
    pub fn of(pages: Router) -> Self {
        Self(pages)
    }

    async fn get(&self, path: &'static str) -> Response {
        let mut request = http::Request::new(axum::body::Body::empty());
        *request.uri_mut() = http::Uri::from_static(path);
        let Ok(response) = tower::ServiceExt::oneshot(self.0.clone(), request).await;
        response
    }

    /// Returns whether `/readyz` succeeds.
    pub async fn is_ready(&self) -> bool {
        self.get("/readyz").await.status().is_success()
    }

    /// Returns the page's text.
    pub async fn text(&self) -> String {
        let response = self.get("/metrics").await;
        let page = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
        String::from_utf8_lossy(&page).into_owned()
    }
}

struct HealthState {
    node: Node,
    engine: Engine,
    metrics: Registry,
    accounts: Registry,
}

async fn metrics_page(State(state): State<Arc<HealthState>>, uri: http::Uri) -> Response {
    let metrics = match uri.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("of=")) {
        None => &state.metrics,
        Some("tenants") => &state.accounts,
        Some(_) => {
            return (StatusCode::BAD_REQUEST, "the only value of the parameter `of` is `tenants`\n")
                .into_response();
        }
    };
    let mut page = String::new();
    match text::encode(&mut page, metrics) {
        Ok(()) => ([(header::CONTENT_TYPE, OPENMETRICS)], page).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// Serves `/health` in etcd's format.
async fn health(State(state): State<Arc<HealthState>>, RawQuery(query): RawQuery) -> Response {
    let parsed = etcd::HealthQuery::parse(query.as_deref().unwrap_or_default());
    let (code, body) = match etcd::unhealthy(&state.node, &state.engine, &parsed).await {
        None => (StatusCode::OK, "{\"health\":\"true\",\"reason\":\"\"}".to_owned()),
        Some(reason) => {
            let mut body = String::from("{\"health\":\"false\",\"reason\":");
            let _ = write!(body, "{}}}", serde_json::Value::from(reason));
            (StatusCode::SERVICE_UNAVAILABLE, body)
        }
    };
    (code, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Serves `/version` in the format of etcd 3.5 and earlier. Some clients fail on any additional field, even the one that 3.6
/// adds.
async fn version() -> Response {
    version_page(None)
}

/// Like `version`, with Pontoon's own version added.
async fn own_version() -> Response {
    version_page(Some(env!("CARGO_PKG_VERSION")))
}

fn version_page(own: Option<&str>) -> Response {
    let minor = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(minor, _)| minor);
    let mut page = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{minor}.0""#);
    if let Some(own) = own {
        let _ = write!(page, r#","pontoon":"{own}""#);
    }
    page.push('}');
    ([(header::CONTENT_TYPE, "application/json")], page).into_response()
}
