//! gRPC channels over the connections of this crate.
//!
//! The channel code of tonic and hyper is generic over the connection type, and would be compiled again in each crate that
//! opens a channel. Here the connection is boxed, so it is compiled once.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint, Error};
use tower::util::BoxService;
use tower::{BoxError, Service, ServiceExt as _};

use crate::connect::{ClientTls, connector, local_connector};

trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin> Connection for C {}

type Connector = BoxService<Uri, TokioIo<Box<dyn Connection>>, BoxError>;
type Opening = Pin<Box<dyn Future<Output = Result<Channel, Error>> + Send>>;

fn boxed<C, S>(connector: S) -> Connector
where
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    S: Service<Uri, Response = TokioIo<C>, Error: Into<BoxError>, Future: Send> + Send + 'static,
{
    let any = |connection: TokioIo<C>| TokioIo::new(Box::new(connection.into_inner()) as Box<dyn Connection>);
    BoxService::new(connector.map_response(any).map_err(Into::into))
}

/// Returns a boxed future, so that this code is compiled once. The body of an `async fn` would be compiled in
/// each crate that awaits it.
#[inline(never)]
fn open(endpoint: Endpoint, connector: Connector) -> Opening {
    Box::pin(async move { endpoint.connect_with_connector(connector).await })
}

#[inline(never)]
fn open_lazily(endpoint: &Endpoint, connector: Connector) -> Channel {
    endpoint.connect_with_connector_lazy(connector)
}

/// Like [`channel`], with the caller's connector.
#[doc(hidden)]
pub fn channel_with<C, S>(endpoint: Endpoint, connector: S) -> Opening
where
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    S: Service<Uri, Response = TokioIo<C>, Error: Into<BoxError>, Future: Send> + Send + 'static,
{
    open(endpoint, boxed(connector))
}

/// Like [`lazy_channel`], with the caller's connector.
#[doc(hidden)]
pub fn lazy_channel_with<C, S>(endpoint: &Endpoint, connector: S) -> Channel
where
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    S: Service<Uri, Response = TokioIo<C>, Error: Into<BoxError>, Future: Send> + Send + 'static,
{
    open_lazily(endpoint, boxed(connector))
}

/// Connects to an endpoint. Its scheme must be `http`, with or without TLS.
///
/// # Errors
/// The connection or the TLS handshake fails.
pub async fn channel(endpoint: Endpoint, tls: Option<ClientTls>) -> Result<Channel, Error> {
    channel_with(endpoint, connector(tls)).await
}

/// Like [`channel`], but connects on first use.
#[must_use]
pub fn lazy_channel(endpoint: &Endpoint, tls: Option<ClientTls>) -> Channel {
    lazy_channel_with(endpoint, connector(tls))
}

/// Connects to a Unix socket.
///
/// # Errors
/// The connection fails.
pub async fn local_channel(socket: PathBuf) -> Result<Channel, Error> {
    channel_with(Endpoint::from_static("http://localhost"), local_connector(socket)).await
}

/// Creates a channel over an established connection. Unlike other channels, it fails instead of reconnecting.
///
/// # Errors
/// The peer has closed the connection, or does not speak HTTP/2.
pub async fn channel_over(
    endpoint: Endpoint,
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Channel, Error> {
    let mut connection = Some(TokioIo::new(connection));
    let connector = tower::service_fn(move |_| {
        std::future::ready(connection.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
    });
    channel_with(endpoint, connector).await
}
