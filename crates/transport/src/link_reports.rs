//! The recent quality of the links, which stores exchange in their probes. Leaders are placed by it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::StoreId;
use tokio::time::Instant;

/// A round-trip time is the minimum of this many probes, so that a busy CPU does not look like a long distance.
const SAMPLES: usize = 4;
/// A disk or a link is unsteady after this many episodes of trouble within [`WINDOW`]. One restart must not count.
const EPISODES_MIN: usize = 3;
const WINDOW: Duration = Duration::from_secs(180);
/// Trouble within this time after the last belongs to the same episode.
const EPISODE_GAP: Duration = Duration::from_secs(10);
/// The most round-trip times that are taken from one report.
const STORES_MAX: usize = 1024;

/// A store's report on its links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkReport {
    /// The recent round-trip time to each peer. That of an unreachable peer is the last known one.
    pub round_trips: BTreeMap<StoreId, Duration>,
    /// Whether the store's disk, or all of its links, have failed repeatedly in the last minutes.
    pub is_unsteady: bool,
    /// Always `None`.
    #[deprecated(note = "stores no longer report their client connections")]
    pub client_connections: Option<u32>,
}

impl LinkReport {
    pub(crate) fn write_to(&self, frame: &mut pb::LaneFrame) {
        let micros = |time: &Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        frame.measured_stores = self.round_trips.keys().map(|store| store.0).collect();
        frame.round_trips_us = self.round_trips.values().map(micros).collect();
        frame.unsteady = self.is_unsteady;
    }

    pub(crate) fn read_from(frame: &pb::LaneFrame) -> Option<Self> {
        frame.ping?;
        let pairs = frame.measured_stores.iter().zip(&frame.round_trips_us).take(STORES_MAX);
        let pairs = pairs.map(|(store, micros)| (StoreId(*store), Duration::from_micros((*micros).into())));
        Some(Self { round_trips: pairs.collect(), is_unsteady: frame.unsteady, ..Self::default() })
    }
}

/// The ends of the latest episodes of trouble.
#[derive(Debug, Default)]
struct Episodes(VecDeque<Instant>);

impl Episodes {
    fn note(&mut self, now: Instant) {
        if self.0.back().is_some_and(|last| now < *last + EPISODE_GAP) {
            self.0.pop_back();
        } else if self.0.len() == EPISODES_MIN {
            self.0.pop_front();
        }
        self.0.push_back(now);
    }

    fn are_frequent(&self, now: Instant) -> bool {
        self.0.len() == EPISODES_MIN && self.0.iter().all(|at| now < *at + WINDOW)
    }
}

#[derive(Debug, Default)]
struct Link {
    samples: VecDeque<Duration>,
    breaks: Episodes,
    report: LinkReport,
}

#[derive(Debug, Default)]
struct State {
    links: BTreeMap<StoreId, Link>,
    disk: Episodes,
}

impl State {
    /// Returns whether this store is the likely cause of broken links: it has several, and all of them keep breaking.
    fn all_links_break(&self, now: Instant) -> bool {
        self.links.len() > 1 && self.links.values().all(|link| link.breaks.are_frequent(now))
    }
}

/// This store's measurements, and the reports of its peers.
#[derive(Debug, Default)]
pub(crate) struct LinkReports(Mutex<State>);

impl LinkReports {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn measured(&self, store: StoreId, round_trip: Duration) {
        let mut state = self.lock();
        let samples = &mut state.links.entry(store).or_default().samples;
        samples.truncate(SAMPLES - 1);
        samples.push_front(round_trip);
    }

    pub(crate) fn broke(&self, store: StoreId, now: Instant) {
        self.lock().links.entry(store).or_default().breaks.note(now);
    }

    pub(crate) fn note_disk_trouble(&self, now: Instant) {
        self.lock().disk.note(now);
    }

    pub(crate) fn received(&self, store: StoreId, report: LinkReport) {
        self.lock().links.entry(store).or_default().report = report;
    }

    pub(crate) fn forget(&self, store: StoreId) {
        self.lock().links.remove(&store);
    }

    pub(crate) fn round_trip(&self, store: StoreId) -> Option<Duration> {
        self.lock().links.get(&store)?.samples.iter().min().copied()
    }

    pub(crate) fn own(&self) -> LinkReport {
        let (state, now) = (self.lock(), Instant::now());
        let fastest = |(store, link): (&StoreId, &Link)| Some((*store, *link.samples.iter().min()?));
        LinkReport {
            round_trips: state.links.iter().filter_map(fastest).collect(),
            is_unsteady: state.disk.are_frequent(now) || state.all_links_break(now),
            ..LinkReport::default()
        }
    }

    pub(crate) fn of(&self, store: StoreId) -> LinkReport {
        let (state, now) = (self.lock(), Instant::now());
        let Some(link) = state.links.get(&store) else { return LinkReport::default() };
        let breaks = link.breaks.are_frequent(now) && !state.all_links_break(now);
        LinkReport { is_unsteady: link.report.is_unsteady || breaks, ..link.report.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: [StoreId; 2] = [StoreId(2), StoreId(3)];

    #[tokio::test(start_paused = true)]
    async fn links_that_keep_breaking_count_against_the_store_that_they_have_in_common() {
        let reports = LinkReports::default();
        let unsteady =
            || [reports.own(), reports.of(PEERS[0]), reports.of(PEERS[1])].map(|it| it.is_unsteady);
        let break_three_times = async |peers: &[StoreId], pause| {
            for _ in 0..3 {
                peers.iter().for_each(|peer| reports.broke(*peer, Instant::now()));
                tokio::time::sleep(pause).await;
            }
        };
        break_three_times(&PEERS, Duration::from_secs(1)).await;
        assert_eq!(unsteady(), [false; 3], "that is one episode");
        break_three_times(&PEERS[..1], EPISODE_GAP).await;
        assert_eq!(unsteady(), [false, true, false]);
        break_three_times(&PEERS, EPISODE_GAP).await;
        assert_eq!(unsteady(), [true, false, false]);
        tokio::time::sleep(WINDOW).await;
        assert_eq!(unsteady(), [false; 3]);
    }

    #[test]
    fn a_report_has_the_fastest_of_the_last_probes() {
        let reports = LinkReports::default();
        for millis in [1, 90, 20, 300, 40] {
            reports.measured(PEERS[0], Duration::from_millis(millis));
        }
        let mut frame = pb::LaneFrame { ping: Some(1), ..pb::LaneFrame::default() };
        reports.own().write_to(&mut frame);
        let round_trips = LinkReport::read_from(&frame).unwrap().round_trips;
        assert_eq!(round_trips, [(PEERS[0], Duration::from_millis(20))].into());
    }
}
