//! A cluster whose stores reach each other through proxies, and its keyspaces.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::status_response::View;
use pontoon_proto::v1::{
    ClusterStatus, CreateKeyspaceRequest, Election, ElectionReason, IdentityRequest, ListKeyspacesRequest,
    MemoryRequest, SetFlowControlRequest, StatusRequest,
};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::super::args::ClusterArguments;
use super::super::cluster::Cluster;
use super::super::metrics::counter;
use super::load::{Figures, Load};
use super::proxy::{Proxy, Wire};

/// Leaders count as balanced once none has moved for this long.
const SETTLED: Duration = Duration::from_secs(6);
/// The time limit for creating the keyspaces and balancing their leaders.
const SETTLE_MAX: Duration = Duration::from_secs(300);

/// A test cluster whose stores reach each other through rate-limited proxies.
pub(crate) struct ProxiedCluster {
    pub(crate) cluster: Cluster,
    /// All traffic to store `i` shares the rate limit `wires[i]`.
    pub(crate) wires: Vec<Wire>,
    /// Traffic from store `i` to store `j` passes through `proxies[i][j]`.
    proxies: Vec<Vec<Proxy>>,
    /// The stores' ids.
    ids: Vec<u64>,
}

/// Creates the keyspaces `w0`, `w1` and so on, each with `replicas` replicas.
pub(crate) async fn make_keyspaces(address: &str, keyspaces: u64, replicas: usize) -> anyhow::Result<()> {
    let client = admin(address).await?;
    let mut tasks = JoinSet::new();
    for worker in 0..8 {
        let mut client = client.clone();
        tasks.spawn(async move {
            for n in (worker..keyspaces).step_by(8) {
                let until = Instant::now() + SETTLE_MAX;
                loop {
                    let request = CreateKeyspaceRequest { name: format!("w{n}"), replicas: replicas as u32 };
                    match client.create_keyspace(request).await {
                        Ok(_) => break,
                        // An earlier attempt has created the keyspace.
                        Err(status) if status.code() == Code::AlreadyExists => break,
                        Err(status) if Instant::now() > until => return Err(status),
                        Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
                    }
                }
            }
            Ok(())
        });
    }
    while let Some(made) = tasks.join_next().await {
        made?.context("creating the keyspaces")?;
    }
    Ok(())
}

/// The leader and term of each keyspace.
pub(crate) type Leaders = BTreeMap<String, (Option<u64>, u64)>;

pub(crate) async fn admin(address: &str) -> anyhow::Result<AdminClient<Channel>> {
    Ok(AdminClient::new(Endpoint::from_shared(format!("http://{address}"))?.connect().await?))
}

impl ProxiedCluster {
    /// Starts the stores with these flags, and creates keyspaces with a replica on every store.
    pub(crate) async fn start(
        arguments: &ClusterArguments,
        flags: &[&str],
        keyspaces: u64,
    ) -> anyhow::Result<Self> {
        Self::start_prepared(Cluster::prepare(arguments)?, flags, keyspaces).await
    }

    /// Starts the stores and creates keyspaces like [`Self::start`], in a cluster that the caller has
    /// prepared.
    pub(crate) async fn start_prepared(
        mut cluster: Cluster,
        flags: &[&str],
        keyspaces: u64,
    ) -> anyhow::Result<Self> {
        if cluster.software() != "pontoon" {
            bail!("only Pontoon's stores can dial each other through proxies; leave --etcd out");
        }
        let stores = cluster.stores.len();
        let wires: Vec<_> = (0..stores).map(|_| Wire::new()).collect();
        let mut proxies = Vec::new();
        for from in 0..stores {
            let (mut row, mut dials) = (Vec::new(), Vec::new());
            for (store, wire) in cluster.stores.iter().zip(&wires) {
                let proxy = Proxy::over(wire.clone(), store.peer.parse()?).await.context("a proxy")?;
                dials.push(format!("{}={}", store.name, proxy.address));
                row.push(proxy);
            }
            cluster.stores[from].flags.extend(["--dial".to_owned(), dials.join(",")]);
            proxies.push(row);
        }
        cluster.add_flags(flags.iter().map(|flag| (*flag).to_owned()));
        cluster.launch().await?;
        let mut ids = Vec::new();
        for store in &cluster.stores {
            ids.push(admin(&store.client).await?.identity(IdentityRequest {}).await?.into_inner().store);
        }
        let field = Self { cluster, wires, proxies, ids };
        make_keyspaces(&field.cluster.stores[0].client, keyspaces, stores).await?;
        Ok(field)
    }

    /// The leaders according to the first store.
    pub(crate) async fn leaders(&self) -> anyhow::Result<Leaders> {
        self.leaders_at(0).await
    }

    /// The leaders according to `store`.
    pub(crate) async fn leaders_at(&self, store: usize) -> anyhow::Result<Leaders> {
        let mut client = admin(&self.cluster.stores[store].client).await?;
        let list = client.list_keyspaces(ListKeyspacesRequest {}).await?.into_inner().keyspaces;
        let own = list.into_iter().filter(|keyspace| keyspace.name.starts_with('w'));
        Ok(own.map(|keyspace| (keyspace.name, (keyspace.leader, keyspace.term))).collect())
    }

    /// Waits until each keyspace has a leader and no leadership moves any more.
    pub(crate) async fn settled(&self) -> anyhow::Result<Leaders> {
        let until = Instant::now() + SETTLE_MAX;
        let (mut last, mut since) = (self.leaders().await?, Instant::now());
        while since.elapsed() < SETTLED || last.values().any(|(leader, _)| leader.is_none()) {
            if Instant::now() > until {
                bail!("leaderships still move after {SETTLE_MAX:?}");
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
            let now = self.leaders().await?;
            if now != last {
                (last, since) = (now, Instant::now());
            }
        }
        Ok(last)
    }

    /// The keyspaces that one of these stores leads.
    pub(crate) fn led_by(&self, leaders: &Leaders, stores: &[usize]) -> anyhow::Result<Arc<[String]>> {
        let ids: Vec<u64> = stores.iter().map(|store| self.ids[*store]).collect();
        let led =
            leaders.iter().filter(|(_, (leader, _))| leader.is_some_and(|leader| ids.contains(&leader)));
        let names: Arc<[String]> = led.map(|(name, _)| name.clone()).collect();
        if names.is_empty() {
            bail!("none of the keyspaces is led by one of {stores:?}: make more with --groups");
        }
        Ok(names)
    }

    /// The id of a store.
    pub(crate) fn id(&self, store: usize) -> u64 {
        self.ids[store]
    }

    /// Measures `load` for `length`. Returns its results, and the bytes per second that the other stores sent
    /// to `store`.
    pub(crate) async fn needs(&self, store: usize, load: &mut Load, length: Duration) -> (Figures, f64) {
        let carried = self.wires[store].carried();
        let figures = load.watch(length).await;
        let needed = (self.wires[store].carried() - carried) as f64 / figures.seconds;
        (figures, needed)
    }

    /// Starts or ends a partition between two stores. Both still reach the others.
    pub(crate) fn set_partitioned(&self, one: usize, other: usize, apart: bool) {
        self.proxies[one][other].set_cut(apart);
        self.proxies[other][one].set_cut(apart);
    }

    /// Blocks or unblocks the data from `from` to `to`, on all their connections.
    pub(crate) fn set_lost(&self, from: usize, to: usize, lost: bool) {
        self.proxies[from][to].set_cut_towards(lost);
        self.proxies[to][from].set_cut_back(lost);
    }

    /// Stops or resumes reading from the connections that `from` has opened to `to`, which carry all its messages.
    pub(crate) fn set_unread(&self, from: usize, to: usize, unread: bool) {
        self.proxies[from][to].set_cut_towards(unread);
    }

    /// A counter in a store's metrics.
    pub(crate) async fn counter(&self, store: usize, name: &str) -> anyhow::Result<f64> {
        counter(&self.cluster.stores[store].client, name).await
    }

    /// Sets the flow control mode of all stores.
    pub(crate) async fn set_flow_control(&self, mode: &str) -> anyhow::Result<()> {
        for store in &self.cluster.stores {
            let request = SetFlowControlRequest { mode: Some(mode.to_owned()), ..Default::default() };
            admin(&store.client).await?.set_flow_control(request).await?;
        }
        Ok(())
    }

    /// Counts the keyspaces that have lost their leader since `before`. Requested transfers do not count, because
    /// rebalancing leaders is harmless.
    pub(crate) async fn elections(&self, before: &Leaders, keyspaces: &[String]) -> anyhow::Result<usize> {
        self.elections_until(&self.leaders().await?, before, keyspaces).await
    }

    /// Counts the keyspaces that lost their leader between the samples `before` and `now`.
    /// [`Self::elections`] does the same with the current leaders.
    pub(crate) async fn elections_until(
        &self,
        now: &Leaders,
        before: &Leaders,
        keyspaces: &[String],
    ) -> anyhow::Result<usize> {
        let mut lost = 0;
        for name in keyspaces.iter().filter(|name| elections(before, now, std::slice::from_ref(name)) > 0) {
            let leader = now.get(name).and_then(|(leader, _)| *leader);
            let Some(store) = leader.and_then(|leader| self.ids.iter().position(|id| *id == leader)) else {
                lost += 1;
                continue;
            };
            let mut client = admin(&self.cluster.stores[store].client).await?;
            let view = client.status(StatusRequest { group: name.clone() }).await?.into_inner().view;
            let Some(View::Group(status)) = view else { bail!("no status of {name}") };
            let asked = |election: Election| election.reason() == ElectionReason::LeadershipTransfer;
            lost += usize::from(!status.last_election.is_some_and(asked));
        }
        Ok(lost)
    }

    /// A store's status.
    pub(crate) async fn status(&self, store: usize) -> anyhow::Result<ClusterStatus> {
        let mut client = admin(&self.cluster.stores[store].client).await?;
        match client.status(StatusRequest::default()).await?.into_inner().view {
            Some(View::Cluster(status)) => Ok(status),
            _ => bail!("no status of the cluster"),
        }
    }

    /// A store's own accounting of its memory, in bytes by purpose.
    pub(crate) async fn memory_by_purpose(&self, store: usize) -> anyhow::Result<BTreeMap<String, u64>> {
        let mut client = admin(&self.cluster.stores[store].client).await?;
        let figures = client.memory(MemoryRequest {}).await?.into_inner().figures;
        Ok(figures.into_iter().map(|figure| (figure.name, figure.value)).collect())
    }

    /// The number of entries that another store has applied and this one has not.
    pub(crate) async fn lag(&self, store: usize) -> anyhow::Result<u64> {
        let mut most = BTreeMap::<u64, u64>::new();
        for other in (0..self.ids.len()).filter(|other| *other != store) {
            for group in self.status(other).await?.groups {
                let seen = most.entry(group.group_id).or_default();
                *seen = group.applied.unwrap_or(0).max(*seen);
            }
        }
        let own: BTreeMap<_, _> =
            self.status(store).await?.groups.into_iter().map(|g| (g.group_id, g.applied)).collect();
        let behind =
            |(group, most): (&u64, &u64)| most.saturating_sub(own.get(group).copied().flatten().unwrap_or(0));
        Ok(most.iter().map(behind).sum())
    }

    /// The anonymous memory of a store's process, in bytes.
    pub(crate) fn memory_bytes(&self, store: usize) -> anyhow::Result<u64> {
        let pid = self.cluster.pid(store).context("every store has a process")?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        Ok(kib.context("RssAnon in /proc")? << 10)
    }
}

/// Counts the keyspaces that had an election between two samples.
pub(crate) fn elections(before: &Leaders, after: &Leaders, keyspaces: &[String]) -> usize {
    let term = |leaders: &Leaders, name: &String| leaders.get(name).map(|(_, term)| *term);
    keyspaces.iter().filter(|name| term(before, name) != term(after, name)).count()
}
