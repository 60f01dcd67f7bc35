//! The client listener of a simulated store: the server's HTTP/2, pools and fair queue, over pipes in memory.

use std::sync::Arc;

use futures_util::StreamExt as _;
use pontoon_cluster::NodeConsensus;
use pontoon_cluster::runtime::Runtime;
use pontoon_gateway::{ClientServer, ClientServices, FairQueue, RequestTimes, Stages, StartupStage, Tls};
use pontoon_kv::EtcdServices;
use pontoon_tls::{ConnectionLimit, channel_over};
use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};

const PIPE_BYTES: usize = 256 << 10;
const POOL_BYTES: usize = 64 << 20;

/// The settings of every store's gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) requests_max: usize,
    pub(crate) has_fair_queue: bool,
}

#[derive(Clone)]
pub(crate) struct Gateway(UnboundedSender<DuplexStream>);

impl Gateway {
    pub(crate) fn start(runtime: &Runtime, etcd: &EtcdServices<NodeConsensus>, settings: Settings) -> Self {
        // Clients get the store's services only once its replicas are open.
        let (progress, stages) = Stages::at_start();
        progress.send_replace(StartupStage::Serving);
        let services = ClientServices {
            node: runtime.node.clone(),
            registry: runtime.registry.clone(),
            directory: Arc::clone(&runtime.directory),
            stages,
            etcd: etcd.clone(),
            services: Routes::default(),
            pages: Default::default(),
            places: ConnectionLimit::new(usize::MAX),
        };
        let server = ClientServer::new(services, &Tls::default())
            .timed_by(RequestTimes::with_fair_queue(FairQueue::new(settings.has_fair_queue)))
            .admitting(settings.requests_max, POOL_BYTES);
        let (listener, accepted) = unbounded_channel();
        runtime.background(
            server.serve_in_memory(UnboundedReceiverStream::new(accepted).boxed(), runtime.stop.clone()),
        );
        Self(listener)
    }

    pub(crate) async fn connect(&self) -> Option<Channel> {
        let (client, server) = duplex(PIPE_BYTES);
        self.0.send(server).ok()?;
        channel_over(Endpoint::from_static("http://localhost"), client).await.ok()
    }
}
