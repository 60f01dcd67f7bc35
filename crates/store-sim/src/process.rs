//! One run of a store's process, from its start to its crash or shutdown.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::anyhow;
use pontoon_cluster::{fatal_errors, random_u64, shutdown};
use pontoon_node::lineage::LineageError;
use pontoon_node::{GroupId, LogStore, StartError, StoreId};
use pontoon_node_sim::disk::LOG;
use pontoon_node_sim::world::{Life, lock};
use pontoon_platform::task::{in_order, spawn_blocking};
use tokio_util::sync::CancellationToken;

use crate::site::{Site, store_name};
use crate::startup::Startup;
use crate::store::{Services, Store, start_node};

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

    pub(crate) async fn stopped(&self) {
        self.stopped.cancelled().await;
    }

    fn report(&self, error: &anyhow::Error) {
        if self.life.is_alive() && !self.may_fail.load(Ordering::Relaxed) {
            self.site.world.violate("stores keep running", format!("store {}: {error:#}", self.store));
        }
    }

    /// Handles the cluster's rejection of this store, which is expected only after its removal.
    fn fenced(&self, removed: bool, reason: &str) -> anyhow::Result<()> {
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
        let startup = Startup {
            site: Arc::clone(&self.site),
            store,
            life: life.clone(),
            dir: files.mount(store, &drives[&store], life),
            dial: drives.keys().filter(|to| **to != store).map(route).collect(),
        };
        let (disk, options) = (drives[&store].open(LOG, life), profile.runtime.log.clone());
        let (log, _) = spawn_blocking(move || LogStore::open_on(disk, options)).await??;
        let ended = self.run_on(&startup, &log).await;
        let _ = spawn_blocking(move || log.close()).await;
        ended
    }

    async fn run_on(&self, startup: &Startup, log: &LogStore) -> anyhow::Result<()> {
        let note = tokio::select! {
            biased;
            () = self.stop.cancelled() => return Ok(()),
            note = startup.join(log) => note?,
        };
        let (opening, log) = (startup.clone(), log.clone());
        let (opened, node) = spawn_blocking(move || {
            let opened = opening.open(&log, note)?;
            anyhow::Ok((opened, start_node(&opening, log, random_u64()?)))
        })
        .await??;
        let node = match node {
            Err(StartError::Lineage(LineageError::Fenced { reason, removed })) => {
                return self.fenced(removed, &reason);
            }
            node => node?,
        };
        let (engine, store) = (opened.engine.clone(), Store::new(startup, node.clone(), &opened));
        let peer_server = store.serve_peers();
        let serve = async {
            let services = store.start(opened.machine, opened.granted).await?;
            *lock(&self.services) = Some(services);
            anyhow::Ok(())
        };
        let mut stopped_replicas = node.stopped_replicas();
        let has_failed = |groups: &BTreeSet<GroupId>| {
            !groups.is_empty() && !lock(&self.site.damaged).contains(&self.store)
        };
        let ended = tokio::select! {
            biased;
            fenced = node.fenced() => self.fenced(fenced.removed, &fenced.reason),
            () = self.stop.cancelled() => Ok(()),
            reason = fatal_errors::until_failed(&node, &engine, &store.tasks) => Err(anyhow!(reason)),
            _ = async { in_order(stopped_replicas.wait_for(has_failed)).await.is_ok() } => {
                Err(anyhow!("a state machine has failed"))
            }
            Err(error) = serve => Err(error),
        };
        if let Err(error) = &ended {
            self.report(error);
        }
        *lock(&self.services) = None;
        store.stop.cancel();
        if self.life.is_alive() {
            match &ended {
                Ok(()) => shutdown::hand_over(&node).await,
                Err(error) => fatal_errors::leave(&node, &error.to_string()).await,
            }
        }
        store.drain().await;
        node.shutdown().await;
        drop((peer_server, store));
        Ok(spawn_blocking(move || drop(engine)).await?)
    }
}
