//! Applies the steps that restore a saved keyspace into a new one.
//!
//! The chunks go through the Raft log like any command, so all replicas get the same state, and a restart or a snapshot
//! during the restore loses nothing. The keyspace rejects all clients until the last chunk is applied
//! (`Control::restore`), so a partial state is never visible. An import also applies the live changes of its source
//! (`follow.rs`) before it opens.
//!
//! To retry an abandoned restore, the caller first aborts it with a step of its own. It can then never finish, and the
//! keyspace can be deleted safely. Alarms are not restored, nor are idempotency records, whose keys refer to another
//! log.

use bytes::{Bytes, BytesMut};

use crate::command::RestoreStep;
use crate::error::{EtcdError, Fault, StoreError};
use crate::mvcc::control::{Control, Restore, is_restored};
use crate::mvcc::follow;
use crate::mvcc::frames::{self, TAG_CONTROL, TAG_LEASE, TAG_VERSION};
use crate::mvcc::writer::{self, Writer};

/// Executes one step of a restore. Returns true if it finishes the restore.
pub(crate) fn execute(w: &mut Writer, step: &RestoreStep) -> Result<bool, Fault> {
    let under_way = w.control.restore();
    match (step, under_way) {
        (RestoreStep::GiveUp { attempt, pieces }, Some(now))
            if now.attempt == *attempt && now.pieces == *pieces =>
        {
            w.note_restore(Some(Restore { given_up: true, ..now }));
            Ok(false)
        }
        (RestoreStep::GiveUp { .. }, _) => Err(EtcdError::RestoreGoesOn.into()),
        (RestoreStep::Begin { .. }, _) => begin(w, step, under_way),
        (_, Some(now)) if now.given_up => Err(EtcdError::RestoreGivenUp.into()),
        (RestoreStep::Follow(changes), Some(now)) if now.follows => {
            let now = follow::execute(w, changes, now)?;
            w.note_restore(Some(now));
            w.commit_soon = true;
            Ok(false)
        }
        (RestoreStep::GoOn { pieces }, Some(now)) if *pieces == now.pieces => {
            w.meta.compact_revision = now.compact_revision;
            w.note_restore(Some(Restore { follows: true, ..now }));
            Ok(false)
        }
        (RestoreStep::Piece { number, .. }, Some(now)) if *number < now.pieces => Ok(false),
        (RestoreStep::Piece { number, frames }, Some(mut now)) if *number == now.pieces && !now.follows => {
            fill(w, frames, &mut now)?;
            now.pieces += 1;
            w.note_restore(Some(now));
            w.commit_soon = true;
            Ok(false)
        }
        (RestoreStep::End { pieces }, Some(now)) if *pieces == now.pieces => {
            w.meta.compact_revision = now.compact_revision;
            w.note_restore(None);
            Ok(true)
        }
        _ => Err(EtcdError::RestorePiece.into()),
    }
}

/// Executes [`RestoreStep::Raise`]. Returns false if the keyspace has applied it before.
pub(crate) fn raise(w: &mut Writer, id: u64, by: u64) -> Result<bool, StoreError> {
    if id <= w.control.raised() {
        return Ok(false);
    }
    skip_revisions(w, by)?;
    let write = w.control_mut().set_raised(id);
    w.write_control(vec![write]);
    Ok(true)
}

/// Raises the revision by `by`, and compacts to it.
pub(super) fn skip_revisions(w: &mut Writer, by: u64) -> Result<(), StoreError> {
    w.commit()?;
    // Leave revisions for the keyspace's later writes.
    let revision = w.meta.revision.saturating_add_unsigned(by).min(i64::MAX / 2).max(w.meta.revision);
    (w.meta.revision, w.meta.compact_revision) = (revision, revision);
    w.commit_soon = true;
    Ok(())
}

/// Executes the first step of a restore. Only a keyspace that has never been written to accepts it.
fn begin(w: &mut Writer, step: &RestoreStep, under_way: Option<Restore>) -> Result<bool, Fault> {
    let RestoreStep::Begin { revision, compact_revision, attempt } = step else {
        return Err(EtcdError::RestorePiece.into());
    };
    let begun = Restore {
        revision: *revision,
        compact_revision: *compact_revision,
        attempt: *attempt,
        ..Restore::default()
    };
    if under_way == Some(begun) {
        return Ok(false);
    }
    let auth = &w.control.auth;
    let is_new = w.meta.revision == 1
        && w.meta.compact_revision < 0
        && w.lease_count() == 0
        && !auth.is_enabled()
        && auth.revision() == 1;
    if under_way.is_some() || !is_new || *revision < 1 || compact_revision > revision {
        return Err(EtcdError::NotEmpty.into());
    }
    w.meta.revision = *revision;
    w.note_restore(Some(begun));
    Ok(false)
}

fn fill(w: &mut Writer, frames: &Bytes, now: &mut Restore) -> Result<(), Fault> {
    let out_of_order = |_| Fault::Request(EtcdError::RestorePiece);
    // Validate all records of the restore's chunk before writing any of them.
    let mut buffer = BytesMut::from(&frames[..]);
    let mut whole = Vec::new();
    let mut last = now.last;
    let mut control = Control::default();
    while !buffer.is_empty() {
        let frame = frames::take_frame(&mut buffer).map_err(out_of_order)?.ok_or(EtcdError::RestorePiece)?;
        match frame.tag {
            TAG_VERSION => {
                frames::check_version(frame.key(), frame.value(), &mut last, now.revision)
                    .map_err(out_of_order)?;
            }
            TAG_LEASE if writer::is_lease_record(frame.key(), frame.value()) => {}
            TAG_CONTROL if is_restored(frame.key()) => {
                control.load(frame.key(), frame.value()).map_err(|_| EtcdError::RestorePiece)?;
            }
            _ => return Err(EtcdError::RestorePiece.into()),
        }
        whole.push(frame);
    }
    for frame in whole {
        match frame.tag {
            TAG_VERSION => {
                let version = frames::check_version(frame.key(), frame.value(), &mut now.last, now.revision)
                    .map_err(out_of_order)?;
                w.restore_version(now.last, &version, frame.value());
                if !version.author.is_empty() && w.control.restored_authors() == 0 {
                    let write = w.control_mut().set_restored_authors(now.revision);
                    w.write_control(vec![write]);
                }
            }
            TAG_LEASE => w.restore_lease(frame.key(), frame.value()),
            _ => w.restore_control(frame.key(), frame.value())?,
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "restore_test.rs"]
mod tests;
