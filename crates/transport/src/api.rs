//! The interface between the transport and its host (the program that uses it): the traits that the host
//! implements, and the non-Raft messages.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use pontoon_flow::{Admitted, Class};
use pontoon_raft_core::CommandStatus;
use pontoon_raft_core::message::Message;
use pontoon_raft_core::relay::RelayNumber;
use pontoon_raft_core::types::{Entry, EntryId, GroupId, LogIndex, ReplicaId, StoreId, Term};

use crate::error::{PeerRejected, Refused};
use crate::identity::Claim;
use crate::inbound::receive_budget::ReceivePermit;
use crate::snapshot_io::SnapshotSink;

/// A command forwarded to the store of the group's leader. The caller waits for the result on the sending store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedProposal {
    /// The target group.
    pub group: GroupId,
    /// The term in which the sender believes the receiver to be leader. The receiver rejects the proposal unless it
    /// leads in exactly this term.
    pub term: Term,
    /// The id of the forwarded command, which its log entry will carry; never [`EntryId::NONE`].
    pub id: EntryId,
    /// The sequence number of this forwarding attempt, which the receiver uses for deduplication
    /// ([`Ledger`](pontoon_raft_core::relay::Ledger)).
    pub at: RelayNumber,
    /// If set, this message is a status query: it only asks what became of a command that was forwarded
    /// earlier, and `data` is empty.
    pub asks: bool,
    /// The command's flow-control priority: regular (latency-sensitive) or elastic (background).
    pub class: Class,
    /// If set, the leader rejects the command if its log has another one after this index. A status query has none. A leader of
    /// release 0.4 replies [`ProposalOutcome::NotLeader`].
    pub prerequisite: Option<LogIndex>,
    /// The command.
    pub data: Bytes,
}

/// A follower's flow-control report to its leader. It says which entries the follower has *admitted*: made
/// durable, with a short enough apply backlog. The leader then releases their flow-control tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// The group whose log entries the report covers.
    pub group: GroupId,
    /// The follower that sends the report.
    pub from: ReplicaId,
    /// The leader that receives the report.
    pub to: ReplicaId,
    /// The indexes up to which the follower has admitted entries (made them durable, within its apply backlog
    /// limit).
    pub admitted: Admitted,
}

/// A snapshot request from a replica whose state machine has lost its state. Its log is intact, so the leader's Raft
/// core would not send a snapshot by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateWanted {
    /// The group whose snapshot is requested.
    pub group: GroupId,
    /// The replica that requests the snapshot.
    pub from: ReplicaId,
    /// The leader that is asked to send the snapshot.
    pub to: ReplicaId,
    /// The minimum snapshot index. The requester's log starts after this entry, so an older snapshot is useless.
    pub at_least: LogIndex,
}

/// A replica's description of its origin, with which `pontoon-node` keeps replicas with different initial voters apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaCheck {
    /// The group.
    pub group: GroupId,
    /// The replica that describes itself.
    pub from: ReplicaId,
    /// The receiver.
    pub to: ReplicaId,
    /// The voters with which the sender was created; empty if it joined later, or does not know.
    pub initial_voters: BTreeSet<ReplicaId>,
    /// Whether the sender's log has entries.
    pub has_entries: bool,
    /// Whether the receiver should respond with its own check.
    pub wants_reply: bool,
    /// The sender's term, if it leads and its committed configuration does not include the receiver.
    pub removed_in: Option<Term>,
}

/// A message to another store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboundMessage {
    /// The group that sends it.
    pub group: GroupId,
    /// The message.
    pub message: Message,
    /// Set on an append acknowledgement if it also serves as a flow-control report for all acknowledged
    /// entries, both regular (latency-sensitive) and elastic (background). The leader then gets a [`Report`]
    /// without a separate message. Ignored for other messages.
    pub admits: bool,
}

impl From<(GroupId, Message)> for OutboundMessage {
    fn from((group, message): (GroupId, Message)) -> Self {
        Self { group, message, admits: false }
    }
}

/// The receiving store's response to a [`RelayedProposal`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProposalReply {
    /// The proposal's group.
    pub group: GroupId,
    /// The id of the forwarded proposal that this reply answers.
    pub id: EntryId,
    /// The term of the forwarded proposal that this reply answers. It tells attempts apart, because the same
    /// command may be forwarded again in a later term.
    pub term: Term,
    /// The sequence number of the forwarding attempt, copied from [`RelayedProposal::at`].
    pub number: u64,
    /// The result of the attempt.
    pub outcome: ProposalOutcome,
}

/// The result of a forwarded proposal. Without a reply the outcome is *unknown*: the command may have been appended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The leader has appended the command. It is not guaranteed to commit.
    Accepted {
        /// The log index at which the leader appended the command.
        index: LogIndex,
        /// The term in which the leader appended the command.
        term: Term,
    },
    /// The leader has received the command and is still processing it. Sent in response to a status query.
    InProgress,
    /// The store does not lead the group, or never received the attempt. This attempt will never be appended, so a
    /// retry is safe.
    NotLeader {
        /// The group's leader, if the replying store knows it.
        leader: Option<ReplicaId>,
    },
    /// The leader has too many uncommitted or waiting commands. Nothing was appended, so a retry is safe.
    Overloaded,
    /// The leader's disk is full, and no other store has taken over the leadership. Nothing was appended, so
    /// a retry is safe.
    NoSpace {
        /// An error message that names the full directory, the free-space limit that it violates, and the remedy.
        what: String,
    },
    /// The leader's log has a command after the proposal's prerequisite. Nothing was appended.
    BadPrerequisite,
    /// Generated by the local transport: the proposal never reached the wire, so a retry is safe.
    NotSent,
    /// The leader's store has rejected the command permanently.
    Failed {
        /// The reason why the leader's store rejected the command.
        reason: String,
    },
}

impl ProposalOutcome {
    /// Returns the command status that corresponds to this outcome.
    pub fn status(&self) -> CommandStatus {
        match self {
            Self::Accepted { .. } | Self::InProgress => CommandStatus::InProgress,
            Self::NotLeader { .. } | Self::NotSent => CommandStatus::NotLeader,
            Self::Overloaded | Self::NoSpace { .. } => CommandStatus::Overloaded,
            Self::BadPrerequisite => CommandStatus::BadPrerequisite,
            Self::Failed { .. } => CommandStatus::Shutdown,
        }
    }
}

/// The application's callbacks for incoming messages and connection events. The transport calls them from its
/// own tasks, so they must not panic, and must not block unless a method says otherwise.
///
/// Only [`receive`](Self::receive) is required. A Raft host should also handle [`unreachable`](Self::unreachable) and
/// [`link_up`](Self::link_up), which speed up retransmission. A channel of [`Event`](crate::Event)s implements these and
/// snapshots.
pub trait Inbound: Send + Sync + 'static {
    /// Delivers validated Raft messages from `from`, in order per connection. Drop `permit` after processing
    /// them; until then they count against the store's memory budget for received messages.
    fn receive(&self, from: StoreId, messages: Vec<(GroupId, Message)>, permit: ReceivePermit);

    /// Delivers proposals that `from` has forwarded because it believes that this store leads their groups. Reply to
    /// each with `Transport::send_proposal_reply`. Drop `permit` once the proposals are released or are counted against
    /// another limit. The default drops them, which suits a host that never calls `Transport::send_proposal`.
    fn proposals(&self, from: StoreId, proposals: Vec<RelayedProposal>, permit: ReceivePermit) {
        let _ = (from, proposals, permit);
    }

    /// Delivers flow-control reports from followers on `from` to leaders on this store.
    fn reports(&self, from: StoreId, reports: Vec<Report>) {
        let _ = (from, reports);
    }

    /// Delivers snapshot requests from replicas on `from` whose state machine has lost its data.
    fn states_wanted(&self, from: StoreId, wanted: Vec<StateWanted>) {
        let _ = (from, wanted);
    }

    /// Delivers checks from replicas on `from`.
    #[doc(hidden)]
    fn replica_checks(&self, from: StoreId, checks: Vec<ReplicaCheck>) {
        let _ = (from, checks);
    }

    /// The transport never calls this.
    #[doc(hidden)]
    fn unobserved(&self, from: StoreId, groups: Vec<GroupId>) {
        let _ = (from, groups);
    }

    /// Reports groups in which the follower on `from` has declined a leader transfer.
    #[doc(hidden)]
    fn transfers_declined(&self, from: StoreId, groups: Vec<GroupId>) {
        let _ = (from, groups);
    }

    /// Reports the [feature bits](pontoon_proto::peer::features) of `store` whenever
    /// the control connection to it opens, before [`Inbound::link_up`]. They may include bits unknown to this
    /// version.
    #[doc(hidden)]
    fn features(&self, store: StoreId, features: u64) {
        let _ = (store, features);
    }

    /// Delivers replies to forwarded proposals. `from` is the proposals' destination, even for
    /// [`ProposalOutcome::NotSent`].
    fn proposal_replies(&self, from: StoreId, replies: Vec<ProposalReply>) {
        let _ = (from, replies);
    }

    /// Reports that messages of `groups` to `store` were or may have been lost. To limit the rate of reports,
    /// a group is reported only once per connection until the peer reconnects or an overflowed send queue has
    /// drained.
    fn unreachable(&self, store: StoreId, groups: Vec<GroupId>) {
        let _ = (store, groups);
    }

    /// Reports that the control connection (votes and heartbeats) to `store` broke. It is called immediately
    /// with `refused` false. If the next dial is refused, which shows that the process is dead and not just
    /// slow, it is called again with `refused` true.
    fn link_down(&self, store: StoreId, refused: bool) {
        let _ = (store, refused);
    }

    /// Reports that the control connection (votes and heartbeats) to `store` is open.
    fn link_up(&self, store: StoreId) {
        let _ = store;
    }

    /// Starts receiving a snapshot from `from`. `meta` is its validated `InstallSnapshot` message, which
    /// [`Inbound::receive`] delivers once the sink has finished. This method may block. The default refuses
    /// every snapshot, which suits a host that never compacts its logs.
    ///
    /// # Errors
    /// The snapshot is not needed, or cannot be accepted now.
    fn snapshot_begin(
        &self,
        from: StoreId,
        group: GroupId,
        meta: Message,
    ) -> Result<Box<dyn SnapshotSink>, Refused> {
        let _ = (from, group, meta);
        Err(Refused::Failed { reason: "this store does not implement `Inbound::snapshot_begin`".to_owned() })
    }

    /// Reports the end of a snapshot transfer to `replica` of `group` on `to`. `ok` means that the receiver
    /// has written the complete snapshot to its disk.
    fn snapshot_sent(&self, to: StoreId, group: GroupId, replica: ReplicaId, ok: bool) {
        let _ = (to, group, replica, ok);
    }

    /// Decides during the handshake whether a process may connect as the store `from`. `claim` identifies the
    /// process's data directory, if it sent that. Other peers may still reject the process, so this call
    /// should record the claim only if nothing is known about the store yet. This method may block. The
    /// default accepts every process.
    ///
    /// # Errors
    /// The process must not act as that store, or cannot be accepted now.
    fn meet(&self, from: StoreId, claim: Option<Claim>) -> Result<(), PeerRejected> {
        let _ = (from, claim);
        Ok(())
    }

    /// Lets a process that [`Inbound::meet`] accepted start acting as the store `from`. It is called before
    /// the first Raft message of each stream is delivered. Anything that the application must remember about
    /// the process has to be durable on return. This method may block.
    ///
    /// # Errors
    /// As for [`Inbound::meet`]. An error closes the stream.
    fn admit(&self, from: StoreId, claim: Option<Claim>) -> Result<(), PeerRejected> {
        let _ = (from, claim);
        Ok(())
    }

    /// Reports that the log of the peer `from` is durable up to the write batch number `batch`, which lets
    /// the application detect a stale copy of that log later. It is called before the messages of the same
    /// frame are delivered.
    fn reached(&self, from: StoreId, batch: u64) {
        let _ = (from, batch);
    }

    /// Reports how long the log of `from` has been stalled on its disk, whenever that changes. Zero means that it is
    /// not stalled.
    fn disk_waits(&self, from: StoreId, length: Duration) {
        let _ = (from, length);
    }

    /// Reports whether the disk of `from` is almost full ([`EntrySource::is_disk_full`]), whenever that changes. It is
    /// called before the messages of the same frame are delivered.
    fn disk_full(&self, from: StoreId, is_full: bool) {
        let _ = (from, is_full);
    }

    /// Returns why `store` was permanently removed from the cluster, or `None` if it is not known to have been a
    /// member. It is called only for stores that are not peers.
    fn removed(&self, store: StoreId) -> Option<String> {
        let _ = store;
        None
    }

    /// Reports a rejected handshake of a process that is not a peer, or that expects another store or cluster at this
    /// address. No field is validated.
    #[doc(hidden)]
    fn unexpected_hello(&self, from: StoreId, name: String, address: String, is_same_cluster: bool) {
        let _ = (from, name, address, is_same_cluster);
    }

    /// Returns whether a permanent rejection by `by` stops this store. If not, it counts as a failed connection attempt.
    #[doc(hidden)]
    fn may_fence(&self, by: StoreId) -> bool {
        let _ = by;
        true
    }

    /// Reports the peer address that an accepted process of `from` advertises. The address is not validated.
    fn advertised(&self, from: StoreId, address: &str) {
        let _ = (from, address);
    }

    /// Reports that, according to `by`, this store was removed from the cluster. The transport has shut down.
    fn removed_by(&self, by: StoreId, reason: String) {
        let _ = (by, reason);
    }

    /// Reports that `by` has permanently rejected this store. The transport has shut down, and this process must stop.
    fn fenced(&self, by: StoreId, reason: String) {
        let _ = (by, reason);
    }
}

/// The requested entries are not in memory, and reading them would block on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OnDisk;

/// The source of log entries. Queued appends hold only an index range, and their entries are read when a frame is
/// built. A closure with the arguments of [`entries`](Self::entries) is a source.
pub trait EntrySource: Send + Sync + 'static {
    /// Returns the entries `(prev, last]` of the group's log, in order. If they exceed `bytes_max`, returns a prefix of
    /// at least one entry, and the transport requests the rest for the next frame. Returns `None` if the range is
    /// stale: an entry is gone, or the entry at `last` no longer has `last_term`.
    fn entries(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        last_term: Term,
        bytes_max: u64,
    ) -> Option<Vec<Entry>>;

    /// Reads log entries without blocking, while a frame is built. If it returns `OnDisk`, the transport
    /// calls [`entries`](Self::entries) on a blocking thread. The default suits a source that keeps all
    /// entries in memory.
    ///
    /// # Errors
    /// The entries would have to be read from disk.
    fn entries_at_hand(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        last_term: Term,
        bytes_max: u64,
    ) -> Result<Option<Vec<Entry>>, OnDisk> {
        Ok(self.entries(group, prev, last, last_term, bytes_max))
    }

    /// Returns the number of the last durable write batch of this store's log, or 0 if unknown. It must
    /// increase across restarts. Peers remember it, so that they can reject a process that starts from a
    /// stale copy of the log ([`Inbound::meet`]).
    fn durable(&self) -> u64 {
        0
    }

    /// Returns how long this store's log has been waiting for its disk. Long stalls are reported to peers.
    fn disk_waits(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns whether this store drops appends for lack of disk space. Peers are told through [`Inbound::disk_full`].
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Returns the number of groups that this store leads, which peers see as
    /// [`LinkStatus::leads`](crate::LinkStatus::leads).
    fn leads(&self) -> u64 {
        0
    }
}

impl<F> EntrySource for F
where
    F: Fn(GroupId, LogIndex, LogIndex, Term, u64) -> Option<Vec<Entry>> + Send + Sync + 'static,
{
    fn entries(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        last_term: Term,
        bytes_max: u64,
    ) -> Option<Vec<Entry>> {
        self(group, prev, last, last_term, bytes_max)
    }
}
