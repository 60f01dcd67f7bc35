//! A keyspace under test, and its clients' connections to the stores.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pontoon_cluster::dormant;
use pontoon_kv::keyspace::{Directory as _, KEYSPACE_METADATA};
use pontoon_node::GroupId;
use pontoon_node_sim::machines::Machines as _;
use pontoon_node_sim::world::{World, lock};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use crate::cluster::Cluster;
use crate::ledger::{Checked, Ledger};
use crate::process::Process;
use crate::store::Services;

/// A client's usual deadline, which is longer than the stores' own timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

pub(crate) struct Tenant {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) name: String,
    pub(crate) group: GroupId,
    ledger: Mutex<Ledger>,
}

impl Tenant {
    pub(crate) fn new(cluster: Arc<Cluster>, name: String, group: GroupId) -> Arc<Self> {
        Arc::new(Self { cluster, name, group, ledger: Mutex::default() })
    }

    pub(crate) fn world(&self) -> &World {
        self.cluster.world()
    }

    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    /// Runs a check on the ledger, and fails the run on a violation.
    pub(crate) fn check(&self, check: impl FnOnce(&mut Ledger) -> Checked) {
        if let Err((property, detail)) = check(&mut self.ledger()) {
            self.world().violate(property, format!("keyspace {}: {detail}", self.name));
        }
    }

    /// Returns connections to the stores that serve the keyspace, or have a dormant replica of it.
    pub(crate) fn connections(&self) -> Vec<Connection<'_>> {
        let hosts = |(_, services): &(_, Services)| {
            services.store.directory.find(&self.name).is_some()
                || services.store.node.dormant_at(self.group).is_some()
        };
        let stores = self.cluster.serving().into_iter().filter(hosts);
        stores.map(|(process, services)| Connection { tenant: self, process, services }).collect()
    }

    /// Connects to a random store that serves the keyspace, and waits for one if necessary.
    pub(crate) async fn connect(&self) -> Connection<'_> {
        self.connect_where(|_| true).await
    }

    /// Connects to a store that believes that it leads the keyspace, if there is one.
    pub(crate) async fn connect_to_leader(&self) -> Connection<'_> {
        self.connect_where(|connection| connection.services.store.node.leads(self.group)).await
    }

    async fn connect_where(&self, is_preferred: impl Fn(&Connection<'_>) -> bool) -> Connection<'_> {
        loop {
            let (preferred, others): (Vec<_>, _) = self.connections().into_iter().partition(&is_preferred);
            if let Some(connection) = self.world().pick(if preferred.is_empty() { others } else { preferred })
            {
                return connection;
            }
            sleep(RECONNECT_DELAY).await;
        }
    }
}

/// A client's connection to one process.
pub(crate) struct Connection<'a> {
    pub(crate) tenant: &'a Tenant,
    pub(crate) process: Arc<Process>,
    pub(crate) services: Services,
}

impl Connection<'_> {
    /// Addresses a message to the keyspace.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(KEYSPACE_METADATA, self.tenant.name.parse().expect("an ASCII name"));
        request
    }

    /// Makes a call with network latency and a deadline. A few deadlines are short, which cancels requests in flight.
    pub(crate) async fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        let (world, store) = (self.tenant.world(), &self.services.store);
        let deadline = if world.chance(20) { world.millis(0, 30) } else { REQUEST_TIMEOUT };
        sleep(world.millis(1, 3)).await;
        let call = async {
            dormant::awake(&store.node, &store.directory, self.tenant.group).await;
            call.await
        };
        let response = timeout(deadline, self.receive(Box::pin(call))).await;
        sleep(world.millis(0, 2)).await;
        response.map_err(|_| Status::deadline_exceeded("the client's deadline"))?.map(Response::into_inner)
    }

    /// Waits for a response, which is lost if the process ends first.
    pub(crate) async fn receive<T>(
        &self,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let response = tokio::select! {
            biased;
            () = self.process.stopped() => None,
            response = response => Some(response),
        };
        let response = response.filter(|_| self.process.life.is_alive());
        response.unwrap_or_else(|| Err(Status::unavailable("the connection is closed")))
    }
}
