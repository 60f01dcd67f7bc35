//! `pontoon dev`: runs a cluster on this machine, as child processes of this binary.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use clap::Args;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::Global;
use super::output::note;
use crate::units;
use children::{Children, Exit};
use plan::Plan;

mod children;
mod plan;
mod ready;
mod summary;

/// The time that stores get to transfer leadership and stop before they are killed.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// The number of lines printed from the end of a failed child's log.
const TAIL_LINES: usize = 15;

/// Flags of `dev`.
#[derive(Args, Debug)]
pub(crate) struct DevArgs {
    /// The number of stores, at most 6: the ports of a seventh would be out of range
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=6))]
    nodes: u8,

    /// Keep the stores' data in this directory [default: a temporary directory that is removed on exit]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Create the keyspaces ks-1 to ks-N once the cluster is up
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=10_000))]
    keyspaces: u32,

    /// Use mutual TLS, an admin and closed keyspaces, as `pontoon init` sets them up
    #[arg(long)]
    secure: bool,

    /// Restart stores that exit
    #[arg(long)]
    restart: bool,

    /// The first store's client port; peers use the next port, and metrics the one after that. The second store's ports are
    /// 20000 higher, and each further store adds 10000
    #[arg(long, value_name = "PORT", default_value_t = plan::DEFAULT_BASE_PORT)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(plan::BASE_PORT_MAX)))]
    base_port: u16,

    /// The election timeout, 100ms to 10m; applies only to a new cluster
    #[arg(long, value_name = "D", default_value = "1s", value_parser = units::election_timeout)]
    election_timeout: Duration,

    /// Additional `serve` flags for every store
    #[arg(last = true, value_name = "FLAG")]
    flags: Vec<String>,
}

/// The cluster's directory: from `--data-dir`, or temporary and removed on drop.
enum Home {
    Given(PathBuf),
    Temporary(tempfile::TempDir),
}

impl Home {
    fn path(&self) -> &Path {
        match self {
            Self::Given(path) => path,
            Self::Temporary(dir) => dir.path(),
        }
    }
}

/// The signals that stop the cluster.
struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl StopSignals {
    fn listen() -> anyhow::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

/// Runs the cluster until a stop signal arrives.
pub(crate) fn run(args: DevArgs, global: &Global) -> anyhow::Result<ExitCode> {
    // Use a single-threaded runtime, so that the main thread spawns the stores. The kernel sends a child its
    // parent-death signal when the thread that spawned it exits, and the main thread exits last.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(dev(args, global))?;
    Ok(ExitCode::SUCCESS)
}

async fn dev(args: DevArgs, global: &Global) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut stop = StopSignals::listen()?;
    let home = match &args.data_dir {
        Some(dir) => Home::Given(dir.clone()),
        None => Home::Temporary(tempfile::Builder::new().prefix("pontoon-dev-").tempdir()?),
    };
    let plan = Plan::new(&args, home.path(), global)?;
    plan.check_ports()?;
    std::fs::create_dir_all(home.path()).with_context(|| format!("creating {}", home.path().display()))?;
    plan.write_credentials()?;
    let dialer = plan.dialer(global)?;
    note(&format!(
        "starting {} stores in {}, logs in {}",
        args.nodes,
        home.path().display(),
        plan.log_pattern()
    ));

    let mut children = Children::start(&plan)?;
    let up = tokio::select! {
        up = ready::all_ready(&plan, &dialer) => up,
        exit = children.next_exit() => Err(died_at_start(&exit)),
        () = stop.received() => {
            note("interrupted before the cluster was up");
            shut_down(&mut children, &mut stop).await;
            return Ok(());
        }
    };
    let keyspaces: Vec<_> = (1..=args.keyspaces).map(|i| format!("ks-{i}")).collect();
    // From here on, a store's exit is not fatal: the other stores keep running.
    let created = match up {
        Ok(()) => {
            let making = ready::ensure_keyspaces(&plan, &keyspaces, &dialer);
            supervise(&mut children, &mut stop, args.restart, making).await
        }
        Err(error) => Err(error),
    };
    match created.and_then(Option::transpose) {
        Ok(Some(())) => {}
        otherwise => {
            if otherwise.is_ok() {
                note("interrupted before all keyspaces were created");
            }
            shut_down(&mut children, &mut stop).await;
            return otherwise.map(drop);
        }
    }
    let temporary = matches!(home, Home::Temporary(_));
    summary::print(&plan, &children.pids(), temporary, &keyspaces, began.elapsed(), global.output)?;

    let outcome = supervise(&mut children, &mut stop, args.restart, std::future::pending::<()>()).await;
    shut_down(&mut children, &mut stop).await;
    outcome.map(drop)
}

/// Supervises the children until `done` completes, and returns its output. Returns `None` on a stop signal.
async fn supervise<T>(
    children: &mut Children<'_>,
    stop: &mut StopSignals,
    restart: bool,
    done: impl Future<Output = T>,
) -> anyhow::Result<Option<T>> {
    let mut done = std::pin::pin!(done);
    loop {
        let restart_due = children.next_restart();
        tokio::select! {
            () = stop.received() => return Ok(None),
            done = &mut done => return Ok(Some(done)),
            exit = children.next_exit() => {
                report(&exit, restart);
                if restart {
                    children.restart_later(&exit);
                } else if children.none_runs() {
                    tail(&exit.log);
                    bail!("all stores died; nothing is left to run; see the logs above");
                }
            }
            index = at(restart_due) => match children.restart(index) {
                Ok((name, pid)) => note(&format!("{name} is started again (pid {pid})")),
                Err(error) => bail!(error.context("starting a store again")),
            },
        }
    }
}

fn report(exit: &Exit, restart: bool) {
    let fate = if restart { "it is started again" } else { "it stays down (--restart would start it again)" };
    let Exit { name, pid, status, log, .. } = exit;
    note(&format!("{name} (pid {pid}) died: {status}; {fate}; its log is {}", log.display()));
}

/// Sleeps until the restart is due and returns the store's index. Never completes if `due` is `None`.
async fn at(due: Option<(tokio::time::Instant, usize)>) -> usize {
    let Some((deadline, index)) = due else { return std::future::pending().await };
    tokio::time::sleep_until(deadline).await;
    index
}

/// Stops all children gracefully, and kills them after the grace period or on a second signal.
async fn shut_down(children: &mut Children<'_>, stop: &mut StopSignals) {
    children.terminate();
    tokio::select! {
        () = children.all_gone() => return,
        () = tokio::time::sleep(STOP_GRACE) => {
            note(&format!("some stores still run after {STOP_GRACE:?}; killing them"));
        }
        () = stop.received() => note("interrupted again; killing the stores"),
    }
    children.kill();
    children.all_gone().await;
}

fn died_at_start(exit: &Exit) -> anyhow::Error {
    tail(&exit.log);
    anyhow!("{} died while the cluster was starting: {}; its last lines are above", exit.name, exit.status)
}

/// Prints the end of a log to standard error, because a log in a temporary directory is deleted on exit.
fn tail(log: &Path) {
    let Ok(bytes) = std::fs::read(log) else { return };
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.lines().collect();
    for line in &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        note(&format!("{}: {line}", log.display()));
    }
}
