use super::Choice::{Move, Stay};
use super::*;

const SETTLED: bool = true;

fn stores(count: u64) -> Vec<Candidate> {
    (0..count).map(|store| Candidate::new(store, StoreHealth::default())).collect()
}

fn choice(stores: &[Candidate], leader: u64, trusts_latencies: bool) -> Choice {
    let others: Vec<_> = stores.iter().filter(|it| it.store != leader).copied().collect();
    choose(stores.iter().find(|it| it.store == leader).expect("a voter"), &others, trusts_latencies)
}

fn with_latencies(millis: [u64; 3]) -> Vec<Candidate> {
    let with = |(it, millis)| Candidate { quorum_latency: Some(Duration::from_millis(millis)), ..it };
    stores(3).into_iter().zip(millis).map(with).collect()
}

/// A group's leader and its voters.
type Group = (u64, Vec<u64>);

/// Moves leaders until all stay, and returns how many groups each store leads.
fn settle(stores: &mut [Candidate], groups: &mut [Group]) -> Vec<usize> {
    for store in &mut *stores {
        store.leads = groups.iter().filter(|group| group.0 == store.store).count();
    }
    for _ in 0..20 {
        let mut has_moved = false;
        for (n, (leader, voters)) in groups.iter_mut().enumerate() {
            let voting: Vec<_> = voters.iter().map(|voter| stores[*voter as usize]).collect();
            if let Move(_, to) = choice(&voting, *leader, SETTLED) {
                stores[*leader as usize].leads -= 1;
                (*leader, has_moved) = (to[n % to.len()], true);
                stores[*leader as usize].leads += 1;
            }
        }
        if !has_moved {
            return stores.iter().map(|it| it.leads).collect();
        }
    }
    panic!("leaders keep moving: {stores:?}");
}

#[test]
fn a_distant_tie_breaker_leads_only_if_no_nearer_store_can() {
    let mut sites = with_latencies([20, 20, 150]);
    let mut groups: Vec<_> = (0..45).map(|n| (n % 3, vec![0, 1, 2])).collect();
    assert_eq!(settle(&mut sites, &mut groups)[2], 0);
    assert_eq!(choice(&sites, 0, SETTLED), Stay(Some(Reason::Latency)));
    assert_eq!(choice(&sites, 2, false), Stay(None), "the first measurements may be noise");
    (sites[0].health.has_slow_disk, sites[1].may_take_over) = (true, false);
    assert_eq!(choice(&sites, 0, SETTLED), Move(Reason::SlowDisk, vec![2]));
}

#[test]
fn a_latency_between_the_two_margins_neither_attracts_nor_repels_leaders() {
    let mut sites = with_latencies([1, 1, 16]);
    (sites[0].leads, sites[1].leads) = (100, 100);
    assert_eq!(
        [0, 2].map(|leader| choice(&sites, leader, SETTLED)),
        [Stay(Some(Reason::Latency)), Stay(None)]
    );
}

#[test]
fn each_reason_outranks_the_next() {
    let mut sites = with_latencies([150, 20, 20]);
    assert_eq!(choice(&sites, 0, SETTLED), Move(Reason::Latency, vec![1, 2]));
    (sites[1].is_outside_leader_zone, sites[2].is_outside_leader_zone) = (true, true);
    assert_eq!(choice(&sites, 1, SETTLED), Move(Reason::LeaderZone, vec![0]));
    assert_eq!(choice(&sites, 0, SETTLED), Stay(Some(Reason::LeaderZone)));
    sites[0].health.is_unsteady = true;
    assert_eq!(choice(&sites, 0, SETTLED), Move(Reason::Unsteady, vec![1, 2]));
    (sites[1].health.has_slow_disk, sites[2].health.has_slow_disk) = (true, true);
    assert_eq!(choice(&sites, 1, SETTLED), Move(Reason::SlowDisk, vec![0]));
    (sites[0].is_draining, sites[0].may_take_over) = (true, false);
    assert_eq!(choice(&sites, 0, SETTLED), Move(Reason::Drain, vec![1, 2]));
    assert_eq!(choice(&sites, 1, SETTLED), Stay(None), "a slow disk yields only to a fast one");
}

#[test]
fn a_hanging_disk_outranks_all_and_no_leader_moves_while_a_quorum_stalls() {
    let with_waits = |millis: [u64; 3]| -> Vec<_> {
        let health = |millis| StoreHealth {
            disk_wait: Duration::from_millis(millis),
            has_slow_disk: millis >= 200,
            ..StoreHealth::default()
        };
        (0..).zip(millis).map(|(store, millis)| Candidate::new(store, health(millis))).collect()
    };
    let mut sites = with_waits([1500, 0, 0]);
    assert_eq!(choice(&sites, 0, SETTLED), Move(Reason::HangingDisk, vec![1, 2]));
    (sites[1].may_take_over, sites[2].may_take_over, sites[2].is_draining) = (false, false, true);
    assert_eq!(choice(&sites, 0, SETTLED), Move(Reason::HangingDisk, vec![1]));
    for waits in [[1500, 1500, 0], [1500, 600, 600], [900, 1500, 1500]] {
        let mut sites = with_waits(waits);
        sites[0].is_draining = true;
        assert_eq!(choice(&sites, 0, SETTLED), Stay(None), "{waits:?}");
    }
}

#[test]
fn a_store_that_is_full_or_down_is_not_offered_a_leadership() {
    let mut sites = stores(3);
    (sites[0].is_draining, sites[1].may_take_over) = (true, false);
    assert_eq!(choice(&sites, 0, SETTLED), Move(Reason::Drain, vec![2]));
    (sites[0].is_draining, sites[0].leads, sites[2].leads) = (false, 100, 100);
    assert_eq!(choice(&sites, 0, SETTLED), Stay(None));
}

#[test]
fn a_store_that_leads_nothing_gets_its_share_but_a_few_leaderships_stay() {
    let mut groups: Vec<_> = (0..300).map(|n| (n % 2, vec![0, 1, 2])).collect();
    let led = settle(&mut stores(3), &mut groups);
    assert!(led.iter().all(|n| (70..=130).contains(n)), "{led:?}");
    assert_eq!(settle(&mut stores(3), &mut vec![(0, vec![0, 1, 2]); 8]), [8, 0, 0]);
}

#[test]
fn leaderships_converge_where_stores_share_few_groups() {
    let mut groups: Vec<_> = (0..108).map(|n| n % 3 * 3).map(|n| (n, vec![n, n + 1, n + 2])).collect();
    groups.push((0, (0..7).collect()));
    let led = settle(&mut stores(9), &mut groups);
    assert!(led.iter().all(|n| (6..=18).contains(n)), "{led:?}");
}

#[test]
fn leaders_come_to_rest_in_random_clusters() {
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
    for seed in 0..300_u64 {
        let random =
            |what: &str, n: u64| BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, what, n));
        let mut sites = stores(5);
        for site in &mut sites {
            let sometimes = |what| random(what, site.store).is_multiple_of(6);
            (site.is_draining, site.health.has_slow_disk) = (sometimes("drain"), sometimes("disk"));
            (site.health.is_unsteady, site.is_outside_leader_zone) = (sometimes("steady"), sometimes("zone"));
            site.may_take_over = !site.is_draining && !sometimes("down");
            site.quorum_latency = Some(Duration::from_millis(random("latency", site.store) % 60));
        }
        let group = |n| {
            let voters: Vec<_> = (0..3).map(|k| (random("voters", n) % 5 + k) % 5).collect();
            (voters[0], voters)
        };
        settle(&mut sites, &mut (0..100).map(group).collect::<Vec<_>>());
    }
}

#[test]
fn a_store_with_late_probes_takes_over_only_as_the_last_resort() {
    let mut stores = stores(3);
    (stores[0].leads, stores[2].leads) = (30, 30);
    assert_eq!(choice(&stores, 0, SETTLED), Move(Reason::Balance, vec![1]));
    stores[1].health.has_late_probes = true;
    assert_eq!(choice(&stores, 0, SETTLED), Stay(None));
    stores[0].is_draining = true;
    assert_eq!(choice(&stores, 0, SETTLED), Move(Reason::Drain, vec![2]));
    stores[2].health.has_late_probes = true;
    assert_eq!(choice(&stores, 0, SETTLED), Move(Reason::Drain, vec![1, 2]));
}
