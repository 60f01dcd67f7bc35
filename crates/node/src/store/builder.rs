//! Starts a [`Store`]: validates the members, opens the data directory, and starts the node and its listener.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, Permissions};
use std::future::pending;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_storage::disk::{Disk, make_directory};
use pontoon_storage::{LogStore, Options};
use pontoon_transport::TransportConfig;
use pontoon_transport::internal::calls::{CallService, Caller};
use tokio::net::TcpListener;
use tokio::sync::{OnceCell, watch};

use super::address::{host, is_loopback};
use super::blocking::blocking;
use super::bootstrap::Members;
use super::clients::Clients;
use super::compare::compare_periodically;
use super::error::StoreError;
use super::managed::Managed;
use super::members::{Peers, move_replicas};
use super::memory::MemoryState;
use super::recover::is_lost;
use super::replica::COMMAND_BYTES_MAX;
use super::replicas::Replicas;
use super::sessions::{Observer, REPLY_BYTES_DEFAULT};
use super::state_type::{StateType, StateTypes, supported_versions};
use super::stray::{self, Verdict};
use super::tasks::Tasks;
use super::versions::announce_build;
use super::wire::Roster;
use super::{Store, bootstrap};
use crate::config::NodeConfig;
use crate::elections::placement::place_leaders;
use crate::error::OpenGroupError;
use crate::meta::{META_GROUP, Registry, RegistryMachine, StoreRecord, check_group_name};
use crate::node::Node;
use crate::node::oldest_version::finalize_oldest_version;
use crate::peers::outages::report_outages;
use crate::state_machine::{MachineError, StateMachine};

/// The number of requests that another store can forward to this one at a time.
const CALLS_PER_CONNECTION_MAX: u32 = 1024;

/// Interval between checks of the TLS files for renewed certificates.
#[cfg(feature = "tls")]
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The settings of a managed store.
struct Management {
    /// Empty if the store is not managed.
    state_types: StateTypes,
    timeout: Duration,
    compare_interval: Duration,
    reply_bytes_max: usize,
    observer: Option<Observer>,
}

impl fmt::Debug for Management {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Management").field("state_types", &self.state_types).finish_non_exhaustive()
    }
}

impl Management {
    /// Returns the rule that a setting violates.
    fn violation(&self) -> Option<&'static str> {
        let can_match = |prefix: &String| {
            check_group_name(prefix).or_else(|_| check_group_name(&format!("{prefix}a"))).is_ok()
        };
        if !self.state_types.keys().all(can_match) {
            return Some(
                "a prefix of `manage_groups` must be the start of a group's name: lower-case letters, digits and hyphens",
            );
        }
        if self.reply_bytes_max > COMMAND_BYTES_MAX {
            return Some("`remembered_reply_bytes` must be at most 4 MiB");
        }
        (self.timeout.is_zero() || self.compare_interval.is_zero())
            .then_some("`management_timeout` and `compare_interval` must be above zero")
    }
}

const MANAGEMENT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(600);
const COMPARE_INTERVAL_DEFAULT: Duration = Duration::from_secs(600);

/// Configures and starts a [`Store`]. Created by [`Store::builder`].
///
/// With the defaults, a store:
/// - creates a missing data directory for its own user alone;
/// - refuses a data directory that belongs to another store or cluster;
/// - is fenced by its peers if its directory was wiped, restored from an older copy, or cloned;
/// - rejects peers that were first started with another member list;
/// - refuses to send or accept plaintext on anything but loopback addresses.
#[derive(Debug)]
#[must_use = "call `start` to start the store"]
pub struct StoreBuilder {
    id: StoreId,
    dir: PathBuf,
    members: Vec<(StoreId, String)>,
    cluster_id: Option<u64>,
    founding_delay: Duration,
    listener: Option<TcpListener>,
    node: NodeConfig,
    log: Options,
    log_disk: Option<Arc<dyn Disk>>,
    allow_plaintext: bool,
    management: Management,
    joins: bool,
    /// This store's certificate, and the CA file.
    #[cfg(feature = "tls")]
    tls: Option<(pontoon_tls::Certificate, PathBuf)>,
}

impl StoreBuilder {
    pub(super) fn new(id: StoreId, dir: PathBuf, members: Vec<(StoreId, String)>) -> Self {
        Self {
            id,
            dir,
            members,
            cluster_id: None,
            founding_delay: Node::FOUNDING_DELAY,
            listener: None,
            node: NodeConfig::new(id),
            log: Options::default(),
            log_disk: None,
            allow_plaintext: false,
            management: Management {
                state_types: BTreeMap::new(),
                timeout: MANAGEMENT_TIMEOUT_DEFAULT,
                compare_interval: COMPARE_INTERVAL_DEFAULT,
                reply_bytes_max: REPLY_BYTES_DEFAULT,
                observer: None,
            },
            joins: false,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }

    /// Lets the stores manage their cluster, whose groups hold an `S` each. They then keep a replicated registry of
    /// stores and groups, open, move and delete replicas by themselves, and remember their peers. Use
    /// [`Store::create_group`] and [`Store::add_store`].
    ///
    /// All stores of a cluster must be managed from their first start.
    pub fn manage<S: MemoryState>(self) -> Self {
        self.manage_groups("", StateType::in_memory::<S>())
    }

    /// Like [`manage`](Self::manage), for a state machine with its own storage. `open` is that of
    /// [`StateType::on_disk`], without the group's name.
    pub fn manage_with<M, Q>(
        self,
        open: impl Fn(GroupId, &Path) -> Result<(M, Q), MachineError> + Send + Sync + 'static,
    ) -> Self
    where
        M: StateMachine,
        Q: Fn(&[u8]) -> Result<Vec<u8>, MachineError> + Send + Sync + 'static,
    {
        self.manage_groups("", StateType::on_disk(move |group, _, dir| open(group, dir)))
    }

    /// Like [`manage`](Self::manage), for the groups whose names begin with `prefix`. Call it once for each type of
    /// state; the longest matching prefix wins, and `manage` sets the type of the empty prefix. Every store needs the same
    /// prefixes, and a new prefix must not match an existing group.
    pub fn manage_groups(mut self, prefix: &str, state_type: StateType) -> Self {
        self.management.state_types.insert(prefix.to_owned(), Arc::new(state_type));
        self
    }

    /// Sets the time after which a management call that makes no progress returns an error with the reason. It must
    /// cover the transfer of the largest group, and the start of a new store. Default: 10 minutes.
    pub fn management_timeout(mut self, timeout: Duration) -> Self {
        self.management.timeout = timeout;
        self
    }

    /// Sets the pause between two [comparisons](crate::GroupHandle::compare_replicas) of the groups that this store
    /// leads. A group applies no commands while it hashes its state. Default: 10 minutes.
    pub fn compare_interval(mut self, interval: Duration) -> Self {
        self.management.compare_interval = interval;
        self
    }

    /// Sets the size of the largest reply that this store's replicas keep for a retry, up to 4 MiB. The retry of a command with a
    /// larger one gets [`ClusterError::ReplyLost`](crate::ClusterError::ReplyLost). A group keeps the last reply of each of up to
    /// 65,536 clients, in memory and in its snapshots. Default: 4 KiB.
    pub fn remembered_reply_bytes(mut self, bytes: usize) -> Self {
        self.management.reply_bytes_max = bytes;
        self
    }

    /// Joins an existing managed cluster instead of founding one. The member list needs this store and at least one
    /// running store. The first [`start`](Self::start) waits until [`Store::add_store`] has been called for this store.
    /// Has no effect once the store is a member.
    ///
    /// If the data directory was first started without `join` by mistake, the store empties it and joins. If that directory may
    /// hold a command, `start` leaves it unchanged and returns [`StoreError::Join`].
    pub fn join(mut self) -> Self {
        self.joins = true;
        self
    }

    /// Keeps the log on `disk` instead of in the data directory, for example on a
    /// [`MemoryDisk`](pontoon_storage::disk::memory::MemoryDisk) in tests. The disk is not locked.
    /// [`check_disk`](pontoon_storage::conformance::check_disk) tests an implementation of your own.
    pub fn log_disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.log_disk = Some(disk);
        self
    }

    /// Sets the cluster's id. By default it is a hash of the member list at the first start, and is read from the data
    /// directory afterwards, so addresses may change between restarts.
    pub fn cluster_id(mut self, id: u64) -> Self {
        self.cluster_id = Some(id);
        self
    }

    /// Sets how long an empty data directory listens before it founds a cluster; 2 s by default. If a store of an
    /// existing cluster dials it meanwhile, it stops with [`StoreError::Fenced`]. Zero suits tests.
    pub fn founding_delay(mut self, delay: Duration) -> Self {
        self.founding_delay = delay;
        self
    }

    /// Accepts peer connections on this socket, for example one bound to `0.0.0.0`. By default the store binds its own
    /// address from the member list.
    pub fn listener(mut self, listener: TcpListener) -> Self {
        self.listener = Some(listener);
        self
    }

    /// Changes the node's timeouts, limits or snapshot thresholds. A change of [`NodeConfig::store`] is ignored.
    pub fn configure(mut self, change: impl FnOnce(&mut NodeConfig)) -> Self {
        change(&mut self.node);
        self.node.store = self.id;
        self
    }

    /// Changes the log's segment and cache sizes.
    pub fn configure_log(mut self, change: impl FnOnce(&mut Options)) -> Self {
        change(&mut self.log);
        self
    }

    /// Enables mutual TLS between stores. `certificate` must name the host of this store's peer address, and
    /// `authority` is the PEM file of the CA that signs all stores' certificates. Changed files are reloaded.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, certificate: pontoon_tls::Certificate, authority: impl Into<PathBuf>) -> Self {
        self.tls = Some((certificate, authority.into()));
        self
    }

    /// Allows peer traffic without TLS on addresses other than loopback. Any host that can connect to the listener
    /// can then impersonate a member.
    pub fn allow_plaintext(mut self) -> Self {
        self.allow_plaintext = true;
        self
    }

    /// Opens or creates the data directory, starts the node, and connects to the other members in the background.
    /// Does not wait for them, unless the store [joins](Self::join). Must be called on a tokio runtime.
    ///
    /// # Errors
    /// The configuration is invalid, the listener cannot be bound, or the data directory cannot be used.
    pub async fn start(mut self) -> Result<Store, StoreError> {
        #[cfg_attr(not(feature = "tls"), expect(unused_mut, reason = "only TLS changes the transport"))]
        let (members, mut transport) = self.validate()?;
        #[cfg(feature = "tls")]
        let mut server_tls = None;
        #[cfg(feature = "tls")]
        if let Some((certificate, authority)) = self.tls.take() {
            let client = pontoon_tls::ClientTls::load(authority, Some(certificate))?;
            let server = client.peer_listener()?;
            let reloaders = vec![server.reloader(), client.reloader()];
            server_tls = Some((server, reloaders));
            transport.tls = Some(client);
        }
        let allows_remote = transport.tls.is_some() || self.allow_plaintext;
        if !allows_remote {
            let bound = self.listener.as_ref().and_then(|listener| listener.local_addr().ok());
            let mut addresses = members.values().cloned().chain(bound.map(|bound| bound.to_string()));
            if let Some(address) = addresses.find(|address| !is_loopback(address)) {
                return Err(StoreError::Plaintext { address });
            }
        }
        let listener = match self.listener.take() {
            Some(listener) => listener,
            None => {
                let address = transport.advertise.clone();
                let bound = TcpListener::bind(&address).await;
                bound.map_err(|source| StoreError::Listen { address, source })?
            }
        };
        let dir = self.dir.clone();
        blocking(move || create_private(&dir)).await?;
        let store = self.open(members, transport, allows_remote).await?;
        // A server with a shutdown signal closes its connections when its task is aborted. Otherwise another store's idle
        // connection would keep the data directory locked.
        let router = pontoon_transport::server_builder()
            .max_concurrent_streams(CALLS_PER_CONNECTION_MAX)
            .add_service(store.node.transport().peer_service())
            .add_optional_service(store.managed.as_ref().map(Managed::service));
        #[cfg(feature = "tls")]
        if let Some((tls, reloaders)) = server_tls {
            store.tasks.push(tokio::spawn(serve(
                router.serve_with_incoming_shutdown(pontoon_tls::accept(listener, Some(tls)), pending()),
            )));
            store.tasks.push(tokio::spawn(pontoon_tls::watch(reloaders, RELOAD_INTERVAL)));
            return Ok(store);
        }
        store.tasks.push(tokio::spawn(serve(
            router.serve_with_incoming_shutdown(pontoon_transport::incoming(listener), pending()),
        )));
        Ok(store)
    }

    /// Starts a store in a simulation, which serves its peers itself, and tells its connections by the `dialer` name. The store
    /// uses no TLS.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn start_simulated(
        mut self,
        dialer: String,
        observer: Observer,
    ) -> Result<(Store, Option<CallService>), StoreError> {
        let (members, transport) = self.validate()?;
        self.management.observer = Some(observer);
        let store = self.open(members, TransportConfig { name: dialer, ..transport }, true).await?;
        let calls = store.managed.as_ref().map(Managed::service);
        Ok((store, calls))
    }

    /// Checks the settings, and returns the members and the settings of the transport.
    fn validate(&self) -> Result<(Members, TransportConfig), StoreError> {
        if let Some(problem) = self.node.violation().or_else(|| self.management.violation()) {
            return Err(StoreError::InvalidConfig { problem });
        }
        if self.joins && self.management.state_types.is_empty() {
            return Err(StoreError::Management {
                problem: "`StoreBuilder::join` needs `StoreBuilder::manage`",
            });
        }
        let members = validate(self.members.clone())?;
        let mut transport = TransportConfig::new(0, self.id, self.id.to_string());
        transport
            .advertise
            .clone_from(members.get(&self.id).ok_or(StoreError::NotAMember { store: self.id })?);
        transport.election_timer_ms = self.node.election_timer_ms;
        Ok((members, transport))
    }

    async fn open_log(&self) -> Result<LogStore, StoreError> {
        let (dir, options, disk) = (self.dir.clone(), self.log.clone(), self.log_disk.clone());
        let open = move || match disk {
            Some(disk) => LogStore::open_on(disk, options),
            None => LogStore::open(&dir.join("log"), options),
        };
        Ok(blocking(open).await?.0)
    }

    /// Opens the log, and joins the cluster unless the store is a member. Also returns whether the directory may still turn out to
    /// be stray.
    async fn open_joined(
        &self,
        members: &Members,
        transport: &TransportConfig,
    ) -> Result<(LogStore, bool), StoreError> {
        let mut log = self.open_log().await?;
        let verdict = stray::examine(&log, &Caller::new(transport), members).await;
        if let Verdict::Stray(other) = verdict {
            let (dir, has_own_disk) = (self.dir.clone(), self.log_disk.is_some());
            blocking(move || stray::discard(log, &dir, has_own_disk, other)).await?;
            log = self.open_log().await?;
        }
        let supported = supported_versions(&self.management.state_types);
        if let Err(error) = bootstrap::join(&log, transport, members, self.cluster_id, supported).await {
            blocking(move || log.close()).await;
            return Err(error);
        }
        Ok((log, matches!(verdict, Verdict::Unknown)))
    }

    /// Opens the data directory and starts the node. The caller then serves the peers.
    async fn open(
        self,
        members: Members,
        mut transport: TransportConfig,
        allows_remote: bool,
    ) -> Result<Store, StoreError> {
        let is_managed = !self.management.state_types.is_empty();
        let (log, may_be_stray) = match self.joins {
            true => self.open_joined(&members, &transport).await?,
            false => (self.open_log().await?, false),
        };
        let (caller, own) = (Caller::new(&transport), bootstrap::own_record(&transport));
        let list = members.clone();
        let (node, cluster_id, roster, has_first_members) = blocking(move || {
            let roster = bootstrap::initialize(&log, &mut transport, &list, self.cluster_id, is_managed)?;
            let cluster_id = transport.cluster;
            let node = Node::start(self.node, 0, log, transport)?;
            let has_first_members = bootstrap::are_first_members(node.log(), cluster_id, &list)?;
            Ok::<_, StoreError>((node, cluster_id, roster, has_first_members))
        })
        .await?;
        node.set_founding_delay(self.founding_delay);
        let mut store = Store {
            node,
            dir: self.dir,
            cluster_id,
            members,
            has_first_members,
            managed: None,
            introduced: OnceCell::new(),
            opening: Arc::default(),
            tasks: Tasks::default(),
        };
        // Register the peers before serving connections, because the transport rejects stores that it does
        // not know.
        match roster {
            Some(roster) => {
                if let Err(error) = store.manage(self.management, roster, own, caller, allows_remote).await {
                    store.shutdown().await;
                    return Err(error);
                }
            }
            None => {
                let peers = store.members.iter().filter(|(id, _)| !is_lost(&store.node, **id));
                peers.for_each(|(id, address)| store.node.transport().set_peer(*id, address));
            }
        }
        if let Some(managed) = store.managed.clone().filter(|_| may_be_stray) {
            store.tasks.push(tokio::spawn(stray::examine_later(managed, store.members.clone())));
        }
        Ok(store)
    }
}

impl Store {
    /// Opens the registry's files, sets the peers, and starts the tasks of a managed store.
    async fn manage(
        &mut self,
        management: Management,
        mut roster: Roster,
        own: StoreRecord,
        caller: Caller,
        allows_remote: bool,
    ) -> Result<(), StoreError> {
        let node = self.node.clone();
        node.trust_registry();
        let founder = |&store: &u64| StoreRecord { store, name: store.to_string(), ..StoreRecord::default() };
        let (first, dir) =
            (Registry::bootstrap_empty(roster.founders.iter().map(founder)), self.dir.join("registry"));
        let open = move || {
            make_directory(&dir).map_err(|error| {
                MachineError::with_source(format!("cannot create {}", dir.display()), error)
            })?;
            RegistryMachine::open(&dir, first)
        };
        let opened =
            blocking(open).await.map_err(|source| OpenGroupError::Machine { group: META_GROUP, source });
        let (machine, registry) = opened?;
        roster.stores.retain(|store| !is_lost(&node, store.id()));
        for store in &mut roster.stores {
            // The member list can supply new addresses when all stores have moved at once.
            if let Some(address) = self.members.get(&store.id()) {
                store.peer_address.clone_from(address);
            }
            node.transport().set_peer(store.id(), &store.peer_address);
        }
        let own = StoreRecord { lineage: node.identity().lineage, start: node.identity().start, ..own };
        let managed = Arc::new(Managed {
            node,
            runtime: tokio::runtime::Handle::current(),
            cluster: self.cluster_id,
            registry,
            caller,
            allows_remote,
            state_types: management.state_types,
            management_timeout: management.timeout,
            reply_bytes_max: management.reply_bytes_max,
            started: tokio::time::Instant::now(),
            has_read_registry: false.into(),
            readers: RwLock::default(),
            importing: Mutex::default(),
            clients: Clients::default(),
            unopened: watch::Sender::default(),
            observer: management.observer,
        });
        let (replicas, purges) = (Replicas::of(self, &managed), Replicas::of(self, &managed).purge());
        self.tasks.extend([
            tokio::spawn(replicas.run(roster.clone(), machine)),
            tokio::spawn(purges),
            tokio::spawn(Peers { managed: Arc::clone(&managed), roster, own }.run()),
            tokio::spawn(finalize_oldest_version(self.node.clone(), managed.registry.clone())),
            tokio::spawn(announce_build(Arc::clone(&managed))),
            tokio::spawn(move_replicas(Arc::clone(&managed))),
            tokio::spawn(place_leaders(self.node.clone(), managed.registry.clone())),
            tokio::spawn(report_outages(self.node.clone(), managed.registry.clone())),
            tokio::spawn(compare_periodically(Arc::clone(&managed), management.compare_interval)),
            tokio::spawn(self.node.clone().discover_peers(managed.registry.clone(), move |_, address| {
                (host(address).is_some() && (allows_remote || is_loopback(address)))
                    .then(|| address.to_owned())
            })),
        ]);
        self.managed = Some(managed);
        Ok(())
    }
}

/// Creates a data directory that only its owner can enter. An existing one keeps its permissions.
fn create_private(dir: &Path) -> Result<(), StoreError> {
    if dir.exists() {
        return Ok(());
    }
    let created = make_directory(dir).and_then(|()| fs::set_permissions(dir, Permissions::from_mode(0o700)));
    created.map_err(|source| StoreError::Directory { path: dir.to_owned(), source })
}

async fn serve(server: impl Future<Output = Result<(), impl fmt::Display>>) {
    if let Err(error) = server.await {
        tracing::error!(%error, "the peer listener has failed");
    }
}

fn validate(list: Vec<(StoreId, String)>) -> Result<BTreeMap<StoreId, String>, StoreError> {
    let mut members = BTreeMap::new();
    for (store, address) in list {
        let problem = if store.0 == 0 {
            "store ids start at 1"
        } else if host(&address).is_none() {
            "write the address as host:port, with a port other than 0"
        } else if members.contains_key(&store) {
            "its id is listed twice"
        } else if members.values().any(|other| *other == address) {
            "its address is listed twice"
        } else {
            members.insert(store, address);
            continue;
        };
        return Err(StoreError::InvalidMember { store, address, problem });
    }
    Ok(members)
}
