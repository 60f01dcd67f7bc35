//! Pre-vote (thesis 9.6): a pre-vote request changes neither the sender's term nor the receiver's.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use pontoon_raft_core::{Body, Group, LogView, Message, ReplicaId, Role, Term};

use super::{Violation, violated};

#[derive(Clone, Debug, Default)]
pub(super) struct PreVote {
    seen: BTreeMap<ReplicaId, Term>,
}

/// Contributes nothing to the model checker's state hash, because this state only mirrors the replicas' own
/// terms.
impl Hash for PreVote {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl PreVote {
    pub(super) fn stepped<L: LogView>(&mut self, id: ReplicaId, group: &Group<L>) -> Result<(), Violation> {
        let before = self.seen.insert(id, group.term());
        if group.role() == Role::PreCandidate && before.is_some_and(|term| term != group.term()) {
            return violated(
                "pre-vote",
                format!("{id} asks for pre-votes and goes to term {}", group.term()),
            );
        }
        Ok(())
    }

    pub(super) fn restarted(&mut self, id: ReplicaId) {
        self.seen.remove(&id);
    }
}

/// Checks the term change from `before` to `after` that `message` caused at its receiver.
pub(super) fn received(message: &Message, before: Term, after: Term) -> Result<(), Violation> {
    let allowed = match message.body {
        Body::PreVote(_) => before,
        // A pre-candidate becomes a candidate once a quorum has granted its pre-vote.
        Body::PreVoteReply { granted: true } => before.next(),
        _ => return Ok(()),
    };
    if after > allowed {
        return violated(
            "pre-vote",
            format!("\"{message}\" took its receiver from term {before} to {after}"),
        );
    }
    Ok(())
}
