//! The console's HTTP API, one module per endpoint. Responses are JSON. Ids are strings of 16 hex digits, because JavaScript would round
//! them as numbers.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{FromRequestParts, Request};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use pontoon_bucket::Bucket;
use pontoon_gateway::{Caller as Operator, Relay, StoreDialer};
use pontoon_proto::v1 as api;
use pontoon_raft_core::types::StoreId;
use pontoon_registry::{OperatorRole, Registry};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use crate::error::ApiError;
use crate::jobs::Jobs;
use crate::origin::{self, ListenerExposure, Origin};
use crate::query::Query;
use crate::rpc::{self, Caller, Service};
use crate::{assets, table};

mod actions;
mod audit;
mod certificates;
mod deleted;
mod drain;
mod events;
mod inspect;
mod keys;
mod keyspace;
mod keyspaces;
mod limits;
mod links;
mod moves;
mod operators;
mod overview;
mod restore;
mod session;
mod settings;
mod tenants;
mod traffic;
mod trends;

/// The timeout of one request, just below the timeout that the browser page applies.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(9);

/// The parts of a store that the console uses.
pub struct Parts {
    /// The store's id.
    pub store: u64,
    /// The store's in-process gRPC services.
    pub service: Service,
    /// Opens gRPC connections to the other stores.
    pub dialer: StoreDialer,
    /// The host names under which a browser may address this store, in addition to IP addresses and
    /// `localhost`.
    pub names: Vec<String>,
    /// Whether clients need certificates.
    pub asks_for_certificates: bool,
    /// Whether the admin API has its own listener (`--listen-admin`). A user on this machine who can reach
    /// the console may then be unable to reach the admin API.
    pub admin_is_apart: bool,
}

impl fmt::Debug for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parts")
            .field("store", &self.store)
            .field("names", &self.names)
            .finish_non_exhaustive()
    }
}

/// The optional configuration of the console. A feature whose option is missing reports that to the user.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// A name to show beside the cluster's id.
    pub cluster_name: Option<String>,
    /// Carries the user's identity in calls to other stores, which cannot see the browser's client certificate.
    pub relay: Option<Relay>,
    /// The PEM file of the CA that signs the stores' certificates. Issued credentials include it.
    pub ca_file: Option<PathBuf>,
    /// The store's continuous backup. The console restores from no other location.
    pub backup: Option<Bucket>,
}

/// The console of one store.
#[derive(Clone, Debug)]
pub struct Console(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    parts: Parts,
    options: Options,
    tables: table::Tables,
    jobs: Jobs<restore::Outcome>,
}

impl Console {
    /// Creates the console of one store.
    #[must_use]
    pub fn new(parts: Parts) -> Self {
        Self::named(parts, None)
    }

    /// Like [`Console::new`], with a name to show beside the cluster's id.
    #[must_use]
    pub fn named(parts: Parts, cluster_name: Option<String>) -> Self {
        Self::with_options(parts, Options { cluster_name, ..Options::default() })
    }

    /// Creates the console of one store, like [`Console::new`], with optional configuration.
    #[must_use]
    pub fn with_options(parts: Parts, options: Options) -> Self {
        Self(Arc::new(Shared { parts, options, tables: table::Tables::default(), jobs: Jobs::default() }))
    }

    /// The routes below `/console/`. Requests carry a [`ConnectionInfo`](pontoon_tls::ConnectionInfo) in their extensions; a request
    /// without one counts as remote.
    pub fn routes(&self, reach: ListenerExposure) -> Router {
        let site = Site { console: self.clone(), reach };
        let api = Router::new()
            .route("/session", get(session::session))
            .route("/overview", get(overview::overview))
            .route("/trends", get(trends::trends))
            .route("/keyspaces", get(keyspaces::keyspaces))
            .route("/keyspace", get(keyspace::keyspace))
            .route("/keyspace/create", post(actions::create))
            .route("/keyspace/limits", post(actions::limits))
            .route("/keyspace/settings", post(settings::change))
            .route("/keyspace/credentials", post(certificates::issue))
            .route("/keyspace/revoke", post(certificates::revoke))
            .route("/keyspace/restore", post(restore::restore))
            .route("/keyspace/rewind/plan", post(restore::plan_rewind))
            .route("/keyspace/rewind/apply", post(restore::apply_rewind))
            .route("/job", get(restore::job))
            .route("/store/drain", get(drain::status).post(drain::set))
            .route("/keyspace/access", post(actions::access))
            .route("/keyspace/delete", post(actions::delete))
            .route("/keyspace/purge", post(actions::purge))
            .route("/keyspace/undelete", post(actions::undelete))
            .route("/deleted", get(deleted::deleted))
            .route("/tenants", get(tenants::tenants))
            .route("/audit", get(audit::audit))
            .route("/events", get(events::events))
            .route("/operators", get(operators::list))
            .route("/token/revoke", post(operators::revoke))
            .route("/keys", get(keys::list))
            .route("/key", get(keys::one))
            .route("/history", get(inspect::history))
            .route("/usage", get(inspect::usage))
            .route("/put", post(keys::put))
            .route("/delete", post(keys::delete))
            .route("/login", post(keys::login))
            .route("/moves", get(moves::moves))
            .route("/links", get(links::links))
            .route("/latencies", get(links::latencies))
            .layer(middleware::from_fn(with_timeout))
            .with_state(site);
        Router::new()
            .route("/", get(to_the_page))
            .route("/console", get(to_the_page))
            .route("/console/", get(page))
            .route("/console/{*name}", get(file))
            .nest("/console/api", api)
    }
}

async fn to_the_page() -> Redirect {
    Redirect::temporary("/console/")
}

async fn page(headers: HeaderMap) -> Response {
    assets::serve("", &headers)
}

/// Takes the name from the URI. The `Path` extractor fails behind the admin listener's router, which adds a parameter of its own.
async fn file(uri: Uri, headers: HeaderMap) -> Response {
    assets::serve(uri.path().strip_prefix("/console/").unwrap_or_default(), &headers)
}

async fn with_timeout(request: Request, next: Next) -> Response {
    let message = match *request.method() {
        http::Method::POST => {
            "the request timed out, and may still take effect; reload the page before you retry"
        }
        _ => "the request timed out",
    };
    let late = || ApiError::new(StatusCode::GATEWAY_TIMEOUT, message).into_response();
    tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await.unwrap_or_else(|_| late())
}

/// The authenticated caller of a request, as the admin API's `Identity` call on this store reports it.
struct Identified {
    /// The caller. While the cluster requires no login, it is an admin without a name.
    operator: Operator,
    store: api::IdentityResponse,
    registry: Arc<Registry>,
}

/// The state that the console's HTTP handlers share on one listener.
#[derive(Clone, Debug)]
struct Site {
    console: Console,
    /// Whether this listener may be reachable by clients that cannot reach the store's etcd client port.
    reach: ListenerExposure,
}

impl Site {
    fn service(&self) -> &Service {
        &self.console.0.parts.service
    }

    /// Returns whether the admin API accepts calls without a login, as it does until the cluster has an
    /// admin.
    async fn is_open(&self, caller: &Caller) -> bool {
        let request = caller.anonymous().admin(api::StatusRequest { group: "meta".to_owned() });
        match rpc::admin(self.service()).status(request).await {
            Ok(_) => true,
            Err(status) => !matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied),
        }
    }

    /// Rejects changes through a listener that is more exposed than the admin API. The admin API then checks the caller's role.
    async fn check_changes_allowed(&self, req: &ApiRequest) -> Result<(), ApiError> {
        if self.reach == ListenerExposure::Wider && self.console.0.parts.admin_is_apart {
            return Err(ApiError::forbidden(
                "the admin API has its own listener (--listen-admin), so the metrics listener accepts no changes; give the \
                 console its own listener with --listen-console",
            ));
        }
        if !req.origin.reaches_client_port && self.is_open(&req.caller).await {
            return Err(ApiError::forbidden(
                "this cluster has no admin, so the metrics listener accepts changes only from the store's own machine; add an \
                 admin, or use --listen-console",
            ));
        }
        Ok(())
    }

    /// Rejects a viewer, whose role may not read data.
    async fn check_reads_data(&self, caller: &Caller) -> Result<(), ApiError> {
        match self.identify(caller).await?.operator.role {
            OperatorRole::Admin | OperatorRole::Operator | OperatorRole::Owner => Ok(()),
            OperatorRole::Viewer | OperatorRole::Unknown => {
                Err(ApiError::forbidden("a viewer may not read this data; log in as an operator or an admin"))
            }
        }
    }

    /// The stores of the cluster.
    async fn stores(&self, caller: &Caller) -> Result<Vec<api::StoreSummary>, ApiError> {
        let request = caller.admin(api::ListStoresRequest {});
        Ok(rpc::admin(self.service()).list_stores(request).await?.into_inner().stores)
    }

    /// Authenticates the caller.
    async fn identify(&self, caller: &Caller) -> Result<Identified, Status> {
        let response = rpc::admin(self.service()).identity(caller.admin(api::IdentityRequest {})).await?;
        let (_, store, mut extensions) = response.into_parts();
        match (extensions.remove(), extensions.remove()) {
            (Some(operator), Some(registry)) => Ok(Identified { operator, store, registry }),
            _ => Err(Status::internal("the admin API did not identify the caller")),
        }
    }

    /// Returns the gRPC services of a store, for calls on behalf of `caller`.
    async fn connect(&self, caller: &Caller, store: &api::StoreSummary) -> Result<Service, Status> {
        let Shared { parts, options, .. } = &*self.console.0;
        if store.store == parts.store {
            return Ok(parts.service.clone());
        }
        let Some(relay) = &options.relay else {
            return parts.dialer.channel(&store.client).map(Service::new);
        };
        let mut request = tonic::Request::new(());
        request.extensions_mut().insert(self.identify(caller).await?.operator);
        relay.pass_on(&mut request);
        Ok(rpc::with_parts(relay.channel(&parts.dialer, StoreId(store.store))?, request))
    }

    /// Returns a keyspace's entry in the registry.
    async fn describe(&self, caller: &Caller, name: &str) -> Result<api::KeyspaceDescription, Status> {
        let request = caller.admin(api::DescribeManyRequest { names: vec![name.to_owned()] });
        let page =
            rpc::keyspaces(self.service()).describe_many(request).await?.into_inner().message().await?;
        let found = page.and_then(|mut page| page.keyspaces.pop());
        found.ok_or_else(|| Status::not_found(format!("there is no keyspace {name:?}")))
    }

    /// Like [`Site::describe`], but fails unless the keyspace has the `id` that the page showed. The name may
    /// belong to a newer keyspace by now.
    async fn describe_same(
        &self,
        caller: &Caller,
        name: &str,
        id: &str,
    ) -> Result<api::KeyspaceDescription, ApiError> {
        let (id, found) = (parse_id(id)?, self.describe(caller, name).await?);
        if found.keyspace.as_ref().is_some_and(|keyspace| keyspace.id == id) {
            return Ok(found);
        }
        let message =
            format!("nothing was changed; another keyspace now has the name {name:?}, so reload the page");
        Err(ApiError::new(StatusCode::CONFLICT, message))
    }
}

/// An HTTP request that has passed the cross-site checks of [`origin`], with its caller's credentials.
#[derive(Debug)]
struct ApiRequest {
    caller: Caller,
    query: Query,
    origin: Origin,
}

impl FromRequestParts<Site> for ApiRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut http::request::Parts, site: &Site) -> Result<Self, ApiError> {
        let store_parts = &site.console.0.parts;
        let origin = origin::classify(parts, site.reach, &store_parts.names)?;
        if site.reach == ListenerExposure::Wider && store_parts.asks_for_certificates {
            return Err(ApiError::forbidden(
                "this cluster requires client certificates, which the metrics listener cannot check; run `pontoon console` \
                 with an operator's credentials, or give the console its own listener with --listen-console",
            ));
        }
        let caller = Caller::of(parts);
        if site.reach == ListenerExposure::Wider && store_parts.admin_is_apart && site.is_open(&caller).await
        {
            return Err(ApiError::forbidden(
                "the admin API has its own listener (--listen-admin) and requires no login; give the console its own listener \
                 with --listen-console, or add an admin",
            ));
        }
        if !origin.has_trusted_host && site.is_open(&caller).await {
            return Err(ApiError::forbidden(
                "this cluster has no admin, so the console accepts only known host names; use the store's IP address, localhost, \
                 or the host of --advertise-client",
            ));
        }
        Ok(Self { caller, query: Query::parse(parts.uri.query().unwrap_or_default()), origin })
    }
}

/// A JSON response.
struct Json<T>(T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        let Ok(body) = serde_json::to_vec(&self.0) else {
            return StatusCode::INTERNAL_SERVER_ERROR.into_response();
        };
        let mut response = body.into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        assets::add_security_headers(headers);
        response
    }
}

type ApiResult<T> = Result<Json<T>, ApiError>;

fn json_body<'a, T: Deserialize<'a>>(body: &'a Bytes) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|error| ApiError::bad(format!("invalid request body: {error}")))
}

/// The inverse of [`id`].
fn parse_id(text: &str) -> Result<u64, ApiError> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.ok_or_else(|| ApiError::bad(format!("{text:?} is not an id; an id has 16 hex digits")))
}

/// Formats the id of a store, a keyspace or a token as the command line does.
fn id(store: u64) -> String {
    format!("{store:016x}")
}

/// A store's name, or its id if the store is unknown.
fn name_of(stores: &[api::StoreSummary], id: u64) -> String {
    stores.iter().find(|store| store.store == id).map_or_else(|| self::id(id), |store| store.name.clone())
}

/// The label that the web page shows for a store's membership state.
fn state_of(store: &api::StoreSummary) -> &'static str {
    match store.state() {
        api::StoreState::Joining => "joining",
        api::StoreState::Leaving => "leaving",
        api::StoreState::Kicked => "kicked",
        api::StoreState::Fenced => "fenced",
        api::StoreState::Left => "left",
        api::StoreState::Member | api::StoreState::Unspecified if store.alive => "member",
        api::StoreState::Member | api::StoreState::Unspecified => "silent",
    }
}

/// The size of the state of a keyspace or a store, in bytes.
#[derive(Serialize)]
struct Sizes {
    logical: u64,
    physical: u64,
    reclaimable: u64,
}

impl From<api::StateSize> for Sizes {
    fn from(size: api::StateSize) -> Self {
        Self {
            logical: size.logical_bytes,
            physical: size.physical_bytes,
            reclaimable: size.reclaimable_bytes,
        }
    }
}
