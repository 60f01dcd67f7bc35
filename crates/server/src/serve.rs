//! `pontoon serve`: runs a store.

use std::convert::Infallible;
use std::io::Read;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use pontoon_cli::outlet;
use pontoon_cluster::{UsageError, restart, vitals};
use pontoon_node::Injection;
use rustix::process::Signal;

use crate::compose;
use crate::config::{Config, ServeArgs};

/// How long an orphaned store may take to stop in order.
const ORPHAN_GRACE: Duration = Duration::from_secs(5);

/// How long what is left of a store may take to end after it has stopped.
const END_MAX: Duration = Duration::from_secs(10);

/// Runs a store until it is told to stop.
pub(crate) fn run(args: ServeArgs, failure_test: Option<Injection>) -> anyhow::Result<ExitCode> {
    if args.exit_with_parent {
        exit_with_parent()?;
    }
    let config = Config::from_args(args)?;
    if let Some(wished) = failure_test {
        config
            .failures
            .arm(Some(wished))
            .map_err(|e| UsageError::new(format!("--failure-test {wished}: {e}")))?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads())
        .enable_all()
        .thread_name("pontoon")
        .build()?;
    runtime.spawn(give_memory_back());
    vitals::count_panics();
    let began = Instant::now();
    let served = runtime.block_on(async {
        // This thread has read the log, and has pages of its own.
        let served = tokio::select! {
            served = compose::serve(config) => served,
            never = give_memory_back() => match never {},
        };
        match served {
            Ok(()) => Ok(()),
            Err(error) => restart::after(error, began, outlet::flush).await,
        }
    });
    // What hangs on a disk that has failed would keep the process from ending.
    runtime.shutdown_timeout(END_MAX);
    served?;
    Ok(ExitCode::SUCCESS)
}

/// The allocator tidies up only while it is used: it looks for a thread's empty pages after 10,000 slow allocations, and returns pages to
/// the system when it frees another one. A store that has come to rest would keep all that it had when it was busy. (To ask for that
/// directly takes `unsafe`.)
async fn give_memory_back() -> Infallible {
    // None is written to.
    let allocate = |bytes| drop(std::hint::black_box(Vec::<u8>::with_capacity(bytes)));
    loop {
        tokio::time::sleep(Duration::from_secs(4)).await;
        // Above 1 KiB each takes the slow way; a megabyte has a page of its own.
        (0..10_000).for_each(|_| allocate(2 << 10));
        allocate(1 << 20);
    }
}

/// Half of the cores: the threads that sync the log and apply entries, and the kernel's share of the network, need the
/// other half. With more, tasks are passed between workers for nothing (measured: a third more CPU per write on a busy
/// machine of two cores). `TOKIO_WORKER_THREADS` says otherwise.
fn worker_threads() -> usize {
    let told = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|n| n.parse().ok()).filter(|n| *n > 0);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    told.unwrap_or_else(|| cores.div_ceil(2))
}

/// Sees to it that this process does not outlive the one that started it, even if that one is killed.
///
/// On Linux the kernel kills this process at once, which works on a stopped process too. Everywhere, and in
/// case the parent died before this line, the end of standard input stops it in order: the parent holds the
/// other end.
fn exit_with_parent() -> anyhow::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    std::thread::Builder::new().name("parent-watch".into()).spawn(|| {
        let mut buffer = [0; 64];
        while !matches!(std::io::stdin().read(&mut buffer), Ok(0) | Err(_)) {}
        tracing::warn!("standard input ended, so the parent is gone: stopping");
        // The ordinary way out, as if the parent had said so.
        let _ = rustix::process::kill_process(rustix::process::getpid(), Signal::TERM);
        std::thread::sleep(ORPHAN_GRACE);
        std::process::exit(1);
    })?;
    Ok(())
}
