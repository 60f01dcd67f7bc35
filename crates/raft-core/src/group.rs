//! The public API of a replica.

use std::ops::Range;

use crate::candidate::Cause;
use crate::commands::PAGE_BYTES;
pub use crate::commands::Proposal;
use crate::confchange::ConfigurationChange;
use crate::config::{Config, InitialState};
use crate::error::{
    ConfigurationError, InitError, ProposeError, ServerChangeError, StepError, TimerError, TransferError,
};
use crate::last_command::LastCommand;
use crate::log::Log;
use crate::log_view::LogView;
use crate::message::{Body, Entries, Message};
use crate::raft::{Raft, RoleState};
use crate::ready::Ready;
use crate::status::{FollowerState, FollowerStatus, ServerPhase, Status};
use crate::tracker::SendState;
use crate::types::{Configuration, EntryId, LogIndex, ReplicaId, Role, StoreId, Term, Ticket};

/// One replica of a Raft group. Call its methods, then process [`Group::ready`].
///
/// Every `now` argument is in milliseconds from an arbitrary origin. A value below an earlier one is ignored.
///
/// Cloning yields a second replica in the same state, which a model checker needs. The two share their log if
/// clones of the log view `L` do.
#[derive(Clone, Debug)]
pub struct Group<L> {
    raft: Raft,
    view: L,
}

impl<L: LogView> Group<L> {
    /// Starts a replica from its stored state. Scans the log once, in pages, to recover terms and configurations.
    ///
    /// # Errors
    /// The stored state is unreadable or inconsistent, which means that the storage is damaged.
    pub fn new(config: Config, initial: InitialState, log: L, now: u64) -> Result<Self, InitError> {
        let InitialState { hard_state, commit, applied, snapshot, last_index, doubt } = initial;
        if applied < snapshot.index || last_index < applied {
            return Err(InitError::Indexes { snapshot: snapshot.index, applied, last: last_index });
        }
        let mut core = Log::new(&snapshot);
        let (end, commit) = (last_index.next(), commit.max(applied).min(last_index));
        while core.last().next() < end {
            let entries = log.entries(core.last().next()..end, PAGE_BYTES)?;
            let before = core.last();
            for entry in &entries {
                let expected = core.last().next();
                if entry.index != expected || entry.term < core.terms.last_term() {
                    return Err(InitError::Entries { expected, found: entry.index, term: entry.term });
                }
                core.recover(entry, commit);
            }
            if core.last() == before {
                return Err(InitError::Entries { expected: before.next(), found: before, term: Term::ZERO });
            }
        }
        let log_term = core.terms.last_term();
        if log_term > hard_state.term {
            return Err(InitError::TermBehindLog { stored: hard_state.term, log: log_term });
        }
        core.recovered(commit, applied);
        Ok(Self { raft: Raft::new(config, hard_state, core, doubt, now), view: log })
    }

    /// Appends commands to the leader's log, either all or none. Returns their indexes.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(
        &mut self,
        now: u64,
        proposals: impl IntoIterator<Item = Proposal>,
    ) -> Result<Range<LogIndex>, ProposeError> {
        self.raft.advance_clock(now);
        self.raft.propose(proposals)
    }

    /// Proposes a membership change. The change is complete once its entry is committed and, for a joint configuration,
    /// so is the entry that leaves it.
    ///
    /// # Errors
    /// See [`ConfigurationError`].
    pub fn propose_configuration(
        &mut self,
        now: u64,
        id: EntryId,
        change: &ConfigurationChange,
    ) -> Result<LogIndex, ConfigurationError> {
        self.raft.advance_clock(now);
        self.raft.propose_configuration(id, change)
    }

    /// Adds a server in phases: it catches up as a learner and is then promoted to voter (thesis 4.2.1). Several
    /// changes may be requested at once; the leader queues them. [`Status::server_changes`] shows the current phase,
    /// and [`Ready::server_changes`] reports the outcome. The new replica must start with an empty configuration.
    ///
    /// # Errors
    /// See [`ServerChangeError`].
    pub fn add_server(&mut self, now: u64, replica: ReplicaId) -> Result<ServerPhase, ServerChangeError> {
        self.raft.advance_clock(now);
        self.raft.add_server(replica, None)
    }

    /// Like [`Group::add_server`], but the promotion of `new` also demotes the voter `old` to learner, in one joint
    /// configuration. The number of voters never changes. Remove `old` afterwards.
    ///
    /// # Errors
    /// See [`ServerChangeError`].
    pub fn replace_server(
        &mut self,
        now: u64,
        old: ReplicaId,
        new: ReplicaId,
    ) -> Result<ServerPhase, ServerChangeError> {
        self.raft.advance_clock(now);
        self.raft.add_server(new, Some(old))
    }

    /// Removes a server, which may be this replica. Cancels a pending addition of that server if its promotion is not
    /// in the log yet. Progress is reported as for [`Group::add_server`].
    ///
    /// # Errors
    /// See [`ServerChangeError`].
    pub fn remove_server(&mut self, now: u64, replica: ReplicaId) -> Result<ServerPhase, ServerChangeError> {
        self.raft.advance_clock(now);
        self.raft.remove_server(replica)
    }

    /// Proposes a new election timeout for the whole group. It takes effect once committed.
    ///
    /// # Errors
    /// See [`TimerError`].
    pub fn propose_election_timer(
        &mut self,
        now: u64,
        id: EntryId,
        millis: u64,
    ) -> Result<LogIndex, TimerError> {
        self.raft.advance_clock(now);
        self.raft.propose_election_timer(id, millis)
    }

    /// Processes a message from a peer. The message is untrusted: no content can cause a panic or an overflow.
    ///
    /// # Errors
    /// The message was rejected; see [`StepError`].
    pub fn step(&mut self, now: u64, message: Message) -> Result<(), StepError> {
        self.raft.step(&self.view, now, message)
    }

    /// Fires the timers that are due. Calling it early is harmless.
    pub fn tick(&mut self, now: u64) {
        self.raft.tick(now, &|_| true);
    }

    /// Like `tick`, for an application that knows which stores it is connected to. Followers on stores for
    /// which `reaches` is false do not prevent an idle leader from quiescing (stopping its heartbeats). The
    /// application must call [`Group::link_established`] when such a store reconnects, so that its follower
    /// catches up.
    pub fn tick_reaching(&mut self, now: u64, reaches: &dyn Fn(StoreId) -> bool) {
        self.raft.tick(now, reaches);
    }

    /// The time of the next [`Group::tick`], or `None` if no timer is running.
    pub fn next_deadline(&self) -> Option<u64> {
        self.raft.next_deadline()
    }

    /// Reports that the write with this ticket (`Persist::ticket`), and all earlier writes, are durable.
    ///
    /// # Panics
    /// If the ticket was never issued.
    pub fn persisted(&mut self, now: u64, ticket: Ticket) {
        self.raft.persisted(now, ticket);
    }

    /// Reports that a write or a sync failed. The replica stops permanently, because the disk's contents are now
    /// unknown.
    pub fn persist_failed(&mut self) {
        self.raft.persist_failed();
    }

    /// Reports that the state machine has applied all entries up to `index`.
    ///
    /// # Panics
    /// If `index` was never delivered in `Ready::committed`.
    pub fn applied(&mut self, index: LogIndex) {
        self.raft.log.applied_to(index);
    }

    /// Reports that the state machine's data is lost or untrustworthy while the log is intact. The replica
    /// keeps voting and acknowledging, but delivers no committed entries until [`Group::state_restored`] or
    /// until a snapshot replaces the log. The application must fetch a new state, and must ensure that
    /// another replica leads in the meantime.
    pub fn state_lost(&mut self) {
        self.raft.log.lose_state();
    }

    /// Whether the state machine's data is lost (`state_lost`) and not yet restored.
    pub fn is_stateless(&self) -> bool {
        self.raft.log.is_stateless()
    }

    /// Reports that the application is about to restore the state machine from another replica's state as of
    /// `index`. Delivery of committed entries resumes after `index`. Returns `false` and does nothing if the
    /// state is not lost, if the log is compacted beyond `index`, or if `index` is not yet known to be
    /// committed and locally durable.
    pub fn state_restored(&mut self, index: LogIndex) -> bool {
        self.raft.log.regain_state(index)
    }

    /// Requests a read index for a linearizable read. Produces exactly one `Ready::reads` item with this context.
    pub fn read_index(&mut self, now: u64, context: u64) {
        self.raft.advance_clock(now);
        self.raft.read_index(context);
    }

    /// Transfers leadership to `to`, or to the most up-to-date follower if `to` is `None`. Proposals are rejected until
    /// the transfer completes, or is aborted after one election timeout.
    ///
    /// # Errors
    /// See [`TransferError`].
    pub fn transfer_leadership(&mut self, now: u64, to: Option<ReplicaId>) -> Result<(), TransferError> {
        self.raft.advance_clock(now);
        self.raft.transfer_leadership(to)
    }

    /// Aborts the leader transfer in progress if its target is on `store`, which has reported that it will not campaign.
    /// Returns whether it did. The leader accepts proposals again, and prefers other successors for ten election timeouts.
    ///
    /// A stale or false report is safe: it has the effect of the transfer's timeout.
    pub fn transfer_declined(&mut self, now: u64, store: StoreId) -> bool {
        self.raft.advance_clock(now);
        self.raft.transfer_declined(store)
    }

    /// Steps down without waiting for a successor, and tells the most up-to-date follower to campaign
    /// immediately. Use it when this store cannot serve the group, for example because its disk hangs. Does
    /// nothing on a non-leader.
    pub fn resign(&mut self, now: u64) {
        self.raft.advance_clock(now);
        if self.is_leader() {
            self.raft.resign();
        }
    }

    /// Forces an immediate election, even if the group has a live leader. Does nothing on a leader or a non-voter. With
    /// leader leases, a live leader does prevent the election; use a leader transfer instead.
    pub fn campaign(&mut self, now: u64) {
        self.raft.advance_clock(now);
        if !self.raft.failed {
            self.raft.start_election(Cause::Host);
        }
    }

    /// Reports that the application has compacted the log entries before `first_index`.
    ///
    /// # Panics
    /// If any of those entries was not both committed and durable.
    pub fn compacted(&mut self, first_index: LogIndex) {
        self.raft.log.compact(first_index);
    }

    /// Reports that the transport lost messages to `peer`. The leader falls back to probing it, at most once per
    /// heartbeat.
    pub fn unreachable(&mut self, now: u64, peer: ReplicaId) {
        self.raft.advance_clock(now);
        self.raft.unreachable(peer);
    }

    /// Reports that the connection to `peer` has been re-established. Anything in flight on the old
    /// connection, including a snapshot, is presumed lost.
    pub fn link_established(&mut self, now: u64, peer: ReplicaId) {
        self.raft.advance_clock(now);
        self.raft.link_established(peer);
    }

    /// Sets the flow-control credit for `peer`: the bytes of entries that the transport now accepts. The value replaces
    /// any remaining credit. `None`, the initial setting, means unlimited.
    ///
    /// Each append consumes its size, and the last one may exceed the remaining credit slightly. Without credit,
    /// entries wait in the log and need no buffer; heartbeats, empty probes and votes are still sent. The credit
    /// survives role changes, so it also applies to a replica that becomes leader later. Appends are charged by
    /// [`Entry::size_bytes`](crate::Entry), or by an upper bound if the entries are read back from the host's log.
    pub fn send_credit(&mut self, now: u64, peer: ReplicaId, bytes: Option<u64>) {
        self.raft.advance_clock(now);
        self.raft.send_credit(peer, bytes);
    }

    /// Reports that the leader's store appears to be dead. The replica campaigns early instead of waiting a full
    /// election timeout.
    pub fn leader_lost(&mut self, now: u64) {
        self.raft.advance_clock(now);
        if !self.raft.failed {
            self.raft.leader_lost();
        }
    }

    /// Voters campaign at staggered times, in an order that rotates with the term. This sets the group's
    /// offset in that order. Use a different `first` for each group, and the same value on all replicas of a
    /// group. When a store fails, the groups that it led then elect leaders on different stores.
    pub fn set_election_offset(&mut self, first: u64) {
        self.raft.election_offset = first;
    }

    /// Changes [`Config::quiesce_after_ms`]. Takes effect at the leader's next idle check.
    pub fn set_quiesce_after(&mut self, millis: Option<u64>) {
        self.raft.config.quiesce_after_ms = millis;
    }

    /// Lets the leader skip a heartbeat if every follower has acknowledged new entries since the previous one was due,
    /// and has the whole log. A group that is written to a few times a second then needs hardly any heartbeats.
    ///
    /// A follower may then hear nothing for two heartbeat intervals, which must stay below half of the election
    /// timeout. The call therefore has no effect with fewer than five intervals in a timeout. It has none with
    /// [`Config::lease_margin_ms`] either, because only heartbeats renew that lease.
    pub fn count_appends_as_heartbeats(&mut self) {
        self.raft.appends_are_heartbeats = true;
    }

    /// Lets this leader confirm reads that follow each other closely with only the followers that responded first to the
    /// previous one. If they take 2 ms longer than twice that round did, and once in each heartbeat interval, it asks all.
    pub fn confirm_reads_with_quickest(&mut self) {
        self.raft.asks_quickest = true;
    }

    /// Until the time `until`, this leader sends the follower on `store` no message that only reports a new commit index.
    /// The next append or heartbeat reports it instead. Call this while no client of that store waits for entries.
    ///
    /// The deferral ends early with a call whose `until` is 0, a read index request from the follower, a new connection
    /// to it, or the end of the term.
    pub fn defer_commit_notifications(&mut self, store: StoreId, until: u64) {
        self.raft.defer_commit_notifications(store, until);
    }

    /// Enables short leader leases, replacing [`Config::lease_margin_ms`]. Call it before any other method.
    /// After each message from a leader, this replica then neither votes nor campaigns for
    /// [`VOTE_SUPPRESSION_MS`](crate::VOTE_SUPPRESSION_MS). If `is_bound` is set, it also refrains from both
    /// for that long from now, because it may have acknowledged a leader just before it was restarted or
    /// reopened. Requires [`Config::check_quorum`].
    pub fn enable_short_leases(&mut self, now: u64, is_bound: bool) {
        self.raft.advance_clock(now);
        self.raft.enable_short_leases(is_bound);
    }

    /// Declares whether all other replicas also have [short leases enabled](Self::enable_short_leases). If so, a leader
    /// serves reads without a round trip for half of `VOTE_SUPPRESSION_MS` after a heartbeat that a quorum acknowledged.
    /// The leader's clock must run at least half as fast as the followers' clocks.
    pub fn use_short_leases(&mut self, relies: bool) {
        self.raft.use_short_leases(relies);
    }

    /// Whether this leader has given up its short lease for a transfer. If the transfer fails, [`Group::tick`] starts an election
    /// to get the lease back, unless the leader has [stopped using](Self::use_short_leases) it.
    pub fn has_given_up_lease(&self) -> bool {
        self.raft.has_given_up_lease()
    }

    /// Stops reporting overwritten commands, so [`Ready::dropped`] stays empty. This saves reading them back from the
    /// log on truncation.
    pub fn ignore_overwritten(&mut self) {
        self.raft.overwritten = None;
    }

    /// Reports that a request from this store to the leader's store has not been answered in time. If
    /// [`Config::stand_in`] (leader transfer around a partial partition) is enabled, leadership then moves to
    /// a replica that both stores can reach.
    pub fn leader_does_not_answer(&mut self, now: u64) {
        self.raft.advance_clock(now);
        if !self.raft.failed {
            self.raft.leader_does_not_answer();
        }
    }

    /// Reports that the leader's store has responded, which cancels [`Group::leader_does_not_answer`].
    pub fn leader_answers(&mut self) {
        self.raft.leader_answers();
    }

    /// Returns the previous leader, if this replica took over from it because it could not reach all voters
    /// (a partial partition), and leadership should not be transferred back to it yet.
    #[must_use]
    pub fn stands_in_for(&self) -> Option<ReplicaId> {
        self.raft.stands_in_for()
    }

    /// Suspends the election timer of a replica without a leader, such as one that has just started or whose
    /// elections keep failing. A store with many groups uses this to rate-limit elections, resuming a few
    /// replicas at a time with [`Group::seek_leader`]. Does nothing if a leader is known or the replica may
    /// have lost its log tail (`in_doubt`).
    pub fn suspend_elections(&mut self) {
        self.raft.suspend_elections();
    }

    /// Resumes a replica that `suspend_elections` suspended, and campaigns immediately: it either discovers the leader or is
    /// elected. Does nothing if the replica knows a leader or its election timer is running.
    pub fn seek_leader(&mut self, now: u64) {
        self.raft.advance_clock(now);
        if self.raft.are_elections_suspended() {
            self.raft.wake();
            self.raft.start_election(Cause::Timeout);
        }
    }

    /// Whether the replica has no leader and its election timer is suspended (`suspend_elections`).
    pub fn are_elections_suspended(&self) -> bool {
        self.raft.are_elections_suspended()
    }

    /// Restarts the timers of a replica that is quiesced (idle, with its timers stopped).
    pub fn wake(&mut self, now: u64) {
        self.raft.advance_clock(now);
        self.raft.wake();
    }

    /// Reports the result of a snapshot transfer that `InstallSnapshot` requested. `ok` means that `to` received and
    /// accepted the complete snapshot.
    pub fn snapshot_sent(&mut self, now: u64, to: ReplicaId, ok: bool) {
        self.raft.advance_clock(now);
        self.raft.snapshot_sent(to, ok);
    }

    /// Takes the pending work for the application: state to persist, messages to send and entries to apply.
    /// Cheap if there is none.
    pub fn ready(&mut self) -> Ready {
        let mut ready = Ready::default();
        self.ready_into(&mut ready);
        ready
    }

    /// Like [`Group::ready`], but reuses the buffers of `ready`, so the steady state does not allocate. The previous
    /// contents are dropped, so the host must have processed them.
    pub fn ready_into(&mut self, ready: &mut Ready) {
        self.raft.ready_into(&self.view, ready);
    }

    /// Prepares a message of [`Ready::messages`] for the wire: replaces an append's [index range](Entries::Interval) with
    /// the entries, and returns other messages unchanged. Call it after the `Ready`'s `persist` has become readable.
    ///
    /// Returns `None` if the entries were truncated or compacted since, or cannot be read. Raft tolerates the lost message.
    pub fn with_entries(&self, mut message: Message) -> Option<Message> {
        if let Body::AppendEntries(append) = &mut message.body
            && let Entries::Interval { last, last_term } = append.entries
        {
            let mut entries = Vec::new();
            if last > append.prev_log_index {
                entries = self.view.entries(append.prev_log_index.next()..last.next(), u64::MAX).ok()?;
                entries.last().filter(|entry| (entry.index, entry.term) == (last, last_term))?;
            }
            append.entries = Entries::Inline(entries);
        }
        Some(message)
    }

    /// Fast path for idle groups. If the only pending work is heartbeats and heartbeat responses, or there is
    /// none, passes those messages to `send` and returns `true`; the caller can then skip [`Group::ready`].
    /// Otherwise does nothing and returns `false`.
    pub fn take_heartbeats(&mut self, send: impl FnMut(Message)) -> bool {
        self.raft.take_heartbeats(send)
    }

    /// Whether the replica has pending work for the application, which [`Group::ready`] would return.
    pub fn has_ready(&self) -> bool {
        self.raft.has_ready()
    }

    /// This replica's id.
    pub fn id(&self) -> ReplicaId {
        self.raft.id()
    }

    /// The current role.
    pub fn role(&self) -> Role {
        self.raft.role()
    }

    /// Whether this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.role() == Role::Leader
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.raft.term()
    }

    /// The leader, if known.
    pub fn leader(&self) -> Option<ReplicaId> {
        self.raft.leader()
    }

    /// The index of the last entry known to be committed.
    pub fn commit_index(&self) -> LogIndex {
        self.raft.log.commit()
    }

    /// The index of the last entry, durable or not.
    pub fn last_index(&self) -> LogIndex {
        self.raft.log.last()
    }

    /// The last command, committed or not. A [prerequisite](Proposal::prerequisite) is compared with its id.
    pub fn last_command(&self) -> LastCommand {
        self.raft.log.last_command()
    }

    /// The index of the first entry in the log.
    pub fn first_index(&self) -> LogIndex {
        self.raft.log.first()
    }

    /// The index of the last durable entry.
    pub fn stable_index(&self) -> LogIndex {
        self.raft.log.stable()
    }

    /// The term of the entry at `index`, which may also be the last compacted entry. `None` outside that range.
    pub fn entry_term(&self, index: LogIndex) -> Option<Term> {
        self.raft.log.terms.term(index)
    }

    /// The current configuration, committed or not.
    pub fn configuration(&self) -> &Configuration {
        self.raft.log.configuration()
    }

    /// The log index of the current configuration; zero for the group's initial configuration. Within one term, a later
    /// configuration has a higher index.
    pub fn configuration_index(&self) -> LogIndex {
        self.raft.log.configuration_index()
    }

    /// The metadata for a snapshot at `index`, including the configuration and the election timeout as of that entry.
    /// Store and send all of it, because prerequisites need its [`last_command`](crate::SnapshotMeta::last_command).
    /// `None` if `index` is outside the log or not committed.
    pub fn snapshot_meta(&self, index: LogIndex) -> Option<crate::types::SnapshotMeta> {
        self.raft.log.snapshot_meta(index)
    }

    /// The current election timeout, in milliseconds.
    pub fn election_timer_ms(&self) -> u64 {
        self.raft.election_timer_ms
    }

    /// Whether the replica is quiesced: its timers are stopped until it is woken.
    pub fn is_quiesced(&self) -> bool {
        self.raft.quiesced
    }

    /// Releases spare buffer capacity. Intended for stores with many groups, most of which are usually idle
    /// ([`Group::is_quiesced`]).
    pub fn shrink_to_fit(&mut self) {
        self.raft.shrink_to_fit();
    }

    /// Whether the replica's log may lack entries that it acknowledged before a crash
    /// (`InitialState::doubt`). Becomes `false` once recovery is complete and durable. An application that
    /// started the replica with that flag checks this after each `Ready`.
    pub fn in_doubt(&self) -> bool {
        self.raft.doubt.is_some()
    }

    /// This replica's vote in the current term. After a restart, this is usually the last leader.
    pub fn voted_for(&self) -> Option<ReplicaId> {
        self.raft.hard_state.voted_for
    }

    /// The replica's read access to the stored log, as passed to `new`.
    pub fn log_view(&self) -> &L {
        &self.view
    }

    /// The highest index that the group allows the host to compact: committed, durable and, on a leader, not needed by
    /// any follower.
    ///
    /// The log is retained for a slow follower only back to `budget_floor`, which the host derives from its retention
    /// budget in bytes; a follower that is further behind gets a snapshot. The entries after a snapshot that was sent
    /// to a follower are retained as long as that follower responds, because it could otherwise need one snapshot after
    /// another.
    ///
    /// The host must also apply its own limits: the state machine's durable index, and snapshots that it is still
    /// streaming.
    pub fn compaction_limit(&self, budget_floor: LogIndex) -> LogIndex {
        self.raft.compaction_limit(budget_floor)
    }

    /// The replication status of each follower. Empty on a non-leader.
    pub fn followers(&self) -> impl Iterator<Item = FollowerStatus> + '_ {
        let raft = &self.raft;
        let leader = match &raft.role {
            RoleState::Leader(leader) => Some(leader),
            _ => None,
        };
        leader.into_iter().flat_map(move |leader| {
            let status = |(id, p): (&ReplicaId, &crate::tracker::Progress)| FollowerStatus {
                id: *id,
                state: match p.state {
                    SendState::Probe { .. } => FollowerState::Probe,
                    SendState::Replicate => FollowerState::Replicate,
                    SendState::Snapshot { .. } => FollowerState::Snapshot,
                },
                match_index: p.match_index,
                next_index: p.next_index,
                inflight_messages: p.inflights.messages(),
                inflight_bytes: p.inflights.bytes(),
                silent_ms: p.heard_at.map(|at| raft.last_awake().saturating_sub(at)),
                lost_acknowledged: p.lost_acknowledged,
                in_doubt: p.doubt.is_some(),
            };
            leader.followers.iter().map(status)
        })
    }

    /// The replica's full status, for diagnostics.
    pub fn status(&self) -> Status {
        let raft = &self.raft;
        let leader = match &raft.role {
            RoleState::Leader(leader) => Some(leader),
            _ => None,
        };
        Status {
            id: raft.id(),
            role: raft.role(),
            term: raft.term(),
            voted_for: raft.hard_state.voted_for,
            leader: raft.leader(),
            first_index: raft.log.first(),
            last_index: raft.log.last(),
            stable_index: raft.log.stable(),
            commit_index: raft.log.commit(),
            applied_index: raft.log.applied(),
            configuration: raft.log.configuration().clone(),
            configuration_index: raft.log.configuration_index(),
            election_timer_ms: raft.election_timer_ms,
            election_timer_new_ms: raft.log.pending_timer(),
            quiesced: raft.quiesced,
            failed: raft.failed,
            in_doubt: raft.doubt.is_some(),
            held_messages: raft.outbox.held(),
            uncommitted_bytes: leader.map_or(0, |leader| leader.uncommitted_bytes),
            transferring_to: leader.and_then(|leader| leader.transfer.map(|transfer| transfer.to)),
            server_changes: leader.map_or_else(Vec::new, |leader| {
                leader.changes.iter().map(|(id, change)| (*id, change.phase)).collect()
            }),
            followers: self.followers().collect(),
        }
    }
}
