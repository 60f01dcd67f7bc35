//! Sends large messages in fragments (`Piece` on the wire), to avoid head-of-line blocking of small ones.
//!
//! A large append pauses its group until it is sent, because a group's appends must stay in order. Forwarded commands
//! are concurrent and need no order. Large ones therefore wait here without pausing their group, and small ones pass
//! them. Only a status query must not overtake the command that it refers to.

use std::collections::VecDeque;

use bytes::Bytes;
use pontoon_flow::LARGE_BYTES;
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::GroupId;

use super::item::Item;
use crate::api::RelayedProposal;
use crate::wire::fragments;

/// Maximum number of fragmented messages in progress. This is part of the protocol (`peer.proto`, `Piece.message`).
pub(crate) const FRAGMENTED_MESSAGES_MAX: usize = 8;

/// Maximum size of a fragment. While ordinary messages are waiting, a frame also holds at most this many
/// bytes of fragments. That is a quarter of a normal frame, so both kinds make progress.
pub(crate) const FRAGMENT_BYTES_MAX: usize = 64 << 10;

/// Maximum number of forwarded commands among the fragmented messages in progress. The remaining slots are
/// for appends.
const COMMANDS_MAX: usize = FRAGMENTED_MESSAGES_MAX / 2;

/// Returns whether a forwarded command is large enough to be fragmented.
pub(super) fn is_large(command: &RelayedProposal) -> bool {
    command.data.len() as u64 >= LARGE_BYTES
}

/// A message that is being sent in fragments.
#[derive(Debug)]
pub(crate) struct Large {
    pub(crate) group: GroupId,
    /// The message without its payload, kept to report the loss if the stream breaks.
    pub(crate) item: Item,
    pub(crate) of: pb::PieceOf,
    /// The flow-control credit that the message consumes, in bytes.
    pub(crate) charge: u64,
    /// The part of the encoded message that has not been sent yet.
    pub(crate) rest: VecDeque<Bytes>,
}

#[derive(Debug)]
struct InProgress {
    large: Large,
    /// Whether this is a forwarded command. Unlike a large append, it does not hold back its group's other
    /// messages.
    is_command: bool,
    number: u64,
    total: usize,
    sent: usize,
}

/// The next fragment to send.
#[derive(Debug)]
pub(super) struct Next {
    pub(super) piece: pb::Piece,
    pub(super) group: GroupId,
    /// Whether this is the message's last fragment.
    pub(super) ends: bool,
    /// The groups whose messages were held back for a fragmented message and may now be sent again.
    pub(super) resume: Vec<GroupId>,
}

/// One stream's fragmented messages, which are sent round-robin.
#[derive(Debug, Default)]
pub(super) struct FragmentedSends {
    under_way: VecDeque<InProgress>,
    started: u64,
    /// Groups whose large append must wait, because the maximum number of fragmented messages is in progress.
    waiting: VecDeque<GroupId>,
    /// Large forwarded commands whose first fragment has not been sent yet. Each group sends at most one at a
    /// time.
    commands: VecDeque<RelayedProposal>,
    /// Total payload size of the large forwarded commands that wait in `commands`.
    command_bytes: usize,
}

impl FragmentedSends {
    pub(super) fn is_empty(&self) -> bool {
        self.under_way.is_empty() && self.commands.is_empty()
    }

    /// Returns the number and total size of the large commands that are waiting to be sent.
    pub(super) fn commands(&self) -> (usize, usize) {
        (self.commands.len(), self.command_bytes)
    }

    /// Returns whether a forwarded `command` belongs in this queue instead of the ordinary one. That is so if
    /// it is large enough to be fragmented, or if it is a status query that must not overtake a large command
    /// of its group.
    pub(super) fn takes(&self, command: &RelayedProposal) -> bool {
        let group = command.group;
        is_large(command)
            || (command.asks
                && (self.sends_command_of(group) || self.commands.iter().any(|c| c.group == group)))
    }

    fn sends_command_of(&self, group: GroupId) -> bool {
        self.under_way.iter().any(|one| one.is_command && one.large.group == group)
    }

    pub(super) fn push(&mut self, command: RelayedProposal) {
        self.command_bytes += command.data.len();
        self.commands.push_back(command);
    }

    fn begin_commands(&mut self) {
        let (mut at, mut under_way) = (0, self.under_way.iter().filter(|one| one.is_command).count());
        while under_way < COMMANDS_MAX && self.under_way.len() < FRAGMENTED_MESSAGES_MAX {
            let Some(group) = self.commands.get(at).map(|command| command.group) else { break };
            if self.sends_command_of(group) {
                at += 1;
                continue;
            }
            let Some(command) = self.commands.remove(at) else { break };
            self.command_bytes -= command.data.len();
            under_way += 1;
            let without_data = RelayedProposal { data: Bytes::new(), ..command.clone() };
            let large = Large {
                group,
                item: Item::Proposal(without_data),
                of: pb::PieceOf::Proposal,
                charge: 0,
                rest: fragments::proposal(command),
            };
            self.add(large, true);
        }
        if self.commands.is_empty() {
            // Release the allocation, so that an idle connection holds no memory.
            self.commands = VecDeque::new();
        }
    }

    /// Returns the unsent bytes of the large messages that are being sent in fragments.
    pub(super) fn bytes(&self) -> usize {
        self.under_way.iter().map(|large| large.total - large.sent).sum()
    }

    /// Returns whether another fragmented message of `bytes` may start. All messages in progress except the
    /// largest must together fit in `bytes_max`.
    pub(super) fn has_room(&self, bytes: usize, bytes_max: usize) -> bool {
        let (mut sum, mut largest) = (bytes, bytes);
        for large in &self.under_way {
            sum += large.total - large.sent;
            largest = largest.max(large.total - large.sent);
        }
        self.under_way.len() < FRAGMENTED_MESSAGES_MAX && sum - largest <= bytes_max
    }

    /// Registers `group` to be resumed when one of the fragmented messages in progress completes.
    pub(super) fn wait(&mut self, group: GroupId) {
        self.waiting.push_back(group);
    }

    /// If no fragmented message is in progress, removes and returns all groups that wait to start one.
    /// Normally each completed message resumes one waiting group. But if that group's entries were truncated
    /// or compacted, it sends nothing, and without this call the other groups would wait forever.
    pub(super) fn retry(&mut self) -> VecDeque<GroupId> {
        if self.under_way.is_empty() { std::mem::take(&mut self.waiting) } else { VecDeque::new() }
    }

    pub(super) fn begin(&mut self, large: Large) {
        self.add(large, false);
    }

    fn add(&mut self, large: Large, is_command: bool) {
        self.started += 1;
        let total = large.rest.iter().map(Bytes::len).sum();
        self.under_way.push_back(InProgress { large, is_command, number: self.started, total, sent: 0 });
    }

    /// Returns the next fragment, of at most `bytes_max`.
    pub(super) fn next_fragment(&mut self, bytes_max: usize) -> Option<Next> {
        self.begin_commands();
        let mut turn = self.under_way.pop_front()?;
        let bytes_max = bytes_max.min(FRAGMENT_BYTES_MAX);
        let mut data = Bytes::new();
        if let Some(front) = turn.large.rest.front_mut() {
            data = front.split_to(front.len().min(bytes_max));
            if front.is_empty() {
                turn.large.rest.pop_front();
            }
        }
        let first = turn.sent == 0;
        let piece = pb::Piece {
            message: turn.number,
            offset: turn.sent as u64,
            total: if first { turn.total as u64 } else { 0 },
            of: if first { turn.large.of.into() } else { 0 },
            charge: if first { turn.large.charge } else { 0 },
            data,
        };
        turn.sent += piece.data.len();
        let group = turn.large.group;
        let ends = turn.large.rest.is_empty();
        let mut resume = Vec::new();
        if ends {
            resume.extend((!turn.is_command).then_some(group));
            resume.extend(self.waiting.pop_front());
        } else {
            self.under_way.push_back(turn);
        }
        Some(Next { piece, group, ends, resume })
    }

    /// Removes and returns all unfinished messages, when the stream has ended.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Item> + use<> {
        let Self { under_way, commands, .. } = std::mem::take(self);
        under_way.into_iter().map(|large| large.large.item).chain(commands.into_iter().map(Item::Proposal))
    }
}
