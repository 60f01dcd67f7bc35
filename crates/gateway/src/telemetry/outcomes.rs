//! Counts each keyspace's requests, their latency, and their failures by cause. Health reports, the console and the metrics all
//! read these counts.
//!
//! A keyspace has counters only while it is in use. They have a fixed size below 2 kB: a sliding window of four slots, and a
//! history with one point per window. The failures of unauthenticated callers count only for the store and their address.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use pontoon_proto::FailureCause;
use pontoon_proto::v1::{ClientRecord, FailureCount, KeyspaceTraffic, SelfReport, TrafficPoint};
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::GroupId;

use crate::sender::{Sender, Standing};
use crate::telemetry::clients::{Client, Clients};

/// The time that one slot of the window covers. [`Outcomes::advance`] must be called at this interval.
pub(crate) const SLOT_INTERVAL: Duration = Duration::from_secs(5);
const SLOT_MS: u32 = SLOT_INTERVAL.as_millis() as u32;
const SLOTS: usize = 4;
/// The length of a keyspace's history: ten minutes. Its counters are dropped once the whole history has no request.
const POINTS: usize = 30;
const CAUSES: usize = FailureCause::ALL.len();
/// The latency histogram has two buckets for each power of two, from 2^`FIRST_DOUBLING` microseconds to 33 seconds.
const BUCKETS: usize = 40;
const FIRST_DOUBLING: u32 = 5;
/// The number of locks over which the keyspaces are spread.
const SHARDS: usize = 64;
/// A health report lists a credential for this long after it first appears, because it may replace one that is locked out.
const NEW_CREDENTIAL: Duration = Duration::from_secs(300);
/// The most records of each kind in a health report.
const CLIENTS_MAX: usize = 256;

/// A keyspace is in steady use once requests were served in this many slots of one window.
const STEADY_SLOTS: usize = 3;
/// The last use of an idle keyspace is kept for this long, and is in every health report for `USE_REPORTED`.
const USE_KEPT: Duration = Duration::from_secs(7 * 86_400);
const USE_REPORTED: Duration = Duration::from_secs(3600);

/// The result of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A read was served, with this latency.
    Read(Duration),
    /// A write was served, with this latency.
    Write(Duration),
    /// A login succeeded.
    Login,
    /// Another call was served, or a stream was opened.
    Other,
    Failed(FailureCause),
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    reads: u32,
    writes: u32,
    others: u32,
    failures: [u32; CAUSES],
    latencies: [u32; BUCKETS],
}

impl Slot {
    const EMPTY: Self =
        Self { reads: 0, writes: 0, others: 0, failures: [0; CAUSES], latencies: [0; BUCKETS] };

    fn add(mut self, other: &Self) -> Self {
        let sums = [&mut self.reads, &mut self.writes, &mut self.others].into_iter();
        let sums = sums.chain(&mut self.failures).chain(&mut self.latencies);
        let more = [other.reads, other.writes, other.others]
            .into_iter()
            .chain(other.failures)
            .chain(other.latencies);
        sums.zip(more).for_each(|(sum, more)| *sum = sum.saturating_add(more));
        self
    }

    fn failed(&self) -> u64 {
        self.failures.iter().copied().map(u64::from).sum()
    }

    fn requests(&self) -> u64 {
        u64::from(self.reads) + u64::from(self.writes) + u64::from(self.others) + self.failed()
    }

    fn served(&self) -> u64 {
        self.latencies.iter().copied().map(u64::from).sum()
    }

    /// Returns the bucket of the slowest request after the `above` slowest ones.
    fn bucket_below(&self, mut above: u64) -> Option<usize> {
        self.latencies.iter().rposition(|count| {
            let left = above.checked_sub(u64::from(*count));
            above = left.unwrap_or(0);
            left.is_none()
        })
    }

    /// Returns the upper bound of the bucket that holds the p99 latency, in microseconds; 0 without samples.
    fn p99_us(&self) -> u32 {
        self.bucket_below(self.served() / 100).map_or(0, |bucket| lower_bound_us(bucket + 1))
    }

    /// Returns a latency that a tenth of the requests have reached, and at least three, so that one stall does not count.
    fn p90_us(&self) -> u32 {
        self.bucket_below((self.served() / 10).max(2)).map_or(0, lower_bound_us)
    }
}

fn lower_bound_us(bucket: usize) -> u32 {
    (2 + bucket as u32 % 2) << (bucket as u32 / 2 + FIRST_DOUBLING - 1)
}

fn bucket_of(latency: Duration) -> usize {
    let micros = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX).max(1 << FIRST_DOUBLING);
    let doubling = micros.ilog2();
    ((2 * (doubling - FIRST_DOUBLING) + (micros >> (doubling - 1) & 1)) as usize).min(BUCKETS - 1)
}

/// A compact form of [`TrafficPoint`].
#[derive(Clone, Copy, Debug, Default)]
struct Point {
    reads: u32,
    writes: u32,
    failures: u32,
    p99_us: u32,
    watchers: u32,
    size_bytes: f32,
    cause: Option<FailureCause>,
}

/// The counters of one keyspace. Times are readings of [`Outcomes::clock_ms`].
#[derive(Debug)]
struct Counters {
    /// The window, newest slot first.
    slots: [Slot; SLOTS],
    /// The history, oldest point first. Only the last `points` are valid.
    history: [Point; POINTS],
    points: u8,
    idle_points: u8,
    created_ms: u32,
    served: Option<Instant>,
    is_steady: bool,
    failed_ms: [u32; CAUSES],
}

impl Counters {
    fn new(now_ms: u32) -> Box<Self> {
        Box::new(Self {
            slots: [Slot::EMPTY; SLOTS],
            history: [Point::default(); POINTS],
            points: 0,
            idle_points: 0,
            created_ms: now_ms,
            served: None,
            is_steady: false,
            failed_ms: [0; CAUSES],
        })
    }

    fn last_use(&self) -> Option<LastUse> {
        Some(LastUse { served: self.served?, was_steady: self.is_steady })
    }

    fn window(&self) -> Slot {
        self.slots.iter().fold(Slot::EMPTY, Slot::add)
    }

    fn add_point(&mut self, (watchers, size_bytes): (usize, u64)) {
        let window = self.window();
        let causes = FailureCause::ALL.iter().zip(window.failures).filter(|(_, count)| *count > 0);
        self.history.rotate_left(1);
        self.history[POINTS - 1] = Point {
            reads: window.reads,
            writes: window.writes,
            failures: u32::try_from(window.failed()).unwrap_or(u32::MAX),
            p99_us: window.p99_us(),
            watchers: u32::try_from(watchers).unwrap_or(u32::MAX),
            size_bytes: size_bytes as f32,
            cause: causes.max_by_key(|(_, count)| *count).map(|(cause, _)| *cause),
        };
        self.points = (self.points + 1).min(POINTS as u8);
        self.idle_points = if window.requests() == 0 && watchers == 0 { self.idle_points + 1 } else { 0 };
    }

    fn history(&self) -> Vec<TrafficPoint> {
        let point = |point: &Point| TrafficPoint {
            reads: point.reads,
            writes: point.writes,
            failures: point.failures,
            cause: point.cause.map(FailureCause::name).unwrap_or_default().to_owned(),
            p99_us: point.p99_us,
            watchers: point.watchers,
            size_bytes: point.size_bytes as u64,
        };
        self.history[POINTS - usize::from(self.points)..].iter().map(point).collect()
    }
}

/// The last served request of a keyspace.
#[derive(Clone, Copy, Debug)]
struct LastUse {
    served: Instant,
    was_steady: bool,
}

#[derive(Debug, Default)]
struct Shard {
    counters: GroupMap<Box<Counters>>,
    /// The last uses from counters that were dropped.
    idle: GroupMap<LastUse>,
    clients: GroupMap<Clients>,
}

/// The outcomes of the requests of one store's clients.
#[derive(Debug)]
pub(crate) struct Outcomes {
    started: Instant,
    shards: [Mutex<Shard>; SHARDS],
    strangers: Mutex<Clients>,
    /// The number of failed requests for each cause since the store started, including those without a known keyspace.
    failures: [AtomicU64; CAUSES],
    /// Those of them whose callers were not authenticated.
    unauthenticated: [AtomicU64; CAUSES],
    /// The number of calls of [`Self::advance`], and the time of the last one.
    advances: AtomicU32,
    advanced_ms: AtomicU32,
}

impl Default for Outcomes {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            shards: std::array::from_fn(|_| Mutex::default()),
            strangers: Mutex::default(),
            failures: Default::default(),
            unauthenticated: Default::default(),
            advances: AtomicU32::new(0),
            advanced_ms: AtomicU32::new(0),
        }
    }
}

/// Returns whether a cause is recorded for unauthenticated callers too.
pub(crate) fn is_about_access(cause: FailureCause) -> bool {
    use FailureCause::{Certificate, Denied, Handshake, Login, Plaintext, StoreCertificate};
    matches!(cause, Certificate | Denied | Handshake | Login | Plaintext | StoreCertificate)
}

fn lock<T>(shard: &Mutex<T>) -> MutexGuard<'_, T> {
    shard.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Outcomes {
    /// Returns a time in milliseconds that wraps after 49 days, so only differences are meaningful.
    fn clock_ms(&self, at: Instant) -> u32 {
        at.saturating_duration_since(self.started).as_millis() as u32
    }

    fn shard(&self, keyspace: GroupId) -> MutexGuard<'_, Shard> {
        lock(&self.shards[keyspace.0 as usize % SHARDS])
    }

    /// Returns whether a request counts for `keyspace`, and not only for the store.
    fn is_of_tenant(&self, keyspace: GroupId, sender: &Sender, outcome: Outcome) -> bool {
        match sender.standing {
            Standing::Verified => true,
            Standing::Anonymous => outcome != Outcome::Failed(FailureCause::Login),
            Standing::Stranger => sender.credential.is_some_and(|credential| {
                self.shard(keyspace).clients.get(&keyspace).is_some_and(|clients| clients.knows(credential))
            }),
        }
    }

    /// Counts a request that ended at `at`.
    pub(crate) fn record(&self, named: Option<GroupId>, sender: &Sender, outcome: Outcome, at: Instant) {
        let keyspace = named.filter(|keyspace| self.is_of_tenant(*keyspace, sender, outcome));
        if let Outcome::Failed(cause) = outcome {
            self.failures[cause as usize].fetch_add(1, Relaxed);
            if keyspace.is_none() && is_about_access(cause) {
                self.unauthenticated[cause as usize].fetch_add(1, Relaxed);
                lock(&self.strangers).refused_stranger(named, sender.address, cause, at);
            }
        }
        let Some(keyspace) = keyspace else { return };
        let (now_ms, mut shard) = (self.clock_ms(at), self.shard(keyspace));
        if sender.credential.is_some() {
            let clients = shard.clients.entry(keyspace).or_default();
            match outcome {
                Outcome::Failed(cause @ (FailureCause::Certificate | FailureCause::Login)) => {
                    clients.refused(keyspace, sender, cause, at);
                }
                Outcome::Failed(_) => {}
                served => clients.served(keyspace, sender, served != Outcome::Other, at),
            }
        }
        let counters = shard.counters.entry(keyspace).or_insert_with(|| Counters::new(now_ms));
        let slot = &mut counters.slots[0];
        let (count, latency) = match outcome {
            Outcome::Read(latency) => (&mut slot.reads, Some(latency)),
            Outcome::Write(latency) => (&mut slot.writes, Some(latency)),
            Outcome::Login | Outcome::Other => (&mut slot.others, None),
            Outcome::Failed(cause) => (&mut slot.failures[cause as usize], None),
        };
        *count = count.saturating_add(1);
        if let Some(bucket) = latency.map(|latency| &mut slot.latencies[bucket_of(latency)]) {
            *bucket = bucket.saturating_add(1);
        }
        match outcome {
            Outcome::Failed(cause) => counters.failed_ms[cause as usize] = now_ms,
            _ => counters.served = Some(at),
        }
    }

    /// Adds what the listener saw to the record of a handshake that was just [recorded](Self::record) as failed.
    pub(crate) fn explain_refusal(
        &self,
        named: Option<GroupId>,
        sender: &Sender,
        cause: FailureCause,
        evidence: &str,
    ) {
        lock(&self.strangers).explain(named, sender, cause, evidence);
        if let Some(keyspace) = named
            && let Some(clients) = self.shard(keyspace).clients.get_mut(&keyspace)
        {
            clients.explain(named, sender, cause, evidence);
        }
    }

    /// Slides the windows by one slot. Once per window it also extends the histories, with each keyspace's watchers and size
    /// from `gauges`, and drops the counters of idle keyspaces.
    pub(crate) fn advance(&self, gauges: impl Fn(GroupId) -> (usize, u64)) {
        let ends_window = self.advances.fetch_add(1, Relaxed) as usize % SLOTS == SLOTS - 1;
        let now = Instant::now();
        self.advanced_ms.store(self.clock_ms(now), Relaxed);
        lock(&self.strangers).forget_idle(now);
        for shard in &self.shards {
            // Read the gauges without the lock, which requests need.
            let keyspaces: Vec<_> =
                if ends_window { lock(shard).counters.keys().copied().collect() } else { Vec::new() };
            let readings: Vec<_> =
                keyspaces.into_iter().map(|keyspace| (keyspace, gauges(keyspace))).collect();
            let mut shard = lock(shard);
            for (keyspace, reading) in readings {
                shard.counters.entry(keyspace).and_modify(|counters| counters.add_point(reading));
            }
            shard.clients.retain(|_, clients| {
                clients.forget_idle(now);
                !clients.0.is_empty()
            });
            let Shard { counters, idle, .. } = &mut *shard;
            idle.retain(|_, last| now < last.served + USE_KEPT);
            counters.retain(|keyspace, counters| {
                let used = counters.slots.iter().filter(|slot| slot.requests() > slot.failed()).count();
                counters.is_steady |= used >= STEADY_SLOTS;
                counters.slots.rotate_right(1);
                counters.slots[0] = Slot::EMPTY;
                let is_idle = usize::from(counters.idle_points) >= POINTS;
                if let Some(last) = counters.last_use().filter(|_| is_idle) {
                    idle.insert(*keyspace, last);
                }
                !is_idle
            });
        }
    }

    /// Counts a failed request of `pontoon explain` for the store, and for no keyspace or client.
    pub(crate) fn record_probe_failure(&self, cause: FailureCause) {
        self.failures[cause as usize].fetch_add(1, Relaxed);
    }

    /// Reports the last uses of the keyspaces that were served in the last hour.
    pub(crate) fn last_uses(&self) -> SelfReport {
        let (now, mut report) = (Instant::now(), SelfReport::default());
        for shard in &self.shards {
            let shard = lock(shard);
            let active = shard.counters.iter().filter_map(|(keyspace, it)| Some((keyspace, it.last_use()?)));
            // A keyspace that is in use again comes later, and replaces its older time.
            for (keyspace, last) in shard.idle.iter().map(|(keyspace, last)| (keyspace, *last)).chain(active)
            {
                let ago = now.saturating_duration_since(last.served);
                if ago < USE_REPORTED {
                    report.served_seconds_ago.insert(keyspace.0, ago.as_secs() as u32);
                    report.steadily_used.extend(last.was_steady.then_some(keyspace.0));
                }
            }
        }
        report
    }

    /// Returns for each cause the number of failed requests since the store started: all, and those of unauthenticated callers.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (FailureCause, u64, u64)> {
        let counts = FailureCause::ALL.iter().zip(&self.failures).zip(&self.unauthenticated);
        counts
            .map(|((cause, all), unauthenticated)| (*cause, all.load(Relaxed), unauthenticated.load(Relaxed)))
    }

    /// Reports the refused clients, the new credentials, and the credentials of the keyspace `named`. `name_of` returns `None` for
    /// a deleted keyspace.
    pub(crate) fn clients(
        &self,
        named: Option<GroupId>,
        name_of: impl Fn(GroupId) -> Option<String>,
    ) -> Vec<ClientRecord> {
        let now = Instant::now();
        let mut kinds = [lock(&self.strangers).0.clone(), Vec::new(), Vec::new(), Vec::new()];
        for shard in &self.shards {
            for client in lock(shard).clients.values().flat_map(|clients| &clients.0) {
                match client {
                    _ if client.keyspace == named => kinds[1].push(client.clone()),
                    _ if client.is_refused() => kinds[2].push(client.clone()),
                    _ if now < client.first_seen + NEW_CREDENTIAL => kinds[3].push(client.clone()),
                    _ => {}
                }
            }
        }
        let report = |client: Client| {
            let name = client.keyspace.map_or_else(|| Some(String::new()), &name_of)?;
            Some(client.report(name, now))
        };
        let latest = |mut clients: Vec<Client>| {
            clients.sort_by_key(|client| Reverse(client.last_seen()));
            clients.into_iter().filter_map(report).take(CLIENTS_MAX)
        };
        kinds.into_iter().flat_map(latest).collect()
    }

    /// Returns up to `most` keyspaces with the most failures in their windows.
    pub(crate) fn failing(&self, most: usize) -> Vec<GroupId> {
        let mut failing = Vec::new();
        for shard in &self.shards {
            let failed = |counters: &Counters| counters.slots.iter().map(Slot::failed).sum::<u64>();
            let shard = lock(shard);
            let all =
                shard.counters.iter().map(|(keyspace, counters)| (Reverse(failed(counters)), *keyspace));
            failing.extend(all.filter(|(Reverse(failed), _)| *failed > 0));
        }
        failing.sort_unstable();
        failing.into_iter().take(most).map(|(_, keyspace)| keyspace).collect()
    }

    /// Reports the window of the keyspace `name`; only its last use if the keyspace is idle, and `None` without one.
    pub(crate) fn traffic(
        &self,
        keyspace: GroupId,
        name: &str,
        with_history: bool,
    ) -> Option<KeyspaceTraffic> {
        let shard = self.shard(keyspace);
        let (counters, now_ms) = (shard.counters.get(&keyspace), self.clock_ms(Instant::now()));
        let last = counters.and_then(|it| it.last_use()).or_else(|| shard.idle.get(&keyspace).copied());
        let base = KeyspaceTraffic {
            keyspace: name.to_owned(),
            keyspace_id: keyspace.0,
            served_ms_ago: last.map(|last| last.served.elapsed().as_millis() as u64),
            history_interval_ms: SLOTS as u64 * u64::from(SLOT_MS),
            ..KeyspaceTraffic::default()
        };
        let Some(counters) = counters else { return last.map(|_| base) };
        let (window, ago) = (counters.window(), |then_ms: u32| u64::from(now_ms.wrapping_sub(then_ms)));
        let mut failures: Vec<_> = FailureCause::ALL
            .iter()
            .filter(|cause| window.failures[**cause as usize] > 0)
            .map(|cause| FailureCount {
                cause: cause.name().to_owned(),
                count: window.failures[*cause as usize].into(),
                last_ms_ago: ago(counters.failed_ms[*cause as usize]),
            })
            .collect();
        failures.sort_by_key(|failure| Reverse(failure.count));
        let whole_window_ms = ago(self.advanced_ms.load(Relaxed)) + (SLOTS as u64 - 1) * u64::from(SLOT_MS);
        Some(KeyspaceTraffic {
            window_ms: whole_window_ms.min(ago(counters.created_ms)),
            requests: window.requests(),
            p99_us: window.p99_us().into(),
            p90_us: window.p90_us().into(),
            failures,
            history: if with_history { counters.history() } else { Vec::new() },
            ..base
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYSPACE: GroupId = GroupId(7);

    #[test]
    fn an_active_keyspace_takes_less_than_2_kb() {
        assert!(size_of::<Counters>() + 4 * size_of::<(GroupId, Box<Counters>)>() <= 2000);
        assert!(FailureCause::ALL.iter().enumerate().all(|(at, cause)| *cause as usize == at));
    }

    #[test]
    fn counts_move_from_the_window_to_the_history_and_are_then_dropped() {
        let outcomes = Outcomes::default();
        let record = |outcome, times| {
            (0..times)
                .for_each(|_| outcomes.record(Some(KEYSPACE), &Sender::default(), outcome, Instant::now()));
        };
        record(Outcome::Read(Duration::from_micros(100)), 97);
        record(Outcome::Write(Duration::from_millis(20)), 3);
        record(Outcome::Failed(FailureCause::RateLimit), 5);
        let traffic = outcomes.traffic(KEYSPACE, "a", false).unwrap();
        assert_eq!((traffic.requests, traffic.p99_us, traffic.p90_us), (105, 24_576, 96));
        assert_eq!((&*traffic.failures[0].cause, traffic.failures[0].count), ("rate-limit", 5));
        assert_eq!(outcomes.failing(9), [KEYSPACE]);

        (0..SLOTS).for_each(|_| outcomes.advance(|_| (2, 4096)));
        let traffic = outcomes.traffic(KEYSPACE, "a", true).unwrap();
        assert_eq!((traffic.requests, outcomes.failing(9).len()), (0, 0));
        let [point] = &traffic.history[..] else { panic!("{traffic:?}") };
        assert_eq!(
            (point.reads, point.writes, point.failures, point.watchers, point.size_bytes),
            (97, 3, 5, 2, 4096)
        );

        (0..SLOTS * POINTS).for_each(|_| outcomes.advance(|_| (0, 4096)));
        assert!(outcomes.shard(KEYSPACE).counters.is_empty());
        assert!(
            outcomes
                .traffic(KEYSPACE, "a", true)
                .is_some_and(|it| it.served_ms_ago.is_some() && it.history.is_empty())
        );
        let uses = outcomes.last_uses();
        assert_eq!((uses.served_seconds_ago.len(), uses.steadily_used.len()), (1, 0));
        assert_eq!(outcomes.failures().map(|(_, count, _)| count).sum::<u64>(), 5);
    }
}
