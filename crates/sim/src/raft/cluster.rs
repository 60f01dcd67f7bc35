//! The simulated cluster: stores, groups, the network and the event queue.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use pontoon_raft_core::{Configuration, Group, GroupId, Message, ReplicaId, SnapshotMeta, StoreId};

use super::clients::Clients;
use super::invariants::{Invariants, Violation, violated};
use super::machine::Machine;
use super::network::Network;
use super::profile::Profile;
use super::rng::Rng;
use super::store::Store;
use super::trace::Trace;

/// More events than this within one millisecond indicate a livelock. The busiest groups need a few hundred.
pub(super) const EVENTS_AT_ONCE_MAX: u64 = 20_000;

/// More events than this in one run indicate a message storm. A typical run has tens of thousands. The worst legitimate
/// run resends a window of 256 one-entry appends to each follower on every heartbeat (seed 2016411).
const EVENTS_MAX: u64 = 1_500_000;

/// The interval at which a store checks its connections; a fraction of the election timeout.
const LINKS_EVERY_MS: u64 = 300;

/// The maximum number of replicas with a suspended election timer (`Group::suspend_elections`) that a store
/// resumes each time it checks its connections.
const RESUMED_PER_CHECK: usize = 30;

/// The amounts that each Raft group adds to the limits `EVENTS_AT_ONCE_MAX` and `EVENTS_MAX`, respectively,
/// because more groups generate more events.
const EVENTS_PER_GROUP: (u64, u64) = (500, 100_000);

/// An event that is scheduled on the simulation's clock.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// A replica's timer fires. Carries the deadline on the store's clock.
    Tick(StoreId, GroupId, u64),
    /// The store processes a replica's `Ready`. The number is the store's incarnation; the event is dropped if
    /// the store has restarted since.
    Flush(StoreId, GroupId, u64),
    /// The disk completes a group commit.
    Synced(StoreId, u64),
    /// An append leaves the sender's queue and is encoded, which reads its entries from the sender's log. The
    /// number is the sender's incarnation, which changes when it restarts.
    Frame(u64, GroupId, Message),
    /// A Raft message arrives at its receiver.
    Arrive(GroupId, Message),
    /// A complete snapshot arrives at its receiver. The number is the sender's incarnation, which changes
    /// when it restarts.
    Snapshot(u64, GroupId, Message, Box<Machine>),
    /// The sender learns the result of its snapshot transfer. Fields: the sender, its incarnation (which
    /// changes when it restarts), the group, the receiver, and whether the transfer succeeded.
    SnapshotSent(StoreId, u64, GroupId, StoreId, bool),
    /// The first store detects that the second has died.
    LinkDown(StoreId, StoreId),
    /// A store checks its connections. The number is its incarnation; the event is dropped if the store has
    /// restarted since.
    Links(StoreId, u64),
    /// A store starts or restarts.
    Restart(StoreId),
    /// A flapping network link between two stores toggles between up and down. Carries the remaining number
    /// of toggles.
    Flap(StoreId, StoreId, u64),
    /// Clients write and read.
    Request,
    /// A random fault is injected.
    Fault,
}

/// The state of one group across all its replicas.
#[derive(Debug, Default)]
pub(super) struct GroupState {
    pub(super) invariants: Invariants,
    pub(super) clients: Clients,
    /// The stores that have a replica of the group, whether or not it is a member.
    pub(super) stores: Vec<StoreId>,
}

/// Stores and groups under test.
#[derive(Debug)]
pub struct Cluster {
    pub(super) seed: u64,
    pub(super) rng: Rng,
    pub(super) profile: Profile,
    pub(super) network: Network,
    pub(super) stores: BTreeMap<StoreId, Store>,
    pub(super) groups: BTreeMap<GroupId, GroupState>,
    /// The fingerprint, event counts and optional event log of this simulation run.
    pub trace: Trace,
    /// The simulated time, in milliseconds since the start.
    pub now: u64,
    /// The number of events so far.
    pub events: u64,
    /// The number of events within the current simulated millisecond, to detect a livelock.
    events_this_ms: u64,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    /// The queued events, by sequence number.
    scheduled: BTreeMap<u64, Event>,
    numbers: u64,
}

/// The replica id that every group uses on `store`.
pub(super) fn replica(store: StoreId) -> ReplicaId {
    ReplicaId { store, number: 1 }
}

impl Cluster {
    /// Creates the cluster for `seed`, with new groups and all stores scheduled to start.
    pub fn new(seed: u64, keep_trace: bool) -> Self {
        let mut rng = Rng::new(seed);
        let profile = Profile::draw(seed, &mut rng);
        let mut stores = BTreeMap::new();
        for n in 1..=profile.stores {
            let (slow, fast) = profile.clocks;
            let store = Store::new(StoreId(n), rng.between(slow, fast), rng.below(10_000));
            stores.insert(StoreId(n), store);
        }
        let ids: Vec<StoreId> = stores.keys().copied().collect();
        let mut groups = BTreeMap::new();
        for n in 0..profile.groups {
            let group = GroupId(n + 1);
            let mut places: Vec<StoreId> = ids.clone();
            // Spread the replicas by starting each group at a different store.
            let turn = usize::try_from(n).expect("small") % places.len();
            places.rotate_left(turn);
            places.truncate(usize::try_from(profile.voters + profile.spares).expect("small"));
            let voters = usize::try_from(profile.voters).expect("small");
            let configuration = Configuration::of_voters(places[..voters].iter().copied().map(replica));
            let known = SnapshotMeta { configuration, ..SnapshotMeta::default() };
            for (place, store) in places.iter().enumerate() {
                // A spare replica, which is not a member until a membership change adds it, starts with an
                // empty configuration.
                let snapshot = if place < voters { known.clone() } else { SnapshotMeta::default() };
                stores.get_mut(store).expect("the store is in the list").add(group, snapshot, profile.doubts);
            }
            groups.insert(group, GroupState { stores: places, ..GroupState::default() });
        }
        let mut cluster = Self {
            seed,
            rng,
            profile,
            network: Network::default(),
            stores,
            groups,
            trace: Trace::new(keep_trace),
            now: 0,
            events: 0,
            events_this_ms: 0,
            queue: BinaryHeap::new(),
            scheduled: BTreeMap::new(),
            numbers: 0,
        };
        for id in ids {
            cluster.after(0, Event::Restart(id));
        }
        cluster.after(10, Event::Request);
        cluster.after(500, Event::Fault);
        cluster
    }

    pub(super) fn after(&mut self, delay: u64, event: Event) {
        self.numbers += 1;
        self.queue.push(Reverse((self.now + delay, self.numbers)));
        self.scheduled.insert(self.numbers, event);
    }

    pub(super) fn store(&self, id: StoreId) -> &Store {
        &self.stores[&id]
    }

    pub(super) fn store_mut(&mut self, id: StoreId) -> &mut Store {
        self.stores.get_mut(&id).expect("the store exists")
    }

    pub(super) fn group_mut(&mut self, group: GroupId) -> &mut GroupState {
        self.groups.get_mut(&group).expect("the group exists")
    }

    pub(super) fn incarnation(&self, store: StoreId) -> u64 {
        self.stores[&store].incarnation
    }

    /// Runs the next event if it is due by `until`. Returns whether there was one.
    pub(super) fn step(&mut self, until: u64) -> Result<bool, Violation> {
        let Some(Reverse((at, number))) = self.queue.peek().copied() else { return Ok(false) };
        if at > until {
            self.now = until;
            return Ok(false);
        }
        self.queue.pop();
        self.events_this_ms = if at > self.now { 0 } else { self.events_this_ms + 1 };
        self.now = at;
        self.events += 1;
        let (at_once, in_all) = EVENTS_PER_GROUP;
        let at_once_max = EVENTS_AT_ONCE_MAX + at_once * self.profile.groups;
        if self.events_this_ms > at_once_max {
            let detail = format!("more than {at_once_max} events within one millisecond");
            return violated("no livelock", detail);
        }
        let events_max = EVENTS_MAX + in_all * self.profile.groups;
        if self.events > events_max {
            return violated("no storm", format!("more than {events_max} events"));
        }
        if let Some(event) = self.scheduled.remove(&number) {
            self.happen(event)?;
        }
        Ok(true)
    }

    /// If the event's store is paused, reschedules the event for the end of the pause and returns `true`.
    fn postponed(&mut self, event: &Event) -> bool {
        let subject = match event {
            Event::Tick(id, ..) | Event::Flush(id, ..) | Event::LinkDown(id, _) | Event::Links(id, _) => *id,
            Event::Arrive(_, message) | Event::Snapshot(_, _, message, _) => message.to.store,
            Event::SnapshotSent(id, ..) => *id,
            // A paused store's disk keeps running, but the store sees the completed sync only after the
            // pause.
            Event::Synced(id, _) => *id,
            Event::Frame(..) | Event::Restart(_) | Event::Flap(..) | Event::Request | Event::Fault => {
                return false;
            }
        };
        let paused_until = self.store(subject).paused_until;
        if paused_until > self.now {
            self.after(paused_until - self.now, event.clone());
            return true;
        }
        false
    }

    fn happen(&mut self, event: Event) -> Result<(), Violation> {
        let now = self.now;
        self.trace.line(|| format!("{now:>7} {}", describe(&event)));
        if self.postponed(&event) {
            return Ok(());
        }
        match event {
            Event::Tick(id, group, at) => {
                let linked = self.profile.links.then(|| self.store(id).linked.clone());
                self.act(id, group, None, |replica, now| {
                    // Skip a tick that was superseded by a new deadline or a restart.
                    if replica.tick_at != Some(at) {
                        return;
                    }
                    replica.tick_at = None;
                    if let Some(group) = &mut replica.group {
                        let reaches =
                            |store: StoreId| linked.as_ref().is_none_or(|linked| linked.contains_key(&store));
                        group.tick_reaching(now, &reaches);
                    }
                })
            }
            Event::Flush(id, group, incarnation) => {
                if self.incarnation(id) == incarnation {
                    self.flush(id, group)
                } else {
                    Ok(())
                }
            }
            Event::Synced(id, incarnation) => self.synced(id, incarnation),
            Event::Frame(incarnation, group, message) => self.frame(incarnation, group, message),
            Event::Arrive(group, message) => {
                self.trace.note(&(group, &message));
                let mut terms = None;
                self.act(message.to.store, group, None, |replica, now| {
                    if let Some(group) = &mut replica.group {
                        let before = group.term();
                        // Ignore the error: under faults, a replica is expected to reject some messages.
                        let _ = group.step(now, message.clone());
                        terms = Some((before, group.term()));
                    }
                })?;
                let Some((before, after)) = terms else { return Ok(()) };
                self.groups[&group].invariants.received(&message, before, after)
            }
            Event::Snapshot(sender_life, group, message, machine) => {
                self.snapshot_arrives(sender_life, group, message, *machine)
            }
            Event::SnapshotSent(id, incarnation, group, to, ok) => {
                self.act(id, group, Some(incarnation), |replica, now| {
                    if let Some(group) = &mut replica.group {
                        group.snapshot_sent(now, super::cluster::replica(to), ok);
                    }
                })
            }
            Event::LinkDown(id, dead) => self.link_down(id, dead),
            Event::Links(id, incarnation) => self.check_links(id, incarnation),
            Event::Restart(id) => self.restart(id),
            Event::Flap(a, b, times) => {
                self.flap(a, b, times);
                Ok(())
            }
            Event::Request => self.request(),
            Event::Fault => self.fault(),
        }
    }

    fn link_down(&mut self, id: StoreId, dead: StoreId) -> Result<(), Violation> {
        let groups: Vec<GroupId> = self.store(id).replicas.keys().copied().collect();
        for group in groups {
            self.act(id, group, None, |replica, now| {
                if let Some(group) = &mut replica.group
                    && group.leader() == Some(super::cluster::replica(dead))
                {
                    group.leader_lost(now);
                }
            })?;
        }
        Ok(())
    }

    /// Resumes a batch of the replicas whose election timers were suspended at startup.
    fn seek_leaders(&mut self, id: StoreId, incarnation: u64) -> Result<(), Violation> {
        let replicas = self.store(id).replicas.iter();
        let resting =
            replicas.filter(|(_, host)| host.group.as_ref().is_some_and(Group::are_elections_suspended));
        let some: Vec<GroupId> = resting.map(|(group, _)| *group).take(RESUMED_PER_CHECK).collect();
        for group in some {
            self.act(id, group, Some(incarnation), |host, local| {
                if let Some(core) = &mut host.group {
                    core.seek_leader(local);
                }
            })?;
        }
        Ok(())
    }

    /// Updates a store's connections and reports each change to its replicas, with the delay of the polling interval. A
    /// connection breaks when the peer dies or a direction is cut, and is re-established as soon as possible.
    fn check_links(&mut self, id: StoreId, incarnation: u64) -> Result<(), Violation> {
        if self.incarnation(id) != incarnation {
            return Ok(());
        }
        self.after(LINKS_EVERY_MS, Event::Links(id, incarnation));
        self.seek_leaders(id, incarnation)?;
        let others: Vec<_> = self.stores.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            let stands = self.store(other).up
                && self.network.connected(id, other)
                && self.network.connected(other, id);
            let now = stands.then(|| self.incarnation(other));
            let linked = &mut self.store_mut(id).linked;
            let before = match now {
                Some(incarnation) => linked.insert(other, incarnation),
                None => linked.remove(&other),
            };
            if before == now {
                continue;
            }
            let groups: Vec<GroupId> = self.store(id).replicas.keys().copied().collect();
            for group in groups {
                self.act(id, group, Some(incarnation), |host, local| {
                    let Some(core) = &mut host.group else { return };
                    if before.is_some() && core.leader() == Some(replica(other)) {
                        core.wake(local);
                    }
                    if now.is_some() && core.is_leader() {
                        core.link_established(local, replica(other));
                    }
                })?;
            }
        }
        Ok(())
    }

    /// Simulates a power failure on one store.
    pub(super) fn crash(&mut self, id: StoreId) -> Result<(), Violation> {
        if !self.store(id).up {
            return Ok(());
        }
        let store = self.stores.get_mut(&id).expect("the store exists");
        let survived = store.crash(&mut self.rng, self.profile.doubts);
        let torn = store.torn;
        self.trace.note(&(id, torn));
        self.trace.count("power cuts");
        if torn {
            self.trace.count("torn records");
        }
        for (group, written) in survived {
            let state = self.group_mut(group);
            state.invariants.written(replica(id), &written)?;
            state.invariants.reads.died(replica(id));
            state.clients.died(id);
        }
        if self.profile.doubts {
            self.maybe_lose_last_record(id);
        }
        let others: Vec<_> = self.stores.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            // Each peer detects the broken connection after a random delay.
            let delay =
                if self.rng.chance(700) { self.rng.between(1, 50) } else { self.rng.between(500, 3_000) };
            self.after(delay, Event::LinkDown(other, id));
        }
        Ok(())
    }

    /// Randomly corrupts the store's last synced disk record, whose writes it has already acknowledged. No
    /// committed entry may be lost as long as fewer than a quorum of a group's voters are affected at once.
    /// Simulation runs with membership changes skip this fault and get only torn writes, because the quorum
    /// is harder to count there.
    fn maybe_lose_last_record(&mut self, id: StoreId) {
        if self.profile.membership || !self.rng.chance(300) {
            return;
        }
        let losers = |group: &GroupId| {
            let hosts = self.stores.values().filter_map(|store| store.replicas.get(group));
            hosts.filter(|host| host.lost).count() as u64
        };
        let groups = self.store(id).last_record();
        let bearable = groups.iter().all(|group| losers(group) < (self.profile.voters - 1) / 2);
        if groups.is_empty() || !bearable {
            return;
        }
        self.store_mut(id).lose_last_record();
        self.trace.count("lost records");
        self.trace.note(&(id, &groups));
        for group in groups {
            let content = self.stores[&id].replicas[&group].disk.durable(Clone::clone);
            self.group_mut(group).invariants.lost(replica(id), &content);
        }
    }

    pub(super) fn restart(&mut self, id: StoreId) -> Result<(), Violation> {
        if self.store(id).disk.failed {
            // A store with a failed disk is still running, so kill it first.
            self.crash(id)?;
        }
        if self.store(id).up {
            return Ok(());
        }
        let (seed, now) = (self.seed, self.now);
        let profile = self.profile.clone();
        let store = self.store_mut(id);
        store.start(&profile, seed, now);
        let (groups, incarnation): (Vec<GroupId>, _) =
            (store.replicas.keys().copied().collect(), store.incarnation);
        if store.doubt {
            self.trace.count("starts in doubt");
        }
        if self.profile.links {
            self.after(LINKS_EVERY_MS, Event::Links(id, incarnation));
        }
        for group in groups {
            self.group_mut(group).invariants.restarted(replica(id));
            self.act(id, group, None, |_, _| {})?;
        }
        Ok(())
    }
}

fn describe(event: &Event) -> String {
    match event {
        Event::Arrive(group, message) => format!("group {group}: {message}"),
        Event::Snapshot(_, group, message, machine) => {
            format!("group {group}: {message} with state {}", machine.applied)
        }
        event => format!("{event:?}"),
    }
}
