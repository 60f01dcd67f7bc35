//! gRPC clients for this store's in-process services and for other stores.

use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, Request, Response};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::metadata::KEYSPACE;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::console_client::ConsoleClient;
use pontoon_proto::v1::credentials_client::CredentialsClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::limits_client::LimitsClient;
use pontoon_proto::v1::operators_client::OperatorsClient;
use pontoon_proto::v1::placement_client::PlacementClient;
use pontoon_tls::ConnectionInfo;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

/// A store's gRPC services, with the middleware of the client listener.
pub type Service = BoxCloneSyncService<Request<Body>, Response<Body>, tonic::transport::Error>;

/// Adds the metadata and the extensions of `template` to every request of a service.
pub(crate) fn with_parts(service: Service, template: tonic::Request<()>) -> Service {
    let (metadata, extensions, ()) = template.into_parts();
    let headers = metadata.into_headers();
    Service::new(service.map_request(move |mut request: Request<Body>| {
        request.headers_mut().extend(headers.clone());
        request.extensions_mut().extend(extensions.clone());
        request
    }))
}

/// The timeout of calls to other stores. It is short because the user is waiting.
pub(crate) const REMOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// The size limit of a gRPC response that the console receives. It is large because the admin API may list
/// 100,000 keyspaces in one message.
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// The header with the auth token of a keyspace's user.
const USER: &str = "x-pontoon-user";

/// The caller's credentials, which go with every call.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    operator: Option<AsciiMetadataValue>,
    user: Option<AsciiMetadataValue>,
    connection: Option<ConnectionInfo>,
}

impl Caller {
    pub(crate) fn of(parts: &Parts) -> Self {
        let value = |headers: &HeaderMap, name: &str| {
            headers.get(name).and_then(|value| MetadataValue::try_from(value.as_bytes()).ok())
        };
        Self {
            operator: value(&parts.headers, "authorization"),
            user: value(&parts.headers, USER),
            connection: parts.extensions.get().cloned(),
        }
    }

    /// Returns a copy of the caller with its connection details but no credentials. The client certificate is
    /// removed too, because it can identify an operator.
    pub(crate) fn anonymous(&self) -> Self {
        let connection =
            self.connection.clone().map(|connection| ConnectionInfo { certificate: None, ..connection });
        Self { operator: None, user: None, connection }
    }

    /// Returns a copy of the caller that keeps its operator credentials, and drops its login as a keyspace's user.
    pub(crate) fn without_user(&self) -> Self {
        Self { user: None, ..self.clone() }
    }

    /// The key of the caller's cached responses: its token and its certificate's common name.
    pub(crate) fn cache_key(&self) -> Vec<u8> {
        let token = self.operator.as_ref().map_or(&[][..], |operator| operator.as_encoded_bytes());
        let certificate = self.connection.as_ref().and_then(|connection| connection.certificate.as_ref());
        let name = certificate.and_then(|certificate| certificate.common_name.as_deref()).unwrap_or_default();
        // The newline is an unambiguous separator, because the token comes from a header value, which cannot
        // contain one.
        [token, b"\n", name.as_bytes()].concat()
    }

    /// Returns a service that adds the caller's credentials to every request, for library code that builds its own requests.
    pub(crate) fn authorize(&self, service: &Service) -> Service {
        let mut template = self.admin(());
        if let Some(user) = &self.user {
            template.metadata_mut().insert("token", user.clone());
        }
        with_parts(service.clone(), template)
    }

    /// Builds a request to the admin API with the caller's credentials.
    pub(crate) fn admin<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(connection) = &self.connection {
            request.extensions_mut().insert(connection.clone());
        }
        if let Some(operator) = &self.operator {
            request.metadata_mut().insert("authorization", operator.clone());
        }
        request
    }

    /// Builds a request to a keyspace, with the token of its etcd user if there is one. The operator's token
    /// grants access to a closed (private) keyspace.
    pub(crate) fn keyspace<T>(&self, name: &str, message: T) -> Result<tonic::Request<T>, Status> {
        let mut request = self.admin(message);
        let named =
            MetadataValue::try_from(name).map_err(|_| Status::not_found("no keyspace has such a name"))?;
        request.metadata_mut().insert(KEYSPACE, named);
        if let Some(user) = &self.user {
            request.metadata_mut().insert("token", user.clone());
        }
        Ok(request)
    }
}

/// The admin API of a store.
pub(crate) fn admin(service: &Service) -> AdminClient<Service> {
    AdminClient::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns a client of the service through which a store reports on itself to the consoles.
pub(crate) fn console(service: &Service) -> ConsoleClient<Service> {
    ConsoleClient::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns a client of the service that creates, deletes and undeletes keyspaces in bulk.
pub(crate) fn keyspaces(service: &Service) -> KeyspacesClient<Service> {
    KeyspacesClient::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns a client of the service that manages operators.
pub(crate) fn operators(service: &Service) -> OperatorsClient<Service> {
    OperatorsClient::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns a client of the service that manages the client certificates of keyspaces.
pub(crate) fn credentials(service: &Service) -> CredentialsClient<Service> {
    CredentialsClient::new(service.clone())
}

/// Returns a client of the service that drains stores.
pub(crate) fn placement(service: &Service) -> PlacementClient<Service> {
    PlacementClient::new(service.clone())
}

/// Returns a client of the service that reports the limits of keyspaces.
pub(crate) fn limits(service: &Service) -> LimitsClient<Service> {
    LimitsClient::new(service.clone())
}

/// Returns a client of etcd's KV service. A store without a replica of the keyspace forwards the calls.
pub(crate) fn kv(service: &Service) -> KvClient<Service> {
    KvClient::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns a client of etcd's Auth service, which manages the users of a keyspace.
pub(crate) fn auth(service: &Service) -> AuthClient<Service> {
    AuthClient::new(service.clone())
}

/// Returns a client of etcd's Watch service.
pub(crate) fn watch(service: &Service) -> WatchClient<Service> {
    WatchClient::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Awaits a call to another store, and fails it after `REMOTE_TIMEOUT`.
pub(crate) async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no response within {REMOTE_TIMEOUT:?}"));
    tokio::time::timeout(REMOTE_TIMEOUT, call).await.map_err(late)?
}
