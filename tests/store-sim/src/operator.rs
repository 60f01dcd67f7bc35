//! Creates, moves and deletes keyspaces, and adds and removes stores. It proposes the registry changes that the admin
//! API would.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pontoon_cluster::{change_registry, observed};
use pontoon_node::{GroupId, StoreId};
use pontoon_node_sim::Fault;
use pontoon_node_sim::machines::Machines as _;
use pontoon_node_sim::world::lock;
use pontoon_registry::meta_command::{Change, CreateGroup, DeleteGroup, RemoveStore};
use pontoon_registry::{DEFAULT_GROUP, DEFAULT_NAME, GroupKind, MetaReply, StoreState, may_go};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::clients::Clients;
use crate::cluster::Cluster;
use crate::placement::Expected;
use crate::profile::SPARE_STORES;
use crate::tenant::Tenant;

/// The number of replicas of a new keyspace, and the least number of stores.
pub(crate) const REPLICAS: usize = 3;
const KEYSPACES_MAX: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(300);

pub(crate) struct Operator {
    cluster: Arc<Cluster>,
    /// Ends the operator's work and the clients' workloads.
    stop: CancellationToken,
    /// The clients of each keyspace that exists.
    pub(crate) clients: Vec<Clients>,
    created: usize,
    next_store: StoreId,
    /// The stores whose removal was acknowledged.
    removed: BTreeSet<StoreId>,
}

impl Operator {
    pub(crate) fn new(cluster: Arc<Cluster>, stop: CancellationToken) -> Self {
        let default = Tenant::new(Arc::clone(&cluster), DEFAULT_NAME.to_owned(), DEFAULT_GROUP);
        let (clients, next_store) =
            (vec![Clients::start(default, &stop)], StoreId(cluster.site.profile.founders + 1));
        Self { cluster, stop, clients, created: 0, next_store, removed: BTreeSet::new() }
    }

    /// Makes random changes until `stop` is cancelled, and waits for the clients' workloads to end.
    pub(crate) async fn run(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let (world, profile) = (cluster.world(), &cluster.site.profile);
        self.create_initial_keyspaces().await;
        let changes_stores = profile.runtime.faults.contains(&Fault::MembershipChange);
        while timeout(world.millis(0, 4_000), self.stop.cancelled()).await.is_err() {
            match world.random(|rng| rng.below(10)) {
                0 | 1 if self.clients.len() < KEYSPACES_MAX => self.create_keyspace().await,
                2 => self.delete_keyspace().await,
                3 | 4 if changes_stores => {
                    if self.next_store.0 <= profile.founders + SPARE_STORES {
                        self.add_store(None);
                    }
                }
                5 | 6 if changes_stores => self.remove_any_store().await,
                _ => self.move_replica().await,
            }
        }
        self.finish().await;
    }

    /// Waits for the clients' workloads to end.
    pub(crate) async fn finish(&mut self) {
        for clients in &mut self.clients {
            clients.finish().await;
        }
    }

    pub(crate) async fn create_initial_keyspaces(&mut self) {
        for _ in 0..self.cluster.site.profile.keyspaces {
            self.create_keyspace().await;
        }
    }

    pub(crate) fn tenants(&self) -> Vec<Arc<Tenant>> {
        self.clients.iter().map(|clients| Arc::clone(&clients.tenant)).collect()
    }

    /// Returns what the acknowledged changes imply for the registry.
    pub(crate) fn expected(&self) -> Expected {
        Expected {
            keyspaces: self.clients.iter().map(|it| it.tenant.group).collect(),
            removed: self.removed.clone(),
        }
    }

    /// Proposes a change at random stores until one responds.
    pub(crate) async fn change(&self, change: Change) -> MetaReply {
        loop {
            if let Some((process, services)) = self.cluster.world().pick(self.cluster.serving())
                && let Ok(reply) = change_registry(&services.store.node, change.clone()).await
                && process.life.is_alive()
            {
                return reply;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn create_keyspace(&mut self) {
        self.created += 1;
        let (name, kind) = (format!("tenant-{}", self.created), GroupKind::Kv as i32);
        let create = CreateGroup { name: name.clone(), kind, replicas: 0, wished: REPLICAS as u32 };
        let reply = self.change(Change::CreateGroup(create)).await;
        // The name exists if an earlier attempt has succeeded.
        if !reply.is_done() && !reply.exists {
            return self.cluster.world().event("change refused", format_args!("{}", reply.error));
        }
        self.cluster.world().event("keyspace created", format_args!("{name}, group {}", reply.group));
        let tenant = Tenant::new(Arc::clone(&self.cluster), name, GroupId(reply.group));
        self.clients.push(Clients::start(tenant, &self.stop));
    }

    async fn delete_keyspace(&mut self) {
        let Some(at) = self.cluster.world().pick(1..self.clients.len()) else { return };
        let Tenant { name, group, .. } = &*self.clients[at].tenant;
        // The clients keep running meanwhile. A refusal means that an earlier attempt has succeeded.
        self.change(Change::DeleteGroup(DeleteGroup { name: name.clone(), group: group.0 })).await;
        self.cluster.world().event("keyspace deleted", format_args!("{name}"));
        self.clients.remove(at);
    }

    async fn move_replica(&self) {
        let world = self.cluster.world();
        let Some((_, services)) = world.pick(self.cluster.serving()) else { return };
        let registry = services.registry();
        let Some(record) = world.pick(registry.groups.values()) else { return };
        let targets = registry.stores.values().filter(|it| it.state() == StoreState::Member);
        let to = world.pick(targets.filter(|store| record.on(store.store).is_none()));
        let Some((from, to)) = world.pick(record.voters()).zip(to) else { return };
        let (step, _) = record.request_move(from.store, to.store);
        if self.change(Change::MoveReplica(step)).await.is_done() {
            world.event(
                "move started",
                format_args!("{} from store {} to {}", record.name, from.store, to.store),
            );
        }
    }

    /// Starts a new store, in `zone` if that is given.
    pub(crate) fn add_store(&mut self, zone: Option<&'static str>) -> StoreId {
        let (site, store) = (&self.cluster.site, self.next_store);
        self.next_store.0 += 1;
        lock(&site.zones).extend(zone.map(|zone| (store, zone)));
        lock(&site.stores).insert(store);
        self.cluster.start(store);
        store
    }

    async fn remove_any_store(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let world = cluster.world();
        let Some((_, services)) = world.pick(cluster.serving()) else { return };
        let (registry, leaving) = (services.registry(), lock(&cluster.site.leaving).clone());
        let members = registry.stores.values().filter(|it| it.state() == StoreState::Member);
        let members: Vec<_> = members.map(|it| it.id()).filter(|store| !leaving.contains(store)).collect();
        if members.len() > REPLICAS
            && let Some(store) = world.pick(members)
            && may_go(&registry, &observed(&services.store.node), store.0, true).is_ok()
        {
            self.remove_store(store, world.chance(300)).await;
        }
    }

    pub(crate) async fn remove_store(&mut self, store: StoreId, kick: bool) {
        lock(&self.cluster.site.leaving).insert(store);
        let reply = self.change(Change::RemoveStore(RemoveStore { store: store.0, kick })).await;
        if reply.is_done() {
            self.cluster.world().event("removal started", format_args!("store {store}, kick = {kick}"));
            self.removed.insert(store);
        } else {
            self.cluster.world().event("change refused", format_args!("{}", reply.error));
        }
    }
}
