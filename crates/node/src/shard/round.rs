//! The end of a shard's round: collects the writes and messages of all dirty groups, and submits them together.
//!
//! While a leader's write is in flight (`GroupHost::appending`), the group's new commands are buffered outside the
//! core for the next write (group commit). Otherwise each round would submit the little that has arrived, and the
//! disk would do many small syncs. A single client loses nothing, because no write is in flight when it proposes. The
//! cost is that one group's writes are not pipelined on the leader's disk. A slow sync ends the buffering, because a command
//! would otherwise wait for up to four syncs.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use pontoon_raft_core::ServerChangeDone;
use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::ready::{Persist, StateChange};
use pontoon_raft_core::relay::Relay;
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, Role, SnapshotMeta, StoreId, Term, Ticket};
use pontoon_storage::{Batch, GroupWrite, LogStore, NoSpace};

use crate::apply::{Applies, Restore, Work};
use crate::config::NodeConfig;
use crate::elections::full_disks::quorum_is_full;
use crate::elections::hand_over::DiskHealth;
use crate::flow::ReadyEffects;
use crate::group_host::{Election, GroupHost};
use crate::monitoring::log_digest::LogDigest;
use crate::repair::state_fetch;
use crate::retention::catch_up;
use crate::retention::{compaction, has_grown, wants_sync};
use crate::shard::outgoing::Outgoing;
use crate::shard::routing::{ask_relayed, finish_read, route_commands, start_reads};
use crate::shard::{Input, Shard, mark, set_timer, standing};

/// A group whose previous write is at least this old writes *occasionally*. Its clients do not send one write after
/// another, so a short wait for a shared sync does not lower their throughput.
const OCCASIONAL_WRITE_GAP_MS: u64 = 50;
/// Once a sync has taken this long, a leader submits its new commands at once, so that they join the next sync.
const SLOW_SYNC_MS: u64 = 200;

/// The conditions under which a round processes its groups, and the work that it collects from them.
struct Round {
    now: u64,
    disk: DiskHealth,
    no_space: Option<NoSpace>,
    /// The stores that have disk space, if any store lacks it.
    with_space: Option<BTreeSet<StoreId>>,
    /// Whether a failure test is armed.
    is_armed: bool,
    batch: Batch,
    tickets: Vec<(GroupId, Ticket)>,
    /// Whether `batch` may wait for other batches to share its sync.
    is_deferrable: bool,
    outgoing: Outgoing,
    applies: Applies,
    /// The groups whose leader, members or commit index have changed, each with its previous commit index.
    changed: Vec<(GroupId, LogIndex)>,
}

impl Shard {
    /// Ends an event-loop iteration: processes each group that had an event, then submits the log writes
    /// and messages of all of them together. Returns their work for the state machines.
    pub(crate) fn finish_round(&mut self, now: u64) -> Applies {
        let mut round = Round {
            now,
            disk: DiskHealth::of(&self.log),
            no_space: self.log.no_space(),
            with_space: self.elections.full_disks.with_space(&self.linked),
            is_armed: self.failures.is_armed(),
            batch: Batch::default(),
            tickets: Vec::new(),
            is_deferrable: true,
            outgoing: std::mem::take(&mut self.round.outgoing),
            applies: Applies::default(),
            changed: Vec::new(),
        };
        // The steps borrow the shard and one group at once.
        let mut groups = std::mem::take(&mut self.groups);
        for group in std::mem::take(&mut self.round.dirty) {
            if let Some(host) = groups.get_mut(&group) {
                self.process(host, &mut round);
            }
        }
        self.groups = groups;
        // Submit the log write before sending messages, so that the transport can read the entries that they refer to.
        self.submit_writes(round.batch, round.tickets, round.is_deferrable);
        self.send_messages(round.outgoing, now);
        self.observers.activity.changed(&round.changed);
        self.wake_token_waiters(now);
        round.applies
    }

    fn process(&mut self, host: &mut GroupHost, round: &mut Round) {
        let (group, now) = (host.shared.id, round.now);
        debug_assert!(host.dirty, "a group is listed once for each time that it is marked");
        host.dirty = false;
        let attempts = self.feed_core(host, round);
        let mut ready = host.core.ready();
        if host.repair.in_doubt && !host.core.in_doubt() {
            host.repair.in_doubt = false;
            self.repairs.doubts.settled(group);
        }
        let has_changed = ready.state_change.is_some();
        if let Some(change) = ready.state_change.take() {
            self.change_state(host, round, &change);
        }
        let mut effects = ReadyEffects::in_group(group);
        let mut write = ready.persist.take().map(|persist| self.persist(host, round, persist, attempts));
        if let Some(write) = &write {
            effects.appended(&host.flow, &write.entries);
        }
        if let Some(committed) = &ready.committed {
            self.failures.committed(host, committed);
        }
        self.send(host, round, ready.messages, effects);
        for read in ready.reads {
            if let Some(index) = read.index.filter(|_| !host.core.is_leader()) {
                standing::note_commit(&self.observers.suspects, host, index);
            }
            finish_read(host, read.context, read.index, now);
        }
        ready.server_changes.into_iter().for_each(|done| self.report_member_change(host, done));
        if let Some(meta) = self.compact(host) {
            write.get_or_insert_with(|| GroupWrite { group, ..GroupWrite::default() }).compact = Some(meta);
        }
        round.batch.groups.extend(write);
        self.apply(host, round, ready.committed);
        self.publish(host, round, has_changed);
        host.assert_consistent();
    }

    /// Passes the group's waiting requests to its core. If a snapshot has replaced the log, returns the commands that were in
    /// flight before. Only those can be included in the snapshot.
    fn feed_core(&mut self, host: &mut GroupHost, round: &Round) -> Vec<(EntryId, u64)> {
        let now = round.now;
        self.waking.deliver(host, now);
        if host.retry_at.is_some_and(|at| at <= now) {
            host.retry_at = None;
        }
        host.flow.note_applied(host.shared.applied());
        let mean = host.retention.size.mean_entry_bytes();
        host.flow.begin(&mut host.core, &host.shared, mean, &self.flow, now);
        let has_snapshot = host.core.first_index() > host.retention.begins_after.next();
        let attempts = if has_snapshot { host.shared.waiters.attempts() } else { Vec::new() };
        if self.failed {
            // Every waiting caller has received an error, so stop tracking forwarded commands.
            host.commands.relay = Relay::default();
            // A failed store requests no snapshot, so that deadline would stay overdue.
            if let Some(lost) = &mut host.repair.lost {
                lost.next_at = u64::MAX;
            }
        } else {
            state_fetch::advance(host, &self.transport, &self.apply, &self.repairs.snapshot_permit, now);
            self.find_leader(host, round);
            self.route(host, round);
            ask_relayed(host, &self.transport, now);
            start_reads(host, now);
        }
        host.flow.plan(&mut host.core, &self.flow, now);
        self.leases.update_lease(host, &self.linked);
        attempts
    }

    /// Hands over a leadership that this replica cannot serve, and looks for a leader if a request needs one.
    fn find_leader(&self, host: &mut GroupHost, round: &Round) {
        let (now, is_lost, is_full) =
            (round.now, host.repair.lost.is_some(), self.is_quorum_full(host, round));
        host.hand_over.find_successor(&mut host.core, host.shared.id, now, round.disk, is_lost, is_full);
        if host.core.are_elections_suspended()
            && !(host.commands.arrived.is_empty() && host.reads.waiting.is_empty())
        {
            if is_lost || round.is_armed || round.disk.hangs(&host.core) {
                // Only restart the election timer, so that other replicas campaign first; see `Shard::tick_groups`.
                host.core.wake(now);
            } else {
                host.core.seek_leader(now);
            }
        }
        if round.is_armed {
            self.failures.transfer_if_armed(host, now);
        }
    }

    fn is_quorum_full(&self, host: &GroupHost, round: &Round) -> bool {
        round
            .with_space
            .as_ref()
            .is_some_and(|with_space| quorum_is_full(&host.core, &self.linked, with_space))
    }

    fn route(&self, host: &mut GroupHost, round: &Round) {
        let on_followers = self.is_quorum_full(host, round).then(|| NoSpace {
            dir: "other stores that this group needs for a quorum".to_owned(),
            reserve_mib: self.log.space_reserve_bytes() >> 20,
        });
        let no_space = round.no_space.as_ref().or(on_followers.as_ref());
        if round.disk.pending_ms >= SLOW_SYNC_MS {
            host.commands.appending = None;
        }
        if round.is_armed {
            self.failures.route(host, &self.transport, &self.flow, round.now, no_space);
        } else {
            route_commands(host, &self.transport, &self.flow, round.now, no_space);
        }
    }

    fn change_state(&mut self, host: &mut GroupHost, round: &Round, change: &StateChange) {
        self.observers.activity.led(host.shared.leader(), change.leader.map(|leader| leader.store));
        if host.core.is_leader() && host.core.term().0 > 1 {
            self.observers.activity.elections_won.fetch_add(1, Ordering::Relaxed);
        }
        self.checks.state_changed(host);
        note_state_change(host, change, round.now);
        standing::note_leadership(&self.observers.suspects, host);
        if !host.commands.arrived.is_empty() {
            self.route(host, round);
        }
        // Reads that waited for a leader have lost their retry timer, and an idle group has no later event
        // that would start them.
        if !host.reads.waiting.is_empty() {
            mark(&mut self.round.dirty, host);
        }
    }

    /// Records a write that the core has requested, and converts it for the log store.
    fn persist(
        &self,
        host: &mut GroupHost,
        round: &mut Round,
        persist: Persist,
        attempts: Vec<(EntryId, u64)>,
    ) -> GroupWrite {
        let (group, now, mut leads) = (host.shared.id, round.now, None);
        debug_assert!(
            persist.truncate_from.is_none_or(|from| from > host.shared.applied()),
            "group {group} would truncate an entry that it has applied"
        );
        let gap = now.saturating_sub(std::mem::replace(&mut host.commands.written_at, now));
        round.is_deferrable &= gap >= OCCASIONAL_WRITE_GAP_MS && persist.hard_state.is_none();
        if let Some(meta) = &persist.snapshot {
            host.note_reset(meta);
            host.restoring = Some(Box::new((persist.ticket, Restore { meta: meta.clone(), attempts })));
        }
        if host.core.is_leader() && !persist.entries.is_empty() {
            self.failures.appends(host, &persist.entries);
            host.flow.leads_with(now, &persist.entries);
            host.commands.appending = Some(persist.ticket);
            leads = note_leader(host);
        }
        host.note_appended(persist.truncate_from, &persist.entries);
        if host.repair.lost.is_some() {
            // A replica that has lost its state cannot apply entries yet. Report them to flow control
            // as applied, so that they do not throttle the leader. They are applied in bulk later.
            host.flow.note_applied(host.core.last_index());
        }
        round.tickets.push((group, persist.ticket));
        GroupWrite {
            group,
            hard_state: persist.hard_state,
            snapshot: persist.snapshot,
            truncate_from: persist.truncate_from,
            entries: persist.entries,
            commit: Some(persist.commit),
            leads,
            ..GroupWrite::default()
        }
    }

    /// Queues the group's messages and its flow-control report, and requests the snapshots that followers need.
    fn send(
        &mut self,
        host: &mut GroupHost,
        round: &mut Round,
        messages: Vec<Message>,
        mut effects: ReadyEffects,
    ) {
        let group = host.shared.id;
        for message in messages {
            debug_assert_eq!(message.from, host.core.id());
            if round.is_armed && self.failures.drops_outgoing(&message) {
                continue;
            }
            if !matches!(message.body, Body::InstallSnapshot(_)) {
                effects.sent(&mut host.flow, &message);
                round.outgoing.push(group, message);
            } else if host.repair.lost.is_some() {
                // This leader has lost its state and cannot take a snapshot, so report the transfer as failed. The Raft
                // core requests it again after the next heartbeat, or the next leader sends it.
                host.core.snapshot_sent(round.now, message.to, false);
            } else if !host.retention.sending.iter().any(|(replica, _)| *replica == message.to) {
                host.retention.sending.push((message.to, LogIndex::ZERO));
                self.apply.send(host.shared.worker, Work::Snapshot(group, message.to));
            }
        }
        if let Some(report) =
            host.flow.end(&host.core, &self.flow, &self.log, round.now, &effects, &mut self.round.wakes)
        {
            round.outgoing.report(report);
        }
    }

    fn report_member_change(&mut self, host: &mut GroupHost, done: ServerChangeDone) {
        let group = host.shared.id;
        if !done.add {
            self.checks.notify_if_removed(host, done.replica);
        }
        if MEMBERS.should_log() {
            tracing::info!(%group, replica = %done.replica, added = done.add, outcome = ?done.outcome, "a membership change finished");
        }
        // The send fails only if the channel has no subscribers.
        let _ = self.observers.member_events.send((group, done));
    }

    /// Returns the snapshot up to which the group's log is compacted in this round.
    fn compact(&self, host: &mut GroupHost) -> Option<SnapshotMeta> {
        let planned = compaction(host, &self.config)?;
        let meta = catch_up::limit(host, &self.config, planned)?;
        assert!(
            meta.index <= host.retention.synced,
            "a compaction would drop entries that are in no durable state"
        );
        host.note_compacted(&meta);
        // The node's prerequisites are indexes, and release 0.4 cannot read a snapshot that has a command's id.
        Some(SnapshotMeta { last_command: None, ..meta })
    }

    /// Requests that the `committed` entries are applied, and that the state is synced if the log has grown.
    fn apply(&self, host: &mut GroupHost, round: &mut Round, committed: Option<Range<LogIndex>>) {
        if let Some(range) = committed {
            assert!(range.end.prev() <= host.core.commit_index(), "an uncommitted entry would be applied");
            host.shared.set_reports_applied(needs_apply_report(host, &self.config, range.end.prev()));
            round.applies.apply(&host.shared, range);
        }
        let applied = host.shared.applied();
        if wants_sync(host, &self.config, applied) {
            // Expiring entries are old, so they are usually durable already. A forced sync for each of thousands of
            // groups would make their shared engine write one checkpoint after another.
            let enough = (!has_grown(host, &self.config, applied)).then_some(host.retention.expiring);
            host.retention.syncing = true;
            host.retention.synced_total = host.retention.size.total();
            host.retention.synced_applied = applied;
            host.retention.synced_for = host.retention.expiring;
            round.applies.sync(&host.shared, enough);
        }
    }

    /// Shows the group's new state to other threads, and schedules its next round.
    fn publish(&mut self, host: &mut GroupHost, round: &mut Round, has_new_state: bool) {
        if host.core.has_ready() {
            mark(&mut self.round.dirty, host);
        }
        let members = host.core.configuration().size();
        let has_changed = has_new_state || members != host.shared.members();
        if has_changed {
            host.shared.set_members(members);
            self.observers.news.fetch_add(1, Ordering::Relaxed);
        }
        if has_changed || host.shared.commit() != host.core.commit_index() {
            round.changed.push((host.shared.id, host.shared.commit()));
            host.shared.set_commit(host.core.commit_index());
        }
        set_timer(&mut self.timers, host);
    }

    fn submit_writes(&mut self, batch: Batch, tickets: Vec<(GroupId, Ticket)>, is_deferrable: bool) {
        debug_assert!(tickets.len() <= batch.groups.len(), "each ticket has a write");
        if batch.groups.is_empty() {
            return;
        }
        let (inbox, permits) = (self.inboxes.own.clone(), std::mem::take(&mut self.round.permits));
        let submit = if is_deferrable { LogStore::submit_deferrable } else { LogStore::submit };
        submit(
            &self.log,
            batch,
            Box::new(move |result| {
                drop(permits);
                let _ = inbox.send(Input::Persisted { tickets, ok: result.is_ok() });
            }),
        );
    }

    fn send_messages(&mut self, outgoing: Outgoing, now: u64) {
        for (store, messages) in outgoing.by_store {
            let sends = self.failures.sends(&messages, |group| {
                self.groups
                    .get(&group)
                    .filter(|host| host.core.is_leader())
                    .map(|host| host.commands.relayed_upto)
            });
            self.transport.send_all(store, messages);
            self.failures.sent(&self.transport, store, &sends);
            for group in sends.entries {
                let failures = Arc::clone(&self.failures);
                self.on(group, |host| failures.after_sending(host, now));
            }
        }
        for report in outgoing.reports {
            self.transport.send_reports(report.to.store, [report]);
        }
    }
}

static LEADERSHIP: LogDigest = LogDigest::new("more groups changed their term or leader");
static MEMBERS: LogDigest = LogDigest::new("further membership changes finished");

/// Returns whether the shard must act when the entries up to `last` are applied. Usually it need not, and reads the
/// applied index at the group's next event. That saves a wake-up of the shard and one pass over the group.
fn needs_apply_report(host: &GroupHost, config: &NodeConfig, last: LogIndex) -> bool {
    let backlog_max = config.flow_backlog.regular_bytes.min(config.flow_backlog.elastic_bytes);
    // The first entry of a term settles the commands that were sent to earlier leaders.
    host.applied_term != host.core.term()
        || host.repair.lost.is_some()
        || host.flow.backlog_bytes() > backlog_max / 2
        || host.retention.syncing
        || wants_sync(host, config, last)
}

/// Returns the current term if this replica leads and has not yet recorded that in the log store. The log
/// entries alone do not show which store led a term.
fn note_leader(host: &mut GroupHost) -> Option<Term> {
    let term = host.core.term();
    (std::mem::replace(&mut host.leadership.led, term) != term).then_some(term)
}

fn note_state_change(host: &mut GroupHost, change: &StateChange, now: u64) {
    let group = host.shared.id;
    let leader = change.leader.map(|l| l.store);
    let was = (host.shared.term(), host.shared.leader());
    debug_assert!(was.0 <= change.term.0, "the term of group {group} goes down");
    let is_other = was != (change.term.0, leader);
    if is_other || !matches!(change.role, Role::Candidate | Role::Leader) {
        let asked = std::mem::take(&mut host.leadership.asked_to_lead);
        let last = host.leadership.election.take().map(|election| *election);
        host.leadership.election = Election::next(last, change.role, asked, now).map(Box::new);
    }
    host.shared.set_leadership(change.term.0, leader);
    if is_other && LEADERSHIP.should_log() {
        let leader = leader.map_or_else(|| "none".to_owned(), |l| l.to_string());
        tracing::info!(%group, role = %change.role, term = %change.term, %leader, "leadership");
    }
    // A leader is known, so waiting commands need not wait for the retry timer.
    if change.leader.is_some() {
        host.retry_at = None;
    }
}
