//! The client listener of a simulated store: the server's HTTP/2, pools and fair queue, over pipes in memory. It can forward calls
//! through the simulated network.

use futures_util::StreamExt as _;
use pontoon_cluster::runtime::Runtime;
use pontoon_gateway::ClientServer;
use pontoon_tls::channel_over;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};

pub(crate) const PIPE_BYTES: usize = 256 << 10;

/// The settings of every store's gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) requests_max: usize,
    pub(crate) has_fair_queue: bool,
    /// Whether the stores serve each other's calls, and act on their health.
    pub(crate) forwards: bool,
}

#[derive(Clone)]
pub(crate) struct Gateway {
    listener: UnboundedSender<DuplexStream>,
    server: ClientServer,
}

impl Gateway {
    pub(crate) fn start(runtime: &Runtime, server: ClientServer, settings: Settings) -> Self {
        let (listener, accepted) = unbounded_channel();
        let accepted = UnboundedReceiverStream::new(accepted).boxed();
        let clients = server.clone().serve_in_memory(accepted, runtime.stop.clone());
        if settings.forwards {
            runtime.spawn(runtime.tasks.lasting(clients));
        } else {
            runtime.background(clients);
        }
        Self { listener, server }
    }

    /// Sends the clients away, as the server does before it stops.
    pub(crate) async fn drain(&self) {
        self.server.drain().await;
    }

    /// Returns the client's end of a new connection.
    pub(crate) fn open(&self) -> Option<DuplexStream> {
        let (client, server) = duplex(PIPE_BYTES);
        self.listener.send(server).ok().map(|()| client)
    }

    pub(crate) async fn connect(&self) -> Option<Channel> {
        let client = self.open()?;
        channel_over(Endpoint::from_static("http://localhost"), client).await.ok()
    }
}
