//! A simulated disk. Writes are readable immediately but durable only after a sync, and a crash loses unsynced writes.
//! A *round* is one group commit, which is stored as one atomic record.
//!
//! [`Volume`] is one replica's part of a disk. The simulation shares it between the simulated store and the
//! core ([`Disk`]). The model checker gives each core its own volume, which is cloned with the core
//! ([`OwnDisk`]).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::rc::Rc;

use pontoon_raft_core::{
    Entry, HardState, LogIndex, LogReadError, LogView, Persist, SnapshotMeta, Term, Ticket,
};

use super::machine::Machine;

/// Entries that the Log Matching check covers, because they are durable or were sent to a peer.
#[derive(Clone, Debug, Hash)]
pub struct Written {
    /// The term of the log entry that precedes `entries`.
    pub prev_term: Term,
    /// The log entries that were synced or sent.
    pub entries: Vec<Entry>,
}

impl Written {
    /// Records `entries`, which follow an entry of `prev_term`.
    pub fn new(prev_term: Term, entries: &[Entry]) -> Self {
        Self { prev_term, entries: entries.to_vec() }
    }
}

/// The stored state of one replica.
#[derive(Clone, Debug, Default, Hash)]
pub struct Content {
    /// Term and vote.
    pub hard_state: HardState,
    /// The recorded commit index.
    pub commit: LogIndex,
    /// The snapshot after which the log begins.
    pub snapshot: SnapshotMeta,
    /// The saved state machine. It has applied at least the entries up to the index of `snapshot`.
    pub machine: Machine,
    /// The log entries after the snapshot.
    pub entries: VecDeque<Entry>,
}

impl Content {
    /// The index of the last stored log entry, or the snapshot's index if there is none.
    pub fn last(&self) -> LogIndex {
        self.snapshot.index + self.entries.len() as u64
    }

    /// The entry at `index`.
    pub fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let offset = index.0.checked_sub(self.snapshot.index.0 + 1)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Applies `write`, and returns the entries that it appended, if any.
    fn applied(&mut self, write: &Write) -> Option<Written> {
        self.apply(write);
        let Write::Persist(persist, _) = write else { return None };
        let prev = persist.entries.first()?.index.prev();
        let prev_term = self.entry(prev).map_or(self.snapshot.term, |entry| entry.term);
        Some(Written::new(prev_term, &persist.entries))
    }

    fn apply(&mut self, write: &Write) {
        match write {
            Write::Persist(persist, restored) => {
                if let Some(hard_state) = persist.hard_state {
                    self.hard_state = hard_state;
                }
                if let Some(snapshot) = &persist.snapshot {
                    self.snapshot = snapshot.clone();
                    self.entries.clear();
                    self.machine = restored.clone().expect("a snapshot comes with its state");
                }
                if let Some(from) = persist.truncate_from {
                    assert!(from > self.snapshot.index, "the compacted log is truncated at {from}");
                    self.entries.truncate((from.0 - self.snapshot.index.0 - 1).try_into().expect("small"));
                }
                for entry in &persist.entries {
                    assert_eq!(entry.index, self.last().next(), "the log has a gap");
                    self.entries.push_back(entry.clone());
                }
                self.commit = persist.commit;
            }
            Write::Compact(snapshot, machine) => {
                if snapshot.index > self.snapshot.index {
                    let drop = snapshot.index.0 - self.snapshot.index.0;
                    self.entries.drain(..usize::try_from(drop).expect("small"));
                    self.snapshot = snapshot.clone();
                }
                self.machine = machine.clone();
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Write {
    /// A batch from the core, with the state machine's data if it installs a snapshot.
    Persist(Persist, Option<Machine>),
    /// Compacts the log and saves the state machine.
    Compact(SnapshotMeta, Machine),
}

/// One replica's part of a disk.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// The contents that survive a crash.
    durable: Content,
    /// The contents that reads see, including unsynced writes.
    cached: Content,
    /// The unsynced writes, oldest first, each with the number of its group commit.
    pending: VecDeque<(u64, Write)>,
    /// Undo data for the last synced group commit, if this disk can simulate losing it.
    last: Option<Last>,
}

/// The last synced group commit (one atomic disk record), kept so that its loss can be simulated.
#[derive(Clone, Debug, Default)]
struct Last {
    /// The durable contents of the disk before the last synced group commit.
    before: Content,
    /// The sequence number of the last synced group commit, or 0 if there is none.
    round: u64,
    writes: Vec<Write>,
}

impl Volume {
    /// Creates the stored state of a new replica, whose log begins after `snapshot`.
    pub fn new(snapshot: SnapshotMeta) -> Self {
        let content = Content { snapshot, ..Content::default() };
        Self { durable: content.clone(), cached: content, pending: VecDeque::new(), last: None }
    }

    /// Lets this disk simulate the loss of its last synced group commit (`lose_last`).
    #[must_use]
    pub(crate) fn forgetful(mut self) -> Self {
        self.last = Some(Last { before: self.durable.clone(), ..Last::default() });
        self
    }

    /// The contents that survive a crash.
    pub fn durable(&self) -> &Content {
        &self.durable
    }

    /// The contents that reads see, including unsynced writes.
    pub fn cached(&self) -> &Content {
        &self.cached
    }

    fn write(&mut self, round: u64, write: Write) {
        self.cached.apply(&write);
        self.pending.push_back((round, write));
    }

    /// Writes a batch from the core as part of the group commit number `round`. `restored` is the state
    /// machine's data if the batch installs a snapshot.
    pub fn persist(&mut self, round: u64, persist: Persist, restored: Option<Machine>) {
        self.write(round, Write::Persist(persist, restored));
    }

    /// Compacts the log and saves the state machine, as part of the group commit number `round`.
    pub fn compact(&mut self, round: u64, snapshot: SnapshotMeta, machine: Machine) {
        self.write(round, Write::Compact(snapshot, machine));
    }

    /// The group commit number and the ticket (the core's write sequence number) of the oldest unsynced
    /// batch.
    pub(crate) fn oldest_pending(&self) -> Option<(u64, Ticket)> {
        self.pending.iter().find_map(|(round, write)| match write {
            Write::Persist(persist, _) => Some((*round, persist.ticket)),
            Write::Compact(..) => None,
        })
    }

    /// The group commit number of the newest unsynced write, or 0 if there is none.
    pub(crate) fn newest_round(&self) -> u64 {
        self.pending.back().map_or(0, |(round, _)| *round)
    }

    /// Makes all writes up to and including the group commit `round` durable. Returns the entries among them.
    pub fn synced(&mut self, round: u64) -> Vec<Written> {
        let (mut written, mut record) = (Vec::new(), Vec::new());
        while self.pending.front().is_some_and(|(of, _)| *of <= round) {
            if let Some((_, write)) = self.pending.pop_front() {
                written.extend(self.durable.applied(&write));
                record.push(write);
            }
        }
        self.recorded(round, record);
        written
    }

    /// Remembers `writes` as the last synced group commit, so that `lose_last` can undo them.
    fn recorded(&mut self, round: u64, writes: Vec<Write>) {
        let Some(last) = &mut self.last else { return };
        if writes.is_empty() {
            return;
        }
        for write in std::mem::replace(&mut last.writes, writes) {
            last.before.apply(&write);
        }
        last.round = round;
    }

    /// The group commit number of the last durable record; 0 if there is none, or if this volume does not
    /// simulate losing it.
    pub(crate) fn last_round(&self) -> u64 {
        self.last.as_ref().map_or(0, |last| last.round)
    }

    /// Discards the last synced group commit, as if its disk record were corrupt. Call it between a crash and
    /// the next start.
    pub(crate) fn lose_last(&mut self) {
        let Some(last) = &mut self.last else { return };
        last.writes.clear();
        last.round = 0;
        self.durable = last.before.clone();
        self.cached = self.durable.clone();
    }

    /// Simulates a power failure. Of the unsynced writes, only those in group commits before number `end`
    /// survive. Returns the entries among them.
    pub fn crash(&mut self, end: u64) -> Vec<Written> {
        let (mut written, mut record) = (Vec::new(), Vec::new());
        for (round, write) in std::mem::take(&mut self.pending) {
            if round < end {
                written.extend(self.durable.applied(&write));
                record.push(write);
            }
        }
        self.recorded(end.saturating_sub(1), record);
        self.cached = self.durable.clone();
        written
    }

    fn entries(&self, range: Range<LogIndex>, bytes_max: u64) -> Result<Vec<Entry>, LogReadError> {
        let (mut found, mut bytes, mut index) = (Vec::new(), 0, range.start);
        while index < range.end {
            let Some(entry) = self.cached.entry(index) else {
                let first = self.cached.snapshot.index.next();
                let last = self.cached.last();
                return Err(if index < first {
                    LogReadError::Compacted { index, first }
                } else {
                    LogReadError::Missing { index, last }
                });
            };
            bytes += entry.size_bytes();
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
            index = index.next();
        }
        Ok(found)
    }

    fn extent(&self, range: Range<LogIndex>, bytes_max: u64) -> LogIndex {
        let (mut bytes, mut index) = (0, range.start);
        while index < range.end {
            let entry =
                self.cached.entry(index).expect("the core reads only entries that it passed to the host");
            bytes += entry.size_bytes();
            if bytes > bytes_max && index > range.start {
                break;
            }
            index = index.next();
        }
        index
    }

    /// Hashes all state that can affect future behaviour. Write sequence numbers count only by their order.
    fn hash_meaning(&self, hasher: &mut impl Hasher) {
        self.durable.hash(hasher);
        if let Some(last) = &self.last {
            last.before.hash(hasher);
            last.writes.is_empty().hash(hasher);
        }
        let last = self.last.iter().flat_map(|last| &last.writes);
        for write in last.chain(self.pending.iter().map(|(_, write)| write)) {
            match write {
                Write::Persist(persist, restored) => {
                    (0, persist.hard_state, &persist.snapshot, persist.truncate_from).hash(hasher);
                    (&persist.entries, persist.commit, restored).hash(hasher);
                }
                Write::Compact(snapshot, machine) => (1, snapshot, machine).hash(hasher),
            }
        }
    }
}

/// One replica's part of a disk, shared between the simulated store and the core's view of the log.
#[derive(Clone, Debug, Default)]
pub struct Disk(Rc<RefCell<Volume>>);

impl Disk {
    /// Creates the disk of a new replica. If `forgetful` is set, it may lose its last durable record.
    pub fn new(snapshot: SnapshotMeta, forgetful: bool) -> Self {
        let volume = Volume::new(snapshot);
        Self(Rc::new(RefCell::new(if forgetful { volume.forgetful() } else { volume })))
    }

    /// Writes a batch from the core, without syncing it; see [`Volume::persist`].
    pub fn persist(&self, round: u64, persist: Persist, restored: Option<Machine>) {
        self.0.borrow_mut().persist(round, persist, restored);
    }

    /// Compacts the log and saves the state machine; see [`Volume::compact`].
    pub fn compact(&self, round: u64, snapshot: SnapshotMeta, machine: Machine) {
        self.0.borrow_mut().compact(round, snapshot, machine);
    }

    /// Makes the writes up to the group commit `round` durable; see [`Volume::synced`].
    pub fn synced(&self, round: u64) -> Vec<Written> {
        self.0.borrow_mut().synced(round)
    }

    /// Simulates a power failure; see [`Volume::crash`].
    pub fn crash(&self, end: u64) -> Vec<Written> {
        self.0.borrow_mut().crash(end)
    }

    /// The group commit number of the last durable record; see [`Volume::last_round`].
    pub(crate) fn last_round(&self) -> u64 {
        self.0.borrow().last_round()
    }

    /// Discards the last synced group commit, as if its disk record were corrupt; see [`Volume::lose_last`].
    pub(crate) fn lose_last(&self) {
        self.0.borrow_mut().lose_last();
    }

    /// Calls `look` with the durable contents.
    pub fn durable<T>(&self, look: impl FnOnce(&Content) -> T) -> T {
        look(self.0.borrow().durable())
    }

    /// Calls `look` with the readable contents, including unsynced writes.
    pub fn cached<T>(&self, look: impl FnOnce(&Content) -> T) -> T {
        look(self.0.borrow().cached())
    }
}

impl LogView for Disk {
    fn entries(&self, range: Range<LogIndex>, bytes_max: u64) -> Result<Vec<Entry>, LogReadError> {
        self.0.borrow().entries(range, bytes_max)
    }

    fn extent(&self, range: Range<LogIndex>, bytes_max: u64) -> LogIndex {
        self.0.borrow().extent(range, bytes_max)
    }
}

/// A simulated disk that one Raft core owns and that is cloned with it. Its `Debug` output is a digest of its
/// contents, for the model checker.
#[derive(Clone, Default)]
pub struct OwnDisk(RefCell<Volume>);

impl OwnDisk {
    /// A disk that holds `volume`.
    pub fn new(volume: Volume) -> Self {
        Self(RefCell::new(volume))
    }

    /// Calls `look` with a shared reference to the volume.
    pub fn look<T>(&self, look: impl FnOnce(&Volume) -> T) -> T {
        look(&self.0.borrow())
    }

    /// Calls `change` with a mutable reference to the volume.
    pub fn change<T>(&self, change: impl FnOnce(&mut Volume) -> T) -> T {
        change(&mut self.0.borrow_mut())
    }
}

impl fmt::Debug for OwnDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut hasher = DefaultHasher::new();
        self.0.borrow().hash_meaning(&mut hasher);
        write!(f, "OwnDisk {:016x}", hasher.finish())
    }
}

impl LogView for OwnDisk {
    fn entries(&self, range: Range<LogIndex>, bytes_max: u64) -> Result<Vec<Entry>, LogReadError> {
        self.0.borrow().entries(range, bytes_max)
    }

    fn extent(&self, range: Range<LogIndex>, bytes_max: u64) -> LogIndex {
        self.0.borrow().extent(range, bytes_max)
    }
}
