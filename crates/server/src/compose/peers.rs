//! The peer listener.

use std::io;

use futures_util::Stream;
use pontoon_cluster::fatal_errors::Tasks;
use pontoon_gateway::serve_peers;
use pontoon_tls::ClientStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;

/// The peer server, which ends when it is dropped. It outlives the other tasks and runs as long as the node, because
/// leadership transfers at shutdown need it.
pub(super) struct PeerServer {
    _stop: DropGuard,
    _task: AbortOnDropHandle<()>,
}

impl PeerServer {
    pub(super) fn start(
        services: Routes,
        peers: impl Stream<Item = io::Result<ClientStream>> + Send + 'static,
        tasks: &Tasks,
    ) -> Self {
        let stop = CancellationToken::new();
        let task = tokio::spawn(tasks.lasting(serve_peers(Box::pin(peers), services, stop.clone())));
        Self { _stop: stop.drop_guard(), _task: AbortOnDropHandle::new(task) }
    }
}
