//! Placement over zones, rebuilding, drains and balance by weight.

use pontoon_proto::v1::SetKeyspaceRequest;

use super::super::super::commands::meta_command::{ConfigureGroup, DrainStore, ReportSite};
use super::super::super::sites::Site;
use super::*;

impl World {
    /// Creates a cluster with one store per letter of `zones`. The letter is that store's zone.
    pub(super) fn in_zones(zones: &str) -> Self {
        let mut world = Self::new(zones.len() as u64);
        for (store, zone) in (1..).zip(zones.chars()) {
            world.report(store, |site| site.zone = zone.to_string());
        }
        world.settle();
        world
    }

    pub(super) fn report(&mut self, store: u64, change: impl FnOnce(&mut Site)) {
        let mut site = self.registry.sites.stores.get(&store).cloned().unwrap_or_default();
        change(&mut site);
        assert!(self.change(Change::ReportSite(ReportSite { store, site })).is_done());
    }

    /// Creates a group as the admin API does.
    fn try_place(&mut self, name: &str, wished: u32) -> MetaReply {
        let create = CreateGroup { name: name.into(), kind: GroupKind::Kv as i32, replicas: 0, wished };
        let create = Change::CreateGroup(create);
        let placed = self.registry.placed(&create, |store| self.alive.contains(&store));
        self.change(placed.unwrap_or(create))
    }

    pub(super) fn place_many(&mut self, count: usize, wished: u32) -> Vec<u64> {
        let first = self.registry.next_group;
        let replies: Vec<_> =
            (first..).take(count).map(|n| self.try_place(&format!("g{n}"), wished)).collect();
        assert!(replies.iter().all(MetaReply::is_done), "{replies:?}");
        replies.iter().map(|reply| reply.group).collect()
    }

    fn set(&mut self, group: u64, change: SetKeyspaceRequest) -> MetaReply {
        self.change(Change::ConfigureGroup(ConfigureGroup { group, change, restores: false }))
    }

    fn drain(&mut self, store: u64, undo: bool) {
        assert!(self.change(Change::DrainStore(DrainStore { store, undo })).is_done());
    }

    pub(super) fn lose(&mut self, store: u64) {
        self.alive.remove(&store);
        self.lost.insert(store);
    }

    /// The zones of a group's live voters, sorted.
    pub(super) fn zones(&self, group: u64) -> String {
        let live = self.on(group).into_iter().filter(|store| self.alive.contains(store));
        let mut zones: Vec<_> = live.map(|store| self.registry.sites.zone(store)).collect();
        zones.sort_unstable();
        zones.concat()
    }

    fn diversity(&self, group: u64) -> usize {
        self.zones(group).chars().collect::<BTreeSet<_>>().len()
    }

    /// Runs the planner until it has no more steps, and checks that no step costs a group a zone or its
    /// quorum. Returns the number of new replicas.
    pub(super) fn settle_safely(&mut self) -> usize {
        let mut placed = 0;
        for _ in 0..20_000 {
            let mut steps = self.plan();
            steps.extend(self.news_of(self.registry.group_sorts()));
            if steps.is_empty() {
                return placed;
            }
            for step in steps {
                let Change::MoveReplica(MoveReplica { group: group @ 2.., .. }) = step else {
                    self.change(step);
                    continue;
                };
                placed += usize::from(matches!(&step, Change::MoveReplica(m) if m.step() == Step::Place));
                let record = &self.registry.groups[&group];
                let (had_quorum, wished) = (record.has_quorum(&self.alive), record.wished as usize);
                let before = self.diversity(group).min(wished);
                self.change(step.clone());
                assert!(self.diversity(group) >= before, "{step:?} leaves {}", self.zones(group));
                assert!(self.registry.groups[&group].has_quorum(&self.alive) || !had_quorum, "{step:?}");
            }
        }
        panic!("the plans do not converge: {:?}", self.plan());
    }
}

#[test]
fn new_groups_avoid_stores_that_are_down_or_full() {
    let mut world = World::new(5);
    world.alive = [1, 3, 5].into();
    for group in world.place_many(6, 3) {
        assert_eq!(world.on(group), [1, 3, 5]);
    }
    world.report(1, |site| site.low_space = true);
    for group in world.place_many(6, 1) {
        assert!(matches!(world.on(group)[..], [3 | 5]), "{:?}", world.on(group));
    }
    world.alive = [1, 3].into();
    let refused = world.try_place("four", 4);
    assert!(refused.error.contains("only 2 of the 4"), "{}", refused.error);
    assert!(world.registry.group_named("four").is_none());
}

#[test]
fn groups_spread_over_zones_whether_they_or_the_zones_came_first() {
    let mut world = World::new(6);
    let mut groups = world.place_many(50, 3);
    for (store, zone) in (1..).zip("aabbcc".chars()) {
        world.report(store, |site| site.zone = zone.to_string());
    }
    assert!(world.registry.replication(&world.alive).zone_dependent.is_some_and(|sample| sample.count == 50));
    let new = world.place_many(50, 3);
    assert!(new.iter().all(|group| world.zones(*group) == "abc"));
    groups.extend(new);
    world.settle_safely();
    assert!(groups.iter().all(|group| world.zones(*group) == "abc"));
    assert_eq!(world.loads(), [51; 6]);
    assert!(world.registry.replication(&world.alive).zone_dependent.is_some_and(|sample| sample.count == 0));
}

#[test]
fn a_lost_store_is_rebuilt_in_its_zone_and_refilled_when_it_returns() {
    let mut world = World::in_zones("aabbcc");
    let groups = world.place_many(100, 3);
    let under_replicated =
        |world: &World| world.registry.replication(&world.alive).under_replicated.map(|it| it.count);
    world.alive.remove(&3);
    assert_eq!((world.plan(), under_replicated(&world)), (vec![], Some(50)), "it is not lost yet");
    world.lose(3);
    assert_eq!(world.settle_safely(), 50);
    assert!(groups.iter().all(|group| world.zones(*group) == "abc"));
    assert_eq!(under_replicated(&world), Some(0));
    world.lost.clear();
    world.alive.insert(3);
    assert_eq!(world.settle_safely(), 50);
    assert_eq!(world.loads(), [51; 6]);
}

#[test]
fn groups_without_a_quorum_do_not_hold_up_the_rebuild_of_others() {
    let mut world = World::new(4);
    world.place_many(100, 1);
    let groups = world.place_many(20, 3);
    world.lose(1);
    world.settle_safely();
    assert!(groups.iter().all(|group| world.on(*group) == [2, 3, 4]));
    assert_eq!(world.registry.replication(&world.alive).unavailable.map(|it| it.count), Some(25));
}

#[test]
fn a_move_to_a_store_that_is_then_lost_is_cancelled() {
    let mut world = World::new(5);
    let group = world.place_many(1, 3)[0];
    world.lose(1);
    for step in world.plan() {
        world.change(step);
    }
    assert!(world.registry.groups[&group].on(4).is_some());
    world.lose(4);
    world.settle_safely();
    assert_eq!(world.on(group), [2, 3, 5]);
}

#[test]
fn a_rebuild_does_not_wait_for_a_removal() {
    let mut world = World::new(5);
    let group = world.place_many(1, 3)[0];
    for store in [1, 4] {
        world.lose(store);
        for step in world.plan() {
            world.change(step);
        }
    }
    let state = |world: &World, store| world.registry.groups[&group].on(store).map(ReplicaRecord::state);
    assert_eq!(state(&world, 4), Some(ReplicaState::Removing));
    for step in world.plan() {
        world.change(step);
    }
    assert_eq!(state(&world, 5), Some(ReplicaState::Joining));
}

#[test]
fn a_drain_keeps_the_spread_over_zones() {
    let mut world = World::in_zones("aabbc");
    let groups = world.place_many(30, 3);
    let movable = |world: &World, store| {
        movable_replicas(&world.registry, &Observed { alive: world.alive.clone(), now_ms: 0 }, store)
    };
    world.drain(1, false);
    world.drain(5, false);
    assert_eq!((movable(&world, 1), movable(&world, 5)), (15, 0));
    world.settle_safely();
    assert_eq!(world.loads(), [1, 31, 16, 16, 31], "`default` stays, and so does the only store of zone c");
    assert!(groups.iter().all(|group| world.zones(*group) == "abc"));
    world.drain(1, true);
    world.settle_safely();
    assert_eq!(world.loads(), [16, 16, 16, 16, 31]);
}

#[test]
fn the_replica_count_changes_without_losing_the_quorum() {
    let mut world = World::in_zones("aabbcc");
    let group = world.place_many(1, 3)[0];
    let replicas = |count| SetKeyspaceRequest { replicas: Some(count), ..Default::default() };
    assert!(world.set(group, replicas(7)).error.contains("1 to 6"));
    assert!(world.set(1, replicas(3)).error.contains("default"));
    assert!(world.set(group, replicas(5)).is_done());
    world.settle_safely();
    assert_eq!((world.on(group).len(), world.diversity(group)), (5, 3));
    let down = world.on(group)[0];
    world.alive.remove(&down);
    assert!(world.set(group, replicas(1)).is_done());
    world.settle_safely();
    assert!(matches!(world.on(group)[..], [store] if store != down));
}

#[test]
fn a_replica_moves_into_the_preferred_leader_zone_and_stays() {
    let mut world = World::in_zones("abcde");
    let groups = world.place_many(20, 3);
    let prefer = |zone: &str| SetKeyspaceRequest { leader_zone: Some(zone.into()), ..Default::default() };
    assert!(world.set(groups[0], prefer("x")).error.contains("no store is in the zone"));
    for group in &groups {
        assert!(world.set(*group, prefer("e")).is_done());
    }
    world.settle_safely();
    assert!(groups.iter().all(|group| world.zones(*group).contains('e')));
}

#[test]
fn heavy_groups_are_balanced_by_weight_and_the_rest_by_count() {
    let mut world = World::new(4);
    let groups = world.place_many(40, 1);
    let heavy: Vec<_> = groups.iter().copied().filter(|group| world.on(*group) == [1]).take(4).collect();
    world.report(1, |site| site.weights = heavy.iter().map(|group| (*group, 1024)).collect());
    world.settle_safely();
    let hosts: BTreeSet<_> = heavy.iter().flat_map(|group| world.on(*group)).collect();
    assert_eq!((hosts.len(), world.loads()), (4, vec![11; 4]));
}

#[test]
fn stale_or_indivisible_weights_move_nothing_back_and_forth() {
    let mut world = World::new(4);
    let groups = world.place_many(8, 1);
    let heavy: Vec<_> = groups.iter().copied().filter(|group| world.on(*group) == [1]).collect();
    world.report(1, |site| site.weights = [(heavy[0], 4096)].into());
    world.settle_safely();
    assert_eq!(world.on(heavy[0]), [1], "moving the only heavy group would only reverse the gap");

    world.report(1, |site| site.weights = heavy.iter().map(|group| (*group, 4096)).collect());
    world.settle_safely();
    let hosts = |world: &World| [world.on(heavy[0])[0], world.on(heavy[1])[0]];
    let placed = hosts(&world);
    assert_ne!(placed[0], placed[1]);
    // After a move, both the old and the new store report the group's weight. That must cause no further
    // move.
    for (group, store) in heavy.iter().zip(placed).filter(|(_, store)| *store != 1) {
        world.report(store, |site| site.weights = [(*group, 5120)].into());
    }
    assert_eq!((world.settle_safely(), hosts(&world)), (0, placed));
}

impl World {
    /// The zones of the registry's live voters, sorted.
    fn registry_zones(&self) -> String {
        let live = self.meta().into_iter().filter(|store| self.alive.contains(store));
        let mut zones: Vec<_> = live.map(|store| self.registry.sites.zone(store)).collect();
        zones.sort_unstable();
        zones.concat()
    }
}

#[test]
fn cluster_wide_groups_have_the_most_voters_that_survive_a_zone() {
    for (zones, voters, demotes) in [
        ("abc", "abc", false),
        ("aabc", "abc", true),
        ("aaabc", "abc", true),
        ("aabbc", "aabbc", false),
        ("aaabbc", "aabbc", true),
        ("aabbcc", "aabbcc", false),
        ("aaaabbbc", "aaabbbc", true),
        ("aaab", "aaab", false),
    ] {
        let mut world = World::in_zones(zones);
        let audit_log = world.create("pontoon-audit", 7);
        world.settle();
        assert_eq!([world.registry_zones(), world.zones(1), world.zones(audit_log)], [voters; 3], "{zones}");
        assert_eq!(world.registry.sites.demotes, demotes, "{zones}");
        let meta = world.registry.meta.as_ref().expect("founded");
        assert_eq!(meta.replicas.len(), zones.len(), "every store keeps its replica of the registry");
    }
}

#[test]
fn learners_in_a_new_zone_take_over_votes_of_the_registry() {
    let mut world = World::in_zones("aaaabbb");
    assert_eq!(world.registry.replication(&world.alive).registry_zone.as_deref(), Some("a"));
    for store in [8, 9] {
        world.join(store);
        world.settle();
        world.report(store, |site| site.zone = "c".into());
    }
    world.settle();
    assert_eq!((world.registry_zones().len(), world.registry_zones().matches('c').count()), (7, 2));
    assert_eq!(world.registry.replication(&world.alive).registry_zone, None);
}

#[test]
fn the_registry_replaces_a_lost_voter_and_restores_its_spread_afterwards() {
    let mut world = World::in_zones("aabc");
    world.alive.remove(&4);
    assert_eq!(world.plan(), vec![], "it is not lost yet");
    world.lose(4);
    world.settle();
    assert_eq!(world.meta(), [1, 2, 3]);
    world.lost.clear();
    world.alive.insert(4);
    world.settle();
    assert_eq!([world.registry_zones(), world.zones(1)], ["abc"; 2]);
}

/// Creates a cluster whose registry has a voter and a learner in zone `a`, and returns their stores.
fn with_spare_registry_replica() -> (World, u64, u64) {
    let world = World::in_zones("aabc");
    let voter = world.meta()[0];
    (world, voter, 3 - voter)
}

fn registry_steps(world: &World) -> Vec<(Step, u64)> {
    let of_registry = |change| match change {
        Change::MoveReplica(it) if it.group == 0 => Some((it.step(), it.store)),
        _ => None,
    };
    world.plan().into_iter().filter_map(of_registry).collect()
}

#[test]
fn one_plan_moves_the_registry_vote_of_a_leaving_or_lost_store() {
    let departures: [fn(&mut World, u64); 2] =
        [|world, store| assert!(world.remove(store, false).is_done()), World::lose];
    for depart in departures {
        let (mut world, voter, learner) = with_spare_registry_replica();
        world.place_many(4, 3);
        depart(&mut world, voter);
        assert_eq!(registry_steps(&world), [(Step::Promote, learner), (Step::Demote, voter)]);
        world.settle();
        assert_eq!(world.meta(), [learner, 3, 4]);
    }
}

#[test]
fn no_voter_is_demoted_while_a_store_is_down_old_or_without_a_zone() {
    let demotes = |prepare: fn(&mut World)| {
        let mut world = World::new(4);
        for (store, zone) in (1..).zip("aabc".chars()) {
            world.report(store, |site| site.zone = zone.to_string());
        }
        prepare(&mut world);
        world.settle();
        world.registry.sites.demotes
    };
    assert!(demotes(|_| {}));
    assert!(!demotes(|world| assert!(world.alive.remove(&4))));
    assert!(!demotes(|world| world.registry.stores.get_mut(&3).expect("a member").features = 1));
    assert!(!demotes(|world| world.report(4, |site| site.zone.clear())));
    assert!(!demotes(|world| assert!(world.registry.sites.stores.remove(&4).is_some())));
}

#[test]
fn a_new_store_gets_no_vote_in_default_before_it_has_announced_itself() {
    let mut world = World::in_zones("abc");
    assert!(world.change(Change::AddStore(StoreRecord { features: 0, ..store(4) })).is_done());
    world.alive.insert(4);
    world.settle();
    assert!(world.registry.stores[&4].stays());
    assert_eq!(world.on(1), [1, 2, 3], "a fourth voter would give its zone half of the votes");
}

#[test]
fn a_planned_demotion_is_refused_after_an_old_store_has_joined() {
    let mut world = World::new(4);
    for (store, zone) in (1..).zip("aabc".chars()) {
        world.report(store, |site| site.zone = zone.to_string());
    }
    let is_demotion =
        |change: &Change| matches!(change, Change::MoveReplica(it) if it.step() == Step::Demote);
    let demotion = world.plan().into_iter().find(is_demotion).expect("a demotion");
    let mut apply = |change| world.registry.apply(&MetaCommand { change: Some(change) }.to_bytes());
    assert!(apply(Change::AddStore(StoreRecord { features: 0, ..store(5) })).is_done());
    assert!(!apply(demotion).is_done());
    assert!(!world.registry.sites.demotes);
}

#[test]
fn a_tenant_with_seven_replicas_is_not_mistaken_for_the_audit_log() {
    let mut world = World::new(7);
    world.create("pontoon-audit", 7);
    world.create("tenant", 7);
    world.remove(7, true);
    world.settle();
    let under_replicated = world.registry.replication(&world.alive).under_replicated.expect("a sample");
    assert_eq!(under_replicated.names, ["tenant"]);
    assert_eq!(under_replicated.count, 1);
}

#[test]
fn a_group_on_every_store_is_refused_only_without_a_quorum() {
    let mut world = World::in_zones("aaabc");
    world.alive = [1, 4, 5].into();
    assert!(world.try_place("three-up", 5).is_done());
    world.alive = [4, 5].into();
    assert!(world.try_place("two-up", 5).error.contains("only 2 of the 5"));
}

#[test]
fn a_cluster_that_lost_its_third_store_is_under_replicated_and_one_that_never_had_it_is_not() {
    let count = |world: &World| world.registry.replication(&world.alive).under_replicated.map(|it| it.count);
    let mut single = World::new(1);
    single.create("a", 3);
    assert_eq!(count(&single), Some(0));
    let mut replaced = World::new(5);
    replaced.create("pontoon-audit", 7);
    replaced.remove(5, true);
    replaced.join(6);
    replaced.settle();
    assert_eq!(count(&replaced), Some(0));
    let mut world = World::new(3);
    world.create("a", 3);
    world.remove(3, true);
    world.settle();
    assert_eq!(count(&world), Some(2));
    assert_eq!(world.registry.stopped_with(1, &world.alive).names, ["meta", "a", "default"]);
}

/// Placement converges for 30 stores in five zones, under random store losses, drains, full disks and loads.
#[test]
fn thirty_stores_converge_without_losing_a_zone() {
    for seed in 0..pontoon_testing::variant(1, 3) {
        let mut random = Random(seed);
        let mut world = World::in_zones(&"abcde".repeat(6));
        let mut groups = world.place_many(300, 3);
        groups.extend(world.place_many(60, 5));
        for _ in 0..10 {
            let store = 1 + random.below(30) as u64;
            match random.below(5) {
                0 if world.lost.len() < 2 => world.lose(store),
                1 => world.drain(store, false),
                2 => world.report(store, |site| site.low_space = true),
                3 => {
                    let weights =
                        (0..8).map(|_| (groups[random.below(360)], 64 << random.below(6))).collect();
                    world.report(store, |site| site.weights = weights);
                }
                _ => groups.extend(world.place_many(20, 3)),
            }
            world.settle_safely();
            for group in &groups {
                let wished = world.registry.groups[group].wished as usize;
                assert_eq!(
                    (world.zones(*group).len(), world.diversity(*group)),
                    (wished, wished),
                    "seed {seed}"
                );
            }
        }
        world.lost.clear();
        for store in 1..=30 {
            world.alive.insert(store);
            world.drain(store, true);
            world.report(store, |site| (site.low_space, site.weights) = (false, BTreeMap::new()));
        }
        world.settle_safely();
        // Not every seed ends this even: no move adds a pair of peers for so small a gap.
        let loads = world.loads();
        let spread = loads.iter().max().zip(loads.iter().min()).map(|(most, least)| most - least);
        assert!(spread <= Some(1), "seed {seed}: {loads:?}");
    }
}

#[test]
fn a_permit_delays_moves_but_no_repair() {
    use super::super::super::{ControlCommand, Permit};
    let mut world = World::in_zones("aaaaaa");
    let group = world.place_many(1, 3)[0];
    assert_eq!(world.on(group), [1, 2, 3]);
    let permits = [1, 4].map(|id| Permit { id, ..Permit::default() });
    for permit in &permits {
        let grant = ControlCommand::grant(permit.id, permit.clone(), &world.registry);
        assert!(world.registry.apply(&grant.to_bytes()).is_done());
    }
    world.drain(2, false);
    assert_eq!(world.plan(), []);
    let observed = Observed { alive: world.alive.clone(), now_ms: 0 };
    assert_eq!(movable_replicas(&world.registry, &observed, 2), 1, "the drain is not complete");

    world.lose(3);
    world.settle();
    assert_eq!(world.on(group), [1, 2, 5], "store 4 is about to stop");
    for permit in &permits {
        world.registry.apply(&ControlCommand::release(permit).to_bytes());
    }
    world.settle();
    assert_eq!(world.on(group), [1, 4, 5]);
}
