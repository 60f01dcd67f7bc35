//! Applies the steps that load a keyspace, and those that change its ownership state (`ownership.rs`).
//!
//! The data goes through the Raft log like any command, so all replicas get the same state, and a restart or a snapshot during the
//! load loses nothing. The keyspace rejects all clients until it is opened, so a partial state is never visible.
//!
//! To replace an abandoned load, the caller first gives it up with a step of its own. It can then never finish, and the keyspace
//! can be deleted safely. Alarms are not loaded, nor are idempotency records, whose keys refer to another log.

use bytes::Bytes;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::{AlarmMember, AlarmRequest};
use pontoon_proto::v1::{FollowRequest, HandOverRequest};
use prost::Message as _;

use crate::command::RestoreStep;
use crate::error::{EtcdError, Fault, StoreError};
use crate::mvcc::writer::Writer;
use crate::mvcc::{compat, replay};
use crate::ownership::{self, Event, Load};

/// Leaves room for later terms, whatever a loaded file claims.
const TERM_BASE_MAX: u64 = 1 << 62;

fn change(w: &mut Writer, event: Event) -> Result<(), EtcdError> {
    let after = ownership::next(&w.control.records(), event)?;
    let writes = w.control_mut().set_records(after);
    w.write_control(writes);
    Ok(())
}

/// Executes a step. Returns true if the keyspace resumes service, so that its leases must restart.
pub(crate) fn execute(w: &mut Writer, step: &RestoreStep) -> Result<bool, Fault> {
    let before = w.control.restore();
    let compact_revision = before.map_or(-1, |load| load.compact_revision);
    match *step {
        RestoreStep::Begin { revision, compact_revision, attempt } => {
            let auth = &w.control.auth;
            let is_blank = w.meta.revision == 1
                && w.meta.compact_revision < 0
                && w.lease_count() == 0
                && !auth.is_enabled()
                && auth.revision() == 1;
            let load = Load { revision, compact_revision, attempt, ..Load::default() };
            change(w, Event::Begin { load, is_blank })?;
            w.meta.revision = revision;
        }
        RestoreStep::GoOn { pieces } => {
            change(w, Event::Follow { pieces })?;
            w.meta.compact_revision = compact_revision;
        }
        RestoreStep::Follow(ref request) => advance(w, |w, now| follow(w, request, now))?,
        RestoreStep::Piece { number, ref frames } => {
            advance(w, |w, now| compat::fill(w, number, frames, now))?;
        }
        RestoreStep::End { pieces } => {
            change(w, Event::Open { pieces })?;
            w.meta.compact_revision = compact_revision;
            return Ok(true);
        }
        RestoreStep::GiveUp { attempt, pieces } => change(w, Event::GiveUp { attempt, pieces })?,
        RestoreStep::Fence { id, is_set } => change(w, Event::Fence { id, is_set })?,
        RestoreStep::HandOver(step) => return hand_over(w, step),
        // A recovery appends its raise only once, and must not displace the id of a standby's raise.
        RestoreStep::Raise { id: 0, by } => {
            skip_revisions(w, by)?;
            return Ok(true);
        }
        RestoreStep::Raise { id, by } if id > w.control.raised() => {
            skip_revisions(w, by)?;
            let write = w.control_mut().set_raised(id);
            w.write_control(vec![write]);
            return Ok(true);
        }
        RestoreStep::RaiseTerm(base) => raise_term(w, base),
        RestoreStep::PassFloor { serial, revision, term_base } if serial > w.control.passed_floor() => {
            return Ok(pass_floor(w, serial, revision, term_base)?);
        }
        RestoreStep::Raise { .. } | RestoreStep::PassFloor { .. } => {}
        RestoreStep::Rewind(_) => unreachable!("`rewind::execute` applies rewinds"),
    }
    Ok(false)
}

/// Adds data to an incoming keyspace. `apply` returns the new progress.
fn advance(
    w: &mut Writer,
    apply: impl FnOnce(&mut Writer, Load) -> Result<Load, Fault>,
) -> Result<(), Fault> {
    let now = w.control.restore().ok_or(EtcdError::RestorePiece)?;
    if now.given_up {
        return Err(EtcdError::RestoreGivenUp.into());
    }
    let after = apply(w, now)?;
    w.commit_soon = true;
    Ok(change(w, Event::Advance(after))?)
}

fn follow(w: &mut Writer, request: &Bytes, now: Load) -> Result<Load, Fault> {
    let request = FollowRequest::decode(request.clone()).ok().filter(|_| now.follows);
    let request = request.ok_or(EtcdError::RestorePiece)?;
    match &request.replay {
        Some(replay) => replay::execute(w, replay, now),
        None => compat::follow(w, &request, now),
    }
}

/// Executes a step of a move. Returns true if it lifts a fence.
fn hand_over(w: &mut Writer, step: HandOverRequest) -> Result<bool, Fault> {
    let was_fenced = w.control.moves().fence != 0;
    let is_lifted = was_fenced && ownership::next(&w.control.records(), Event::Move(step))?.moves.fence == 0;
    // This commits, so it comes first: no reader may see the keyspace serve at its old revision.
    if is_lifted && step.raise_by > 0 {
        skip_revisions(w, step.raise_by)?;
    }
    change(w, Event::Move(step))?;
    Ok(is_lifted)
}

/// Executes the alarm command in which a standby's fence is proposed. Returns the affected alarm, as etcd does.
pub(crate) fn fence_alarm(w: &mut Writer, request: &AlarmRequest) -> Result<Option<AlarmMember>, EtcdError> {
    let AlarmRequest { action, member_id: id, alarm } = *request;
    let is_set = match AlarmAction::try_from(action) {
        Ok(AlarmAction::Activate) => true,
        Ok(AlarmAction::Deactivate) if w.control.fences().any(|fence| fence == id) => false,
        _ => return Ok(None),
    };
    change(w, Event::Fence { id, is_set })?;
    Ok(Some(AlarmMember { member_id: id, alarm }))
}

fn raise_term(w: &mut Writer, base: u64) {
    if base > w.control.term_base() {
        let write = w.control_mut().set_term_base(base.min(TERM_BASE_MAX));
        w.write_control(vec![write]);
    }
}

/// Makes sure that no revision before `revision` can be read or watched. Returns true if that has raised the revision.
fn pass_floor(w: &mut Writer, serial: u64, revision: i64, term_base: u64) -> Result<bool, StoreError> {
    let is_raised = revision > w.meta.revision;
    if is_raised {
        skip_revisions(w, revision.abs_diff(w.meta.revision))?;
    } else if revision > w.meta.compact_revision.max(0) {
        w.meta.compact_revision = revision;
    }
    raise_term(w, term_base);
    let write = w.control_mut().set_passed_floor(serial);
    w.write_control(vec![write]);
    w.commit_soon = true;
    Ok(is_raised)
}

/// Raises the revision by `by`, and compacts to it.
fn skip_revisions(w: &mut Writer, by: u64) -> Result<(), StoreError> {
    w.commit()?;
    // Leave revisions for the keyspace's later writes.
    let revision = w.meta.revision.saturating_add_unsigned(by).min(i64::MAX / 2).max(w.meta.revision);
    (w.meta.revision, w.meta.compact_revision) = (revision, revision);
    w.commit_soon = true;
    Ok(())
}

#[cfg(test)]
mod tests;
