//! Request and response calls between hosts, with opaque payloads. `pontoon-node` uses them to admit a store and to
//! reach a group that has no local replica. They share the peer listener and its TLS settings, but not the lanes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::config::TransportConfig;
use crate::outbound::dial::{self, CONNECT_TIMEOUT};
use crate::outbound::names::Names;
use crate::outbound::socket::KillOnDrop;
use crate::tls::ClientTls;

const SERVICE: &str = "pontoon.peer.v1.Host";
const PATH: &str = "/pontoon.peer.v1.Host/Call";
/// The size limit of a request and of a response.
const PAYLOAD_BYTES_MAX: usize = 64 << 20;
/// A connection with calls in flight is closed after this long without a response to its pings.
const KEEP_ALIVE: Duration = Duration::from_secs(6);

/// A call returned no response.
#[derive(Debug, thiserror::Error)]
pub enum CallFailed {
    /// The request was not sent.
    #[error("{0}")]
    NotSent(String),
    /// The peer may have processed the request.
    #[error("{0}")]
    Broken(String),
}

type Connection = Arc<OnceCell<(Channel, KillOnDrop)>>;

/// The client side, with one connection per address.
pub struct Caller {
    tls: Option<ClientTls>,
    names: Names,
    connections: Mutex<BTreeMap<String, Connection>>,
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").finish_non_exhaustive()
    }
}

impl Caller {
    /// Creates a caller with the TLS settings of `config`.
    #[must_use]
    pub fn new(config: &TransportConfig) -> Self {
        Self { tls: config.tls.clone(), names: Names::of(&config.name), connections: Mutex::default() }
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<String, Connection>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends `request` to the host at `address`, and waits for the response without a timeout.
    ///
    /// # Errors
    /// The connection cannot be opened, or breaks.
    pub async fn call(&self, address: &str, request: Bytes) -> Result<Bytes, CallFailed> {
        let connection = Arc::clone(self.connections().entry(address.to_owned()).or_default());
        let result = self.call_on(&connection, address, request).await;
        if result.is_err() {
            self.connections().retain(|_, other| !Arc::ptr_eq(other, &connection));
        }
        result
    }

    async fn call_on(
        &self,
        connection: &Connection,
        address: &str,
        request: Bytes,
    ) -> Result<Bytes, CallFailed> {
        let not_sent = |error: &dyn fmt::Display| CallFailed::NotSent(format!("{address}: {error}"));
        let name = self.names.get(address);
        let connect =
            connection.get_or_try_init(|| dial::open(&name, self.tls.as_ref(), Some(KEEP_ALIVE), None));
        let connected =
            tokio::time::timeout(CONNECT_TIMEOUT, connect).await.map_err(|error| not_sent(&error))?;
        let (channel, _) = connected.map_err(|error| not_sent(&error))?;
        let mut grpc = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(PAYLOAD_BYTES_MAX);
        grpc.ready().await.map_err(|error| not_sent(&error))?;
        let path = http::uri::PathAndQuery::from_static(PATH);
        match grpc.unary(Request::new(request), path, ProstCodec::<Bytes, Bytes>::default()).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if status.code() == tonic::Code::Unimplemented => {
                Err(not_sent(&"the store does not manage its cluster"))
            }
            Err(status) => Err(CallFailed::Broken(format!("{address}: {}", status.message()))),
        }
    }
}

/// The server side: a gRPC service that passes each request to a handler.
#[derive(Clone)]
pub struct CallService(Arc<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>);

impl CallService {
    /// Creates the service. `handler` returns the response to a request, or `None` if its host has stopped. The caller
    /// then closes the connection.
    pub fn new(handler: impl Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(handler))
    }
}

impl fmt::Debug for CallService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallService").finish_non_exhaustive()
    }
}

impl NamedService for CallService {
    const NAME: &'static str = SERVICE;
}

impl Service<http::Request<Body>> for CallService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let handler = OneCall(self.clone());
        Box::pin(async move {
            let grpc = tonic::server::Grpc::new(ProstCodec::<Bytes, Bytes>::default());
            Ok(grpc.max_decoding_message_size(PAYLOAD_BYTES_MAX).unary(handler, request).await)
        })
    }
}

struct OneCall(CallService);

impl tonic::server::UnaryService<Bytes> for OneCall {
    type Response = Bytes;
    type Future = BoxFuture<'static, Result<Response<Bytes>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let response = (self.0.0)(request.into_inner());
        Box::pin(async move {
            response.await.map(Response::new).ok_or_else(|| Status::unavailable("the store has stopped"))
        })
    }
}
