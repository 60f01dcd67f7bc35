//! ReadIndex: linearizable reads without log entries (thesis 6.4). The leader uses a heartbeat round to prove that it
//! was still the leader when the read arrived. One round confirms all pending reads.
//!
//! A follower's ReadIndex request is itself such a confirmation: it carries the leader's term, so the follower had not
//! voted in a later term when it sent the request. If the leader and that follower form a quorum, as with three voters,
//! the leader responds immediately.
//!
//! With [`Group::confirm_reads_with_quickest`](crate::Group::confirm_reads_with_quickest), a round goes only to the followers
//! that confirmed the previous one. If they are late, the leader asks all followers (a hedged request).

use std::collections::VecDeque;

use crate::error::StepError;
use crate::message::Body;
use crate::quorum::{VoteResult, joint};
use crate::raft::{Raft, RoleState};
use crate::ready::ReadOutcome;
use crate::tracker::{Progress, SendState};
use crate::types::{LogIndex, ReplicaId};

/// The maximum number of follower ReadIndex requests that a leader queues; each represents a batch of reads. Further
/// requests are dropped, and the followers retry them.
const REMOTE_READS_MAX: usize = 4096;

/// The maximum bytes in flight to a follower at which the leader still answers its ReadIndex request on the
/// fast path, without a heartbeat round. To serve the read, the follower must also learn the commit index,
/// which the fast path sends in an append. Above this limit, that append would queue behind too much data, so
/// the leader uses a heartbeat round instead.
const FAST_PATH_INFLIGHT_BYTES_MAX: u64 = 128 << 10;

/// A round that went to some followers is sent to all after this many milliseconds, plus twice the previous round's duration.
const HEDGE_DELAY_MS: u64 = 2;

/// A pending read at the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Waiting {
    context: u64,
    /// The requesting follower, or `None` for a local read.
    from: Option<ReplicaId>,
    since: u64,
}

/// Reads that one heartbeat round will confirm.
#[derive(Clone, Debug)]
struct Round {
    round: u64,
    /// The commit index when the heartbeat round began. It is the read index of these reads.
    index: LogIndex,
    started_at: u64,
    reads: Vec<Waiting>,
}

/// The leader's pending reads.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderReads {
    /// Reads that wait for the next heartbeat round. It starts once the leader has committed an entry in its
    /// term and the current round has completed.
    waiting: Vec<Waiting>,
    /// Heartbeat rounds with reads that a quorum has not yet acknowledged, oldest first.
    rounds: VecDeque<Round>,
    /// The last round that confirmed reads since the last periodic heartbeat.
    pub(crate) quickest: Option<Quickest>,
    /// The time at which the pending round is sent to all followers, if it has gone only to the quickest.
    pub(crate) hedge_at: Option<u64>,
}

/// The followers whose acknowledgements completed a heartbeat round.
#[derive(Clone, Debug)]
pub(crate) struct Quickest {
    followers: Vec<ReplicaId>,
    duration_ms: u64,
}

impl LeaderReads {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.rounds.is_empty()
    }

    /// Whether to start a heartbeat round for the waiting reads now. While a round is in flight, new reads
    /// are batched for the next one, unless that round is older than `timeout_ms`.
    fn should_start(&self, now: u64, timeout_ms: u64) -> bool {
        !self.waiting.is_empty()
            && self.rounds.back().is_none_or(|round| now >= round.started_at.saturating_add(timeout_ms))
    }

    /// Assigns all waiting reads to the heartbeat round `round`, with `index` as their read index.
    pub(crate) fn join(&mut self, round: u64, index: LogIndex, now: u64) {
        if !self.waiting.is_empty() {
            self.rounds.push_back(Round {
                round,
                index,
                started_at: now,
                reads: std::mem::take(&mut self.waiting),
            });
        }
    }

    /// Fails the leader's pending reads. Adds local reads to `outcomes`, and returns the followers' ReadIndex
    /// requests for the caller to reject.
    pub(crate) fn fail(&mut self, outcomes: &mut Vec<ReadOutcome>) -> Vec<(ReplicaId, u64)> {
        (self.quickest, self.hedge_at) = (None, None);
        let rounds = std::mem::take(&mut self.rounds);
        let waiting = std::mem::take(&mut self.waiting);
        let mut remote = Vec::new();
        for read in rounds.into_iter().flat_map(|round| round.reads).chain(waiting) {
            match read.from {
                Some(from) => remote.push((from, read.context)),
                None => outcomes.push(ReadOutcome { context: read.context, index: None }),
            }
        }
        remote
    }

    /// The arrival time of the oldest pending read.
    fn oldest(&self) -> Option<u64> {
        let in_rounds = self.rounds.iter().flat_map(|round| round.reads.iter());
        in_rounds.chain(&self.waiting).map(|read| read.since).min()
    }

    fn knows(&self, from: ReplicaId, context: u64) -> bool {
        let in_rounds = self.rounds.iter().flat_map(|round| round.reads.iter());
        in_rounds.chain(&self.waiting).any(|read| read.from == Some(from) && read.context == context)
    }

    fn remote(&self) -> usize {
        let in_rounds = self.rounds.iter().flat_map(|round| round.reads.iter());
        in_rounds.chain(&self.waiting).filter(|read| read.from.is_some()).count()
    }
}

/// A follower's batch of reads with an outstanding ReadIndex request.
#[derive(Clone, Debug)]
struct PendingBatch {
    id: u64,
    contexts: Vec<u64>,
    ask_again_at: u64,
    give_up_at: u64,
}

/// A follower's pending reads.
#[derive(Clone, Debug, Default)]
pub(crate) struct FollowerReads {
    /// The id of the follower's next batch of reads, sent in its ReadIndex request. It starts at a random
    /// value, so that a response from before a restart matches no batch.
    next_id: u64,
    /// The contexts (caller-chosen ids) of the reads that the follower's next ReadIndex request will cover.
    gathering: Vec<u64>,
    /// The batch of reads whose ReadIndex request to the leader is outstanding.
    asked: Option<Box<PendingBatch>>,
}

impl FollowerReads {
    pub(crate) fn new(next_id: u64) -> Self {
        Self { next_id, ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.gathering.is_empty() && self.asked.is_none()
    }

    /// Whether a ReadIndex request should be sent.
    pub(crate) fn has_work(&self) -> bool {
        self.asked.is_none() && !self.gathering.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<u64> {
        self.asked.as_ref().map(|asked| asked.ask_again_at.min(asked.give_up_at))
    }

    /// Returns the deadline of the follower's outstanding ReadIndex request minus `millis`, or `None` if no
    /// request is outstanding.
    pub(crate) fn before_timeout(&self, millis: u64) -> Option<u64> {
        self.asked.as_ref().map(|asked| asked.give_up_at.saturating_sub(millis))
    }

    /// Fails all pending reads.
    pub(crate) fn fail(&mut self, outcomes: &mut Vec<ReadOutcome>) {
        let asked = self.asked.take().map(|asked| asked.contexts).unwrap_or_default();
        let contexts = asked.into_iter().chain(std::mem::take(&mut self.gathering));
        outcomes.extend(contexts.map(|context| ReadOutcome { context, index: None }));
    }
}

/// Whether this follower has so little data in flight that an append delivers the commit index promptly, and
/// no heartbeat is needed for that.
fn is_prompt(progress: &Progress) -> bool {
    progress.state == SendState::Replicate && progress.inflights.bytes() <= FAST_PATH_INFLIGHT_BYTES_MAX
}

impl Raft {
    /// Handles a local read request.
    pub(crate) fn read_index(&mut self, context: u64) {
        if !self.failed {
            self.wake();
            let now = self.now;
            match &mut self.role {
                RoleState::Leader(leader) => {
                    leader.reads.waiting.push(Waiting { context, from: None, since: now });
                    leader.asked(now);
                    return;
                }
                RoleState::Follower(follower) if follower.leader.is_some() => {
                    follower.asked.gathering.push(context);
                    return;
                }
                RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {}
            }
        }
        self.reads.push(ReadOutcome { context, index: None });
    }

    /// Handles a follower's ReadIndex request.
    pub(crate) fn handle_read_index(&mut self, from: ReplicaId, context: u64) -> Result<(), StepError> {
        let (now, own, commit) = (self.now, self.id(), self.log.commit());
        self.defer_commit_notifications(from.store, 0);
        let RoleState::Leader(leader) = &mut self.role else {
            self.send(from, Body::ReadIndexReply { context, index: None });
            return Ok(());
        };
        let progress = leader.followers.get(&from).ok_or(StepError::UnknownSender { from })?;
        let led = |voter: ReplicaId| Some(voter == own || voter == from);
        if progress.doubt.is_none()
            && is_prompt(progress)
            && leader.commits(commit)
            && joint::vote(self.log.configuration(), led) == VoteResult::Won
        {
            leader.asked(now);
            self.send(from, Body::ReadIndexReply { context, index: Some(commit) });
            return Ok(());
        }
        // A follower's retry of a ReadIndex request that is still pending needs no second response.
        if !leader.reads.knows(from, context) && leader.reads.remote() < REMOTE_READS_MAX {
            leader.reads.waiting.push(Waiting { context, from: Some(from), since: now });
            leader.asked(now);
        }
        Ok(())
    }

    /// Serves waiting reads under the leader lease, or starts a heartbeat round to confirm them. Does neither
    /// until the leader has committed an entry in its term, because until then its commit index may be stale
    /// (thesis 6.4, step 1).
    pub(crate) fn start_read_round(&mut self) {
        let retransmit = self.heartbeat_ms();
        let RoleState::Leader(leader) = &self.role else { return };
        if leader.reads.waiting.is_empty() {
            return;
        }
        if leader.commits(self.log.commit()) && self.holds_lease() {
            return self.answer_under_lease();
        }
        let RoleState::Leader(leader) = &self.role else { return };
        if leader.commits(self.log.commit()) && leader.reads.should_start(self.now, retransmit) {
            match self.take_quickest() {
                Some(quickest) => self.heartbeat_round(&|follower| quickest.contains(follower)),
                None => self.broadcast_heartbeat(),
            }
        }
    }

    /// Returns the followers to which the round for the waiting reads may be limited, and schedules its hedge. A follower's
    /// read needs all of them, because the heartbeat also brings that follower the commit index.
    fn take_quickest(&mut self) -> Option<Vec<ReplicaId>> {
        let (own, now) = (self.id(), self.now);
        let RoleState::Leader(leader) = &mut self.role else { return None };
        let reads = &mut leader.reads;
        let Quickest { followers, duration_ms } = reads.quickest.take()?;
        let is_asked = |voter: ReplicaId| Some(voter == own || followers.contains(&voter));
        let suffices = joint::vote(self.log.configuration(), is_asked) == VoteResult::Won;
        (suffices && reads.waiting.iter().all(|read| read.from.is_none())).then(|| {
            reads.hedge_at = Some(now.saturating_add(HEDGE_DELAY_MS + 2 * duration_ms));
            followers
        })
    }

    /// Completes the waiting reads with the local commit index. The lease guarantees that no other leader has committed
    /// anything later.
    fn answer_under_lease(&mut self) {
        let index = self.log.commit();
        let RoleState::Leader(leader) = &mut self.role else { return };
        for read in std::mem::take(&mut leader.reads.waiting) {
            match read.from {
                None => self.reads.push(ReadOutcome { context: read.context, index: Some(index) }),
                Some(from) => {
                    let reply = Body::ReadIndexReply { context: read.context, index: Some(index) };
                    self.send(from, reply);
                }
            }
        }
    }

    /// Completes the reads whose heartbeat round a quorum has acknowledged.
    pub(crate) fn confirm_reads(&mut self) {
        let id = self.id();
        let RoleState::Leader(leader) = &mut self.role else { return };
        if leader.reads.rounds.is_empty() {
            return;
        }
        let own = leader.round;
        let followers = &leader.followers;
        let confirmed = joint::reached(self.log.configuration(), |voter| {
            if voter == id {
                own
            } else {
                // A follower that may have lost its log tail (`doubt.rs`) cannot confirm the leadership: it
                // may have forgotten a vote for another leader.
                followers.get(&voter).filter(|p| p.doubt.is_none()).map_or(0, |p| p.acked_round)
            }
        });
        let mut remote = Vec::new();
        while leader.reads.rounds.front().is_some_and(|round| round.round <= confirmed) {
            let Some(round) = leader.reads.rounds.pop_front() else { break };
            if self.asks_quickest && leader.reads.rounds.is_empty() {
                let acknowledged = leader.followers.iter().filter(|(_, p)| p.acked_round >= confirmed);
                let (followers, duration_ms) =
                    (acknowledged.map(|(id, _)| *id).collect(), self.now.saturating_sub(round.started_at));
                (leader.reads.quickest, leader.reads.hedge_at) =
                    (Some(Quickest { followers, duration_ms }), None);
            }
            for read in round.reads {
                match read.from {
                    None => self.reads.push(ReadOutcome { context: read.context, index: Some(round.index) }),
                    Some(from) => remote.push((from, read.context, round.index)),
                }
            }
            leader.dirty = true;
        }
        for (from, context, index) in remote {
            self.send(from, Body::ReadIndexReply { context, index: Some(index) });
        }
    }

    /// Fails all reads once the oldest has waited two election timeouts. With check-quorum, the leader steps down well
    /// before that.
    pub(crate) fn expire_reads(&mut self) {
        let retransmit = self.election_timer_ms * 2;
        let RoleState::Leader(leader) = &mut self.role else { return };
        if leader.reads.oldest().is_some_and(|since| self.now >= since.saturating_add(retransmit)) {
            let remote = leader.reads.fail(&mut self.reads);
            for (from, context) in remote {
                self.send(from, Body::ReadIndexReply { context, index: None });
            }
        }
    }

    /// Sends a ReadIndex request for the next batch of reads.
    pub(crate) fn ask_reads(&mut self) {
        let (now, again, timer) = (self.now, 2 * self.heartbeat_ms(), self.election_timer_ms);
        let RoleState::Follower(follower) = &mut self.role else { return };
        let (Some(leader), true) = (follower.leader, follower.asked.has_work()) else { return };
        let reads = &mut follower.asked;
        let id = reads.next_id;
        reads.next_id = id.wrapping_add(1);
        reads.asked = Some(Box::new(PendingBatch {
            id,
            contexts: std::mem::take(&mut reads.gathering),
            ask_again_at: now.saturating_add(again),
            give_up_at: now.saturating_add(timer),
        }));
        self.send(leader, Body::ReadIndex { context: id });
    }

    /// Retries the outstanding ReadIndex request, or fails its reads on timeout.
    pub(crate) fn tick_asked_reads(&mut self) {
        let (now, again) = (self.now, 2 * self.heartbeat_ms());
        let RoleState::Follower(follower) = &mut self.role else { return };
        let Some(asked) = &mut follower.asked.asked else { return };
        if now >= asked.give_up_at {
            follower.asked.fail(&mut self.reads);
        } else if now >= asked.ask_again_at
            && let Some(leader) = follower.leader
        {
            asked.ask_again_at = now.saturating_add(again);
            let id = asked.id;
            self.send(leader, Body::ReadIndex { context: id });
        }
    }

    pub(crate) fn handle_read_index_reply(&mut self, from: ReplicaId, context: u64, index: Option<LogIndex>) {
        let RoleState::Follower(follower) = &mut self.role else { return };
        if follower.leader != Some(from) {
            return;
        }
        if let Some(asked) = follower.asked.asked.take_if(|asked| asked.id == context) {
            self.reads.extend(asked.contexts.into_iter().map(|context| ReadOutcome { context, index }));
        }
    }
}
