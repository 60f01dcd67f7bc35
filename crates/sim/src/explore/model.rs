//! The definition of a model for the model checker: a small Raft group, and bounds on the events explored.

use pontoon_raft_core::{ConfigurationChange, MemberChange, ReplicaId, StoreId};

/// The timing of disk syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sync {
    /// Every write is durable immediately.
    AtOnce,
    /// Each sync is a separate step, so other events may occur between a write and its sync.
    Later,
}

/// How many more events of each kind the model checker may apply, for the whole group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// The number of election timeouts that may still fire on non-leaders.
    pub timeouts: u8,
    /// The number of heartbeat rounds that may still be triggered.
    pub heartbeats: u8,
    /// The number of leader pauses that may still occur. Each advances the leader's clock by two election
    /// timeouts.
    pub pauses: u8,
    /// The number of commands that may still be proposed.
    pub proposals: u8,
    /// The number of power failures that may still occur.
    pub crashes: u8,
    /// The number of power failures that may still occur and also lose the last synced disk write. The
    /// replica restarts knowing that it may have lost its log tail (`InitialState::doubt`).
    pub losses: u8,
    /// The number of times that a message may still be delivered twice.
    pub duplicates: u8,
    /// The number of linearizable reads that may still be requested.
    pub reads: u8,
    /// The number of membership changes that may still be proposed. They are taken from `Model::changes`.
    pub changes: u8,
    /// The number of times that a replica may still compact its log up to its applied index.
    pub compactions: u8,
    /// The number of leader transfers that may still be requested.
    pub transfers: u8,
}

impl Bounds {
    /// Whether at least as many events of every kind remain as in `other`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let all = |bounds: &Self| {
            let Self {
                timeouts,
                heartbeats,
                pauses,
                proposals,
                crashes,
                losses,
                duplicates,
                reads,
                changes,
                compactions,
                transfers,
            } = *bounds;
            [
                timeouts,
                heartbeats,
                pauses,
                proposals,
                crashes,
                losses,
                duplicates,
                reads,
                changes,
                compactions,
                transfers,
            ]
        };
        all(self).iter().zip(all(other)).all(|(most, least)| *most >= least)
    }
}

/// A small group, and the events that the search may apply to it.
#[derive(Clone, Copy, Debug)]
pub struct Model {
    /// The model's name on the command line.
    pub name: &'static str,
    /// A one-line description of the model.
    pub about: &'static str,
    /// The number of initial voters, which are numbered from 1.
    pub voters: u64,
    /// The number of replicas that start as non-members with an empty configuration. They are numbered after the
    /// voters.
    pub spares: u64,
    /// The model checker fires no election timeout on a replica in this term or a later one.
    pub term_max: u64,
    /// A leader whose log has reached this index gets no more proposals.
    pub log_max: u64,
    /// Whether disk writes are durable immediately, or each sync is a separate step of the search.
    pub sync: Sync,
    /// Drops responses from terms older than the receiver's durable term, on the assumption that the core ignores them.
    /// This removes many states that differ only in such leftovers. It would also hide a core that acts on them, so
    /// some models turn it off.
    pub forget_stale: bool,
    /// Whether pre-vote is enabled.
    pub pre_vote: bool,
    /// Whether check-quorum is enabled.
    pub check_quorum: bool,
    /// The maximum bytes per append; 1 sends entries one by one.
    pub append_bytes_max: u64,
    /// The maximum number of unacknowledged appends per follower.
    pub inflight_messages_max: usize,
    /// The maximum number of events of each kind, such as timeouts and crashes, on any path of the search.
    pub bounds: Bounds,
    /// Whether snapshots are the only messages that the network may deliver twice.
    pub only_snapshots_twice: bool,
    /// The (from, to) links that lose every message.
    pub dead_links: &'static [(u64, u64)],
    /// The replicas whose election timers expire, in that order; if empty, any replica's may. All other
    /// events remain unconstrained.
    pub campaigners: &'static [u64],
    /// The membership changes, in order. Within a change, `n` adds voter `n` and `-n` removes it.
    pub changes: &'static [&'static [i64]],
    /// Whether a membership change stays in the joint configuration until an empty change in `changes` leaves
    /// it.
    pub explicit_joint: bool,
}

impl Model {
    /// The default settings of most models: three voters, immediate disk syncs, and every event bound zero.
    pub const BASE: Self = Self {
        name: "",
        about: "",
        voters: 3,
        spares: 0,
        term_max: 2,
        log_max: 4,
        sync: Sync::AtOnce,
        forget_stale: true,
        pre_vote: false,
        check_quorum: false,
        append_bytes_max: 256 << 10,
        inflight_messages_max: 256,
        bounds: Bounds {
            timeouts: 0,
            heartbeats: 0,
            pauses: 0,
            proposals: 0,
            crashes: 0,
            losses: 0,
            duplicates: 0,
            reads: 0,
            changes: 0,
            compactions: 0,
            transfers: 0,
        },
        only_snapshots_twice: false,
        dead_links: &[],
        campaigners: &[],
        changes: &[],
        explicit_joint: false,
    };

    /// Sets the bound called `name`.
    ///
    /// # Errors
    /// There is no bound of that name. The error lists the valid names.
    pub fn bound(&mut self, name: &str, number: u8) -> Result<(), &'static str> {
        let bounds = &mut self.bounds;
        let which = match name {
            "timeouts" => &mut bounds.timeouts,
            "heartbeats" => &mut bounds.heartbeats,
            "pauses" => &mut bounds.pauses,
            "proposals" => &mut bounds.proposals,
            "crashes" => &mut bounds.crashes,
            "losses" => &mut bounds.losses,
            "duplicates" => &mut bounds.duplicates,
            "reads" => &mut bounds.reads,
            "changes" => &mut bounds.changes,
            "compactions" => &mut bounds.compactions,
            "transfers" => &mut bounds.transfers,
            "term_max" => {
                self.term_max = u64::from(number);
                return Ok(());
            }
            "log_max" => {
                self.log_max = u64::from(number);
                return Ok(());
            }
            _ => {
                return Err(
                    "no such bound; there are timeouts, heartbeats, pauses, proposals, crashes, losses, \
                            duplicates, reads, changes, compactions, transfers, term_max, log_max",
                );
            }
        };
        *which = number;
        Ok(())
    }

    /// The next membership change after `done` earlier ones.
    pub(super) fn change(&self, done: usize) -> Option<ConfigurationChange> {
        let changes = self.changes.get(done)?;
        let one = |n: &i64| {
            let id = replica(n.unsigned_abs());
            if *n > 0 { MemberChange::AddVoter(id) } else { MemberChange::Remove(id) }
        };
        let changes: Vec<_> = changes.iter().map(one).collect();
        Some(match (changes.is_empty(), self.explicit_joint) {
            (true, _) => ConfigurationChange::Leave,
            (false, true) => ConfigurationChange::EnterJoint(changes),
            (false, false) => ConfigurationChange::Change(changes),
        })
    }

    /// Whether the link from `from` to `to` delivers messages.
    pub(super) fn connects(&self, from: ReplicaId, to: ReplicaId) -> bool {
        !self.dead_links.contains(&(from.store.0, to.store.0))
    }

    /// Whether last-contact timestamps are irrelevant. They matter only with check-quorum, heartbeats, pauses,
    /// transfers or membership changes.
    pub(super) fn is_timeless(&self) -> bool {
        let Bounds { heartbeats, pauses, changes, transfers, .. } = self.bounds;
        !self.check_quorum && (heartbeats, pauses, changes, transfers) == (0, 0, 0, 0)
    }

    /// Whether the model treats all replicas alike.
    pub(super) fn is_symmetric(&self) -> bool {
        self.spares == 0
            && self.changes.is_empty()
            && self.campaigners.is_empty()
            && self.dead_links.is_empty()
    }
}

/// The replica on store `n`.
pub(super) fn replica(n: u64) -> ReplicaId {
    ReplicaId { store: StoreId(n), number: 1 }
}
