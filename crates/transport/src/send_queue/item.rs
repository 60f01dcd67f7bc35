//! The items of a send queue, and the types exchanged between the queue and the frame builder.

use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::message::{Body, Entries, Message};
use pontoon_raft_core::types::{EntryId, GroupId, Term};

use crate::api::{ProposalReply, RelayedProposal, ReplicaCheck, Report, StateWanted};
use crate::heartbeats::{BEATS_MAX, Beat};

/// Bytes counted for each queued message in addition to its payload, approximating its memory overhead.
const ITEM_CHARGE_BYTES: usize = 160;

/// A queued message.
#[derive(Debug)]
pub(crate) enum Item {
    Raft(GroupId, Message),
    /// Coalesced heartbeats, heartbeat replies and acknowledgements of several groups.
    Beats(Vec<Beat>),
    Proposal(RelayedProposal),
    Reply(ProposalReply),
    Report(Report),
    StateWanted(StateWanted),
    Check(ReplicaCheck),
    /// This store's follower of the group will not take over the leadership.
    Declined(GroupId),
}

impl Item {
    /// Appends a heartbeat or acknowledgement to `items`, coalescing it with those in the last item if
    /// possible.
    pub(crate) fn gather(items: &mut Vec<Self>, beat: Beat) {
        match items.last_mut() {
            Some(Self::Beats(beats)) if beats.len() < BEATS_MAX => beats.push(beat),
            _ => items.push(Self::Beats(vec![beat])),
        }
    }

    pub(super) fn charge_bytes(&self) -> usize {
        ITEM_CHARGE_BYTES
            + match self {
                Self::Raft(_, message) => match &message.body {
                    Body::AppendEntries(append) => match &append.entries {
                        Entries::Interval { .. } => 0,
                        Entries::Inline(entries) => entries
                            .iter()
                            .map(|e| usize::try_from(e.size_bytes()).unwrap_or(usize::MAX))
                            .sum(),
                    },
                    _ => 0,
                },
                Self::Beats(beats) => beats.len() * size_of::<Beat>(),
                Self::Proposal(proposal) => proposal.data.len(),
                Self::Check(check) => check.initial_voters.len() * 16,
                Self::Reply(_) | Self::Report(_) | Self::StateWanted(_) | Self::Declined(_) => 0,
            }
    }

    /// Returns the group within which this item must stay in order. Returns `None` for coalesced heartbeats,
    /// proposal replies and flow-control reports. Those use the control connection, whose messages are never
    /// reordered.
    pub(crate) fn group(&self) -> Option<GroupId> {
        match self {
            Self::Raft(group, _) => Some(*group),
            Self::Proposal(proposal) => Some(proposal.group),
            Self::Beats(_)
            | Self::Reply(_)
            | Self::Report(_)
            | Self::StateWanted(_)
            | Self::Check(_)
            | Self::Declined(_) => None,
        }
    }
}

/// Lost messages that have yet to be reported to the application.
#[derive(Debug, Default)]
pub(crate) struct Events {
    pub(crate) unreachable: Vec<GroupId>,
    /// Forwarded proposals that were never sent, as (group, command id, term, attempt number).
    pub(crate) not_sent: Vec<(GroupId, EntryId, Term, u64)>,
}

/// Messages that the frame builder has taken from the send queue, in order.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) items: Vec<Item>,
    /// The number of the round-robin round. When it changes, each group may send its byte quantum again.
    pub(crate) round: u64,
}

/// The initial contents of the next frame.
#[derive(Debug)]
pub(crate) enum FrameInput {
    /// The first frame of a stream.
    Hello(Box<pb::Hello>),
    /// A frame after the handshake: any combination of a ping, queued messages and fragments of large
    /// messages.
    Items(Content),
}

/// The ping, the messages and the size limits with which a frame starts.
#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) ping: Option<u64>,
    pub(crate) wants: Option<u64>,
    pub(crate) batch: Batch,
    /// Maximum bytes of fragments in this frame.
    pub(crate) fragment_bytes_max: usize,
    /// The in-flight window space and flow-control credit that this frame may use.
    pub(crate) room: SendCapacity,
    /// The peer's feature bits.
    pub(crate) features: u64,
}

/// The number of bytes that the in-flight window and the flow-control credit allow a stream to send now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SendCapacity {
    pub(crate) bytes: usize,
    /// Set if nothing is in flight. One message of any size may then be sent, because a message larger than
    /// the window could otherwise never be sent.
    pub(crate) allows_oversized: bool,
    /// The remaining flow-control credit, in bytes as computed by
    /// [`charge`](crate::inbound::receive_budget::charge).
    pub(crate) credit: u64,
}

impl SendCapacity {
    /// Returns whether the in-flight window (the limit on unacknowledged bytes) allows sending anything.
    pub(crate) fn any(self) -> bool {
        self.bytes > 0 || self.allows_oversized
    }
}

/// The result of building one frame.
#[derive(Debug, Default)]
pub(crate) struct Sent {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) cancelled: u64,
    pub(crate) lost: Vec<GroupId>,
    pub(crate) appends: Vec<GroupId>,
    /// The flow-control credit that the frame's messages consume, in bytes.
    pub(crate) charge: u64,
    /// The flow-control credit that the next queued message needs, if the remaining credit did not cover it.
    pub(crate) starved: Option<u64>,
    /// Whether the next message is waiting for a disk read, and not for space in the in-flight window.
    pub(crate) reads: bool,
    /// Items deferred to the next round-robin round, because their groups have sent their byte quantum for
    /// this one.
    pub(crate) later: Vec<Item>,
}

impl Sent {
    /// Resets the counts and lists for the next frame, keeping their allocations.
    pub(crate) fn clear(&mut self) {
        (self.messages, self.bytes, self.cancelled, self.charge) = (0, 0, 0, 0);
        self.starved = None;
        self.reads = false;
        self.lost.clear();
        self.appends.clear();
        self.later.clear();
    }

    /// Shrinks each list's allocation to `capacity`.
    pub(crate) fn shrink(&mut self, capacity: usize) {
        self.lost.shrink_to(capacity);
        self.appends.shrink_to(capacity);
        self.later.shrink_to(capacity);
    }
}

/// The cumulative traffic counters of a send queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) messages: u64,
    pub(crate) frames: u64,
    pub(crate) bytes: u64,
    pub(crate) cancelled: u64,
    pub(crate) dropped: u64,
}

/// The gauges and counters of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueStatus {
    pub(crate) messages: usize,
    /// The total size of the queued messages, including a fixed overhead for each.
    pub(crate) bytes: usize,
    /// Bytes written to the stream and not yet acknowledged.
    pub(crate) in_flight_bytes: usize,
    /// All bytes that the peer has acknowledged.
    pub(crate) delivered_bytes: u64,
    /// Unsent bytes of the fragmented messages in progress.
    pub(crate) large_bytes: usize,
    /// The remaining flow-control credit in bytes; `None` if the peer does not use credits.
    pub(crate) credit_bytes: Option<u64>,
    /// The reason why the first queued message is blocked.
    pub(crate) waits_for: Option<crate::status::WaitsFor>,
    pub(crate) counters: Counters,
}
