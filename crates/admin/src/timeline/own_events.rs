//! The events that only this store can see: its starts and pauses, the elections that it wins, and large deletions.

use std::time::{Duration, Instant};

use pontoon_common::diagnosis::time;
use pontoon_common::{Event, EventKind, now_ms};
use pontoon_gateway::Timeline;
use pontoon_gateway::recent::millis;
use pontoon_kv::internal::LargeDeletion;
use pontoon_node::internal::elections_won;
use pontoon_registry::AUDIT_NAME;

use crate::AdminService;

const TICK: Duration = Duration::from_millis(250);
const TICKS_PER_SETTLEMENT: u64 = 4;
const TICKS_PER_CLEANUP: u64 = 240;
/// A tick that is this late shows a pause. Only a long pause is an event.
const PAUSE_MIN: Duration = Duration::from_millis(300);
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// A burst has at least this many elections. It ends after this time without one, and is reported after `BURST_MAX` in any case.
const BURST_ELECTIONS_MIN: u64 = 3;
const BURST_GAP: Duration = Duration::from_secs(5);
const BURST_MAX: Duration = Duration::from_secs(60);
/// A deletion is large from this many keys on, or from this fraction of its keyspace.
const LARGE_KEYS: u64 = 100;
const LARGE_DIVISOR: u64 = 10;
/// Deletions that a store applies this soon after its start are replays.
const REPLAY_MAX: Duration = Duration::from_secs(1);

/// Finds bursts in the count of the elections that a store has won.
#[derive(Debug, Default)]
struct Bursts {
    won: u64,
    /// The times of the first and the last election of the current burst, and the count before it.
    current: Option<(Instant, Instant, u64)>,
}

impl Bursts {
    /// Returns the start, the length and the size of a burst that has ended.
    fn update(&mut self, won: u64, now: Instant) -> Option<(Instant, Duration, u64)> {
        if won > self.won {
            self.current.get_or_insert((now, now, self.won)).1 = now;
            self.won = won;
        }
        let (first, last, before) =
            self.current.take_if(|(first, last, _)| now >= *last + BURST_GAP || now >= *first + BURST_MAX)?;
        (won - before >= BURST_ELECTIONS_MIN).then(|| (first, last - first + TICK, won - before))
    }
}

fn at(when: Instant, event: Event) -> Event {
    Event { at_ms: now_ms().saturating_sub(millis(when.elapsed())), ..event }
}

/// Describes a run of deletions, if it is large and this store leads its keyspace.
async fn deletion(admin: &AdminService, run: LargeDeletion) -> Option<Event> {
    let LargeDeletion { group, began, revision, keys } = run;
    let keyspace = admin.store.directory.keyspace(group).filter(|_| admin.store.node.leads(group))?;
    let name = admin.registry().group(group).map(|it| it.name.clone()).filter(|name| name != AUDIT_NAME)?;
    let left = tokio::task::spawn_blocking(move || keyspace.usage().ok()).await.ok()??.keys;
    let text = format!("{name} lost {keys} keys after revision {revision}, and has {left}");
    let event = Event {
        keyspace: name,
        keyspace_id: group.0,
        revision,
        keys,
        ..Event::new(EventKind::Deletion, text)
    };
    (keys >= LARGE_KEYS || keys >= (keys + left) / LARGE_DIVISOR).then(|| at(began, event))
}

pub(super) async fn run(admin: &AdminService, timeline: &Timeline) {
    let (name, started, mut bursts) = (&admin.store.header.name, Instant::now(), Bursts::default());
    let own = |kind, text| Event { stores: vec![name.clone()], ..Event::new(kind, text) };
    let is_restart = admin.store.node.identity().start > 1;
    if is_restart {
        let is_unclean = admin.health.starts.report(now_ms()).last().is_some_and(|start| start.is_unclean);
        let after = if is_unclean { "it was killed or crashed" } else { "a shutdown" };
        timeline.record(own(EventKind::StoreStarted, format!("{name} started again after {after}")));
    }
    let mut woken = started;
    for tick in 0..u64::MAX {
        if tick.is_multiple_of(TICKS_PER_SETTLEMENT) {
            let runs = admin.store.engine.accounts().settle().into_iter();
            for run in runs.filter(|run| !is_restart || run.began >= started + REPLAY_MAX) {
                let (admin, timeline) = (admin.clone(), timeline.clone());
                tokio::spawn(async move { deletion(&admin, run).await.map(|event| timeline.record(event)) });
            }
        }
        if tick % TICKS_PER_CLEANUP == TICKS_PER_CLEANUP - 1 {
            let registry = admin.registry();
            admin.store.engine.accounts().retain(|group| !registry.is_deleted(group));
        }
        tokio::time::sleep(TICK).await;
        let before = std::mem::replace(&mut woken, Instant::now());
        let length = (woken - before).saturating_sub(TICK / 2);
        if woken - before >= TICK + PAUSE_MIN {
            admin.lately.paused(length);
        } else {
            // After a pause, the responses to probes have not been read yet.
            admin.lately.sample_links();
        }
        if woken - before >= TICK + LONG_PAUSE {
            timeline.record(at(
                before,
                own(EventKind::StorePaused, format!("{name} did not run for {}", time(millis(length)))),
            ));
        }
        if let Some((first, length, count)) = bursts.update(elections_won(&admin.store.node), woken) {
            let text = format!("{name} won {count} elections within {}", time(millis(length)));
            timeline.record(at(first, own(EventKind::Elections, text)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_reported_once_and_single_elections_are_not() {
        let (mut bursts, start) = (Bursts::default(), Instant::now());
        let counts = [(0, 1), (6, 1), (10, 3), (12, 9), (16, 9), (17, 9), (30, 9)];
        let found = counts
            .map(|(second, won)| bursts.update(won, start + Duration::from_secs(second)).map(|it| it.2));
        assert_eq!(found, [None, None, None, None, None, Some(8), None]);
    }
}
