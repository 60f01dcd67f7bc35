//! The fence gate: it holds clients back while a standby may have taken their keyspace or log over, and the fence is not yet in
//! that group's Raft log.
//!
//! The continuous backup closes the gate before the store serves clients, and opens it once it has read the ownership log. A store
//! that knows of no standby waits only briefly for that, so that it starts during an outage of the bucket. A store that knows of one
//! also closes the gate after its process was suspended. Without a continuous backup, the gate is always open.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_proto::v1::FenceReport;
use pontoon_raft_core::types::GroupId;
use tonic::Status;

use crate::error::outcome;
use pontoon_proto::FailureCause;

/// The time for which a store that knows of no standby waits for its first read of the ownership log.
const UNREAD_MAX: Duration = Duration::from_secs(2);
/// The longest wait of a request. It exceeds [`UNREAD_MAX`], so that no request fails in a cluster without a standby.
const WAIT_MAX: Duration = Duration::from_secs(3);
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A process that has not run for this time may have missed a forced promotion, which takes at least as long.
const PAUSE_MAX: Duration = Duration::from_secs(3);
const PULSE_INTERVAL: Duration = Duration::from_millis(250);

/// The groups to which the ownership log's record is not applied yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Those that the store's registry lists.
    pub groups: BTreeSet<GroupId>,
    /// If set, all groups with a greater id, which the store's registry does not list yet.
    pub after: Option<GroupId>,
}

#[derive(Debug, Default)]
struct State {
    /// The time at which the gate was closed; `None` once the ownership log has been read since.
    closed_at: Option<Instant>,
    /// Counts the closings. A read of the ownership log opens the gate only if it began after the last one.
    epoch: u64,
    has_standby: bool,
    held: Held,
    exempt: Option<GroupId>,
    /// The last time at which the process is known to have run; `None` unless [`FenceGate::detect_pauses`] runs.
    pulse: Option<Instant>,
}

impl State {
    fn close(&mut self) {
        (self.closed_at, self.epoch) = (Some(Instant::now()), self.epoch + 1);
    }

    fn is_closed(&self) -> bool {
        self.closed_at.is_some_and(|at| self.has_standby || at.elapsed() < UNREAD_MAX)
    }
}

/// The fence gate of one store.
#[derive(Debug)]
pub struct FenceGate {
    state: Mutex<State>,
    origin: Instant,
    /// The time after `origin`, in milliseconds, before which every request passes without the lock.
    open_until_ms: AtomicU64,
}

impl Default for FenceGate {
    fn default() -> Self {
        Self { state: Mutex::default(), origin: Instant::now(), open_until_ms: AtomicU64::new(u64::MAX) }
    }
}

impl FenceGate {
    fn with_state<T>(&self, use_state: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.has_standby && state.pulse.is_some_and(|at| at.elapsed() >= PAUSE_MAX) {
            state.close();
            state.pulse = Some(Instant::now());
        }
        let result = use_state(&mut state);
        let open_until_ms = match state.pulse.filter(|_| state.has_standby) {
            _ if state.is_closed() || state.held != Held::default() => 0,
            Some(at) => (at.duration_since(self.origin) + PAUSE_MAX).as_millis() as u64,
            None => u64::MAX,
        };
        self.open_until_ms.store(open_until_ms, Ordering::Release);
        result
    }

    /// Holds all clients back until the ownership log has been read.
    pub fn close(&self) {
        self.with_state(State::close);
    }

    /// Records whether the cluster has a standby or a fence.
    pub fn set_standby(&self, has_standby: bool) {
        self.with_state(|state| state.has_standby = has_standby);
    }

    /// Returns the last value of [`Self::set_standby`].
    #[must_use]
    pub fn has_standby(&self) -> bool {
        self.with_state(|state| state.has_standby)
    }

    /// Names a group that no standby fences, and that always passes.
    pub fn exempt(&self, group: Option<GroupId>) {
        self.with_state(|state| state.exempt = group);
    }

    /// Returns the argument of [`Self::open`] for a read of the ownership log that begins now; `None` if the gate needs no read.
    #[must_use]
    pub fn awaited_read(&self) -> Option<u64> {
        self.with_state(|state| state.closed_at.map(|_| state.epoch))
    }

    /// Opens the gate for the groups that are not held, unless it was closed again since [`Self::awaited_read`].
    pub fn open(&self, read: u64) {
        self.with_state(|state| _ = state.closed_at.take_if(|_| state.epoch == read));
    }

    /// Replaces the groups that are held back although the gate is open.
    pub fn hold(&self, held: Held) {
        self.with_state(|state| state.held = held);
    }

    /// Adds the gate's current state to the report of the continuous backup, which may not have run since a pause.
    #[must_use]
    pub fn complete(&self, report: FenceReport) -> FenceReport {
        self.with_state(|state| FenceReport {
            has_standby: state.has_standby,
            is_unfenced: report.is_unfenced && state.closed_at.is_none(),
            ..report
        })
    }

    /// Notes periodically that the process runs, until the future is dropped. It must not run on a thread of low priority.
    pub async fn detect_pauses(&self) {
        loop {
            self.with_state(|state| state.pulse = Some(Instant::now()));
            tokio::time::sleep(PULSE_INTERVAL).await;
        }
    }

    /// Waits until the store may serve a group's clients. `is_stopped` ends the wait: it returns whether the group's own state
    /// rejects them, which the caller must check afterwards in any case.
    ///
    /// # Errors
    /// UNAVAILABLE, if the gate stays closed for some seconds.
    pub async fn pass(&self, group: GroupId, is_stopped: impl Fn() -> bool) -> Result<(), Status> {
        match self.open_until_ms.load(Ordering::Acquire) {
            u64::MAX => Ok(()),
            until_ms if self.origin.elapsed() < Duration::from_millis(until_ms) => Ok(()),
            // The timer would enlarge the future of every request.
            _ => Box::pin(self.wait(group, is_stopped)).await,
        }
    }

    async fn wait(&self, group: GroupId, is_stopped: impl Fn() -> bool) -> Result<(), Status> {
        let begun = Instant::now();
        let obstacle = |state: &mut State| match &state.held {
            _ if state.exempt == Some(group) => None,
            _ if state.is_closed() => Some(
                "pontoon: the store has not read its standby's fence since it started or resumed, so the standby may have taken \
                 over; it serves clients once it reaches the bucket of --backup-to",
            ),
            Held { groups, after } if groups.contains(&group) || after.is_some_and(|last| group > last) => {
                Some("pontoon: a standby has fenced this cluster, or its fence is being lifted; try again")
            }
            _ => None,
        };
        while let Some(why) = self.with_state(obstacle).filter(|_| !is_stopped()) {
            if begun.elapsed() > WAIT_MAX {
                let status = FailureCause::Unavailable.mark(Status::unavailable(why));
                return Err(outcome::mark(status, outcome::NOT_EXECUTED));
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn passes(gate: &FenceGate, group: u64) -> bool {
        gate.pass(GroupId(group), || false).now_or_never().is_some_and(|passed| passed.is_ok())
    }

    #[tokio::test]
    async fn only_a_read_that_began_after_the_last_closing_opens_the_gate() {
        let gate = FenceGate::default();
        assert!(passes(&gate, 1) && gate.awaited_read().is_none());
        gate.set_standby(true);
        gate.exempt(Some(GroupId(9)));
        gate.close();
        let outdated = gate.awaited_read().expect("is closed");
        gate.close();
        gate.open(outdated);
        assert_eq!([1, 9].map(|group| passes(&gate, group)), [false, true]);
        gate.hold(Held { groups: [GroupId(2)].into(), after: Some(GroupId(3)) });
        gate.open(gate.awaited_read().expect("is closed"));
        assert_eq!([1, 2, 3, 4, 9].map(|group| passes(&gate, group)), [true, false, true, false, true]);
    }
}
