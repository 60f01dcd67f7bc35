//! The leader's replication progress for one follower.

use super::inflights::Inflights;
use super::retransmit_timeout::RetransmitTimeout;
use crate::types::{DoubtId, LogIndex};

/// The replication mode for a follower.
///
/// ```text
///            accepted                    rejected, unreachable
///   Probe ------------> Replicate ---------------------------> Probe
///     |  log compacted                                           ^
///     +----------------> Snapshot -------------------------------+
///                          sent, failed (or accepted: Replicate)
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SendState {
    /// The point where the logs diverge is unknown, so the leader sends one append at a time.
    Probe {
        /// The send time of the outstanding append that probes the follower's log.
        sent_at: Option<u64>,
        /// Whether the next probe carries no entries, because the previous probe was lost or the follower is slow.
        retry: bool,
        /// Set after the transport reported lost messages, until the next probe is due. While it is set, an
        /// acknowledgement does not end probing, because it belongs to an append that was sent before the loss
        /// was reported.
        paced: bool,
    },
    /// The leader pipelines appends optimistically, up to the limit on appends in flight.
    Replicate,
    /// A snapshot is being streamed to the follower; no appends are sent.
    Snapshot {
        /// The minimum index of the snapshot that is being streamed to the follower.
        index: LogIndex,
    },
}

/// The leader's recovery state for a follower that may have lost its log tail (`doubt.rs`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct FollowerDoubt {
    pub(crate) id: DoubtId,
    /// The index of the entry that the follower must have in order to recover. It was appended after the
    /// leader learned of the possible loss. If `None`, the next heartbeat appends one.
    pub(crate) settles_at: Option<LogIndex>,
    /// Whether every voter voted for this leader. If so, the follower recovers from its possibly lost log
    /// tail as soon as it has the entry at `settles_at`, even if that entry is not committed yet.
    pub(crate) unanimous: bool,
    /// The time at which the leader learned that the follower may have lost its log tail. Recovery takes a
    /// few heartbeats, so check-quorum still counts the follower for one election timeout from then.
    pub(crate) since: u64,
}

/// The leader's replication state for one follower. Only the leader's handlers modify it.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    /// The follower's log durably matches the leader's up to this index. Decreases only when the follower reports that
    /// it may have lost its log tail.
    pub(crate) match_index: LogIndex,
    /// The next entry to send; always above `match_index`.
    pub(crate) next_index: LogIndex,
    /// The highest commit index sent in an append. If that append is lost, heartbeats repeat the commit index.
    pub(crate) sent_commit: LogIndex,
    /// Until this time the follower learns of commits only from messages that it is sent anyway.
    pub(crate) commits_deferred_until: u64,
    /// Until this time the follower is the last choice as a successor, because it has declined a leader transfer.
    pub(crate) declines_until: u64,
    pub(crate) state: SendState,
    /// The appends that the follower has not yet acknowledged; empty outside [`SendState::Replicate`].
    pub(crate) inflights: Inflights,
    /// The time of the follower's last response in this term.
    pub(crate) heard_at: Option<u64>,
    /// The time from which the retransmission timeout runs: the last retry, the last advance of
    /// `match_index`, or the last send while nothing was in flight.
    pub(crate) awaited_since: u64,
    /// The timeout after which an unacknowledged append to this follower counts as overdue.
    pub(crate) retransmit: RetransmitTimeout,
    /// Whether to send an empty append that checks if the follower has received all earlier ones.
    pub(crate) asks: bool,
    /// The latest heartbeat round that the follower acknowledged.
    pub(crate) acked_round: u64,
    /// The creation time of the latest acknowledged heartbeat round that counts towards the lease (`lease.rs`), or 0 if
    /// there is none.
    pub(crate) lease_from: u64,
    /// The first heartbeat round whose acknowledgement by this follower counts towards the leader lease.
    pub(crate) lease_round: Option<u64>,
    /// The index of the last snapshot sent, until the follower acknowledges it. Compaction retains the entries after
    /// it.
    pub(crate) restoring: Option<LogIndex>,
    /// The time at which a rejection last interrupted pipelining and rewound `next_index`. Rejections come in bursts,
    /// and acting on each would resend a whole window.
    pub(crate) rewound_at: Option<u64>,
    /// The follower rejected an index that it had acknowledged, so its disk lost data.
    pub(crate) lost_acknowledged: bool,
    /// Set while the follower may have lost acknowledged entries. It does not count towards quorums (`doubt.rs`).
    pub(crate) doubt: Option<FollowerDoubt>,
    /// The id of the follower's last completed recovery from a possibly lost log tail. Messages that still
    /// carry this id are stale.
    pub(crate) settled_doubt: Option<DoubtId>,
}

impl Progress {
    pub(crate) fn new(next_index: LogIndex, now: u64) -> Self {
        Self {
            match_index: LogIndex::ZERO,
            next_index,
            sent_commit: LogIndex::ZERO,
            commits_deferred_until: 0,
            declines_until: 0,
            state: SendState::Probe { sent_at: None, retry: false, paced: false },
            inflights: Inflights::default(),
            heard_at: None,
            awaited_since: now,
            retransmit: RetransmitTimeout::default(),
            asks: false,
            acked_round: 0,
            lease_from: 0,
            lease_round: None,
            restoring: None,
            rewound_at: None,
            lost_acknowledged: false,
            doubt: None,
            settled_doubt: None,
        }
    }

    /// Whether the follower has the whole log up to `last`, is in the `Replicate` state, and is not
    /// recovering from a possibly lost log tail.
    pub(crate) fn has_all(&self, last: LogIndex) -> bool {
        self.match_index == last && self.state == SendState::Replicate && self.doubt.is_none()
    }

    /// The match index that counts towards commit: zero while the follower may have lost its log tail.
    pub(crate) fn counted_match(&self) -> LogIndex {
        if self.doubt.is_some() { LogIndex::ZERO } else { self.match_index }
    }

    /// Resets the progress of a follower that restarted with a possibly lost log tail. Its earlier acknowledgements are
    /// invalid.
    pub(crate) fn opened_in_doubt(&mut self, doubt: FollowerDoubt, next_index: LogIndex, now: u64) {
        let heard_at = self.heard_at;
        let settled_doubt = self.settled_doubt;
        *self = Self { heard_at, settled_doubt, doubt: Some(doubt), ..Self::new(next_index, now) };
    }

    /// Records that the follower acknowledged the entries up to `index`. Returns whether `match_index`
    /// advanced.
    pub(crate) fn accepted(&mut self, index: LogIndex, now: u64) -> bool {
        let has_advanced = index > self.match_index;
        if has_advanced {
            self.match_index = index;
            self.awaited_since = now;
        }
        self.restoring = self.restoring.filter(|snapshot| *snapshot > index);
        let reaches_probe = index >= self.next_index.prev();
        self.next_index = self.next_index.max(index.next());
        match self.state {
            SendState::Replicate => {
                if let Some(sent_at) = self.inflights.free_to(index) {
                    self.retransmit.answered(Some(sent_at), now);
                }
            }
            // Only the response to the probe itself ends probing. An acknowledgement of a lower index belongs
            // to an earlier append.
            SendState::Probe { paced, sent_at, .. } => {
                if reaches_probe && !paced {
                    self.retransmit.answered(sent_at, now);
                    self.become_replicate();
                }
            }
            SendState::Snapshot { index: awaited } => {
                if index >= awaited {
                    self.become_replicate();
                }
            }
        }
        has_advanced
    }

    pub(crate) fn become_replicate(&mut self) {
        self.state = SendState::Replicate;
        self.next_index = self.match_index.next();
        self.inflights.clear();
    }

    pub(crate) fn become_probe(&mut self, next_index: LogIndex) {
        self.state = SendState::Probe { sent_at: None, retry: false, paced: false };
        self.next_index = next_index.max(self.match_index.next());
        self.inflights.clear();
        // Resend the commit index too, because the appends that carried it may have been lost.
        self.sent_commit = self.sent_commit.min(self.match_index);
    }

    /// Switches to probing, but delays the probe until a later heartbeat response. With `paced`, responses that are
    /// already in flight do not end probing.
    pub(crate) fn become_paced_probe(&mut self, next_index: LogIndex, now: u64, paced: bool) {
        self.become_probe(next_index);
        self.state = SendState::Probe { sent_at: Some(now), retry: false, paced };
    }

    pub(crate) fn become_snapshot(&mut self, index: LogIndex) {
        self.state = SendState::Snapshot { index };
        self.restoring = Some(index);
        self.inflights.clear();
    }
}
