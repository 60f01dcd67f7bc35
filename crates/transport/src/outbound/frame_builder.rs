//! Builds frames from the queued messages.
//!
//! There is no linger timer: a frame takes whatever is queued when the stream is ready, up to a target size. Messages
//! accumulate while the previous frame is in flight, so an idle link sends a single message immediately and a busy link
//! sends large frames. A message above the frame limit is fragmented and interleaved with other messages.

mod reads;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::peer::features;
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::message::{AppendEntries, Body, Entries, Message};
use pontoon_raft_core::types::{Entry, GroupId};
use tokio_stream::Stream;

use crate::api::{EntrySource, OnDisk, RelayedProposal};
use crate::heartbeats::{self, BEAT_BYTES, Beat};
use crate::inbound::receive_budget::{MESSAGE_CHARGE_BYTES, charge};
use crate::link_reports::LinkReports;
use crate::send_queue::{
    Content, FRAGMENT_BYTES_MAX, FrameInput, Item, KEEP_CAPACITY, Large, SendQueue, Sent,
};
use crate::wire;
use crate::wire::outgoing::Outgoing;
use reads::{Interval, Reads};

/// A disk stall longer than this is reported to peers. The threshold is well above a normal fsync or a brief
/// hiccup.
const DISK_STALL_REPORT_MIN: Duration = Duration::from_millis(100);

/// Approximate encoding overhead of one message.
const MESSAGE_BYTES: usize = 48;
/// Maximum messages per frame. The receiver accepts four times as many.
const FRAME_MESSAGES_MAX: usize = 4096;

/// The size limits of a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameLimits {
    /// Target size of a frame in bytes. It is also the number of bytes that each group may send per
    /// round-robin round.
    pub(crate) target: usize,
    /// Maximum size of a frame with several messages. A larger message is fragmented if the peer supports that.
    pub(crate) several: usize,
    /// Maximum size of one message. A larger one is dropped, because the peer would reject it.
    pub(crate) single: usize,
}

/// The frames of one stream, built on demand.
pub(crate) struct FrameStream {
    queue: Arc<SendQueue>,
    epoch: u64,
    reads: Reads,
    limits: FrameLimits,
    sent: Sent,
    shares: GroupQuanta,
    /// The source of the report that each probe carries.
    reports: Option<Arc<LinkReports>>,
}

/// The bytes that each group has sent in the current round of the round-robin scheduler.
#[derive(Debug, Default)]
struct GroupQuanta {
    round: u64,
    had: GroupMap<usize>,
    /// Groups that may send no more in this round-robin round, because they have started a fragmented
    /// message.
    over: Vec<GroupId>,
}

impl GroupQuanta {
    /// Resets the per-group byte counts if the round-robin scheduler has started a new `round`.
    fn in_round(&mut self, round: u64) {
        if self.round != round {
            self.round = round;
            self.had.clear();
            self.over.clear();
        }
    }

    fn had(&self, group: GroupId) -> usize {
        if self.over.contains(&group) {
            return usize::MAX;
        }
        self.had.get(&group).copied().unwrap_or(0)
    }

    /// Adds `bytes` to what the group has sent in this round-robin round, and returns the new total.
    fn has(&mut self, group: GroupId, bytes: usize) -> usize {
        let had = self.had.entry(group).or_default();
        *had += bytes;
        *had
    }
}

impl FrameStream {
    pub(crate) fn new(
        queue: Arc<SendQueue>,
        epoch: u64,
        entries: Arc<dyn EntrySource>,
        limits: FrameLimits,
    ) -> Self {
        Self {
            queue,
            epoch,
            reads: Reads::new(entries),
            limits,
            sent: Sent::default(),
            shares: GroupQuanta::default(),
            reports: None,
        }
    }

    /// Adds this store's report on its links to each probe.
    pub(crate) fn reporting(self, reports: Option<Arc<LinkReports>>) -> Self {
        Self { reports, ..self }
    }

    /// Builds a frame from `content` and further queued messages. Returns `None` if the frame would be empty:
    /// the first message did not fit, or all messages were appends whose entries have since been truncated or
    /// compacted.
    fn build(&mut self, content: Content) -> Option<Outgoing> {
        let Content { ping, wants, batch, fragment_bytes_max, room, features } = content;
        // An empty batch means that this frame is reserved for fragments of large messages, so it takes no
        // other messages.
        let takes_items = !batch.items.is_empty();
        if takes_items {
            self.shares.in_round(batch.round);
        }
        let mut frame = Builder {
            frame: Outgoing::new(
                pb::LaneFrame { ping, wants: wants.unwrap_or_default(), ..pb::LaneFrame::default() },
                batch.items.len(),
            ),
            messages: 0,
            bytes: 0,
            limits: FrameLimits { several: self.limits.several.min(room.bytes), ..self.limits },
            large: self.limits.several,
            allows_oversized: room.allows_oversized,
            credit: room.credit,
            features,
            queue: &self.queue,
            epoch: self.epoch,
            reads: &mut self.reads,
            sent: &mut self.sent,
            shares: &mut self.shares,
        };
        let mut waiting = batch.items.into_iter();
        let rest = loop {
            if !takes_items || frame.is_full() {
                break None;
            }
            let Some(item) = waiting.next() else {
                let batch = frame.queue.more(frame.epoch, &mut frame.sent.later);
                if batch.items.is_empty() {
                    break None;
                }
                frame.shares.in_round(batch.round);
                waiting = batch.items.into_iter();
                continue;
            };
            match frame.add(item) {
                Added::Yes => {}
                Added::Later(item) => frame.sent.later.push(item),
                Added::NoRoom(item) => break Some(item),
                Added::OnDisk(item) => {
                    frame.sent.reads = true;
                    break Some(item);
                }
            }
        };
        // Add no fragments while an ordinary message is waiting for space in the in-flight window, because
        // they would use up that space.
        if rest.is_none() || frame.sent.starved.is_some() {
            frame.add_fragments(fragment_bytes_max);
        }
        let Builder { frame: mut built, messages, bytes, credit, .. } = frame;
        self.sent.messages += messages as u64;
        self.sent.bytes = bytes as u64;
        self.sent.charge = room.credit - credit;
        let holds_something =
            ping.is_some() || wants.is_some() || messages > 0 || !built.rest.pieces.is_empty();
        // Each frame tells the peer how far this store's log is durable. Read that position after taking the
        // messages, so that it covers all the durable state that they depend on.
        built.rest.reached = self.reads.source().durable();
        let waits = self.reads.source().disk_waits();
        if waits >= DISK_STALL_REPORT_MIN {
            built.rest.disk_waits_ms = u64::try_from(waits.as_millis()).unwrap_or(u64::MAX);
        }
        built.rest.disk_full = self.reads.source().is_disk_full();
        built.rest.leads = self.reads.source().leads();
        if let Some(reports) = self.reports.as_ref().filter(|_| ping.is_some()) {
            reports.own().write_to(&mut built.rest);
        }
        if self.sent.reads {
            self.reads.begin(rest.iter().chain(waiting.as_slice()), self.limits.target as u64);
        } else if takes_items && rest.is_none() && waiting.len() == 0 {
            self.reads.forget();
        }
        self.queue.sent(self.epoch, rest.into_iter().chain(waiting), &mut self.sent, holds_something);
        holds_something.then_some(built)
    }
}

impl FrameStream {
    /// Frees the buffers of large frames while the stream is idle.
    fn shrink_buffers(&mut self) {
        self.sent.shrink(KEEP_CAPACITY);
        self.shares.had.shrink_to(KEEP_CAPACITY);
        self.shares.over.shrink_to(KEEP_CAPACITY);
    }
}

impl Stream for FrameStream {
    type Item = Outgoing;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            // Pings and fragments must not wait for a disk read, or the peer would consider the connection
            // dead when the disk stalls.
            let has_read = this.reads.poll(cx).is_ready();
            let Poll::Ready(helping) = this.queue.poll_frame_input(this.epoch, cx, has_read) else {
                this.shrink_buffers();
                return Poll::Pending;
            };
            match helping {
                None => return Poll::Ready(None),
                Some(FrameInput::Hello(hello)) => {
                    let hello = pb::LaneFrame { hello: Some(*hello), ..Default::default() };
                    return Poll::Ready(Some(Outgoing::new(hello, 0)));
                }
                Some(FrameInput::Items(content)) => {
                    if let Some(frame) = this.build(content) {
                        return Poll::Ready(Some(frame));
                    }
                }
            }
        }
    }
}

/// The result of adding an item to a frame.
enum Added {
    /// The queued item is finished: it was added to the frame, or it had nothing left to send.
    Yes,
    /// The frame is full. The item, or its remainder, goes in the next one.
    NoRoom(Item),
    /// The item's group has used its byte quantum, so the item waits for the next round-robin round.
    Later(Item),
    /// The frame ends before this append, because its log entries must first be read from disk.
    OnDisk(Item),
}

struct Builder<'a> {
    frame: Outgoing,
    messages: usize,
    bytes: usize,
    limits: FrameLimits,
    /// Size above which a message is fragmented.
    large: usize,
    /// Whether the frame's first message may exceed the normal frame size limit (`limits.several`).
    allows_oversized: bool,
    /// The remaining flow-control credit. Only appends with entries are checked against it, because no other
    /// message on this connection consumes credit.
    credit: u64,
    /// The peer's feature bits.
    features: u64,
    queue: &'a SendQueue,
    epoch: u64,
    reads: &'a mut Reads,
    sent: &'a mut Sent,
    shares: &'a mut GroupQuanta,
}

impl Builder<'_> {
    /// Returns whether a message of `bytes` must wait for the next frame.
    fn has_no_room(&self, bytes: usize) -> bool {
        let first = self.messages == 0 && self.allows_oversized;
        !first && self.bytes.saturating_add(bytes) > self.limits.several
    }

    fn is_full(&self) -> bool {
        self.bytes >= self.limits.target || self.messages >= FRAME_MESSAGES_MAX
    }

    fn add(&mut self, item: Item) -> Added {
        let had = item.group().map_or(0, |group| self.shares.had(group));
        if had >= self.limits.target {
            return Added::Later(item);
        }
        match item {
            Item::Raft(group, message) => return self.add_raft(group, message, had),
            Item::Beats(beats) => return self.add_beats(beats),
            Item::Proposal(proposal) => return self.add_proposal(proposal),
            Item::Reply(reply) => {
                self.frame.rest.proposal_replies.push(wire::reply_to_wire(reply));
                self.count(MESSAGE_BYTES);
            }
            Item::Report(report) => {
                self.frame.rest.admitted.push(wire::report_to_wire(report));
                self.count(MESSAGE_BYTES);
            }
            Item::StateWanted(wanted) => {
                self.frame.rest.states_wanted.push(wire::state_wanted_to_wire(wanted));
                self.count(MESSAGE_BYTES);
            }
            Item::Declined(group) => {
                self.frame.rest.declined_transfers.push(group.0);
                self.count(BEAT_BYTES);
            }
            Item::Check(_) if self.features & features::REPLICA_CHECKS == 0 => {}
            Item::Check(check) => {
                self.count(MESSAGE_BYTES + check.initial_voters.len() * 16);
                self.frame.rest.replica_checks.push(wire::replica_check::to_wire(check));
            }
        }
        Added::Yes
    }

    fn add_beats(&mut self, beats: Vec<Beat>) -> Added {
        let bytes = MESSAGE_BYTES + beats.len() * BEAT_BYTES;
        if self.has_no_room(bytes) {
            return Added::NoRoom(Item::Beats(beats));
        }
        self.frame.rest.beats.push(heartbeats::to_wire(self.frame.messages(), &beats));
        self.messages += beats.len();
        self.bytes += bytes;
        Added::Yes
    }

    fn add_proposal(&mut self, proposal: RelayedProposal) -> Added {
        let (group, bytes) = (proposal.group, MESSAGE_BYTES + proposal.data.len());
        if bytes > self.large {
            let without_data = RelayedProposal { data: Bytes::new(), ..proposal.clone() };
            let begun = self.begin_large(group, bytes, || Large {
                group,
                item: Item::Proposal(without_data),
                of: pb::PieceOf::Proposal,
                charge: 0,
                rest: wire::fragments::proposal(proposal.clone()),
            });
            return if begun { Added::Yes } else { Added::Later(Item::Proposal(proposal)) };
        }
        if self.has_no_room(bytes) {
            return Added::NoRoom(Item::Proposal(proposal));
        }
        self.frame.rest.proposals.push(wire::proposal_to_wire(proposal));
        self.shares.has(group, bytes);
        self.count(bytes);
        Added::Yes
    }

    /// Adds a Raft message to the frame. `had` is the number of bytes that its group has already sent in this
    /// round-robin round.
    fn add_raft(&mut self, group: GroupId, mut message: Message, mut had: usize) -> Added {
        let mut rest = None;
        if let Body::AppendEntries(append) = &mut message.body {
            let share = self.limits.target - had;
            let room = self.limits.several.saturating_sub(self.bytes).min(share) as u64;
            let room = room.min(self.credit.saturating_sub(MESSAGE_CHARGE_BYTES));
            let entries = match read(group, append, self.reads, room) {
                Ok(Some(entries)) => entries,
                Ok(None) => {
                    self.sent.cancelled += 1;
                    return Added::Yes;
                }
                Err(OnDisk) => return Added::OnDisk(Item::Raft(group, message)),
            };
            let bytes = entries.iter().map(|e| usize::try_from(e.size_bytes()).unwrap_or(usize::MAX));
            let bytes = bytes.fold(MESSAGE_BYTES, usize::saturating_add);
            if bytes > self.limits.single {
                tracing::error!(%group, bytes, max = self.limits.single, "an entry is too large for any frame");
                self.sent.lost.push(group);
                return Added::Yes;
            }
            let charge = charge(&entries);
            let starved = charge > self.credit;
            if starved {
                self.sent.starved = Some(charge);
            }
            let large = bytes > self.large;
            if starved || (!large && self.has_no_room(bytes)) {
                if let Entries::Inline(place) = &mut append.entries {
                    *place = entries;
                }
                return Added::NoRoom(Item::Raft(group, message));
            }
            let remainder = remainder(append, &entries);
            if large {
                return self.add_large(group, message, entries, remainder, charge);
            }
            self.credit -= charge;
            if !entries.is_empty() {
                had = self.shares.has(group, bytes);
            }
            self.bytes += bytes - MESSAGE_BYTES;
            self.sent.appends.push(group);
            append.entries = Entries::Inline(entries);
            let Message { from, to, term, doubt, .. } = message;
            rest = remainder.map(|append| {
                Item::Raft(group, Message { from, to, term, doubt, body: Body::AppendEntries(append) })
            });
        }
        self.frame.push(group, message);
        self.count(MESSAGE_BYTES);
        match rest {
            None => Added::Yes,
            Some(rest) if had >= self.limits.target => Added::Later(rest),
            Some(rest) => Added::NoRoom(rest),
        }
    }

    /// Starts sending a large append in fragments.
    fn add_large(
        &mut self,
        group: GroupId,
        mut message: Message,
        entries: Vec<Entry>,
        rest: Option<AppendEntries>,
        charge: u64,
    ) -> Added {
        let bytes = usize::try_from(charge).unwrap_or(usize::MAX);
        let begun = self.begin_large(group, bytes, || Large {
            group,
            // This copy of the append is kept only to report its loss if the stream breaks. It is cheap,
            // because the entries have already been moved out of the message.
            item: Item::Raft(group, message.clone()),
            of: pb::PieceOf::Append,
            charge,
            rest: wire::fragments::append(group, message.clone(), &entries),
        });
        if begun {
            self.credit -= charge;
            let Some(rest) = rest else { return Added::Yes };
            message.body = Body::AppendEntries(rest);
        } else if let Body::AppendEntries(append) = &mut message.body
            && let Entries::Inline(place) = &mut append.entries
        {
            *place = entries;
        }
        Added::Later(Item::Raft(group, message))
    }

    /// Adds up to `bytes_max` bytes of fragments of large messages to the frame.
    fn add_fragments(&mut self, bytes_max: usize) {
        let free = self.limits.several.saturating_sub(self.bytes);
        let free = if self.allows_oversized && self.bytes == 0 { free.max(FRAGMENT_BYTES_MAX) } else { free };
        let bytes = bytes_max.min(free).min(self.limits.target.saturating_sub(self.bytes));
        if bytes > 0 {
            self.frame.rest.pieces = self.queue.pieces(self.epoch, bytes, self.sent);
            self.bytes += self.frame.rest.pieces.iter().map(|piece| piece.data.len()).sum::<usize>();
        }
    }

    /// Tries to start a fragmented message ([`SendQueue::begin_large`]). Whether or not that succeeds, the
    /// group sends nothing more in this round-robin round.
    fn begin_large(&mut self, group: GroupId, bytes: usize, make: impl FnOnce() -> Large) -> bool {
        self.shares.over.push(group);
        self.queue.begin_large(self.epoch, group, bytes, make)
    }

    fn count(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes;
    }
}

/// Reads as many entries of an append as fit in `room` bytes. Returns `None` if they have been truncated or
/// compacted since the append was queued.
fn read(
    group: GroupId,
    append: &mut AppendEntries,
    reads: &mut Reads,
    room: u64,
) -> Result<Option<Vec<Entry>>, OnDisk> {
    if let Entries::Inline(entries) = &mut append.entries {
        return Ok(Some(std::mem::take(entries)));
    }
    let Some(interval) = Interval::of(group, append) else { return Ok(Some(Vec::new())) };
    // Check that the entry source returned consecutive entries. The wire format has no entry indexes, so a
    // gap would corrupt the follower's log.
    let follow = |entries: &Vec<Entry>| {
        let end = entries.last().map(|e| e.index);
        entries.iter().zip(interval.prev.0 + 1..).all(|(e, index)| e.index.0 == index)
            && end.is_some_and(|end| end <= interval.last)
    };
    Ok(reads.entries(interval, room)?.filter(follow))
}

/// Returns a new append for the part of `append`'s index range that follows `entries`, if there is any.
fn remainder(append: &AppendEntries, entries: &[Entry]) -> Option<AppendEntries> {
    let Entries::Interval { last, last_term } = append.entries else { return None };
    let end = entries.last()?;
    (end.index < last).then(|| AppendEntries {
        prev_log_index: end.index,
        prev_log_term: end.term,
        leader_commit: append.leader_commit,
        entries: Entries::Interval { last, last_term },
    })
}

#[cfg(test)]
mod tests;
