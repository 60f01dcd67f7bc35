//! The peer listener.

use std::io;

use futures_util::Stream;
use pontoon_cluster::dormant::Positions;
use pontoon_cluster::fatal_errors::Tasks;
use pontoon_cluster::{MembershipService, ReplicasService};
use pontoon_gateway::serve_peers;
use pontoon_node::Node;
use pontoon_proto::peer::v1::dormant_server::DormantServer;
use pontoon_proto::peer::v1::membership_server::MembershipServer;
use pontoon_proto::peer::v1::replicas_server::ReplicasServer;
use pontoon_tls::ClientStream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The message size limit of the peer listener's services that unknown peers can call.
const JOIN_BYTES_MAX: usize = 16 << 10;

/// The peer server. It outlives the other tasks and runs as long as the node, because leadership transfers at shutdown need it.
pub(super) struct PeerServer {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl PeerServer {
    pub(super) fn start(
        node: &Node,
        membership: MembershipService,
        replicas: ReplicasService,
        positions: Positions,
        peers: impl Stream<Item = io::Result<ClientStream>> + Send + 'static,
        tasks: &Tasks,
    ) -> Self {
        let stop = CancellationToken::new();
        let services = node
            .transport()
            .peer_routes()
            .add_service(MembershipServer::new(membership).max_decoding_message_size(JOIN_BYTES_MAX))
            .add_service(ReplicasServer::new(replicas).max_decoding_message_size(JOIN_BYTES_MAX))
            .add_service(DormantServer::new(positions).max_decoding_message_size(JOIN_BYTES_MAX));
        let task = tokio::spawn(tasks.lasting(serve_peers(Box::pin(peers), services, stop.clone())));
        Self { stop, task }
    }

    pub(super) fn end(&self) {
        self.stop.cancel();
        self.task.abort();
    }
}
