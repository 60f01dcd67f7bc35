//! Orders calls with the changes of their group's access, for keyspaces and logs. `docs/src/contributing/access.md` has the design.
//!
//! The host authorizes calls by records that are outside the group, and that have a rising *access revision*. A *barrier* in the
//! group's log names a revision. After the barrier, the group serves no call that was authorized by an earlier revision:
//!
//! - A client's command carries its revision, and the state machine rejects an earlier one.
//! - A read or a stream compares its revision with the replica's, after it has read.
//!
//! In both cases the call waits until its store has the revision, and is authorized again.
//!
//! ```text
//! barrier         = FORMAT KIND_BARRIER revision:varint
//! stamped command = FORMAT KIND_STAMPED revision:varint command
//! ```

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Extensions;
use pontoon_raft_core::types::GroupId;
use tonic::Status;

use crate::command::FORMAT;
use crate::db::{put_varint, take_varint};
use crate::error::outcome;

const KIND_BARRIER: u8 = 30;
/// The outermost wrapper, so that a rejection is not remembered under the command's idempotency key.
pub(crate) const KIND_STAMPED: u8 = 31;
/// The longest prefix of a stamped command.
const STAMP_BYTES_MAX: usize = 2 + 10;

/// The reply to a command whose revision is too early. No other reply of a keyspace or a log begins with its first byte.
pub(crate) const OUTDATED: Bytes = Bytes::from_static(&[0xff, KIND_STAMPED]);

/// The key of the record in the table `control` that has the revision of the last barrier.
pub(crate) const RECORD: u8 = b'g';

/// Returns the command that puts a barrier into the log of a keyspace or a log. It needs the cluster version 0.5.
#[must_use]
pub fn barrier(revision: u64) -> Bytes {
    let mut out = vec![FORMAT, KIND_BARRIER];
    put_varint(&mut out, revision);
    out.into()
}

fn stamped(revision: u64, command: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(STAMP_BYTES_MAX + command.len());
    out.extend_from_slice(&[FORMAT, KIND_STAMPED]);
    put_varint(&mut out, revision);
    out.extend_from_slice(command);
    out.into()
}

/// A state machine's decision on a committed command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Execute this command, which has no stamp.
    Execute(Bytes),
    /// Reply with [`OUTDATED`].
    Outdated,
    /// Store this revision, which is at least the current one.
    Barrier(u64),
}

impl Admission {
    /// Decides on a command. `revision` is that of the group's last barrier.
    pub(crate) fn of(command: &Bytes, revision: u64) -> Self {
        if let [FORMAT, kind @ (KIND_BARRIER | KIND_STAMPED), body @ ..] = &command[..]
            && let mut rest = body
            && let Some(own) = take_varint(&mut rest)
        {
            return match *kind {
                KIND_BARRIER => Self::Barrier(own.max(revision)),
                _ if own < revision => Self::Outdated,
                _ => Self::Execute(command.slice_ref(rest)),
            };
        }
        Self::Execute(command.clone())
    }

    /// Returns whether a full disk admits a command: a barrier, or one that `frees_space`.
    pub(crate) fn fits_full_disk(command: &Bytes, frees_space: impl FnOnce(&Bytes) -> bool) -> bool {
        match Self::of(command, 0) {
            Self::Execute(command) => frees_space(&command),
            Self::Outdated | Self::Barrier(_) => true,
        }
    }
}

/// One replica's view of its group's barriers.
#[derive(Debug)]
pub struct AccessGate {
    group: GroupId,
    revision: AtomicU64,
    writes: AtomicUsize,
}

impl AccessGate {
    pub(crate) fn new(group: GroupId) -> Self {
        Self { group, revision: AtomicU64::new(0), writes: AtomicUsize::new(0) }
    }

    /// Returns the revision of the last barrier that this replica has reached.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Must be called before readers can see any entry that follows the barrier.
    pub(crate) fn raise(&self, revision: u64) {
        self.revision.fetch_max(revision, Ordering::AcqRel);
    }

    /// Returns whether a client's command is in flight from this store. A command that begins later is authorized later.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        self.writes.load(Ordering::SeqCst) > 0
    }
}

/// Counts a command in [`AccessGate::has_writes`].
struct Write<'a>(&'a AccessGate);

impl<'a> Write<'a> {
    fn begin(gate: &'a AccessGate) -> Self {
        gate.writes.fetch_add(1, Ordering::SeqCst);
        Self(gate)
    }
}

impl Drop for Write<'_> {
    fn drop(&mut self) {
        self.0.writes.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The host's decision that a call may run.
pub trait Authorizer: Send + Sync + 'static {
    /// Checks that the call may still use `group`, and returns the access revision of that decision. It is `None` until the cluster
    /// version is 0.5.
    ///
    /// # Errors
    /// The call must end with this status.
    fn check(&self, group: GroupId) -> Result<Option<u64>, Status>;

    /// Returns the latest revision by which the call was authorized.
    fn revision(&self) -> u64;

    /// Waits until [`check`](Self::check) decides by `revision` or a later one.
    ///
    /// # Errors
    /// The revision is not available.
    fn catch_up(&self, revision: u64) -> BoxFuture<'_, Result<(), Status>>;
}

/// A request extension: the call's [`Authorizer`]. A call without one, such as a store's own, passes every barrier.
#[derive(Clone, Default)]
pub struct Authorization(pub Option<Arc<dyn Authorizer>>);

impl fmt::Debug for Authorization {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authorization").finish_non_exhaustive()
    }
}

impl Authorization {
    /// Returns the authorization of the request with these extensions.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    /// Returns the revision that goes with the call to another store.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        self.0.as_ref().map(|authorizer| authorizer.revision())
    }

    /// Checks that the call is authorized as of the replica's last barrier, and returns the revision of that decision.
    ///
    /// # Errors
    /// The call has lost its access, or its store cannot learn of the change.
    pub async fn confirm(&self, gate: &AccessGate) -> Result<Option<u64>, Status> {
        let Some(authorizer) = &self.0 else { return Ok(None) };
        loop {
            let (required, revision) = (gate.revision(), authorizer.check(gate.group)?);
            if revision.unwrap_or(0) >= required {
                return Ok(revision);
            }
            authorizer.catch_up(required).await?;
        }
    }

    /// Replicates a client's command by `propose`, and returns the reply. If a barrier overtakes the command, the call is authorized
    /// again, and the command is repeated.
    ///
    /// # Errors
    /// As for [`confirm`](Self::confirm), or the error of `propose`.
    pub async fn propose<F: Future<Output = Result<Bytes, Status>>>(
        &self,
        gate: &AccessGate,
        mut command: Bytes,
        propose: impl Fn(Bytes) -> F,
    ) -> Result<Bytes, Status> {
        let _write = Write::begin(gate);
        loop {
            let confirmed = self.confirm(gate).await;
            let revision = confirmed.map_err(|status| outcome::mark(status, outcome::NOT_EXECUTED))?;
            let proposed = revision.map_or_else(|| command.clone(), |revision| stamped(revision, &command));
            // Keep only one copy while the proposal waits.
            command = proposed.slice(proposed.len() - command.len()..);
            let reply = propose(proposed).await?;
            if reply == OUTDATED {
                continue;
            }
            // A store that has missed the finalization of an upgrade cannot stamp its commands, so they pass a barrier.
            if revision.is_none() && gate.revision() > 0 {
                self.confirm(gate).await.map_err(|mut status| {
                    status.metadata_mut().remove(outcome::METADATA);
                    status
                })?;
            }
            return Ok(reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use pontoon_node::state_machine::{Committed, StateMachine};
    use pontoon_raft_core::types::{EntryId, LogIndex, Term};

    use super::*;
    use crate::db::simulated_disk::Disk;
    use crate::idempotency_key::IdempotencyKey;
    use crate::log::Append;
    use crate::mvcc::test_store::{open, put};

    fn apply(machine: &mut dyn StateMachine, command: Bytes) -> Bytes {
        let (index, command) = (machine.applied().next(), Some(command));
        let entry = Committed { index, term: Term(1), id: EntryId::NONE, command, wants_reply: true };
        machine.apply(&[entry]).unwrap().remove(0)
    }

    fn send_snapshot(from: &mut dyn StateMachine, to: &mut dyn StateMachine) {
        let (mut reader, mut sink) = (from.snapshot().unwrap(), to.stage(from.applied()).unwrap());
        while let Some(chunk) = reader.read().unwrap() {
            sink.write(chunk).unwrap();
        }
        sink.finish().unwrap();
        to.activate(from.applied()).unwrap();
    }

    /// `open` opens the machine of a group, and returns the revision of its gate too.
    fn check_barrier(open: impl Fn(u64) -> (Box<dyn StateMachine>, Box<dyn Fn() -> u64>), command: &Bytes) {
        let (mut machine, revision) = open(11);
        apply(&mut *machine, barrier(7));
        apply(&mut *machine, barrier(5));
        assert_eq!((revision(), apply(&mut *machine, stamped(6, command))), (7, OUTDATED));
        drop(machine);
        let ((mut reopened, revision), (mut other, revision_of_other)) = (open(11), open(12));
        send_snapshot(&mut *reopened, &mut *other);
        assert_eq!([revision(), revision_of_other()], [7, 7]);
        for mut machine in [reopened, other] {
            assert_eq!(apply(&mut *machine, stamped(6, command)), OUTDATED);
            assert_ne!(apply(&mut *machine, stamped(7, command)), OUTDATED);
            assert_eq!(machine.applied(), LogIndex(5));
        }
    }

    #[test]
    fn a_barrier_rejects_earlier_commands_after_a_restart_and_in_a_snapshot() {
        Disk::run(|_| {
            let (engine, _machine) = open();
            let key = IdempotencyKey::parse(b"00000000000000010000000000000001").unwrap();
            let open_keyspace = |group| {
                let machine = engine.open_keyspace(GroupId(group)).unwrap();
                let keyspace = machine.keyspace();
                (Box::new(machine) as _, Box::new(move || keyspace.gate().revision()) as _)
            };
            check_barrier(open_keyspace, &key.name(&put("k", "v").encode()));
            let open_log = |group| {
                let machine = engine.open_log(GroupId(100 + group)).unwrap();
                let log = machine.state();
                (Box::new(machine) as _, Box::new(move || log.gate().revision()) as _)
            };
            check_barrier(
                open_log,
                &Append { id: EntryId(1), prerequisite: None, data: "v".into() }.encode(),
            );
        });
    }

    /// A store whose caller loses its access at the revision `revoked`.
    struct Store {
        revision: AtomicU64,
        revoked: u64,
    }

    impl Authorizer for Store {
        fn check(&self, _: GroupId) -> Result<Option<u64>, Status> {
            let revision = Some(self.revision()).filter(|revision| *revision < self.revoked);
            revision.map(Some).ok_or_else(|| Status::permission_denied("revoked"))
        }

        fn revision(&self) -> u64 {
            self.revision.load(Ordering::Relaxed)
        }

        fn catch_up(&self, revision: u64) -> BoxFuture<'_, Result<(), Status>> {
            self.revision.store(revision, Ordering::Relaxed);
            Box::pin(async { Ok(()) })
        }
    }

    #[tokio::test]
    async fn a_command_that_a_barrier_overtakes_is_repeated_only_if_it_is_still_authorized() {
        for (revoked, expected) in [(2, vec![]), (3, vec![Bytes::from("put")])] {
            let (gate, executed) = (AccessGate::new(GroupId(1)), Mutex::new(Vec::new()));
            let propose = |command: Bytes| {
                assert!(gate.has_writes());
                gate.raise(2);
                std::future::ready(Ok(match Admission::of(&command, 2) {
                    Admission::Execute(command) => {
                        executed.lock().unwrap().push(command);
                        Bytes::new()
                    }
                    _ => OUTDATED,
                }))
            };
            let authorization = Authorization(Some(Arc::new(Store { revision: 1.into(), revoked })));
            let reply = authorization.propose(&gate, "put".into(), propose).await;
            assert_eq!((reply.is_ok(), gate.has_writes()), (!expected.is_empty(), false));
            assert_eq!(*executed.lock().unwrap(), expected);
        }
    }
}
