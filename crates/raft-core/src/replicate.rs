//! Log replication at the leader: builds each follower's appends and handles the responses (thesis 3.5, 10.2.1).

use crate::error::StepError;
use crate::log::Log;
use crate::log_view::LogView;
use crate::message::{AppendEntries, AppendReply, Body, Entries, Message};
use crate::raft::{Raft, RoleState};
use crate::tracker::{Progress, SendState};
use crate::types::{LogIndex, ReplicaId, SnapshotMeta, StoreId, Term};

/// The next message to a follower.
enum Next {
    Append(AppendEntries),
    Snapshot(SnapshotMeta),
}

/// The size and in-flight limits for a follower's appends.
struct Limits {
    append_bytes_max: u64,
    inflight_messages_max: usize,
    inflight_bytes_max: u64,
}

impl Raft {
    /// Builds the messages to the followers. Runs once per `Ready`, which batches everything since the previous one.
    pub(crate) fn leader_round(&mut self, view: &dyn LogView) {
        self.advance_server_changes();
        self.start_read_round();
        let limits = Limits {
            append_bytes_max: self.config.append_bytes_max,
            inflight_messages_max: self.config.inflight_messages_max,
            inflight_bytes_max: self.config.inflight_bytes_max,
        };
        let needs = if self.hard_state_dirty { self.tickets.next() } else { self.tickets.hard_state() };
        let (from, term, now) = (self.id(), self.term(), self.now);
        let RoleState::Leader(leader) = &mut self.role else { return };
        if !std::mem::take(&mut leader.dirty) {
            return;
        }
        for (to, progress) in leader.followers.iter_mut() {
            let mut credit = self.credits.get_mut(to);
            while let Some(next) =
                next_message(progress, &self.log, view, &limits, credit.as_deref_mut(), now)
            {
                let body = match next {
                    Next::Append(append) => Body::AppendEntries(append),
                    Next::Snapshot(snapshot) => Body::InstallSnapshot(snapshot),
                };
                let message = Message { from, to: *to, term, doubt: None, body };
                self.outbox.push(message, needs, self.tickets.durable(), term);
            }
        }
        if leader.resigns {
            self.resign();
        }
    }

    /// Steps down, and sends TimeoutNow to the most up-to-date follower so that it need not wait for its election
    /// timeout.
    pub(crate) fn resign(&mut self) {
        if let Some(successor) = self.best_successor() {
            self.send(successor, Body::TimeoutNow);
        }
        self.become_follower(self.term(), None);
    }

    /// Records that follower `from` has responded and returns its replication progress, or `None` if this
    /// replica is not the leader.
    fn heard(&mut self, from: ReplicaId) -> Result<Option<&mut Progress>, StepError> {
        let now = self.now;
        // Ignore late responses that arrive after stepping down in the same term.
        let RoleState::Leader(leader) = &mut self.role else { return Ok(None) };
        let progress = leader.followers.get_mut(&from).ok_or(StepError::UnknownSender { from })?;
        progress.heard_at = Some(now);
        Ok(Some(progress))
    }

    pub(crate) fn handle_append_reply(
        &mut self,
        from: ReplicaId,
        reply: AppendReply,
    ) -> Result<(), StepError> {
        let (now, interval) = (self.now, self.heartbeat_ms());
        let last = self.log.last();
        match reply {
            AppendReply::Accepted { match_index } => {
                let commit = self.log.commit();
                let Some(progress) = self.heard(from)? else { return Ok(()) };
                if match_index > last {
                    return Err(StepError::NeverSent);
                }
                let was = progress.state.clone();
                let has_advanced = progress.accepted(match_index, now);
                let resumed = was != progress.state;
                if !has_advanced && !resumed {
                    return Ok(());
                }
                progress.lost_acknowledged = false;
                let caught_up = match_index == last;
                if let RoleState::Leader(leader) = &mut self.role {
                    leader.touched(now);
                }
                if match_index > commit {
                    self.maybe_commit();
                }
                if caught_up {
                    self.advance_transfer();
                }
            }
            AppendReply::Rejected { prev_log_index, hint_index, hint_term } => {
                if self.heard(from)?.is_none() {
                    return Ok(());
                }
                let RoleState::Leader(leader) = &mut self.role else { return Ok(()) };
                let Some(progress) = leader.followers.get_mut(&from) else { return Ok(()) };
                let refusal = Rejection { prev: prev_log_index, hint_index, hint_term, now, interval };
                if refused(progress, &self.log, &refusal) {
                    leader.touched(now);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn handle_heartbeat_reply(&mut self, from: ReplicaId, round: u64) -> Result<(), StepError> {
        let (now, interval) = (self.now, self.heartbeat_ms());
        if self.heard(from)?.is_none() {
            return Ok(());
        }
        let RoleState::Leader(leader) = &mut self.role else { return Ok(()) };
        if round > leader.round {
            return Err(StepError::NeverSent);
        }
        let Some(progress) = leader.followers.get_mut(&from) else { return Ok(()) };
        let has_advanced = round > progress.acked_round;
        progress.acked_round = progress.acked_round.max(round);
        if progress.probe_if_overdue(now, interval) {
            leader.dirty = true;
        }
        if has_advanced {
            self.lease_answer(from, round);
            self.confirm_reads();
        }
        Ok(())
    }

    /// Handles the transport's report that messages to `peer` were lost.
    pub(crate) fn unreachable(&mut self, peer: ReplicaId) {
        let now = self.now;
        let RoleState::Leader(leader) = &mut self.role else { return self.wake() };
        if let Some(progress) = leader.followers.get_mut(&peer)
            && progress.state == SendState::Replicate
        {
            let next = progress.match_index.next();
            progress.become_paced_probe(next, now, true);
            // Messages to a follower that was in the `Replicate` state were lost, so a quiesced (idle) leader
            // must wake up and probe it. A follower in any other state was already known to be behind.
            self.wake();
        }
    }

    /// Handles a reconnection to `peer`. Anything sent on the old connection, including a snapshot, will no
    /// longer arrive.
    pub(crate) fn link_established(&mut self, peer: ReplicaId) {
        let (now, last) = (self.now, self.log.last());
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.followers.get_mut(&peer) else { return };
        let has_all = progress.has_all(last);
        progress.commits_deferred_until = 0;
        match &progress.state {
            SendState::Snapshot { .. } => {
                progress.restoring = None;
                progress.become_probe(progress.match_index.next());
            }
            SendState::Probe { .. } => {
                progress.state = SendState::Probe { sent_at: None, retry: false, paced: false };
            }
            // Unacknowledged appends may have been lost with the old connection, so check with an empty
            // append.
            SendState::Replicate => progress.asks = true,
        }
        if !self.quiesced {
            leader.touched(now);
        } else if has_all {
            // The group is quiesced, and the follower may have restarted or timed out meanwhile. Mark it as
            // live and send it a quiesce heartbeat, so that it learns who leads without waking the group.
            progress.heard_at = progress.heard_at.max(Some(leader.silent_at));
            self.send_quiesce(&[peer]);
        } else {
            self.wake();
        }
    }

    pub(crate) fn send_credit(&mut self, peer: ReplicaId, bytes: Option<u64>) {
        match bytes {
            Some(bytes) => self.credits.insert(peer, bytes),
            None => self.credits.remove(&peer),
        }
        if let RoleState::Leader(leader) = &mut self.role {
            leader.dirty = true;
        }
    }

    pub(crate) fn defer_commit_notifications(&mut self, store: StoreId, until: u64) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        for (_, progress) in leader.followers.iter_mut().filter(|(id, _)| id.store == store) {
            leader.dirty |= until < std::mem::replace(&mut progress.commits_deferred_until, until);
        }
    }

    pub(crate) fn compaction_limit(&self, budget_floor: LogIndex) -> LogIndex {
        let own = self.log.commit().min(self.log.stable());
        let RoleState::Leader(leader) = &self.role else { return own };
        let heard =
            |at: Option<u64>| at.is_some_and(|at| at.saturating_add(self.election_timer_ms) > self.now);
        let needs = leader.followers.values().map(|p| match p.restoring {
            Some(snapshot) if heard(p.heard_at) => snapshot,
            _ => p.match_index.max(budget_floor),
        });
        needs.min().map_or(own, |needs| needs.min(own))
    }

    /// Handles the end of a snapshot transfer to `to`.
    pub(crate) fn snapshot_sent(&mut self, to: ReplicaId, ok: bool) {
        let now = self.now;
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.followers.get_mut(&to)
            && let SendState::Snapshot { index } = progress.state
        {
            let next = if ok { index.next() } else { progress.match_index.next() };
            progress.restoring = progress.restoring.filter(|_| ok);
            // Delay the next probe of the follower's log: it may still be restoring the snapshot, and a
            // failed snapshot transfer must not be retried immediately.
            progress.become_paced_probe(next, now, false);
        }
    }
}

impl Progress {
    /// Called on a heartbeat response. If an append's acknowledgement is overdue, schedules an empty append and returns
    /// `true`. That probe resends no entries, and a rejection shows which ones are missing.
    fn probe_if_overdue(&mut self, now: u64, interval: u64) -> bool {
        let retransmit = self.retransmit.ms(interval);
        let late = |since: u64| now >= since.saturating_add(retransmit);
        match self.state {
            SendState::Probe { sent_at: Some(at), .. } if late(at) => {
                self.state = SendState::Probe { sent_at: None, retry: true, paced: false };
            }
            SendState::Replicate if self.match_index.next() < self.next_index && late(self.awaited_since) => {
                self.asks = true;
                self.awaited_since = now;
            }
            SendState::Probe { .. } | SendState::Replicate | SendState::Snapshot { .. } => return false,
        }
        self.retransmit.asks();
        true
    }
}

/// A follower's rejection of the append whose `prev_log_index` is `prev`.
struct Rejection {
    prev: LogIndex,
    hint_index: LogIndex,
    hint_term: Term,
    now: u64,
    interval: u64,
}

/// Handles a rejected append. Returns whether the leader should send a new probe.
fn refused(progress: &mut Progress, log: &Log, refusal: &Rejection) -> bool {
    let &Rejection { prev, hint_index, hint_term, now, interval } = refusal;
    match progress.state {
        // A stale rejection: the follower has since acknowledged the rejected index.
        SendState::Replicate if prev <= progress.match_index => return false,
        // A stale rejection: the leader is now probing another index.
        SendState::Probe { .. } if prev.next() != progress.next_index => return false,
        // The leader has just rewound `next_index`, so this rejection is probably stale or one of a burst. If
        // it is not, the probe after the next heartbeat is rejected again.
        SendState::Replicate if progress.rewound_at.is_some_and(|at| now < at.saturating_add(interval)) => {
            return false;
        }
        SendState::Replicate => progress.rewound_at = Some(now),
        SendState::Snapshot { .. } => return false,
        SendState::Probe { .. } => {}
    }
    if prev <= progress.match_index {
        // The follower rejects an index that it had acknowledged earlier. Probing at a lower index would not
        // help, because those entries may have been committed on the strength of that acknowledgement.
        // Further probes are sent only at the heartbeat rate.
        progress.lost_acknowledged |= hint_index < progress.match_index;
        return false;
    }
    let sent_at = match progress.state {
        SendState::Probe { sent_at, .. } => sent_at,
        _ => None,
    };
    progress.retransmit.answered(sent_at, now);
    // Probe next after the leader's last entry whose index and term do not exceed those in the follower's hint.
    // Finding where the logs diverge then takes at most one round trip per term, instead of one per entry.
    let (agree, _) = log.terms.last_at_most(hint_index, hint_term);
    progress.become_probe(agree.next().min(prev));
    true
}

/// The next message to this follower, or `None` if there is nothing more to send now.
fn next_message(
    progress: &mut Progress,
    log: &Log,
    view: &dyn LogView,
    limits: &Limits,
    credit: Option<&mut u64>,
    now: u64,
) -> Option<Next> {
    let broke = credit.as_ref().is_some_and(|left| **left == 0);
    let retry = match progress.state {
        SendState::Snapshot { .. } | SendState::Probe { sent_at: Some(_), .. } => return None,
        SendState::Probe { sent_at: None, retry, .. } => {
            if let Some(snapshot) = needs_snapshot(progress, log) {
                return Some(Next::Snapshot(snapshot));
            }
            progress.state = SendState::Probe { sent_at: Some(now), retry, paced: false };
            if retry || broke {
                return Some(Next::Append(empty_append(progress, log)));
            }
            true
        }
        SendState::Replicate => {
            let waits = broke && progress.next_index <= log.last();
            if waits || progress.inflights.full(limits.inflight_messages_max, limits.inflight_bytes_max) {
                progress.asks &= progress.next_index > progress.match_index.next();
                return std::mem::take(&mut progress.asks).then(|| Next::Append(empty_append(progress, log)));
            }
            if let Some(snapshot) = needs_snapshot(progress, log) {
                return Some(Next::Snapshot(snapshot));
            }
            false
        }
    };
    let probing = retry;
    let start = progress.next_index;
    if start > log.last() {
        // The commit of a configuration is never deferred: if it removes the follower, no later message would report it.
        let is_deferred =
            now < progress.commits_deferred_until && log.configuration_index() <= progress.sent_commit;
        let advances_commit = !is_deferred && log.commit().min(start.prev()) > progress.sent_commit;
        let asks = std::mem::take(&mut progress.asks);
        return (probing || advances_commit || asks).then(|| Next::Append(empty_append(progress, log)));
    }
    let most = credit.as_ref().map_or(limits.append_bytes_max, |left| limits.append_bytes_max.min(**left));
    let (end, bytes) = extent(log, view, start, most);
    if let Some(left) = credit {
        *left = left.saturating_sub(bytes);
    }
    let (last, prev) = (end.prev(), start.prev());
    if !probing {
        if progress.inflights.messages() == 0 {
            progress.awaited_since = now;
        }
        progress.inflights.add(last, bytes, now);
        progress.next_index = end;
    }
    progress.asks = false;
    progress.sent_commit = log.commit().min(last);
    Some(Next::Append(AppendEntries {
        prev_log_index: prev,
        prev_log_term: log.terms.term(prev).unwrap_or_default(),
        leader_commit: log.commit(),
        entries: Entries::Interval { last, last_term: log.terms.term(last).unwrap_or_default() },
    }))
}

/// If the entries that this follower needs are compacted, switches it to the snapshot state and returns the
/// metadata of the snapshot to send.
fn needs_snapshot(progress: &mut Progress, log: &Log) -> Option<SnapshotMeta> {
    if log.terms.term(progress.next_index.prev()).is_some() {
        return None;
    }
    let snapshot = log.base_snapshot();
    progress.become_snapshot(snapshot.index);
    Some(snapshot)
}

/// An empty append positioned just before the follower's `next_index`.
fn empty_append(progress: &mut Progress, log: &Log) -> AppendEntries {
    let last = progress.next_index.prev();
    let last_term = log.terms.term(last).unwrap_or_default();
    progress.sent_commit = log.commit().min(last);
    AppendEntries {
        prev_log_index: last,
        prev_log_term: last_term,
        leader_commit: log.commit(),
        entries: Entries::Interval { last, last_term },
    }
}

/// The exclusive end of the append that starts at `start`, and the bytes that it counts against the in-flight
/// window.
fn extent(log: &Log, view: &dyn LogView, start: LogIndex, bytes_max: u64) -> (LogIndex, u64) {
    let fresh = log.handed().next();
    if start < fresh {
        // These entries were already handed to the application for storage, so the core no longer knows their
        // exact sizes. Count the append as `bytes_max`, which is precise enough for a follower that is catching
        // up.
        let end = view.extent(start..fresh, bytes_max);
        return (end.clamp(start.next(), fresh), bytes_max);
    }
    let entries = log.unstable();
    if start == fresh && log.unstable_bytes() <= bytes_max {
        return (log.last().next(), log.unstable_bytes());
    }
    #[expect(clippy::cast_possible_truncation, reason = "an offset into a vector")]
    let entries = &entries[(start.0 - fresh.0) as usize..];
    let mut bytes = 0;
    let mut end = start;
    for entry in entries {
        let size = entry.size_bytes();
        if end > start && bytes + size > bytes_max {
            break;
        }
        bytes += size;
        end = end.next();
    }
    (end, bytes)
}
