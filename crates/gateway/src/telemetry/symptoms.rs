//! Measures this store's symptoms of the last minutes: slow and failed calls, pauses, and the state of its links.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use pontoon_common::proxy_variables;
use pontoon_node::Node;
use pontoon_proto::FailureCause;
use pontoon_proto::v1::{CallInterval, LinkSymptoms, Pause, Symptoms};
use pontoon_raft_core::types::StoreId;
use pontoon_transport::internal as links;

use crate::telemetry::outcomes::Outcome;
use crate::telemetry::units::millis;

const SLOW: Duration = Duration::from_millis(500);
/// The number of completed intervals that are kept, which is a minute.
const INTERVALS_MAX: usize = 12;
const PAUSES_KEPT: Duration = Duration::from_secs(180);
const BREAKS_KEPT: Duration = Duration::from_secs(60);
/// A link is interrupted while a probe has waited this long.
const PROBE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Trouble within this time after the last belongs to the same interruption.
const BREAK_GAP: Duration = Duration::from_secs(2);

/// The recent interruptions of one link.
#[derive(Debug, Default)]
struct Breaks {
    disconnections: u64,
    began: VecDeque<Instant>,
    last_trouble: Option<Instant>,
}

impl Breaks {
    fn sample(&mut self, disconnections: u64, is_unanswered: bool, now: Instant) {
        self.began.retain(|at| now - *at < BREAKS_KEPT);
        let has_closed = std::mem::replace(&mut self.disconnections, disconnections) < disconnections;
        if has_closed || is_unanswered {
            // Connections that close all the time are many interruptions. One long silence is not.
            let since = if is_unanswered { self.last_trouble } else { self.began.back().copied() };
            if since.is_none_or(|at| now - at >= BREAK_GAP) {
                self.began.push_back(now);
            }
            self.last_trouble = Some(now);
        }
    }
}

#[derive(Debug, Default)]
struct Past {
    /// The completed intervals, newest first.
    intervals: VecDeque<CallInterval>,
    /// The end and the length of each pause.
    pauses: VecDeque<(Instant, Duration)>,
    /// Each link's delivered bytes at the end of the last interval, and its rate within that interval.
    links: BTreeMap<StoreId, (u64, u64)>,
    breaks: BTreeMap<StoreId, Breaks>,
}

/// The symptoms of one store.
#[derive(Debug, Default)]
pub(crate) struct Experience {
    calls: AtomicU32,
    slow: AtomicU32,
    failed: AtomicU32,
    past: Mutex<Past>,
}

impl Experience {
    fn past(&self) -> MutexGuard<'_, Past> {
        self.past.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a small call.
    pub(super) fn record(&self, outcome: Outcome) {
        self.calls.fetch_add(1, Relaxed);
        let bad = match outcome {
            Outcome::Read(took) | Outcome::Write(took) if took >= SLOW => &self.slow,
            Outcome::Failed(FailureCause::NoLeader | FailureCause::Timeout | FailureCause::Internal) => {
                &self.failed
            }
            _ => return,
        };
        bad.fetch_add(1, Relaxed);
    }

    /// Records a pause that has just ended.
    pub(super) fn paused(&self, length: Duration) {
        self.past().pauses.push_back((Instant::now(), length));
    }

    /// Looks for interruptions of the links. Call it several times a second.
    pub(super) fn sample_links(&self, node: &Node) {
        let (mut past, transport, now) = (self.past(), node.transport(), Instant::now());
        let peers = links::peers(transport);
        past.breaks.retain(|store, _| peers.contains(store));
        for store in peers {
            let is_unanswered = links::is_unanswered(transport, store, PROBE_WAIT_MAX);
            past.breaks.entry(store).or_default().sample(
                links::trouble(transport, store).disconnections,
                is_unanswered,
                now,
            );
        }
    }

    fn current(&self, read: fn(&AtomicU32) -> u32) -> CallInterval {
        CallInterval { calls: read(&self.calls), slow: read(&self.slow), failed: read(&self.failed) }
    }

    /// Ends an interval of this length.
    pub(super) fn advance(&self, node: &Node, length: Duration) {
        let (mut past, transport) = (self.past(), node.transport());
        past.intervals.truncate(INTERVALS_MAX - 1);
        past.intervals.push_front(self.current(|count| count.swap(0, Relaxed)));
        past.pauses.retain(|(ended, _)| ended.elapsed() < PAUSES_KEPT);
        let measure = |store| {
            let (now, before) = (links::trouble(transport, store).delivered_bytes, past.links.get(&store));
            (store, (now, now.saturating_sub(before.map_or(0, |it| it.0)) * 1000 / millis(length).max(1)))
        };
        past.links = links::peers(transport).into_iter().map(measure).collect();
    }

    pub(super) fn report(&self, node: &Node) -> Symptoms {
        let (past, transport) = (self.past(), node.transport());
        let link = |store: StoreId| {
            let trouble = links::trouble(transport, store);
            let breaks = past.breaks.get(&store).into_iter().flat_map(|it| &it.began);
            LinkSymptoms {
                store: store.0,
                late_probes: trouble.late_probes.into(),
                late_ms_ago: trouble.late_ago.map(millis),
                breaks_ms_ago: breaks.map(|at| millis(at.elapsed())).collect(),
                log_down_ms: millis(trouble.log_down_for),
                sent_bytes_per_second: past.links.get(&store).map_or(0, |(_, rate)| *rate),
                queued_bytes: trouble.waiting_bytes as u64,
            }
        };
        let pause = |(ended, length): &(Instant, Duration)| Pause {
            ms_ago: millis(ended.elapsed()),
            duration_ms: millis(*length),
        };
        Symptoms {
            pauses: past.pauses.iter().map(pause).collect(),
            calls: [self.current(|count| count.load(Relaxed))]
                .into_iter()
                .chain(past.intervals.iter().copied())
                .collect(),
            links: links::peers(transport).into_iter().map(link).collect(),
            proxy_variables: proxy_variables(),
            ..Symptoms::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples a link four times a second for 20 s, and returns the number of its interruptions.
    fn count(state: impl Fn(u32) -> (u64, bool)) -> usize {
        let (mut breaks, start) = (Breaks::default(), Instant::now());
        for tick in 0..80 {
            let (disconnections, is_unanswered) = state(tick);
            breaks.sample(disconnections, is_unanswered, start + tick * Duration::from_millis(250));
        }
        breaks.began.len()
    }

    #[test]
    fn one_outage_is_one_interruption_and_recurring_trouble_is_many() {
        assert_eq!(count(|_| (0, false)), 0);
        assert_eq!(count(|tick| (u64::from(tick > 10) + u64::from(tick > 12), false)), 1, "a restart");
        assert_eq!(count(|tick| (0, tick > 10)), 1, "a long silence");
        assert_eq!(count(|tick| (0, tick % 24 >= 18)), 3, "a flapping link");
        assert_eq!(count(|tick| (tick.into(), false)), 10, "resets");
    }
}
