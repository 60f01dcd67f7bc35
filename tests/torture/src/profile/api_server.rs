//! The etcd clients of an idle control plane: kube-apiserver 1.34 with a controller manager and a scheduler.
//!
//! `calibration` checks the numbers in this file against the real programs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use pontoon_proto::authpb::{Permission, UserAddOptions, permission::Type};
use pontoon_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::response_op::Response as OpResponse;
use pontoon_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    CompactionRequest, Compare, LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, interval_at, sleep, timeout};
use tonic::Status;

use super::client::{COMPACT, Client, RANGE, STATUS, TXN, random};
use super::informer::Informer;
use super::stats::Stats;
use super::transport::Resolver;

/// The resources with a watch cache, and the further clients of allocators, health checks and the compactor.
const RESOURCES: usize = 56;
const OTHER_CLIENTS: usize = 7;
/// The objects that the API server and its controllers create, mostly for RBAC.
const OBJECTS: usize = 192;
const OBJECT_BYTES: usize = 700;
const LEASE_BYTES: usize = 500;
/// The controller manager and the scheduler each renew a lease for their leader election.
const LEADERS: usize = 2;
const LEADER_RENEWAL: Duration = Duration::from_secs(2);
/// The period of a node's lease, of the API server's own, and of its entry in the `kubernetes` service.
const NODE_RENEWAL: Duration = Duration::from_secs(10);
/// The API server polls the size of the database after this time, plus up to half of it.
const MONITOR_EVERY: Duration = Duration::from_secs(30);
const COMPACT_EVERY: Duration = Duration::from_secs(300);
/// A call without a response for this long has failed.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of one modelled control plane.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Profile {
    pub(crate) endpoints: usize,
    /// Custom resources. Each has a client and a watch.
    pub(crate) crds: usize,
    pub(crate) nodes: usize,
    /// Whether the API server leaves compaction to the stores, as Kamaji's do: their role does not cover the compactor's key.
    pub(crate) skips_compaction: bool,
}

impl Profile {
    pub(crate) fn watches(self) -> usize {
        RESOURCES + self.crds
    }

    pub(crate) fn connections(self) -> usize {
        (self.watches() + OTHER_CLIENTS) * self.endpoints
    }
}

/// A running API server. Dropping it closes its connections.
#[derive(Debug)]
pub(crate) struct ApiServer {
    clients: Vec<Client>,
    _tasks: JoinSet<()>,
}

/// The prefix of resource number `n`. The leases are resource 0.
fn resource(n: usize) -> String {
    format!("/registry/model-{n}")
}

impl ApiServer {
    /// Starts the clients. They retry for ever.
    pub(crate) fn start(profile: Profile, resolver: &Resolver, stats: &Arc<Stats>) -> Self {
        let new_client = |_| Client::new(profile.endpoints, resolver, stats);
        let clients: Vec<_> = (0..profile.watches() + OTHER_CLIENTS).map(new_client).collect();
        let caller = |n: usize| Caller { client: clients[n].clone(), stats: Arc::clone(stats) };
        let (mut tasks, others) = (JoinSet::new(), profile.watches());
        for (n, client) in clients.iter().enumerate().take(profile.watches()) {
            tasks.spawn(Informer::new(client.clone(), resource(n), Arc::clone(stats)).run());
        }
        tasks.spawn(caller(1).create_objects());
        for lease in 0..=LEADERS + profile.nodes {
            let period = if lease < LEADERS { LEADER_RENEWAL } else { NODE_RENEWAL };
            tasks.spawn(caller(0).renew(format!("{}/{lease}", resource(0)), period));
        }
        tasks.spawn(caller(others).reconcile_endpoints([2, 3].map(caller)));
        tasks.spawn(monitor(profile.endpoints, Arc::clone(resolver), Arc::clone(stats)));
        if !profile.skips_compaction {
            tasks.spawn(caller(others + 1).compact());
        }
        Self { clients, _tasks: tasks }
    }

    /// Starts a single client that only renews a lease of its own, once a second.
    pub(crate) fn bystander(endpoints: usize, resolver: &Resolver, stats: &Arc<Stats>) -> Self {
        let (client, mut tasks) = (Client::new(endpoints, resolver, stats), JoinSet::new());
        let caller = Caller { client: client.clone(), stats: Arc::clone(stats) };
        tasks.spawn(caller.renew("/registry/model-bystander".to_owned(), Duration::from_secs(1)));
        Self { clients: vec![client], _tasks: tasks }
    }

    /// Waits until each client is connected to every endpoint.
    pub(crate) async fn until_connected(&self) {
        for client in &self.clients {
            client.until_connected().await;
        }
    }
}

/// Polls the status of each endpoint, each time on a new connection.
async fn monitor(endpoints: usize, resolver: Resolver, stats: Arc<Stats>) {
    sleep(MONITOR_EVERY.mul_f64(1.25 * random())).await;
    loop {
        for endpoint in (0..endpoints).filter(|_| !stats.is_paused.load(Ordering::Relaxed)) {
            let all = Arc::clone(&resolver);
            let client = Client::new(1, &(Arc::new(move |_| all(endpoint)) as Resolver), &Arc::default());
            // The API server only logs a failure, which is the rule while a store is down.
            drop(timeout(TIMEOUT, client.call::<()>(STATUS, &())).await);
        }
        sleep(MONITOR_EVERY.mul_f64(1.0 + 0.5 * random())).await;
    }
}

fn put(key: &str, bytes: usize, lease: i64) -> RequestOp {
    let put = PutRequest {
        key: key.to_owned().into(),
        value: vec![b'x'; bytes].into(),
        lease,
        ..PutRequest::default()
    };
    RequestOp { request: Some(Op::RequestPut(put)) }
}

fn get(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), limit: 1, ..RangeRequest::default() }
}

/// Returns Kubernetes' update: a put if the key has not changed since `revision`, and otherwise a get.
fn update(key: &str, revision: i64, lease: i64) -> TxnRequest {
    let unchanged = Compare {
        key: key.to_owned().into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    TxnRequest {
        compare: vec![unchanged],
        success: vec![put(key, LEASE_BYTES, lease)],
        failure: vec![RequestOp { request: Some(Op::RequestRange(get(key))) }],
    }
}

fn mod_revision(found: &RangeResponse) -> i64 {
    found.kvs.first().map_or(0, |kv| kv.mod_revision)
}

/// A timer at a random phase, so that control planes do not act in step.
fn timer(period: Duration) -> Interval {
    interval_at(Instant::now() + period.mul_f64(random()), period)
}

/// A client that records its failed calls.
struct Caller {
    client: Client,
    stats: Arc<Stats>,
}

impl Caller {
    async fn call<R: Message + Default>(&self, path: &'static str, request: &impl Message) -> Option<R> {
        let result = timeout(TIMEOUT, self.client.call(path, request)).await;
        let result = result
            .unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no response within {TIMEOUT:?}"))));
        result.inspect_err(|status| self.stats.fail(path, status)).ok()
    }

    /// Waits for the next tick of `timer` outside a pause, and returns the time at which it was due.
    async fn tick(&self, timer: &mut Interval) -> Instant {
        loop {
            let due = timer.tick().await;
            if !self.stats.is_paused.load(Ordering::Relaxed) {
                return due;
            }
        }
    }

    async fn create_objects(self) {
        for half in [0..OBJECTS / 2, OBJECTS / 2..OBJECTS] {
            let success = half.map(|n| put(&format!("{}/{n}", resource(1)), OBJECT_BYTES, 0)).collect();
            let txn = TxnRequest { success, ..TxnRequest::default() };
            while self.call::<()>(TXN, &txn).await.is_none() {
                sleep(LEADER_RENEWAL).await;
            }
        }
    }

    /// Renews one lease object for ever. Latency counts from the time at which a renewal was due.
    async fn renew(self, key: String, period: Duration) {
        let (mut timer, mut revision) = (timer(period), 0);
        loop {
            let due = self.tick(&mut timer).await;
            let Some(response) = self.call::<TxnResponse>(TXN, &update(&key, revision, 0)).await else {
                continue;
            };
            // The comparison fails only if the response to an earlier update was lost, or the update itself.
            if let Some(OpResponse::ResponseRange(current)) =
                response.responses.first().and_then(|op| op.response.as_ref())
            {
                if mod_revision(current) < revision {
                    self.stats.lost_writes.increment();
                }
                revision = mod_revision(current);
                continue;
            }
            revision = response.header.map_or(0, |header| header.revision);
            self.stats.figures().latencies.push(due.elapsed());
        }
    }

    /// Keeps the API server's address in the `kubernetes` service, under an etcd lease.
    async fn reconcile_endpoints(self, readers: [Self; 2]) {
        let (mut timer, key) = (timer(NODE_RENEWAL), "/registry/model-masterleases/address");
        let grant = LeaseGrantRequest { ttl: 15, id: 0 };
        loop {
            self.tick(&mut timer).await;
            let Some(found) = self.call(RANGE, &get(key)).await else { continue };
            let Some(lease) = self.call::<LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &grant).await
            else {
                continue;
            };
            self.call::<()>(TXN, &update(key, mod_revision(&found), lease.id)).await;
            for reader in [&readers[0], &self, &readers[1]] {
                reader.call::<()>(RANGE, &get(key)).await;
            }
        }
    }

    /// Compacts up to the revision of the previous round.
    async fn compact(self) {
        let (mut timer, mut previous, key) = (timer(COMPACT_EVERY), None, "/registry/model-compactor");
        loop {
            self.tick(&mut timer).await;
            let claim = TxnRequest { success: vec![put(key, 8, 0)], ..TxnRequest::default() };
            let Some(claimed) = self.call::<TxnResponse>(TXN, &claim).await else { continue };
            if let Some(revision) =
                std::mem::replace(&mut previous, claimed.header.map(|header| header.revision))
            {
                self.call::<()>(COMPACT, &CompactionRequest { revision, physical: false }).await;
            }
        }
    }
}

/// Enables etcd's authentication as Kamaji does: `user`, the common name of the certificate, may use one prefix.
pub(crate) async fn enable_authentication(client: &Client, user: &str) -> anyhow::Result<()> {
    let enable = async {
        for name in ["root", user].map(str::to_owned) {
            let options = Some(UserAddOptions { no_password: true });
            let add = AuthUserAddRequest { name: name.clone(), options, ..AuthUserAddRequest::default() };
            client.call::<()>("/etcdserverpb.Auth/UserAdd", &add).await?;
            client
                .call::<()>("/etcdserverpb.Auth/RoleAdd", &AuthRoleAddRequest { name: name.clone() })
                .await?;
            let grant = AuthUserGrantRoleRequest { user: name.clone(), role: name };
            client.call::<()>("/etcdserverpb.Auth/UserGrantRole", &grant).await?;
        }
        let keys = Permission {
            perm_type: Type::Readwrite.into(),
            key: "/registry/".into(),
            range_end: "/registry0".into(),
        };
        let grant = AuthRoleGrantPermissionRequest { name: user.to_owned(), perm: Some(keys) };
        client.call::<()>("/etcdserverpb.Auth/RoleGrantPermission", &grant).await?;
        client.call::<()>("/etcdserverpb.Auth/AuthEnable", &()).await
    };
    timeout(6 * TIMEOUT, enable).await?.with_context(|| format!("enabling authentication for {user}"))
}
