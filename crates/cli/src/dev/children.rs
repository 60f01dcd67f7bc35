//! Starts, supervises, restarts and stops the store processes.

use std::fs::OpenOptions;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use futures_util::future::select_all;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::Instant;

use super::plan::{Plan, StorePlan};
use crate::args::config::ENV_PREFIX;

/// Delay before the first restart; doubled each time until the store has run for [`STABLE_UPTIME`].
const RESTART_DELAY_MIN: Duration = Duration::from_millis(200);
/// The longest delay before a store that exited is restarted.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(5);
/// A store that ran for this long has its restart back-off reset.
const STABLE_UPTIME: Duration = Duration::from_secs(10);

/// A store process that exited.
#[derive(Debug)]
pub(super) struct Exit {
    index: usize,
    pub(super) name: String,
    pub(super) pid: u32,
    pub(super) status: ExitStatus,
    pub(super) log: PathBuf,
}

struct Running {
    process: Child,
    pid: u32,
    /// Kept open: the child stops when its standard input closes, so no child outlives this process.
    _stdin: Option<ChildStdin>,
    since: Instant,
}

struct Slot<'a> {
    plan: &'a StorePlan,
    running: Option<Running>,
    restart_at: Option<Instant>,
    restart_delay: Duration,
}

/// A future that completes when one child exits.
type Wait<'a> = Pin<Box<dyn Future<Output = (usize, std::io::Result<ExitStatus>)> + 'a>>;

/// All stores of the cluster, running or not.
pub(super) struct Children<'a> {
    plan: &'a Plan,
    slots: Vec<Slot<'a>>,
}

impl<'a> Children<'a> {
    /// Starts all stores.
    pub(super) fn start(plan: &'a Plan) -> anyhow::Result<Self> {
        let mut slots = Vec::new();
        for store in &plan.stores {
            let running = Some(spawn(plan, store)?);
            slots.push(Slot { plan: store, running, restart_at: None, restart_delay: RESTART_DELAY_MIN });
        }
        Ok(Self { plan, slots })
    }

    /// The process ids, in the stores' order; `None` for a store that does not run.
    pub(super) fn pids(&self) -> Vec<Option<u32>> {
        self.slots.iter().map(|slot| slot.running.as_ref().map(|running| running.pid)).collect()
    }

    /// Whether no store process is running.
    pub(super) fn none_runs(&self) -> bool {
        self.slots.iter().all(|slot| slot.running.is_none())
    }

    /// Waits for the next process to exit. Never completes if none is running.
    ///
    /// # Cancel safety
    /// A process that exits between two calls is reported by the next call.
    pub(super) async fn next_exit(&mut self) -> Exit {
        let waits: Vec<Wait<'_>> = self
            .slots
            .iter_mut()
            .enumerate()
            .filter_map(|(index, slot)| slot.running.as_mut().map(|running| (index, running)))
            .map(|(index, running)| {
                Box::pin(async move { (index, running.process.wait().await) }) as Wait<'_>
            })
            .collect();
        if waits.is_empty() {
            return std::future::pending().await;
        }
        let ((index, status), ..) = select_all(waits).await;
        let slot = &mut self.slots[index];
        let running = slot.running.take().expect("only running slots are waited for");
        if running.since.elapsed() >= STABLE_UPTIME {
            slot.restart_delay = RESTART_DELAY_MIN;
        }
        // `wait` fails only if the child was reaped elsewhere, in which case its exit status is unknown.
        let status = status.unwrap_or_default();
        Exit { index, name: slot.plan.name.clone(), pid: running.pid, status, log: slot.plan.log.clone() }
    }

    /// Schedules the store's restart, with exponential back-off.
    pub(super) fn restart_later(&mut self, exit: &Exit) {
        let slot = &mut self.slots[exit.index];
        slot.restart_at = Some(Instant::now() + slot.restart_delay);
        slot.restart_delay = (slot.restart_delay * 2).min(RESTART_DELAY_MAX);
    }

    /// Returns the time and the store index of the next scheduled restart.
    pub(super) fn next_restart(&self) -> Option<(Instant, usize)> {
        self.slots.iter().enumerate().filter_map(|(index, slot)| Some((slot.restart_at?, index))).min()
    }

    /// Restarts a store, and returns its name and process id.
    pub(super) fn restart(&mut self, index: usize) -> anyhow::Result<(&str, u32)> {
        let slot = &mut self.slots[index];
        slot.restart_at = None;
        let running = spawn(self.plan, slot.plan)?;
        let pid = running.pid;
        slot.running = Some(running);
        Ok((&slot.plan.name, pid))
    }

    /// Sends SIGTERM to all stores.
    pub(super) fn terminate(&mut self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGKILL to all stores.
    pub(super) fn kill(&mut self) {
        self.signal(Signal::KILL);
    }

    fn signal(&mut self, signal: Signal) {
        for slot in &mut self.slots {
            slot.restart_at = None;
            // `id` is `None` once the child was reaped, so the signal cannot reach a process that reuses the pid.
            let pid = slot.running.as_ref().and_then(|running| running.process.id());
            if let Some(pid) = pid.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)) {
                // An error means that the child has already exited.
                let _ = kill_process(pid, signal);
            }
        }
    }

    /// Waits until all store processes have exited.
    pub(super) async fn all_gone(&mut self) {
        while !self.none_runs() {
            self.next_exit().await;
        }
    }
}

fn spawn(plan: &Plan, store: &StorePlan) -> anyhow::Result<Running> {
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&store.log)
        .with_context(|| format!("opening the log {}", store.log.display()))?;
    let mut command = Command::new(&plan.program);
    for (variable, _) in std::env::vars_os() {
        // The flags hold the store's full configuration. Variables that configure `dev` must not leak into its stores.
        if variable.to_str().is_some_and(|variable| variable.starts_with(ENV_PREFIX)) {
            command.env_remove(variable);
        }
    }
    command
        .args(&store.args)
        .stdin(Stdio::piped())
        // The store prints its `ready` line on standard output, where `ready.rs` looks for it in the log
        // file.
        .stdout(log.try_clone()?)
        .stderr(log)
        .kill_on_drop(true)
        // Ctrl-C signals the whole foreground group. In their own groups, the children get only this process's signal.
        .process_group(0);
    let mut process = command.spawn().with_context(|| format!("starting {}", plan.program.display()))?;
    let pid = process.id().context("the child has no process id")?;
    std::fs::write(plan.home.join(format!("{}.pid", store.name)), format!("{pid}\n"))?;
    let stdin = process.stdin.take();
    Ok(Running { process, pid, _stdin: stdin, since: Instant::now() })
}
