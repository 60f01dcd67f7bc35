//! Periodically compares the states of a keyspace's replicas. A faulty disk or a bug can make a replica diverge
//! silently, and its clients would then read wrong data indefinitely.
//!
//! The leader's store asks all replicas for a hash of their state at one log index (`compare.rs` in `pontoon_kv`). It
//! does so soon after one of their stores starts, because the state is then reloaded from disk, and every hour while
//! there are writes. The comparison writes nothing to the log, so it does not wake a quiescent group. A group that has
//! not changed since its last comparison is skipped.
//!
//! If a majority disagrees with a replica twice in a row, that replica's store is told to fetch the state again.
//! Without a majority, the correct state is unknown. The keyspace then raises the `CORRUPT` alarm and rejects writes,
//! as in etcd, until the replicas match again or an operator clears the alarm. The log, `pontoon status` and
//! `pontoon_replicas_differ` report any divergence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use pontoon_kv::{Command, Keyspace, STATE_HASH_VERSION, StateHash, StoreError};
use pontoon_platform::task::in_order;
use pontoon_platform::time::Instant;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::{AlarmRequest, AlarmType};
use pontoon_proto::peer::v1::replicas_client::ReplicasClient;
use pontoon_proto::peer::v1::{ReplaceRequest, StateHashOutcome, StateHashRequest};
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use pontoon_registry::{GroupKind, GroupRecord, Registry};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use self::schedule::Schedule;
use self::verdict::{Verdict, majority_verdict};

use crate::handle::StoreHandle;

mod schedule;
mod service;
mod verdict;

pub use service::ReplicasService;

/// The interval at which the store looks for groups whose replicas are due to be compared.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of groups that the task checks for a due replica comparison before it yields to the runtime.
const GROUPS_PER_YIELD: usize = 256;
/// The interval between comparisons of a group's replica hashes, if the group's state has changed.
const COMPARE_INTERVAL: Duration = Duration::from_secs(3600);
/// Retry interval while some replicas are unreachable. It can be long, because a store's restart triggers a comparison
/// anyway.
const UNREACHABLE_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// The interval before a group's replicas are compared again, while they differ or change too fast to be
/// compared.
const UNSETTLED_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The most groups whose replicas are compared concurrently. `START_DELAY` is the delay between their starts.
const CONCURRENCY_MAX: usize = 4;
const START_DELAY: Duration = Duration::from_millis(20);
/// Timeout for a replica to apply its log up to the index at which it is asked to hash its state.
const INDEX_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum attempts to find a log index at which all replicas can hash their state: none has applied past it,
/// and all can reach it. Under heavy load, that index must lie ahead of the commit index.
const ATTEMPTS_MAX: usize = 8;
/// Timeout of a hash request, so that a hung store cannot block a comparison forever.
const HASH_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The member id under which a replica comparison raises etcd's `CORRUPT` alarm. It is no store's id, because
/// the comparison cannot tell which replica is faulty.
const ALARM_MEMBER_ID: u64 = 0;

/// A group's replica set and log position at the time when its replicas' state hashes were compared. The
/// group needs no new comparison until one of the two changes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Inputs {
    /// The stores that have a replica, each with the number of times that its process has started.
    stores: Vec<(StoreId, u64)>,
    applied: LogIndex,
}

impl Inputs {
    fn of(registry: &Registry, record: &GroupRecord, applied: LogIndex) -> Self {
        let start = |store| registry.stores.get(&store).map_or(0, |store| store.start);
        let stores = record.replicas.iter().map(|r| (StoreId(r.store), start(r.store))).collect();
        Self { stores, applied }
    }

    /// Returns whether a group's replicas are due to be compared again, given the `last` comparison.
    fn is_due(&self, last: Option<&Compared>, now: Instant) -> bool {
        let Some(last) = last else { return true };
        self.stores != last.about.stores || self.due_at(last).is_some_and(|at| now >= at)
    }

    /// Returns when the group's replicas should next be compared if nothing else changes, or `None` if that
    /// is not needed.
    fn due_at(&self, last: &Compared) -> Option<Instant> {
        let is_settled = last.outcome == Outcome::Same && last.about.applied == self.applied;
        (!is_settled).then(|| last.at + last.outcome.retry_interval())
    }
}

/// The result of comparing the state hashes of a group's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Same,
    /// Some replicas could not be asked for their state hashes.
    Unknown,
    /// The replicas' state hashes differ, or their comparison must be repeated.
    Unsettled,
}

impl Outcome {
    fn retry_interval(self) -> Duration {
        match self {
            Self::Same => COMPARE_INTERVAL,
            Self::Unknown => UNREACHABLE_RETRY_INTERVAL,
            Self::Unsettled => UNSETTLED_RETRY_INTERVAL,
        }
    }
}

#[derive(Debug)]
struct Compared {
    about: Inputs,
    outcome: Outcome,
    at: Instant,
}

/// For each store: the number of times that it has started, and the registry's next unused group id when the
/// latest start was observed. Groups with that id or a higher one were created after the start.
#[derive(Debug, Default)]
struct Starts(BTreeMap<u64, (u64, u64)>);

impl Starts {
    fn note(&mut self, registry: &Registry) {
        for (store, record) in &registry.stores {
            let known = self.0.entry(*store).or_insert((record.start, registry.next_group));
            if known.0 != record.start {
                *known = (record.start, registry.next_group);
            }
        }
    }

    /// Returns whether the group was created after the last start of each of its stores, so that no replica was
    /// reloaded from disk.
    fn precede(&self, record: &GroupRecord) -> bool {
        record.replicas.iter().all(|r| self.0.get(&r.store).is_some_and(|(_, next)| record.group >= *next))
    }
}

/// Compares the replicas of the groups that this store leads, until `stop` is cancelled.
pub(crate) fn run(store: StoreHandle, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Comparer { store, lines: Arc::default() }.compare_all(stop).boxed()
}

type PeerClients = BTreeMap<StoreId, ReplicasClient<Channel>>;

#[derive(Clone, Debug)]
struct Comparer {
    store: StoreHandle,
    /// Cached peer clients, kept while comparisons are running.
    lines: Arc<Mutex<PeerClients>>,
}

impl Comparer {
    async fn compare_all(self, stop: CancellationToken) {
        let mut compared = BTreeMap::new();
        let mut running = JoinSet::new();
        let mut busy = BTreeSet::new();
        let mut starts = Starts::default();
        let (mut schedule, changed) = (Schedule::default(), self.store.node.changed_groups());
        let mut before = self.store.registry();
        let mut changes = self.store.registry.clone();
        changes.mark_changed();
        let mut next = tokio::time::Instant::now() + POLL_INTERVAL;
        loop {
            // Record store starts as soon as the registry shows them, so that groups created afterwards can
            // skip the first comparison of their replicas.
            pontoon_platform::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep_until(next) => {}
                Ok(()) = in_order(changes.changed()) => {
                    starts.note(&changes.borrow_and_update());
                    continue;
                }
            }
            let registry = self.store.registry();
            schedule.add(changed.take().into_keys());
            if !Arc::ptr_eq(&before, &registry) {
                schedule.add(
                    registry.groups.changes_since(&before.groups).iter().map(|change| GroupId(change.group)),
                );
                if before.stores != registry.stores {
                    schedule.add(compared.keys().copied());
                }
                before = Arc::clone(&registry);
            }
            // Clear the warnings of groups that this store no longer leads. The new leader compares them itself.
            for group in self.store.node.diverged_groups().into_keys().filter(|group| !self.leads(*group)) {
                self.store.node.set_divergence(group, None);
            }
            for (n, group) in (1_usize..).zip(schedule.take(Instant::now())) {
                if n.is_multiple_of(GROUPS_PER_YIELD) {
                    tokio::task::yield_now().await;
                }
                let is_kept = |record: &&GroupRecord| {
                    record.replicas.len() > 1 && record.kind() == GroupKind::Kv && self.leads(group)
                };
                let Some(record) = registry.groups.get(&group.0).filter(is_kept) else {
                    compared.remove(&group);
                    continue;
                };
                if busy.contains(&group) {
                    continue;
                }
                // Use the commit index in place of the applied index. The applied index reaches it shortly,
                // but without a change notification that would make this task check the group again.
                let applied = self.store.node.progress(group).map_or(LogIndex::ZERO, |(commit, _)| commit);
                let about = Inputs::of(&registry, record, applied);
                let (last, now) = (compared.get(&group), Instant::now());
                if !about.is_due(last, now) {
                    if let Some(at) = last.and_then(|last| about.due_at(last)) {
                        schedule.add_at(at, group);
                    }
                    continue;
                }
                if last.is_none()
                    && starts.precede(record)
                    && !self.store.engine.keyspace(group).is_some_and(|k| is_alarmed(&k))
                {
                    compared.insert(group, Compared { about, outcome: Outcome::Same, at: now });
                    continue;
                }
                while running.len() >= CONCURRENCY_MAX {
                    pontoon_platform::select! {
                        () = stop.cancelled() => return,
                        done = running.join_next() => schedule.add(note(done, &mut compared, &mut busy)),
                    }
                }
                busy.insert(group);
                let (this, record) = (self.clone(), record.clone());
                running.spawn(async move { (record.id(), about, this.compare_and_repair(&record).await) });
                tokio::time::sleep(START_DELAY).await;
            }
            while let Some(done) = running.try_join_next() {
                schedule.add(note(Some(done), &mut compared, &mut busy));
            }
            if running.is_empty() {
                self.lines().clear();
            }
            next = tokio::time::Instant::now() + POLL_INTERVAL;
        }
    }

    fn lines(&self) -> MutexGuard<'_, PeerClients> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn leads(&self, group: GroupId) -> bool {
        self.store.node.leads(group)
    }

    /// Compares the replicas of a group, and repairs a replica or changes the alarm as needed.
    async fn compare_and_repair(&self, record: &GroupRecord) -> Outcome {
        let group = record.id();
        let Some(keyspace) = self.store.engine.keyspace(group) else { return Outcome::Unsettled };
        let Some((verdict, _)) = self.compare(record, &keyspace).await else { return Outcome::Unsettled };
        match verdict {
            Verdict::Same => {
                self.store.node.set_divergence(group, None);
                self.clear_alarm(&keyspace).await;
                return Outcome::Same;
            }
            // The group has diverged before, so the missing hash may be that of a replica that is still
            // fetching a new state. Compare again soon.
            Verdict::Unknown if self.store.node.diverged_groups().contains_key(&group) => {
                return Outcome::Unsettled;
            }
            Verdict::Unknown => return Outcome::Unknown,
            Verdict::Wrong(_) | Verdict::Undecided { .. } => {}
        }
        // Replacing a state or raising the alarm is costly, so confirm the result with a second comparison.
        let Some((again, index)) = self.compare(record, &keyspace).await else { return Outcome::Unsettled };
        if again != verdict {
            return Outcome::Unsettled;
        }
        match again {
            Verdict::Wrong(wrong) => self.replace(record, &wrong, index).await,
            Verdict::Undecided { for_good } => {
                let what = format!(
                    "the replicas of {} differ after entry {index}, and no majority of them agrees, so the correct state is unknown",
                    record.name
                );
                tracing::error!(%group, name = record.name, %index, for_good, "{what}");
                self.store.node.set_divergence(group, Some(what));
                if for_good {
                    self.change_alarm(group, AlarmAction::Activate).await;
                }
            }
            Verdict::Same | Verdict::Unknown => {}
        }
        Outcome::Unsettled
    }

    async fn replace(&self, record: &GroupRecord, wrong: &BTreeSet<StoreId>, index: LogIndex) {
        let group = record.id();
        let names: Vec<_> = wrong.iter().map(|store| self.name_of(*store)).collect();
        let what = format!(
            "the replica of {} on {} differs from the majority after entry {index}; its state is being replaced",
            record.name,
            names.join(" and ")
        );
        tracing::error!(%group, name = record.name, stores = names.join(","), %index, "{what}");
        self.store.node.set_divergence(group, Some(what.clone()));
        if wrong.contains(&self.store.node.store()) {
            let successor = record.voters().map(|r| StoreId(r.store)).find(|store| !wrong.contains(store));
            let replaced = match self.store.node.try_transfer_leadership(group, successor).await {
                Ok(_) => self.store.node.try_replace_state(group, what).await,
                Err(error) => Err(error),
            };
            if let Err(error) = replaced {
                tracing::warn!(%group, %error, "the leader's own state has diverged, and cannot be replaced yet");
            }
            return;
        }
        for replica in record.replicas.iter().filter(|r| wrong.contains(&StoreId(r.store))) {
            let store = StoreId(replica.store);
            let request = ReplaceRequest {
                cluster: self.store.header.cluster,
                group: group.0,
                replica_number: replica.number,
                index: index.0,
            };
            let response = match self.client(store) {
                Some(mut client) => client.replace(request).await.map(drop).map_err(|e| e.to_string()),
                None => Err("the store is not a known peer".to_owned()),
            };
            if let Err(error) = response {
                tracing::warn!(%group, store = self.name_of(store), error, "cannot ask a store to replace its state");
            }
        }
    }

    /// Hashes all replicas at one log index, and returns the verdict and that index. Returns `None` if no index suited
    /// all replicas, or if this store lost leadership.
    async fn compare(&self, record: &GroupRecord, keyspace: &Arc<Keyspace>) -> Option<(Verdict, LogIndex)> {
        let group = record.id();
        let voters = record.voters().map(|r| StoreId(r.store)).collect();
        let mut ahead = 0;
        for _ in 0..ATTEMPTS_MAX {
            let commit = self.store.node.progress(group)?.0;
            let index = LogIndex(commit.0 + ahead);
            match self.hashes(record, keyspace, index).await {
                Ok(hashes) if self.leads(group) => return Some((majority_verdict(&voters, &hashes), index)),
                Ok(_) => return None,
                Err(HashMiss::Passed) => {
                    let since = self.store.node.progress(group)?.0.0.saturating_sub(commit.0);
                    ahead = (2 * ahead).max(4 * since).max(16);
                }
                Err(HashMiss::Behind) => ahead /= 4,
            }
        }
        None
    }

    async fn hashes(
        &self,
        record: &GroupRecord,
        keyspace: &Arc<Keyspace>,
        index: LogIndex,
    ) -> Result<BTreeMap<StoreId, u64>, HashMiss> {
        let asked = record.replicas.iter().map(|replica| StoreId(replica.store));
        let mut answers: FuturesUnordered<_> =
            asked.map(|store| self.hash_on(store, keyspace, index)).collect();
        let mut hashes = BTreeMap::new();
        // If one replica cannot hash its state at this log index, returning drops and cancels the hash
        // requests to the others.
        while let Some((store, hash)) = answers.next().await {
            if let Some(hash) = hash? {
                hashes.insert(store, hash);
            }
        }
        Ok(hashes)
    }

    async fn hash_on(
        &self,
        store: StoreId,
        keyspace: &Arc<Keyspace>,
        index: LogIndex,
    ) -> (StoreId, Result<Option<u64>, HashMiss>) {
        let hash = if store == self.store.node.store() {
            own_hash(keyspace, index).await
        } else {
            self.ask(store, keyspace.group(), index).await
        };
        (store, hash)
    }

    /// Requests a peer's hash. Returns `None` if the peer is unavailable or does not support this hash version.
    async fn ask(&self, store: StoreId, group: GroupId, index: LogIndex) -> Result<Option<u64>, HashMiss> {
        let request = StateHashRequest {
            cluster: self.store.header.cluster,
            group: group.0,
            index: index.0,
            hash_version: STATE_HASH_VERSION,
        };
        let Some(mut client) = self.client(store) else { return Ok(None) };
        let Ok(answer) = tokio::time::timeout(HASH_TIMEOUT, client.state_hash(request)).await else {
            return Ok(None);
        };
        match answer {
            Ok(reply) if reply.get_ref().hash_version != STATE_HASH_VERSION => Ok(None),
            Ok(reply) => match reply.get_ref().outcome() {
                StateHashOutcome::Done => Ok(Some(reply.get_ref().hash)),
                StateHashOutcome::Passed => Err(HashMiss::Passed),
                StateHashOutcome::Behind => Err(HashMiss::Behind),
                StateHashOutcome::None | StateHashOutcome::Unspecified => Ok(None),
            },
            Err(status) => {
                tracing::debug!(%group, %store, %status, "a replica was not compared");
                Ok(None)
            }
        }
    }

    fn client(&self, store: StoreId) -> Option<ReplicasClient<Channel>> {
        let transport = self.store.node.transport();
        transport.peer_address(store)?;
        Some(
            self.lines()
                .entry(store)
                .or_insert_with(|| ReplicasClient::new(transport.channel(store)))
                .clone(),
        )
    }

    fn name_of(&self, store: StoreId) -> String {
        let registry = self.store.registry.borrow();
        registry.stores.get(&store.0).map_or_else(|| store.to_string(), |store| store.name.clone())
    }

    /// Clears the keyspace's `CORRUPT` alarm, if an earlier comparison of its replicas raised it.
    async fn clear_alarm(&self, keyspace: &Keyspace) {
        if is_alarmed(keyspace) {
            tracing::warn!(group = %keyspace.group(), "the replicas match again: clearing the CORRUPT alarm");
            self.change_alarm(keyspace.group(), AlarmAction::Deactivate).await;
        }
    }

    async fn change_alarm(&self, group: GroupId, action: AlarmAction) {
        let request = AlarmRequest {
            action: action.into(),
            member_id: ALARM_MEMBER_ID,
            alarm: AlarmType::Corrupt.into(),
        };
        if let Err(error) = self.store.node.propose(group, Command::Alarm(request).encode()).await {
            tracing::warn!(%group, %error, ?action, "cannot change the alarm CORRUPT");
        }
    }
}

/// The reason why a replica cannot hash its state at the requested log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HashMiss {
    Passed,
    Behind,
}

/// Returns whether a comparison of this keyspace's replicas has raised the `CORRUPT` alarm.
fn is_alarmed(keyspace: &Keyspace) -> bool {
    let corrupt = i32::from(AlarmType::Corrupt);
    keyspace.alarms().iter().any(|alarm| alarm.alarm == corrupt && alarm.member_id == ALARM_MEMBER_ID)
}

async fn own_hash(keyspace: &Arc<Keyspace>, index: LogIndex) -> Result<Option<u64>, HashMiss> {
    match keyspace.hash_at(index, INDEX_TIMEOUT).await {
        // This replica has no state to hash, because it is fetching a new copy from another store.
        Err(_) if keyspace.is_withheld() => Ok(None),
        hash => hashed(keyspace.group(), hash),
    }
}

fn hashed(group: GroupId, hash: Result<StateHash, StoreError>) -> Result<Option<u64>, HashMiss> {
    match hash {
        Ok(StateHash::At(hash)) => Ok(Some(hash)),
        Ok(StateHash::Passed) => Err(HashMiss::Passed),
        Ok(StateHash::Behind) => Err(HashMiss::Behind),
        // The replica was removed during the comparison, which is routine during a move.
        Err(error) if error.is_withheld() => Ok(None),
        Err(error) => {
            tracing::warn!(%group, %error, "cannot hash a state");
            Ok(None)
        }
    }
}

/// Records a finished comparison of a group's replicas, and returns that group. A group whose comparison
/// panicked stays marked as busy, so it is not retried.
fn note(
    done: Option<Result<(GroupId, Inputs, Outcome), JoinError>>,
    compared: &mut BTreeMap<GroupId, Compared>,
    busy: &mut BTreeSet<GroupId>,
) -> Option<GroupId> {
    let (group, about, outcome) = done?.ok()?;
    busy.remove(&group);
    compared.insert(group, Compared { about, outcome, at: Instant::now() });
    Some(group)
}

#[cfg(test)]
mod tests {
    use pontoon_registry::{ReplicaRecord, StoreRecord};

    use super::*;

    #[test]
    fn a_group_created_after_its_stores_started_was_never_reloaded() {
        let mut registry = Registry { next_group: 5, ..Registry::default() };
        for store in [1, 2] {
            registry.stores.insert(store, StoreRecord { store, start: 1, ..StoreRecord::default() });
        }
        let on = |store| ReplicaRecord { store, ..ReplicaRecord::default() };
        let group = |group| GroupRecord { group, replicas: vec![on(1), on(2)], ..GroupRecord::default() };
        let mut starts = Starts::default();
        assert!(!starts.precede(&group(4)), "nothing is known yet");
        starts.note(&registry);
        registry.next_group = 7;
        starts.note(&registry);
        assert!(!starts.precede(&group(4)) && starts.precede(&group(5)) && starts.precede(&group(6)));
        registry.stores.get_mut(&2).expect("it is there").start = 2;
        starts.note(&registry);
        assert!(!starts.precede(&group(6)) && starts.precede(&group(7)));
    }

    #[test]
    fn a_group_is_compared_after_a_restart_and_while_it_changes() {
        let about = |starts: [u64; 2], applied| Inputs {
            stores: vec![(StoreId(1), starts[0]), (StoreId(2), starts[1])],
            applied: LogIndex(applied),
        };
        let (at, soon) = (Instant::now(), Instant::now() + UNSETTLED_RETRY_INTERVAL);
        let later = at + COMPARE_INTERVAL;
        let last = |outcome| Compared { about: about([1, 1], 7), outcome, at };
        let same = last(Outcome::Same);
        assert!(about([1, 1], 7).is_due(None, at));
        assert!(!about([1, 1], 7).is_due(Some(&same), later), "nothing has changed");
        assert!(about([1, 2], 7).is_due(Some(&same), at), "a store has started");
        assert!(!about([1, 1], 8).is_due(Some(&same), soon) && about([1, 1], 8).is_due(Some(&same), later));
        assert!(about([1, 1], 7).is_due(Some(&last(Outcome::Unsettled)), soon));
        let unknown = last(Outcome::Unknown);
        assert!(
            !about([1, 1], 7).is_due(Some(&unknown), soon) && about([1, 1], 7).is_due(Some(&unknown), later)
        );
    }
}
