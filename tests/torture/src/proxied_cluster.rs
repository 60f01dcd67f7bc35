//! A cluster whose stores reach each other through proxies.

use anyhow::bail;
use pontoon_harness::Proxy;

use super::cluster::Cluster;

/// A test cluster whose stores reach each other through proxies.
pub(crate) struct ProxiedCluster {
    pub(crate) cluster: Cluster,
    /// Traffic from store `i` to store `j` passes through `proxies[i][j]`.
    proxies: Vec<Vec<Proxy>>,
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
                let proxy = Proxy::start(vec![store.peer_address()]).await;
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
        self.proxies[from][to].cut_towards(lost);
        self.proxies[to][from].cut_back(lost);
    }
}
