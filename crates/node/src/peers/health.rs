//! The health of each store, as this store sees it. Forwarding, the leader policy, placement and readiness all read it.
//!
//! Work leaves a store only for one that is clearly better off. When all disks stall together, as on shared storage, no store is
//! better, and nothing moves.

use std::time::Duration;

use pontoon_proto::peer::HANGING_DISK_WAIT;
use pontoon_raft_core::types::StoreId;
use pontoon_storage::{LogStore, Space};
use pontoon_transport::Transport;
use pontoon_transport::internal::{self as links, Contact};

/// A peer's disk is slow if it reports a wait of at least this long. It is the log store's threshold for a slow sync.
pub(crate) const SLOW_DISK_WAIT: Duration = Duration::from_millis(200);
/// A slow disk is reported with at most this wait, so that it does not count as hanging.
const SLOW_REPORT_MICROS_MAX: u64 = 900_000;
/// A disk is better than another if its wait is shorter by this factor. The margin covers the age of a peer's report.
const BETTER_DISK_FACTOR: u32 = 4;
/// The empty note that [`test_disk`] writes.
const DISK_TEST_NOTE: &str = "disk-test";

/// Returns the disk wait that this store reports to its peers: that of the sync in flight, or the sync latency of a persistently
/// slow disk.
pub(crate) fn reported_disk_wait(log: &LogStore) -> Duration {
    Duration::from_micros(log.sync_pending_micros().max(log.slow_sync_micros().min(SLOW_REPORT_MICROS_MAX)))
}

/// Starts a sync of an idle log, so that its store's report says something about the disk. An idle store would
/// otherwise look better than its peers while shared storage stalls.
pub fn test_disk(log: &LogStore) {
    if log.sync_pending_micros() == 0 && log.space() == Space::Enough {
        // The node reports a failed log.
        let _ = log.submit_note(DISK_TEST_NOTE, &[], Box::new(|_| ()));
    }
}

/// The state of one store's disk and links. The default is a healthy store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreHealth {
    /// The state of this store's link to it.
    pub contact: Contact,
    /// Whether that link is down. A silent store's link stays up for a few seconds.
    pub is_disconnected: bool,
    /// Whether it has been silent for the whole timeout of a probe.
    pub has_timed_out: bool,
    /// The time for which it waits for its disk. For a peer, this is the longest wait of the last seconds.
    pub disk_wait: Duration,
    /// Whether its syncs are slow.
    pub has_slow_disk: bool,
    /// Whether its disk or links have failed repeatedly in the last minutes, or its links lose many packets.
    pub is_unsteady: bool,
    /// Whether a probe of it was late or lost in the last seconds. It takes longer to find that a link loses many packets.
    pub has_late_probes: bool,
}

impl StoreHealth {
    pub(crate) fn of_peer(transport: &Transport, store: StoreId) -> Self {
        let (contact, disk_wait) = (links::contact(transport, store), links::disk_wait(transport, store));
        Self {
            contact,
            is_disconnected: contact != Contact::Responsive && !links::is_connected(transport, store),
            has_timed_out: links::has_timed_out(transport, store),
            disk_wait,
            has_slow_disk: disk_wait >= SLOW_DISK_WAIT,
            is_unsteady: links::is_unsteady(transport, store),
            has_late_probes: links::has_late_probes(transport, store),
        }
    }

    pub(crate) fn of_own(transport: &Transport, log: &LogStore, own: StoreId) -> Self {
        Self {
            contact: Contact::Responsive,
            is_disconnected: false,
            has_timed_out: false,
            disk_wait: reported_disk_wait(log),
            has_slow_disk: log.slow_sync_micros() > 0,
            is_unsteady: links::is_unsteady(transport, own),
            has_late_probes: false,
        }
    }

    /// Returns whether the store responds to this one.
    #[must_use]
    pub fn is_responsive(&self) -> bool {
        self.contact == Contact::Responsive
    }

    /// Returns whether the store's disk hangs, whatever the other disks do.
    #[must_use]
    pub fn has_hanging_disk(&self) -> bool {
        self.disk_wait > HANGING_DISK_WAIT
    }

    /// Returns whether the store responds, and its disk is clearly better than one that has waited for `wait`.
    #[must_use]
    pub fn has_better_disk_than(&self, wait: Duration) -> bool {
        self.is_responsive() && self.disk_wait < wait / BETTER_DISK_FACTOR
    }

    /// Returns whether the store can take a replica or another lasting duty: it is connected, and its disk does not hang while
    /// that of one of `all` stores is clearly better. A late probe alone does not change the answer.
    #[must_use]
    pub(crate) fn can_take_replica(&self, all: &[Self]) -> bool {
        let is_outdone =
            self.has_hanging_disk() && all.iter().any(|it| it.has_better_disk_than(self.disk_wait));
        !self.is_disconnected && !is_outdone
    }

    /// Returns whether calls should leave this store for `other`.
    #[must_use]
    pub fn is_worse_than(&self, other: &Self) -> bool {
        match self.is_responsive() {
            true => self.has_hanging_disk() && other.has_better_disk_than(self.disk_wait),
            false => other.is_responsive(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_worse_only_than_one_that_is_clearly_better() {
        let disk =
            |millis| StoreHealth { disk_wait: Duration::from_millis(millis), ..StoreHealth::default() };
        let silent = StoreHealth { contact: Contact::Silent, ..disk(0) };
        for (store, other, is_worse) in [
            (disk(1500), disk(0), true),
            (disk(900), disk(0), false),
            (disk(1500), disk(600), false),
            (disk(60_000), disk(1500), true),
            (disk(1500), silent, false),
            (silent, disk(1500), true),
            (silent, silent, false),
        ] {
            assert_eq!(store.is_worse_than(&other), is_worse, "{store:?} {other:?}");
        }
    }

    #[test]
    fn a_store_takes_replicas_unless_it_is_disconnected_or_only_its_disk_hangs() {
        let disk =
            |millis| StoreHealth { disk_wait: Duration::from_millis(millis), ..StoreHealth::default() };
        let late = StoreHealth { contact: Contact::Silent, ..disk(0) };
        let down = StoreHealth { is_disconnected: true, ..late };
        for (all, expected) in [
            ([disk(0), disk(500), disk(3000)], [true, true, false]),
            ([disk(1500), disk(2000), down], [true, true, false]),
            ([disk(0), late, down], [true, true, false]),
        ] {
            assert_eq!(all.map(|store| store.can_take_replica(&all)), expected, "{all:?}");
        }
    }
}
