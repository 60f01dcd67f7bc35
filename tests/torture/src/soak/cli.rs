//! Runs `pontoon` commands as the admin.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::audit::Expected;
use super::recorder::{Recorder, lock, retry};
use crate::cluster::child_command;

/// A command that runs longer is killed and counts as failed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// If the run's directory has this file, all stores and commands use it as the backup's key.
pub(super) const KEY_FILE: &str = "shared-backup.key";

/// Starts `pontoon` processes in the run's directory.
#[derive(Clone, Debug)]
pub(super) struct Launcher {
    pub(super) dir: PathBuf,
    /// The dummy credentials of the local S3 server.
    pub(super) bucket_credentials: [(&'static str, &'static str); 2],
}

impl Launcher {
    /// Builds a command whose process dies with this one. It inherits no environment, so it cannot pick up the user's cloud
    /// credentials or `PONTOON_*` settings.
    pub(super) fn command(&self, program: &Path) -> anyhow::Result<Command> {
        let mut command = Command::from(child_command(program)?);
        command.current_dir(&self.dir);
        command.env_clear().envs(self.bucket_credentials).env("AWS_EC2_METADATA_DISABLED", "true");
        // Earlier releases would reject the flag. A backup that has a key is still encrypted.
        command.env("PONTOON_UNENCRYPTED", "true");
        let key = self.dir.join(KEY_FILE);
        command.envs(key.exists().then_some(("PONTOON_ENCRYPTION_KEY", &key)));
        command.env("TMPDIR", &self.dir).stdin(Stdio::null()).kill_on_drop(true);
        // Start the process in its own process group. If it shared this one and that group were orphaned, as
        // when the shell exits, the kernel would send SIGHUP to a stopped store.
        command.process_group(0);
        Ok(command)
    }

    /// Runs `program` with the space-separated arguments in `line`, and returns its standard output.
    pub(super) async fn output(&self, program: &Path, line: &str) -> anyhow::Result<String> {
        self.output_within(COMMAND_TIMEOUT, program, line).await
    }

    async fn output_within(&self, timeout: Duration, program: &Path, line: &str) -> anyhow::Result<String> {
        let mut command = self.command(program)?;
        let output = tokio::time::timeout(timeout, command.args(line.split_whitespace()).output());
        let output = output.await.with_context(|| format!("no exit within {timeout:?}"))??;
        let error = String::from_utf8_lossy(&output.stderr);
        // Output that is marked as stale counts as a failure, so that the caller retries.
        if !output.status.success() || error.contains("this output may be out of date") {
            bail!("{}", error.trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

#[derive(Debug)]
pub(super) struct Cli {
    launcher: Launcher,
    /// The binary that runs the commands. In an upgrade test it is the old release until all stores are
    /// upgraded.
    pub(super) program: Mutex<PathBuf>,
    /// The binary under test, which takes one-off backups and restores. The release that an upgrade starts from cannot read what
    /// upgraded stores upload.
    backup_program: PathBuf,
    /// The binary for `backup list` and `backup verify`, which the oldest releases lack.
    inspect_program: PathBuf,
    /// The binary for `init`, which the oldest releases lack.
    init_program: PathBuf,
    endpoints: Vec<String>,
    calls: AtomicUsize,
    recorder: Arc<Recorder>,
    /// The cluster changes that took effect, of which the audit log must have records.
    pub(super) changes: Mutex<Vec<Expected>>,
}

impl Cli {
    pub(super) fn new(
        launcher: Launcher,
        [program, backup_program, inspect_program, init_program]: [PathBuf; 4],
        endpoints: Vec<String>,
        recorder: Arc<Recorder>,
    ) -> Self {
        let (calls, changes) = (AtomicUsize::new(0), Mutex::default());
        let program = Mutex::new(program);
        Self {
            launcher,
            program,
            backup_program,
            inspect_program,
            init_program,
            endpoints,
            calls,
            recorder,
            changes,
        }
    }

    /// Whether `restore` reports the revision of each keyspace. The releases that lack `backup list` do not.
    pub(super) fn restore_reports_revisions(&self) -> bool {
        self.backup_program == self.inspect_program
    }

    /// Runs a command once and returns its JSON output. Each call contacts a different store first.
    pub(super) async fn run(&self, line: &str) -> anyhow::Result<Value> {
        self.run_at(self.next_store(), line).await
    }

    /// Returns the index of the store that the next command contacts first, round-robin.
    pub(super) fn next_store(&self) -> usize {
        self.calls.fetch_add(1, Ordering::Relaxed) % self.endpoints.len()
    }

    /// Like [`Self::run`], beginning with the store at index `first`.
    pub(super) async fn run_at(&self, first: usize, line: &str) -> anyhow::Result<Value> {
        let mut endpoints = self.endpoints.clone();
        endpoints.rotate_left(first % self.endpoints.len());
        let full = format!(
            "{line} --config cluster/admin/pontoon.toml --output json --endpoints {}",
            endpoints.join(",")
        );
        let mut words = line.split(' ');
        let program = match (words.next(), words.next()) {
            (Some("backup"), Some("list" | "verify")) => self.inspect_program.clone(),
            (Some("backup" | "restore"), _) => self.backup_program.clone(),
            (Some("init"), _) => self.init_program.clone(),
            _ => lock(&self.program).clone(),
        };
        let output = self.launcher.output(&program, &full).await.inspect_err(|error| {
            let (command, text) =
                (line.split(' ').take(2).collect::<Vec<_>>().join(" "), format!("{error:#}"));
            self.recorder.error(&format!("pontoon {command}: {}", text.lines().last().unwrap_or_default()));
        });
        let output = output.with_context(|| format!("pontoon {line}"))?;
        serde_json::from_str(&output).with_context(|| format!("pontoon {line} printed no JSON: {output}"))
    }

    /// Runs a command once, with a timeout of its own, and returns its output. Dropping the future kills the command.
    pub(super) async fn run_long(&self, line: &str, timeout: Duration) -> anyhow::Result<String> {
        let (program, full) =
            (lock(&self.program).clone(), format!("{line} --config cluster/admin/pontoon.toml"));
        self.launcher.output_within(timeout, &program, &full).await.with_context(|| format!("pontoon {line}"))
    }

    /// Starts a command whose output is piped. Dropping the child kills the command.
    pub(super) fn spawn(&self, line: &str) -> anyhow::Result<Child> {
        let mut command = self.launcher.command(&lock(&self.program))?;
        command.args(line.split_whitespace()).args(["--config", "cluster/admin/pontoon.toml"]);
        Ok(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
    }

    /// Repeats a command until it succeeds.
    pub(super) async fn run_until_success(&self, line: &str) -> anyhow::Result<Value> {
        retry(async || self.run(line).await).await
    }

    /// Runs a command that changes the cluster, without retries. If it succeeds, the audit log must have a
    /// record of the gRPC method `call` whose request contains `subject`.
    pub(super) async fn try_change(
        &self,
        call: &'static str,
        subject: &str,
        line: &str,
    ) -> anyhow::Result<Value> {
        let start = SystemTime::now();
        let output = self.run(line).await?;
        self.expect(call, subject, start, true);
        Ok(output)
    }

    /// Repeats a command that changes the cluster until it succeeds, or until `is_done` finds that a failed
    /// attempt took effect.
    pub(super) async fn change(
        &self,
        (call, subject): (&'static str, &str),
        line: &str,
        is_done: impl AsyncFn() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let start = SystemTime::now();
        retry(async || {
            let Err(error) = self.try_change(call, subject, line).await else { return Ok(()) };
            if !is_done().await? {
                return Err(error);
            }
            self.expect(call, subject, start, false);
            Ok(())
        })
        .await
    }

    fn expect(&self, call: &'static str, subject: &str, start: SystemTime, acknowledged: bool) {
        let change =
            Expected { call, subject: subject.to_owned(), start, end: SystemTime::now(), acknowledged };
        lock(&self.changes).push(change);
    }

    /// Whether a keyspace exists and is not deleted.
    pub(super) async fn exists(&self, keyspace: &str) -> anyhow::Result<bool> {
        Ok(items(&self.run("keyspace list").await?["keyspaces"]).iter().any(|row| row["name"] == keyspace))
    }

    /// Deletes a keyspace. It can be undeleted for the duration `grace`.
    pub(super) async fn delete(&self, keyspace: &str, grace: &str) -> anyhow::Result<()> {
        let line = format!("keyspace delete {keyspace} --yes --grace {grace}");
        self.change(("Retire", keyspace), &line, async || Ok(!self.exists(keyspace).await?)).await
    }

    /// The state of the store with this name, unless it has been removed.
    pub(super) async fn store_state(&self, name: &str) -> anyhow::Result<Option<String>> {
        let list = self.run("store list").await?;
        let store =
            items(&list["stores"]).iter().find(|store| store["name"] == name && store["state"] != "left");
        Ok(store.and_then(|store| Some(store["state"].as_str()?.to_owned())))
    }
}

/// The elements of a JSON array; none for any other value.
pub(super) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}
