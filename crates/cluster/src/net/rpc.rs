//! RPCs between the stores' peer listeners, separate from the links that carry Raft.

use std::io;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pontoon_platform::net::connect_with;
use pontoon_tls::ClientTls;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Error, Uri};
use tower::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Returns a gRPC channel to another store's peer listener, which connects on first use; `None` if `address`
/// is invalid.
pub(crate) fn channel(address: &str, tls: Option<ClientTls>) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    Some(endpoint.connect_with_connector_lazy(connector(tls)))
}

/// Connects to a store's peer listener.
pub(crate) async fn connect(endpoint: Endpoint, tls: Option<ClientTls>) -> Result<Channel, Error> {
    endpoint.connect_with_connector(connector(tls)).await
}

fn connector(
    tls: Option<ClientTls>,
) -> impl Service<
    Uri,
    Response = TokioIo<impl AsyncRead + AsyncWrite + Send + Unpin>,
    Error = io::Error,
    Future: Send,
> + Send {
    tower::service_fn(move |uri: Uri| {
        let tls = tls.clone();
        async move {
            let address = format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(80));
            connect_with(&address, pontoon_tls::dial(&address, tls.as_ref())).await.map(TokioIo::new)
        }
    })
}

/// Refuses a call that is meant for another cluster.
pub(crate) fn check_cluster(own: u64, meant: u64) -> Result<(), Status> {
    if meant == own {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "this is cluster {own:016x}, but the request is for cluster {meant:016x}"
    )))
}
