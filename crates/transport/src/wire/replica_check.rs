//! Converts a [`ReplicaCheck`] to and from its protobuf form.

use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::{Configuration, GroupId, ReplicaId, Term};

use super::{configuration_from_wire, configuration_to_wire};
use crate::api::ReplicaCheck;
use crate::checked::{Endpoints, number};
use crate::error::WireError;

pub(crate) fn to_wire(check: ReplicaCheck) -> pb::ReplicaCheck {
    let initial = Some(check.initial_voters).filter(|voters| !voters.is_empty());
    pb::ReplicaCheck {
        group: check.group.0,
        from_number: check.from.number,
        to_number: check.to.number,
        initial: initial.map(|voters| configuration_to_wire(&Configuration::of_voters(voters))),
        has_entries: check.has_entries,
        wants_reply: check.wants_reply,
        removed_in_term: check.removed_in.map_or(0, |term| term.0),
    }
}

pub(super) fn from_wire(
    checks: &[pb::ReplicaCheck],
    ends: Endpoints,
) -> Result<Vec<ReplicaCheck>, WireError> {
    let convert = |check: &pb::ReplicaCheck| {
        let initial = check.initial.as_ref().map(configuration_from_wire).transpose()?;
        Ok(ReplicaCheck {
            group: GroupId(check.group),
            from: ReplicaId { store: ends.from, number: check.from_number },
            to: ReplicaId { store: ends.to, number: check.to_number },
            initial_voters: initial.unwrap_or_default().voters,
            has_entries: check.has_entries,
            wants_reply: check.wants_reply,
            removed_in: Some(Term(number("a term", check.removed_in_term)?)).filter(|term| term.0 != 0),
        })
    };
    checks.iter().map(convert).collect()
}
