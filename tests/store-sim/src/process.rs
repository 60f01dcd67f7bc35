//! One run of a store's process, from its start to its crash or shutdown.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::anyhow;
use pontoon_cluster::lost_log;
use pontoon_cluster::runtime::{DataDir, End, Runtime};
use pontoon_kv::Engine;
use pontoon_node::internal::Failures;
use pontoon_node::lineage::LineageError;
use pontoon_node::{GroupId, LogStore, StartError, StoreId};
use pontoon_node_sim::disk::LOG;
use pontoon_node_sim::world::{Life, lock};
use pontoon_platform::task::{in_order, spawn_blocking};
use tokio_util::sync::CancellationToken;

use crate::site::{Site, client_address, store_name};
use crate::startup::{FOUNDING_DELAY, Startup};
use crate::store::Services;

pub(crate) struct Process {
    site: Arc<Site>,
    pub(crate) store: StoreId,
    pub(crate) life: Life,
    services: Mutex<Option<Services>>,
    /// Whether a fault has made the disk fail, so that the store is expected to fail too.
    may_fail: AtomicBool,
    stop: CancellationToken,
    stopped: CancellationToken,
}

impl Process {
    pub(crate) fn start(site: Arc<Site>, store: StoreId) -> Arc<Self> {
        let process = Arc::new(Self {
            site,
            store,
            life: Life::new(),
            services: Mutex::default(),
            may_fail: AtomicBool::new(false),
            stop: CancellationToken::new(),
            stopped: CancellationToken::new(),
        });
        let this = Arc::clone(&process);
        tokio::spawn(async move {
            if let Err(error) = this.run().await {
                this.report(&error);
            }
            if this.life.is_alive() {
                this.site.network.disconnect(store, false);
            }
            this.stopped.cancel();
        });
        process
    }

    /// Returns the store's services, while it accepts requests.
    pub(crate) fn services(&self) -> Option<Services> {
        lock(&self.services).clone()
    }

    pub(crate) fn expect_failure(&self) {
        self.may_fail.store(true, Ordering::Relaxed);
    }

    /// Starts a shutdown.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits until the process crashes, or begins to shut down.
    pub(crate) async fn stopping(&self) {
        self.stop.cancelled().await;
    }

    pub(crate) async fn stopped(&self) {
        self.stopped.cancelled().await;
    }

    /// Records that the damage to this store's log has destroyed acknowledged data, so that the store must be replaced.
    /// Returns `false` if no fault has damaged the log.
    fn lose_log(&self, reason: &str) -> bool {
        let is_expected = *lock(&self.site.damaged_log) == Some(self.store);
        if is_expected && self.life.is_alive() && lock(&self.site.stores).remove(&self.store) {
            self.site.world.event("log lost", format_args!("store {}: {reason}", self.store));
        }
        is_expected
    }

    fn report(&self, error: &anyhow::Error) {
        if self.life.is_alive() && !self.may_fail.load(Ordering::Relaxed) {
            self.site.world.violate("stores keep running", format!("store {}: {error:#}", self.store));
        }
    }

    /// Handles the cluster's rejection of this store, which is expected only after its removal or a loss in its log.
    fn fenced(&self, removed: bool, reason: &str) -> anyhow::Result<()> {
        if !removed && self.lose_log(reason) {
            return Ok(());
        }
        if !removed || !lock(&self.site.leaving).contains(&self.store) {
            return Err(anyhow!("it was fenced: {reason}"));
        }
        if self.life.is_alive() && lock(&self.site.stores).remove(&self.store) {
            self.site.world.event("store removed", format_args!("store {}", self.store));
        }
        Ok(())
    }

    async fn run(&self) -> anyhow::Result<()> {
        let Site { drives, files, network, profile, .. } = &*self.site;
        let (store, life) = (self.store, &self.life);
        let route = |to: &StoreId| {
            (store_name(*to), network.address(life, store, *to).parse().expect("a valid address"))
        };
        let dial = drives.keys().filter(|to| **to != store).map(route).collect();
        let startup = Startup { site: Arc::clone(&self.site), store, dial };
        let path = files.mount(store, &drives[&store], life);
        let (disk, options) = (drives[&store].open(LOG, life), profile.runtime.log.clone());
        let log = match spawn_blocking(move || LogStore::open_on(disk, options)).await? {
            Err(error) if lost_log::is_lost(&error) && self.lose_log(&error.to_string()) => return Ok(()),
            opened => opened?.0,
        };
        let ended =
            self.run_on(startup, DataDir { path, log: log.clone(), failures: Failures::new(false) }).await;
        let _ = spawn_blocking(move || log.close()).await;
        ended
    }

    async fn run_on(&self, startup: Startup, dir: DataDir) -> anyhow::Result<()> {
        let (site, store, client) = (&*self.site, self.store, client_address(self.store));
        let (identity, preparing) = (startup.clone(), dir.clone());
        let mut note = spawn_blocking(move || preparing.prepare_join(&identity)).await??;
        if let Some(note) = note.as_mut().filter(|note| note.granted.is_none()) {
            let Some(joined) = self.stop.run_until_cancelled(dir.join(note, &client, None, None)).await
            else {
                return Ok(());
            };
            joined?;
            site.world.event("store admitted", format_args!("store {store}"));
        }
        let stop = self.stop.clone();
        let started = spawn_blocking(move || {
            let discards_engine = lock(&startup.site.discarding).remove(&store);
            if discards_engine {
                startup.site.world.event("engine discarded", format_args!("store {store}"));
                Engine::quarantine(&dir.path.join("kv"))?;
            }
            let opened = dir.open(&startup, note, &client, &startup.site.profile.engine)?;
            Runtime::start(opened, startup.settings(), stop)
        });
        let (runtime, pending) = match started.await? {
            Ok(started) => started,
            Err(error) => {
                let Some(StartError::Lineage(LineageError::Fenced { reason, removed })) =
                    error.downcast_ref()
                else {
                    return Err(error);
                };
                return self.fenced(*removed, reason);
            }
        };
        if site.profile.discovers_peers {
            let peers = lock(&site.wiped).get(&store).cloned();
            let delay =
                if peers.is_some() || site.profile.delays_founding { FOUNDING_DELAY } else { Duration::ZERO };
            runtime.discover_peers(delay, &peers.unwrap_or_default());
        }
        if runtime.store.node.dormant_count() > 0 {
            site.world.event("dormant keyspaces", format_args!("store {store}"));
        }
        let (services, peer_server) = Services::start(&runtime, site, &self.life);
        let serve = async {
            runtime.participate(pending, &|| {}).await?;
            services.begin_serving();
            *lock(&self.services) = Some(services);
            anyhow::Ok(())
        };
        let mut stopped_replicas = runtime.store.node.stopped_replicas();
        let has_failed =
            |groups: &BTreeSet<GroupId>| !groups.is_empty() && !lock(&site.damaged).contains(&store);
        let end = tokio::select! {
            biased;
            end = runtime.until_end() => end,
            _ = async { in_order(stopped_replicas.wait_for(has_failed)).await.is_ok() } => {
                End::Failed("a state machine has failed".to_owned())
            }
            Err(error) = serve => End::Failed(format!("{error:#}")),
        };
        let ended = match &end {
            End::Signal => Ok(()),
            End::Fenced(fenced) => self.fenced(fenced.removed, &fenced.reason),
            End::Failed(reason) => Err(anyhow!("{reason}")),
        };
        if let Err(error) = &ended {
            self.report(error);
        }
        *lock(&self.services) = None;
        runtime.stop(&end, peer_server).await
    }
}
