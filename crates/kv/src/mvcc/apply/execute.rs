//! Executes one command: checks it, writes its records and encodes its reply.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_node::internal::UnknownCommand;
use pontoon_node::state_machine::Committed as Entry;
use pontoon_proto::etcdserverpb::{
    AlarmResponse, AlarmType, AuthDisableResponse, CompactionRequest, CompactionResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseRevokeResponse, PutResponse,
};
use pontoon_proto::v1::RewindAction;

use super::{KeyspaceMachine, LeaseChange};
use crate::access::{Admission, OUTDATED};
use crate::auth::{self, Caller};
use crate::command::{Command, RestoreStep, decode_wrapped, encode_reply};
use crate::engine::stop::Stop;
use crate::error::{EtcdError, Fault, StoreError};
use crate::idempotency_key::IdempotencyKey;
use crate::leases::LeaseNote;
use crate::mvcc::control::FENCE_ALARM;
use crate::mvcc::edit::{delete_range, header, put};
use crate::mvcc::once::Verdict;
use crate::mvcc::restore;
use crate::mvcc::rewind;
use crate::mvcc::txn;
use crate::mvcc::writer::{LEASES_MAX, Writer};

/// The placeholder for a response that is too large to be stored for retries.
static NOT_KEPT: Bytes = Bytes::new();

impl KeyspaceMachine {
    fn end_lease(&mut self, id: i64) -> Result<Result<LeaseRevokeResponse, EtcdError>, StoreError> {
        let result = settle(lease_revoke(&mut self.writer, id))?;
        if result.is_ok() {
            self.lease_changes.push(LeaseChange::Ended { id });
        }
        Ok(result)
    }

    /// Executes a command, unless it was authorized before the last access barrier, or its idempotency key shows that it was
    /// executed before.
    pub(super) fn execute_once(&mut self, command: &Bytes, entry: &Entry) -> Result<Bytes, Stop> {
        let (id, command) = match Admission::of(command, self.writer.control.access_revision()) {
            Admission::Execute(command) => IdempotencyKey::split(&command),
            Admission::Outdated => return Ok(OUTDATED),
            Admission::Barrier(revision) => {
                let write = self.writer.control_mut().set_access_revision(revision);
                self.writer.write_control(vec![write]);
                self.shared.gate().raise(revision);
                return Ok(Bytes::new());
            }
        };
        let Some(id) = id else { return self.execute(&command, entry, entry.wants_reply) };
        match self.writer.check_duplicate(id, entry.index)? {
            Verdict::New => {
                // The response is stored for retries, which makes it part of the replicated state. Every
                // replica therefore builds it, even if no client waits there.
                let answer = self.execute(&command, entry, true)?;
                // If this store lacked the memory to build the response, store a placeholder for retries.
                // Replicas stay identical, because those that did build so large a response store the same
                // placeholder.
                let left_out = self.writer.reply.left_out;
                self.writer.remember(id, entry.index, if left_out { &NOT_KEPT } else { &answer });
                self.writer.commit_soon |= self.writer.once.is_large();
                Ok(answer)
            }
            Verdict::Done(answer) => Ok(answer),
            Verdict::Refused(e) => Ok(self.reply(entry.wants_reply, &Err::<PutResponse, _>(e))),
        }
    }

    fn execute(&mut self, command: &Bytes, entry: &Entry, wants_reply: bool) -> Result<Bytes, Stop> {
        if let Some(note) = LeaseNote::of_command(command) {
            self.lease_changes.push(LeaseChange::Note(note));
            return Ok(self.reply_done(wants_reply));
        }
        let decoded = decode_wrapped(command).map_err(|_| UnknownCommand(entry.index))?;
        Ok(self.execute_decoded(decoded, entry, wants_reply)?)
    }

    pub(super) fn execute_decoded(
        &mut self,
        (author, caller, command): (Bytes, Caller, Command),
        entry: &Entry,
        wants_reply: bool,
    ) -> Result<Bytes, StoreError> {
        self.writer.wants_reply = wants_reply;
        self.writer.unbilled.commands += 1;
        self.writer.unbilled.bytes += entry.command.as_ref().map_or(0, Bytes::len);
        self.writer.reply.begin();
        if let Err(e) = settle(self.check_command(&caller, &command))? {
            return Ok(self.reply(wants_reply, &Err::<PutResponse, _>(e)));
        }
        self.writer.author = author;
        let reply = match command {
            Command::Put(r) => {
                let result = settle(put(&mut self.writer, &r))?;
                self.reply(wants_reply, &result)
            }
            Command::DeleteRange(r) => {
                let result = settle(delete_range(&mut self.writer, &r))?;
                self.reply(wants_reply, &result)
            }
            Command::Txn(r) => {
                let result = settle(txn::execute(&mut self.writer, &r))?;
                self.reply(wants_reply, &result)
            }
            Command::Compact(r) => {
                let result = self.compact(&r);
                self.reply(wants_reply, &result)
            }
            Command::LeaseGrant(r) => {
                let result = settle(lease_grant(&mut self.writer, &r))?;
                if result.is_ok() {
                    self.lease_changes.push(LeaseChange::Granted { id: r.id, ttl_seconds: r.ttl });
                }
                self.reply(wants_reply, &result)
            }
            Command::LeaseRevoke(r) => {
                let result = self.end_lease(r.id)?;
                self.reply(wants_reply, &result)
            }
            Command::LeaseExpire { id, term } => {
                // An expiry from an earlier term is stale: the new leader may have renewed the lease.
                let result =
                    if term == entry.term.0 { self.end_lease(id)? } else { Err(EtcdError::NotLeader) };
                self.reply(wants_reply, &result)
            }
            Command::Alarm(r) => {
                let member = if r.alarm == FENCE_ALARM {
                    restore::fence_alarm(&mut self.writer, &r)
                } else {
                    self.writer.control_mut().change_alarm(&r).map(|(member, writes)| {
                        self.writer.write_control(writes);
                        member
                    })
                };
                let header = header(self.writer.revision());
                let result =
                    member.map(|member| AlarmResponse { header, alarms: member.into_iter().collect() });
                self.reply(wants_reply, &result)
            }
            Command::Quota { over, member } => {
                let writes = self.writer.control_mut().change_quota(over, member);
                self.writer.write_control(writes);
                self.reply_done(wants_reply)
            }
            Command::AutoCompact { revision } => {
                // Ignore the error: a client may have compacted further in the meantime.
                let _ = self.compact(&CompactionRequest { revision, physical: false });
                self.reply_done(wants_reply)
            }
            Command::Auth(change) => {
                let result = self.writer.control_mut().change_auth(&change).map(|writes| {
                    self.writer.write_control(writes);
                    AuthDisableResponse { header: header(self.writer.revision()) }
                });
                self.reply(wants_reply, &result)
            }
            Command::Restore(RestoreStep::Rewind(step)) => {
                let result = settle(rewind::execute(&mut self.writer, &step))?;
                self.reply(wants_reply, &result)
            }
            Command::Restore(step) => match settle(restore::execute(&mut self.writer, &step))? {
                Ok(resumes) => {
                    if resumes && matches!(step, RestoreStep::Raise { .. } | RestoreStep::PassFloor { .. }) {
                        self.shared
                            .raised_to
                            .store(self.writer.revision(), std::sync::atomic::Ordering::Release);
                    }
                    if resumes {
                        self.restored = Some(entry.term);
                    }
                    // An incoming keyspace follows the compactions of its source.
                    let submitted = self.shared.physical.wanted.load(std::sync::atomic::Ordering::Relaxed);
                    self.compacted |= resumes || self.writer.meta.compact_revision > submitted;
                    match step {
                        RestoreStep::HandOver(_) => {
                            self.reply(wants_reply, &Ok::<_, EtcdError>(self.writer.control.moves()))
                        }
                        _ => self.reply_done(wants_reply),
                    }
                }
                Err(e) => self.reply(wants_reply, &Err::<PutResponse, _>(e)),
            },
        };
        self.writer.end_of_command();
        Ok(reply)
    }

    /// Checks the caller's permissions, the alarms, and the ownership state.
    fn check_command(&mut self, caller: &Caller, command: &Command) -> Result<(), Fault> {
        let control = Arc::clone(&self.writer.control);
        control.ownership(false).admit(control.fences().next().is_some(), command)?;
        let is_rewind = matches!(command, Command::Restore(RestoreStep::Rewind(_)));
        let writer = &mut self.writer;
        auth::authorize_command(&control.auth, caller, command, &mut |lease| writer.attached_now(lease))?;
        let needs_space = match command {
            Command::Put(_) | Command::LeaseGrant(_) => true,
            Command::Txn(r) => txn::puts(r),
            // A rewind must be able to undo the writes that have filled the quota.
            Command::Restore(RestoreStep::Rewind(step)) => {
                !control.is_over_quota() && step.edits.iter().any(|edit| edit.value.is_some())
            }
            _ => false,
        };
        if needs_space && control.has_alarm(AlarmType::Nospace) {
            return Err(EtcdError::NoSpace.into());
        }
        let touches_data = needs_space
            || is_rewind
            || matches!(
                command,
                Command::DeleteRange(_) | Command::Txn(_) | Command::Compact(_) | Command::LeaseRevoke(_)
            );
        if touches_data && control.has_alarm(AlarmType::Corrupt) {
            return Err(EtcdError::Corrupt.into());
        }
        Ok(())
    }

    /// Encodes a successful reply that has only a header.
    fn reply_done(&mut self, wanted: bool) -> Bytes {
        let done = AuthDisableResponse { header: header(self.writer.revision()) };
        self.reply(wanted, &Ok::<_, EtcdError>(done))
    }

    fn reply(&mut self, wanted: bool, result: &Result<impl prost::Message, EtcdError>) -> Bytes {
        if !wanted {
            return Bytes::new();
        }
        if let (Ok(_), Some(left_out)) = (result, self.writer.reply.refusal()) {
            return encode_reply(&mut self.replies, &Err::<PutResponse, _>(left_out));
        }
        let bytes = encode_reply(&mut self.replies, result);
        self.writer.reply.meter.hold(bytes)
    }

    fn compact(&mut self, r: &CompactionRequest) -> Result<CompactionResponse, EtcdError> {
        let meta = &mut self.writer.meta;
        if r.revision <= meta.compact_revision {
            return Err(EtcdError::Compacted);
        }
        if r.revision > meta.revision {
            return Err(EtcdError::FutureRevision);
        }
        meta.compact_revision = r.revision;
        self.compacted = true;
        Ok(CompactionResponse { header: header(self.writer.meta.revision) })
    }
}

/// Whether a command only deletes, compacts or changes an alarm. These are the commands that recover from a full disk.
pub(super) fn frees_space(command: &Bytes) -> bool {
    match decode_wrapped(&IdempotencyKey::split(command).1).map(|(_, _, command)| command) {
        Ok(Command::Txn(r)) => !txn::puts(&r),
        Ok(Command::Restore(RestoreStep::Rewind(step))) => step.action() == RewindAction::Discard,
        // A keyspace can move away from a full disk.
        Ok(Command::Restore(
            RestoreStep::HandOver(_)
            | RestoreStep::Fence { .. }
            | RestoreStep::RaiseTerm(_)
            | RestoreStep::PassFloor { .. },
        )) => true,
        Ok(Command::Put(_) | Command::LeaseGrant(_) | Command::Auth(_) | Command::Restore(_)) => false,
        // Renewals need notes, and a full disk must not end leases.
        Err(_) => LeaseNote::of_command(command).is_some(),
        Ok(
            Command::DeleteRange(_)
            | Command::Compact(_)
            | Command::AutoCompact { .. }
            | Command::LeaseRevoke(_)
            | Command::LeaseExpire { .. }
            | Command::Alarm(_)
            | Command::Quota { .. },
        ) => true,
    }
}

/// Separates a request's error, which becomes the reply, from an engine error, which stops the state machine.
fn settle<T>(result: Result<T, Fault>) -> Result<Result<T, EtcdError>, StoreError> {
    match result {
        Ok(done) => Ok(Ok(done)),
        Err(Fault::Request(e)) => Ok(Err(e)),
        // Cannot happen: a response that exceeds its memory budget is omitted instead (`Writer::replying`).
        Err(Fault::Answer(fault)) => {
            Err(StoreError::damaged(format!("a command exceeded its response memory: {fault:?}")))
        }
        Err(Fault::Store(e)) => Err(e),
    }
}

fn lease_grant(w: &mut Writer, r: &LeaseGrantRequest) -> Result<LeaseGrantResponse, Fault> {
    // Lease lookups read only committed state, so commit first.
    w.commit()?;
    if r.id == 0 || w.lease_exists(r.id)? {
        return Err(EtcdError::LeaseExists.into());
    }
    if w.lease_count() >= LEASES_MAX {
        return Err(EtcdError::TooManyLeases.into());
    }
    w.grant(r.id, r.ttl);
    w.commit_soon = true;
    Ok(LeaseGrantResponse { header: header(w.revision()), id: r.id, ttl: r.ttl, error: String::new() })
}

fn lease_revoke(w: &mut Writer, id: i64) -> Result<LeaseRevokeResponse, Fault> {
    w.commit()?;
    if !w.lease_exists(id)? {
        return Err(EtcdError::LeaseNotFound.into());
    }
    w.delete_attached(id)?;
    w.revoke(id);
    w.commit_soon = true;
    Ok(LeaseRevokeResponse { header: header(w.revision()) })
}
