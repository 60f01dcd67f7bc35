//! The send queue of one lane (connection) to one peer. All groups share it, it is bounded in messages and
//! bytes, and it reports its losses.
//!
//! Every pushed message is exactly one of *sent* (written to the stream), *cancelled* (an append whose
//! entries were truncated or compacted) or *reported*. A report names its group in [`Events::unreachable`],
//! or a forwarded proposal in [`Events::not_sent`]. Unacknowledged messages may also be lost when the stream
//! breaks, so groups with appends in flight are then reported too.

mod credit;
mod in_flight;
mod item;
mod large;
mod losses;
mod waiting;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use pontoon_platform::time::Instant;
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::GroupId;
use tokio::sync::Notify;

use crate::error::NotQueued;
use crate::status::WaitsFor;
use credit::Credit;
use in_flight::InFlight;
pub(crate) use item::{Batch, Content, Counters, Events, FrameInput, Item, QueueStatus, SendCapacity, Sent};
pub(crate) use large::{FRAGMENT_BYTES_MAX, FRAGMENTED_MESSAGES_MAX, Large};
use large::{FragmentedSends, Next, is_large};
use losses::Losses;
pub(crate) use waiting::KEEP_CAPACITY;
use waiting::Waiting;

/// The peer acknowledges by itself only after every 64 KiB. If the queue is blocked with fewer bytes than
/// this in flight, it cannot count on that, and requests an acknowledgement with a ping.
const ACK_REQUEST_BELOW_BYTES: usize = 256 << 10;

/// Flow-control credit that is requested in addition to what the next message needs; about one frame.
const EXTRA_CREDIT_BYTES: u64 = 256 << 10;

/// The limits of all queues of a transport. They can change at run time.
#[derive(Debug)]
pub(crate) struct QueueLimits {
    pub(crate) messages: AtomicUsize,
    pub(crate) bytes: AtomicUsize,
}

/// Returns the in-flight window: the part of the queue's byte limit that may be sent but unacknowledged. The
/// rest is for queued messages. The two are limited separately because a queued append holds only an index
/// range, whereas a sent one includes its entries.
const fn window(bytes_max: usize) -> usize {
    bytes_max / 2
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Between connection attempts. New messages are rejected.
    Closed,
    /// Connecting. Messages are queued until the attempt succeeds or times out.
    Opening,
    /// The handshake with the peer is complete, so queued messages can be sent.
    Open,
    /// The destination store is no longer a peer, so the queue is closed permanently.
    Retired,
}

#[derive(Debug)]
struct Inner {
    phase: Phase,
    /// Incremented with each connection attempt. A stream that was started with an older value gets no more
    /// messages.
    epoch: u64,
    /// The peer's feature bits.
    features: u64,
    hello: Option<Box<pb::Hello>>,
    ping: Option<u64>,
    /// The sequence number of the last ping that was scheduled for the peer.
    pings: u64,
    waiting: Waiting,
    fragmented: FragmentedSends,
    /// Whether the next frame is reserved for fragments of large messages. While both are pending, fragments
    /// and ordinary messages alternate frames.
    fragments_next: bool,
    /// The waker of the frame-building task, while it is idle.
    waker: Option<Waker>,
    losses: Losses,
    /// Whether a message was rejected since the queue was last empty.
    overflowed: bool,
    /// Whether all queued messages were passed to the builder of the current frame, leaving the queue empty.
    emptied: bool,
    /// Frames written to the current stream.
    sent_frames: u64,
    in_flight: InFlight,
    delivered_bytes: u64,
    /// Whether the next message must wait until an acknowledgement from the peer frees space in the in-flight
    /// window (the limit on unacknowledged bytes).
    blocked: bool,
    credit: Credit,
    /// Whether a ping has been scheduled to make the peer acknowledge the frames in flight.
    asked: bool,
    counters: Counters,
}

/// The send queue of one connection to one peer, shared by all groups.
#[derive(Debug)]
pub(crate) struct SendQueue {
    inner: Mutex<Inner>,
    limits: Arc<QueueLimits>,
    /// Notified when there are lost messages to report ([`Events`]).
    notify: Arc<Notify>,
}

impl SendQueue {
    pub(crate) fn new(limits: Arc<QueueLimits>, notify: Arc<Notify>) -> Self {
        Self {
            inner: Mutex::new(Inner {
                // Accept messages from the start, because the first connection attempt is about to begin.
                phase: Phase::Opening,
                epoch: 0,
                features: 0,
                hello: None,
                ping: None,
                pings: 0,
                waiting: Waiting::default(),
                fragmented: FragmentedSends::default(),
                fragments_next: false,
                waker: None,
                losses: Losses::default(),
                overflowed: false,
                emptied: false,
                sent_frames: 0,
                in_flight: InFlight::default(),
                delivered_bytes: 0,
                blocked: false,
                credit: Credit::default(),
                asked: false,
                counters: Counters::default(),
            }),
            limits,
            notify,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Nothing should panic under this lock. If it did, the counters could be off by one message.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bytes_max(&self) -> usize {
        self.limits.bytes.load(Ordering::Relaxed)
    }

    /// Releases the lock. Then wakes the stream if there is something to send, and the connection's task if
    /// there are losses to report.
    fn finish(&self, mut inner: MutexGuard<'_, Inner>) {
        let events = inner.losses.any();
        let said = inner.hello.is_some() || inner.ping.is_some() || inner.credit.wants();
        let work = said || inner.waiting.len() > 0 || !inner.fragmented.is_empty();
        let over = matches!(inner.phase, Phase::Closed | Phase::Retired);
        let waker = if over || (work && inner.phase == Phase::Open) { inner.waker.take() } else { None };
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
        if events {
            self.notify.notify_one();
        }
    }

    /// Queues items in order, without blocking. Items that do not fit, or that arrive while the connection is
    /// down, are dropped and reported as lost. The returned error is that of the last rejected item. A
    /// rejected forwarded command that is large enough to be fragmented is not counted as dropped, because
    /// its sender keeps it and retries.
    pub(crate) fn push(&self, items: impl IntoIterator<Item = Item>) -> Result<(), NotQueued> {
        let messages_max = self.limits.messages.load(Ordering::Relaxed);
        let bytes_max = self.bytes_max();
        let mut result = Ok(());
        let mut inner = self.lock();
        for item in items {
            match inner.admit(&item, messages_max, bytes_max) {
                Ok(()) => inner.take_in(item),
                Err(why) => {
                    if inner.large_command(&item).is_none() {
                        inner.overflowed |= inner.phase == Phase::Open;
                        inner.counters.dropped += 1;
                    }
                    inner.losses.refuse(item);
                    result = Err(why);
                }
            }
        }
        self.finish(inner);
        result
    }

    /// Schedules a ping ahead of all queued items.
    pub(crate) fn ping(&self, number: u64) {
        let mut inner = self.lock();
        inner.ping = Some(number);
        inner.pings = number;
        self.finish(inner);
    }

    /// Starts a new stream and returns its epoch, the number that identifies it in later calls. Only the
    /// handshake message `hello` is sent until [`Self::opened`] is called.
    pub(crate) fn begin(&self, hello: pb::Hello) -> u64 {
        let mut inner = self.lock();
        inner.epoch += 1;
        inner.phase = Phase::Opening;
        inner.hello = Some(Box::new(hello));
        inner.ping = None;
        inner.waker = None;
        inner.new_stream();
        inner.epoch
    }

    /// Completes the handshake with the peer's feature bits and initial flow-control `credit`. The queued
    /// messages can now be sent.
    pub(crate) fn opened(&self, features: u64, credit: Option<u64>) {
        let mut inner = self.lock();
        inner.features = features;
        inner.credit = Credit::new(credit);
        inner.phase = Phase::Open;
        inner.overflowed = false;
        inner.losses.new_epoch();
        self.finish(inner);
    }

    /// Ends the stream or attempt. Queued items are dropped and reported, as are appends that may have been lost in
    /// flight.
    pub(crate) fn close(&self) {
        self.end(Phase::Closed);
    }

    /// Closes the queue permanently, because the store is no longer a peer.
    pub(crate) fn retire(&self) {
        self.end(Phase::Retired);
    }

    fn end(&self, phase: Phase) {
        let mut inner = self.lock();
        inner.phase = phase;
        inner.epoch += 1;
        inner.hello = None;
        inner.ping = None;
        for item in inner.fragmented.drain().chain(inner.waiting.drain()) {
            inner.counters.dropped += 1;
            inner.losses.drop(item);
        }
        inner.losses.lose_in_flight();
        inner.new_stream();
        // Wake the old stream's task, so that it terminates.
        self.finish(inner);
    }

    /// Records that the peer has read `frames` frames from the stream.
    pub(crate) fn acknowledged(&self, frames: u64) {
        let mut inner = self.lock();
        let sent = inner.sent_frames;
        inner.losses.acknowledged(frames, sent);
        let before = inner.in_flight.bytes();
        inner.in_flight.acknowledged(frames, Instant::now());
        inner.delivered_bytes += (before - inner.in_flight.bytes()) as u64;
        inner.blocked = false;
        inner.asked = false;
        // The acknowledgement may have freed space in the in-flight window, so wake the stream.
        self.finish(inner);
    }

    /// Records a flow-control grant: the peer allows sending up to the byte `offset` of the stream.
    pub(crate) fn credited(&self, offset: u64) {
        let mut inner = self.lock();
        inner.credit.granted(offset);
        self.finish(inner);
    }

    /// Takes the pending reports of lost messages, for delivery to the application.
    pub(crate) fn events(&self) -> Events {
        self.lock().losses.events()
    }

    /// Returns the queue's gauges and counters.
    pub(crate) fn status(&self) -> QueueStatus {
        let inner = self.lock();
        let room = inner.room(window(self.bytes_max()));
        let waits = inner.waiting.len() > 0 || !inner.fragmented.is_empty();
        let (commands, command_bytes) = inner.fragmented.commands();
        QueueStatus {
            messages: inner.waiting.len() + commands,
            bytes: inner.waiting.bytes() + command_bytes,
            in_flight_bytes: inner.in_flight.bytes(),
            delivered_bytes: inner.delivered_bytes,
            large_bytes: inner.fragmented.bytes(),
            credit_bytes: inner.credit.left(),
            waits_for: match inner.phase {
                _ if !waits => None,
                Phase::Open if inner.credit.starves() => Some(WaitsFor::Credit),
                Phase::Open if !room.any() => Some(WaitsFor::Acknowledgement),
                Phase::Open => Some(WaitsFor::Connection),
                Phase::Opening | Phase::Closed | Phase::Retired => Some(WaitsFor::Stream),
            },
            counters: inner.counters,
        }
    }

    // The methods below are called by the queue's consumer, the frame builder.

    /// Polls for the first contents of the next frame. `epoch` identifies the calling stream; the result is
    /// `None` once that stream has ended. If `items` is false, only pings and fragments are returned, not
    /// queued messages.
    pub(crate) fn poll_frame_input(
        &self,
        epoch: u64,
        cx: &Context<'_>,
        items: bool,
    ) -> Poll<Option<FrameInput>> {
        let mut inner = self.lock();
        if inner.epoch != epoch {
            return Poll::Ready(None);
        }
        if let Some(hello) = inner.hello.take() {
            inner.sent_frames += 1;
            return Poll::Ready(Some(FrameInput::Hello(hello)));
        }
        if inner.phase == Phase::Open {
            let room = inner.room(window(self.bytes_max()));
            if let Some(content) = inner.content(room, items) {
                return Poll::Ready(Some(FrameInput::Items(content)));
            }
        }
        match &inner.waker {
            Some(waker) if waker.will_wake(cx.waker()) => {}
            _ => inner.waker = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Returns more queued messages for the frame being built, if any. The messages in `later` are put back,
    /// to wait for the next round-robin round.
    pub(crate) fn more(&self, epoch: u64, later: &mut Vec<Item>) -> Batch {
        let mut inner = self.lock();
        if inner.epoch != epoch || inner.credit.starves() {
            return Batch::default();
        }
        inner.waiting.postpone_all(later.drain(..));
        inner.help()
    }

    /// Starts sending a message of `bytes` in fragments, and pauses its group. Returns false if too many are in
    /// progress; the caller must then defer the message.
    pub(crate) fn begin_large(
        &self,
        epoch: u64,
        group: GroupId,
        bytes: usize,
        make: impl FnOnce() -> Large,
    ) -> bool {
        let mut inner = self.lock();
        if inner.epoch != epoch {
            // The stream that this frame was built for has ended. The caller defers the large message, which
            // is then reported as lost with the other unsent messages.
            return false;
        }
        inner.waiting.stop(group);
        let room = inner.fragmented.has_room(bytes, self.bytes_max());
        if room {
            inner.fragmented.begin(make());
        } else {
            inner.fragmented.wait(group);
        }
        room
    }

    /// Returns the next fragments, up to `bytes_max` in total, and records them in `sent`.
    pub(crate) fn pieces(&self, epoch: u64, mut bytes_max: usize, sent: &mut Sent) -> Vec<pb::Piece> {
        let mut pieces = Vec::new();
        let mut inner = self.lock();
        if inner.epoch != epoch {
            return pieces;
        }
        while bytes_max > 0
            && let Some(Next { piece, group, ends, resume }) = inner.fragmented.next_fragment(bytes_max)
        {
            bytes_max -= piece.data.len();
            sent.messages += u64::from(ends);
            sent.appends.push(group);
            for group in resume {
                inner.waiting.resume(group);
            }
            pieces.push(piece);
        }
        pieces
    }

    /// Completes a frame: records its contents from `sent`, and returns the messages in `rest`, which did not
    /// fit, to the front of the queue.
    pub(crate) fn sent(
        &self,
        epoch: u64,
        rest: impl DoubleEndedIterator<Item = Item>,
        sent: &mut Sent,
        frame: bool,
    ) {
        let mut guard = self.lock();
        let inner = &mut *guard;
        inner.counters.messages += sent.messages;
        inner.counters.bytes += sent.bytes;
        inner.counters.cancelled += sent.cancelled;
        inner.counters.frames += u64::from(frame);
        inner.counters.dropped += sent.lost.len() as u64;
        inner.sent_frames += u64::from(frame);
        if inner.epoch == epoch {
            if frame {
                let number = inner.sent_frames;
                inner.in_flight.sent(
                    number,
                    usize::try_from(sent.bytes).unwrap_or(usize::MAX),
                    Instant::now(),
                );
            }
            let later = sent.later.len();
            let back = inner.waiting.built(rest, sent.later.drain(..));
            // The queue has drained after an overflow, so groups that were already notified of a loss may be
            // notified again.
            if std::mem::take(&mut inner.emptied) && back + later == 0 && inner.overflowed {
                inner.overflowed = false;
                inner.losses.new_epoch();
            }
            // A large, fragmented message can use up all flow-control credit for a while. If several messages
            // are queued meanwhile, request more credit than the first of them needs, so that each does not
            // need its own request.
            let behind = !inner.fragmented.is_empty() && inner.waiting.len() > 1;
            let beyond = if behind { EXTRA_CREDIT_BYTES } else { 0 };
            inner.credit.sent(sent.charge, sent.starved, beyond);
            // Wait for an acknowledgement only if the in-flight window is the obstacle, not missing credit or
            // a disk read.
            inner.blocked |= back > 0 && !frame && sent.starved.is_none() && !sent.reads;
            inner.losses.record_in_flight(sent.appends.drain(..));
            for group in inner.fragmented.retry() {
                inner.waiting.resume(group);
            }
        } else {
            // The stream closed while the frame was being built, so all its contents are lost.
            for item in rest.chain(sent.later.drain(..)) {
                inner.counters.dropped += 1;
                inner.losses.drop(item);
            }
            for group in sent.appends.drain(..) {
                inner.losses.lose(group);
            }
        }
        for group in sent.lost.drain(..) {
            inner.losses.lose(group);
        }
        sent.clear();
        self.finish(guard);
    }
}

impl Inner {
    /// Returns the size of `item` if it is a command that will be fragmented.
    fn large_command(&self, item: &Item) -> Option<usize> {
        match item {
            Item::Proposal(command) if self.can_fragment() && is_large(command) => Some(command.data.len()),
            _ => None,
        }
    }

    /// Returns whether the stream is open. Before that, large messages are queued as ordinary ones.
    fn can_fragment(&self) -> bool {
        self.phase == Phase::Open
    }

    fn admit(&self, item: &Item, messages_max: usize, bytes_max: usize) -> Result<(), NotQueued> {
        match self.phase {
            Phase::Closed => return Err(NotQueued::Down),
            Phase::Retired => return Err(NotQueued::UnknownStore),
            Phase::Opening | Phase::Open => {}
        }
        let (commands, command_bytes) = self.fragmented.commands();
        if self.waiting.len() + commands >= messages_max {
            return Err(NotQueued::Messages { max: messages_max });
        }
        let room = bytes_max - window(bytes_max);
        if let Some(bytes) = self.large_command(item) {
            // Forwarded commands that are large enough to be fragmented may use only half of the queue, to
            // leave space for small items.
            let fits = commands == 0 || command_bytes.saturating_add(bytes) <= room / 2;
            return if fits { Ok(()) } else { Err(NotQueued::Bytes { bytes, max: bytes_max }) };
        }
        let bytes = item.charge_bytes();
        // An empty queue accepts one message of any size, which could otherwise never be sent.
        let held = self.waiting.held_bytes().saturating_add(command_bytes.min(room / 2));
        if self.waiting.len() > 0 && held.saturating_add(bytes) > room {
            return Err(NotQueued::Bytes { bytes, max: bytes_max });
        }
        Ok(())
    }

    fn take_in(&mut self, item: Item) {
        match item {
            Item::Proposal(command) if self.can_fragment() && self.fragmented.takes(&command) => {
                self.fragmented.push(command);
            }
            item => self.waiting.push(item),
        }
    }

    /// Returns how much may be sent now: the free part of the in-flight window (the limit on unacknowledged
    /// bytes), and the remaining flow-control credit.
    fn room(&self, window: usize) -> SendCapacity {
        let credit = self.credit.left().unwrap_or(u64::MAX);
        if self.blocked {
            return SendCapacity { bytes: 0, allows_oversized: false, credit };
        }
        let in_flight = self.in_flight.bytes();
        SendCapacity {
            bytes: window.min(self.in_flight.limit()).saturating_sub(in_flight),
            allows_oversized: in_flight == 0,
            credit,
        }
    }

    /// Selects the contents of the next frame. Returns `None` if there is nothing to send or the window is full.
    fn content(&mut self, room: SendCapacity, items: bool) -> Option<Content> {
        let pieces = room.any() && !self.fragmented.is_empty();
        let mut batch = Batch::default();
        let mut fragment_bytes_max = 0;
        if pieces && self.fragments_next {
            self.fragments_next = false;
            fragment_bytes_max = FRAGMENT_BYTES_MAX;
        } else {
            if items && room.any() && !self.credit.starves() {
                batch = self.help();
            }
            if pieces {
                // Fragments of large messages fill whatever space the ordinary messages leave in the frame.
                fragment_bytes_max = usize::MAX;
                self.fragments_next = !batch.items.is_empty();
            }
        }
        if !room.any() && (!self.fragmented.is_empty() || (self.waiting.len() > 0 && !self.credit.starves()))
        {
            self.ask();
        }
        let (ping, wants) = (self.ping.take(), self.credit.take_wants());
        let any = ping.is_some() || wants.is_some() || !batch.items.is_empty() || fragment_bytes_max > 0;
        any.then_some(Content { ping, wants, batch, fragment_bytes_max, room, features: self.features })
    }

    /// Requests an acknowledgement with a ping, if the peer would not send one by itself.
    fn ask(&mut self) {
        if !self.asked && self.in_flight.bytes() < ACK_REQUEST_BELOW_BYTES {
            self.asked = true;
            self.ping.get_or_insert(self.pings);
        }
    }

    fn new_stream(&mut self) {
        self.sent_frames = 0;
        self.losses.new_stream();
        self.in_flight = InFlight::default();
        self.fragmented = FragmentedSends::default();
        self.fragments_next = false;
        self.blocked = false;
        self.emptied = false;
        self.credit = Credit::default();
        self.asked = false;
    }

    fn help(&mut self) -> Batch {
        let batch = self.waiting.take();
        self.emptied |= self.waiting.len() == 0;
        batch
    }
}

#[cfg(test)]
mod tests;
