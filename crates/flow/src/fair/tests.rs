//! Seeded tests: closed-loop tenants on a model store, and random call sequences checked against the scheduler's invariants.

use pontoon_testing::Random;

use super::window::WINDOW_MIN;
use super::*;

const SEEDS: std::ops::Range<u64> = 0..4;
const MS: u64 = 1000;
const SECOND: u64 = 1_000_000;

/// Returns a random value between half of `mean` and one and a half times `mean`.
fn around(rng: &mut Random, mean: u64) -> u64 {
    mean / 2 + rng.below(mean.max(1))
}

/// The closed-loop clients of one tenant.
#[derive(Clone, Copy)]
struct Clients {
    count: usize,
    weight: u32,
    cost: u32,
    think_us: u64,
    start_us: u64,
    /// Requests fail after this time without using the store, as in a keyspace without a quorum.
    stall_us: Option<u64>,
    /// Requests take up to this much longer, for a reason of their own.
    jitter_us: u64,
}

const QUIET: Clients =
    Clients { count: 1, weight: 4, cost: 1, think_us: 20 * MS, start_us: 0, stall_us: None, jitter_us: 0 };

fn busy(count: usize, weight: u32) -> Clients {
    Clients { count, weight, think_us: 0, ..QUIET }
}

/// A store with one FIFO bottleneck, followed by a delay that does not depend on the load.
#[derive(Clone, Copy)]
struct Store {
    service_us: u64,
    /// The bottleneck stops for the rest of an interval once it has worked for this long in it, like a container with a CPU limit.
    quota_us: u64,
    /// Whether the requests that arrive during one batch form the next one, and end together.
    has_group_commit: bool,
    /// The number of schedulers that admit requests to the bottleneck, like the stores of a cluster. Clients are spread over them.
    schedulers: usize,
    /// The periods in which the first scheduler's store sends no responses.
    stalls_us: &'static [(u64, u64)],
    /// The load-independent delay of a request after the bottleneck, as a function of the simulated time.
    delay_us: fn(u64) -> u64,
    /// The start and the end of the period in which requests are measured. The simulation stops at its end.
    measured_us: (u64, u64),
}

const CPU_BOUND: Store = Store {
    service_us: 200,
    quota_us: u64::MAX,
    has_group_commit: false,
    schedulers: 1,
    stalls_us: &[],
    delay_us: |_| MS,
    measured_us: (SECOND, 5 * SECOND),
};

#[derive(Clone, Default)]
struct Outcome {
    latencies_us: Vec<u64>,
    queued: u64,
}

impl Outcome {
    fn count(&self) -> f64 {
        self.latencies_us.len() as f64
    }

    fn p99_us(&self) -> u64 {
        let mut sorted = self.latencies_us.clone();
        sorted.sort_unstable();
        sorted[sorted.len() * 99 / 100]
    }
}

enum Event {
    Arrive(usize),
    Finish(usize, u64, Permit),
    Tick,
}

fn simulate(seed: u64, store: Store, tenants: &[Clients]) -> Vec<Outcome> {
    let mut rng = Random(seed);
    let mut schedulers: Vec<_> =
        (0..store.schedulers).map(|_| Scheduler::<(usize, u64)>::with_pacing()).collect();
    let mut outcomes = vec![Outcome::default(); tenants.len()];
    let (mut events, mut serial) = (BTreeMap::new(), 0..);
    let mut key = move |at_us: u64| (at_us, serial.next());
    events.extend((0..store.schedulers).map(|at| (key(0), (at, Event::Tick))));
    for (tenant, clients) in tenants.iter().enumerate() {
        for at in (0..store.schedulers).cycle().take(clients.count) {
            events.insert(key(clients.start_us + rng.below(100 * MS)), (at, Event::Arrive(tenant)));
        }
    }
    let (mut free_at_us, (from_us, until_us)) = (0, store.measured_us);
    let mut batch = Vec::new();
    let mut worked_us = BTreeMap::<u64, u64>::new();
    while let Some(((now_us, _), (at, event))) =
        events.pop_first().filter(|((at_us, _), _)| *at_us < until_us)
    {
        let (scheduler, mut started) = (&mut schedulers[at], Vec::new());
        match event {
            Event::Tick => drop(events.insert(key(now_us + PERIOD_US), (at, Event::Tick))),
            Event::Arrive(tenant) => {
                let Clients { weight, cost, .. } = tenants[tenant];
                let request = Request { weight, cost, ..request(tenant as u64, Kind::Write) };
                match scheduler.arrive(now_us, request, || (tenant, now_us)) {
                    Arrival::Started(permit) => started.push(((tenant, now_us), permit)),
                    Arrival::Queued(_) => outcomes[tenant].queued += 1,
                    Arrival::Rejected => panic!("seed {seed}: rejected"),
                }
            }
            Event::Finish(tenant, arrived_us, permit) => {
                scheduler.finish(now_us, permit, tenants[tenant].stall_us.is_none());
                if now_us >= from_us {
                    outcomes[tenant].latencies_us.push(now_us - arrived_us);
                }
                events.insert(
                    key(now_us + around(&mut rng, tenants[tenant].think_us)),
                    (at, Event::Arrive(tenant)),
                );
            }
        }
        started.extend(std::iter::from_fn(|| scheduler.dispatch(now_us)));
        if store.has_group_commit {
            batch.extend(
                started
                    .drain(..)
                    .map(|((tenant, arrived_us), permit)| (at, Event::Finish(tenant, arrived_us, permit))),
            );
            if now_us >= free_at_us {
                free_at_us = now_us + store.service_us * batch.len() as u64;
                events.extend(
                    batch
                        .drain(..)
                        .map(|event| (key(free_at_us + around(&mut rng, (store.delay_us)(now_us))), event)),
                );
            }
        }
        for ((tenant, arrived_us), permit) in started {
            let end_us = match tenants[tenant].stall_us {
                Some(stall_us) => now_us + stall_us,
                None => {
                    let service_us = around(&mut rng, store.service_us * u64::from(tenants[tenant].cost));
                    free_at_us = now_us.max(free_at_us) + service_us;
                    let worked_us = worked_us.entry(free_at_us / INTERVAL_US).or_default();
                    *worked_us += service_us;
                    if *worked_us > store.quota_us {
                        free_at_us = free_at_us.next_multiple_of(INTERVAL_US);
                    }
                    let mut end_us = free_at_us + around(&mut rng, (store.delay_us)(now_us));
                    if tenants[tenant].jitter_us > 0 {
                        end_us += rng.below(tenants[tenant].jitter_us);
                    }
                    let stall =
                        store.stalls_us.iter().find(|(from, until)| (*from..*until).contains(&end_us));
                    stall.filter(|_| at == 0).map_or(end_us, |(_, until_us)| *until_us)
                }
            };
            events.insert(key(end_us), (at, Event::Finish(tenant, arrived_us, permit)));
        }
    }
    outcomes
}

fn request(tenant: u64, kind: Kind) -> Request {
    Request { tenant: GroupId(tenant), weight: 4, kind, cost: 1, bytes: 100 }
}

/// Returns the first tenant's throughput as a fraction of its throughput when running alone, and the results
/// of all tenants.
fn kept(seed: u64, store: Store, tenants: &[Clients]) -> (f64, Vec<Outcome>) {
    let (alone, together) = (simulate(seed, store, &tenants[..1]), simulate(seed, store, tenants));
    (together[0].count() / alone[0].count(), together)
}

#[test]
fn a_lone_tenant_never_queues() {
    for seed in SEEDS {
        assert_eq!(simulate(seed, CPU_BOUND, &[busy(1000, 1)])[0].queued, 0, "seed {seed}");
    }
}

#[test]
fn a_busy_tenant_keeps_its_throughput_and_quiet_tenants_their_latency() {
    for (seed, clients) in SEEDS.zip([8, 64, 256, 1000]) {
        let alone = simulate(seed, CPU_BOUND, &[QUIET]);
        let (kept, together) = kept(seed, CPU_BOUND, &[busy(clients, 4), QUIET, QUIET]);
        assert!(kept > 0.9, "seed {seed}: {kept}");
        assert_eq!(together[1].queued + together[2].queued, 0, "seed {seed}");
        let p99_us = together[1].p99_us();
        assert!(p99_us < alone[0].p99_us() + 10 * MS, "seed {seed}: {p99_us}");
    }
}

#[test]
fn a_flood_that_starts_under_load_does_not_take_that_load_as_its_baseline() {
    let late = |clients| Clients { start_us: SECOND, ..clients };
    let store = Store { measured_us: (2 * SECOND, 6 * SECOND), ..CPU_BOUND };
    for seed in SEEDS {
        let outcomes = simulate(seed, store, &[busy(256, 4), late(busy(256, 16)), late(QUIET)]);
        let (ratio, p99_us) = (outcomes[1].count() / outcomes[0].count(), outcomes[2].p99_us());
        assert!((3.2..=4.8).contains(&ratio) && p99_us < 12 * MS, "seed {seed}: {ratio}, {p99_us}");
    }
}

#[test]
fn a_backlog_that_takes_several_intervals_to_drain_does_not_become_the_baseline() {
    let store = Store { measured_us: (5 * SECOND, 8 * SECOND), ..CPU_BOUND };
    for seed in SEEDS {
        let p99_us =
            simulate(seed, store, &[busy(4000, 4), Clients { start_us: 2 * SECOND, ..QUIET }])[1].p99_us();
        assert!(p99_us < 12 * MS, "seed {seed}: {p99_us}");
    }
}

#[test]
fn tenants_are_isolated_on_a_disk_whose_batches_take_several_intervals() {
    let from = |ms, clients| Clients { start_us: ms * MS, ..clients };
    let tenants =
        [from(1_900, busy(720, 4)), from(2_000, busy(180, 4)), from(2_000, Clients { count: 3, ..QUIET })];
    for (seed, service_us) in SEEDS.zip([500, 1_000, 1_500, 2_200]) {
        let measured_us = (7 * SECOND, 40 * SECOND);
        let store = Store { service_us, has_group_commit: true, schedulers: 3, measured_us, ..CPU_BOUND };
        let outcomes = simulate(seed, store, &tenants);
        let (ratio, quiet) = (outcomes[0].count() / outcomes[1].count(), &outcomes[2].latencies_us);
        let (mean_us, in_fifo_us) = (quiet.iter().sum::<u64>() / quiet.len() as u64, 900 * service_us);
        assert!(ratio < 1.5 && mean_us < in_fifo_us / 5, "seed {seed}: {ratio}, {mean_us}");
    }
}

#[test]
fn stores_do_not_take_each_others_load_as_their_baseline() {
    let tenants = [busy(720, 4), busy(180, 4), Clients { count: 3, ..QUIET }];
    let (delay_us, measured_us) = (|_| 10 * MS, (4 * SECOND, 14 * SECOND));
    for (seed, has_group_commit) in (0..6).flat_map(|seed| [(seed, false), (seed, true)]) {
        let store =
            Store { service_us: 2_200, has_group_commit, schedulers: 3, delay_us, measured_us, ..CPU_BOUND };
        let outcomes = simulate(seed, store, &tenants);
        let (ratio, p99_us) = (outcomes[0].count() / outcomes[1].count(), outcomes[2].p99_us());
        assert!(ratio < 1.15 && p99_us < 900 * store.service_us / 3, "seed {seed}: {ratio}, {p99_us}");
    }
}

#[test]
fn a_backlog_of_requests_that_have_timed_out_does_not_become_the_baseline() {
    let mut scheduler = Scheduler::default();
    let mut round = |from_us, to_us, succeeded| {
        let count = u64::from(LIGHT_COST) + WINDOW_MIN;
        let arrivals: Vec<_> =
            (0..count).map(|_| scheduler.arrive(from_us, request(1, Kind::Write), || ())).collect();
        for arrival in arrivals {
            let Arrival::Started(permit) = arrival else { panic!("the smallest window has room") };
            scheduler.finish(to_us, permit, succeeded);
        }
        scheduler.tenants[&GroupId(1)].baselines[Kind::Write as usize].mean_us()
    };
    round(0, SECOND, false);
    assert_eq!(round(1100 * MS, 1400 * MS, true), None);
    assert_eq!(round(1400 * MS, 1420 * MS, true), Some(20 * MS));
}

#[test]
fn a_lone_tenant_queues_while_its_requests_time_out() {
    let mut scheduler = Scheduler::default();
    let arrive =
        |scheduler: &mut Scheduler<()>, now_us| scheduler.arrive(now_us, request(1, Kind::Write), || ());
    for arrival in [(); 100].map(|()| arrive(&mut scheduler, 0)) {
        let Arrival::Started(permit) = arrival else { panic!("a lone tenant does not queue at first") };
        scheduler.finish(SECOND, permit, false);
    }
    let retries = [(); 100].map(|()| arrive(&mut scheduler, SECOND + INTERVAL_US));
    assert_eq!(scheduler.load().queued, 100 - 32 - u64::from(LIGHT_COST), "the window is halved");

    let Arrival::Queued(ticket) = retries[99] else { panic!("the last one queues") };
    assert!(scheduler.dispatch(2 * SECOND).is_some() && scheduler.cancel(ticket).is_some());
    for (now_us, is_enforced) in [(3 * SECOND, true), (4 * SECOND, false)] {
        scheduler.advance(now_us);
        assert_eq!(scheduler.is_enforced(), is_enforced);
    }
}

#[test]
fn a_sustained_overload_does_not_become_the_baseline() {
    let store = Store { measured_us: (2 * EPOCH_US + SECOND, 2 * EPOCH_US + 4 * SECOND), ..CPU_BOUND };
    let p99_us = simulate(1, store, &[busy(1000, 4), QUIET])[1].p99_us();
    assert!(p99_us < 12 * MS, "{p99_us}");
}

#[test]
fn the_window_opens_where_concurrency_is_free() {
    let delays: [fn(u64) -> u64; 3] = [|_| 10 * MS, |_| 50 * MS, |_| 400 * MS];
    for (seed, delay_us) in SEEDS.zip(delays) {
        let store = Store { service_us: 10, delay_us, measured_us: (2 * SECOND, 5 * SECOND), ..CPU_BOUND };
        let (kept, _) = kept(seed, store, &[busy(256, 4), QUIET]);
        assert!(kept > 0.95, "seed {seed}: {kept}");
    }
}

#[test]
fn the_window_recovers_after_the_store_becomes_slower() {
    // A large rise in latency shrinks the concurrency window to its minimum, where the baseline (unloaded)
    // latency is measured again. After a small rise, the baseline is renewed only at the next periodic reset.
    let much: fn(u64) -> u64 = |now_us| if now_us < SECOND { 2 * MS } else { 50 * MS };
    let slightly: fn(u64) -> u64 = |now_us| if now_us < SECOND { 25 * MS } else { 50 * MS };
    for (delay_us, from_us) in [(much, 3500 * MS), (slightly, EPOCH_US + 2 * SECOND)] {
        let store =
            Store { service_us: 10, delay_us, measured_us: (from_us, from_us + 2 * SECOND), ..CPU_BOUND };
        let (kept, _) = kept(1, store, &[busy(256, 4), QUIET]);
        assert!(kept > 0.95, "from {from_us}: {kept}");
    }
}

#[test]
fn the_window_shrinks_under_overload_even_if_the_baseline_is_long() {
    let (mut window, mut baseline) = (Window::default(), Baseline::default());
    (0..30).for_each(|_| window.observe(1, 150 * MS, &mut baseline));
    window.end_interval(0);
    let size = window.size();
    window.note_held(size, true);
    window.observe(1, 1500 * MS, &mut baseline);
    window.end_interval(0);
    assert!((WINDOW_MIN + 1..size).contains(&window.size()), "{window:?}");
}

#[test]
fn backlogged_tenants_share_by_weight_whatever_their_client_counts() {
    let cases = [
        vec![busy(256, 4), busy(64, 4)],
        vec![busy(100, 16), busy(400, 4)],
        vec![busy(100, 16), busy(100, 4), busy(100, 4)],
        vec![busy(100, 4), busy(100, 1)],
        vec![Clients { cost: 4, ..busy(100, 4) }, busy(100, 4)],
    ];
    for (seed, tenants) in SEEDS.flat_map(|seed| cases.iter().map(move |tenants| (seed, tenants))) {
        let outcomes = simulate(seed, CPU_BOUND, tenants);
        let work = |at: usize| outcomes[at].count() * f64::from(tenants[at].cost);
        let total: f64 = (0..tenants.len()).map(work).sum();
        let weights: u32 = tenants.iter().map(|clients| clients.weight).sum();
        for (at, clients) in tenants.iter().enumerate() {
            let ratio = work(at) / total / (f64::from(clients.weight) / f64::from(weights));
            assert!((0.8..=1.2).contains(&ratio), "seed {seed}, tenant {at} of {weights}: {ratio}");
        }
        let capacity = (CPU_BOUND.measured_us.1 - CPU_BOUND.measured_us.0) / CPU_BOUND.service_us;
        assert!(total > 0.95 * capacity as f64, "seed {seed}: {total}");
    }
}

/// Three stores in front of one bottleneck, whose window has room for about 100 requests in total.
const CLUSTER: Store = Store { service_us: 50, schedulers: 3, delay_us: |_| 2 * MS, ..CPU_BOUND };

#[test]
fn busy_tenants_share_by_weight_although_the_window_has_room_for_all() {
    for seed in SEEDS {
        let (kept, outcomes) = kept(seed, Store { service_us: 60, ..CLUSTER }, &[busy(48, 16), busy(48, 4)]);
        let share = outcomes[1].count() / (outcomes[0].count() + outcomes[1].count());
        assert!((0.16..=0.24).contains(&share), "seed {seed}: {share}");
        assert!(kept / (1.0 - share) > 0.95, "seed {seed}: the total fell; {kept}");
    }
}

#[test]
fn a_smaller_tenant_of_a_higher_class_does_not_idle_the_store() {
    for seed in SEEDS {
        let alone = simulate(seed, CLUSTER, &[busy(64, 1)]);
        let together = simulate(seed, CLUSTER, &[busy(64, 1), busy(30, 16)]);
        let kept = (together[0].count() + together[1].count()) / alone[0].count();
        assert!(kept > 0.85, "seed {seed}: {kept}");
    }
}

#[test]
fn weights_limit_nobody_while_the_store_is_not_saturated() {
    let store =
        Store { service_us: 10, delay_us: |_| 10 * MS, measured_us: (2 * SECOND, 5 * SECOND), ..CLUSTER };
    for seed in SEEDS {
        let (kept, _) = kept(seed, store, &[busy(64, 1), busy(64, 16)]);
        assert!(kept > 0.95, "seed {seed}: {kept}");
    }
}

#[test]
fn a_stall_does_not_become_the_baseline() {
    // The first stall hits the measurement at the start of an epoch. The others shrink the store's window to its minimum.
    const IN_MEASUREMENT: &[(u64, u64)] = &[(EPOCH_US + 205 * MS, EPOCH_US + 290 * MS)];
    const REPEATED: &[(u64, u64)] = &[
        (EPOCH_US + 1010 * MS, EPOCH_US + 1090 * MS),
        (EPOCH_US + 1110 * MS, EPOCH_US + 1190 * MS),
        (EPOCH_US + 1210 * MS, EPOCH_US + 1290 * MS),
        (EPOCH_US + 1310 * MS, EPOCH_US + 1390 * MS),
        (EPOCH_US + 1410 * MS, EPOCH_US + 1490 * MS),
    ];
    let late = |clients| Clients { start_us: EPOCH_US - SECOND, ..clients };
    let tenants = [late(busy(1000, 4)), late(Clients { count: 3, ..QUIET })];
    let store = Store { measured_us: (EPOCH_US + 3 * SECOND, EPOCH_US + 5 * SECOND), ..CLUSTER };
    for (seed, stalls_us) in SEEDS.zip([IN_MEASUREMENT, REPEATED].into_iter().cycle()) {
        let p99_us = |stalls_us| simulate(seed, Store { stalls_us, ..store }, &tenants)[1].p99_us();
        let (calm_us, after_us) = (p99_us(&[]), p99_us(stalls_us));
        assert!(after_us < calm_us * 5 / 4, "seed {seed}: {after_us} against {calm_us}");
    }
}

/// Quiet tenants that write 200 times a second in total. A request that is delayed does not delay the next ones.
const NEIGHBOURS: [Clients; 10] = [Clients { count: 3, think_us: 150 * MS, ..QUIET }; 10];

fn beside(first: Clients, others: &[Clients]) -> Vec<Clients> {
    [&[first], others].concat()
}

#[test]
fn a_busy_tenant_does_not_use_up_the_cpu_quota_of_its_neighbours() {
    let store = Store { quota_us: 86 * MS, measured_us: (2 * SECOND, 8 * SECOND), ..CLUSTER };
    for seed in SEEDS {
        let (kept, outcomes) = kept(seed, store, &beside(busy(256, 4), &NEIGHBOURS));
        let latencies_us = outcomes[1..].iter().flat_map(|outcome| outcome.latencies_us.clone()).collect();
        let p99_us = Outcome { latencies_us, queued: 0 }.p99_us();
        assert!(kept > 0.8 && p99_us < 12 * MS, "seed {seed}: {kept}, {p99_us}");
    }
}

#[test]
fn neighbours_that_are_slow_by_themselves_cost_a_busy_tenant_at_most_a_quarter() {
    let slow = NEIGHBOURS.map(|clients| Clients { jitter_us: 100 * MS, ..clients });
    for (seed, store) in SEEDS.zip([CPU_BOUND, CLUSTER].into_iter().cycle()) {
        let tenants = |neighbours| beside(busy(256, 4), neighbours);
        let [usual, paced] =
            [&NEIGHBOURS, &slow].map(|others| simulate(seed, store, &tenants(others))[0].count());
        assert!((0.75..0.9).contains(&(paced / usual)), "seed {seed}: {paced} of {usual}");
    }
}

#[test]
fn slow_neighbours_do_not_pace_a_tenant_that_does_not_saturate_the_store() {
    let slow = NEIGHBOURS.map(|clients| Clients { jitter_us: 100 * MS, ..clients });
    let store = Store { service_us: 10, delay_us: |_| 5 * MS, ..CPU_BOUND };
    for seed in SEEDS {
        let (kept, _) = kept(seed, store, &beside(busy(64, 4), &slow));
        assert!(kept > 0.95, "seed {seed}: {kept}");
    }
}

#[test]
fn a_pause_holds_only_busy_tenants_and_pacing_ends_after_its_cause() {
    let mut scheduler = Scheduler::<u64>::with_pacing();
    let mut arrive = |now_us, tenant, count| {
        let arrivals = (0..count).map(|_| scheduler.arrive(now_us, request(tenant, Kind::Write), || tenant));
        arrivals.filter(|arrival| matches!(arrival, Arrival::Started(_))).count()
    };
    assert_eq!([arrive(0, 1, 30), arrive(0, 2, 1)], [30, 1]);
    let pacer = scheduler.pacer.as_mut().unwrap();
    (0..2).for_each(|_| pacer.observe_quiet(0, 50 * MS));
    pacer.observe_busy(MS);
    pacer.end_interval(0, true);

    let paused_us = INTERVAL_US + PERIOD_US - MS;
    let mut starts = |tenant| {
        matches!(scheduler.arrive(paused_us, request(tenant, Kind::Write), || tenant), Arrival::Started(_))
    };
    assert!(!starts(1), "the busy tenant pauses");
    assert!((0..10).all(|_| starts(3)), "a burst of another tenant does not");
    assert!(scheduler.dispatch(paused_us).is_none() && scheduler.load().is_pacing);
    assert_eq!(scheduler.dispatch(paused_us + MS).map(|(tenant, _)| tenant), Some(1));
    assert!(!scheduler.pacer.unwrap().is_pacing(11 * SECOND));
}

#[test]
fn stalled_tenants_do_not_starve_a_busy_one() {
    let stalled = Clients { stall_us: Some(7 * SECOND), ..busy(5000, 16) };
    for seed in SEEDS {
        let (kept, _) = kept(seed, CPU_BOUND, &[busy(64, 4), stalled]);
        assert!(kept > 0.5, "seed {seed}: {kept}");
    }
}

#[test]
fn the_lowest_weight_is_served_among_many_higher_ones() {
    let mut tenants = vec![busy(20, 16); 50];
    tenants.push(busy(20, 1));
    let outcomes = simulate(1, CPU_BOUND, &tenants);
    assert!(outcomes[50].count() > outcomes[0].count() / 16.0);
}

/// Returns a scheduler at time 0 in which writes of tenant 1 fill the concurrency window, and the permits of
/// those writes.
fn full() -> (Scheduler<()>, Vec<Permit>) {
    let mut scheduler = Scheduler::default();
    assert!(matches!(scheduler.arrive(0, request(2, Kind::Write), || ()), Arrival::Started(_)));
    let mut permits = Vec::new();
    while let Arrival::Started(permit) = scheduler.arrive(0, request(1, Kind::Write), || ()) {
        permits.push(permit);
        assert!(permits.len() < 1000, "the window is not enforced");
    }
    (scheduler, permits)
}

#[test]
fn a_busy_tenants_probes_and_occasional_reads_pass_its_queue_but_a_flood_of_them_does_not() {
    let (mut scheduler, _permits) = full();
    for (kind, allowance) in [(Kind::Probe, LIGHT_PROBES), (Kind::Read, LIGHT_COST)] {
        for _ in 0..allowance {
            assert!(matches!(scheduler.arrive(0, request(1, kind), || ()), Arrival::Started(_)));
        }
        assert!(matches!(scheduler.arrive(0, request(1, kind), || ()), Arrival::Queued(_)));
    }
}

#[test]
fn requests_that_never_end_leave_the_window() {
    let (mut scheduler, permits) = full();
    assert!(scheduler.dispatch(2 * INTERVAL_US - 1).is_none());
    assert!(scheduler.dispatch(2 * INTERVAL_US).is_some());
    for permit in permits {
        scheduler.finish(2 * INTERVAL_US, permit, false);
    }
    assert_eq!(scheduler.load().held, 1, "expired capacity is not released twice");
}

#[test]
fn a_full_queue_rejects_only_its_own_tenant() {
    let (mut scheduler, _permits) = full();
    let large = |tenant| Request { bytes: 1 << 20, ..request(tenant, Kind::Write) };
    let mut accepted = |tenant| {
        let arrivals = (0..200).map(|_| scheduler.arrive(0, large(tenant), || ()));
        arrivals.filter(|arrival| matches!(arrival, Arrival::Queued(_))).count()
    };
    // Half of the queue, and 7/8 of the rest, in requests that count a little over 1 MiB.
    assert_eq!([accepted(1), accepted(3), accepted(4)], [63, 56, 7]);
}

#[test]
fn overlapping_scans_are_heavy_only_while_there_are_neighbours() {
    let mut scheduler = Scheduler::default();
    let mut scan = |now_us, tenant| {
        let _ = scheduler.arrive(now_us, Request { cost: LIGHT_COST, ..request(tenant, Kind::Scan) }, || ());
        scheduler.is_scan_heavy(GroupId(tenant))
    };
    assert_eq!([scan(0, 1), scan(0, 1)], [false, false], "alone");
    assert_eq!([scan(1, 2), scan(1, 1)], [false, true]);
    assert!(!scan(CONTENDED_US + 1, 1), "alone again");
}

#[test]
fn random_calls_keep_the_accounts_exact_and_the_window_full() {
    let kinds = [Kind::Probe, Kind::LocalRead, Kind::Read, Kind::Scan, Kind::Write, Kind::LargeWrite];
    for (seed, new) in
        (0..40).flat_map(|seed| [Scheduler::<u64>::default, Scheduler::with_pacing].map(|new| (seed, new)))
    {
        let (mut rng, mut scheduler) = (Random(seed), new());
        let (mut permits, mut tickets) = (Vec::<Permit>::new(), BTreeMap::new());
        let (mut now_us, mut ever_queued) = (0, false);
        for step in 0..3000 {
            now_us += if rng.below(500) == 0 { rng.below(3 * SECOND) } else { rng.below(MS) };
            match rng.below(10) {
                0..=4 => {
                    let request = Request {
                        tenant: GroupId(rng.below(2 + seed % 5)),
                        weight: rng.below(17) as u32,
                        kind: kinds[rng.below(6) as usize],
                        cost: rng.below(12) as u32,
                        bytes: rng.below(2 << 20),
                    };
                    match scheduler.arrive(now_us, request, || step) {
                        Arrival::Started(permit) => permits.push(permit),
                        Arrival::Queued(ticket) => drop(tickets.insert(step, ticket)),
                        Arrival::Rejected => {}
                    }
                }
                5 => {
                    if let Some((&waiter, &ticket)) = tickets.range(rng.below(step + 1)..).next() {
                        assert_eq!(scheduler.cancel(ticket), Some(waiter), "seed {seed}");
                        tickets.remove(&waiter);
                    }
                }
                _ if permits.is_empty() => {}
                _ => {
                    let permit = permits.swap_remove(rng.below(permits.len() as u64) as usize);
                    scheduler.finish(now_us, permit, rng.below(4) > 0);
                }
            }
            while let Some((waiter, permit)) = scheduler.dispatch(now_us) {
                let ticket = tickets.remove(&waiter).expect("a request is dispatched once");
                assert_eq!(scheduler.cancel(ticket), None, "seed {seed}");
                permits.push(permit);
            }
            let holds = |p: &&Permit| !p.is_light && p.started_us / INTERVAL_US + 1 >= now_us / INTERVAL_US;
            let held: u64 = permits.iter().filter(holds).map(|permit| u64::from(permit.cost)).sum();
            let load = scheduler.load();
            assert_eq!((load.held, load.queued), (held, tickets.len() as u64), "seed {seed}");
            let may_start = |&(rank, _, id): &Order| rank <= scheduler.rank_max && !scheduler.is_paused(id);
            let has_idle_capacity = load.held < load.window && scheduler.backlog.iter().any(may_start);
            assert!(!has_idle_capacity, "seed {seed}: idle capacity, {load:?}");
            assert!(
                load.window >= WINDOW_MIN && scheduler.queued_bytes.used() as u64 <= QUEUED_BYTES_MAX,
                "seed {seed}"
            );
            ever_queued |= load.queued > 0;
        }
        assert!(ever_queued, "seed {seed} tests nothing");
        for ticket in tickets.into_values() {
            assert!(scheduler.cancel(ticket).is_some(), "seed {seed}");
        }
        for permit in permits {
            scheduler.finish(now_us, permit, false);
        }
        assert!(scheduler.dispatch(now_us + 2 * EPOCH_US).is_none());
        assert!(scheduler.tenants.is_empty() && scheduler.queued_bytes.used() == 0, "seed {seed}: leaked");
    }
}
