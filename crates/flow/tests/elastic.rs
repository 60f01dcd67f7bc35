//! Tests of the conditions under which elastic (background) work waits.

use pontoon_flow::{Class, Controller, EntryCost, FollowerState, Limits, Mode, Pools, Verdict, check};
use pontoon_raft_core::types::{Configuration, GroupId, LogIndex, ReplicaId, StoreId, Term};

const fn replica(store: u64) -> ReplicaId {
    ReplicaId { store: StoreId(store), number: 1 }
}

/// Background work waits for the slowest live replica. A store that responds but makes nothing durable does
/// not count as live.
#[test]
fn elastic_work_waits_for_a_slow_store_and_not_for_one_whose_disk_hangs() {
    let limits = Limits { elastic_bytes: 1 << 20, ..Limits::default() };
    let mut pools = Pools::new(Mode::All, limits);
    let configuration = Configuration::of_voters([replica(1), replica(2), replica(3)]);
    let mut group = Controller::new(GroupId(7), Term(1), replica(1), LogIndex(1), configuration);
    for follower in [replica(2), replica(3)] {
        group.follower(&mut pools, 0, follower, FollowerState::Replicate { next: LogIndex(1) });
    }
    let goes = |pools: &mut Pools, group: &mut Controller, now| {
        pools.pass(now, 10, 20_000);
        let verdict = group.evaluate(pools, Class::Elastic);
        group.settle(pools);
        check(pools, [&*group]).expect("the invariants hold");
        matches!(verdict, Verdict::Go { .. })
    };
    assert!(goes(&mut pools, &mut group, 10_000));
    let entry = EntryCost { index: LogIndex(1), class: Class::Elastic, bytes: 2 << 20 };
    group.appended(&mut pools, &[entry]);
    for follower in [replica(2), replica(3)] {
        group.sent(&mut pools, 10_000, follower, LogIndex(1)..LogIndex(2));
    }
    group.settle(&mut pools);
    assert!(!group.is_idle(), "it holds tokens");
    let admitted = pontoon_flow::Admitted {
        term: Term(1),
        upto: pontoon_flow::PerClass { regular: LogIndex(1), elastic: LogIndex(1) },
    };
    group.admitted(&mut pools, 10_010, replica(2), admitted);
    assert!(!goes(&mut pools, &mut group, 20_000), "the third has not admitted the first entry");
    pools.take_wakes();

    pools.set_stalled(StoreId(3), true);
    assert!(pools.take_wakes().contains(&GroupId(7)), "the waiting group is woken");
    assert!(goes(&mut pools, &mut group, 30_000));
    pools.set_stalled(StoreId(3), false);
    assert!(!goes(&mut pools, &mut group, 40_000), "it is live again, and has not admitted anything");
    group.admitted(&mut pools, 40_010, replica(3), admitted);
    assert!(goes(&mut pools, &mut group, 50_000));
    assert!(group.is_idle() && pools.is_full(), "nobody would miss it");
    group.close(&mut pools);
    assert!(pools.is_full() && pools.unaccounted() == 0);
}

/// Catch-up traffic that is exempt from the rate limit must not be charged to it. One GiB would otherwise
/// block background commands for 15 minutes. Seed 2 of the simulation covers this with 100,000 events.
#[test]
fn unthrottled_catch_up_is_not_charged_to_elastic_commands() {
    let mut pools = Pools::new(Mode::ElasticOnly, Limits::default());
    let configuration = Configuration::of_voters([replica(1), replica(2)]);
    let mut group = Controller::new(GroupId(7), Term(1), replica(1), LogIndex(1_025), configuration);
    group.set_mean_entry_bytes(1 << 20);
    group.follower(&mut pools, 0, replica(2), FollowerState::Replicate { next: LogIndex(1) });
    for index in 1..=1_024 {
        group.sent(&mut pools, index, replica(2), LogIndex(index)..LogIndex(index + 1));
        let upto = pontoon_flow::PerClass { regular: LogIndex(index), elastic: LogIndex(index) };
        group.admitted(&mut pools, index, replica(2), pontoon_flow::Admitted { term: Term(1), upto });
    }
    group.settle(&mut pools);
    pools.pass(2_000, 10, 20_000);
    assert!(matches!(group.evaluate(&mut pools, Class::Elastic), Verdict::Go { .. }));
    group.close(&mut pools);
    assert!(pools.is_full() && pools.unaccounted() == 0);
}
