//! RPCs between the stores' peer listeners, separate from the links that carry Raft.

use std::time::Duration;

use hyper_util::rt::TokioIo;
use pontoon_platform::net::TcpStream;
use pontoon_platform::thread::is_simulated;
use pontoon_tls::ClientTls;
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Error, Uri};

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
    Some(if is_simulated() {
        simulated_channel(&endpoint)
    } else {
        pontoon_tls::lazy_channel(&endpoint, tls)
    })
}

/// Connects to a store's peer listener.
pub(crate) async fn connect(endpoint: Endpoint, tls: Option<ClientTls>) -> Result<Channel, Error> {
    if is_simulated() { Ok(simulated_channel(&endpoint)) } else { pontoon_tls::channel(endpoint, tls).await }
}

/// Returns a channel over the simulated network, which has no TLS.
fn simulated_channel(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(|uri: Uri| async move {
        let address = uri.authority().map_or("", |authority| authority.as_str());
        TcpStream::connect(address).await.map(TokioIo::new)
    }))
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
