//! A cluster whose stores reach each other through proxies, and its keyspaces.

use std::time::Duration;

use anyhow::{Context as _, bail};
use pontoon_proto::v1::CreateKeyspaceRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::super::cluster::Cluster;
use super::proxy::Proxy;

/// The time limit for creating a keyspace.
const CREATE_TIMEOUT: Duration = Duration::from_secs(300);

/// A test cluster whose stores reach each other through proxies.
pub(crate) struct ProxiedCluster {
    pub(crate) cluster: Cluster,
    /// Traffic from store `i` to store `j` passes through `proxies[i][j]`.
    proxies: Vec<Vec<Proxy>>,
}

/// Creates the keyspaces `w0`, `w1` and so on, each with `replicas` replicas.
pub(crate) async fn make_keyspaces(address: &str, keyspaces: u64, replicas: usize) -> anyhow::Result<()> {
    let client = admin(address).await?;
    let mut tasks = JoinSet::new();
    for worker in 0..8 {
        let mut client = client.clone();
        tasks.spawn(async move {
            for n in (worker..keyspaces).step_by(8) {
                let until = Instant::now() + CREATE_TIMEOUT;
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

pub(crate) async fn admin(address: &str) -> anyhow::Result<AdminClient<Channel>> {
    Ok(AdminClient::new(Endpoint::from_shared(format!("http://{address}"))?.connect().await?))
}

impl ProxiedCluster {
    /// Starts the stores of a prepared cluster.
    pub(crate) async fn start(mut cluster: Cluster) -> anyhow::Result<Self> {
        if !cluster.is_pontoon() {
            bail!("only Pontoon's stores can dial each other through proxies; leave --etcd out");
        }
        let mut proxies = Vec::new();
        for from in 0..cluster.stores.len() {
            let (mut row, mut dials) = (Vec::new(), Vec::new());
            for store in &cluster.stores {
                let proxy = Proxy::to(store.peer_address().parse()?).await.context("a proxy")?;
                dials.push(format!("{}={}", store.name, proxy.address));
                row.push(proxy);
            }
            cluster.stores[from].flags.extend(["--dial".to_owned(), dials.join(",")]);
            proxies.push(row);
        }
        cluster.launch().await?;
        Ok(Self { cluster, proxies })
    }

    /// Blocks or unblocks the data from `from` to `to`, on all their connections.
    pub(crate) fn set_lost(&self, from: usize, to: usize, lost: bool) {
        self.proxies[from][to].set_cut_towards(lost);
        self.proxies[to][from].set_cut_back(lost);
    }
}
