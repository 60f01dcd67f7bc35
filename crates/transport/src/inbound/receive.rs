//! Reads inbound peer streams: performs the handshake, validates frames and delivers their messages to the
//! application. The stream is always drained. Messages that cannot be accepted are dropped and counted,
//! because leaving them in the socket would block everything behind them.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::peer::features;
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::message::{Body, Entries, Message};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::api::{ProposalOutcome, ProposalReply, RelayedProposal};
use crate::error::WireError;
use crate::grpc_framing::Frames;
use crate::inbound::handshake::{AcceptedStream, accept_hello, reserve_handshake_slot};
use crate::inbound::reassembly::{Added, Assembler, ChargeAccounts};
use crate::inbound::receive_budget::{MESSAGE_CHARGE_BYTES, ReceivePermit, charge_bytes};
use crate::outbound::dial::PROTOCOL_VERSION;
use crate::send_queue::Item;
use crate::shared::{Shared, wall_clock_ms};
use crate::status::Lane;
use crate::wire::fragments::Reassembled;
use crate::wire::{self, Endpoints, Frame};

/// Timeout for the handshake message (`Hello`) of a new stream.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum replies (acknowledgements, ping responses and flow-control grants) queued for a peer that is not
/// reading them.
const REPLIES_MAX: usize = 16;

/// An acknowledgement is sent after this many bytes were read. This is frequent enough to show liveness on a
/// slow network, and rare enough to be cheap.
const ACKNOWLEDGE_BYTES: usize = 64 << 10;

/// While more data is ready to be read, the receiver acknowledges only after this many bytes instead of
/// `ACKNOWLEDGE_BYTES`. This is an eighth of the default in-flight window. A fast stream would otherwise be
/// acknowledged thousands of times per second, waking its sender each time.
const ACKNOWLEDGE_BUSY_BYTES: usize = 512 << 10;

/// A stream is closed after this many invalid frames, because its peer evidently speaks another protocol.
const BAD_FRAMES_MAX: u32 = 100;

type Replies = mpsc::Sender<Result<pb::LaneReply, Status>>;

/// Spawns a task that reads `frames` from the address `remote`, and returns the stream of its replies.
pub(crate) fn start(
    shared: Arc<Shared>,
    frames: Frames,
    remote: Option<IpAddr>,
) -> ReceiverStream<Result<pb::LaneReply, Status>> {
    let (replies, stream) = mpsc::channel(REPLIES_MAX);
    tokio::spawn(async move {
        let mut frames = frames;
        if let Some((accepted_stream, credit)) = hello(&shared, &mut frames, &replies).await {
            if let Some((name, remote)) = shared.name_of(accepted_stream.store).zip(remote) {
                name.called_from(remote);
            }
            serve(&shared, accepted_stream, credit, frames, replies).await;
        }
    });
    ReceiverStream::new(stream)
}

async fn hello(
    shared: &Arc<Shared>,
    frames: &mut Frames,
    replies: &Replies,
) -> Option<(AcceptedStream, Option<watch::Receiver<u64>>)> {
    let place = reserve_handshake_slot(shared);
    let first = tokio::select! {
        biased;
        () = shared.stop.cancelled() => return None,
        first = timeout(HELLO_TIMEOUT, frames.next()) => first,
    };
    let (who, mut checked) = match first {
        Ok(Ok(Some(encoded))) => match wire::hello(&encoded) {
            Some(hello) => {
                let who = (hello.store, wire::cut(hello.name.clone()));
                let checked = if place.is_some() {
                    accept_hello(shared, hello, &[Lane::Control, Lane::Log], false).await
                } else {
                    Err((pb::Refusal::Busy, "too many streams without a hello".to_owned()))
                };
                (who, checked)
            }
            None => {
                let refusal = (pb::Refusal::Malformed, "the first frame is no hello".to_owned());
                ((0, String::new()), Err(refusal))
            }
        },
        // The peer disconnected or timed out, so there is no reply to send.
        Ok(Ok(None) | Err(_)) | Err(_) => return None,
    };
    let (refusal, reason) = match &checked {
        Ok(_) => (pb::Refusal::Unspecified, String::new()),
        Err((refusal, reason)) => (*refusal, reason.clone()),
    };
    let ack = pb::HelloAck {
        refusal: refusal.into(),
        reason,
        protocol_version: PROTOCOL_VERSION,
        cluster: shared.config.cluster,
        store: shared.config.store.0,
        name: shared.config.name.clone(),
        features: shared.features.load(Ordering::Relaxed),
        incarnation: shared.incarnation,
        lineage: shared.lineage(),
    };
    let mut credit = None;
    if let Ok(accepted_stream) = &mut checked
        && accepted_stream.lane == Lane::Log
        && accepted_stream.features & features::CREDITS != 0
    {
        let (account, heard) = shared.credits.open();
        accepted_stream.account = Some(account);
        credit = Some(heard);
    }
    let reply = pb::LaneReply {
        hello_ack: Some(ack),
        clock_ms: Some(wall_clock_ms()),
        credit: credit.as_mut().map(|credit| *credit.borrow_and_update()),
        ..pb::LaneReply::default()
    };
    // Sending the handshake response cannot block, because the reply channel is new and empty.
    let _ = replies.try_send(Ok(reply));
    match checked {
        Ok(accepted_stream) => Some((accepted_stream, credit)),
        Err((refusal, reason)) => {
            if let Some(left_out) = shared.acceptor.refusals.allow() {
                tracing::warn!(store = %StoreId(who.0), name = who.1, refusal = refusal.as_str_name(), reason,
                    left_out, "refused a peer");
            }
            None
        }
    }
}

async fn serve(
    shared: &Arc<Shared>,
    mut accepted_stream: AcceptedStream,
    mut credit: Option<watch::Receiver<u64>>,
    mut frames: Frames,
    replies: Replies,
) {
    let ends = Endpoints { from: accepted_stream.store, to: shared.config.store };
    let mut reader = Reader {
        frames: 1,
        unacknowledged: 0,
        pong: None,
        credit: None,
        bad: 0,
        assembler: Assembler::new(shared.config.limits.message_bytes_max),
    };
    let stop = accepted_stream.stop.clone();
    let mut stopped = pin!(stop.cancelled());
    // Close the stream if no frame arrives for this long. It is more than four times the interval of an
    // idle peer's keep-alive probes, which is the election timeout plus one second.
    let idle_limit = || Duration::from_millis(*shared.election_timer.borrow()) * 4 + Duration::from_secs(9);
    // The timer is moved only when it expires, because that costs as much as reading a small frame.
    let (mut idle, mut heard_at) = (pin!(sleep(idle_limit())), Instant::now());
    let ended = loop {
        let next = tokio::select! {
            biased;
            () = &mut stopped => break "closed here: replaced by a newer stream, or no longer a peer".to_owned(),
            next = frames.next() => next,
            () = &mut idle => {
                let limit = idle_limit();
                if heard_at.elapsed() >= limit {
                    break format!("silent for {limit:?}");
                }
                idle.as_mut().reset(heard_at + limit);
                continue;
            }
            more = changed(&mut credit) => {
                reader.credit = Some(more);
                continue;
            }
            // No frame from the peer is ready, so send it the pending acknowledgement, ping response or
            // flow-control grant.
            Ok(_) = replies.reserve(), if reader.is_reply_due() => {
                reader.reply(&replies);
                continue;
            }
        };
        match next {
            Ok(Some(encoded)) => {
                let frame = match reader.check(shared, &accepted_stream, ends, &encoded) {
                    Ok(frame) => frame,
                    Err(why) => break why,
                };
                if let Some(taken) = frame {
                    if !accepted_stream.admitted && taken.needs_admission() {
                        let admitted = tokio::select! {
                            biased;
                            () = &mut stopped => break "closed here while it was being admitted".to_owned(),
                            admitted = shared.admit(accepted_stream.store, accepted_stream.claim) => admitted,
                        };
                        if let Err(rejection) = admitted {
                            break format!("closed here: {rejection}");
                        }
                        accepted_stream.admitted = true;
                    }
                    deliver(shared, &accepted_stream, taken);
                }
                if let Some(credit) = credit.as_mut().filter(|credit| credit.has_changed().unwrap_or(false)) {
                    reader.credit = Some(*credit.borrow_and_update());
                }
                if reader.unacknowledged >= ACKNOWLEDGE_BUSY_BYTES || reader.pong.is_some() {
                    reader.reply(&replies);
                }
                heard_at = Instant::now();
            }
            Ok(None) => break "the peer ended the stream".to_owned(),
            Err(status) => break wire::cut(status.message().to_owned()),
        }
    };
    tracing::debug!(store = %accepted_stream.store, lane = %accepted_stream.lane, why = ended, "inbound stream ended");
    accepted_stream.ended = Some(ended);
}

/// Waits for the next flow-control grant, and returns the byte offset up to which the peer may send.
async fn changed(credit: &mut Option<watch::Receiver<u64>>) -> u64 {
    // `changed` cannot fail here, because the channel's sender lives as long as the stream's credit account.
    if let Some(credit) = credit
        && credit.changed().await.is_ok()
    {
        *credit.borrow_and_update()
    } else {
        std::future::pending().await
    }
}

struct Reader {
    /// Number of frames read from the stream, including the handshake.
    frames: u64,
    /// Bytes read from the stream since the last acknowledgement was sent to the peer.
    unacknowledged: usize,
    /// The number of a ping that still needs a reply.
    pong: Option<u64>,
    /// A flow-control grant (a byte offset) that has not been sent to the peer yet.
    credit: Option<u64>,
    bad: u32,
    /// Partially received large messages.
    assembler: Assembler,
}

/// A validated frame, and the fragmented messages that it completed.
#[derive(Default)]
struct ValidatedFrame {
    frame: Frame,
    wholes: Vec<(GroupId, Message, ReceivePermit)>,
    /// Number of fragmented messages dropped because the receive memory budget was exhausted.
    dropped: u64,
}

impl ValidatedFrame {
    /// Returns whether the application must accept the sending process (`Inbound::admit`) before this frame
    /// is delivered. That is required for Raft messages. It is also required for snapshot requests and replica
    /// checks, because an idle group may send one without any Raft message before it.
    fn needs_admission(&self) -> bool {
        !self.frame.messages.is_empty()
            || !self.wholes.is_empty()
            || !self.frame.states_wanted.is_empty()
            || !self.frame.checks.is_empty()
    }
}

impl Reader {
    /// Validates a frame. Returns `None` for an invalid frame that can be skipped.
    ///
    /// # Errors
    /// The stream must be closed.
    fn check(
        &mut self,
        shared: &Arc<Shared>,
        accepted_stream: &AcceptedStream,
        ends: Endpoints,
        encoded: &Bytes,
    ) -> Result<Option<ValidatedFrame>, String> {
        let bytes = encoded.len();
        self.frames += 1;
        self.unacknowledged += bytes;
        let counters = &accepted_stream.counters;
        counters.heard(shared.now_ms());
        counters.frames.fetch_add(1, Ordering::Relaxed);
        counters.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        // An invalid frame can be skipped only on a stream that uses no flow-control credit and has no
        // incomplete fragmented message. Otherwise this side would lose track of the sender's credit or miss
        // a fragment, because the frame's contents are unknown.
        let mut goes_on = accepted_stream.account.is_none() && self.assembler.is_empty();
        let frame = wire::open(encoded, ends).and_then(|frame| {
            goes_on &= frame.pieces.is_empty();
            self.assemble(shared, accepted_stream, ends, frame)
        });
        let taken = match frame {
            Ok(taken) => taken,
            Err(error) => {
                counters.refused_frames.fetch_add(1, Ordering::Relaxed);
                self.bad += 1;
                if let Some(left_out) = shared.acceptor.bad_frames.allow() {
                    tracing::warn!(store = %accepted_stream.store, lane = %accepted_stream.lane, %error, left_out, "refused a frame");
                }
                if !goes_on {
                    return Err(format!("closed here: a bad frame: {error}"));
                }
                if self.bad >= BAD_FRAMES_MAX {
                    return Err(format!("closed here: {} bad frames, the last: {error}", self.bad));
                }
                return Ok(None);
            }
        };
        let Frame { messages, proposals, replies, reports, states_wanted, checks, .. } = &taken.frame;
        let others = proposals.len() + replies.len() + reports.len() + states_wanted.len() + checks.len();
        let messages = messages.len() + taken.wholes.len() + others;
        counters.messages.fetch_add(messages as u64, Ordering::Relaxed);
        counters.dropped.fetch_add(taken.dropped, Ordering::Relaxed);
        counters.partial_bytes.store(self.assembler.bytes() as u64, Ordering::Relaxed);
        self.pong = taken.frame.ping.or(self.pong);
        Ok(Some(taken))
    }

    /// Passes the frame's fragments of large messages to the assembler, and collects the messages that they
    /// complete.
    fn assemble(
        &mut self,
        shared: &Arc<Shared>,
        accepted_stream: &AcceptedStream,
        ends: Endpoints,
        mut frame: Frame,
    ) -> Result<ValidatedFrame, WireError> {
        let pieces = std::mem::take(&mut frame.pieces);
        let mut taken = ValidatedFrame { frame, ..ValidatedFrame::default() };
        if !pieces.is_empty() && accepted_stream.lane != Lane::Log {
            return Err(WireError::Piece { why: "is on a lane that has none" });
        }
        let accounts = ChargeAccounts {
            budget: &shared.budget,
            share: &accepted_stream.share,
            account: accepted_stream.account.as_ref(),
        };
        for piece in pieces {
            match self.assembler.add(&piece, ends, accounts)? {
                Added::Part => {}
                Added::Reassembled(whole, permit) => match *whole {
                    Reassembled::Append(group, message) => taken.wholes.push((group, message, permit)),
                    // Release the memory that was reserved for the proposal's fragments. It is reserved again
                    // together with the frame's other proposals.
                    Reassembled::Proposal(proposal) => taken.frame.proposals.push(proposal),
                },
                Added::Dropped => taken.dropped += 1,
            }
        }
        Ok(taken)
    }

    /// Returns whether the peer is due a reply: a ping response, a flow-control grant or an acknowledgement.
    fn is_reply_due(&self) -> bool {
        self.pong.is_some() || self.credit.is_some() || self.unacknowledged >= ACKNOWLEDGE_BYTES
    }

    fn reply(&mut self, replies: &Replies) {
        let reply = pb::LaneReply {
            hello_ack: None,
            pong: self.pong,
            received_frames: self.frames,
            credit: self.credit,
            clock_ms: self.pong.map(|_| wall_clock_ms()),
        };
        // If the reply channel is full, the ping response, the flow-control grant and the acknowledgement
        // stay pending and go into a later reply.
        if replies.try_send(Ok(reply)).is_ok() {
            self.pong = None;
            self.credit = None;
            self.unacknowledged = 0;
        }
    }
}

fn deliver(shared: &Arc<Shared>, accepted_stream: &AcceptedStream, taken: ValidatedFrame) {
    let ValidatedFrame { frame, wholes, dropped: _ } = taken;
    let Frame {
        mut messages,
        proposals,
        replies,
        reports,
        states_wanted,
        checks,
        declined_transfers,
        reached,
        disk_waits_ms,
        disk_full,
        leads,
        link_report,
        wants,
        ping: _,
        pieces: _,
    } = frame;
    if let Some(account) = accepted_stream.account.as_ref().filter(|_| wants > 0) {
        account.wants(wants);
    }
    // Ignore the peer's reported log position until the application has accepted the process as that store.
    if reached > 0 && accepted_stream.admitted {
        shared.inbound.reached(accepted_stream.store, reached);
    }
    if accepted_stream.lane == Lane::Control
        && accepted_stream.admitted
        && accepted_stream.counters.delivered_disk_waits_ms.swap(disk_waits_ms, Ordering::Relaxed)
            != disk_waits_ms
    {
        shared.inbound.disk_waits(accepted_stream.store, Duration::from_millis(disk_waits_ms));
    }
    if accepted_stream.lane == Lane::Control {
        // These reports are only hints, and must not wait for the admission: two stores that lead none of each other's
        // groups exchange only probes, so they never admit each other.
        accepted_stream.counters.leads.store(leads, Ordering::Relaxed);
        if accepted_stream.counters.disk_waits_ms.swap(disk_waits_ms, Ordering::Relaxed) != disk_waits_ms {
            let wait = Duration::from_millis(disk_waits_ms);
            shared.reports.disk_waited(accepted_stream.store, wait, Instant::now());
        }
        if let Some(report) = link_report {
            shared.reports.received(accepted_stream.store, report);
        }
        if accepted_stream.admitted
            && accepted_stream.counters.disk_full.swap(disk_full, Ordering::Relaxed) != disk_full
        {
            shared.inbound.disk_full(accepted_stream.store, disk_full);
        }
    }
    if !reports.is_empty() && accepted_stream.admitted {
        shared.inbound.reports(accepted_stream.store, reports);
    }
    if !states_wanted.is_empty() && accepted_stream.admitted {
        shared.inbound.states_wanted(accepted_stream.store, states_wanted);
    }
    if !declined_transfers.is_empty() && accepted_stream.admitted {
        shared.inbound.transfers_declined(accepted_stream.store, declined_transfers);
    }
    if !checks.is_empty() && accepted_stream.admitted {
        shared.inbound.replica_checks(accepted_stream.store, checks);
    }
    if !replies.is_empty() {
        shared.inbound.proposal_replies(accepted_stream.store, replies);
    }
    if !proposals.is_empty() {
        take_proposals(shared, accepted_stream, proposals);
    }
    if !messages.is_empty() {
        let before = messages.len();
        let permit = admit(shared, accepted_stream, &mut messages);
        let dropped = before - messages.len();
        if dropped > 0 {
            accepted_stream.counters.dropped.fetch_add(dropped as u64, Ordering::Relaxed);
        }
        if !messages.is_empty() {
            shared.inbound.receive(accepted_stream.store, messages, permit);
        }
    }
    // Reassembled messages need no reservation here: they were counted against the receive budget as their
    // fragments arrived.
    for (group, message, permit) in wholes {
        shared.inbound.receive(accepted_stream.store, vec![(group, message)], permit);
    }
}

/// Delivers forwarded proposals to the application, or rejects them as overloaded if the receive memory
/// budget is exhausted.
fn take_proposals(shared: &Arc<Shared>, accepted_stream: &AcceptedStream, proposals: Vec<RelayedProposal>) {
    let bytes: u64 = proposals.iter().map(|p| MESSAGE_CHARGE_BYTES + p.data.len() as u64).sum();
    if shared.budget.has_room(&accepted_stream.share, bytes, false) {
        let permit = shared.budget.take(&accepted_stream.share, bytes, None);
        shared.inbound.proposals(accepted_stream.store, proposals, permit);
        return;
    }
    accepted_stream.counters.dropped.fetch_add(proposals.len() as u64, Ordering::Relaxed);
    if let Some(peer) = shared.peer(accepted_stream.store) {
        let overloaded = |p: RelayedProposal| {
            Item::Reply(ProposalReply {
                group: p.group,
                id: p.id,
                term: p.term,
                number: p.at.number,
                outcome: ProposalOutcome::Overloaded,
            })
        };
        // Ignore a failure to queue the rejections. A proposer that gets no reply sends a status query, and
        // repeats the query until it is answered.
        let _ = peer.control.queue.push(proposals.into_iter().filter(|p| !p.asks).map(overloaded));
    }
}

/// Reserves space in the receive memory budget for the messages. If there is too little, appends with entries
/// are dropped first, because their leader retransmits them.
fn admit(
    shared: &Arc<Shared>,
    accepted_stream: &AcceptedStream,
    messages: &mut Vec<(GroupId, Message)>,
) -> ReceivePermit {
    let budget = &shared.budget;
    let all: u64 = messages.iter().map(|(_, m)| charge_bytes(m)).sum();
    // Messages within the sender's flow-control credit are always accepted. A sender that exceeds its credit
    // is treated like one that does not support credits.
    if let Some(charge) = accepted_stream.account.as_ref().and_then(|account| account.received(all)) {
        return budget.take(&accepted_stream.share, all, Some(charge));
    }
    if budget.has_room(&accepted_stream.share, all, false) {
        return budget.take(&accepted_stream.share, all, None);
    }
    messages.retain(
        |(_, m)| !matches!(&m.body, Body::AppendEntries(a) if a.entries != Entries::Inline(Vec::new())),
    );
    let rest = MESSAGE_CHARGE_BYTES * messages.len() as u64;
    if !budget.has_room(&accepted_stream.share, rest, true) {
        messages.clear();
        return ReceivePermit::default();
    }
    budget.take(&accepted_stream.share, rest, None)
}
