//! Coalesces the heartbeats, heartbeat replies and append acknowledgements of many groups into one message. Each is
//! called a *beat*.
//!
//! A store with a thousand busy groups sends a thousand heartbeats at once, each a few small numbers, and one disk sync
//! releases acknowledgements for many groups. Beats are therefore queued as one item and encoded in columns
//! ([`pb::Beats`]). They keep their position among the other messages, so each group's order is preserved. The host
//! sends and receives ordinary messages.

use pontoon_flow::{Admitted, PerClass};
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::message::{AppendReply, Body, Heartbeat, Message};
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, Term};

use crate::api::{OutboundMessage, Report};
use crate::checked::{Endpoints, number};
use crate::error::WireError;

/// Maximum number of heartbeats and acknowledgements coalesced into one message. More would fill an entire
/// frame of the control connection.
pub(crate) const BEATS_MAX: usize = 1024;
/// Approximate encoded size of one coalesced heartbeat or acknowledgement.
pub(crate) const BEAT_BYTES: usize = 14;

// The wire codes for the kinds of coalesced messages: the values of `Beats.kinds` in `peer.proto`.
const HEARTBEAT: u32 = 0;
const QUIESCE: u32 = 1;
const ANSWER: u32 = 2;
const ACCEPTED: u32 = 3;
const ADMITTED: u32 = 4;

/// One heartbeat, heartbeat reply or append acknowledgement, in the compact form used for coalescing. The
/// store ids are implied by the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Beat {
    pub(crate) group: GroupId,
    from_number: u64,
    to_number: u64,
    term: Term,
    /// The heartbeat's sequence number, or the acknowledged index.
    round: u64,
    what: BeatKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BeatKind {
    Heartbeat {
        leader_commit: LogIndex,
        quiesce: bool,
    },
    Answer,
    Accepted {
        /// Whether this acknowledgement also serves as a flow-control report; see
        /// [`OutboundMessage::admits`].
        admits: bool,
    },
}

impl Beat {
    /// Converts a message to the compact form used for coalescing, if it is a heartbeat, a heartbeat reply or
    /// an append acknowledgement. A replica that may have lost the tail of its log marks its messages with an
    /// id (the `doubt` field). Such messages are not converted, because the compact form has no field for
    /// that id.
    pub(crate) fn of(parcel: &OutboundMessage) -> Option<Self> {
        let OutboundMessage { group, message, admits } = parcel;
        let (round, what) = match &message.body {
            _ if message.doubt.is_some() => return None,
            Body::Heartbeat(Heartbeat { leader_commit, round, quiesce }) => {
                (*round, BeatKind::Heartbeat { leader_commit: *leader_commit, quiesce: *quiesce })
            }
            Body::HeartbeatReply { round } => (*round, BeatKind::Answer),
            Body::AppendReply(AppendReply::Accepted { match_index }) => {
                (match_index.0, BeatKind::Accepted { admits: *admits })
            }
            _ => return None,
        };
        Some(Self {
            group: *group,
            from_number: message.from.number,
            to_number: message.to.number,
            term: message.term,
            round,
            what,
        })
    }

    /// Returns whether this is an append acknowledgement that also serves as the follower's flow-control
    /// report to its leader.
    pub(crate) fn admits(&self) -> bool {
        self.what == BeatKind::Accepted { admits: true }
    }

    /// Converts the compact form back to a Raft message and its group.
    pub(crate) fn message(self, ends: Endpoints) -> (GroupId, Message) {
        let body = match self.what {
            BeatKind::Heartbeat { leader_commit, quiesce } => {
                Body::Heartbeat(Heartbeat { leader_commit, round: self.round, quiesce })
            }
            BeatKind::Answer => Body::HeartbeatReply { round: self.round },
            BeatKind::Accepted { .. } => {
                Body::AppendReply(AppendReply::Accepted { match_index: LogIndex(self.round) })
            }
        };
        let message = Message {
            from: ReplicaId { store: ends.from, number: self.from_number },
            to: ReplicaId { store: ends.to, number: self.to_number },
            term: self.term,
            doubt: None,
            body,
        };
        (self.group, message)
    }
}

/// Returns the follower's flow-control report that an append acknowledgement implies. Returns `None` unless
/// `admits` marks the acknowledgement as such a report.
pub(crate) fn report(group: GroupId, message: &Message, admits: bool) -> Option<Report> {
    match message.body {
        Body::AppendReply(AppendReply::Accepted { match_index }) if admits => Some(Report {
            group,
            from: message.from,
            to: message.to,
            admitted: Admitted {
                term: message.term,
                upto: PerClass { regular: match_index, elastic: match_index },
            },
        }),
        _ => None,
    }
}

/// Encodes heartbeats and acknowledgements in columnar form, one list per field. `after` is the number of
/// ordinary messages that precede them in the frame.
pub(crate) fn to_wire(after: usize, beats: &[Beat]) -> pb::Beats {
    let kind = |beat: &Beat| match beat.what {
        BeatKind::Heartbeat { quiesce: false, .. } => HEARTBEAT,
        BeatKind::Heartbeat { quiesce: true, .. } => QUIESCE,
        BeatKind::Answer => ANSWER,
        BeatKind::Accepted { admits: false } => ACCEPTED,
        BeatKind::Accepted { admits: true } => ADMITTED,
    };
    let commit = |beat: &Beat| match beat.what {
        BeatKind::Heartbeat { leader_commit, .. } => Some(leader_commit.0),
        BeatKind::Answer | BeatKind::Accepted { .. } => None,
    };
    // Encodes one column (a list with one value per coalesced message) of replica numbers. Most replica
    // numbers are 1, so a column that contains only ones is omitted.
    let numbers = |of: fn(&Beat) -> u64| {
        if beats.iter().all(|beat| of(beat) == 1) { Vec::new() } else { beats.iter().map(of).collect() }
    };
    pb::Beats {
        after: u32::try_from(after).unwrap_or(u32::MAX),
        groups: beats.iter().map(|beat| beat.group.0).collect(),
        terms: beats.iter().map(|beat| beat.term.0).collect(),
        rounds: beats.iter().map(|beat| beat.round).collect(),
        kinds: if beats.iter().all(|beat| kind(beat) == HEARTBEAT) {
            Vec::new()
        } else {
            beats.iter().map(kind).collect()
        },
        commits: beats.iter().filter_map(commit).collect(),
        from_numbers: numbers(|beat| beat.from_number),
        to_numbers: numbers(|beat| beat.to_number),
    }
}

/// Validates coalesced heartbeats and expands them into `messages` and `reports`. The caller must already
/// have checked the list lengths with `wire::scan`.
pub(crate) fn from_wire(
    beats: &pb::Beats,
    ends: Endpoints,
    messages: &mut Vec<(GroupId, Message)>,
    reports: &mut Vec<Report>,
) -> Result<(), WireError> {
    let n = beats.groups.len();
    let full = |what, length: usize| if length == n { Ok(()) } else { Err(WireError::Columns { what }) };
    let full_or_empty = |what, length: usize| if length == 0 { Ok(()) } else { full(what, length) };
    full("terms", beats.terms.len())?;
    full("rounds", beats.rounds.len())?;
    full_or_empty("kinds", beats.kinds.len())?;
    full_or_empty("sending replicas", beats.from_numbers.len())?;
    full_or_empty("receiving replicas", beats.to_numbers.len())?;
    let mut commits = beats.commits.iter();
    messages.reserve(n);
    for (i, group) in beats.groups.iter().enumerate() {
        let kind = beats.kinds.get(i).copied().unwrap_or(HEARTBEAT);
        let what = match kind {
            HEARTBEAT | QUIESCE => {
                let commit = commits.next().ok_or(WireError::Columns { what: "commit indexes" })?;
                BeatKind::Heartbeat {
                    leader_commit: LogIndex(number("a commit index", *commit)?),
                    quiesce: kind == QUIESCE,
                }
            }
            ANSWER => BeatKind::Answer,
            ACCEPTED | ADMITTED => BeatKind::Accepted { admits: kind == ADMITTED },
            _ => return Err(WireError::Missing { what: "the kind of a coalesced heartbeat" }),
        };
        let beat = Beat {
            group: GroupId(*group),
            from_number: beats.from_numbers.get(i).copied().unwrap_or(1),
            to_number: beats.to_numbers.get(i).copied().unwrap_or(1),
            term: Term(number("a term", beats.terms[i])?),
            round: number("a round", beats.rounds[i])?,
            what,
        };
        let (group, message) = beat.message(ends);
        reports.extend(report(group, &message, beat.admits()));
        messages.push((group, message));
    }
    if commits.next().is_some() {
        return Err(WireError::Columns { what: "commit indexes" });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
