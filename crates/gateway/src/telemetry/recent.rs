//! This store's statistics for the last minute: request and sync latencies, and the groups with the most writes.
//!
//! Histograms are cumulative since the process started. This module samples them periodically and reports the difference.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use pontoon_cluster::diagnosis::Explanation;
use pontoon_measure::Times;
use pontoon_node::{ChangedGroups, Node};
use pontoon_proto::v1 as api;
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::telemetry::latency::{Effect, RequestTimes};
use crate::tenancy::Snapshot;

/// The sampling interval.
const NOTED_EVERY: Duration = Duration::from_secs(5);
/// The number of samples kept: those of one minute, plus the one before.
const NOTES: usize = 13;
/// Groups are numerous, so they are sampled only once per this many samples.
const GROUPS_EVERY: usize = 6;

/// The most keyspaces whose queueing time is reported separately.
const QUEUED_KEYSPACES_MAX: usize = 20;

/// A sample of the cumulative histograms.
#[derive(Clone, Debug)]
struct Note {
    at: Instant,
    times: [Times; 3],
    waits: Snapshot,
}

/// The admin API's names for the entries of `Note::times`.
const NAMES: [&str; 3] = ["write", "read", "sync"];

/// The groups that changed in the last completed interval, with their commit indexes before the change.
#[derive(Debug)]
struct Progress {
    began: Instant,
    ended: Instant,
    commits: GroupMap<LogIndex>,
}

/// Samples the statistics of one store periodically.
#[derive(Debug)]
pub struct Lately {
    node: Node,
    requests: RequestTimes,
    notes: Mutex<VecDeque<Note>>,
    /// The last completed interval. Including it makes each report cover at least half a minute.
    groups: Mutex<Progress>,
    /// The groups that changed since that interval ended.
    changed: ChangedGroups,
}

impl Lately {
    /// Creates the sampler and takes the first sample.
    pub fn new(node: Node, requests: RequestTimes) -> Arc<Self> {
        let (now, changed) = (Instant::now(), node.changed_groups());
        let groups = Mutex::new(Progress { began: now, ended: now, commits: GroupMap::default() });
        let lately = Self { node, requests, notes: Mutex::default(), groups, changed };
        lately.note();
        Arc::new(lately)
    }

    /// Runs the sampling loop forever.
    pub async fn watch(self: Arc<Self>) {
        for n in 1_usize.. {
            tokio::time::sleep(NOTED_EVERY).await;
            self.note();
            if n.is_multiple_of(GROUPS_EVERY) {
                self.note_groups();
            }
        }
    }

    fn now(&self) -> Note {
        let times =
            [self.requests.of(Effect::Write), self.requests.of(Effect::Read), self.node.log().sync_times()];
        Note { at: Instant::now(), times, waits: self.requests.fair_queue().waits().snapshot() }
    }

    fn note(&self) {
        let mut notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        notes.push_back(self.now());
        if notes.len() > NOTES
            && let Some(oldest) = notes.pop_front()
        {
            // A keyspace that queues again starts a new histogram, which must not be compared with the old one.
            for idle in self.requests.fair_queue().waits().forget_idle(&oldest.waits) {
                for note in notes.iter_mut() {
                    note.waits.by_keyspace.remove(&idle);
                }
            }
        }
    }

    /// Returns the current state, and the oldest one within the last minute.
    fn now_and_before(&self) -> (Note, Note) {
        let notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.now();
        let before = notes.front().unwrap_or(&now).clone();
        (now, before)
    }

    /// Returns the keyspaces that queued longest within the last minute, with their waits.
    pub(crate) fn queued(&self) -> Vec<(GroupId, Times)> {
        let (now, before) = self.now_and_before();
        now.waits.longest_since(&before.waits, QUEUED_KEYSPACES_MAX)
    }

    fn note_groups(&self) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        *groups = Progress { began: groups.ended, ended: Instant::now(), commits: self.changed.take() };
    }

    /// Returns the latencies of writes, reads and syncs, and the time spent in the fair queue: in total, and for the keyspaces that
    /// queued longest.
    pub fn latencies(&self) -> Vec<api::Latency> {
        let (now, before) = self.now_and_before();
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let latency = |what: String, now_: &Times, lately: Times| api::Latency {
            what,
            count: now_.count(),
            window_ms: millis(now.at - before.at),
            window_count: lately.count(),
            p50_us: micros(lately.quantile(0.5)),
            p99_us: micros(lately.quantile(0.99)),
            steps: now_.steps().to_vec(),
        };
        let totals = NAMES.into_iter().zip(now.times.iter().zip(&before.times));
        let totals = totals.chain([(Explanation::QUEUE_LATENCY, (&now.waits.all, &before.waits.all))]);
        let totals = totals.map(|(what, (all, earlier))| latency(what.to_owned(), all, all.since(earlier)));
        let queued = now.waits.longest_since(&before.waits, QUEUED_KEYSPACES_MAX).into_iter();
        let queued = queued.map(|(group, lately)| {
            latency(Explanation::queue_latency_name(group.0), &now.waits.by_keyspace[&group], lately)
        });
        totals.chain(queued).collect()
    }

    /// The groups led here that were written to most, the busiest first.
    pub fn busiest(&self, most: usize) -> Vec<(GroupId, u64, Duration)> {
        let groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        let (window, mut commits) = (groups.began.elapsed(), self.changed.peek());
        commits.extend(&groups.commits);
        let mut busy: Vec<_> = commits
            .iter()
            .filter_map(|(group, commit)| {
                let entries = self.node.progress(*group)?.0.0.saturating_sub(commit.0);
                (entries > 0 && self.node.leads(*group)).then_some((*group, entries, window))
            })
            .collect();
        busy.sort_by_key(|(group, entries, _)| (std::cmp::Reverse(*entries), *group));
        busy.truncate(most);
        busy
    }
}

/// Converts a duration to milliseconds, the admin API's unit.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
