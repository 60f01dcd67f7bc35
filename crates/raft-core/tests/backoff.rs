//! Elections on overloaded hosts, whose syncs take longer than the election timeout.

use std::collections::VecDeque;

use pontoon_raft_core::*;

const TIMER: u64 = 1_000;

struct Host {
    group: Group<MemLog>,
    log: MemLog,
    /// The syncs in flight, each with the time at which it completes.
    syncs: VecDeque<(u64, Ticket)>,
}

struct Cluster {
    hosts: Vec<Host>,
    now: u64,
    sync_ms: u64,
    isolated: Vec<u64>,
}

impl Cluster {
    fn new(seed: u64, sync_ms: u64) -> Self {
        let replica = |n| ReplicaId { store: StoreId(n), number: 1 };
        let configuration = Configuration::of_voters((1..=3).map(replica));
        let snapshot = SnapshotMeta { configuration, ..SnapshotMeta::default() };
        let host = |n| {
            let config =
                Config { id: replica(n), seed: seed * 3 + n, election_timer_ms: TIMER, ..Config::default() };
            let (initial, log) =
                (InitialState { snapshot: snapshot.clone(), ..Default::default() }, MemLog::default());
            Host { group: Group::new(config, initial, log.clone(), 0).unwrap(), log, syncs: VecDeque::new() }
        };
        Self { hosts: (1..=3).map(host).collect(), now: 0, sync_ms, isolated: Vec::new() }
    }

    fn step(&mut self) {
        self.now += 10;
        let (now, mut network) = (self.now, Vec::new());
        for Host { group, log, syncs } in &mut self.hosts {
            for (_, ticket) in syncs.drain(..syncs.iter().take_while(|(at, _)| *at <= now).count()) {
                group.persisted(now, ticket);
            }
            group.tick(now);
            while group.has_ready() {
                let Ready { persist, messages, committed, .. } = group.ready();
                if let Some(persist) = persist {
                    log.write(&persist);
                    syncs.push_back((now + self.sync_ms, persist.ticket));
                }
                network.extend(messages.into_iter().filter_map(|message| group.with_entries(message)));
                if let Some(range) = committed {
                    group.applied(range.end.prev());
                }
            }
        }
        network.retain(|it| ![it.from, it.to].iter().any(|end| self.isolated.contains(&end.store.0)));
        for message in network {
            self.hosts[message.to.store.0 as usize - 1].group.step(now, message).unwrap();
        }
    }

    /// Runs until a leader commits another entry, for at most `timers` election timeouts. Returns its store.
    fn elect_within(&mut self, timers: u64) -> Option<u64> {
        let before = self.hosts.iter().map(|host| host.group.commit_index()).max();
        (0..timers * TIMER / 10).find_map(|_| {
            self.step();
            let mut groups = self.hosts.iter().map(|host| &host.group);
            groups.find(|it| it.is_leader() && Some(it.commit_index()) > before).map(|it| it.id().store.0)
        })
    }

    fn run(&mut self, timers: u64) {
        (0..timers * TIMER / 10).for_each(|_| self.step());
    }
}

#[test]
fn elections_back_off_until_they_succeed_and_are_prompt_again_afterwards() {
    for (seed, sync_ms) in (0..30).zip([700, 1_500, 2_500].into_iter().cycle()) {
        let mut cluster = Cluster::new(seed, sync_ms);
        assert!(cluster.elect_within(60).is_some(), "seed {seed}");
        cluster.sync_ms = 0;
        cluster.run(5);
        let leader = cluster.hosts.iter().find(|host| host.group.is_leader()).expect("a leader");
        cluster.isolated = vec![leader.group.id().store.0];
        assert!(cluster.elect_within(2).is_some(), "seed {seed}");
    }
}

#[test]
fn a_long_partition_does_not_delay_the_next_election() {
    let mut cluster = Cluster::new(1, 0);
    cluster.isolated = vec![1, 2, 3];
    cluster.run(60);
    cluster.isolated.clear();
    assert!(cluster.elect_within(2).is_some());
}
