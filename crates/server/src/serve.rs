//! `pontoon serve`: runs a store.

use std::convert::Infallible;
use std::io::Read;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use pontoon_cli::outlet;
use pontoon_cluster::{fatal_errors, restart};
use pontoon_common::UsageError;
use pontoon_node::internal::Injection;
use rustix::process::Signal;

use crate::compose;
use crate::config::{Config, ServeArgs};

/// The time that a store may take to shut down gracefully after its parent process has died.
const ORPHAN_GRACE: Duration = Duration::from_secs(5);

/// The timeout for the runtime's remaining tasks after the store has stopped.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a store until shutdown.
pub(crate) fn run(args: ServeArgs, failure_test: Option<Injection>) -> anyhow::Result<ExitCode> {
    if args.exit_with_parent {
        exit_with_parent()?;
    }
    let config = Config::from_args(args)?;
    // Fall back to the data directory for temporary files. A restore from the web console needs them, and a
    // container's root file system is often read-only. The files are unnamed, so none is left behind. The
    // override fails only if the temporary directory was already overridden because `TMPDIR` is empty.
    if tempfile::tempfile().is_err() {
        let _ = tempfile::env::override_temp_dir(&config.data_dir);
    }
    if let Some(injection) = failure_test {
        config
            .failures
            .arm(Some(injection))
            .map_err(|e| UsageError::new(format!("--failure-test {injection}: {e}")))?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads())
        .enable_all()
        .thread_name("pontoon")
        .build()?;
    runtime.spawn(release_free_memory());
    fatal_errors::count_panics();
    let began = Instant::now();
    let served = runtime.block_on(async {
        // Run `release_free_memory` on this thread too. This thread reads the log at start-up, and the
        // allocator keeps its pages per thread.
        let served = tokio::select! {
            served = compose::serve(config) => served,
            never = release_free_memory() => match never {},
        };
        match served {
            Ok(()) => Ok(()),
            Err(error) => restart::after(error, began, outlet::flush).await,
        }
    });
    // A task that hangs on a failed disk must not keep the process from exiting.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    served?;
    Ok(ExitCode::SUCCESS)
}

/// Periodically prompts the allocator to return free memory to the system. mimalloc collects only while it is in use: it scans a
/// thread's empty pages after 10,000 slow-path allocations, and purges pages when it frees another one. An idle store would
/// otherwise keep its peak memory. (Requesting a collection directly needs `unsafe`.)
async fn release_free_memory() -> Infallible {
    // These allocations are never written to, so they commit no memory.
    let allocate = |bytes| drop(std::hint::black_box(Vec::<u8>::with_capacity(bytes)));
    loop {
        tokio::time::sleep(Duration::from_secs(4)).await;
        // Allocations above 1 KiB take mimalloc's slow path, so 10,000 of them trigger its scan for empty
        // pages. A 1 MiB allocation gets a page of its own, so freeing it triggers a purge.
        (0..10_000).for_each(|_| allocate(2 << 10));
        allocate(1 << 20);
    }
}

/// Returns the number of tokio workers: half of the cores, unless `TOKIO_WORKER_THREADS` is set. The threads that sync the log
/// and apply entries, and the kernel's network stack, need the other half. More workers only move tasks between threads
/// (measured: a third more CPU per write on a busy two-core machine).
fn worker_threads() -> usize {
    let configured =
        std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|n| n.parse().ok()).filter(|n| *n > 0);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    configured.unwrap_or_else(|| cores.div_ceil(2))
}

/// Ensures that this process does not outlive its parent, even if the parent is killed.
///
/// On Linux the kernel kills this process at once, even if it is suspended. On all systems, and in case the parent died before
/// this call, the end of standard input triggers a graceful shutdown: the parent holds the other end of the pipe.
fn exit_with_parent() -> anyhow::Result<()> {
    pontoon_platform::internal::die_with_parent()?;
    std::thread::Builder::new().name("parent-watch".into()).spawn(|| {
        let mut buffer = [0; 64];
        while !matches!(std::io::stdin().read(&mut buffer), Ok(0) | Err(_)) {}
        tracing::warn!("standard input ended, so the parent is gone: stopping");
        // Trigger the normal graceful shutdown.
        let _ = rustix::process::kill_process(rustix::process::getpid(), Signal::TERM);
        std::thread::sleep(ORPHAN_GRACE);
        std::process::exit(1);
    })?;
    Ok(())
}
