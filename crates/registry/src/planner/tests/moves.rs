//! The priorities and outcomes of moves, and the order of a removal's steps.

use super::super::super::commands::meta_command::DrainStore;
use super::super::super::control::{ControlCommand, Permit};
use super::super::super::move_record::{MoveOutcome, MoveRecord};
use super::*;

impl World {
    fn finalized(stores: u64) -> Self {
        Self::new(stores).finalize()
    }

    pub(super) fn finalize(mut self) -> Self {
        assert!(self.registry.apply(&ControlCommand::finalize().to_bytes()).is_done());
        self
    }

    fn create_many(&mut self, count: usize, wished: u32) -> Vec<u64> {
        (0..count).map(|i| self.create(&format!("g{i}"), wished)).collect()
    }

    fn request(&mut self, group: u64, from: u64, to: u64) -> MoveRecord {
        let (step, record) = self.registry.groups[&group].request_move(from, to);
        assert_eq!(self.change(Change::MoveReplica(step)).error, "");
        record
    }

    fn outcome(&self, group: u64, record: &MoveRecord) -> MoveOutcome {
        self.registry.move_outcome(&self.registry.groups[&group], record)
    }

    /// Applies one plan, and returns the priorities of the moves that it starts.
    fn start_moves(&mut self) -> Vec<MovePriority> {
        let steps = self.plan();
        let started = steps.iter().filter_map(|step| match step {
            Change::MoveReplica(step) if step.step() == Step::Place => Some(step.priority()),
            _ => None,
        });
        let started = started.collect();
        steps.into_iter().for_each(|step| _ = self.change(step));
        started
    }
}

#[test]
fn the_balancer_moves_another_group_instead_of_undoing_a_requested_move() {
    let mut world = World::finalized(2);
    let groups = world.create_many(4, 1);
    let from = world.on(groups[0])[0];
    let record = world.request(groups[0], from, 3 - from);
    assert_eq!(world.outcome(groups[0], &record), MoveOutcome::Running);
    world.settle();
    assert_eq!((world.outcome(groups[0], &record), world.on(groups[0])), (MoveOutcome::Done, vec![3 - from]));
    assert_eq!(world.loads(), [3, 3]);
    assert_eq!(Registry::decode(&world.registry.encode_to_vec()).as_ref(), Ok(&world.registry));
}

#[test]
fn requested_moves_outweigh_the_balance_but_not_a_drain() {
    let mut world = World::finalized(2);
    let groups = world.create_many(4, 1);
    for group in &groups {
        for _ in 0..=world.on(*group)[0] % 2 {
            let from = world.on(*group)[0];
            world.request(*group, from, 3 - from);
            world.settle();
        }
    }
    assert_eq!(world.loads(), [5, 1]);
    world.change(Change::DrainStore(DrainStore { store: 1, undo: false }));
    world.settle();
    assert_eq!(world.loads(), [1, 5]);
    world.change(Change::DrainStore(DrainStore { store: 1, undo: true }));
    world.settle();
    assert_eq!(world.loads(), [3, 3]);
    assert!(world.registry.groups.values().all(|group| group.moves.len() <= 2), "up to four have run");
}

#[test]
fn a_move_to_a_lost_store_is_cancelled_with_or_without_a_record() {
    for (mut world, records) in [(World::new(4), 0), (World::finalized(4), 1)] {
        let group = world.create("a", 3);
        let record = world.request(group, 1, 4);
        (world.alive, world.lost) = ([1, 2, 3].into(), [4].into());
        world.settle();
        assert_eq!((world.outcome(group, &record), world.on(group)), (MoveOutcome::Cancelled, vec![1, 2, 3]));
        assert_eq!(world.registry.groups[&group].moves.len(), records);
    }
}

#[test]
fn lost_replicas_get_slots_before_a_drain_and_beside_a_running_one() {
    let draining = || {
        let mut world = World::finalized(6);
        world.create_many(100, 3);
        world.change(Change::DrainStore(DrainStore { store: 1, undo: false }));
        world
    };
    let lose = |world: &mut World| (world.alive, world.lost) = ((1..=5).collect(), [6].into());
    let mut world = draining();
    lose(&mut world);
    assert_eq!(world.start_moves(), [MovePriority::Repair; MOVES_MAX]);

    let mut world = draining();
    assert_eq!(world.start_moves(), [MovePriority::Drain; MOVES_MAX]);
    lose(&mut world);
    assert_eq!(world.start_moves(), [MovePriority::Repair; MOVES_MAX]);
    assert_eq!(world.start_moves(), []);
}

#[test]
fn a_dead_store_stays_until_its_replicas_are_rebuilt() {
    let mut world = World::finalized(5);
    let groups = world.create_many(40, 3);
    world.alive.remove(&2);
    world.remove(2, true);
    while world.registry.removal_wait(2, &world.alive).is_some() {
        let steps = Vec::from_iter(world.plan().into_iter().chain(world.news()));
        assert!(!steps.is_empty(), "the removal is stuck");
        for step in steps {
            world.change(step);
            assert!(groups.iter().all(|group| world.on(*group).len() >= 3));
        }
    }
    assert!(groups.iter().all(|group| world.registry.groups[group].live_voters(&world.alive) == 3));
}

#[test]
fn a_kicked_store_that_is_down_keeps_following_the_registry() {
    let mut world = World::finalized(3);
    let one = world.create("one", 1);
    let at = world.on(one)[0];
    world.alive.remove(&at);
    world.remove(at, true);
    for _ in 0..10 {
        let has_quorum = |group: &&GroupRecord| group.has_quorum(&world.alive);
        for step in
            world.plan().into_iter().chain(world.news_of(world.registry.all_groups().filter(has_quorum)))
        {
            world.change(step);
        }
    }
    let state = world.registry.meta.as_ref().and_then(|meta| meta.on(at)).map(ReplicaRecord::state);
    assert_eq!(state, Some(ReplicaState::JoiningLearner), "it is demoted, not removed");
    assert!(!world.registry.sites.demotes, "the number of voters still follows the stores");
    let wait = world.registry.removal_wait(at, &world.alive).expect("pending").to_string();
    assert!(wait.contains("still has 1 replicas: the group \"one\" has no quorum"), "{wait}");

    world.alive.insert(at);
    world.settle();
    assert_eq!(world.registry.removal_wait(at, &world.alive), None);
}

#[test]
fn a_removal_takes_no_voter_that_a_permit_counts_on() {
    let mut world = World::new(3);
    let permit = Permit { id: 1, ..Permit::default() };
    let grant = ControlCommand::grant(1, permit.clone(), &world.registry);
    assert!(world.registry.apply(&grant.to_bytes()).is_done());
    world.remove(3, false);
    assert_eq!(world.plan(), []);
    let wait = world.registry.removal_wait(3, &world.alive).expect("pending").to_string();
    assert!(wait.contains("n1 has a maintenance permit"), "{wait}");
    world.registry.apply(&ControlCommand::release(&permit).to_bytes());
    world.settle();
    assert_eq!(world.meta(), [1, 2]);
}
