//! The benchmark fixture: three in-memory replicas driven by one thread.

use std::collections::VecDeque;

use bytes::Bytes;
use pontoon_raft_core::*;

/// The size of each command.
pub(crate) const COMMAND_BYTES: usize = 256;

/// The compaction interval in entries, which keeps memory use constant.
const COMPACT_AFTER: u64 = 20_000;

/// Returns a command payload of [`COMMAND_BYTES`] bytes. It is the only buffer that a log entry allocates.
pub(crate) fn command() -> Vec<u8> {
    vec![b'x'; COMMAND_BYTES]
}

struct Replica {
    group: Group<MemLog>,
    log: MemLog,
    /// The last `Ready`, kept so that the next one reuses its buffers.
    ready: Ready,
    inbox: VecDeque<Message>,
    snapshot: SnapshotMeta,
    applied: LogIndex,
}

/// Three replicas. The first is the leader.
pub(crate) struct Trio {
    replicas: Vec<Replica>,
    next_id: u128,
    /// The number of entry lists that the benchmark itself, not the core, allocated for messages.
    pub(crate) wire_buffers: u64,
}

fn replica(n: u64) -> ReplicaId {
    ReplicaId { store: StoreId(n), number: 1 }
}

impl Trio {
    pub(crate) fn new() -> Self {
        let snapshot = SnapshotMeta {
            configuration: Configuration::of_voters((1..=3).map(replica)),
            ..SnapshotMeta::default()
        };
        let replicas = (1..=3).map(|n| {
            let config = Config { id: replica(n), seed: n, ..Config::default() };
            let initial = InitialState { snapshot: snapshot.clone(), ..InitialState::default() };
            let log = MemLog::default();
            let group = Group::new(config, initial, log.clone(), 0).expect("a new group");
            let (ready, inbox, applied) = (Ready::default(), VecDeque::new(), LogIndex::ZERO);
            Replica { group, log, ready, inbox, snapshot: snapshot.clone(), applied }
        });
        let mut trio = Self { replicas: replicas.collect(), next_id: 0, wire_buffers: 0 };
        trio.replicas[0].group.campaign(0);
        while !trio.replicas[0].group.is_leader() || !trio.agreed() {
            trio.turn();
        }
        trio
    }

    /// Whether every replica has applied the leader's whole log.
    fn agreed(&self) -> bool {
        let last = self.replicas[0].group.last_index();
        self.replicas.iter().all(|replica| replica.applied == last)
    }

    /// Proposes `batch` commands at the leader.
    fn propose(&mut self, batch: u64) {
        let next_id = &mut self.next_id;
        let commands = (0..batch).map(|_| {
            *next_id += 1;
            Proposal { id: EntryId(*next_id), data: Bytes::from(command()), prerequisite: None }
        });
        self.replicas[0].group.propose(0, commands).expect("the leader accepts the proposal");
    }

    /// Runs one iteration: each replica processes its inbox and then its `Ready`.
    fn turn(&mut self) {
        for i in 0..self.replicas.len() {
            let mut inbox = std::mem::take(&mut self.replicas[i].inbox);
            for message in inbox.drain(..) {
                self.replicas[i].group.step(0, message).expect("peers send valid messages");
            }
            self.replicas[i].inbox = inbox;
            while self.replicas[i].group.has_ready() {
                self.carry_out(i);
            }
        }
    }

    fn carry_out(&mut self, i: usize) {
        let mut ready = std::mem::take(&mut self.replicas[i].ready);
        let replica = &mut self.replicas[i];
        replica.group.ready_into(&mut ready);
        if let Some(persist) = &ready.persist {
            replica.log.write(persist);
            replica.group.persisted(0, persist.ticket);
        }
        let log = replica.log.clone();
        for mut message in ready.messages.drain(..) {
            if let Body::AppendEntries(append) = &mut message.body
                && let Entries::Interval { last, .. } = append.entries
            {
                let range = append.prev_log_index.next()..last.next();
                self.wire_buffers += u64::from(!range.is_empty());
                append.entries = Entries::Inline(log.entries(range, u64::MAX).expect("the log is there"));
            }
            let to = usize::try_from(message.to.store.0 - 1).expect("three of them");
            self.replicas[to].inbox.push_back(message);
        }
        let replica = &mut self.replicas[i];
        if let Some(range) = ready.committed.clone() {
            replica.applied = range.end.prev();
            replica.group.applied(replica.applied);
            // Compact the log, but retain some applied entries, as a real store does.
            if replica.applied.0 >= replica.snapshot.index.0 + 2 * COMPACT_AFTER {
                let upto = LogIndex(replica.applied.0 - COMPACT_AFTER);
                replica.snapshot = replica.group.snapshot_meta(upto).expect("committed");
                replica.log.compact(upto.next());
                replica.group.compacted(upto.next());
            }
        }
        replica.ready = ready;
    }

    /// Commits `entries` commands, waiting after each batch until all three replicas have applied it.
    pub(crate) fn lockstep(&mut self, batch: u64, entries: u64) {
        for _ in 0..entries / batch {
            self.propose(batch);
            while !self.agreed() {
                self.turn();
            }
        }
    }

    /// Commits `entries` commands, proposing one batch per iteration and waiting only at the end.
    pub(crate) fn pipelined(&mut self, batch: u64, entries: u64) {
        for _ in 0..entries / batch {
            self.propose(batch);
            self.turn();
        }
        while !self.agreed() {
            self.turn();
        }
    }
}
