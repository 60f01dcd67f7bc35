//! Opens a data directory. A new store first bootstraps a cluster or joins a running one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use pontoon_kv::{Engine, EngineOptions};
use pontoon_node::internal::{DriverStep, Failures, RegistryMachine};
use pontoon_node::state_machine::StateMachine as _;
use pontoon_platform::task::spawn_blocking;
use pontoon_registry::Registry;
use pontoon_storage::{Header, LogStore};
use pontoon_tls::ClientTls;
use tokio::sync::watch;

use crate::membership::join::{Granted, JoinNote, establish, request_join_with_token};
use crate::startup::data_dir::{Bootstrap, found, wrong_state};
use crate::startup::states;
use pontoon_common::{OperatorToken, UsageError, random_u64};

/// The parts of a store's configuration that decide which store its data directory belongs to.
pub trait Identity {
    /// Returns the name that the store must have, if the configuration gives one.
    fn name(&self) -> Option<&str>;

    /// Returns the peer addresses through which a new store joins; none if it bootstraps a cluster.
    fn remotes(&self) -> Vec<String>;

    /// Returns the id, the name and the peer address of a new store that joins.
    ///
    /// # Errors
    /// The configuration does not describe a joining store.
    fn joiner(&self) -> anyhow::Result<(u64, String, String)>;

    /// Returns the initial members of a new cluster, and its election timeout.
    ///
    /// # Errors
    /// The configuration or the directory does not allow a new cluster.
    fn founding(&self) -> anyhow::Result<(Bootstrap, Duration)>;

    /// Returns the cluster's initial registry if the configuration describes it. It stands in for a lost registry, and
    /// has the addresses of the peers from which the real one is fetched.
    ///
    /// # Errors
    /// The configuration is invalid.
    fn initial_registry(&self, header: &Header) -> anyhow::Result<Option<Registry>>;

    /// Checks the configuration against an initialised directory.
    ///
    /// # Errors
    /// The directory belongs to another store or cluster.
    fn check(&self, header: &Header, registry: &Registry) -> anyhow::Result<()>;
}

/// A data directory whose log is open.
#[derive(Clone, Debug)]
pub struct DataDir {
    /// The directory.
    pub path: PathBuf,
    /// Its log.
    pub log: LogStore,
    /// The failpoints, for crash tests.
    pub failures: Arc<Failures>,
}

/// Everything that lives in a data directory.
#[derive(Debug)]
pub struct Opened {
    pub(super) dir: DataDir,
    /// The log's header, which names the store and its cluster.
    pub header: Header,
    /// This store's copy of the registry.
    pub registry: watch::Receiver<Arc<Registry>>,
    pub(super) engine: Engine,
    pub(super) machine: RegistryMachine,
    /// The cluster's join response, if the store is joining a running cluster.
    pub(super) granted: Option<Granted>,
    /// Whether this store's copy of the registry was lost, and must be fetched from another store.
    pub(super) registry_lost: bool,
}

impl Opened {
    /// Returns the log.
    #[must_use]
    pub fn log(&self) -> &LogStore {
        &self.dir.log
    }
}

impl DataDir {
    /// Returns the store's join state, if it is joining a cluster. Blocks.
    ///
    /// # Errors
    /// The directory cannot be written, or was prepared for another name.
    pub fn prepare_join(&self, identity: &dyn Identity) -> anyhow::Result<Option<JoinNote>> {
        let (dir, remotes) = (&self.path, identity.remotes());
        let mut note = match JoinNote::load(dir)? {
            note if self.log.header().is_some() => return Ok(note),
            Some(note) => note,
            None if remotes.is_empty() => return Ok(None),
            None => {
                let (store, name, peer_address) = identity.joiner()?;
                JoinNote::new(store, name, peer_address, None, remotes.clone())
            }
        };
        if let Some(name) = identity.name().filter(|name| *name != note.name) {
            return Err(UsageError::new(format!(
                "--name is {name}, but {} was prepared to join as {}; give that name or another directory",
                dir.display(),
                note.name
            ))
            .into());
        }
        if note.granted.is_none() {
            for remote in remotes {
                if !note.remotes.contains(&remote) {
                    note.remotes.insert(0, remote);
                }
            }
        }
        if note.lineage == 0 {
            note.lineage = pontoon_node::lineage::create_joining_lineage(&self.log, random_u64()?)
                .context("cannot initialise the data directory")?;
        }
        // Persist the new store's identity before sending the join request, so that after a restart it asks to
        // join under the same identity.
        self.failures.around(DriverStep::NoteJoin, || note.save(dir))?;
        Ok(Some(note))
    }

    /// Retries until the cluster admits the store, and records the response in `note` and in the directory.
    ///
    /// # Errors
    /// A store refuses permanently, or the directory cannot be written.
    pub async fn join(
        &self,
        note: &mut JoinNote,
        client_address: &str,
        tls: Option<&ClientTls>,
        token: Option<&OperatorToken>,
    ) -> anyhow::Result<()> {
        request_join_with_token(&self.path, client_address, tls, token, note).await?;
        let (this, note) = (self.clone(), note.clone());
        spawn_blocking(move || this.failures.around(DriverStep::NoteGranted, || note.save(&this.path)))
            .await??;
        Ok(())
    }

    /// Opens the registry and the engine, and first initialises the directory if it is new. The log's header is
    /// written last, so after a crash the directory is initialised again. Blocks.
    ///
    /// # Errors
    /// The directory is in the wrong state, or cannot be read or written.
    pub fn open(
        self,
        identity: &dyn Identity,
        note: Option<JoinNote>,
        client_address: &str,
        options: &EngineOptions,
    ) -> anyhow::Result<Opened> {
        let (dir, log, meta) = (&self.path, &self.log, self.path.join("meta"));
        if let (None, Some(note)) = (log.header(), &note) {
            self.failures
                .around(DriverStep::Establish, || establish(dir, log, note, client_address))
                .context("cannot initialise the data directory")?;
        }
        let known = log.header();
        let registry_lost = known.is_some() && !RegistryMachine::is_there(&meta).map_err(wrong_state)?;
        let initial = match &known {
            Some(header) if registry_lost => stand_in_registry(identity, header, log, &meta)?,
            Some(_) => Registry::default(),
            None => {
                let (bootstrap, election_timeout) = identity.founding()?;
                found(dir, log, &bootstrap, client_address, election_timeout)?
            }
        };
        let header = log.header().context("the header was just written")?;
        let (machine, registry) = RegistryMachine::open(&meta, initial).map_err(wrong_state)?;
        if known.is_some() {
            identity.check(&header, &registry.borrow())?;
        }
        let engine = states::open(&dir.join("kv"), options, log)?;
        states::check_complete(dir, log, &engine, machine.applied(), &Arc::clone(&registry.borrow()))?;
        let granted = note.and_then(|note| note.granted);
        Ok(Opened { dir: self, header, registry, engine, machine, granted, registry_lost })
    }
}

/// Returns a placeholder for a lost registry.
fn stand_in_registry(
    identity: &dyn Identity,
    header: &Header,
    log: &LogStore,
    meta: &Path,
) -> anyhow::Result<Registry> {
    let initial = identity.initial_registry(header)?.or_else(|| RegistryMachine::initial(log)).ok_or_else(|| {
        UsageError::new(format!(
            "the registry in {} is missing or damaged, so the other stores' addresses are unknown; start this \
             store with the cluster's original --initial-cluster, and it fetches the registry from them",
            meta.display()
        ))
    })?;
    tracing::error!("this store has lost its registry: fetching it from the other stores");
    Ok(initial)
}
