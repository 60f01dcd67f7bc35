//! Finds healthy stores: those that respond and whose disks do not hang.

use std::collections::BTreeSet;
use std::time::Duration;

use pontoon_transport::{Direction, Lane, LinkStatus};

/// Returns whether the peer on this link is responsive. Only outbound connections are probed: an inbound one stays open while the
/// peer's process is suspended, and until the kernel times out if the peer's machine is gone.
pub fn answers(link: &LinkStatus) -> bool {
    link.connected && link.direction == Direction::Outbound
}

/// A store's disk counts as hanging when a sync takes longer than this. Leaderships and replicas should then avoid the store.
const DISK_HANGS: Duration = Duration::from_secs(1);

/// Returns the stores that respond on their control lane (one of the connections to each peer) and do not
/// report a hanging disk.
pub fn reached(links: &[LinkStatus]) -> BTreeSet<u64> {
    let control = || links.iter().filter(|link| link.lane == Lane::Control);
    let hang: BTreeSet<_> = control().filter(|l| l.disk_waits > DISK_HANGS).map(|l| l.store.0).collect();
    control().filter(|link| answers(link)).map(|link| link.store.0).filter(|id| !hang.contains(id)).collect()
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::StoreId;

    use super::*;

    fn link(store: u64, direction: Direction, lane: Lane, connected: bool) -> LinkStatus {
        LinkStatus {
            store: StoreId(store),
            name: String::new(),
            address: String::new(),
            direction,
            lane,
            connected,
            since: Duration::ZERO,
            connected_total: Duration::ZERO,
            attempts: 0,
            successes: 0,
            disconnections: 0,
            backoff: Duration::ZERO,
            probe_interval: Duration::ZERO,
            last_error: None,
            last_error_kind: None,
            queued_messages: 0,
            queued_bytes: 0,
            in_flight_bytes: 0,
            large_bytes: 0,
            waits_for: None,
            disk_waits: Duration::ZERO,
            leads: 0,
            unprocessed_bytes: 0,
            credit_bytes: None,
            messages: 0,
            frames: 0,
            bytes: 0,
            cancelled: 0,
            dropped: 0,
            refused_frames: 0,
        }
    }

    /// Store 3 is suspended: the connections that it dialled stay open, but it no longer responds on ours.
    #[test]
    fn a_store_with_only_an_inbound_connection_is_unreachable() {
        let links = [
            link(2, Direction::Outbound, Lane::Control, true),
            link(2, Direction::Inbound, Lane::Control, true),
            link(3, Direction::Outbound, Lane::Control, false),
            link(3, Direction::Inbound, Lane::Control, true),
            link(4, Direction::Outbound, Lane::Log, true),
        ];
        assert_eq!(reached(&links), BTreeSet::from([2]));
        assert!(answers(&links[4]) && !answers(&links[3]));
    }

    #[test]
    fn a_store_whose_disk_hangs_is_unreachable() {
        let mut links = [
            link(2, Direction::Outbound, Lane::Control, true),
            link(2, Direction::Inbound, Lane::Control, true),
        ];
        links[1].disk_waits = Duration::from_millis(500);
        assert_eq!(reached(&links), BTreeSet::from([2]), "a hiccup");
        links[1].disk_waits = Duration::from_secs(3);
        assert_eq!(reached(&links), BTreeSet::new());
    }
}
