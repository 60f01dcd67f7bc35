//! A load balancer of connections.

use std::io;
use std::sync::{Arc, Mutex};

use hyper_util::rt::TokioIo;
use pontoon_node::StoreId;
use pontoon_node_sim::machines::Machines as _;
use pontoon_node_sim::world::lock;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::Cluster;

pub(super) struct Balancer {
    cluster: Arc<Cluster>,
    /// The store that fails its health check.
    excluded: Mutex<Option<StoreId>>,
}

impl Balancer {
    pub(super) fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        Arc::new(Self { cluster, excluded: Mutex::default() })
    }

    pub(super) fn exclude(&self, store: Option<StoreId>) {
        *lock(&self.excluded) = store;
    }

    /// Returns a channel to the shared endpoint. Its first connection goes to `first`, and later ones to random stores.
    pub(super) fn channel(self: &Arc<Self>, first: StoreId) -> Channel {
        let (this, mut first) = (Arc::clone(self), Some(first));
        let connector = tower::service_fn(move |_| {
            let (cluster, excluded) = (&this.cluster, *lock(&this.excluded));
            let others = cluster.stores().into_iter().filter(|store| Some(*store) != excluded);
            let store = first.take().or_else(|| cluster.world().pick(others));
            let pipe = store.and_then(|store| cluster.process(store)?.services()?.gateway?.open());
            std::future::ready(
                pipe.map(TokioIo::new).ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionRefused)),
            )
        });
        pontoon_tls::lazy_channel_with(&Endpoint::from_static("http://balancer.invalid:2379"), connector)
    }
}
