//! Assembles a client listener: the etcd services, Pontoon's own services, health checks and plain HTTP
//! pages, behind the pipeline of checks.

use std::convert::Infallible;
use std::sync::Arc;

use axum::middleware::Next;
use axum::response::IntoResponse as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use http::{HeaderValue, Request, Response};
use pontoon_cluster::NodeConsensus;
use pontoon_cluster::StoreHandle;
use pontoon_kv::keyspace::BoundKeyspace;
use pontoon_kv::{EtcdServices, Limits, Streams};
use pontoon_proto::metadata::KEYSPACE;
use pontoon_tls::{ClientStream, ConnectionLimit, ServerTls};
use tokio::io::DuplexStream;
use tokio::net::{TcpListener, UnixListener};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tower::util::{BoxCloneService, BoxCloneSyncService};
use tower::{Service, ServiceBuilder};

use crate::access::audit::Auditor;
use crate::access::browsers::Browsers;
use crate::access::guard::{Guard, GuardParts};
use crate::access::private_keyspaces::Admitted;
use crate::access::without_admin::WithoutAdmin;
use crate::admission::Pools;
use crate::admission::receiving::ReceivingLayer;
use crate::admission::sending::SendingLayer;
use crate::admission::slots::Admission;
use crate::forward::Forwarder;
use crate::forward::channels::Channels;
use crate::forward::leases::LeaderLeases;
use crate::health::grpc::GrpcHealth;
use crate::health::{self, KeyspaceEndpoint};
use crate::json::JsonLayer;
use crate::listener::connections;
use crate::listener::health_monitor;
use crate::listener::http2::ListenerState;
use crate::listener::open_connections::{ClientConnections, OpenConnections};
use crate::listener::pipeline::{Accounting, Pipeline, PipelineService, Services};
use crate::listener::router::InnerRouter;
use crate::listener::stage::Stages;
use crate::listener::tunnels::Tunnels;
use crate::protocol::methods::METRICS;
use crate::telemetry::latency::RequestTimes;
use crate::telemetry::traces::Traces;
use crate::tenancy::FairQueue;
use crate::tls::Tls;

/// The header with which `pontoon console` marks the requests that it passes on to a listener of the admin API.
pub const CONSOLE_PROXY_HEADER: &str = "pontoon-console-proxy";

/// A restore carries values of any size that the source cluster allowed.
const RESTORE_BYTES_MAX: usize = 64 << 20;

/// The services and state behind a store's client listeners.
#[derive(Debug)]
pub struct ClientServices {
    /// This store.
    pub store: StoreHandle,
    /// The store's startup stage.
    pub stages: Stages,
    /// etcd's services.
    pub etcd: EtcdServices<NodeConsensus>,
    /// The services of `pontoon.v1` that address no keyspace, and gRPC reflection.
    pub admin: Routes,
    /// The routes for plain HTTP.
    pub pages: axum::Router,
    /// The certificates of the listeners, and the dialer for other stores.
    pub tls: Tls,
    /// The recorder of latencies and call counts.
    pub times: RequestTimes,
    /// The list of open connections, on which the admin API acts.
    pub connections: ClientConnections,
    /// The rules for the admin API while the cluster has no admin.
    pub without_admin: Arc<WithoutAdmin>,
    /// The recipient of changes to the cluster, and of operators' access to keyspaces.
    pub auditor: Arc<dyn Auditor>,
}

/// The settings that all client listeners of a store share.
#[derive(Debug)]
pub struct ClientSettings {
    /// The connection limit of all client listeners together.
    pub places: Arc<ConnectionLimit>,
    /// The most concurrent requests and streams.
    pub requests_max: usize,
    /// The capacity of each of the two memory pools, for requests and for responses.
    pub pool_bytes: usize,
    /// With a name, changes and calls to keyspaces wait until [`AuditLog::add_first_admin`](crate::AuditLog) has added that admin on
    /// any store.
    pub first_admin: Option<String>,
    /// The foreign origins from which HTTP requests are allowed. `*` stands for all.
    pub origins: Vec<String>,
    /// The lower-case host names for which HTTP requests without TLS are allowed. `*` stands for all, and none for the cluster's own.
    pub hosts: Vec<String>,
    /// Turns on `/metrics/keyspace`. The limits have the quota of keyspaces without their own.
    pub keyspace_metrics: Option<Limits>,
    /// The exporter of a trace span for each request.
    pub traces: Option<Traces>,
}

/// A socket that clients connect to.
#[derive(Debug)]
pub enum Listener {
    /// A TCP socket.
    Network(TcpListener),
    /// A Unix socket.
    Unix(UnixListener),
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Network(listener)
    }
}

impl From<UnixListener> for Listener {
    fn from(listener: UnixListener) -> Self {
        Self::Unix(listener)
    }
}

/// A client listener and its settings.
#[derive(Debug)]
pub struct ListenerConfig {
    /// The listening socket.
    pub listener: Listener,
    /// The keyspace that the listener is bound to.
    pub keyspace: Option<String>,
    /// Whether the listener serves the admin API.
    pub has_admin: bool,
}

/// The callers of one listener.
enum Callers {
    Clients { bound: Option<String>, has_admin: bool, console: axum::Router },
    Stores,
}

/// A KV service for callers in this process.
pub type InternalKv = BoxCloneService<Request<Body>, Response<Body>, Infallible>;

/// The state that all client listeners of a store share.
#[derive(Clone, Debug)]
pub struct ClientServer {
    store: StoreHandle,
    etcd: EtcdServices<NodeConsensus>,
    services: Routes,
    pages: axum::Router,
    guard: Guard,
    forward: Forwarder,
    receiving: ReceivingLayer,
    tls: Option<ServerTls>,
    stages: Stages,
    places: Arc<ConnectionLimit>,
    times: RequestTimes,
    traces: Option<Traces>,
    browsers: Arc<Browsers>,
    pools: Arc<Pools>,
    open: Arc<OpenConnections>,
    /// The store's default limits; `None` if `/metrics/keyspace` is disabled.
    keyspace_metrics: Option<Limits>,
}

/// Adds the services that address a keyspace to `routes`, except for `KV`, `Watch` and `Lease`. They are generic, so the crate that
/// names them compiles them, and the `release` profile optimizes this one.
fn add_keyspace_services(routes: Routes, etcd: &EtcdServices<NodeConsensus>) -> Routes {
    routes
        .add_service(etcd.auth())
        .add_service(etcd.cluster())
        .add_service(Streams::new(etcd.election()))
        .add_service(etcd.inspect())
        .add_service(etcd.lock())
        .add_service(etcd.maintenance())
        .add_service(etcd.restore().max_decoding_message_size(RESTORE_BYTES_MAX))
}

/// Serves the web console's `routes` below `/console/`, to requests that have the header [`CONSOLE_PROXY_HEADER`]. A browser does not
/// send it, so the listeners of the admin API need no defence against other sites' pages.
fn behind_proxy(routes: axum::Router) -> axum::Router {
    let console = tower::service_fn(move |request: Request<axum::body::Body>| {
        let is_proxied = request.headers().contains_key(CONSOLE_PROXY_HEADER);
        tower::ServiceExt::oneshot(if is_proxied { routes.clone() } else { axum::Router::new() }, request)
    });
    axum::Router::new().route_service("/console/", console.clone()).route_service("/console/{*path}", console)
}

impl ClientServer {
    /// Creates the server of one store. Call it within a Tokio runtime.
    pub fn new(services: ClientServices, settings: ClientSettings) -> Self {
        let ClientServices {
            store,
            stages,
            etcd,
            admin,
            pages,
            tls,
            times,
            connections,
            without_admin,
            auditor,
        } = services;
        let ClientSettings {
            places,
            requests_max,
            pool_bytes,
            first_admin,
            origins,
            hosts,
            keyspace_metrics,
            traces,
        } = settings;
        let services = add_keyspace_services(admin, &etcd);
        let channels = Channels::new(store.registry.clone(), tls.stores);
        let leases = LeaderLeases { channels: channels.clone(), store: store.clone() };
        let etcd = etcd.with_leases_elsewhere(Arc::new(leases));
        let pools = Arc::new(Pools::new(places.max(), etcd.watchers_max(), etcd.pools().into()));
        pools.requests.set_capacity(requests_max);
        pools.request_bytes.set_capacity(pool_bytes);
        pools.response_bytes.set_capacity(pool_bytes);
        times.pools.get_or_init(|| Arc::clone(&pools));
        let receiving = ReceivingLayer::new(Arc::clone(&pools), etcd.message_bytes_max());
        let guard = GuardParts {
            tls: tls.clients.clone(),
            outcomes: Arc::clone(&times.calls.outcomes),
            first_admin,
            without_admin,
            auditor,
            receiving: receiving.clone(),
        };
        Self {
            guard: Guard::new(store.clone(), guard),
            forward: Forwarder::new(
                store.clone(),
                stages.clone(),
                channels,
                Arc::clone(&pools),
                receiving.clone(),
            ),
            browsers: Arc::new(Browsers::new(origins, hosts, store.registry.clone())),
            tls: tls.clients,
            open: connections.0,
            store,
            etcd,
            services,
            pages,
            receiving,
            stages,
            places,
            times,
            traces,
            pools,
            keyspace_metrics,
        }
    }

    /// Returns the gRPC services other than `KV`, `Watch` and `Lease`, without any check. The simulation's operators call them.
    #[must_use]
    pub fn unguarded(&self) -> Routes {
        self.services.clone()
    }

    /// Makes `pages`, which another listener serves, refuse `/metrics` under the host names that the client listeners refuse.
    pub fn checking_hosts(&self, pages: axum::Router) -> axum::Router {
        let browsers = Arc::clone(&self.browsers);
        pages.layer(axum::middleware::from_fn(move |request: axum::extract::Request, next: Next| {
            let checked =
                if request.uri().path() == METRICS { browsers.check_host(&request) } else { Ok(()) };
            async move {
                match checked {
                    Ok(()) => next.run(request).await,
                    Err(refusal) => refusal.into_response(),
                }
            }
        }))
    }

    /// Returns the KV service of one keyspace for the store's own use, wherever its replicas are. It skips
    /// authorization.
    #[must_use]
    pub fn inside(&self, keyspace: &'static str) -> InternalKv {
        let select_keyspace = move |mut request: Request<Body>| {
            request.headers_mut().insert(KEYSPACE, HeaderValue::from_static(keyspace));
            request.extensions_mut().insert(Admitted(keyspace.to_owned()));
            request
        };
        let routes = Routes::new(self.etcd.kv()).prepare();
        BoxCloneService::new(
            ServiceBuilder::new().map_request(select_keyspace).service(self.forward.layer(routes)),
        )
    }

    /// Returns the services for callers in this process that present their own clients' credentials. The usual checks
    /// apply, and calls for keyspaces without a local replica are forwarded.
    #[must_use]
    pub fn in_process(&self) -> BoxCloneSyncService<Request<Body>, Response<Body>, tonic::transport::Error> {
        let etcd = &self.etcd;
        let services = self.services.clone();
        let services = services.add_service(etcd.kv()).add_service(Streams::new(etcd.watch()));
        let pipeline = self.pipeline(self.guard.clone().at(true), services.prepare());
        let service = PipelineService(Arc::new(pipeline));
        let never = |never: Infallible| -> tonic::transport::Error { match never {} };
        BoxCloneSyncService::new(tower::ServiceExt::<Request<Body>>::map_err(service, never))
    }

    /// Returns the checks in front of `services`, without those that only a listener makes.
    fn pipeline<S>(&self, guard: Guard, services: S) -> Pipeline
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send + 'static,
    {
        let receiving = self.receiving.clone();
        let read = move |request: Request<Body>| receiving.wrap(request).map(Body::new);
        Pipeline {
            accounting: None,
            bound: None,
            guard,
            forwarder: self.forward.clone(),
            receiving: self.receiving.clone(),
            queue: FairQueue::new(false),
            keys: self.etcd.kv_fast_path(),
            reading_services: Services::new(
                ServiceBuilder::new().map_request(read).service(services.clone()),
            ),
            services: Services::new(services),
        }
    }

    /// Runs distributed rate limiting, which divides each keyspace's cluster-wide limits among the stores,
    /// until the future is dropped.
    pub fn run_distributed_limits(&self) -> BoxFuture<'static, ()> {
        self.forward.run_distributed_limits()
    }

    /// Moves calls and clients away from stores that cannot serve them, this one included, until the future is dropped.
    pub fn follow_health(&self) -> BoxFuture<'static, ()> {
        health_monitor::run(
            self.store.node.clone(),
            self.stages.clone(),
            self.forward.clone(),
            Arc::clone(&self.open),
        )
        .boxed()
    }

    /// Closes the client listeners and fails the readiness probe. Then asks the clients to reconnect, a few at a time, and serves
    /// them meanwhile. That takes at most 20 s. Call it before the store stops.
    pub async fn drain(&self) {
        self.stages.draining.cancel();
        self.open.drain().await;
    }

    /// Serves one listener until `stop` is cancelled. A listener of the admin API passes the requests of `pontoon console` to `console`.
    pub fn run(
        self,
        config: ListenerConfig,
        console: Option<axum::Router>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        async move {
            let ListenerConfig { listener, keyspace, has_admin } = config;
            let draining = self.stages.draining.clone().cancelled_owned();
            let (places, stopped) =
                (Arc::clone(&self.places), stop.clone().run_until_cancelled_owned(draining).map(drop));
            let accepted = match listener {
                Listener::Network(listener) => {
                    pontoon_tls::accept_until(listener, self.tls.clone(), places, stopped).boxed()
                }
                Listener::Unix(listener) => {
                    pontoon_tls::accept_local(listener, places).take_until(Box::pin(stopped)).boxed()
                }
            };
            let console = console.filter(|_| has_admin).map(behind_proxy).unwrap_or_default();
            self.serve(accepted, Callers::Clients { bound: keyspace, has_admin, console }, stop.clone())
                .await;
            stop.cancelled().await;
        }
        .boxed()
    }

    /// Serves the clients of a simulation until `stop` is cancelled.
    pub fn serve_in_memory(
        self,
        pipes: BoxStream<'static, DuplexStream>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let places = Arc::clone(&self.places);
        let accepted = pipes.map(move |pipe| ClientStream::in_memory(pipe, &places)).boxed();
        self.serve(
            accepted,
            Callers::Clients { bound: None, has_admin: false, console: axum::Router::new() },
            stop,
        )
        .boxed()
    }

    /// Serves `routes` on a separate port until `stop` is cancelled, and charges the requests' memory to this store's pools.
    pub fn serve_pages(
        &self,
        listener: TcpListener,
        tls: Option<ServerTls>,
        places: Arc<ConnectionLimit>,
        routes: axum::Router,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        health::serve(Arc::clone(&self.pools), listener, tls, places, routes, stop)
    }

    /// Serves the calls of the other stores until `stop` is cancelled.
    pub fn serve_tunnels(self, tunnels: Tunnels, stop: CancellationToken) -> BoxFuture<'static, ()> {
        self.serve(tunnels.until(stop.clone()), Callers::Stores, stop).boxed()
    }

    async fn serve(
        self,
        accepted: BoxStream<'static, std::io::Result<ClientStream>>,
        callers: Callers,
        stop: CancellationToken,
    ) {
        let (bound, has_admin, console, is_for_stores) = match callers {
            Callers::Clients { bound, has_admin, console } => (bound, has_admin, console, false),
            Callers::Stores => (None, true, axum::Router::new(), true),
        };
        let etcd = &self.etcd;
        // Allow twice the protobuf limit for JSON: base64 adds a third, and the text may contain a lot of white space.
        let json_bytes_max = 2 * etcd.message_bytes_max();
        let metrics = KeyspaceEndpoint {
            node: self.store.node.clone(),
            calls: Arc::clone(&self.times.calls),
            limits: self.keyspace_metrics,
        };
        let health =
            GrpcHealth { store: self.store.clone(), stages: self.stages.clone(), stop: stop.clone() };
        let bound = bound.map(|name| BoundKeyspace(name.into()));
        let services = self
            .services
            .clone()
            .add_service(Streams::new(etcd.watch()))
            .add_service(etcd.lease())
            .add_service(HealthServer::new(health));
        let pages = self.pages.clone().merge(console);
        let routes = Routes::from(services.into_axum_router().merge(pages));
        let router = InnerRouter {
            keys: etcd.kv_fast_path(),
            others: routes.prepare(),
            watchers: Arc::clone(&self.pools.watchers),
            metrics: Arc::new(metrics),
        };
        let admission = Admission(Arc::clone(&self.pools));
        let pipeline = Arc::new(Pipeline {
            accounting: Some(Accounting {
                admission,
                times: self.times.clone(),
                traces: self.traces.clone(),
                accounts: Arc::clone(&self.times.accounts),
            }),
            bound,
            queue: self.times.fair_queue().clone(),
            ..self.pipeline(self.guard.clone().at(has_admin), router)
        });
        let json = JsonLayer::new(self.receiving, json_bytes_max, etcd.txn_ops_max()).allowing(self.browsers);
        let service = ServiceBuilder::new()
            .layer(SendingLayer)
            .layer(json)
            .service(PipelineService(Arc::clone(&pipeline)));
        let mut state = ListenerState::new(service, self.pools);
        state.pipeline = Some(pipeline);
        state.is_for_stores = is_for_stores;
        state.open = (!is_for_stores).then_some(self.open);
        connections::serve(accepted, state, stop).await;
    }
}
