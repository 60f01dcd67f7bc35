//! The configuration of a simulated store, which the server takes from its flags.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use pontoon_cluster::data_dir::{Bootstrap, InitialStore};
use pontoon_cluster::runtime::{Identity, Settings};
use pontoon_common::HostPort;
use pontoon_node::storage::Header;
use pontoon_node::{NodeConfig, StoreId, TransportConfig};
use pontoon_registry::Registry;

use crate::site::{Site, client_address, peer_address, store_name};

pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The server's default.
pub(crate) const FOUNDING_DELAY: Duration = Duration::from_secs(2);
const SCRUB_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Startup {
    pub(crate) site: Arc<Site>,
    pub(crate) store: StoreId,
    /// The address at which this process reaches each other store, by name.
    pub(crate) dial: BTreeMap<String, HostPort>,
}

impl Startup {
    pub(crate) fn settings(&self) -> Settings {
        let (store, profile) = (self.store, &self.site.profile);
        let mut transport = TransportConfig::new(self.site.cluster, store, store_name(store));
        transport.advertise = peer_address(store);
        transport.limits = profile.runtime.transport.clone();
        Settings {
            node: NodeConfig { store, ..profile.runtime.node.clone() },
            transport,
            client_address: client_address(store),
            dial: self.dial.clone(),
            initial_cluster: Vec::new(),
            site: pontoon_registry::Site {
                zone: self.site.zone(store).to_owned(),
                ..pontoon_registry::Site::default()
            },
            lease_reads: profile.runtime.uses_leases,
            dormant_above: profile.dormant_above,
            retention: None,
            limits: profile.limits,
            rebuild_after: Some(profile.rebuild_after),
            scrub_interval: Some(SCRUB_INTERVAL),
        }
    }
}

impl Identity for Startup {
    fn name(&self) -> Option<&str> {
        None
    }

    fn remotes(&self) -> Vec<String> {
        if self.site.founders().contains(&self.store.0) {
            return Vec::new();
        }
        let others = self.site.started().into_iter().filter_map(|store| self.dial.get(&store_name(store)));
        others.map(ToString::to_string).collect()
    }

    fn joiner(&self) -> anyhow::Result<(u64, String, String)> {
        Ok((self.store.0, store_name(self.store), peer_address(self.store)))
    }

    fn founding(&self) -> anyhow::Result<(Bootstrap, Duration)> {
        let initial = |store: StoreId| {
            let address = peer_address(store).parse().map_err(anyhow::Error::msg)?;
            anyhow::Ok(InitialStore { store: store.0, name: store_name(store), address })
        };
        let stores = self.site.founders().map(StoreId).map(initial).collect::<Result<_, _>>()?;
        Ok((Bootstrap { cluster: self.site.cluster, own: initial(self.store)?, stores }, ELECTION_TIMEOUT))
    }

    fn initial_registry(&self, _: &Header) -> anyhow::Result<Option<Registry>> {
        Ok(None)
    }

    fn check(&self, header: &Header, _: &Registry) -> anyhow::Result<()> {
        ensure!(
            (header.cluster, header.store) == (self.site.cluster, self.store),
            "its log has the header {header:?}"
        );
        Ok(())
    }
}
