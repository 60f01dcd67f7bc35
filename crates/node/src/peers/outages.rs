//! Finds this store's replicas that cannot serve, and reports them to all peers. The server and a managed store both run it.
//!
//! An idle link is probed only every few seconds. While a request waits or a replica has no leader, the links are probed more
//! often, so that a partition shows within about 1.5 s. So is a link with late probes, until it is clear whether it loses packets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use pontoon_transport::internal::{self as links, Outage, Outages};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::meta::{Registry, StoreRecord};
use crate::node::Node;
use crate::peers::health::StoreHealth;
use crate::peers::suspects::Suspects;

const INTERVAL: Duration = Duration::from_millis(200);
/// The shortest pause between two rounds of probes that only test the links, and between two signals to all streams.
const PAUSE_MIN: Duration = Duration::from_millis(400);
/// A changed report is sent in this many rounds, because a link that has a probe in flight sends no other.
const REPORT_ROUNDS: u8 = 3;
/// A replica without a leader still counts as serving for this long, which covers an ordinary election.
const LEADERLESS_MAX: Duration = Duration::from_millis(500);
/// A replica is behind if it takes longer than this to apply what its leader has committed.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// After a restart, a replica counts as behind until its leader has stated its commit index, but for at most this long.
const RESTART_DOUBT_MAX: Duration = Duration::from_secs(3);
/// The store stays alert for this long after a link has changed, because its replicas may then turn out to be behind.
const ALERT_DURATION: Duration = Duration::from_secs(10);

/// A replica's state at one check.
#[derive(Clone, Copy, Debug)]
struct Sample {
    has_leader: bool,
    leader_commit: LogIndex,
    applied: LogIndex,
    has_returned_late: bool,
}

/// The recent past of a replica that may be unable to serve. Pure.
#[derive(Debug, Default)]
struct Suspect {
    leaderless_since: Option<Instant>,
    /// A committed index that the replica has not applied, and the time at which it was first seen.
    owed: Option<(LogIndex, Instant)>,
    outage: Option<Outage>,
}

impl Suspect {
    /// Returns whether the replica must be checked again.
    fn update(&mut self, sample: Sample, now: Instant) -> bool {
        let Sample { has_leader, leader_commit, applied, has_returned_late } = sample;
        if !has_leader {
            if now >= *self.leaderless_since.get_or_insert(now) + LEADERLESS_MAX {
                self.outage = Some(Outage::Leaderless);
            }
            self.owed = None;
            return true;
        }
        self.leaderless_since = None;
        if applied >= leader_commit {
            (self.owed, self.outage) = (None, None);
            return false;
        }
        // A replica that could not serve does so again only once it has applied a committed index in time.
        let is_behind = match self.owed {
            Some((index, since)) if applied < index => self.outage.is_some() || now >= since + DELAY_MAX,
            paid => {
                self.owed = Some((leader_commit, now));
                paid.map_or_else(|| self.outage.is_some(), |(_, since)| now >= since + DELAY_MAX)
            }
        };
        self.outage = (is_behind || has_returned_late).then_some(Outage::Behind);
        true
    }
}

/// The replicas of this store that may be unable to serve.
#[derive(Debug)]
struct Followed {
    suspects: BTreeMap<GroupId, Suspect>,
    /// The replicas that have heard from no leader since a restart, and the time at which they count as serving nevertheless.
    restarted: (Vec<GroupId>, Instant),
}

impl Followed {
    fn new(node: &Node) -> Self {
        let groups = if node.identity().start > 1 { node.groups() } else { Vec::new() };
        Self { suspects: BTreeMap::new(), restarted: (groups, Instant::now() + RESTART_DOUBT_MAX) }
    }

    /// Returns the replicas that cannot serve.
    fn check(&mut self, node: &Node, now: Instant) -> BTreeMap<GroupId, Outage> {
        let Self { suspects, restarted: (restarted, until) } = self;
        restarted.retain(|group| {
            let Some(shared) = node.shared(*group).filter(|_| now < *until) else { return false };
            let is_informed = shared.standing.leader_commit().0 > 0 || shared.leader() == Some(node.store());
            if is_informed {
                suspects.entry(*group).or_default().outage = Some(Outage::Behind);
            }
            !is_informed
        });
        for group in node.suspects().take() {
            suspects.entry(group).or_default();
        }
        suspects.retain(|group, suspect| {
            let Some(shared) = node.shared(*group) else { return false };
            Suspects::rearm(&shared.standing);
            let sample = Sample {
                has_leader: shared.leader().is_some(),
                leader_commit: shared.standing.leader_commit(),
                applied: shared.applied(),
                has_returned_late: shared.standing.take_late_return(),
            };
            suspect.update(sample, now)
        });
        let mut outages: BTreeMap<_, _> = restarted.iter().map(|group| (*group, Outage::Behind)).collect();
        outages.extend(suspects.iter().filter_map(|(group, suspect)| Some((*group, suspect.outage?))));
        outages.extend(node.vitals().stopped.borrow().iter().map(|group| (*group, Outage::Failed)));
        outages
    }

    /// Returns whether a replica has lost its leader recently.
    fn seeks_leader(&self, now: Instant) -> bool {
        self.suspects.values().any(|it| it.leaderless_since.is_some_and(|since| now < since + ALERT_DURATION))
    }
}

/// Reports this store's outages, for ever.
pub async fn report_outages(node: Node, registry: watch::Receiver<Arc<Registry>>) {
    let (transport, alerts, start) = (node.transport(), node.alerts(), Instant::now());
    let (mut followed, mut was_unreached) = (Followed::new(&node), BTreeSet::new());
    let (mut links_changed_at, mut probed_at, mut rounds) = (start, start, 0);
    let (mut signalled_at, mut signalled_changes) = (start, 0);
    loop {
        let now = Instant::now();
        let stores: Vec<_> = registry.borrow().stores.values().map(StoreRecord::id).collect();
        let health: Vec<(StoreId, StoreHealth)> =
            stores.into_iter().map(|store| (store, node.health_of(store))).collect();
        let unreached: BTreeSet<_> =
            health.iter().filter(|(_, it)| !it.is_responsive()).map(|(store, _)| *store).collect();
        if unreached != was_unreached {
            (links_changed_at, was_unreached) = (now, unreached.clone());
        }
        let groups = followed.check(&node, now);
        // A replica that reaches all stores but one has a quorum, if any replica of its group has.
        let has_outages = !groups.is_empty() || unreached.len() > 1;
        if links::set_outages(transport, Outages { unreached, groups }) {
            rounds = REPORT_ROUNDS;
        }
        alerts.set_raised(has_outages || now < links_changed_at + ALERT_DURATION);

        let (load, is_due) = (node.load(), now >= probed_at + PAUSE_MIN);
        let is_waiting = load.proposals + load.reads > 0 || followed.seeks_leader(now);
        let needs_probe = |it: &StoreHealth| rounds > 0 || (is_due && (is_waiting || it.has_late_probes));
        for (store, _) in health.iter().filter(|(_, it)| needs_probe(it)) {
            links::probe(transport, *store);
            probed_at = now;
        }
        rounds = rounds.saturating_sub(1);

        let changes = links::outage_changes(transport);
        let has_news = changes != signalled_changes || health.iter().any(|(_, it)| it.has_hanging_disk());
        if has_news && now >= signalled_at + PAUSE_MIN {
            (signalled_at, signalled_changes) = (now, changes);
            alerts.elsewhere.send_replace(());
            if has_outages {
                alerts.here.send_replace(());
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEHIND: Option<Outage> = Some(Outage::Behind);

    /// Returns the outage after each check. A check sees the leader's commit index, or 0 without a leader, and the applied index.
    fn outages(has_returned_late: bool, checks: &[(u64, u64)]) -> Vec<Option<Outage>> {
        let (mut suspect, start) = (Suspect::default(), Instant::now());
        let check = |(n, &(commit, applied)): (u32, &(u64, u64))| {
            let sample = Sample {
                has_leader: commit > 0,
                leader_commit: LogIndex(commit),
                applied: LogIndex(applied),
                has_returned_late: has_returned_late && n == 0,
            };
            let goes_on = suspect.update(sample, start + n * Duration::from_millis(600));
            assert_eq!(goes_on, commit == 0 || applied < commit);
            suspect.outage
        };
        (0..).zip(checks).map(check).collect()
    }

    #[test]
    fn a_busy_replica_serves_however_many_entries_are_in_flight() {
        assert_eq!(
            outages(false, &[(9000, 0), (18_000, 9000), (27_000, 18_000), (27_000, 27_000)]),
            [None; 4]
        );
    }

    #[test]
    fn a_slow_replica_is_behind_until_it_applies_an_index_in_time() {
        let checks = [(10, 0), (20, 5), (30, 8), (40, 12), (50, 30), (60, 45), (70, 65)];
        assert_eq!(outages(false, &checks), [None, None, BEHIND, BEHIND, BEHIND, BEHIND, None]);
    }

    #[test]
    fn a_replica_that_returns_is_behind_at_once() {
        assert_eq!(outages(true, &[(9000, 0), (9010, 500), (9020, 9020)]), [BEHIND, BEHIND, None]);
        let leaderless = Some(Outage::Leaderless);
        assert_eq!(outages(false, &[(0, 5), (0, 5), (90, 5), (90, 90)]), [None, leaderless, BEHIND, None]);
        assert_eq!(outages(false, &[(0, 5), (6, 5), (6, 6)]), [None; 3], "an ordinary election");
    }
}
