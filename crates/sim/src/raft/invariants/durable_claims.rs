//! A message is sent only after its term, and any entries that it acknowledges, are durable (thesis 3.8, 10.2.1).

use pontoon_raft_core::{AppendReply, Body, Group, LogView, Message};

use super::{Violation, violated};
use crate::raft::disk::Content;

pub(super) fn sends<L: LogView>(
    message: &Message,
    group: &Group<L>,
    disk: &Content,
) -> Result<(), Violation> {
    let Message { from, term, body, .. } = message;
    let stored = disk.hard_state;
    // Pre-vote messages are exempt, because they carry a term that has not started yet.
    let hypothetical = matches!(body, Body::PreVote(_) | Body::PreVoteReply { granted: true });
    if !hypothetical && stored.term < *term {
        return violated(
            "term durability",
            format!("{from} says {body:?} in {term}, stored is {}", stored.term),
        );
    }
    let Body::AppendReply(AppendReply::Accepted { match_index }) = *body else { return Ok(()) };
    if disk.last() < match_index {
        let detail = format!("{from} acknowledges {match_index} in {term}, the disk ends at {}", disk.last());
        return violated("entry durability", detail);
    }
    // If the sender is still in the message's term, the acknowledgement refers to its current log. The entry
    // on disk must then be the one in that log. Compacted entries cannot be checked.
    if let (Some(stored), Some(meant)) = (disk.entry(match_index), group.entry_term(match_index))
        && group.term() == *term
        && stored.term != meant
    {
        let detail =
            format!("{from} acknowledges {match_index}@{meant}, the disk has {match_index}@{}", stored.term);
        return violated("entry durability", detail);
    }
    Ok(())
}
