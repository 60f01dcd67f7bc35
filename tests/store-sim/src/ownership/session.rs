//! The connections through which commands call a cluster's admin API.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use http_body_util::{BodyStream, StreamBody};
use pontoon_archive::Session;
use pontoon_archive::session::{Channel, Connector};
use pontoon_node::StoreId;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::service::Routes;
use tower::ServiceExt as _;

use crate::cluster::Cluster;
use crate::process::Process;
use crate::site::{Site, client_address};

/// A few requests are delayed for longer than a session's timeout, so that they arrive after their retries.
const LATE_PERMILLE: u64 = 10;
pub(super) const LATE_MS_MAX: u64 = 8_000;

/// Returns a session with a random store of `cluster` as its first endpoint.
pub(super) fn session(cluster: &Arc<Cluster>) -> Session {
    let mut stores: Vec<_> = cluster.site.founders().map(StoreId).collect();
    let first = cluster.site.world.pick(0..stores.len()).unwrap_or_default();
    stores.rotate_left(first);
    Session::with_connector(Endpoints { cluster: Arc::clone(cluster), stores }).on_loss(|_| Ok(()))
}

struct Endpoints {
    cluster: Arc<Cluster>,
    stores: Vec<StoreId>,
}

/// Returns a channel to one process. A request is executed even if its caller is gone, and a response is lost if the process is.
fn channel(site: Arc<Site>, process: Arc<Process>, routes: Routes) -> Channel {
    let closed = || Status::unavailable("the connection is closed");
    Channel::new(tower::service_fn(move |request: Request<Body>| {
        let (world, process, routes) = (&site.world, Arc::clone(&process), routes.clone());
        let delay = world.millis(1, if world.chance(LATE_PERMILLE) { LATE_MS_MAX } else { 10 });
        let call = tokio::spawn(async move {
            sleep(delay).await;
            let Ok(response) = tokio::select! {
                biased;
                () = process.stopping() => return Err(closed()),
                response = routes.oneshot(request) => response,
            };
            if !process.life.is_alive() {
                return Err(closed());
            }
            let life = process.life.clone();
            let deliver = move |frame: Result<_, Status>| if life.is_alive() { frame } else { Err(closed()) };
            Ok(response.map(|body| StreamBody::new(BodyStream::new(body).map(deliver))))
        });
        call.map(move |ended| ended.unwrap_or_else(|_| Err(closed())))
    }))
}

impl Connector for Endpoints {
    fn endpoints(&self) -> usize {
        self.stores.len()
    }

    fn address(&self, endpoint: usize) -> String {
        client_address(self.stores[endpoint])
    }

    fn connect(&self, endpoint: usize) -> BoxFuture<'_, Result<Channel, String>> {
        let serving =
            self.cluster.process(self.stores[endpoint]).and_then(|it| Some((it.services()?.admin, it)));
        let channel =
            serving.map(|(routes, process)| channel(Arc::clone(&self.cluster.site), process, routes));
        std::future::ready(channel.ok_or_else(|| format!("{} is down", self.address(endpoint)))).boxed()
    }

    fn explain(&self, endpoint: usize, status: &Status) -> String {
        format!("{} ({:?}, from {})", status.message(), status.code(), self.address(endpoint))
    }
}
