//! The recent quality of the links, which stores exchange in their probes. Leaders are placed by it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::StoreId;
use tokio::time::Instant;

use crate::outages::Outages;

/// A round-trip time is the minimum of this many samples, so that a busy CPU does not look like a long distance. Each sample is the
/// fastest probe of a [`SAMPLE_INTERVAL`].
const SAMPLES: usize = 4;
/// A disk or a link is unsteady after this many episodes of trouble within [`WINDOW`]. One restart must not count.
const EPISODES_MIN: usize = 3;
const WINDOW: Duration = Duration::from_secs(180);
/// Trouble within this time after the last belongs to the same episode.
const EPISODE_GAP: Duration = Duration::from_secs(10);
/// A probe that takes this much longer than the fastest has probably waited for TCP's retransmission timeout.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(200);
/// A link loses many packets if this many of its last 16 sampled probes were retransmitted. It counts as lossy for [`LOSSY_FOR`].
const RETRANSMISSIONS_MIN: u32 = 5;
const LOSSY_FOR: Duration = Duration::from_secs(60);
/// A late probe counts for this long. Until the samples show a lossy link, it is the only sign of one.
const LATE_FOR: Duration = Duration::from_secs(10);
/// The shortest interval between two samples, so that one busy moment does not count several times.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1500);
/// A reported disk wait counts for this long. A disk whose syncs all take seconds reports a short wait whenever one has just begun.
const DISK_WAIT_MEMORY: Duration = Duration::from_secs(3);
const DISK_WAITS_MAX: usize = 16;
/// The most round-trip times that are taken from one report.
const STORES_MAX: usize = 1024;

/// A store's report on its links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkReport {
    /// The recent round-trip time to each peer. That of an unreachable peer is the last known one.
    pub round_trips: BTreeMap<StoreId, Duration>,
    /// Whether the store's disk, or all of its links, have failed repeatedly in the last minutes. Packet loss counts too.
    pub is_unsteady: bool,
    /// The store's replicas that cannot serve. A store of release 0.4, or one without a registry, reports none.
    pub(crate) outages: Option<Arc<Outages>>,
}

impl LinkReport {
    pub(crate) fn write_to(&self, frame: &mut pb::LaneFrame) {
        let micros = |time: &Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        frame.measured_stores = self.round_trips.keys().map(|store| store.0).collect();
        frame.round_trips_us = self.round_trips.values().map(micros).collect();
        frame.unsteady = self.is_unsteady;
        frame.outages = self.outages.as_deref().map(Outages::to_wire);
    }

    pub(crate) fn read_from(frame: &pb::LaneFrame) -> Option<Self> {
        frame.ping?;
        let pairs = frame.measured_stores.iter().zip(&frame.round_trips_us).take(STORES_MAX);
        let pairs = pairs.map(|(store, micros)| (StoreId(*store), Duration::from_micros((*micros).into())));
        let outages = frame.outages.as_ref().map(|report| Arc::new(Outages::from_wire(report)));
        Some(Self { round_trips: pairs.collect(), is_unsteady: frame.unsteady, outages })
    }
}

/// The measurements of a link that an operator sees.
#[derive(Clone, Debug, Default)]
pub struct LinkTrouble {
    /// One bit for each of the last sampled probes, set if it was late.
    pub late_probes: u16,
    /// The time since the last late probe.
    pub late_ago: Option<Duration>,
    /// The number of times that the connections for control and log traffic have closed.
    pub disconnections: u64,
    /// For how long the connection for log traffic has been down while that for control traffic was up.
    pub log_down_for: Duration,
    /// All bytes of log traffic that the peer has acknowledged.
    pub delivered_bytes: u64,
    /// The bytes of log traffic that are queued or unacknowledged.
    pub waiting_bytes: usize,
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

/// Detects packet loss from the delays of probes.
#[derive(Debug, Default)]
struct Loss {
    /// One bit for each of the last sampled probes, set if it was late.
    late: u16,
    sampled_at: Option<Instant>,
    lossy_until: Option<Instant>,
    /// The time of the last late probe, whether it was sampled or not.
    late_at: Option<Instant>,
}

impl Loss {
    /// Records a probe. Returns whether it begins a new sample.
    fn note(&mut self, is_late: bool, now: Instant) -> bool {
        self.late_at = if is_late { Some(now) } else { self.late_at };
        if self.sampled_at.is_some_and(|at| now < at + SAMPLE_INTERVAL) {
            return false;
        }
        (self.late, self.sampled_at) = ((self.late << 1) | u16::from(is_late), Some(now));
        if self.late.count_ones() >= RETRANSMISSIONS_MIN {
            self.lossy_until = Some(now + LOSSY_FOR);
        }
        true
    }
}

/// The sliding maximum of a peer's reported disk waits.
#[derive(Debug, Default)]
struct DiskWaits {
    current: Duration,
    /// Earlier waits, in descending order, each with the time at which another report replaced it.
    earlier: VecDeque<(Duration, Instant)>,
}

impl DiskWaits {
    fn note(&mut self, wait: Duration, now: Instant) {
        let replaced = std::mem::replace(&mut self.current, wait);
        self.earlier.retain(|(wait, at)| *wait > replaced && now < *at + DISK_WAIT_MEMORY);
        self.earlier.truncate(DISK_WAITS_MAX - 1);
        self.earlier.push_back((replaced, now));
    }

    fn longest(&self, now: Instant) -> Duration {
        let recent = self.earlier.iter().find(|(_, at)| now < *at + DISK_WAIT_MEMORY);
        recent.map_or(self.current, |(wait, _)| self.current.max(*wait))
    }
}

#[derive(Debug, Default)]
struct Link {
    samples: VecDeque<Duration>,
    breaks: Episodes,
    loss: Loss,
    disk_waits: DiskWaits,
    report: LinkReport,
}

impl Link {
    fn is_bad(&self, now: Instant) -> bool {
        self.breaks.are_frequent(now) || self.loss.lossy_until.is_some_and(|until| now < until)
    }
}

#[derive(Debug, Default)]
struct State {
    links: BTreeMap<StoreId, Link>,
    disk: Episodes,
    outages: Option<Arc<Outages>>,
    /// The number of changes of any store's outages.
    outage_changes: u64,
}

impl State {
    /// Returns whether this store is the likely cause of bad links: it has several, and all of them keep breaking or lose packets.
    fn all_links_are_bad(&self, now: Instant) -> bool {
        self.links.len() > 1 && self.links.values().all(|link| link.is_bad(now))
    }

    /// Returns whether `peer` is unsteady, or this store for `None`.
    fn is_unsteady(&self, peer: Option<StoreId>, now: Instant) -> bool {
        let Some(peer) = peer else { return self.disk.are_frequent(now) || self.all_links_are_bad(now) };
        let is_unsteady =
            |link: &Link| link.report.is_unsteady || (link.is_bad(now) && !self.all_links_are_bad(now));
        self.links.get(&peer).is_some_and(is_unsteady)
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
        let Link { samples, loss, .. } = state.links.entry(store).or_default();
        let is_late = samples.iter().min().is_some_and(|fastest| round_trip >= *fastest + RETRANSMISSION_MIN);
        if loss.note(is_late, Instant::now()) {
            samples.truncate(SAMPLES - 1);
            samples.push_front(round_trip);
        } else if let Some(sample) = samples.front_mut() {
            *sample = round_trip.min(*sample);
        }
    }

    /// Records a probe that got no response at all.
    pub(crate) fn timed_out(&self, store: StoreId, now: Instant) {
        self.lock().links.entry(store).or_default().loss.note(true, now);
    }

    pub(crate) fn has_late_probes(&self, store: StoreId) -> bool {
        let late_at = self.lock().links.get(&store).and_then(|link| link.loss.late_at);
        late_at.is_some_and(|at| at.elapsed() < LATE_FOR)
    }

    pub(crate) fn trouble(&self, store: StoreId) -> LinkTrouble {
        let of_link = |link: &Link| LinkTrouble {
            late_probes: link.loss.late,
            late_ago: link.loss.late_at.map(|at| at.elapsed()),
            ..LinkTrouble::default()
        };
        self.lock().links.get(&store).map(of_link).unwrap_or_default()
    }

    /// Records a changed report of `store` on its disk.
    pub(crate) fn disk_waited(&self, store: StoreId, wait: Duration, now: Instant) {
        self.lock().links.entry(store).or_default().disk_waits.note(wait, now);
    }

    pub(crate) fn disk_wait(&self, store: StoreId, now: Instant) -> Duration {
        self.lock().links.get(&store).map_or(Duration::ZERO, |link| link.disk_waits.longest(now))
    }

    pub(crate) fn is_unsteady(&self, peer: Option<StoreId>) -> bool {
        self.lock().is_unsteady(peer, Instant::now())
    }

    pub(crate) fn broke(&self, store: StoreId, now: Instant) {
        let mut state = self.lock();
        let link = state.links.entry(store).or_default();
        link.breaks.note(now);
        // The next connection may lead to a new process.
        link.report.outages = None;
    }

    pub(crate) fn note_disk_trouble(&self, now: Instant) {
        self.lock().disk.note(now);
    }

    pub(crate) fn received(&self, store: StoreId, report: LinkReport) {
        let state = &mut *self.lock();
        let known = &mut state.links.entry(store).or_default().report;
        state.outage_changes += u64::from(known.outages != report.outages);
        *known = report;
    }

    /// Replaces this store's outages. Returns whether they have changed.
    pub(crate) fn set_outages(&self, outages: Outages) -> bool {
        let mut state = self.lock();
        let has_changed = state.outages.as_deref() != Some(&outages);
        if has_changed {
            (state.outages, state.outage_changes) = (Some(Arc::new(outages)), state.outage_changes + 1);
        }
        has_changed
    }

    /// Returns the outages of `peer`, or of this store for `None`.
    pub(crate) fn outages(&self, peer: Option<StoreId>) -> Option<Arc<Outages>> {
        let state = self.lock();
        peer.map_or(Some(&state.outages), |peer| Some(&state.links.get(&peer)?.report.outages))?.clone()
    }

    pub(crate) fn outage_changes(&self) -> u64 {
        self.lock().outage_changes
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
            is_unsteady: state.is_unsteady(None, now),
            outages: state.outages.clone(),
        }
    }

    pub(crate) fn of(&self, store: StoreId) -> LinkReport {
        let (state, now) = (self.lock(), Instant::now());
        let Some(link) = state.links.get(&store) else { return LinkReport::default() };
        LinkReport { is_unsteady: state.is_unsteady(Some(store), now), ..link.report.clone() }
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

    #[tokio::test(start_paused = true)]
    async fn packet_loss_counts_against_the_store_that_the_lossy_links_have_in_common() {
        let reports = LinkReports::default();
        let unsteady = || [None, Some(PEERS[0]), Some(PEERS[1])].map(|store| reports.is_unsteady(store));
        // Every `nth` probe to the `lossy` peers is retransmitted. All peers are 250 ms away.
        let probe = async |lossy: &[StoreId], nth: u32, pause: u64| {
            for n in 1..=50 {
                for peer in PEERS {
                    let millis = if n % nth == 0 && lossy.contains(&peer) { 700 } else { 250 };
                    reports.measured(peer, Duration::from_millis(millis));
                }
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        };
        probe(&PEERS[..1], 2, 50).await;
        probe(&PEERS[..1], 10, 2000).await;
        assert_eq!(unsteady(), [false; 3], "a busy moment, and a rare loss");
        probe(&PEERS[..1], 2, 2000).await;
        assert_eq!(unsteady(), [false, true, false]);
        probe(&PEERS, 2, 2000).await;
        assert_eq!(unsteady(), [true, false, false]);
        probe(&[], 2, 2000).await;
        assert_eq!(unsteady(), [false; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_late_or_lost_probe_counts_for_a_while() {
        let reports = LinkReports::default();
        let late = || PEERS.map(|peer| reports.has_late_probes(peer));
        [1, 150, 1].into_iter().for_each(|millis| reports.measured(PEERS[0], Duration::from_millis(millis)));
        assert_eq!(late(), [false; 2]);
        [250, 1].into_iter().for_each(|millis| reports.measured(PEERS[0], Duration::from_millis(millis)));
        reports.timed_out(PEERS[1], Instant::now());
        assert_eq!(late(), [true; 2]);
        tokio::time::sleep(LATE_FOR).await;
        assert_eq!(late(), [false; 2]);
    }

    #[test]
    fn a_disk_wait_outlasts_the_start_of_the_next_sync() {
        let (mut waits, start) = (DiskWaits::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        for millis in (0..15_000).step_by(100) {
            waits.note(Duration::from_millis(millis % 1500), at(millis));
            assert_eq!(waits.longest(at(millis)).as_millis(), u128::from(millis.min(1400)));
        }
        assert_eq!(waits.longest(at(60_000)).as_millis(), 1400, "it is still the latest report");
        waits.note(Duration::ZERO, at(60_000));
        assert_eq!([62_000, 63_000].map(|millis| waits.longest(at(millis)).as_millis()), [1400, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_has_the_fastest_of_the_last_samples() {
        let reports = LinkReports::default();
        for sample in [&[1][..], &[90, 20], &[300; 10], &[40], &[50]] {
            sample.iter().for_each(|millis| reports.measured(PEERS[0], Duration::from_millis(*millis)));
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        let mut frame = pb::LaneFrame { ping: Some(1), ..pb::LaneFrame::default() };
        reports.own().write_to(&mut frame);
        let round_trips = LinkReport::read_from(&frame).unwrap().round_trips;
        assert_eq!(round_trips, [(PEERS[0], Duration::from_millis(20))].into());
    }
}
