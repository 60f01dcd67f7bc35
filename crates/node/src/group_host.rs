//! A shard's state for one group: the Raft core, and the requests and bookkeeping around it.

use std::collections::VecDeque;
use std::sync::Arc;

use pontoon_raft_core::confchange::{ConfigurationChange, MemberChange};
use pontoon_raft_core::relay::{Ledger, Relay};
use pontoon_raft_core::types::{
    Entry, EntryId, LogIndex, ReplicaId, Role, SnapshotMeta, StoreId, Term, Ticket,
};
use pontoon_raft_core::{Group, ServerChangeError, ServerPhase};
use pontoon_storage::GroupLog;
use pontoon_transport::{ReceivePermit, RelayedProposal};
use tokio::sync::oneshot;

use crate::apply::Restore;
use crate::elections::hand_over::HandOver;
use crate::failure::MemberSteps;
use crate::flow::GroupFlow;
use crate::flow::wait_queue::QueueSlot;
use crate::repair::lost_state::LostState;
use crate::requests::readers::ReadResult;
use crate::shard::timers::Timer;
use crate::shared::GroupShared;

/// [`LogSize`] records the running total of log bytes at intervals of this many bytes. The interval bounds
/// both the number of these marks and the error of a compaction point that is computed from them.
const MARK_BYTES: u64 = 256 << 10;

/// The reads that arrived in one event-loop iteration, and share one read-index request.
#[derive(Debug)]
pub(crate) struct ReadBatch {
    pub(crate) context: u64,
    pub(crate) readers: Vec<oneshot::Sender<ReadResult>>,
}

/// A shard's state for one group.
pub(crate) struct GroupHost {
    pub(crate) core: Group<GroupLog>,
    pub(crate) shared: Arc<GroupShared>,
    /// Whether the group is on the shard's list of groups to process at the end of this event-loop iteration.
    pub(crate) dirty: bool,
    /// The time at which the shard next ticks the group's Raft core.
    pub(crate) timer: Timer,
    pub(crate) commands: Commands,
    pub(crate) reads: Reads,
    pub(crate) retention: Retention,
    pub(crate) leadership: Leadership,
    pub(crate) repair: Repair,
    pub(crate) injection: Injection,
    /// The time to retry commands and reads that found no leader.
    pub(crate) retry_at: Option<u64>,
    /// A received snapshot, and the ticket of the write that resets the log to it. The snapshot replaces the
    /// state once that write is durable.
    pub(crate) restoring: Option<Box<(Ticket, Restore)>>,
    /// The term of the last entry that this replica has applied.
    pub(crate) applied_term: Term,
    pub(crate) hand_over: HandOver,
    pub(crate) flow: GroupFlow,
    /// The group is idle (quiesced), and has released its spare buffer capacity.
    is_shrunk: bool,
}

/// The commands on their way to the leader's log; see `shard/routing.rs`.
pub(crate) struct Commands {
    /// Local commands that have just arrived, or that wait for a leader. Their callers are in
    /// `shared.waiters`.
    pub(crate) arrived: Vec<EntryId>,
    /// Commands that other stores forwarded.
    pub(crate) relayed: Vec<RelayedCommand>,
    /// Commands forwarded by other stores that wait for flow-control tokens or for a leader transfer. A
    /// sender that asks about one is told that it is in progress.
    pub(crate) held: Vec<RelayedCommand>,
    /// Tracks the commands that this store forwarded to remote leaders.
    pub(crate) relay: Relay,
    /// Tracks the commands that other stores forwarded to this one.
    pub(crate) ledgers: Ledgers,
    /// The leader's latest write of entries that is not durable yet. While there is one, new commands are buffered
    /// for the next write (group commit), so batches grow with the sync latency.
    pub(crate) appending: Option<Ticket>,
    /// The time of the group's last log write.
    pub(crate) written_at: u64,
    /// The last entry that this leader appended for a forwarded command.
    pub(crate) relayed_upto: LogIndex,
}

/// The linearizable reads that wait for a read index.
pub(crate) struct Reads {
    /// The callers of reads for which no read index has been requested yet.
    pub(crate) waiting: Vec<oneshot::Sender<ReadResult>>,
    /// Read-index requests in flight.
    pub(crate) in_flight: Vec<ReadBatch>,
    pub(crate) next_context: u64,
}

/// The positions that decide when the group's log is compacted, and how far; see `retention.rs`.
pub(crate) struct Retention {
    /// The log begins after this entry.
    pub(crate) begins_after: LogIndex,
    pub(crate) size: LogSize,
    /// A sync of the state machine is in flight.
    pub(crate) syncing: bool,
    /// The state machine is durable up to this index.
    pub(crate) synced: LogIndex,
    /// Entries up to this index are in the log store's oldest segments, which it is about to recycle.
    /// Compacting these entries is cheaper than having the log store copy them.
    pub(crate) expiring: LogIndex,
    /// The value of `expiring` (the last entry in segments that are about to be recycled) when the state
    /// machine was last asked to sync.
    pub(crate) synced_for: LogIndex,
    /// The running total of bytes appended to the log, as of the last request to sync the state machine.
    pub(crate) synced_total: u64,
    /// The applied index as of that request. A sync may fail, or end at an earlier index.
    pub(crate) synced_applied: LogIndex,
    /// Outgoing snapshots and their indexes. The log after each index is retained for the receiver.
    pub(crate) sending: Vec<(ReplicaId, LogIndex)>,
    /// Followers that have received a snapshot and still lag; see `retention/catch_up.rs`.
    pub(crate) catching_up: Vec<CatchUp>,
}

/// This replica's elections and terms as the leader.
#[derive(Default)]
pub(crate) struct Leadership {
    pub(crate) election: Option<Box<Election>>,
    /// The leader or the application has asked this replica to take over leadership, and it has not
    /// campaigned since.
    pub(crate) asked_to_lead: bool,
    /// The latest term for which this replica has recorded in the log store that it was the leader. The
    /// offline log checker uses these records.
    pub(crate) led: Term,
}

/// The data that this replica has lost, or may have lost; see `repair.rs`.
pub(crate) struct Repair {
    /// The replica may have started with a log that lost its last record, and the store-wide tracker
    /// (`DoubtTracker`) has not yet been told that it has recovered.
    pub(crate) in_doubt: bool,
    /// Set while the state machine's state is missing or incomplete.
    pub(crate) lost: Option<Box<LostState>>,
    /// The highest committed entry that was found damaged; see `repair/log_entries.rs`.
    pub(crate) damaged: LogIndex,
}

/// The state of failure injection; see `failure.rs`.
#[derive(Default)]
pub(crate) struct Injection {
    /// The last term in which failure injection transferred this leadership.
    pub(crate) handed_over: Term,
    /// Tracks the steps of membership changes, so that failure injection can crash the process at one of
    /// them. Only set if failure injection is enabled.
    pub(crate) members: Option<Box<MemberSteps>>,
}

/// A command that another store forwarded.
#[derive(Debug)]
pub(crate) struct RelayedCommand {
    pub(crate) from: StoreId,
    pub(crate) command: RelayedProposal,
    /// The command's share of the transport's memory budget for received messages. Released once the command
    /// has a `slot`, which accounts for its memory instead.
    pub(crate) permit: Option<Arc<ReceivePermit>>,
    /// The command's slot in the wait queue, while it waits for flow-control tokens.
    pub(crate) slot: Option<QueueSlot>,
}

/// The counters that a shard keeps after it closes a replica. If the group later gets a replica on this store
/// again, peers still see the same process, so the new replica must continue these counters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClosedReplica {
    /// The sequence number of the last command that the closed replica forwarded to a leader.
    relayed: u64,
    /// The highest term in which the closed replica may have led, and accepted commands that other stores
    /// forwarded.
    term: Term,
    /// The next unused context for read-index requests.
    read_context: u64,
}

/// The number of peer processes for which a group remembers the commands that they forwarded. By the time a
/// process is evicted, it has long exited and its connections are closed.
const LEDGERS_MAX: usize = 16;

/// Records which forwarded commands a group's leader has accepted, so that it can tell a sender whether a
/// command arrived. There is one ledger per sending process, least recently used first.
#[derive(Debug)]
pub(crate) struct Ledgers {
    /// The last term in which an earlier run of this store may have accepted forwarded commands. The
    /// in-memory records in `ledgers` say nothing about the terms up to this one.
    restored: Term,
    /// Each record has the time of its last use, in milliseconds of the node's clock.
    ledgers: Vec<((StoreId, u64), Ledger, u64)>,
}

impl Ledgers {
    /// Returns the record of forwarded commands for the process of `store` that generated `id`.
    pub(crate) fn of(&mut self, store: StoreId, id: EntryId, now: u64) -> &mut Ledger {
        // The upper half of an id identifies the process that generated it.
        let key = (store, (id.0 >> 64) as u64);
        let ledgers = &mut self.ledgers;
        match ledgers.iter().position(|(of, ..)| *of == key) {
            Some(at) if at + 1 == ledgers.len() => {}
            Some(at) => ledgers[at..].rotate_left(1),
            None => {
                if ledgers.len() >= LEDGERS_MAX {
                    ledgers.remove(0);
                }
                ledgers.push((key, Ledger::after(self.restored), now));
            }
        }
        let last = ledgers.last_mut().expect("the ledger was just moved or pushed to the end");
        last.2 = now;
        &mut last.1
    }

    /// Returns the time at which `store` last forwarded a command, or asked about one.
    pub(crate) fn last_used(&self, store: StoreId) -> Option<u64> {
        self.ledgers.iter().rev().find(|((of, _), ..)| *of == store).map(|(.., at)| *at)
    }
}

/// The last election that this replica took part in as a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Election {
    /// The time at which the election started, in milliseconds of the node's clock.
    pub started_ms: u64,
    /// `true` if the leader or an operator requested the election, `false` if the election timeout expired.
    pub asked: bool,
    /// The time at which this replica won the election, if it did.
    pub won_ms: Option<u64>,
}

impl Election {
    /// Returns the updated record of the replica's last election, after it has entered `role` in a new term
    /// or under a new leader. `asked` means that the leader or an operator requested the election.
    pub(crate) fn next(last: Option<Self>, role: Role, asked: bool, now: u64) -> Option<Self> {
        let begun = Self { started_ms: now, asked, won_ms: None };
        match role {
            Role::Candidate => Some(begun),
            // A group's only voter becomes leader without being a candidate, so there may be no election
            // record to complete.
            Role::Leader => {
                Some(Self { won_ms: Some(now), ..last.filter(|e| e.won_ms.is_none()).unwrap_or(begun) })
            }
            Role::Follower | Role::PreCandidate => last,
        }
    }
}

impl GroupHost {
    /// Creates the state of an opened group. `restored` is the term recovered from the log store, or the
    /// maximum term if the log may have lost its last record.
    pub(crate) fn new(
        core: Group<GroupLog>,
        shared: Arc<GroupShared>,
        begins_after: LogIndex,
        size: LogSize,
        applied_term: Term,
        restored: Term,
        flow: GroupFlow,
    ) -> Self {
        Self {
            core,
            shared,
            dirty: false,
            timer: Timer::default(),
            commands: Commands {
                arrived: Vec::new(),
                relayed: Vec::new(),
                held: Vec::new(),
                relay: Relay::default(),
                ledgers: Ledgers { restored, ledgers: Vec::new() },
                appending: None,
                written_at: 0,
                relayed_upto: LogIndex::ZERO,
            },
            reads: Reads { waiting: Vec::new(), in_flight: Vec::new(), next_context: 1 },
            retention: Retention {
                begins_after,
                size,
                syncing: false,
                // Only the entries that were compacted from the log are known to be durable in the state machine.
                synced: begins_after,
                expiring: LogIndex::ZERO,
                synced_for: LogIndex::ZERO,
                synced_total: 0,
                synced_applied: LogIndex::ZERO,
                sending: Vec::new(),
                catching_up: Vec::new(),
            },
            leadership: Leadership::default(),
            // Start in doubt even if the log is intact. The replica may have recovered from a possibly lost
            // log tail while it was being opened, and the store-wide `DoubtTracker` must still be told.
            repair: Repair { in_doubt: true, lost: None, damaged: LogIndex::ZERO },
            injection: Injection::default(),
            retry_at: None,
            restoring: None,
            applied_term,
            hand_over: HandOver::default(),
            flow,
            is_shrunk: false,
        }
    }

    /// Checks the relations between the group's indexes at the end of a round, in a debug build.
    pub(crate) fn assert_consistent(&self) {
        let (group, commit, last) = (self.shared.id, self.core.commit_index(), self.core.last_index());
        debug_assert!(
            self.retention.begins_after <= commit && commit <= last,
            "group {group}: {commit} is not in the log"
        );
        debug_assert!(
            self.leadership.led <= self.core.term(),
            "group {group} has led a term that it has not reached"
        );
        debug_assert!(
            self.restoring
                .as_ref()
                .is_none_or(|restoring| restoring.1.meta.index == self.retention.begins_after),
            "group {group} has compacted its log past a snapshot that is not activated"
        );
        debug_assert_eq!(self.repair.lost.is_some(), self.shared.is_lost(), "group {group}");
        debug_assert!(
            self.retention.size.start <= self.retention.size.total,
            "group {group}: the log has a negative size"
        );
        debug_assert!(
            self.retention.size.marks.back().is_none_or(|(index, _)| *index <= last),
            "group {group}"
        );
    }

    /// Releases spare buffer capacity when the group quiesces.
    pub(crate) fn shrink_if_quiesced(&mut self) {
        let is_silent = self.core.is_quiesced();
        if is_silent {
            self.flow.quiesce();
        }
        if std::mem::replace(&mut self.is_shrunk, is_silent) != is_silent && is_silent {
            self.core.shrink_to_fit();
            self.shared.waiters.lock().shrink_to_fit();
            self.retention.size.marks.shrink_to_fit();
            self.commands.arrived.shrink_to_fit();
            self.commands.relayed.shrink_to_fit();
            self.commands.held.shrink_to_fit();
            self.commands.ledgers.ledgers.shrink_to_fit();
            self.reads.waiting.shrink_to_fit();
            self.reads.in_flight.shrink_to_fit();
            self.retention.sending.shrink_to_fit();
        }
    }

    /// Returns the counters that a later replica of this group in this process must continue after this one
    /// is closed.
    pub(crate) fn closed(&self) -> ClosedReplica {
        ClosedReplica {
            relayed: self.commands.relay.last(),
            term: self.core.term().max(self.commands.ledgers.restored),
            read_context: self.reads.next_context,
        }
    }

    /// Continues the counters of an earlier replica of this group that this process has closed.
    pub(crate) fn inherit(&mut self, closed: ClosedReplica) {
        self.commands.relay = Relay::after(closed.relayed);
        self.commands.ledgers.restored = self.commands.ledgers.restored.max(closed.term);
        self.reads.next_context = closed.read_context;
    }

    /// Updates the log's size and flow control for entries that are about to be appended.
    pub(crate) fn note_appended(&mut self, truncate_from: Option<LogIndex>, entries: &[Entry]) {
        if let Some(from) = truncate_from {
            self.retention.size.truncate(from);
        }
        for entry in entries {
            self.retention.size.append(entry.index, entry.size_bytes());
        }
        self.flow.note_appended(truncate_from, entries);
    }

    /// Records that a snapshot replaced the whole log.
    pub(crate) fn note_reset(&mut self, snapshot: &SnapshotMeta) {
        self.retention.begins_after = snapshot.index;
        self.retention.size = LogSize::default();
        self.retention.synced_total = 0;
        self.flow.note_reset(snapshot.index);
    }

    /// Records that the log was compacted up to this snapshot.
    pub(crate) fn note_compacted(&mut self, snapshot: &SnapshotMeta) {
        debug_assert!(
            self.retention.begins_after <= snapshot.index,
            "a compaction moves the log's start forwards"
        );
        self.retention.begins_after = snapshot.index;
        self.retention.size.compact(snapshot.index);
        self.core.compacted(snapshot.index.next());
    }
}

/// Returns the group's members on `store`.
pub(crate) fn peers_on(host: &GroupHost, store: StoreId) -> Vec<ReplicaId> {
    host.core.configuration().members().into_iter().filter(|r| r.store == store).collect()
}

/// The capacity of the channel of membership results. A slower subscriber gets a lag error.
pub(crate) const EVENTS_MAX: usize = 1024;

/// A membership change for a group's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberRequest {
    /// Add the replica as a learner, and promote it when it has caught up.
    AddVoter(ReplicaId),
    /// Add the replica as a permanent learner.
    AddLearner(ReplicaId),
    /// Remove the replica, whether voter or learner.
    Remove(ReplicaId),
}

impl MemberRequest {
    /// Submits this membership change to the group's Raft core.
    pub(crate) fn ask(self, host: &mut GroupHost, now: u64) -> Result<ServerPhase, ServerChangeError> {
        match self {
            Self::AddVoter(replica) => host.core.add_server(now, replica),
            Self::Remove(replica) => host.core.remove_server(now, replica),
            Self::AddLearner(replica) => {
                if host.core.configuration().members().contains(&replica) {
                    // Reject the request if the replica is already a voter or a learner, so that adding a
                    // learner never demotes a voter.
                    return Err(ServerChangeError::AlreadyPresent);
                }
                let change = ConfigurationChange::Change(vec![MemberChange::AddLearner(replica)]);
                host.core.propose_configuration(now, EntryId::NONE, &change)?;
                Ok(ServerPhase::Committing)
            }
        }
    }
}

/// A follower that has received a snapshot, and for which the leader retains its log until it has caught up.
#[derive(Debug)]
pub(crate) struct CatchUp {
    pub(crate) replica: ReplicaId,
    pub(crate) snapshot: LogIndex,
    /// The leader stops retaining its log for this follower when the follower lags by more than this many
    /// bytes.
    pub(crate) lag_bytes_max: u64,
}

/// The size of a log, with an approximate mapping between indexes and byte offsets. Sizes are those of
/// [`Entry::size_bytes`].
#[derive(Debug, Default)]
pub(crate) struct LogSize {
    /// Checkpoints of the log's size, about every [`MARK_BYTES`]: a log index, and the running total of bytes
    /// up to and including that entry.
    marks: VecDeque<(LogIndex, u64)>,
    total: u64,
    start: u64,
    /// The moving average of the entry size.
    mean: u64,
}

impl LogSize {
    pub(crate) fn append(&mut self, index: LogIndex, bytes: u64) {
        self.total += bytes;
        self.mean = if self.mean == 0 { bytes } else { (self.mean * 15 + bytes).div_ceil(16) };
        if self.marks.back().is_none_or(|(_, at)| self.total - at >= MARK_BYTES) {
            self.marks.push_back((index, self.total));
        }
    }

    fn truncate(&mut self, from: LogIndex) {
        while self.marks.back().is_some_and(|(index, _)| *index >= from) {
            self.marks.pop_back();
        }
        // Reset the running byte total to the last size checkpoint before the truncation. This undercounts
        // the log by at most `MARK_BYTES`.
        self.total = self.marks.back().map_or(self.start, |(_, at)| *at);
    }

    fn compact(&mut self, index: LogIndex) {
        while self.marks.front().is_some_and(|(at, _)| *at <= index) {
            self.start = self.marks.pop_front().map_or(self.start, |(_, at)| at);
        }
    }

    /// Returns the size of the entries in the group's log, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.total - self.start
    }

    /// Returns the moving average of the entry size, or 0 before the first entry.
    pub(crate) fn mean_entry_bytes(&self) -> u64 {
        self.mean
    }

    /// Returns the running total of bytes appended to the group's log. Only differences between two totals
    /// are meaningful.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Returns the approximate size of the log's entries up to and including `index`, in bytes.
    pub(crate) fn bytes_until(&self, index: LogIndex) -> u64 {
        let at = self.marks.partition_point(|(mark, _)| *mark <= index);
        at.checked_sub(1).map_or(0, |i| self.marks[i].1 - self.start)
    }

    /// Returns the last log index that is followed by at least about `bytes` of entries, or `None` if the log
    /// is smaller than that.
    pub(crate) fn index_with_bytes_after(&self, bytes: u64) -> Option<LogIndex> {
        let at = self.marks.partition_point(|(_, total)| self.total - total >= bytes);
        at.checked_sub(1).map(|i| self.marks[i].0)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::relay::{RelayNumber, Verdict};

    use super::*;

    /// Commands that the store accepted before it restarted are in its log, but not in its in-memory ledgers.
    /// It must therefore not claim that a command of those terms never arrived.
    #[test]
    fn a_restarted_store_never_denies_commands_of_earlier_terms() {
        let at = RelayNumber { number: 1, floor: 1 };
        let mut ledgers = Ledgers { restored: Term(4), ledgers: Vec::new() };
        assert_eq!(ledgers.of(StoreId(2), EntryId(7), 0).asked(Term(4), at, false), Verdict::Silent);
        assert_eq!(ledgers.of(StoreId(2), EntryId(7), 0).asked(Term(5), at, false), Verdict::NotTaken);
    }

    #[test]
    fn log_size_finds_compaction_points() {
        let mut size = LogSize::default();
        for i in 1..=100 {
            size.append(LogIndex(i), 100 << 10);
        }
        assert_eq!(size.bytes(), 100 * (100 << 10));
        let compact = size.index_with_bytes_after(1 << 20).expect("the log is larger");
        assert!((85..=90).contains(&compact.0), "{compact}: ten entries and at most one mark more stay");
        size.compact(compact);
        assert!(size.bytes() >= 1 << 20 && size.bytes() < (1 << 20) + 2 * MARK_BYTES + (100 << 10));
        assert_eq!(size.index_with_bytes_after(1 << 30), None);
        size.truncate(LogIndex(1));
        assert_eq!(size.bytes(), 0);
    }

    /// A log starts with tiny entries, and entry sizes change over time. Only recent ones predict the size of queued
    /// entries.
    #[test]
    fn the_mean_entry_size_follows_recent_entries() {
        let mut size = LogSize::default();
        size.append(LogIndex(1), 48);
        assert_eq!(size.mean_entry_bytes(), 48);
        (2..100).for_each(|i| size.append(LogIndex(i), 10_000));
        assert!((9_900..=10_000).contains(&size.mean_entry_bytes()), "{}", size.mean_entry_bytes());
        (100..300).for_each(|i| size.append(LogIndex(i), 100));
        assert!((100..=120).contains(&size.mean_entry_bytes()), "{}", size.mean_entry_bytes());
    }
}
