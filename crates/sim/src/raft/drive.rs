//! The simulated store's event loop: calls into the core and processes each `Ready`.

use pontoon_raft_core::{
    AppendEntries, Body, Entries, Entry, Group, GroupId, LogIndex, LogView, Message, Payload, Ready, StoreId,
};

use super::cluster::{Cluster, EVENTS_AT_ONCE_MAX, Event, replica};
use super::disk::Written;
use super::invariants::{Violation, violated};
use super::machine::Machine;
use super::store::Replica;

impl Cluster {
    /// Runs `act` on a replica with the store's local time, then processes the resulting work. Does nothing
    /// if the store is down, or if `incarnation` is set and the store has restarted since.
    pub(super) fn act(
        &mut self,
        id: StoreId,
        group: GroupId,
        incarnation: Option<u64>,
        act: impl FnOnce(&mut Replica, u64),
    ) -> Result<(), Violation> {
        let store = self.stores.get_mut(&id).expect("the store exists");
        let local = store.local(self.now);
        if !store.up || incarnation.is_some_and(|incarnation| incarnation != store.incarnation) {
            return Ok(());
        }
        let this = store.incarnation;
        let Some(host) = store.replicas.get_mut(&group) else { return Ok(()) };
        act(host, local);
        let Some(core) = &host.group else { return Ok(()) };
        let state = self.groups.get_mut(&group).expect("the group exists");
        state.invariants.stepped(replica(id), core)?;
        // Sometimes delay processing the replica's `Ready`, so that the Raft core batches several inputs into
        // it.
        if self.rng.chance(150) {
            let delay = self.rng.below(5);
            self.after(delay, Event::Flush(id, group, this));
            return Ok(());
        }
        self.flush(id, group)
    }

    /// Processes a replica's pending work.
    pub(super) fn flush(&mut self, id: StoreId, group: GroupId) -> Result<(), Violation> {
        // Processing a `Ready` may produce another one, for example with the completed reads of a sole voter.
        for round in 0.. {
            let host = self.stores.get_mut(&id).and_then(|store| store.replicas.get_mut(&group));
            let Some(core) = host.and_then(|host| host.group.as_mut()) else { return Ok(()) };
            if !core.has_ready() {
                break;
            }
            if round > EVENTS_AT_ONCE_MAX {
                return violated(
                    "no livelock",
                    format!("{id} produces Readys without end: {:?}", core.status()),
                );
            }
            let ready = core.ready();
            self.carry_out(id, group, ready)?;
        }
        self.schedule_tick(id, group);
        self.compact(id, group);
        Ok(())
    }

    fn carry_out(&mut self, id: StoreId, group: GroupId, ready: Ready) -> Result<(), Violation> {
        let store = self.stores.get_mut(&id).expect("the store exists");
        let host = store.replicas.get_mut(&group).expect("it was asked");
        let state = self.groups.get_mut(&group).expect("the group exists");
        let Some(core) = &mut host.group else { return Ok(()) };
        let (who, invariants) = (replica(id), &mut state.invariants);
        // Check whether this replica has just recovered from a possibly lost log tail. `note_settled` scans
        // all replicas of the store, so call it only then.
        let settled = store.doubt && !core.in_doubt();
        invariants.stepped(who, core)?;
        host.disk.cached(|disk| invariants.ready(who, core, ready.persist.as_ref(), disk))?;
        self.trace.note(&(group, who, core.term(), core.role(), core.commit_index(), core.last_index()));
        if let Some(persist) = ready.persist {
            let joint = |entry: &Entry| match &entry.payload {
                Payload::Configuration(configuration) => configuration.is_joint(),
                _ => false,
            };
            if core.is_leader() && persist.entries.iter().any(joint) {
                self.trace.count("joint configurations");
            }
            let restored = persist.snapshot.as_ref().map(|snapshot| {
                self.trace.count("snapshots installed");
                host.machine =
                    host.arrived.remove(&snapshot.index).expect("only a received snapshot is installed");
                host.machine.clone()
            });
            store.disk.gather(group, persist.ticket);
            host.disk.persist(store.disk.round(), persist, restored);
        }
        for message in &ready.messages {
            host.disk.durable(|disk| invariants.sends(message, core, disk))?;
        }
        for read in ready.reads {
            invariants.reads.ends(who, read)?;
            match read.index {
                Some(index) => {
                    host.reads.insert((index, read.context));
                }
                None => state.clients.read_failed(read.context),
            }
        }
        for dropped in ready.dropped {
            // Retry the command only if its overwritten log entry has the term in which the client last
            // proposed it. An overwritten entry from an earlier attempt with the same id says nothing about
            // the pending one.
            if host.waiting.get(&dropped.id) == Some(&dropped.term) {
                host.waiting.remove(&dropped.id);
                self.trace.count("commands retried");
                state.clients.retry(dropped.id);
            }
        }
        if let Some(range) = ready.committed {
            let entries = host.disk.entries(range.clone(), u64::MAX).expect("committed entries are readable");
            for entry in &entries {
                host.disk.durable(|disk| invariants.applies(who, entry, disk))?;
                if let Some((command, outcome)) = host.machine.apply(entry) {
                    invariants.acknowledged.executes(who, command, host.machine.executed.len())?;
                    if host.waiting.remove(&command).is_some() {
                        invariants.acknowledged.acknowledge(command);
                        state.clients.written(command, outcome);
                    }
                }
            }
            core.applied(range.end.prev());
        }
        // Serve the reads whose read index has been applied.
        while let Some((index, context)) = host.reads.first().copied()
            && index <= host.machine.applied
        {
            host.reads.pop_first();
            state.clients.read(context, &host.machine);
        }
        for message in ready.messages {
            self.post(group, message)?;
        }
        self.write_round(id);
        if settled && self.store_mut(id).note_settled() {
            self.trace.count("doubts settled");
        }
        Ok(())
    }

    /// Starts the disk's next group commit if the disk is idle.
    pub(super) fn write_round(&mut self, id: StoreId) {
        let slowest = if self.network.healed { 5 } else { self.profile.sync_ms_max };
        let (now, store) = (self.now, self.stores.get_mut(&id).expect("the store exists"));
        if store.disk.begin() {
            let delay = store.disk.hangs_until.saturating_sub(now) + self.rng.between(0, slowest);
            let incarnation = store.incarnation;
            self.after(delay, Event::Synced(id, incarnation));
        }
    }

    /// Completes the disk's current group commit, and tells each replica with a write in it that the write is
    /// durable.
    pub(super) fn synced(&mut self, id: StoreId, incarnation: u64) -> Result<(), Violation> {
        let store = self.stores.get_mut(&id).expect("the store exists");
        if store.incarnation != incarnation {
            return Ok(());
        }
        let Some((round, batches)) = store.disk.end() else { return Ok(()) };
        for (group, ticket) in batches {
            let written = self.stores[&id].replicas[&group].disk.synced(round);
            self.group_mut(group).invariants.written(replica(id), &written)?;
            self.act(id, group, Some(incarnation), |replica, now| {
                if let Some(group) = &mut replica.group {
                    group.persisted(now, ticket);
                }
            })?;
        }
        self.write_round(id);
        Ok(())
    }

    fn schedule_tick(&mut self, id: StoreId, group: GroupId) {
        let now = self.now;
        let store = self.stores.get_mut(&id).expect("the store exists");
        let local = store.local(now);
        let Some(host) = store.replicas.get_mut(&group) else { return };
        let Some(deadline) = host.group.as_ref().and_then(Group::next_deadline) else { return };
        let at = deadline.max(local);
        // If the replica's `tick` is already scheduled before this deadline, keep that: an early tick is
        // harmless.
        if host.tick_at.is_none_or(|scheduled| scheduled > at) {
            host.tick_at = Some(at);
            let delay = store.until(now, at);
            self.after(delay, Event::Tick(id, group, at));
        }
    }

    /// Randomly compacts the log once it has enough applied entries.
    fn compact(&mut self, id: StoreId, group: GroupId) {
        if !self.profile.compaction || !self.rng.chance(100) {
            return;
        }
        let store = self.stores.get_mut(&id).expect("the store exists");
        let Some(host) = store.replicas.get_mut(&group) else { return };
        let Some(core) = &mut host.group else { return };
        let applied = host.machine.applied;
        if applied.0 < core.first_index().0 + self.profile.log_entries_max {
            return;
        }
        if let Some(meta) = core.snapshot_meta(applied) {
            host.disk.compact(store.disk.round(), meta, host.machine.clone());
            core.compacted(applied.next());
            self.trace.count("compactions");
        }
    }

    /// Sends a message from the core.
    fn post(&mut self, group: GroupId, message: Message) -> Result<(), Violation> {
        let incarnation = self.incarnation(message.from.store);
        match &message.body {
            Body::AppendEntries(AppendEntries { entries: Entries::Interval { .. }, .. }) => {
                // An append waits in the send queue as an index range, and its entries are read later.
                let wait = if !self.network.healed && self.rng.chance(200) { self.rng.below(50) } else { 0 };
                if wait == 0 {
                    return self.frame(incarnation, group, message);
                }
                self.after(wait, Event::Frame(incarnation, group, message));
            }
            Body::InstallSnapshot(wanted) => self.stream_snapshot(incarnation, group, wanted.index, &message),
            _ => self.transmit(group, message),
        }
        Ok(())
    }

    /// Reads an append's entries and transmits it. Drops it if the entries were compacted or overwritten in the
    /// meantime.
    pub(super) fn frame(
        &mut self,
        incarnation: u64,
        group: GroupId,
        mut message: Message,
    ) -> Result<(), Violation> {
        let store = self.store(message.from.store);
        if store.incarnation != incarnation {
            return Ok(());
        }
        if let Body::AppendEntries(append) = &mut message.body
            && let Entries::Interval { last, last_term } = append.entries
            && last > append.prev_log_index
        {
            let range = append.prev_log_index.next()..last.next();
            let Ok(entries) = store.replicas[&group].disk.entries(range, u64::MAX) else { return Ok(()) };
            if entries.last().map(|entry| entry.term) != Some(last_term) {
                return Ok(());
            }
            let written = [Written::new(append.prev_log_term, &entries)];
            self.group_mut(group).invariants.written(message.from, &written)?;
            append.entries = Entries::Inline(entries);
        }
        self.transmit(group, message);
        Ok(())
    }

    fn transmit(&mut self, group: GroupId, message: Message) {
        let (from, to) = (message.from.store, message.to.store);
        let arrivals = self.network.arrivals(&mut self.rng, &self.profile, from, to);
        if arrivals.is_empty() && self.rng.chance(300) {
            let store = self.stores.get_mut(&from).expect("the store exists");
            let local = store.local(self.now);
            if let Some(core) = store.replicas.get_mut(&group).and_then(|host| host.group.as_mut()) {
                core.unreachable(local, message.to);
            }
            let incarnation = store.incarnation;
            self.after(1, Event::Flush(from, group, incarnation));
        }
        for delay in arrivals {
            self.after(delay, Event::Arrive(group, message.clone()));
        }
    }

    /// Streams a snapshot of the sender's current state machine.
    fn stream_snapshot(&mut self, incarnation: u64, group: GroupId, wanted: LogIndex, message: &Message) {
        let (from, to) = (message.from.store, message.to.store);
        let host = &self.stores[&from].replicas[&group];
        let meta = host.group.as_ref().and_then(|core| core.snapshot_meta(host.machine.applied));
        let machine = host.machine.clone();
        let delay = self.rng.between(1, 300);
        let arrives = !self.network.arrivals(&mut self.rng, &self.profile, from, to).is_empty();
        match meta {
            Some(meta) if meta.index >= wanted && arrives => {
                let message = Message { body: Body::InstallSnapshot(meta), ..message.clone() };
                self.after(delay, Event::Snapshot(incarnation, group, message, Box::new(machine)));
            }
            _ => self.after(delay, Event::SnapshotSent(from, incarnation, group, to, false)),
        }
    }

    pub(super) fn snapshot_arrives(
        &mut self,
        sender_life: u64,
        group: GroupId,
        message: Message,
        machine: Machine,
    ) -> Result<(), Violation> {
        let (from, to) = (message.from.store, message.to.store);
        let ok = self.store(to).up;
        self.trace.note(&(group, &message));
        self.act(to, group, None, |host, now| {
            host.arrived.insert(machine.applied, machine);
            if let Some(core) = &mut host.group {
                let _ = core.step(now, message);
            }
        })?;
        let delay = self.rng.between(0, 50);
        self.after(delay, Event::SnapshotSent(from, sender_life, group, to, ok));
        Ok(())
    }
}
