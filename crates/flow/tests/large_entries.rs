//! A follower's catch-up respects the rate limit for background work, even if single entries are larger than
//! the tokens granted at once.

use pontoon_flow::{Admitted, Controller, EntryCost, FollowerState, Limits, Mode, PerClass, Pools};
use pontoon_raft_core::types::{Configuration, GroupId, LogIndex, ReplicaId, StoreId, Term};

const GROUPS: u64 = 50;
const BACKLOG: u64 = 400;
const ENTRY_BYTES: u64 = 64 << 10;

const fn replica(store: u64) -> ReplicaId {
    ReplicaId { store: StoreId(store), number: 1 }
}

/// Bytes sent beyond the granted tokens must count against the rate limit, and the backlog's size must not be
/// estimated from the small entries written recently. Otherwise a rejoining store receives many times the
/// rate limit.
#[test]
fn bytes_beyond_a_grant_are_charged_to_the_rate_limit() {
    let mut pools = Pools::new(Mode::All, Limits::default());
    let configuration = Configuration::of_voters((1..=3).map(replica));
    let new =
        |id| Controller::new(GroupId(id), Term(1), replica(1), LogIndex(BACKLOG + 1), configuration.clone());
    let mut groups: Vec<_> = (1..=GROUPS).map(|id| (new(id), 0u64)).collect();
    let (mut sent_bytes, mut allowed_bytes) = (0.0, 0.0);
    let seconds = 20;
    for now in (0..seconds * 1000).step_by(5) {
        // Regular commands become ten times slower, which keeps the rate limit of background work low.
        pools.pass(now, 10, if now < 1000 { 10_000 } else { 100_000 });
        allowed_bytes += pools.elastic_bytes_per_second() as f64 / 200.0;
        for (controller, sent) in &mut groups {
            controller.follower(
                &mut pools,
                now,
                replica(2),
                FollowerState::Replicate { next: LogIndex(BACKLOG + 1) },
            );
            controller.follower(
                &mut pools,
                now,
                replica(3),
                FollowerState::Replicate { next: LogIndex(*sent + 1) },
            );
            let mut credit = 0;
            controller.plan(&mut pools, false, |to, bytes| {
                if to == replica(3) {
                    credit = bytes.unwrap_or(0);
                }
            });
            // Like Raft, send what fits, and at least one entry if there is any credit.
            let entries = if credit == 0 { 0 } else { (credit / ENTRY_BYTES).max(1) }.min(BACKLOG - *sent);
            if entries > 0 {
                controller.set_mean_entry_bytes(ENTRY_BYTES);
                let range = LogIndex(*sent + 1)..LogIndex(*sent + 1 + entries);
                controller.sent(&mut pools, now, replica(3), range);
                *sent += entries;
                sent_bytes += (entries * ENTRY_BYTES) as f64;
                let upto = PerClass { regular: LogIndex(*sent), elastic: LogIndex(*sent) };
                controller.admitted(&mut pools, now, replica(3), Admitted { term: Term(1), upto });
            }
            // Report a small mean entry size, as recent writes would, although the follower's backlog has
            // large entries.
            controller.set_mean_entry_bytes(100);
            controller.settle(&mut pools);
        }
        pools.take_wakes();
    }
    assert!(sent_bytes > allowed_bytes / 2.0, "{sent_bytes} of {allowed_bytes}: it does catch up");
    assert!(sent_bytes < allowed_bytes * 1.1 + (4 * ENTRY_BYTES) as f64, "{sent_bytes} of {allowed_bytes}");
    for (controller, _) in &mut groups {
        controller.appended(
            &mut pools,
            &[EntryCost { index: LogIndex(BACKLOG + 1), class: pontoon_flow::Class::Regular, bytes: 1 }],
        );
        controller.settle(&mut pools);
    }
    groups.into_iter().for_each(|(controller, _)| controller.close(&mut pools));
    assert!(pools.is_full());
    assert_eq!(pools.unaccounted(), 0);
}
