//! The state of one replica. `step` compares terms, then dispatches the message to the role's handler.

use crate::candidate::{Cause, Election};
use crate::commands::Overwritten;
use crate::config::Config;
use crate::doubt::OwnDoubt;
use crate::error::StepError;
use crate::follower::Follower;
use crate::leader::Leader;
use crate::log::Log;
use crate::log_view::LogView;
use crate::message::{AppendReply, Body, Message};
use crate::outbox::Outbox;
use crate::pcg::Pcg;
use crate::ready::{Dropped, Persist, ReadOutcome, Ready, StateChange};
use crate::stand_in::Takeover;
use crate::status::ServerChangeDone;
use crate::tickets::Tickets;
use crate::tracker::ByReplica;
use crate::types::{DoubtId, HardState, LogIndex, ReplicaId, Role, StoreId, Term, Ticket};

/// The exclusive upper bound on terms and indexes in messages, so that incrementing them cannot overflow. No cluster
/// runs long enough to reach it.
pub(crate) const NUMBER_MAX: u64 = u64::MAX >> 1;

/// The minimum heartbeat interval. A shorter interval would be mostly overhead.
const HEARTBEAT_MS_MIN: u64 = 20;

/// The replica's role, with the state that only this role needs.
///
/// ```text
///                timeout              quorum would vote            quorum voted
///   Follower --------------> PreCandidate ----------> Candidate ----------------> Leader
///      ^  ^                       |                       |                         |
///      |  +-----------------------+-----------------------+                         |
///      |     leader seen, newer term, or the election is lost                       |
///      +----------------------------------------------------------------------------+
///                    newer term, check-quorum fails, or removed from the group
/// ```
#[derive(Clone, Debug)]
pub(crate) enum RoleState {
    Follower(Follower),
    PreCandidate(Election),
    Candidate(Election),
    Leader(Box<Leader>),
}

/// The Raft state of one replica.
#[derive(Clone, Debug)]
pub(crate) struct Raft {
    pub(crate) config: Config,
    /// The current term and vote, which may not be durable yet.
    pub(crate) hard_state: HardState,
    /// Whether `hard_state` has changed since it was last included in a `Persist`.
    pub(crate) hard_state_dirty: bool,
    pub(crate) log: Log,
    pub(crate) tickets: Tickets,
    pub(crate) outbox: Outbox,
    pub(crate) role: RoleState,
    pub(crate) rng: Pcg,
    /// The latest `now` that the application passed in.
    pub(crate) now: u64,
    /// The current election timeout, in milliseconds.
    pub(crate) election_timer_ms: u64,
    /// The time at which the replica campaigns, unless a leader contacts it first.
    pub(crate) election_deadline: u64,
    /// The number of terms that this replica has entered since it last knew an entry of its current term to be committed.
    pub(crate) failed_terms: u8,
    /// This group's offset in the staggered order in which voters campaign; see
    /// [`Group::set_election_offset`](crate::Group::set_election_offset).
    pub(crate) election_offset: u64,
    /// Whether the timers are stopped, because the group is idle or the application called
    /// `suspend_elections`.
    pub(crate) quiesced: bool,
    pub(crate) reads: Vec<ReadOutcome>,
    pub(crate) dropped: Vec<Dropped>,
    /// Role, term, leader or configuration changed since the last `Ready`.
    pub(crate) state_changed: bool,
    /// Truncated commands whose outcome is still unknown. `None` after `Group::ignore_overwritten`.
    pub(crate) overwritten: Option<Overwritten>,
    /// With leader leases, the start of the period in which this replica must not vote or campaign. That is
    /// the time of its last contact with a leader of any term, or its start-up time if it has had none.
    pub(crate) bound_since: Option<u64>,
    /// Whether short leases are enabled. The replica then withholds its vote for `VOTE_SUPPRESSION_MS` after
    /// a leader's message, instead of for the election timeout.
    pub(crate) has_short_leases: bool,
    /// See [`Group::count_appends_as_heartbeats`](crate::Group::count_appends_as_heartbeats).
    pub(crate) appends_are_heartbeats: bool,
    /// See [`Group::confirm_reads_with_quickest`](crate::Group::confirm_reads_with_quickest).
    pub(crate) asks_quickest: bool,
    /// The remaining flow-control credit per peer, in bytes of entries. A peer without an entry is unlimited.
    pub(crate) credits: ByReplica<u64>,
    /// Membership changes that finished since the last `Ready`.
    pub(crate) server_changes: Vec<ServerChangeDone>,
    /// Whether the storage failed. A failed replica no longer takes part in the protocol.
    pub(crate) failed: bool,
    /// Set while the log may lack entries that this replica acknowledged (`doubt.rs`).
    pub(crate) doubt: Option<OwnDoubt>,
    /// Whether a vote response came from a voter that may have lost its log tail (`doubt.rs`). Such a vote
    /// counts only in a unanimous election, so later elections ask every voter.
    pub(crate) met_doubt: bool,
    /// Set when this follower has asked the leader to transfer leadership to it, to work around a partial
    /// partition (`stand_in.rs`).
    pub(crate) takeover_request: Option<Takeover>,
}

impl Raft {
    pub(crate) fn new(config: Config, hard_state: HardState, log: Log, doubt: bool, now: u64) -> Self {
        let mut rng = Pcg::new(config.seed, config.id.store.0 ^ config.id.number);
        let doubt = doubt.then(|| OwnDoubt::new(DoubtId(rng.next_u64().max(1))));
        let mut raft = Self {
            role: RoleState::Follower(Follower::default()),
            hard_state,
            hard_state_dirty: false,
            log,
            tickets: Tickets::default(),
            outbox: Outbox::default(),
            rng,
            now,
            election_timer_ms: 0,
            election_deadline: 0,
            failed_terms: 0,
            election_offset: 0,
            quiesced: false,
            reads: Vec::new(),
            dropped: Vec::new(),
            state_changed: true,
            overwritten: Some(Overwritten::default()),
            bound_since: config.lease_margin_ms.map(|_| now),
            has_short_leases: false,
            appends_are_heartbeats: false,
            asks_quickest: false,
            credits: ByReplica::default(),
            server_changes: Vec::new(),
            failed: false,
            doubt,
            met_doubt: false,
            takeover_request: None,
            config,
        };
        raft.role = RoleState::Follower(raft.new_follower(None));
        raft.refresh_election_timer();
        raft.reset_election_deadline();
        raft.campaign_if_alone();
        raft
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.config.id
    }

    pub(crate) fn term(&self) -> Term {
        self.hard_state.term
    }

    pub(crate) fn role(&self) -> Role {
        match &self.role {
            RoleState::Follower(_) => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        match &self.role {
            RoleState::Follower(follower) => follower.leader,
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
            RoleState::Leader(_) => Some(self.id()),
        }
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.log.configuration().is_voter(self.id())
    }

    /// Whether this replica may campaign: it is a voter, or the configuration that removes it is not committed yet
    /// (thesis 4.2.2). In the second case it may hold the only copy of that entry. No other replica could then be
    /// elected, because the others need its vote and its log is longer than theirs.
    pub(crate) fn may_campaign(&self) -> bool {
        self.is_voter() || self.log.votes_until_commit(self.id())
    }

    pub(crate) fn heartbeat_ms(&self) -> u64 {
        (self.election_timer_ms / self.config.heartbeats_per_timer.max(2)).max(HEARTBEAT_MS_MIN)
    }

    /// The time of the next heartbeat round, assuming that one is sent now.
    pub(crate) fn next_heartbeat(&self) -> u64 {
        let interval = self.heartbeat_ms();
        let since = if self.config.align_heartbeats { self.now - self.now % interval } else { self.now };
        since.saturating_add(interval)
    }

    /// Advances the clock to `now`. The clock never moves backwards.
    pub(crate) fn advance_clock(&mut self, now: u64) {
        self.now = self.now.max(now);
    }

    /// Processes an untrusted message.
    pub(crate) fn step(&mut self, view: &dyn LogView, now: u64, message: Message) -> Result<(), StepError> {
        self.advance_clock(now);
        if self.failed {
            return Err(StepError::Failed);
        }
        self.check(&message)?;
        self.wake_for(&message);
        let Message { from, term, doubt, body, .. } = message;
        if term > self.term() {
            match &body {
                // Neither a pre-vote request nor a granted response changes the receiver's term (thesis 9.6).
                Body::PreVote(_) | Body::PreVoteReply { granted: true } => {}
                // Disruptive servers (thesis 4.2.3): a replica with a live leader ignores the request and its term,
                // unless the leader requested the election.
                Body::RequestVote(request) if !request.leadership_transfer && self.protects_leader() => {
                    return Ok(());
                }
                Body::AppendEntries(_)
                | Body::Heartbeat(_)
                | Body::InstallSnapshot(_)
                | Body::DoubtCheck { .. } => {
                    self.become_follower(term, Some(from));
                }
                _ => self.become_follower(term, None),
            }
        } else if term < self.term() {
            self.step_stale(from, term, doubt, body);
            return Ok(());
        }
        let counts = term != self.term() || self.record_doubt(from, doubt);
        match body {
            Body::PreVote(request) => self.handle_pre_vote(from, term, request),
            Body::PreVoteReply { granted } => self.handle_pre_vote_reply(from, term, granted, doubt),
            Body::RequestVote(request) => self.handle_request_vote(from, request),
            Body::RequestVoteReply { granted } => self.handle_request_vote_reply(from, granted, doubt),
            Body::AppendEntries(append) => {
                self.heard_leader(from)?;
                self.handle_append(view, from, append)?;
            }
            Body::Heartbeat(heartbeat) => {
                self.heard_leader(from)?;
                self.handle_heartbeat(from, heartbeat);
            }
            Body::InstallSnapshot(snapshot) => {
                self.heard_leader(from)?;
                self.handle_install_snapshot(view, from, snapshot);
            }
            // The reply may predate a restart in which the sender lost its log tail, so the entries that it
            // acknowledges may be gone.
            Body::AppendReply(_) if !counts => {}
            Body::AppendReply(reply) => self.handle_append_reply(from, reply)?,
            Body::HeartbeatReply { round } => self.handle_heartbeat_reply(from, round)?,
            Body::TimeoutNow => self.handle_timeout_now(from),
            Body::ReadIndex { context } => self.handle_read_index(from, context)?,
            Body::ReadIndexReply { context, index } => self.handle_read_index_reply(from, context, index),
            Body::DoubtCheck { doubt, settled } => {
                self.heard_leader(from)?;
                self.handle_doubt_check(from, doubt, settled);
            }
            Body::DoubtSettled { doubt } => self.handle_doubt_settled(from, doubt)?,
        }
        Ok(())
    }

    /// Handles a message from an older term. A request gets a response with the current term, because its sender would
    /// otherwise wait forever.
    fn step_stale(&mut self, from: ReplicaId, term: Term, doubt: Option<DoubtId>, body: Body) {
        let last = self.log.last();
        match body {
            Body::PreVote(_) => self.send(from, Body::PreVoteReply { granted: false }),
            Body::RequestVote(_) => self.send(from, Body::RequestVoteReply { granted: false }),
            Body::PreVoteReply { granted } => self.handle_pre_vote_reply(from, term, granted, doubt),
            Body::Heartbeat(heartbeat) => self.send(from, Body::HeartbeatReply { round: heartbeat.round }),
            Body::AppendEntries(_) | Body::InstallSnapshot(_) => {
                let reply =
                    AppendReply::Rejected { prev_log_index: last, hint_index: last, hint_term: Term::ZERO };
                self.send(from, Body::AppendReply(reply));
            }
            Body::ReadIndex { context } => self.send(from, Body::ReadIndexReply { context, index: None }),
            _ => {}
        }
    }

    /// Fires the timers that are due. `reaches` returns whether this store is connected to the given store.
    pub(crate) fn tick(&mut self, now: u64, reaches: &dyn Fn(StoreId) -> bool) {
        self.advance_clock(now);
        if self.failed || self.quiesced {
            return;
        }
        match &self.role {
            RoleState::Leader(_) => self.tick_leader(reaches),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.tick_asked_reads();
                self.report_partition();
                if self.now >= self.election_deadline {
                    self.election_timed_out();
                }
            }
        }
    }

    fn election_timed_out(&mut self) {
        if self.may_campaign() {
            return self.start_election(Cause::Timeout);
        }
        if self.forgets_silent_leader() {
            self.forget_leader();
        }
        if self.seeks_leader() {
            self.seek_leader();
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        if self.failed || self.quiesced {
            return None;
        }
        match &self.role {
            RoleState::Leader(leader) => self.leader_deadline(leader),
            RoleState::Follower(follower) => {
                let has_timer = self.may_campaign() || self.forgets_silent_leader() || self.seeks_leader();
                [
                    has_timer.then_some(self.election_deadline),
                    follower.asked.deadline(),
                    self.partition_report_deadline(),
                ]
                .into_iter()
                .flatten()
                .min()
            }
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => Some(self.election_deadline),
        }
    }

    /// Wakes a quiesced replica (one that stopped its timers because the group is idle) on any message. The
    /// exceptions are a heartbeat that tells it to quiesce, and a late response with no new information.
    fn wake_for(&mut self, message: &Message) {
        if !self.quiesced {
            return;
        }
        let wakes = match (&message.body, &self.role) {
            (Body::Heartbeat(heartbeat), _) => !heartbeat.quiesce,
            (Body::HeartbeatReply { round }, RoleState::Leader(leader)) => *round >= leader.round,
            (Body::AppendReply(AppendReply::Accepted { match_index }), RoleState::Leader(leader)) => {
                leader.followers.get(&message.from).is_some_and(|p| *match_index > p.match_index)
            }
            _ => true,
        };
        if wakes {
            self.wake();
        }
    }

    pub(crate) fn wake(&mut self) {
        if !std::mem::take(&mut self.quiesced) {
            return;
        }
        self.reset_election_deadline();
        match &mut self.role {
            RoleState::Leader(leader) => leader.woken(self.now),
            RoleState::Follower(follower) => follower.woken(self.now),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => {}
        }
    }

    /// Ends the current role and becomes a follower in `term`, of `leader` if known.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<ReplicaId>) {
        assert!(term >= self.term(), "terms never decrease: {} then {term}", self.term());
        self.end_role();
        if term > self.term() {
            self.set_hard_state(HardState { term, voted_for: None });
        }
        let led = matches!(self.role, RoleState::Leader(_));
        self.role = RoleState::Follower(self.new_follower(leader));
        self.state_changed = true;
        // A higher term alone does not reset the election timer; only a leader or a granted vote does (thesis 3.4).
        // Otherwise a candidate with an outdated log could keep retrying and prevent the others from ever campaigning.
        if leader.is_some() || led {
            self.reset_election_deadline();
        }
    }

    fn new_follower(&mut self, leader: Option<ReplicaId>) -> Follower {
        Follower::new(leader, self.now, self.rng.next_u64())
    }

    /// Fails the current role's pending reads and membership changes before a role change.
    pub(crate) fn end_role(&mut self) {
        self.quiesced = false;
        match &mut self.role {
            RoleState::Leader(_) => {
                self.abandon_server_changes();
                let RoleState::Leader(leader) = &mut self.role else { return };
                let remote = leader.reads.fail(&mut self.reads);
                for (from, context) in remote {
                    self.send(from, Body::ReadIndexReply { context, index: None });
                }
            }
            RoleState::Follower(follower) => follower.asked.fail(&mut self.reads),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => {}
        }
    }

    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        if hard_state == self.hard_state {
            return;
        }
        let term_changed = hard_state.term != self.hard_state.term;
        self.hard_state = hard_state;
        self.hard_state_dirty = true;
        if term_changed {
            self.failed_terms = self.failed_terms.saturating_add(1);
            self.outbox.term_changed(hard_state.term);
        }
    }

    /// Runs after the commit index advances: reports overwritten commands and applies a new election timeout.
    pub(crate) fn after_commit(&mut self) {
        if let Some(overwritten) = &mut self.overwritten {
            overwritten.settle(&self.log, &mut self.dropped);
        }
        self.end_backoff();
        self.refresh_election_timer();
    }

    /// Runs after the group's configuration changes: a leader updates its set of followers, and another
    /// replica resets its election timer.
    pub(crate) fn configuration_changed(&mut self) {
        self.state_changed = true;
        if matches!(self.role, RoleState::Leader(_)) {
            self.sync_followers();
        } else if !self.quiesced {
            self.reset_election_deadline();
        }
    }

    /// The ticket (sequence number) of the disk write that makes the current term and vote durable.
    pub(crate) fn hard_state_ticket(&self) -> Ticket {
        if self.hard_state_dirty { self.tickets.next() } else { self.tickets.hard_state() }
    }

    /// The ticket (sequence number) of the disk write that makes all entries up to `index` durable.
    fn entries_ticket(&self, index: LogIndex) -> Ticket {
        if index > self.log.handed() || self.log.has_replacement() {
            self.tickets.next()
        } else if index <= self.log.stable() {
            Ticket(0)
        } else {
            self.tickets.proving(index)
        }
    }

    /// Queues a message in the current term. The outbox releases it once the state that it depends on is durable.
    pub(crate) fn send(&mut self, to: ReplicaId, body: Body) {
        self.send_in_term(to, self.term(), body);
    }

    /// Like `send`, with an explicit term. Pre-vote messages carry a term that has not started yet.
    pub(crate) fn send_in_term(&mut self, to: ReplicaId, term: Term, body: Body) {
        let mut needs = self.hard_state_ticket();
        if let Body::AppendReply(AppendReply::Accepted { match_index }) = &body {
            needs = needs.max(self.entries_ticket(*match_index));
        }
        let doubt = self.doubt.map(|own| own.id);
        let message = Message { from: self.id(), to, term, doubt, body };
        self.outbox.push(message, needs, self.tickets.durable(), self.hard_state.term);
    }

    pub(crate) fn persisted(&mut self, now: u64, ticket: Ticket) {
        self.advance_clock(now);
        if self.failed {
            return;
        }
        if let Some(index) = self.tickets.persisted(ticket) {
            self.log.stable_to(index);
            if matches!(self.role, RoleState::Leader(_)) {
                self.maybe_commit();
            }
        }
        self.end_own_doubt();
        self.outbox.release(self.tickets.durable());
    }

    pub(crate) fn persist_failed(&mut self) {
        if self.failed {
            return;
        }
        // A leader that can no longer write asks the most up-to-date follower to take over. This is safe because
        // TimeoutNow does not depend on durable state.
        let successor = self.best_successor();
        self.end_role();
        self.outbox.clear();
        if let Some(successor) = successor {
            self.send(successor, Body::TimeoutNow);
        }
        self.role = RoleState::Follower(self.new_follower(None));
        self.failed = true;
        self.state_changed = true;
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.outbox.is_empty() || self.has_more_than_messages()
    }

    fn has_more_than_messages(&self) -> bool {
        let may_send_more = match &self.role {
            RoleState::Leader(leader) => leader.has_work(),
            RoleState::Follower(follower) => follower.asked.has_work() && follower.leader.is_some(),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => false,
        };
        may_send_more
            || self.state_changed
            || !self.reads.is_empty()
            || !self.dropped.is_empty()
            || !self.server_changes.is_empty()
            || (!self.failed && (self.hard_state_dirty || self.log.has_work() || self.log.has_committed()))
    }

    pub(crate) fn take_heartbeats(&mut self, send: impl FnMut(Message)) -> bool {
        !self.has_more_than_messages() && self.outbox.take_heartbeats(send)
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.log.shrink();
        self.outbox.shrink();
        self.tickets.shrink();
        self.reads.shrink_to_fit();
        self.dropped.shrink_to_fit();
        self.server_changes.shrink_to_fit();
    }

    /// Replaces the contents of `ready` with the pending work, reusing its buffers.
    pub(crate) fn ready_into(&mut self, view: &dyn LogView, ready: &mut Ready) {
        if !self.failed {
            match &self.role {
                RoleState::Leader(_) => self.leader_round(view),
                RoleState::Follower(_) => self.ask_reads(),
                RoleState::PreCandidate(_) | RoleState::Candidate(_) => {}
            }
        }
        if let Some(persist) = ready.persist.take() {
            self.log.recycle(persist.entries);
        }
        ready.committed = None;
        if !self.failed {
            ready.persist = self.take_persist();
            ready.committed = self.log.take_committed();
        }
        self.outbox.take_into(&mut ready.messages);
        swap_out(&mut self.reads, &mut ready.reads);
        swap_out(&mut self.dropped, &mut ready.dropped);
        swap_out(&mut self.server_changes, &mut ready.server_changes);
        ready.state_change = std::mem::take(&mut self.state_changed).then(|| StateChange {
            role: self.role(),
            term: self.term(),
            leader: self.leader(),
            configuration: self.log.configuration().clone(),
        });
    }

    fn take_persist(&mut self) -> Option<Persist> {
        if !self.hard_state_dirty && !self.log.has_work() {
            return None;
        }
        let work = self.log.take_work();
        let proves = (!work.entries.is_empty() || work.snapshot.is_some()).then(|| self.log.handed());
        let hard_state = std::mem::take(&mut self.hard_state_dirty).then_some(self.hard_state);
        Some(Persist {
            ticket: self.tickets.issue(proves, hard_state.is_some()),
            hard_state,
            snapshot: work.snapshot,
            truncate_from: work.truncate_from,
            entries: work.entries,
            commit: self.log.commit(),
        })
    }
}

/// Moves the contents of `from` into `to`, and leaves the cleared buffer of `to` in `from` for reuse.
fn swap_out<T>(from: &mut Vec<T>, to: &mut Vec<T>) {
    to.clear();
    std::mem::swap(from, to);
}
