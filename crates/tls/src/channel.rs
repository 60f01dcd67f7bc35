//! gRPC channels over the connections of this crate.
//!
//! What the libraries of gRPC and HTTP/2 do for a channel is generic over its connections, and was compiled anew in each crate that
//! opened one. Here it is compiled once, for connections of any kind.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint, Error};
use tower::util::BoxService;
use tower::{Service, ServiceExt as _};

use crate::connect::{ClientTls, connector, local_connector};

trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin> Connection for C {}

type Connector = BoxService<Uri, TokioIo<Box<dyn Connection>>, io::Error>;

fn boxed<C, S>(connector: S) -> Connector
where
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    S: Service<Uri, Response = TokioIo<C>, Error = io::Error, Future: Send> + Send + 'static,
{
    let any = |connection: TokioIo<C>| TokioIo::new(Box::new(connection.into_inner()) as Box<dyn Connection>);
    BoxService::new(connector.map_response(any))
}

/// Boxed: the body of an `async fn` is compiled where it is awaited.
#[inline(never)]
fn open(
    endpoint: Endpoint,
    connector: Connector,
) -> Pin<Box<dyn Future<Output = Result<Channel, Error>> + Send>> {
    Box::pin(async move { endpoint.connect_with_connector(connector).await })
}

/// Connects to an endpoint whose scheme is `http`, whether there is TLS or not.
///
/// # Errors
/// Nobody answers there, or not as TLS wants it.
pub async fn channel(endpoint: Endpoint, tls: Option<ClientTls>) -> Result<Channel, Error> {
    open(endpoint, boxed(connector(tls))).await
}

/// As [`channel`], but it connects when it is used.
#[must_use]
#[inline(never)]
pub fn lazy_channel(endpoint: &Endpoint, tls: Option<ClientTls>) -> Channel {
    endpoint.connect_with_connector_lazy(boxed(connector(tls)))
}

/// Connects to a Unix socket.
///
/// # Errors
/// Nobody answers there.
pub async fn local_channel(socket: PathBuf) -> Result<Channel, Error> {
    open(Endpoint::from_static("http://localhost"), boxed(local_connector(socket))).await
}

/// A channel over one connection that stands. Where others connect again by themselves, this one fails.
///
/// # Errors
/// The other end has hung up, or speaks no HTTP/2.
pub async fn channel_over(
    endpoint: Endpoint,
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Channel, Error> {
    let mut connection = Some(TokioIo::new(connection));
    let connector = tower::service_fn(move |_| {
        std::future::ready(connection.take().ok_or_else(|| io::ErrorKind::NotConnected.into()))
    });
    open(endpoint, boxed(connector)).await
}
