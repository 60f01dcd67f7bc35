//! Calls to a peer listener from a store that has not joined yet, and so has no transport.

use std::io;

use hyper_util::rt::TokioIo;
use pontoon_platform::net::connect_with;
use pontoon_tls::ClientTls;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Error, Uri};
use tower::Service;

/// Connects to a store's peer listener.
pub(crate) async fn connect(endpoint: Endpoint, tls: Option<ClientTls>) -> Result<Channel, Error> {
    pontoon_tls::channel_with(endpoint, connector(tls)).await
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
