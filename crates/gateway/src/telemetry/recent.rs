//! This store's statistics for the last minute: request and sync latencies, and the groups with the most writes.
//!
//! Histograms are cumulative since the process started. This module samples them periodically and reports the difference.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use pontoon_cluster::StoreHandle;
use pontoon_common::diagnosis::{Explanation, REQUEST_SLOTS, WATCHER_SLOTS};
use pontoon_measure::Times;
use pontoon_node::internal::ChangedGroups;
use pontoon_proto::v1 as api;
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{GroupId, LogIndex};
use pontoon_registry::Registry;

use crate::telemetry::cpu::{CpuClock, Totals};
use crate::telemetry::latency::{Effect, RequestTimes};
use crate::telemetry::outcomes::SLOT_INTERVAL;
pub use crate::telemetry::units::millis;
use crate::tenancy::Snapshot;

/// The interval between two samples of the latency histograms.
const SAMPLE_INTERVAL: Duration = SLOT_INTERVAL;
/// The number of histogram samples kept: 12 intervals of five seconds span one minute.
const SAMPLES_MAX: usize = 13;
/// A store has many groups, so their commit indexes are sampled only once per this many samples of the
/// latency histograms.
const SAMPLES_PER_GROUP_SAMPLE: usize = 6;

/// The most keyspaces whose queueing time is reported separately.
const QUEUED_KEYSPACES_MAX: usize = 20;

/// The most keyspaces with failed requests in one health report.
const FAILING_KEYSPACES_MAX: usize = 100;

/// A sample of the cumulative histograms.
#[derive(Clone, Debug)]
struct Sample {
    at: Instant,
    times: [Times; 4],
    waits: Snapshot,
}

/// The admin API's names for the entries of `Sample::times`.
const NAMES: [&str; 4] = ["write", "read", "sync", "apply"];

/// The groups that changed in the last completed sampling interval, with their commit indexes before the
/// change.
#[derive(Debug)]
struct Progress {
    began: Instant,
    ended: Instant,
    commits: GroupMap<LogIndex>,
}

/// The latencies and busiest groups of one store over the last minute, computed from periodic samples.
#[derive(Debug)]
pub struct RecentStats {
    store: StoreHandle,
    requests: RequestTimes,
    samples: Mutex<VecDeque<Sample>>,
    /// The CPU clock, and its reading at each of `samples`. A reading opens two files for each thread, so only
    /// [`Self::cpu`] takes a fresh one.
    cpu: Mutex<(CpuClock, VecDeque<Totals>)>,
    /// The groups whose commit index advanced between the last two samples of the commit indexes. A report adds
    /// them to the groups that have changed since, so that it covers at least half a minute.
    groups: Mutex<Progress>,
    /// The groups that have changed since their commit indexes were last sampled into `groups`.
    changed: ChangedGroups,
}

impl RecentStats {
    /// Creates the statistics, and takes the first sample of the latency histograms.
    pub fn new(store: StoreHandle, requests: RequestTimes) -> Arc<Self> {
        let (now, changed) = (Instant::now(), store.node.changed_groups());
        let groups = Mutex::new(Progress { began: now, ended: now, commits: GroupMap::default() });
        let recent =
            Self { store, requests, samples: Mutex::default(), cpu: Mutex::default(), groups, changed };
        recent.sample();
        Arc::new(recent)
    }

    /// Periodically samples the latency histograms, the CPU clock, the groups' commit indexes, and the watchers and sizes of the active
    /// keyspaces. Runs forever.
    pub async fn watch(self: Arc<Self>) {
        self.sample_cpu();
        for n in 1..usize::MAX {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.requests.calls.outcomes.advance(|group| {
                self.store
                    .directory
                    .keyspace(group)
                    .map_or((0, 0), |keyspace| (keyspace.watch_count(), keyspace.size_bytes()))
            });
            self.requests.calls.experience.advance(&self.store.node, SAMPLE_INTERVAL);
            self.sample_cpu();
            self.sample();
            if n.is_multiple_of(SAMPLES_PER_GROUP_SAMPLE) {
                self.sample_groups();
            }
        }
    }

    fn now(&self) -> Sample {
        let (requests, node) = (&self.requests, &self.store.node);
        Sample {
            at: Instant::now(),
            times: [
                requests.of(Effect::Write),
                requests.of(Effect::Read),
                node.log().sync_times(),
                node.apply_times(),
            ],
            waits: requests.fair_queue().waits().snapshot(),
        }
    }

    fn sample_cpu(&self) {
        let (clock, readings) = &mut *self.cpu.lock().unwrap_or_else(PoisonError::into_inner);
        readings.push_back(clock.read());
        if readings.len() > SAMPLES_MAX {
            readings.pop_front();
        }
    }

    fn sample(&self) {
        let mut samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        samples.push_back(self.now());
        if samples.len() > SAMPLES_MAX
            && let Some(oldest) = samples.pop_front()
        {
            // Remove idle keyspaces from the retained samples too. If such a keyspace queues again, it starts a
            // new histogram, from which the old samples must not be subtracted.
            for idle in self.requests.fair_queue().waits().forget_idle(&oldest.waits) {
                for sample in samples.iter_mut() {
                    sample.waits.by_keyspace.remove(&idle);
                }
            }
        }
    }

    /// Returns a fresh sample of the histograms, and the oldest sample within the last minute.
    fn now_and_before(&self) -> (Sample, Sample) {
        let samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.now();
        let before = samples.front().unwrap_or(&now).clone();
        (now, before)
    }

    /// Returns the keyspaces whose requests waited longest in the fair queue within the last minute, with
    /// their wait times.
    pub(crate) fn queued(&self) -> Vec<(GroupId, Times)> {
        let (now, before) = self.now_and_before();
        now.waits.longest_since(&before.waits, QUEUED_KEYSPACES_MAX)
    }

    fn sample_groups(&self) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        *groups = Progress { began: groups.ended, ended: Instant::now(), commits: self.changed.take() };
    }

    /// Returns the latencies of writes, reads, syncs and applies, and the time spent in the fair queue: in total, and for the keyspaces that
    /// queued longest.
    pub fn latencies(&self) -> Vec<api::Latency> {
        let (now, before) = self.now_and_before();
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let latency = |what: String, total: &Times, recent: Times| api::Latency {
            what,
            count: total.count(),
            window_ms: millis(now.at - before.at),
            window_count: recent.count(),
            p50_us: micros(recent.quantile(0.5)),
            p99_us: micros(recent.quantile(0.99)),
            steps: total.steps().to_vec(),
            fifth_slowest_us: Some(micros(fifth_slowest(&recent))),
        };
        let totals = NAMES.into_iter().zip(now.times.iter().zip(&before.times));
        let totals = totals.chain([(Explanation::QUEUE_LATENCY, (&now.waits.all, &before.waits.all))]);
        let totals = totals.map(|(what, (all, earlier))| latency(what.to_owned(), all, all.since(earlier)));
        let queued = now.waits.longest_since(&before.waits, QUEUED_KEYSPACES_MAX).into_iter();
        let queued = queued.map(|(group, recent)| {
            latency(Explanation::queue_latency_name(group.0), &now.waits.by_keyspace[&group], recent)
        });
        totals.chain(queued).collect()
    }

    /// Returns the recent requests of this store's clients to the keyspace `named`, with its history, and to the keyspaces with
    /// the most failures.
    pub fn traffic(&self, registry: &Registry, named: Option<GroupId>) -> Vec<api::KeyspaceTraffic> {
        let outcomes = &self.requests.calls.outcomes;
        let failing =
            outcomes.failing(FAILING_KEYSPACES_MAX).into_iter().filter(|group| Some(*group) != named);
        let traffic = |group| {
            let record = registry.group(group).filter(|record| record.retired.is_none())?;
            outcomes.traffic(group, &record.name, Some(group) == named)
        };
        named.into_iter().chain(failing).filter_map(traffic).collect()
    }

    /// Returns what the store remembers of refused clients, of new credentials, and of those of the keyspace `named`.
    pub fn clients(&self, registry: &Registry, named: Option<GroupId>) -> Vec<api::ClientRecord> {
        let name_of =
            |group| Some(registry.group(group).filter(|record| record.retired.is_none())?.name.clone());
        self.requests.calls.outcomes.clients(named, name_of)
    }

    /// Returns what the store and its clients have experienced.
    pub fn symptoms(&self) -> api::Symptoms {
        self.requests.calls.experience.report(&self.store.node)
    }

    /// Records that the process has not run for this long.
    pub fn paused(&self, length: Duration) {
        self.requests.calls.experience.paused(length);
    }

    /// Looks for interruptions of the links. Call it several times a second.
    pub fn sample_links(&self) {
        self.requests.calls.experience.sample_links(&self.store.node);
    }

    /// Returns a self-report with only the last uses of the keyspaces.
    pub fn last_uses(&self) -> api::SelfReport {
        self.requests.calls.outcomes.last_uses()
    }

    /// Returns the name, the use and the limit of the pools that long-lived streams fill. The limit is the use at which the
    /// largest tenant is rejected, so it is below the capacity.
    pub fn stream_pools(&self) -> impl Iterator<Item = (&'static str, usize, usize)> {
        let pools = self
            .requests
            .pools
            .get()
            .map(|it| [(REQUEST_SLOTS, &it.requests), (WATCHER_SLOTS, &it.watchers)]);
        pools.into_iter().flatten().map(|(what, pool)| {
            let (used, limit) = pool.used_and_limit();
            (what, used, limit)
        })
    }

    /// Returns how long the store's threads have run and waited for a CPU; `None` if the kernel does not report that.
    pub fn cpu(&self) -> Option<api::CpuTimes> {
        let (clock, readings) = &mut *self.cpu.lock().unwrap_or_else(PoisonError::into_inner);
        let (now, before) = (clock.read(), readings.front()?);
        let [running, waiting, turns] = std::array::from_fn(|at| now[at] - before[at]);
        (turns > 0).then_some(api::CpuTimes { running_us: running / 1000, waiting_us: waiting / 1000, turns })
    }

    /// Returns the `most` groups with the most recent writes among those led by this store, busiest first.
    /// Each item is the group, its number of committed entries, and the length of the measured window.
    pub fn busiest(&self, most: usize) -> Vec<(GroupId, u64, Duration)> {
        let groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        let (window, mut commits) = (groups.began.elapsed(), self.changed.peek());
        commits.extend(&groups.commits);
        let mut busy: Vec<_> = commits
            .iter()
            .filter_map(|(group, commit)| {
                let entries = self.store.node.progress(*group)?.0.0.saturating_sub(commit.0);
                (entries > 0 && self.store.node.leads(*group)).then_some((*group, entries, window))
            })
            .collect();
        busy.sort_by_key(|(group, entries, _)| (std::cmp::Reverse(*entries), *group));
        busy.truncate(most);
        busy
    }
}

/// Returns the fifth largest sample, or zero if there are fewer.
fn fifth_slowest(times: &Times) -> Duration {
    match times.count() {
        ..5 => Duration::ZERO,
        // `quantile` rounds the rank up.
        count => times.quantile((count as f64 - 4.5) / count as f64),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_measure::Histogram;

    use super::*;

    #[test]
    fn four_stalls_do_not_raise_the_fifth_slowest() {
        for fast in [0, 30, 100_000] {
            let histogram = Histogram::default();
            (0..fast).for_each(|_| histogram.record(Duration::from_millis(3)));
            for stalls in 1..=5 {
                histogram.record(Duration::from_millis(400));
                assert_eq!(fifth_slowest(&histogram.times()) > Duration::from_millis(100), stalls == 5);
            }
        }
    }
}
