//! Applies the steps of a keyspace's move to another cluster, at the cluster that it leaves.
//!
//! At most one move fences a keyspace. Any step may arrive late or twice, because the command that sends it can be killed and
//! run again. `docs/src/contributing/ownership.md` has the protocol.

use pontoon_proto::v1::{HandOverAction, HandOverRequest, MoveState};

use crate::error::StoreError;
use crate::mvcc::restore;
use crate::mvcc::writer::Writer;

/// The bit that is set in the id of a move, and clear in that of a standby's fence.
#[doc(hidden)]
pub const MOVE_FENCE: u64 = 1 << 63;

/// Returns the state after a step. `is_fenced` includes the fences of standbys.
fn next(now: MoveState, is_fenced: bool, step: &HandOverRequest) -> MoveState {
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

/// Executes a step. Returns true if it lifts a fence.
pub(super) fn execute(w: &mut Writer, step: &HandOverRequest) -> Result<bool, StoreError> {
    let before = w.control.moves();
    let after = next(before, w.control.fences().next().is_some(), step);
    let is_lifted = before.fence != 0 && after.fence == 0;
    if is_lifted && step.raise_by > 0 {
        restore::skip_revisions(w, step.raise_by)?;
    }
    if after != before {
        let writes = w.control_mut().set_moves(after);
        w.write_control(writes);
    }
    Ok(is_lifted)
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::HandOverAction::{Cancel, Fence, Finish};

    use super::*;

    /// Returns the number of the move that fences the keyspace after these steps, and whether it is finished.
    fn after(steps: &[(HandOverAction, u64, u64)]) -> (u64, bool) {
        let state = steps.iter().fold(MoveState::default(), |now, &(action, number, raise_by)| {
            next(
                now,
                now.fence != 0,
                &HandOverRequest { id: MOVE_FENCE | number, action: action.into(), raise_by },
            )
        });
        (state.fence & !MOVE_FENCE, state.finished)
    }

    #[test]
    fn only_the_first_of_two_moves_fences() {
        assert_eq!(after(&[(Fence, 1, 0), (Fence, 2, 0), (Finish, 2, 0), (Cancel, 2, 9)]), (1, false));
        let step = HandOverRequest { id: MOVE_FENCE, ..HandOverRequest::default() };
        assert_eq!(next(MoveState::default(), true, &step), MoveState::default(), "a standby was first");
    }

    #[test]
    fn a_fence_that_arrives_after_its_cancellation_has_no_effect() {
        assert_eq!(after(&[(Cancel, 1, 0), (Fence, 1, 0)]), (0, false));
        assert_eq!(after(&[(Fence, 1, 0), (Cancel, 2, 0), (Cancel, 1, 0), (Fence, 2, 0)]), (0, false));
        assert_eq!(after(&[(Fence, 1, 0), (Cancel, 1, 0), (Fence, 2, 0)]), (2, false));
    }

    #[test]
    fn a_finished_move_is_cancelled_only_with_a_raise() {
        assert_eq!(after(&[(Fence, 1, 0), (Finish, 1, 0), (Cancel, 1, 0)]), (1, true));
        assert_eq!(after(&[(Fence, 1, 0), (Finish, 1, 0), (Cancel, 1, 9)]), (0, false));
    }
}
