//! Restarts the store in place after a fatal error.
//!
//! After a failed write to the log or the key-value engine, the state of the disk is unknown, and only recovery in a
//! new process can determine it. The cause is often transient, such as a full disk or too many open files. The process
//! therefore re-executes its own binary with the same arguments. It keeps its process id, so it needs no supervisor and
//! does not disturb one. If `exec` fails, it exits with code 1.
//!
//! The back-off starts at one second and doubles up to one minute, and is reset once the store has run for a while. A
//! restarted process that fails during start-up restarts again. An error that needs an operator (exit code 2) ends the
//! cycle.

use std::fmt;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio_util::sync::CancellationToken;

use crate::supervision::shutdown;
use pontoon_common::{exit_code, one_line};

/// The environment variable that passes the restart history to the next process. It does not collide with any flag.
const VARIABLE: &str = "PONTOON_STARTED_ANEW";

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The back-off is reset after the store has run for this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(600);

/// A fatal error from which a restart may recover, with its reason.
#[derive(Debug)]
pub struct FatalError(pub String);

impl fmt::Display for FatalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this store has hit a fatal error: {}", self.0)
    }
}

impl std::error::Error for FatalError {}

/// A step of normal operation that needs a new process, with its reason. It does not count as a restart after a fatal error.
#[derive(Debug)]
pub struct PlannedRestart(pub String);

impl fmt::Display for PlannedRestart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this store has to restart: {}", self.0)
    }
}

impl std::error::Error for PlannedRestart {}

/// The history of a store's self-restarts after fatal errors, which each process inherits from its
/// predecessor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestartHistory {
    /// The number of times that the store has restarted itself.
    pub restarts: u64,
    /// The number of consecutive self-restarts after fatal errors, which determines the back-off before the
    /// next one.
    in_a_row: u32,
    /// Whether the `ready` line has already been printed.
    announced: bool,
    /// The reason for the last restart.
    pub reason: String,
}

impl RestartHistory {
    fn encode(&self) -> String {
        let Self { restarts, in_a_row, announced, reason } = self;
        format!("{restarts} {in_a_row} {announced} {reason}")
    }

    fn decode(text: &str) -> Option<Self> {
        let mut parts = text.splitn(4, ' ');
        Some(Self {
            restarts: parts.next()?.parse().ok()?,
            in_a_row: parts.next()?.parse().ok()?,
            announced: parts.next()?.parse().ok()?,
            reason: parts.next()?.to_owned(),
        })
    }

    /// Returns the restart history to pass to the next process and the delay before it starts, or `None` if a
    /// restart would not help.
    fn next(&self, error: &anyhow::Error, ran: Duration, announced: bool) -> Option<(Self, Duration)> {
        if error.is::<PlannedRestart>() {
            return Some((Self { announced, ..self.clone() }, BACKOFF_MIN));
        }
        // Restart after a fatal error, and after a retryable start-up error (exit code 1) of a process that
        // is itself a restart. A start-up error of the first process is left to the operator or supervisor
        // that started it.
        let is_ours = error.is::<FatalError>() || (self.restarts > 0 && exit_code(error) == 1);
        if !is_ours {
            return None;
        }
        let in_a_row = if ran >= BACKOFF_RESET_AFTER { 0 } else { self.in_a_row };
        let backoff = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(in_a_row)).min(BACKOFF_MAX);
        let next = Self {
            restarts: self.restarts + 1,
            in_a_row: in_a_row.saturating_add(1),
            announced,
            // Pass the reason to the next process, so that it can report the original error. After a failure
            // of the key-value engine, its own error may say only that it cannot open the engine.
            reason: one_line(error),
        };
        Some((next, backoff))
    }
}

/// Returns the restart history that this process inherited.
pub fn history() -> &'static RestartHistory {
    static HISTORY: OnceLock<RestartHistory> = OnceLock::new();
    HISTORY.get_or_init(|| {
        std::env::var(VARIABLE).ok().and_then(|text| RestartHistory::decode(&text)).unwrap_or_default()
    })
}

static ANNOUNCED: AtomicBool = AtomicBool::new(false);

/// Records that the store is ready. Returns true only the first time, counting across restarts.
pub fn is_first_announcement() -> bool {
    !ANNOUNCED.swap(true, Ordering::Relaxed) && !history().announced
}

/// Handles an error from `serve` by re-executing the process after a back-off. It calls `flush` just before `exec`. It
/// returns only if a restart would not help, `exec` fails, or a signal stops the store during the back-off.
///
/// # Errors
/// Returns `error` if a restart would not help, or an error if the restart failed.
pub async fn after(error: anyhow::Error, began: Instant, flush: impl FnOnce()) -> anyhow::Result<()> {
    let announced = ANNOUNCED.load(Ordering::Relaxed) || history().announced;
    let Some((next, backoff)) = history().next(&error, began.elapsed(), announced) else { return Err(error) };
    if error.is::<PlannedRestart>() {
        tracing::info!("{error}");
    } else {
        tracing::error!(reason = next.reason, seconds = backoff.as_secs(), "restarting after a back-off");
    }
    let stop = CancellationToken::new();
    shutdown::watch_signals(stop.clone())?;
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        () = tokio::time::sleep(backoff) => {}
    }
    let own = std::env::current_exe().context("cannot find this program")?;
    // An upgrade may have replaced or deleted the binary. `/proc/self/exe` still refers to the running one.
    let program = if own.exists() { own.as_path() } else { Path::new("/proc/self/exe") };
    let mut args = std::env::args_os();
    let mut command = Command::new(program);
    if let Some(name) = args.next() {
        command.arg0(name);
    }
    flush();
    // `exec` returns only on failure.
    let failed = command.args(args).env(VARIABLE, next.encode()).exec();
    Err(error.context(format!("cannot execute {}: {failed}", program.display())))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;
    use pontoon_common::UsageError;

    #[test]
    fn a_process_inherits_the_restart_history() {
        let history = RestartHistory {
            restarts: 7,
            in_a_row: 2,
            announced: true,
            reason: "no space left: /a b".to_owned(),
        };
        assert_eq!(RestartHistory::decode(&history.encode()), Some(history));
        assert_eq!(RestartHistory::decode("7 x true"), None);
    }

    #[test]
    fn the_back_off_grows_until_a_run_succeeds() {
        let failed = || anyhow::Error::new(FatalError("full".to_owned()));
        let (mut history, mut backoffs) = (RestartHistory::default(), Vec::new());
        for _ in 0..8 {
            let (next, backoff) = history.next(&failed(), Duration::from_secs(3), true).unwrap();
            backoffs.push(backoff.as_secs());
            history = next;
        }
        assert_eq!(backoffs, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(history.next(&failed(), BACKOFF_RESET_AFTER, true).unwrap().1, BACKOFF_MIN);
        assert_eq!(history.restarts, 8);
    }

    #[test]
    fn an_error_that_a_restart_cannot_fix_ends_the_store() {
        let started_by_hand = RestartHistory::default();
        assert_eq!(started_by_hand.next(&anyhow!("cannot open"), Duration::ZERO, false), None);
        let restarted = RestartHistory { restarts: 1, ..RestartHistory::default() };
        assert!(restarted.next(&anyhow!("cannot open: no space left"), Duration::ZERO, false).is_some());
        let usage = anyhow::Error::new(UsageError::new("another store's directory"));
        assert_eq!(restarted.next(&usage, Duration::ZERO, false), None);
    }
}
