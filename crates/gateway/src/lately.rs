//! What has happened on this store within the last minute: how long requests and syncs took, and which groups were written to.
//!
//! Histograms count from the start of the process on. Now and then it is noted how they were, and the difference is what is told.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use pontoon_measure::Times;
use pontoon_node::{ChangedGroups, Node};
use pontoon_proto::v1 as api;
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::times::{Effect, RequestTimes};

/// How often it is noted how things are.
const NOTED_EVERY: Duration = Duration::from_secs(5);
/// As many notes as fit into a minute, and the one before them.
const NOTES: usize = 13;
/// Groups are many, and looked at more rarely: so many notes later.
const GROUPS_EVERY: usize = 6;

/// How things were at one moment.
#[derive(Clone, Debug)]
struct Note {
    at: Instant,
    times: [Times; 3],
}

/// What the times are of, as the admin API names it.
const NAMES: [&str; 3] = ["write", "read", "sync"];

/// The groups that changed in the last stretch that is over, and how far they were before.
#[derive(Debug)]
struct Progress {
    began: Instant,
    ended: Instant,
    commits: GroupMap<LogIndex>,
}

/// Looks at one store now and then.
#[derive(Debug)]
pub struct Lately {
    node: Node,
    requests: RequestTimes,
    notes: Mutex<VecDeque<Note>>,
    /// So what is told is of half a minute at least.
    groups: Mutex<Progress>,
    /// Since then.
    changed: ChangedGroups,
}

impl Lately {
    /// Takes the first notes.
    pub fn new(node: Node, requests: RequestTimes) -> Arc<Self> {
        let (now, changed) = (Instant::now(), node.changed_groups());
        let groups = Mutex::new(Progress { began: now, ended: now, commits: GroupMap::default() });
        let lately = Self { node, requests, notes: Mutex::default(), groups, changed };
        lately.note();
        Arc::new(lately)
    }

    /// Takes notes, for ever.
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
        Note { at: Instant::now(), times }
    }

    fn note(&self) {
        let mut notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        notes.push_back(self.now());
        if notes.len() > NOTES {
            notes.pop_front();
        }
    }

    fn note_groups(&self) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        *groups = Progress { began: groups.ended, ended: Instant::now(), commits: self.changed.take() };
    }

    /// How long things take.
    pub fn latencies(&self) -> Vec<api::Latency> {
        let now = self.now();
        let before = self.notes.lock().unwrap_or_else(PoisonError::into_inner).front().cloned();
        let before = before.unwrap_or_else(|| now.clone());
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let latency = |((what, now_), before_): ((&str, &Times), &Times)| {
            let lately = now_.since(before_);
            api::Latency {
                what: what.to_owned(),
                count: now_.count(),
                window_ms: millis(now.at - before.at),
                window_count: lately.count(),
                p50_us: micros(lately.quantile(0.5)),
                p99_us: micros(lately.quantile(0.99)),
                steps: now_.steps().to_vec(),
            }
        };
        NAMES.into_iter().zip(&now.times).zip(&before.times).map(latency).collect()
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

/// As the admin API tells times.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
