//! Opens a store's data directory. A new store bootstraps the cluster or joins it, as in `pontoon-server`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use pontoon_cluster::data_dir::{Bootstrap, InitialStore, found};
use pontoon_cluster::{Granted, HostPort, JoinNote, establish, random_u64, request_join, states};
use pontoon_kv::Engine;
use pontoon_node::meta::{Registry, RegistryMachine};
use pontoon_node::storage::Header;
use pontoon_node::{LogStore, StoreId, create_joining_lineage};
use pontoon_node_sim::world::Life;
use pontoon_platform::task::spawn_blocking;
use tokio::sync::watch;

use crate::site::{CLUSTER_ID, Site, client_address, peer_address, store_name};

pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The configuration of a store's process: its id, its data directory and its peers' addresses.
#[derive(Clone)]
pub(crate) struct Startup {
    pub(crate) site: Arc<Site>,
    pub(crate) store: StoreId,
    pub(crate) life: Life,
    pub(crate) dir: PathBuf,
    /// The address at which this process reaches each other store, by name.
    pub(crate) dial: BTreeMap<String, HostPort>,
}

/// The contents of a data directory, apart from the log.
pub(crate) struct Opened {
    pub(crate) header: Header,
    pub(crate) engine: Engine,
    pub(crate) machine: RegistryMachine,
    pub(crate) registry: watch::Receiver<Arc<Registry>>,
    /// The cluster's response, while the store is joining.
    pub(crate) granted: Option<Granted>,
}

impl Startup {
    /// Asks the cluster to admit the store, if it is new and not a founder.
    pub(crate) async fn join(&self, log: &LogStore) -> anyhow::Result<Option<JoinNote>> {
        let (this, log) = (self.clone(), log.clone());
        let Some(mut note) = spawn_blocking(move || this.join_note(&log)).await?? else { return Ok(None) };
        if note.granted.is_none() {
            request_join(&self.dir, &client_address(self.store), None, &mut note).await?;
            self.site.world.event("store admitted", format_args!("store {}", self.store));
            let (note, dir) = (note.clone(), self.dir.clone());
            spawn_blocking(move || note.save(&dir)).await??;
        }
        Ok(Some(note))
    }

    fn join_note(&self, log: &LogStore) -> anyhow::Result<Option<JoinNote>> {
        let (store, note) = (self.store, JoinNote::load(&self.dir)?);
        if log.header().is_some() || store.0 <= self.site.profile.founders {
            return Ok(note);
        }
        let new = || JoinNote::new(store.0, store_name(store), peer_address(store), None, Vec::new());
        let mut note = note.unwrap_or_else(new);
        note.remotes = self.dial.values().map(ToString::to_string).collect();
        if note.lineage == 0 {
            note.lineage = create_joining_lineage(log, random_u64()?)?;
        }
        note.save(&self.dir)?;
        Ok(Some(note))
    }

    /// Opens the registry and the engine, and first initialises the directory if it is new. Blocks.
    pub(crate) fn open(&self, log: &LogStore, note: Option<JoinNote>) -> anyhow::Result<Opened> {
        let (dir, client) = (&self.dir, client_address(self.store));
        match (log.header(), &note) {
            (Some(_), _) => {}
            (None, Some(note)) => establish(dir, log, note, &client)?,
            (None, None) => drop(found(dir, log, &self.bootstrap()?, &client, ELECTION_TIMEOUT)?),
        }
        ensure!(RegistryMachine::is_there(&dir.join("meta"))?, "the registry's checkpoint is lost");
        let (machine, registry) = RegistryMachine::open(&dir.join("meta"), Registry::default())?;
        let engine = states::open(&dir.join("kv"), &self.site.profile.engine, log)?;
        let header = log.header().context("the log has no header")?;
        Ok(Opened { header, engine, machine, registry, granted: note.and_then(|note| note.granted) })
    }

    fn bootstrap(&self) -> anyhow::Result<Bootstrap> {
        let initial = |store: StoreId| {
            let address = peer_address(store).parse().map_err(anyhow::Error::msg)?;
            anyhow::Ok(InitialStore { store: store.0, name: store_name(store), address })
        };
        let stores = (1..=self.site.profile.founders).map(StoreId).map(initial).collect::<Result<_, _>>()?;
        Ok(Bootstrap { cluster: CLUSTER_ID, own: initial(self.store)?, stores })
    }
}
