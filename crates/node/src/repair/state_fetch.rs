//! The shard's side of state recovery: requests snapshots for replicas that have lost their state, and serves such
//! requests. See `repair/lost_state.rs`.

use pontoon_raft_core::Group;
use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::status::FollowerStatus;
use pontoon_raft_core::types::{GroupId, LogIndex};
use pontoon_storage::GroupLog;
use pontoon_transport::{StateWanted, Transport};
use tokio::sync::oneshot;

use crate::apply::{ApplyHandle, Restore, Work};
use crate::error::ControlError;
use crate::group_host::{GroupHost, Repair, Retention};
use crate::monitoring::log_digest::LogDigest;
use crate::repair::lost_state::{LOST, LostState, SNAPSHOT_START_TIMEOUT_MS, SnapshotPermit};
use crate::shard::{Shard, mark};

/// The time after which a replica repeats its request for a snapshot that has started to arrive but is not
/// complete. That does not interrupt a slow transfer, because the sender starts no second one meanwhile.
const SNAPSHOT_RECEIVE_TIMEOUT_MS: u64 = 60_000;
/// A request holds its permit for this long, unless its transfer starts. A group that no leader can serve therefore
/// delays the others only briefly.
const REQUEST_PERMIT_MS: u64 = 250;
/// A group that waits for a permit retries after this many milliseconds times its position in the queue. The queue thus
/// advances by up to 250 groups a second.
const PERMIT_RETRY_MS: u64 = 4;
/// The interval between warnings that a replica has not yet recovered its lost state.
const WARN_INTERVAL_MS: u64 = 60_000;

static WAITING: LogDigest =
    LogDigest::new("further replicas still wait for a snapshot to replace their lost state");
static SENDING: LogDigest =
    LogDigest::new("sending further snapshots to replicas that have lost their state");
static RECOVERED: LogDigest = LogDigest::new("further replicas have recovered their lost state");

/// Postpones the election of a replica without state, so that others campaign first. Returns whether it did.
pub(crate) fn postpones_election(host: &mut GroupHost, now: u64) -> bool {
    let timer = host.core.election_timer_ms();
    let postpones_election = !host.core.is_leader()
        && host.repair.lost.as_ref().is_some_and(|lost| lost.leaves_election(now, timer));
    if postpones_election {
        host.hand_over.hold_until = Some(now + (timer / 4).max(1));
    }
    postpones_election
}

/// Advances the recovery of a replica without state: activates a snapshot that has arrived, or requests one.
pub(crate) fn advance(
    host: &mut GroupHost,
    transport: &Transport,
    apply: &ApplyHandle,
    snapshot_permit: &SnapshotPermit,
    now: u64,
) {
    let GroupHost {
        core,
        shared,
        repair: Repair { lost, damaged, .. },
        retention: Retention { synced, .. },
        ..
    } = host;
    let Some(lost) = lost else { return };
    if !core.is_stateless() {
        // A received snapshot is already replacing the lost state, so request no other.
        lost.next_at = now + WARN_INTERVAL_MS;
        return;
    }
    let group = shared.id;
    if let Some(meta) =
        lost.snapshot.take_if(|meta| meta.index >= *damaged && core.state_restored(meta.index))
    {
        tracing::debug!(%group, index = %meta.index, "replacing the lost state with a snapshot");
        // The snapshot becomes the durable state, so the log may be compacted only up to its index.
        *synced = meta.index;
        let restore = Restore { meta, attempts: shared.waiters.attempts() };
        apply.send(shared.worker, Work::Activate(group, restore));
        lost.next_at = now + WARN_INTERVAL_MS;
        return;
    }
    if now < lost.next_at
        && lost.asked.is_none_or(|(asked, _)| core.leader().is_none_or(|leader| leader == asked))
    {
        return;
    }
    let own = core.id();
    let leader = core.leader().filter(|leader| *leader != own);
    if now >= lost.warn_at {
        lost.warn_at = now + WARN_INTERVAL_MS;
        if WAITING.should_log() {
            warn_still_waiting(core, lost, group, now);
        }
    }
    if is_deadlocked(core) {
        tracing::debug!(%group, "stepping down, so that a replica in doubt that has the state can be elected");
        core.resign(now);
        // Let the other replicas campaign first.
        lost.heard_at = now;
    }
    lost.asked.take_if(|(asked, _)| core.leader().is_some_and(|leader| leader != *asked));
    let Some(leader) = leader else {
        lost.next_at = now + core.election_timer_ms() / 4;
        return;
    };
    if let Some(at) = lost.back_off_until(snapshot_permit, now).filter(|at| now < *at) {
        lost.next_at = at;
        return;
    }
    match snapshot_permit.take(group, now, now + REQUEST_PERMIT_MS) {
        Ok(()) => {
            let at_least = core.first_index().prev().max(*damaged);
            transport.want_state(leader.store, StateWanted { group, from: own, to: leader, at_least });
            lost.note_request(leader, now);
            lost.next_at = now + REQUEST_PERMIT_MS;
        }
        Err(position) => lost.next_at = now + position as u64 * PERMIT_RETRY_MS,
    }
}

/// Returns whether this replica, which has lost its state, leads a group that can recover only by an election.
///
/// That is so if each other voter either needs a snapshot, which this leader cannot take, or is in doubt. Nothing then
/// commits, so no doubt is settled, and a replica in doubt accepts no leader transfer. But one that has the whole log can
/// win a unanimous election.
fn is_deadlocked(core: &Group<GroupLog>) -> bool {
    let voters = || core.followers().filter(|follower| core.configuration().is_voter(follower.id));
    let needs_snapshot = |follower: &FollowerStatus| follower.next_index < core.first_index();
    voters().any(|follower| needs_snapshot(&follower))
        && voters().all(|follower| follower.in_doubt || needs_snapshot(&follower))
        && voters().any(|follower| follower.in_doubt && follower.match_index == core.last_index())
}

fn warn_still_waiting(core: &Group<GroupLog>, lost: &LostState, group: GroupId, now: u64) {
    let (own, recently) = (core.id(), now.saturating_sub(WARN_INTERVAL_MS));
    let mut others = core.configuration().voters.iter().filter(|voter| **voter != own);
    if others.all(|voter| lost.others.get(voter).is_some_and(|at| *at >= recently)) {
        tracing::error!(
            %group,
            "every replica of the group has lost its state: bring back a store that has it, or restore the keyspace from a \
             backup; the group serves no requests until then"
        );
    } else {
        let leader = core.leader().filter(|leader| *leader != own).map(|leader| leader.store);
        tracing::warn!(%group, ?leader, "still waiting for a snapshot to replace the lost state");
    }
}

impl Shard {
    /// Inspects a Raft message for a replica that has lost its state. If the message is a snapshot, records
    /// it for activation, even though the Raft core, whose log is intact, would ignore it.
    pub(crate) fn note_for_lost(host: &mut GroupHost, now: u64, message: &Message) {
        let leader = host.core.leader();
        let Some(lost) = &mut host.repair.lost else { return };
        if leader == Some(message.from) {
            lost.heard_at = now;
        }
        if let Body::InstallSnapshot(meta) = &message.body
            && message.term == host.core.term()
        {
            lost.snapshot = Some(meta.clone());
        }
    }

    /// Handles the start of an incoming snapshot transfer.
    pub(crate) fn snapshot_started(&mut self, now: u64, group: GroupId) {
        let Some(host) = self.groups.get_mut(&group) else { return };
        if let Some(lost) = &mut host.repair.lost {
            self.repairs.snapshot_permit.start_transfer(group, now + SNAPSHOT_RECEIVE_TIMEOUT_MS);
            (lost.requested_at, lost.next_at) = (None, now + SNAPSHOT_RECEIVE_TIMEOUT_MS);
        }
    }

    /// Handles the end of an incoming snapshot transfer by scheduling another snapshot request soon. If the
    /// transfer succeeded, the snapshot is activated before that request is due.
    pub(crate) fn snapshot_ended(&mut self, now: u64, group: GroupId) {
        let Some(host) = self.groups.get_mut(&group) else { return };
        if let Some(lost) = &mut host.repair.lost {
            // The next group's transfer overlaps the activation of this one's snapshot.
            self.repairs.snapshot_permit.end_transfer(group, now);
            lost.next_at = lost.next_at.min(now + SNAPSHOT_START_TIMEOUT_MS);
            mark(&mut self.round.dirty, host);
        }
    }

    /// Handles a remote replica's request for this leader's state.
    pub(crate) fn state_wanted(&mut self, now: u64, wanted: StateWanted) {
        let StateWanted { group, from, to, at_least } = wanted;
        let Some(host) = self.groups.get_mut(&group) else { return };
        if let Some(lost) = &mut host.repair.lost {
            lost.others.insert(from, now);
            return;
        }
        let is_known = to == host.core.id() && host.core.configuration().members().contains(&from);
        // It is safe to ignore the request for a snapshot in these cases, because the requesting replica
        // repeats it.
        if !is_known
            || !host.core.is_leader()
            || host.shared.applied() < at_least
            || host.retention.sending.iter().any(|(replica, _)| *replica == from)
        {
            return;
        }
        if SENDING.should_log() {
            tracing::info!(%group, to = %from, "sending a snapshot to a replica that has lost its state");
        }
        host.retention.sending.push((from, LogIndex::ZERO));
        self.apply.send(host.shared.worker, Work::Snapshot(group, from));
    }

    /// Discards the local replica's state-machine data, and starts to fetch it again from the leader.
    pub(crate) fn replace_state(
        &mut self,
        now: u64,
        group: GroupId,
        reason: &str,
        answer: oneshot::Sender<Result<(), ControlError>>,
    ) {
        let result = match self.groups.get_mut(&group) {
            None => Err(ControlError::NoReplica { group }),
            Some(host) if host.repair.lost.is_some() => Ok(()),
            Some(host) if host.core.configuration().members().len() < 2 => {
                Err(ControlError::OnlyReplica { group })
            }
            Some(host) => {
                if LOST.should_log() {
                    tracing::warn!(%group, reason, "discarding this replica's state and fetching it from the leader");
                }
                let until = host.core.commit_index();
                host.core.state_lost();
                host.repair.lost = Some(Box::new(LostState::new(until, now)));
                host.shared.set_lost(true);
                self.apply.send(host.shared.worker, Work::GiveUp(group, until));
                mark(&mut self.round.dirty, host);
                Ok(())
            }
        };
        let _ = answer.send(result);
    }

    /// Ends the recovery of a lost state if the state machine, having applied `index`, has caught up.
    pub(crate) fn finish_state_recovery(
        host: &mut GroupHost,
        snapshot_permit: &SnapshotPermit,
        index: LogIndex,
    ) {
        let is_back = |lost: &mut Box<LostState>| index >= lost.until;
        if !host.core.is_stateless() && host.repair.lost.take_if(is_back).is_some() {
            if RECOVERED.should_log() {
                tracing::info!(group = %host.shared.id, %index, "the replica has recovered its lost state");
            }
            host.shared.set_lost(false);
            snapshot_permit.leave(host.shared.id);
        }
    }
}
