//! One account for each keyspace and log: the work that this store does for it, and the CPU time which that takes.
//!
//! The request path only counts [`Item`]s. Once a second, [`Accounts::settle`] divides the CPU time that the process has really used
//! among the accounts, in proportion to the items' nominal prices. So the prices need only be right relative to each other, and the
//! shared work of the log, the network and the engine is billed too. Work of unbounded size is timed instead of priced.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::GroupId;
use rustix::time::{ClockId, clock_gettime};

pub(crate) use self::deletions::Applied;
pub use self::deletions::LargeDeletion;
use self::deletions::Run;

mod deletions;

/// The time that [`Accounts::recent`] covers.
const WINDOW: Duration = Duration::from_secs(10);
/// The nominal work of an idle store is this fraction of the time. It keeps a light tenant from paying for the whole process.
const IDLE_DIVISOR: u128 = 2000;
/// An account pays at most this multiple of the nominal prices. CPU time beyond that is the store's own, such as a scrub.
const SCALE_MAX: f64 = 5.0;
/// An account's first commands and calls of a second cost this many nanoseconds more, because each wakes threads and has a Raft round
/// and a sync of its own. Further ones share those in batches. Each pair is a number of items, and their surcharge.
const UNBATCHED_COMMANDS: (u64, u64) = (250, 600_000);
const UNBATCHED_CALLS: (u64, u64) = (1000, 120_000);
/// The number of replicas that a write is assumed to have, where one store has to estimate its whole cost.
const REPLICAS: u64 = 3;

/// A unit of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item {
    /// A call of one of this store's clients.
    Call,
    /// A byte of such a call's requests.
    ReceivedByte,
    /// A byte of its responses.
    SentByte,
    /// A call that another store has forwarded. That store reports it, so it counts only towards the CPU time.
    ForwardedCall,
    /// A byte of such a call's requests or responses.
    ForwardedByte,
    /// A message on a stream.
    Message,
    /// A new connection.
    Connect,
    /// An applied command.
    Command,
    /// A byte of such a command.
    ReplicatedByte,
    /// A key that a command has written or deleted.
    ChangedKey,
    /// An event for one watcher.
    WatchEvent,
    /// A nanosecond of work whose CPU time was measured.
    TimedNanosecond,
}

const ITEMS: [Item; 12] = [
    Item::Call,
    Item::ReceivedByte,
    Item::SentByte,
    Item::ForwardedCall,
    Item::ForwardedByte,
    Item::Message,
    Item::Connect,
    Item::Command,
    Item::ReplicatedByte,
    Item::ChangedKey,
    Item::WatchEvent,
    Item::TimedNanosecond,
];

impl Item {
    /// The nominal CPU time of one item on a busy store, in nanoseconds.
    #[must_use]
    pub const fn price(self) -> u64 {
        match self {
            Self::Call | Self::ForwardedCall => 20_000,
            Self::ReceivedByte => 4,
            Self::SentByte | Self::ForwardedByte | Self::TimedNanosecond => 1,
            Self::Message => 2000,
            Self::Connect => 400_000,
            Self::Command => 10_000,
            Self::ReplicatedByte => 7,
            Self::ChangedKey => 525,
            Self::WatchEvent => 2000,
        }
    }
}

/// Returns the nominal CPU time of a write on all its stores, in nanoseconds.
#[must_use]
pub const fn write_price(bytes: u64, keys: u64) -> u64 {
    let replica =
        Item::Command.price() + bytes * Item::ReplicatedByte.price() + keys * Item::ChangedKey.price();
    Item::Call.price() + bytes * Item::ReceivedByte.price() + REPLICAS * replica
}

/// Counted items, and the CPU time that they have taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    counts: [u64; ITEMS.len()],
    /// The estimated CPU time.
    pub cpu: Duration,
}

impl Usage {
    /// Returns the count of one item.
    #[must_use]
    pub fn of(&self, item: Item) -> u64 {
        self.counts[item as usize]
    }

    /// Adds another usage to this one.
    pub fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(other.counts).for_each(|(sum, more)| *sum += more);
        self.cpu += other.cpu;
    }

    fn price_of(&self, items: impl IntoIterator<Item = Item>) -> u64 {
        items.into_iter().map(|item| self.of(item) * item.price()).sum()
    }

    /// The nominal time of one second's items that are not timed, in nanoseconds.
    fn nominal(&self) -> u64 {
        let surcharge = |count: u64, (most, price): (u64, u64)| count.min(most) * price;
        self.price_of(ITEMS) - self.of(Item::TimedNanosecond)
            + surcharge(self.of(Item::Command), UNBATCHED_COMMANDS)
            + surcharge(self.of(Item::Call) + self.of(Item::ForwardedCall), UNBATCHED_CALLS)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn cpu_time(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

/// The account of one keyspace or log on this store.
#[derive(Debug)]
pub struct Account {
    group: GroupId,
    unsettled: [AtomicU64; ITEMS.len()],
    /// Whether the account is in `active`, the list of those that the next settlement visits.
    is_active: AtomicBool,
    active: Arc<Mutex<Vec<GroupId>>>,
    total: Mutex<Usage>,
    connections: AtomicU64,
    events_per_write_ns: AtomicU64,
    response_per_call_ns: AtomicU64,
    deletions: Mutex<Option<Run>>,
}

impl Account {
    /// Counts items.
    pub fn count(&self, item: Item, count: usize) {
        self.unsettled[item as usize].fetch_add(count as u64, AcqRel);
        if !self.is_active.load(Relaxed) && !self.is_active.swap(true, AcqRel) {
            lock(&self.active).push(self.group);
        }
    }

    /// Runs `work`, and bills the CPU time that the calling thread uses for it.
    pub(crate) fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        let (before, result) = (cpu_time(ClockId::ThreadCPUTime), work());
        let used = cpu_time(ClockId::ThreadCPUTime).saturating_sub(before);
        self.count(Item::TimedNanosecond, used.as_nanos() as usize);
        result
    }

    /// Counts a new connection, which is open until the result is dropped.
    #[must_use]
    pub fn connect(self: &Arc<Self>) -> OpenConnection {
        self.count(Item::Connect, 1);
        self.connections.fetch_add(1, Relaxed);
        OpenConnection(Arc::clone(self))
    }

    /// The number of open connections.
    pub fn connections(&self) -> u64 {
        self.connections.load(Relaxed)
    }

    /// The settled usage since the store started.
    pub fn total(&self) -> Usage {
        *lock(&self.total)
    }

    /// The nominal time for delivering the events of one write, by the account's last busy second, in nanoseconds.
    pub fn events_per_write(&self) -> u64 {
        self.events_per_write_ns.load(Relaxed)
    }

    /// The nominal time for reading and sending one response, by the account's last busy second, in nanoseconds.
    pub fn response_per_call(&self) -> u64 {
        self.response_per_call_ns.load(Relaxed)
    }

    /// Takes the items since the last settlement.
    fn take(&self) -> Usage {
        self.is_active.swap(false, AcqRel);
        let usage =
            Usage { counts: self.unsettled.each_ref().map(|it| it.swap(0, AcqRel)), cpu: Duration::ZERO };
        if let Some(price) = usage.price_of([Item::WatchEvent]).checked_div(usage.of(Item::Command)) {
            self.events_per_write_ns.store(price, Relaxed);
        }
        let responses = usage.price_of([Item::SentByte, Item::ForwardedByte, Item::TimedNanosecond]);
        if let Some(price) = responses.checked_div(usage.of(Item::Call) + usage.of(Item::ForwardedCall)) {
            self.response_per_call_ns.store(price, Relaxed);
        }
        usage
    }
}

/// Counts as one of an account's connections until it is dropped.
#[derive(Debug)]
pub struct OpenConnection(Arc<Account>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}

/// The usage of the active accounts in a period.
#[derive(Clone, Debug, Default)]
pub struct Statement {
    /// The length of the period.
    pub length: Duration,
    /// The CPU time of the whole process.
    pub cpu: Duration,
    /// The usage of each account. One may appear several times.
    pub usages: Vec<(GroupId, Usage)>,
}

#[derive(Debug, Default)]
struct Books {
    /// The time of the last settlement, and the process's CPU time then.
    settled: Option<(Instant, Duration)>,
    statements: VecDeque<Statement>,
    /// The accounts that have a run of deletions.
    deleting: GroupMap<Arc<Account>>,
}

/// The accounts of one store.
#[derive(Debug, Default)]
pub struct Accounts {
    by_group: RwLock<GroupMap<Arc<Account>>>,
    active: Arc<Mutex<Vec<GroupId>>>,
    books: Mutex<Books>,
}

impl Accounts {
    /// Returns a group's account, if it has one.
    pub fn find(&self, group: GroupId) -> Option<Arc<Account>> {
        self.by_group.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned()
    }

    /// Returns a group's account, and opens it if necessary.
    pub fn of(&self, group: GroupId) -> Arc<Account> {
        let open = || Account {
            group,
            unsettled: Default::default(),
            is_active: AtomicBool::new(false),
            active: Arc::clone(&self.active),
            total: Mutex::default(),
            connections: AtomicU64::new(0),
            events_per_write_ns: AtomicU64::new(0),
            response_per_call_ns: AtomicU64::new(0),
            deletions: Mutex::default(),
        };
        self.find(group).unwrap_or_else(|| {
            let mut all = self.by_group.write().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(all.entry(group).or_insert_with(|| Arc::new(open())))
        })
    }

    /// Closes the accounts of deleted groups.
    pub fn retain(&self, exists: impl Fn(GroupId) -> bool) {
        self.by_group.write().unwrap_or_else(PoisonError::into_inner).retain(|group, _| exists(*group));
    }

    /// Divides the CPU time since the last call among the accounts. Call it once a second. Returns the runs of deletions that
    /// have ended.
    pub fn settle(&self) -> Vec<LargeDeletion> {
        self.settle_at(Instant::now(), cpu_time(ClockId::ProcessCPUTime))
    }

    fn settle_at(&self, now: Instant, cpu_now: Duration) -> Vec<LargeDeletion> {
        let (mut books, active) = (lock(&self.books), std::mem::take(&mut *lock(&self.active)));
        let (before, cpu_before) = books.settled.replace((now, cpu_now)).unwrap_or((now, cpu_now));
        let (length, cpu) = (now - before, cpu_now.saturating_sub(cpu_before));
        let accounts: Vec<_> = active.into_iter().filter_map(|group| self.find(group)).collect();
        let mut usages: Vec<_> = accounts.iter().map(|account| (account.group, account.take())).collect();
        let timed: u64 = usages.iter().map(|(_, usage)| usage.of(Item::TimedNanosecond)).sum();
        let nominal: u64 = usages.iter().map(|(_, usage)| usage.nominal()).sum();
        let shared = cpu.saturating_sub(Duration::from_nanos(timed)).as_nanos() as f64;
        let scale =
            (shared / (u128::from(nominal) + length.as_nanos() / IDLE_DIVISOR).max(1) as f64).min(SCALE_MAX);
        for (account, (_, usage)) in accounts.iter().zip(&mut usages) {
            let estimated = (usage.nominal() as f64 * scale) as u64;
            usage.cpu = Duration::from_nanos(usage.of(Item::TimedNanosecond) + estimated);
            lock(&account.total).add(usage);
        }
        books.statements.push_back(Statement { length, cpu, usages });
        while books.statements.iter().skip(1).map(|it| it.length).sum::<Duration>() >= WINDOW {
            books.statements.pop_front();
        }
        let deleting = accounts.into_iter().filter(|account| lock(&account.deletions).is_some());
        books.deleting.extend(deleting.map(|account| (account.group, account)));
        let ended = books.deleting.values().filter_map(|account| account.end_deletions(now)).collect();
        books.deleting.retain(|_, account| lock(&account.deletions).is_some());
        ended
    }

    /// Returns the usage of the last ten seconds.
    pub fn recent(&self) -> Statement {
        let mut sum = Statement::default();
        for statement in &lock(&self.books).statements {
            (sum.length, sum.cpu) = (sum.length + statement.length, sum.cpu + statement.cpu);
            sum.usages.extend(&statement.usages);
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_cpu_time_is_divided_by_price_and_timed_work_is_billed_as_it_is() {
        let (accounts, start) = (Accounts::default(), Instant::now());
        let [writer, reader, lister] = [1, 2, 3].map(|group| accounts.of(GroupId(group)));
        accounts.settle_at(start, Duration::ZERO);
        // The first thousand calls cost as much as seven thousand further ones.
        writer.count(Item::Call, 15_000);
        reader.count(Item::Call, 1000);
        lister.count(Item::TimedNanosecond, 500_000_000);
        accounts.settle_at(start + SECOND, Duration::from_millis(900));
        assert_eq!([&writer, &reader, &lister].map(|it| it.total().cpu.as_millis()), [299, 99, 500]);

        // One call does not pay for a second of the store's own work.
        reader.count(Item::Call, 1);
        accounts.settle_at(start + 2 * SECOND, Duration::from_millis(1900));
        assert_eq!((reader.total().cpu.as_millis(), reader.total().of(Item::Call)), (100, 1001));
        assert_eq!(accounts.recent().usages.len(), 4);
        (3..=12).for_each(|second| drop(accounts.settle_at(start + second * SECOND, 2 * SECOND)));
        assert_eq!((accounts.recent().length, accounts.recent().usages.len()), (WINDOW, 0));
    }
}
