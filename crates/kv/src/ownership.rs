//! A keyspace's ownership state: whether this cluster is loading the keyspace, serves it, or has given it up.
//!
//! ```text
//!               Begin           Open           Fence, Move(Fence)
//!   (blank) ----------> Incoming ----> Serving ------------------> Left
//!                          |              ^    Unfence, Move(Cancel) |
//!                   GiveUp v              +--------------------------+
//!                Incoming(Abandoned)
//! ```
//!
//! [`Records`] is the stored form, which every release since 0.3 shares. [`next`] is the only function that changes it, and
//! [`Ownership`] is the only interpretation of it. Any event may arrive late or twice, because the command that sends it can be
//! killed and run again. `docs/src/contributing/ownership.md` has the protocols.

use std::collections::BTreeSet;

use pontoon_proto::v1::{HandOverAction, HandOverRequest, LookResponse, MoveState, Place, UnfinishedRestore};

use crate::command::{Command, RestoreStep};
use crate::error::EtcdError;
use crate::mvcc::records::Revision;

/// The bit that is set in the id of a move, and clear in that of a standby's fence.
#[doc(hidden)]
pub const MOVE_FENCE: u64 = 1 << 63;

/// Whether a cluster serves a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// A restore, clone, import, standby or move is loading it. It has never served a client here.
    Incoming(Stage),
    /// It serves clients.
    Serving,
    /// Another cluster may serve it.
    Left(Departure),
}

/// The progress of an incoming keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The registry announces a load, which has not begun.
    Announced,
    /// It is receiving a saved state.
    Loading,
    /// It takes the changes of a live source until it is opened.
    Following,
    /// Its load was given up, so it can only be deleted.
    Abandoned,
}

/// The way in which a keyspace has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// A standby has fenced it.
    Standby,
    /// A move has fenced it, and may have opened its copy.
    Moving,
    /// A move is finished.
    Moved,
}

/// The command that loads an incoming keyspace. The highest bits of the load's attempt id record it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loader {
    /// A restore or a clone.
    Restore,
    /// An import from a running etcd.
    Import,
    /// A move.
    Move,
    /// A standby.
    Standby,
}

impl Loader {
    /// The highest 16 bits of the attempt id of a restore or a clone.
    pub const RESTORE_MARK: u64 = 0xe7cf;
    /// The same for an import that copies the etcd's users.
    pub const IMPORT_WITH_USERS_MARK: u64 = 0xe7ce;
    /// The same for any other import.
    pub const IMPORT_MARK: u64 = 0xe7cd;

    /// Interprets the attempt id of a load that takes `Restore.Follow`.
    #[must_use]
    pub fn of(attempt: u64) -> Self {
        match attempt >> 48 {
            Self::RESTORE_MARK => Self::Restore,
            Self::IMPORT_WITH_USERS_MARK | Self::IMPORT_MARK => Self::Import,
            _ if attempt & MOVE_FENCE != 0 => Self::Move,
            _ => Self::Standby,
        }
    }
}

/// Whether an incoming keyspace has a state that its source once had: it is loaded, and no piece is half applied.
#[must_use]
pub fn is_consistent(load: &UnfinishedRestore) -> bool {
    load.pieces > 0 && load.last.unwrap_or_default().revision <= load.revision
}

impl Stage {
    /// The stage of a load that has begun.
    #[must_use]
    pub fn of(load: &UnfinishedRestore) -> Self {
        match Loader::of(load.attempt) {
            _ if load.given_up => Self::Abandoned,
            _ if !load.follows => Self::Loading,
            Loader::Restore => Self::Loading,
            Loader::Import if load.pieces > 0 && !is_consistent(load) => Self::Loading,
            _ => Self::Following,
        }
    }
}

impl Ownership {
    /// `is_announced` says that the keyspace is blank, and that the registry announces a load.
    pub(crate) fn new(load: Option<Load>, is_announced: bool, is_fenced: bool, moves: MoveState) -> Self {
        Self::of(&LookResponse {
            restore: load.map(Into::into),
            awaits_restore: is_announced,
            fenced: is_fenced,
            move_state: Some(moves),
            ..LookResponse::default()
        })
    }

    /// The state of a keyspace that `Restore.Look` has described, at a store of any release.
    #[must_use]
    pub fn of(found: &LookResponse) -> Self {
        match (&found.restore, found.move_state.unwrap_or_default()) {
            (Some(load), _) => Self::Incoming(Stage::of(load)),
            _ if found.awaits_restore => Self::Incoming(Stage::Announced),
            _ if !found.fenced => Self::Serving,
            (_, MoveState { finished: true, .. }) => Self::Left(Departure::Moved),
            (_, MoveState { fence: 0, .. }) => Self::Left(Departure::Standby),
            _ => Self::Left(Departure::Moving),
        }
    }

    /// Whether the keyspace is [`Self::Incoming`].
    #[must_use]
    pub fn is_incoming(self) -> bool {
        matches!(self, Self::Incoming(_))
    }

    /// Returns the error for a client, unless the keyspace serves.
    pub(crate) fn check_serves(self) -> Result<(), EtcdError> {
        match self {
            Self::Incoming(_) => Err(EtcdError::Restoring),
            Self::Serving => Ok(()),
            Self::Left(_) => Err(EtcdError::Fenced),
        }
    }

    /// Decides whether the state machine executes a command. A standby's fence can stop an incoming keyspace too, so that it is
    /// never opened: `is_fenced` says that.
    pub(crate) fn admit(self, is_fenced: bool, command: &Command) -> Result<(), EtcdError> {
        use RestoreStep::{Fence, GiveUp, HandOver, PassFloor, Raise, RaiseTerm, Rewind};
        let is_admitted = match (self, command) {
            (Self::Serving, _) | (_, Command::Restore(Fence { .. } | RaiseTerm(_))) => true,
            (Self::Incoming(_), Command::Restore(Raise { .. } | HandOver(_) | Rewind(_))) => false,
            (Self::Incoming(_), Command::Restore(PassFloor { revision: 1.., .. })) => false,
            (Self::Incoming(_), Command::Restore(GiveUp { .. })) => true,
            (Self::Incoming(_), Command::Restore(_)) if is_fenced => return Err(EtcdError::Fenced),
            (Self::Incoming(_), Command::Restore(_))
            | (Self::Left(_), Command::Restore(Raise { .. } | HandOver(_)))
            | (Self::Left(_), Command::Alarm(_) | Command::Quota { .. }) => true,
            _ => false,
        };
        if is_admitted { Ok(()) } else { self.check_serves() }
    }
}

/// The stored progress of an incoming keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// The number of requests that were applied.
    pub(crate) pieces: u64,
    /// The revision of the last key version that was written.
    pub(crate) last: Revision,
    /// The revision of the last state that is completely loaded.
    pub(crate) revision: i64,
    /// The keyspace's compacted revision after the load, or -1 if its source was never compacted.
    pub(crate) compact_revision: i64,
    /// The id of this attempt. It keeps the data of different attempts from being mixed.
    pub(crate) attempt: u64,
    /// The load was aborted and accepts no more steps. The keyspace is about to be deleted.
    pub(crate) given_up: bool,
    /// The load takes `Restore.Follow`.
    pub(crate) follows: bool,
}

impl From<Load> for UnfinishedRestore {
    fn from(load: Load) -> Self {
        let Load { pieces, last, revision, compact_revision: _, attempt, given_up, follows } = load;
        let last = Some(Place { revision: last.main, number: last.sub });
        Self { attempt, pieces, revision, given_up, follows, last }
    }
}

/// The stored form of the state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Records {
    pub(crate) load: Option<Load>,
    /// The ids of the fences of standbys and of a move.
    pub(crate) fences: BTreeSet<u64>,
    pub(crate) moves: MoveState,
}

/// A request to change the state.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// Begins a load. Only a keyspace that has never been written to accepts it.
    Begin { load: Load, is_blank: bool },
    /// Lets the load take `Restore.Follow`. `pieces` is the number of requests that the sender knows of, here and below.
    Follow { pieces: u64 },
    /// Records that the load has applied data.
    Advance(Load),
    /// Ends the load, so that the keyspace serves.
    Open { pieces: u64 },
    /// Makes sure that the load is never opened.
    GiveUp { attempt: u64, pieces: u64 },
    /// Sets or lifts a standby's fence.
    Fence { id: u64, is_set: bool },
    /// A step of a move, at the cluster that the keyspace leaves.
    Move(HandOverRequest),
}

/// Returns the records after an event that [`Ownership::admit`] has admitted.
pub(crate) fn next(now: &Records, event: Event) -> Result<Records, EtcdError> {
    let mut after = now.clone();
    match (event, now.load) {
        (Event::Fence { id, is_set: true }, _) => _ = after.fences.insert(id),
        (Event::Fence { id, is_set: false }, _) => _ = after.fences.remove(&id),
        (Event::Move(step), _) => {
            after.moves = next_move(now.moves, !now.fences.is_empty(), &step);
            if after.moves.fence != now.moves.fence {
                after.fences.remove(&now.moves.fence);
                after.fences.extend(Some(after.moves.fence).filter(|id| *id != 0));
            }
        }
        (Event::Begin { load, .. }, Some(begun)) if load == begun => {}
        (Event::Begin { load, is_blank: true }, None)
            if load.revision >= 1 && load.compact_revision <= load.revision =>
        {
            after.load = Some(load);
        }
        (Event::Begin { .. }, _) => return Err(EtcdError::NotEmpty),
        (Event::GiveUp { attempt, pieces }, Some(load))
            if (attempt, pieces) == (load.attempt, load.pieces) =>
        {
            after.load = Some(Load { given_up: true, ..load });
        }
        (Event::GiveUp { .. }, _) => return Err(EtcdError::RestoreGoesOn),
        (_, Some(load)) if load.given_up => return Err(EtcdError::RestoreGivenUp),
        (Event::Follow { pieces }, Some(load)) if pieces == load.pieces => {
            after.load = Some(Load { follows: true, ..load });
        }
        (Event::Advance(load), Some(_)) => after.load = Some(load),
        (Event::Open { pieces }, Some(load)) if pieces == load.pieces => after.load = None,
        _ => return Err(EtcdError::RestorePiece),
    }
    Ok(after)
}

/// At most one move fences a keyspace, and a step that the state does not allow has no effect. `is_fenced` includes the fences
/// of standbys.
fn next_move(now: MoveState, is_fenced: bool, step: &HandOverRequest) -> MoveState {
    let (is_own, cancelled) = (now.fence == step.id, now.cancelled.max(step.id));
    match HandOverAction::try_from(step.action) {
        _ if step.id & MOVE_FENCE == 0 => now,
        Ok(HandOverAction::Fence) if !is_fenced && step.id > now.cancelled => {
            MoveState { fence: step.id, ..now }
        }
        Ok(HandOverAction::Finish) if is_own => MoveState { finished: true, ..now },
        Ok(HandOverAction::Cancel) if !is_own => MoveState { cancelled, ..now },
        Ok(HandOverAction::Cancel) if !now.finished || step.raise_by > 0 => {
            MoveState { cancelled, ..MoveState::default() }
        }
        _ => now,
    }
}

#[cfg(test)]
mod tests;
