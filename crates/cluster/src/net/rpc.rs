//! RPCs between the stores' peer listeners, separate from the links that carry Raft.

use std::time::Duration;

use pontoon_tls::ClientTls;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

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
    Some(pontoon_tls::lazy_channel(&endpoint, tls))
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
