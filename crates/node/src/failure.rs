//! Failure injection, which lets tests crash or disturb a running process at its most delicate points. The names are
//! those of ovsdb's `cluster/failure-test`, and `failure/effects.rs` implements the effects. In addition, a multi-step
//! operation can be crashed at each of its steps ([`CrashPoint`]).
//!
//! Nothing can be armed unless the process enables it ([`Failures::new`]). Each injection point costs one load of a
//! byte.

pub(crate) mod crash_points;
mod effects;

use std::fmt;
use std::io::Write as _;
use std::str::FromStr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use pontoon_raft_core::types::{Configuration, LogIndex};
use tokio::runtime::{Handle, RuntimeFlavor};

use self::crash_points::{CrashPoint, DriverStep};

/// The minimum time between arming a crash and aborting, so that the client that armed it gets its response. A busy
/// store reaches some points within microseconds.
const CRASH_DELAY: Duration = Duration::from_millis(200);

macro_rules! tests {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A failure that can be injected.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum FailureTest {
            $($(#[$doc])* $variant,)*
        }

        impl FailureTest {
            /// All failure tests.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name by which the test is armed.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

tests! {
    /// Aborts when a leader is about to send entries.
    CrashBeforeSendingAppendRequest = "crash-before-sending-append-request",
    /// Aborts after a leader has sent entries and its peers' processes have read them.
    CrashAfterSendingAppendRequest = "crash-after-sending-append-request",
    /// Aborts when a forwarded command has committed, before any other store learns that.
    CrashBeforeSendingExecuteCommandReply = "crash-before-sending-execute-command-reply",
    /// Aborts after followers have learned that a forwarded command has committed.
    CrashAfterSendingExecuteCommandReply = "crash-after-sending-execute-command-reply",
    /// Aborts when the store is about to forward a command to a leader.
    CrashBeforeSendingExecuteCommandRequest = "crash-before-sending-execute-command-request",
    /// Aborts after the store has forwarded a command and the leader's process has read it.
    CrashAfterSendingExecuteCommandRequest = "crash-after-sending-execute-command-request",
    /// Aborts after receiving entries, before writing them.
    CrashAfterReceivingAppendRequestUpdate = "crash-after-receiving-append-request-update",
    /// Aborts after the log is durably reset to a received snapshot, before the snapshot is activated or
    /// acknowledged.
    CrashBeforeSendingInstallSnapshotReply = "crash-before-sending-install-snapshot-reply",
    /// Delays each election by one more election timeout.
    DelayElection = "delay-election",
    /// Drops outgoing vote and pre-vote requests.
    DontSendVoteRequest = "dont-send-vote-request",
    /// Drops all incoming and outgoing group messages. The connections stay up, and keep-alive continues.
    StopRaftRpc = "stop-raft-rpc",
    /// Transfers the leadership of each group that this store leads, once per term.
    TransferLeadership = "transfer-leadership",
    /// Transfers a group's leadership after entries were sent, once per term.
    TransferLeadershipAfterSendingAppendRequest = "transfer-leadership-after-sending-append-request",
}

impl fmt::Display for FailureTest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for FailureTest {
    type Err = ();
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL.iter().find(|test| test.name() == text).copied().ok_or(())
    }
}

/// A fault that a test can inject: a named failure test, or a crash at one step of a multi-step operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Injection {
    /// A named failure test. The names are those of `cluster/failure-test` in Open vSwitch's ovsdb.
    Test(FailureTest),
    /// A crash at a step of a multi-step operation.
    Crash(CrashPoint),
}

impl Injection {
    /// Returns a unique, non-zero code for this injection, so that it can be stored in an atomic byte.
    const fn code(self) -> u8 {
        match self {
            Self::Test(test) => test as u8 + 1,
            Self::Crash(CrashPoint { step, after }) => FIRST_CRASH_CODE + 2 * step as u8 + after as u8,
        }
    }
}

const FIRST_CRASH_CODE: u8 = FailureTest::ALL.len() as u8 + 1;
const _: () = assert!(FIRST_CRASH_CODE as usize + 2 * DriverStep::ALL.len() <= u8::MAX as usize + 1);

impl fmt::Display for Injection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Test(test) => test.fmt(f),
            Self::Crash(point) => point.fmt(f),
        }
    }
}

/// No injection has this name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "there is no failure test {0:?}; there are {tests}, `clear`, and crash-before-STEP and crash-after-STEP, where a STEP is \
     one of {steps}",
    tests = FailureTest::ALL.iter().map(|t| t.name()).collect::<Vec<_>>().join(", "),
    steps = DriverStep::ALL.iter().map(|s| s.name()).collect::<Vec<_>>().join(", ")
)]
pub struct UnknownFailureTest(String);

impl FromStr for Injection {
    type Err = UnknownFailureTest;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let test = text.parse().map(Self::Test);
        test.or_else(|()| text.parse().map(Self::Crash)).map_err(|_| UnknownFailureTest(text.to_owned()))
    }
}

/// Failure injection is not enabled in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failure injection is disabled; start the store with --enable-failure-injection")]
pub struct FailuresForbidden;

/// The failure injection state of a process.
#[derive(Debug, Default)]
pub struct Failures {
    allowed: bool,
    /// The [`Injection::code`] of the injected failure that is currently armed, or 0 for none.
    armed: AtomicU8,
    /// The time at which the current failure injection was armed.
    asked_at: Mutex<Option<Instant>>,
}

impl Failures {
    /// Creates the state, with nothing armed. Never set `allowed` in production: a client that can arm a failure can
    /// abort the process.
    #[must_use]
    pub fn new(allowed: bool) -> Arc<Self> {
        Arc::new(Self { allowed, ..Self::default() })
    }

    /// Arms an injection, or disarms the current one with `None`.
    ///
    /// # Errors
    /// Failure injection is not enabled.
    pub fn arm(&self, failure: Option<Injection>) -> Result<(), FailuresForbidden> {
        if !self.allowed {
            return Err(FailuresForbidden);
        }
        *self.asked_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        self.armed.store(failure.map_or(0, Injection::code), Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether failure injection is enabled.
    #[must_use]
    pub fn allowed(&self) -> bool {
        self.allowed
    }

    /// Runs one step of an operation. Aborts right before it, or right after it has succeeded, if that crash point is
    /// armed.
    ///
    /// # Errors
    /// Returns the step's error.
    pub fn around<T, E>(&self, step: DriverStep, work: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        self.reach(step.before());
        let done = work()?;
        self.reach(step.after());
        Ok(done)
    }

    /// Like [`Failures::around`], for an async step.
    ///
    /// # Errors
    /// Returns the step's error.
    pub async fn around_async<T, E>(
        &self,
        step: DriverStep,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.reach(step.before());
        let done = work.await?;
        self.reach(step.after());
        Ok(done)
    }

    /// Marks that execution has reached `point`, and aborts the process if a test has armed that crash point.
    pub fn reach(&self, point: CrashPoint) {
        if self.armed.load(Ordering::Relaxed) == Injection::Crash(point).code() {
            self.die(point);
        }
    }

    /// Returns how much longer a crash must wait, so that the client that armed it gets its response first.
    pub(crate) fn remaining_delay(&self) -> Duration {
        let asked_at = *self.asked_at.lock().unwrap_or_else(PoisonError::into_inner);
        asked_at.map_or(Duration::ZERO, |at| CRASH_DELAY.saturating_sub(at.elapsed()))
    }

    /// Aborts the process, once the client that armed the crash has had time to get its response. The calling
    /// thread blocks until then, so no code after the crash point runs. Tokio moves the thread's other tasks
    /// to another thread.
    fn die(&self, test: impl fmt::Display) -> ! {
        let wait = || std::thread::sleep(self.remaining_delay());
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(wait),
            _ => wait(),
        }
        die(test)
    }

    /// Returns whether a test has armed (enabled) any injected failure.
    pub(crate) fn is_armed(&self) -> bool {
        self.armed.load(Ordering::Relaxed) != 0
    }

    pub(crate) fn is(&self, test: FailureTest) -> bool {
        self.armed.load(Ordering::Relaxed) == Injection::Test(test).code()
    }

    /// Disarms `test`, and returns whether it was armed.
    pub(crate) fn take(&self, test: FailureTest) -> bool {
        let code = Injection::Test(test).code();
        self.armed.compare_exchange(code, 0, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    /// Aborts the process if `test` is armed.
    pub(crate) fn crash_if(&self, test: FailureTest) {
        if self.is(test) {
            self.die(test);
        }
    }
}

/// Tracks a group's membership changes, so that failure injection can crash the process at one of their
/// steps.
#[derive(Debug)]
pub(crate) struct MemberSteps {
    /// The group's Raft configuration before the next membership change.
    pub(crate) before: Configuration,
    /// The log index and the kind of the last membership change that this leader appended.
    pub(crate) entry: Option<(LogIndex, DriverStep)>,
}

/// Aborts the process like a kill: nothing is flushed, transferred or closed.
pub(crate) fn die(test: impl fmt::Display) -> ! {
    // Bypass `tracing`, whose writer would not flush in time. Use a single write, so that log lines do not
    // interleave.
    let line = format!("failure test: the process dies here test={test}\n");
    let _ = std::io::stderr().write_all(line.as_bytes());
    std::process::abort()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ovsdb_names_parse_and_arming_needs_permission() {
        assert_eq!(FailureTest::ALL.len(), 13);
        for test in FailureTest::ALL {
            assert_eq!(test.name().parse(), Ok(Injection::Test(*test)));
        }
        let error = "clear".parse::<Injection>().expect_err("no test").to_string();
        assert!(error.contains("stop-raft-rpc") && error.contains("`clear`"), "{error}");
        assert!(error.contains("crash-after-STEP") && error.contains("forget-store"), "{error}");
        let forbidden = Failures::new(false);
        assert_eq!(forbidden.arm(Some(Injection::Test(FailureTest::StopRaftRpc))), Err(FailuresForbidden));
        assert!(!forbidden.drops_all_messages());
        let allowed = Failures::new(true);
        assert_eq!(allowed.arm(Some(Injection::Test(FailureTest::StopRaftRpc))), Ok(()));
        assert!(allowed.drops_all_messages() && !allowed.is(FailureTest::DelayElection));
        assert_eq!(allowed.arm(None), Ok(()));
        assert!(FailureTest::ALL.iter().all(|test| !allowed.is(*test)));
    }

    #[test]
    fn each_failure_has_a_code_of_its_own() {
        let tests = FailureTest::ALL.iter().map(|test| Injection::Test(*test));
        let all: Vec<_> = tests.chain(CrashPoint::all().map(Injection::Crash)).collect();
        let codes: std::collections::BTreeSet<_> = all.iter().map(|failure| failure.code()).collect();
        assert_eq!(codes.len(), all.len());
        assert!(!codes.contains(&0));
        for failure in all {
            assert_eq!(failure.to_string().parse(), Ok(failure));
        }
    }
}
