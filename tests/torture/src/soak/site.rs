//! A running secure cluster, for the tests that bring their own tenants.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use pontoon_bucket::testing::Server;
use serde_json::Value;

use super::cli::{Cli, Launcher};
use super::recorder::{Recorder, retry};
use super::session::{Credentials, Session};
use super::stores::{Binary, Stores};
use crate::cluster::built_server;

/// The directory, the binary and the S3 server that the clusters of one run share.
#[derive(Debug)]
pub(super) struct Lab {
    pub(super) bucket: Server,
    pub(super) binary: Binary,
    pub(super) dir: tempfile::TempDir,
}

impl Lab {
    /// Starts the S3 server. `pontoon` defaults to the binary next to this program.
    pub(super) async fn new(pontoon: Option<&Path>) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("pontoon-torture-").tempdir()?;
        let bucket = Server::start(&dir.path().join("bucket"))
            .context("the backup needs an S3 server: run `pip install nanio`")?;
        let launcher = Launcher { dir: dir.path().to_owned(), bucket_credentials: bucket.environment() };
        let built = built_server()?;
        let binary = Binary::inspect(pontoon.unwrap_or(&built), &launcher).await?;
        println!("Logs: {}", dir.path().display());
        Ok(Self { bucket, binary, dir })
    }

    /// Starts a cluster with one store in each of `zones`, and waits until it takes commands.
    pub(super) async fn start(
        &self,
        name: &str,
        zones: &'static [&'static str],
        flags: Vec<String>,
        simulated_disks: bool,
    ) -> anyhow::Result<Site> {
        let (dir, program) = (self.dir.path().join(name), &self.binary.path);
        std::fs::create_dir(&dir)?;
        let launcher = Launcher { dir: dir.clone(), bucket_credentials: self.bucket.environment() };
        let flags = (Vec::new(), flags);
        let stores =
            Stores::prepare(launcher.clone(), zones, &self.binary, program, flags, simulated_disks).await?;
        let recorder = Arc::new(Recorder::new());
        let programs = std::array::from_fn(|_| program.clone());
        let cli = Cli::new(launcher, programs, stores.addresses.clone(), Arc::clone(&recorder));
        (0..zones.len()).try_for_each(|store| stores.start(store))?;
        stores.until_started(&cli).await?;
        Ok(Site { dir, stores, cli, recorder })
    }

    /// Prints the verdict, and keeps the logs of a failed run.
    pub(super) fn finish(mut self, outcome: anyhow::Result<bool>) -> anyhow::Result<bool> {
        let has_passed = matches!(outcome, Ok(true));
        self.dir.disable_cleanup(!has_passed);
        match has_passed {
            true => println!("PASSED"),
            false => println!("FAILED; logs: {}", self.dir.path().display()),
        }
        outcome
    }
}

/// One cluster. Dropping it kills its stores.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) dir: PathBuf,
    pub(super) stores: Stores,
    pub(super) cli: Cli,
    recorder: Arc<Recorder>,
}

impl Site {
    pub(super) fn session(&self, keyspace: &str, credentials: Credentials) -> Session {
        Session::new(&self.stores.hosts, keyspace, &credentials.shared(), &self.recorder)
    }

    /// Waits until a standby has a copy of at least `keyspaces` keyspaces besides `default`.
    pub(super) async fn until_following(&self, keyspaces: usize) -> anyhow::Result<()> {
        retry(async || {
            let state = self.cli.run("standby promote --force --dry-run").await?;
            let following = state["following"].as_array().map_or(0, Vec::len);
            ensure!(following > keyspaces, "the standby follows only {following} keyspaces");
            Ok(())
        })
        .await
    }

    /// The output of `status --problems`, from the first store.
    pub(super) async fn status(&self) -> anyhow::Result<Value> {
        self.cli.run_at(0, "status --problems").await
    }
}
