//! Derives the cluster's restorable time from the stores' reports of their confirmed uploads.
//!
//! An acknowledged write is in the logs of a majority of its group. If the reporting stores hold a majority of every group, and their
//! replicas follow only reporting stores, then each group's latest leader reports too. A time is restorable if all those leaders have
//! confirmed it. Around a change of leader, the [`Tenure`]s show which of the two must have.
//!
//! Restorable times are whole seconds, because the leaders sample their groups at each whole second.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use pontoon_proto::v1::{BackupCoverage, StoreHealth, Tenure};
use pontoon_registry::{GroupRecord, Registry};
use tokio::sync::{mpsc, oneshot};

const SECOND_MS: u64 = 1000;
/// The number of earlier seconds that are tried if a new leader has not confirmed the latest one.
const SECONDS_TRIED: u64 = 5;

/// The restorable time that a store has last derived, in milliseconds since 1970. Its continuous backup publishes it for the metrics.
#[derive(Clone, Copy, Debug)]
pub struct RestorableTime(pub Option<u64>);

/// Asks a store's continuous backup to check that the bucket still has its history. The backup drops the reply's sender afterwards.
#[derive(Clone, Debug)]
pub struct HistoryCheck(pub mpsc::Sender<oneshot::Sender<()>>);

/// A store's memory of the latest restorable time. That time stays restorable while stores or the bucket are down.
#[derive(Debug, Default)]
pub struct Restorable {
    /// The history, and the time.
    latest: Mutex<Option<(u64, u64)>>,
}

impl Restorable {
    /// Takes the reports of the stores that responded, which include that of `own`. Returns the latest time that is known to be
    /// restorable, in milliseconds since 1970.
    pub fn update(&self, registry: &Registry, own: u64, reports: &[StoreHealth]) -> Option<u64> {
        let mut stores: Stores<'_> =
            reports.iter().filter_map(|it| Some((it.store, it.backup_coverage.as_ref()?))).collect();
        let history = stores.get(&own)?.history;
        let lost_ms = stores.values().map(|it| it.lost_ms).max()?;
        stores.retain(|_, it| it.history == history);
        let has_majority = |group: &GroupRecord| {
            2 * group.voters().filter(|voter| stores.contains_key(&voter.store)).count()
                > group.voters().count()
        };
        let mut groups = registry.meta.iter().chain(registry.groups.sorts().map(|(first, _)| first));
        // A store that runs and cannot upload may take a leadership at any time.
        let uploads = |it: &StoreHealth| it.backups.is_empty() || stores.contains_key(&it.store);
        let confirmed =
            if reports.iter().all(uploads) && groups.all(has_majority) { confirmed(&stores) } else { None };
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let known = latest.filter(|(of, _)| *of == history).map(|(_, ms)| ms);
        let time = known.max(confirmed).filter(|ms| *ms > lost_ms);
        *latest = time.map(|ms| (history, ms));
        time
    }
}

/// The reports of the stores that write the same history, by store id.
type Stores<'a> = BTreeMap<u64, &'a BackupCoverage>;

/// Returns the latest second that the leaders of all groups have confirmed.
fn confirmed(stores: &Stores<'_>) -> Option<u64> {
    if stores.values().flat_map(|it| &it.leaders).any(|leader| !stores.contains_key(leader)) {
        return None;
    }
    let since_ms = stores.values().map(|it| it.since_ms).max()?;
    let last = stores.values().map(|it| it.until_ms).min()? / SECOND_MS;
    let mut groups: BTreeMap<u64, Vec<&Tenure>> = BTreeMap::new();
    for tenure in stores.values().flat_map(|it| &it.tenures) {
        groups.entry(tenure.group).or_default().push(tenure);
    }
    let seconds = (last.saturating_sub(SECONDS_TRIED)..=last).rev().map(|second| second * SECOND_MS);
    seconds
        .take_while(|ms| *ms >= since_ms)
        .find(|ms| groups.values().all(|tenures| is_confirmed(tenures, *ms, stores)))
}

/// Whether each leader of one group that answers for the time `ms` has confirmed it, or a later leader has.
fn is_confirmed(tenures: &[&Tenure], ms: u64, stores: &Stores<'_>) -> bool {
    tenures.iter().all(|tenure| {
        let precedes = ms <= tenure.began_ms && stores.contains_key(&tenure.predecessor);
        let follows = tenure.ended_ms != 0 && tenure.ended_ms <= ms;
        let covers = |it: &&Tenure| it.term >= tenure.term && (it.since_ms..=it.until_ms).contains(&ms);
        precedes || follows || tenures.iter().any(covers)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(until_ms: u64, leaders: &[u64], tenures: &[Tenure]) -> BackupCoverage {
        let (leaders, tenures) = (leaders.to_vec(), tenures.to_vec());
        BackupCoverage { since_ms: 1, until_ms, leaders, tenures, ..BackupCoverage::default() }
    }

    /// The stores have the ids 1, 2 and so on.
    fn time(stores: &[BackupCoverage]) -> Option<u64> {
        confirmed(&(1..).zip(stores).collect())
    }

    #[test]
    fn every_leader_must_report_and_the_slowest_sets_the_time() {
        assert_eq!(time(&[store(20_400, &[1, 2], &[]), store(18_900, &[1, 2], &[])]), Some(18_000));
        assert_eq!(time(&[store(20_400, &[1, 3], &[]), store(20_400, &[1], &[])]), None);
        assert_eq!(time(&[store(20_400, &[1], &[]), store(0, &[1], &[])]), None);
    }

    #[test]
    fn writes_that_a_former_leader_has_not_uploaded_wait_for_its_successor() {
        let old = Tenure { term: 4, until_ms: 17_200, ended_ms: 18_500, ..Tenure::default() };
        let new = Tenure { term: 5, predecessor: 1, began_ms: 18_100, since_ms: 17_501, ..Tenure::default() };
        let with = |new| time(&[store(20_400, &[2], &[old]), store(20_400, &[2], &[new])]);
        assert_eq!(with(new), Some(17_000));
        assert_eq!(with(Tenure { until_ms: 18_500, ..new }), Some(18_000));
        assert_eq!(with(Tenure { until_ms: 20_400, ..new }), Some(20_000));
        assert_eq!(
            with(Tenure { predecessor: 3, ..new }),
            None,
            "a lost leader may have acknowledged anything"
        );
    }

    #[test]
    fn a_deposed_leader_confirms_nothing_for_its_successor() {
        let deposed = Tenure { term: 4, until_ms: 20_400, ..Tenure::default() };
        let new = Tenure { term: 5, predecessor: 1, began_ms: 18_100, since_ms: 17_501, ..Tenure::default() };
        assert_eq!(time(&[store(20_400, &[1], &[deposed]), store(20_400, &[2], &[new])]), Some(18_000));
    }
}
