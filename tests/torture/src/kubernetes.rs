//! A real Kubernetes control plane on this machine. Its programs and `curl` must be on the PATH.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use pontoon_harness::free_ports;
use serde_json::json;
use tokio::process::{Child, Command};

use crate::cluster::{TAIL_LINES, child_command};

const API_SERVER: &str = "kube-apiserver";
const TOKEN: &str = "dummy-admin-token";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Dropping the control plane kills its processes.
#[derive(Debug)]
pub(crate) struct ControlPlane {
    dir: PathBuf,
    url: String,
    api_server_flags: Vec<String>,
    processes: Vec<(&'static str, Child)>,
}

impl ControlPlane {
    /// Starts kube-apiserver with `etcd_flags`. Its files go to a new directory in `parent`.
    pub(crate) fn start(parent: &Path, etcd_flags: &[String]) -> anyhow::Result<Self> {
        let port = free_ports(1)[0];
        let dir = parent.join(format!("kubernetes-{port}"));
        std::fs::create_dir(&dir)?;
        std::fs::write(dir.join("tokens.csv"), format!("{TOKEN},admin,1,system:masters\n"))?;
        let signer = pontoon_tls::issue::Ca::create("service-accounts")?;
        std::fs::write(dir.join("signer.pem"), signer.certificate)?;
        std::fs::write(dir.join("signer.key"), signer.key)?;
        // The advertised address is one for documentation. It is only stored.
        let flags = format!(
            "--secure-port={port} --bind-address=127.0.0.1 --advertise-address=192.0.2.1 --cert-dir=. \
             --service-account-key-file=signer.pem --service-account-signing-key-file=signer.key \
             --service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.96.0.0/16 \
             --token-auth-file=tokens.csv --authorization-mode=RBAC"
        );
        let api_server_flags =
            flags.split(' ').map(str::to_owned).chain(etcd_flags.iter().cloned()).collect();
        let mut plane =
            Self { dir, url: format!("https://127.0.0.1:{port}"), api_server_flags, processes: Vec::new() };
        plane.spawn_api_server()?;
        Ok(plane)
    }

    fn spawn_api_server(&mut self) -> anyhow::Result<()> {
        self.spawn(API_SERVER, self.api_server_flags.clone().iter().map(String::as_str))
    }

    /// Kills kube-apiserver, and starts it again with the same flags.
    pub(crate) async fn restart_api_server(&mut self) -> anyhow::Result<()> {
        let at = self.processes.iter().position(|(program, _)| *program == API_SERVER);
        self.processes.remove(at.context("kube-apiserver does not run")?).1.kill().await?;
        self.spawn_api_server()
    }

    /// Starts the controller manager and the scheduler. They renew their leases as usual, but outlast a stall of this machine.
    pub(crate) fn start_controllers(&mut self) -> anyhow::Result<()> {
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": self.url, "insecure-skip-tls-verify": true}}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        });
        std::fs::write(self.dir.join("kubeconfig"), config.to_string())?;
        let flags = "--kubeconfig=kubeconfig --secure-port=0 --leader-elect-lease-duration=120s --leader-elect-renew-deadline=100s";
        ["kube-controller-manager", "kube-scheduler"]
            .into_iter()
            .try_for_each(|program| self.spawn(program, flags.split(' ')))
    }

    fn spawn<'a>(
        &mut self,
        program: &'static str,
        flags: impl Iterator<Item = &'a str>,
    ) -> anyhow::Result<()> {
        let log = std::fs::File::create(self.dir.join(format!("{program}.log")))?;
        let mut command = Command::from(child_command(program)?);
        command.args(flags).current_dir(&self.dir).kill_on_drop(true);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        self.processes
            .push((program, command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?));
        Ok(())
    }

    /// Fails if a process has exited.
    pub(crate) fn check_running(&mut self) -> anyhow::Result<()> {
        for (program, child) in &mut self.processes {
            if let Some(status) = child.try_wait()? {
                let log = std::fs::read_to_string(self.dir.join(format!("{program}.log")))?;
                let lines: Vec<_> = log.lines().collect();
                bail!(
                    "{program} has exited with {status}: {}",
                    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
                );
            }
        }
        Ok(())
    }

    /// Makes one request with additional arguments of `curl`. Returns the response if it is a success.
    async fn request(&self, path: &str, arguments: &[&str]) -> anyhow::Result<Option<String>> {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--fail",
            "--insecure",
            "--noproxy",
            "*",
            "--max-time",
            "60",
            "--oauth2-bearer",
            TOKEN,
        ]);
        let output =
            curl.args(arguments).arg(format!("{}{path}", self.url)).output().await.context("running curl")?;
        Ok(output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    async fn until_success(
        &mut self,
        path: &str,
        arguments: &[&str],
        timeout: Duration,
    ) -> anyhow::Result<String> {
        let began = Instant::now();
        loop {
            if let Some(response) = self.request(path, arguments).await? {
                return Ok(response);
            }
            self.check_running()?;
            ensure!(began.elapsed() < timeout, "kube-apiserver does not serve {path} after {timeout:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a GET of `path` succeeds, and returns the response.
    pub(crate) async fn until_served(&mut self, path: &str, timeout: Duration) -> anyhow::Result<String> {
        self.until_success(path, &[], timeout).await
    }

    /// Creates a ConfigMap, with retries. Returns its name.
    pub(crate) async fn create_config_map(&mut self, timeout: Duration) -> anyhow::Result<String> {
        let body = json!({"metadata": {"generateName": "test-"}}).to_string();
        let arguments = ["--header", "Content-Type: application/json", "--data", &body];
        let created: serde_json::Value =
            serde_json::from_str(&self.until_success(CONFIG_MAPS, &arguments, timeout).await?)?;
        created["metadata"]["name"].as_str().map(str::to_owned).context("the ConfigMap has no name")
    }

    /// Returns the names of all ConfigMaps, by a consistent list.
    pub(crate) async fn config_maps(&mut self, timeout: Duration) -> anyhow::Result<BTreeSet<String>> {
        let list: serde_json::Value = serde_json::from_str(&self.until_served(CONFIG_MAPS, timeout).await?)?;
        let items = list["items"].as_array().context("the list has no items")?.iter();
        Ok(items.filter_map(|item| Some(item["metadata"]["name"].as_str()?.to_owned())).collect())
    }

    /// Waits until the watch cache has a ConfigMap.
    pub(crate) async fn until_cached(&mut self, name: &str, timeout: Duration) -> anyhow::Result<()> {
        self.until_served(&format!("{CONFIG_MAPS}/{name}?resourceVersion=0"), timeout).await.map(drop)
    }

    /// The number of times that the watch caches have listed their resources.
    pub(crate) async fn lists(&mut self, timeout: Duration) -> anyhow::Result<u64> {
        let page = self.until_served("/metrics", timeout).await?;
        let counters =
            page.lines().filter(|line| line.starts_with("apiserver_watch_cache_initializations_total"));
        let lists = counters.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
        ensure!(lists > 0, "kube-apiserver does not count the initializations of its watch caches");
        Ok(lists)
    }
}
