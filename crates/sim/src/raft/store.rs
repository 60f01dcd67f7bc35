//! One simulated store: a process with one disk and one clock, which drives the replicas of many groups.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_raft_core::{
    Config, EntryId, Group, GroupId, InitialState, LogIndex, ReplicaId, SnapshotMeta, StoreId, Term, Ticket,
};

use super::disk::{Disk, Written};
use super::machine::Machine;
use super::profile::Profile;
use super::rng::Rng;

/// A replica, with the state that its store keeps for it.
#[derive(Debug)]
pub struct Replica {
    /// The replica's part of the store's disk.
    pub disk: Disk,
    /// The replica's Raft state; `None` while the store is down.
    pub group: Option<Group<Disk>>,
    /// The state machine.
    pub machine: Machine,
    /// The time of the replica's next scheduled call of `Group::tick`, on the store's clock.
    pub tick_at: Option<u64>,
    /// The commands with a client waiting here, each with the term of its proposal.
    pub waiting: BTreeMap<EntryId, Term>,
    /// The reads that wait for their read index to be applied, as (read index, read id).
    pub reads: BTreeSet<(LogIndex, u64)>,
    /// The received snapshots that are not installed yet.
    pub arrived: BTreeMap<LogIndex, Machine>,
    /// Whether the replica lost its last disk write after acknowledging it, and has not recovered from that
    /// yet.
    pub lost: bool,
}

/// A store's disk. It writes the batches of all groups in sequential group commits, called rounds. A round is one
/// atomic record: a torn record is discarded entirely.
#[derive(Debug, Default)]
pub struct StoreDisk {
    /// The sequence number of the disk's next group commit, which new writes (`Persist` batches) join.
    open: u64,
    /// For each Raft group with a write in the disk's next group commit, the ticket (write sequence number)
    /// of its latest write.
    gathered: BTreeMap<GroupId, Ticket>,
    /// The sequence number of the group commit that the disk is writing, and the ticket (write sequence
    /// number) of each Raft group's latest write in it.
    writing: Option<(u64, BTreeMap<GroupId, Ticket>)>,
    /// The disk hangs until this time.
    pub hangs_until: u64,
    /// Whether a write has failed. The disk stays failed until the store restarts.
    pub failed: bool,
    /// The sequence number of the disk's last durable group commit, or 0 if there is none.
    durable: u64,
}

impl StoreDisk {
    /// The sequence number of the disk's next group commit, which a new write joins.
    pub fn round(&self) -> u64 {
        self.open
    }

    /// Adds a replica's write (a `Persist` batch) to the disk's next group commit.
    pub fn gather(&mut self, group: GroupId, ticket: Ticket) {
        self.gathered.insert(group, ticket);
    }

    /// Starts writing the next group commit if it contains any writes and the disk is idle. Returns whether
    /// it started.
    pub fn begin(&mut self) -> bool {
        if self.failed || self.writing.is_some() || self.gathered.is_empty() {
            return false;
        }
        self.writing = Some((self.open, std::mem::take(&mut self.gathered)));
        self.open += 1;
        true
    }

    /// Completes the group commit that the disk is writing. Returns its sequence number, and the ticket
    /// (write sequence number) of each Raft group's latest write in it.
    pub fn end(&mut self) -> Option<(u64, BTreeMap<GroupId, Ticket>)> {
        let written = if self.failed { None } else { self.writing.take() };
        if let Some((round, _)) = &written {
            self.durable = *round;
        }
        written
    }

    /// Simulates a power failure. Returns the sequence number of the first group commit that is lost, and
    /// whether that commit was partly written (torn).
    fn crash(&mut self, rng: &mut Rng) -> (u64, bool) {
        let writing = self.writing.take();
        let before = writing.as_ref().map_or(self.open, |(round, _)| *round);
        let survives = writing.is_some() && rng.chance(400);
        let torn = writing.is_some() && !survives && rng.chance(500);
        let last = if survives { before + 1 } else { before };
        let durable = if survives { before } else { self.durable };
        *self = Self { open: self.open + 1, durable, ..Self::default() };
        (last, torn)
    }
}

/// A simulated store.
#[derive(Debug)]
pub struct Store {
    /// The store's id.
    pub id: StoreId,
    /// Whether the store is running.
    pub up: bool,
    /// The incarnation number, incremented at each start and crash. Events for an earlier incarnation are dropped.
    pub incarnation: u64,
    /// The store is paused until this time.
    pub paused_until: u64,
    /// The clock rate, in local milliseconds per simulated second.
    clock_permille: u64,
    /// The clock's value at the start of the simulation.
    clock_origin: u64,
    /// The peer stores that this store is connected to, each with its incarnation number, which changes when
    /// the peer restarts.
    pub linked: BTreeMap<StoreId, u64>,
    /// The store's disk.
    pub disk: StoreDisk,
    /// Whether the last crash left a partly written (torn) record on the disk, whose contents are unknown.
    pub torn: bool,
    /// Whether replicas start in recovery mode (`InitialState::doubt`), because the last record was torn or
    /// lost and they have not all recovered yet.
    pub doubt: bool,
    /// The store's replicas, by group.
    pub replicas: BTreeMap<GroupId, Replica>,
}

impl Store {
    /// A store without replicas, not yet running.
    pub fn new(id: StoreId, clock_permille: u64, clock_origin: u64) -> Self {
        Self {
            id,
            up: false,
            incarnation: 0,
            paused_until: 0,
            clock_permille,
            clock_origin,
            linked: BTreeMap::new(),
            disk: StoreDisk::default(),
            torn: false,
            doubt: false,
            replicas: BTreeMap::new(),
        }
    }

    /// Adds a new replica. If `forgetful` is set, its disk can simulate the loss of its last synced group
    /// commit.
    pub fn add(&mut self, group: GroupId, snapshot: SnapshotMeta, forgetful: bool) {
        let replica = Replica {
            disk: Disk::new(snapshot, forgetful),
            group: None,
            machine: Machine::default(),
            tick_at: None,
            waiting: BTreeMap::new(),
            reads: BTreeSet::new(),
            arrived: BTreeMap::new(),
            lost: false,
        };
        self.replicas.insert(group, replica);
    }

    /// The store's local time at the simulated time `now`.
    pub fn local(&self, now: u64) -> u64 {
        self.clock_origin + now * self.clock_permille / 1_000
    }

    /// The simulated time from `now` until the store's clock reaches `local`.
    pub fn until(&self, now: u64, local: u64) -> u64 {
        let at = (local.saturating_sub(self.clock_origin) * 1_000).div_ceil(self.clock_permille);
        at.saturating_sub(now)
    }

    /// Starts all replicas from their durable state.
    pub fn start(&mut self, profile: &Profile, seed: u64, now: u64) {
        self.incarnation += 1;
        self.up = true;
        self.paused_until = 0;
        self.linked.clear();
        let (local, id, doubt) = (self.local(now), ReplicaId { store: self.id, number: 1 }, self.doubt);
        for (group, replica) in &mut self.replicas {
            replica.tick_at = None;
            let initial = replica.disk.durable(|content| {
                replica.machine = content.machine.clone();
                // Start from the saved state machine; later entries are applied again from the log.
                InitialState {
                    hard_state: content.hard_state,
                    commit: content.commit.min(content.last()),
                    applied: content.machine.applied.max(content.snapshot.index),
                    snapshot: content.snapshot.clone(),
                    last_index: content.last(),
                    doubt,
                }
            });
            let config = Config {
                id,
                seed: seed ^ (self.incarnation << 32) ^ (group.0 << 8) ^ self.id.0,
                append_bytes_max: profile.append_bytes_max,
                inflight_messages_max: profile.inflight_messages_max,
                pre_vote: profile.pre_vote,
                quiesce_after_ms: profile.quiesce_after_ms,
                align_heartbeats: profile.align_heartbeats,
                heartbeats_per_timer: profile.heartbeats_per_timer,
                lease_margin_ms: profile.lease_margin_ms,
                stand_in: profile.stand_in,
                ..Config::default()
            };
            let started = Group::new(config, initial, replica.disk.clone(), local);
            let mut core = started.expect("the durable state is consistent");
            if profile.brief_leases {
                core.enable_short_leases(local, true);
                core.use_short_leases(true);
            }
            // These are the heartbeat settings of `pontoon-node`.
            if profile.align_heartbeats && profile.heartbeats_per_timer == 5 {
                core.count_appends_as_heartbeats();
                core.confirm_reads_with_quickest();
            }
            if profile.links {
                core.suspend_elections();
            }
            replica.group = Some(core);
        }
    }

    /// Simulates a power failure, which loses unsynced writes. Returns, per group, the unsynced entries that
    /// reached the disk nevertheless. If `doubts` is set and a record was torn, the replicas restart knowing
    /// that they may have lost their log tail (`InitialState::doubt`).
    pub fn crash(&mut self, rng: &mut Rng, doubts: bool) -> BTreeMap<GroupId, Vec<Written>> {
        self.up = false;
        self.incarnation += 1;
        let (round, torn) = self.disk.crash(rng);
        self.torn = torn;
        self.doubt |= torn && doubts;
        let mut survived = BTreeMap::new();
        for (group, replica) in &mut self.replicas {
            replica.group = None;
            replica.waiting.clear();
            replica.reads.clear();
            replica.arrived.clear();
            survived.insert(*group, replica.disk.crash(round));
        }
        survived
    }

    /// The Raft groups that have writes in the disk's last durable record (group commit).
    pub fn last_record(&self) -> Vec<GroupId> {
        let round = self.disk.durable;
        let of = |(group, replica): (&GroupId, &Replica)| {
            (round > 0 && replica.disk.last_round() == round).then_some(*group)
        };
        self.replicas.iter().filter_map(of).collect()
    }

    /// Corrupts the disk's last durable record (group commit), which then looks partly written. Call it after
    /// a crash.
    pub(crate) fn lose_last_record(&mut self) {
        for group in self.last_record() {
            if let Some(replica) = self.replicas.get_mut(&group) {
                replica.disk.lose_last();
                replica.lost = true;
            }
        }
        self.doubt = true;
        self.disk.durable = 0;
    }

    /// Records which replicas have recovered from a possibly lost log tail. Returns `true` if this completes
    /// the whole store's recovery.
    pub(crate) fn note_settled(&mut self) -> bool {
        let mut settled = self.doubt && self.up;
        for replica in self.replicas.values_mut() {
            let in_doubt = replica.group.as_ref().is_none_or(Group::in_doubt);
            replica.lost &= in_doubt;
            settled &= !in_doubt;
        }
        self.doubt &= !settled;
        settled
    }
}
