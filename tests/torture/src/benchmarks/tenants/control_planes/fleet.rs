//! The API servers of a benchmark. They run in worker processes, because one process may not have enough open files.
//!
//! A worker reads its tenants as one line of JSON. It then responds to each line with a [`Command`] by a line with a [`Report`].

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::cluster::child_command;
use crate::load::Figures;
use crate::profile::{
    ApiServer, Client, Profile, Resolver, Stats, Target, enable_authentication, tls_config,
};

const CONNECTIONS_PER_WORKER: usize = 16_000;
/// The port in the name of a shared endpoint. It is never dialled.
const SHARED_PORT: u16 = 443;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// One control plane, and the way to its data.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Tenant {
    pub(crate) profile: Profile,
    /// `HOST:PORT` of each server. With one endpoint in the profile, each dial goes to a random one that accepts.
    pub(crate) servers: Vec<String>,
    /// The API server's own address.
    pub(crate) source: Option<Ipv4Addr>,
    /// The CA file, and the client certificate's files without their extensions.
    pub(crate) tls: Option<(PathBuf, PathBuf)>,
    /// The certificate's common name, if the tenant uses etcd's authentication.
    pub(crate) user: Option<String>,
}

impl Tenant {
    pub(crate) fn resolver(&self) -> anyhow::Result<Resolver> {
        let tls = self.tls.as_ref().map(|(ca, stem)| tls_config(ca, stem)).transpose()?;
        let target =
            |server: &String| Ok(Target { source: self.source, ..Target::local(server, tls.clone())? });
        let targets: Vec<_> = self.servers.iter().map(target).collect::<anyhow::Result<_>>()?;
        if self.profile.endpoints == targets.len() {
            return Ok(Arc::new(move |endpoint| Ok(targets[endpoint].clone())));
        }
        // The stores differ only in their ports, so the port of one of them would name that store.
        let authority: http::uri::Authority =
            format!("{}:{SHARED_PORT}", targets[0].authority.host()).parse()?;
        Ok(Arc::new(move |_| {
            let (mut addresses, order): (Vec<_>, _) =
                (targets.iter().map(|it| it.addresses[0]).collect(), RandomState::new());
            addresses.sort_by_key(|address| order.hash_one(address));
            Ok(Target { authority: authority.clone(), addresses, ..targets[0].clone() })
        }))
    }
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Command {
    Continue,
    /// Skip the periodic calls until the next `Continue`.
    Pause,
}

/// The state of the API servers, and their calls since the previous report.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Report {
    pub(crate) connections: usize,
    pub(crate) watches: usize,
    pub(crate) dials: usize,
    pub(crate) handshakes: usize,
    latencies: Vec<Duration>,
    failures: BTreeMap<String, u64>,
}

/// Runs a worker process, until its input ends.
pub(crate) async fn work() -> anyhow::Result<bool> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let (sender, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
    });
    let (stats, tenants) = (Arc::<Stats>::default(), lines.recv().await.context("no tenants")?);
    let report = async {
        while let Some(line) = lines.recv().await {
            stats
                .is_paused
                .store(serde_json::from_str::<Command>(&line)? == Command::Pause, Ordering::Relaxed);
            ensure!(stats.lost_writes.get() == 0, "an acknowledged write was lost");
            ensure!(stats.missed_events.get() == 0, "a watch has missed an event");
            let Figures { latencies, reasons: failures, .. } = std::mem::take(&mut *stats.figures());
            let [connections, watches, dials, handshakes] =
                [&stats.connections, &stats.watches, &stats.dials, &stats.handshakes].map(|it| it.get());
            println!(
                "{}",
                serde_json::to_string(&Report {
                    connections,
                    watches,
                    dials,
                    handshakes,
                    latencies,
                    failures
                })?
            );
        }
        Ok(true)
    };
    let run = async {
        let mut servers = Vec::new();
        for tenant in serde_json::from_str::<Vec<Tenant>>(&tenants)? {
            let resolver = tenant.resolver()?;
            if let Some(user) = &tenant.user {
                enable_authentication(&Client::new(1, &resolver, &Arc::default()), user).await?;
            }
            let server = ApiServer::start(tenant.profile, &resolver, &stats);
            server.until_connected().await;
            servers.push(server);
        }
        std::future::pending().await
    };
    tokio::select! { ended = report => ended, failed = run => failed }
}

#[derive(Debug)]
struct Worker {
    process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Worker {
    fn start() -> anyhow::Result<Self> {
        let mut command = tokio::process::Command::from(child_command(std::env::current_exe()?)?);
        command.args(["tenants", "api-servers"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.kill_on_drop(true).spawn()?;
        let (input, output) =
            process.stdin.take().zip(process.stdout.take()).context("the worker has no pipes")?;
        Ok(Self { process, input, output: BufReader::new(output).lines() })
    }

    async fn send(&mut self, message: &impl Serialize) -> anyhow::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        self.input.write_all(line.as_bytes()).await.context("a worker has exited")
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        Ok(serde_json::from_str(&self.output.next_line().await?.context("a worker has exited")?)?)
    }
}

/// The running API servers. Dropping the fleet kills them.
#[derive(Debug)]
pub(crate) struct Fleet {
    workers: Vec<Worker>,
    /// The numbers of connections and of watches when nothing is missing.
    pub(crate) connections: usize,
    watches: usize,
    /// The calls since the last [`Self::take`], and its time.
    calls: Vec<Figures>,
    since: Instant,
}

impl Fleet {
    /// Starts an API server for each tenant, and waits until all are connected.
    pub(crate) async fn start(tenants: &[Tenant]) -> anyhow::Result<Self> {
        let connections: usize = tenants.iter().map(|tenant| tenant.profile.connections()).sum();
        let mut workers = Vec::new();
        for part in tenants.chunks(tenants.len().div_ceil(connections.div_ceil(CONNECTIONS_PER_WORKER))) {
            let mut worker = Worker::start()?;
            worker.send(&part).await?;
            workers.push(worker);
        }
        let watches = tenants.iter().map(|tenant| tenant.profile.watches()).sum();
        let mut fleet = Self { workers, connections, watches, calls: Vec::new(), since: Instant::now() };
        fleet
            .until_complete(Duration::from_secs(60) + Duration::from_millis(10) * u32::try_from(connections)?)
            .await?;
        Ok(fleet)
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.workers.iter().filter_map(|worker| worker.process.id()).collect()
    }

    /// Sends a command to all workers, and returns the sums of their counts.
    pub(crate) async fn tell(&mut self, command: Command) -> anyhow::Result<Report> {
        let mut total = Report::default();
        for worker in &mut self.workers {
            worker.send(&command).await?;
            let Report { connections, watches, dials, handshakes, latencies, failures } =
                worker.receive().await?;
            total.connections += connections;
            total.watches += watches;
            total.dials += dials;
            total.handshakes += handshakes;
            self.calls.push(Figures {
                seconds: 0.0,
                latencies,
                failed: failures.values().sum(),
                reasons: failures,
            });
        }
        Ok(total)
    }

    /// Returns the latencies of the renewals, and the failures of all calls, since the last call of this function.
    pub(crate) async fn take(&mut self) -> anyhow::Result<Figures> {
        self.tell(Command::Continue).await?;
        let seconds = std::mem::replace(&mut self.since, Instant::now()).elapsed().as_secs_f64();
        Ok(Figures { seconds, ..Figures::of(std::mem::take(&mut self.calls)) })
    }

    /// Waits until every connection and every watch is established.
    pub(crate) async fn until_complete(&mut self, timeout: Duration) -> anyhow::Result<Report> {
        let deadline = Instant::now() + timeout;
        loop {
            let report = self.tell(Command::Continue).await?;
            let (now, all) = ((report.connections, report.watches), (self.connections, self.watches));
            if now == all {
                return Ok(report);
            }
            if Instant::now() >= deadline {
                anyhow::bail!(
                    "after {timeout:?}, the connections and watches are {now:?} of {all:?}; {}",
                    self.take().await?
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
