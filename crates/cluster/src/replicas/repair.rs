//! The one handler of damaged data on a store, whichever reader found it.
//!
//! For each damaged state it logs the files and the group, gives up the leadership, and starts the cheapest repair that is
//! possible:
//!
//! 1. The engine mends the state in place, from its other records and from the lost versions, which any peers supply.
//! 2. The state is set aside, and the replica gets a new one from its own log, or from its leader. That happens only if
//!    the log is complete, or a peer has confirmed that it holds an intact state, and only if both states fit on the disk.
//! 3. Otherwise the replica keeps serving all that it can read, and a state that was set aside is taken back.
//!
//! The log and the registry's files repair themselves (`pontoon_node`); this task drives and reports that too.
//!
//! Repairs run beside the rounds, so one that is stuck does not delay the others. A round does wait for the checkpoint that
//! makes a finished repair durable.

mod peers;
mod scrub;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use pontoon_kv::StoreError;
use pontoon_kv::repair::{Damage, DamagedState};
use pontoon_node::internal::{LogDamage, LogDigest};
use pontoon_platform::task::spawn_blocking;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use pontoon_registry::{GroupKind, META_GROUP, Registry};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

pub(crate) use self::peers::intact_here;
use crate::handle::StoreHandle;
use crate::replicas::directory::Swap;
use crate::replicas::reopen_backoff::ReopenBackoff;

/// The pause after a round that has changed something. It doubles while nothing changes.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A damaged leader is replaced without a leader transfer if the transfer takes longer than this.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// A state that is set aside is taken back after no peer has had an intact one for this long.
const TAKE_BACK_DELAY: Duration = Duration::from_secs(5);
/// The most states that are mended or verified at once. Each takes a thread and reads the whole state.
const SCANS_MAX: usize = 4;
/// A state is replaced only after this many repairs in place have failed, because a peer may fail a request by chance.
const MEND_ATTEMPTS: u32 = 3;

const NAMES_LOGGED_MAX: usize = 20;

static DAMAGED: LogDigest = LogDigest::new("more states on this store are damaged");
static REPAIRED: LogDigest = LogDigest::new("more damaged states are repaired");

/// The task that finds and repairs the damaged data of a store.
#[derive(Clone, Debug)]
pub struct Repairer {
    /// This store.
    pub store: StoreHandle,
    /// The time from the start of one scrub to the next; `None` disables the scrub.
    pub scrub_interval: Option<Duration>,
}

/// The progress of one group's repair.
struct Repair {
    state: DamagedState,
    /// The time at which `state` last changed.
    since: Instant,
    /// The repairs in place that have failed while a replacement was possible.
    failed_mends: u32,
    /// The last time at which a peer had an intact state.
    had_source: Instant,
}

/// The state that the handler keeps between its rounds.
struct Rounds {
    repairs: BTreeMap<GroupId, Repair>,
    /// The scans in flight. Each returns its group, and whether it counts as a failed repair in place.
    scans: JoinSet<(GroupId, bool)>,
    scanned: BTreeSet<GroupId>,
    permits: Arc<Semaphore>,
    /// The back-offs for replacing a state, and for fetching versions while no peer has an intact state.
    backoff: ReopenBackoff,
    fetch_backoff: ReopenBackoff,
}

impl Repairer {
    /// Runs the handler and the scrub until the future is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        async move {
            futures_util::future::join3(self.handle_states(), self.handle_log(), self.scrub()).await;
        }
        .boxed()
    }

    /// Drives the repair of the log and of the registry's files, and logs the keyspaces that it concerns.
    async fn handle_log(&self) {
        let mut known = Vec::new();
        loop {
            tokio::time::sleep(PAUSE_MAX).await;
            let (damage, registry) = (self.store.node.log_damage(), self.store.registry());
            for LogDamage { file, what, groups } in damage.iter().filter(|damage| !known.contains(*damage)) {
                let names = groups.iter().filter_map(|group| Some(registry.group(*group)?.name.as_str()));
                let names: Vec<_> = names.take(NAMES_LOGGED_MAX).collect();
                tracing::error!(file, what, groups = groups.len(), ?names, "repairing a damaged file");
            }
            known = damage;
            self.store.node.repair_log().await;
        }
    }

    async fn handle_states(&self) {
        let damage = self.store.engine.damage();
        let mut rounds = Rounds {
            repairs: BTreeMap::new(),
            scans: JoinSet::new(),
            scanned: BTreeSet::new(),
            permits: Arc::new(Semaphore::new(SCANS_MAX)),
            backoff: ReopenBackoff::default(),
            fetch_backoff: ReopenBackoff::default(),
        };
        let mut pause = PAUSE_MAX;
        loop {
            let failing = damage.take_failing();
            let has_work =
                self.store.engine.is_suspect() || !failing.is_empty() || !rounds.repairs.is_empty();
            let has_changed = has_work && self.round(&mut rounds, failing).await;
            pause = if has_changed { PAUSE_MIN } else { (2 * pause).min(PAUSE_MAX) };
            pontoon_platform::select! {
                () = damage.until_found() => tokio::time::sleep(PAUSE_MIN).await,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Advances every repair by one step. Returns whether anything has changed.
    async fn round(&self, rounds: &mut Rounds, failing: BTreeSet<GroupId>) -> bool {
        let log = self.store.node.log().clone();
        let groups = move || log.groups().into_iter().filter(|group| *group != META_GROUP).collect();
        blocking(self.store.engine.damage(), "check for damaged pages", move |damage| damage.review(groups))
            .await;
        let registry = self.store.registry();
        let mut has_changed = self.follow_states(rounds, &registry);
        while let Some(Ok((group, has_failed))) = rounds.scans.try_join_next() {
            rounds.scanned.remove(&group);
            if let Some(repair) = rounds.repairs.get_mut(&group) {
                repair.failed_mends += u32::from(has_failed);
                has_changed |= has_failed;
            }
        }
        if rounds.repairs.is_empty() && failing.is_empty() {
            if self.has_all_states() {
                blocking(self.store.engine.damage(), "delete lost states", |damage| damage.finish_all())
                    .await;
            }
            return has_changed;
        }
        let sources =
            self.intact_peers(&registry, rounds.repairs.keys().chain(&failing).copied().collect()).await;
        let (now, lost) = (Instant::now(), BTreeSet::from_iter(self.store.node.lost_states()));
        let mut transfers = Vec::new();
        for (&group, repair) in &mut rounds.repairs {
            let source = sources.get(&group).copied();
            if source.is_some() {
                repair.had_source = now;
            }
            let is_keyspace = registry.group(group).is_some_and(|record| record.kind() == GroupKind::Kv);
            let mut scan = |scan: BoxFuture<'static, bool>| {
                if rounds.scanned.insert(group) {
                    let permits = Arc::clone(&rounds.permits);
                    rounds.scans.spawn(async move {
                        let _permit = permits.acquire().await;
                        (group, scan.await)
                    });
                }
            };
            if repair.state.is_set_aside {
                if !lost.contains(&group) {
                    let finish = move |damage: &Damage| damage.finish(group);
                    scan(
                        blocking(self.store.engine.damage(), "verify a repaired state", finish)
                            .map(|_| false)
                            .boxed(),
                    );
                } else if now.duration_since(repair.had_source) >= TAKE_BACK_DELAY {
                    self.store.directory.request_swap(group, Swap::TakeBack);
                    repair.had_source = now;
                }
                continue;
            }
            let is_handing_over = source.is_some() && self.store.node.leads(group);
            if is_handing_over {
                transfers.push(self.store.node.try_transfer_leadership(group, source));
            }
            let log = self.store.node.log();
            let has_complete_log = log.group(group).is_some_and(|it| it.snapshot.index == LogIndex::ZERO)
                && log.damaged_entries().iter().all(|(damaged, _)| *damaged != group);
            let is_replaceable = source.is_some() || has_complete_log;
            if is_keyspace && !(is_replaceable && repair.failed_mends >= MEND_ATTEMPTS) {
                let mut peers = self.reached_voters(&registry, group);
                if !(is_replaceable || peers.is_empty() || rounds.fetch_backoff.is_due(group, now)) {
                    peers.clear();
                }
                scan(
                    self.clone()
                        .mend(group, peers)
                        .map(move |has_failed| has_failed && is_replaceable)
                        .boxed(),
                );
            } else if is_replaceable
                && (!is_handing_over || now.duration_since(repair.since) >= TRANSFER_TIMEOUT)
                && rounds.backoff.is_due(group, now)
            {
                let swap = if source.is_some() { Swap::Fetch } else { Swap::Replay };
                self.store.directory.request_swap(group, swap);
                has_changed = true;
            }
        }
        // A transfer that is refused is tried again in the next round.
        has_changed |= join_all(transfers).await.iter().any(Result::is_ok);
        for group in failing.into_iter().filter(|group| sources.contains_key(group)) {
            self.store.directory.request_swap(group, Swap::Failing);
        }
        has_changed
    }

    /// Repairs a keyspace in place, with the help of `peers`. Returns whether that has failed, without finding further damage.
    async fn mend(self, group: GroupId, peers: Vec<StoreId>) -> bool {
        let (damage, mut lost) = (self.store.engine.damage(), None);
        let found = damage.found();
        if !peers.is_empty() {
            lost = blocking(damage.clone(), "list lost versions", move |it| it.lost_versions(group))
                .await
                .flatten();
        }
        if let Some(lost) = &mut lost {
            self.fetch(lost, peers).await;
        }
        let mend = move |damage: &Damage| damage.mend_with(group, lost);
        blocking(damage.clone(), "mend a damaged keyspace", mend).await != Some(true)
            && damage.found() == found
    }

    /// Updates the list of repairs from the engine's damaged states, and logs the changes. Returns whether there are any.
    fn follow_states(&self, rounds: &mut Rounds, registry: &Registry) -> bool {
        let (states, now, mut has_changed) = (self.store.engine.damage().states(), Instant::now(), false);
        let name = |group| registry.group(group).map_or("", |record| record.name.as_str());
        rounds.repairs.retain(|&group, _| {
            let is_repaired = !states.contains_key(&group);
            has_changed |= is_repaired;
            if is_repaired && REPAIRED.should_log() {
                tracing::info!(%group, name = name(group), "the damaged state is repaired");
            }
            !is_repaired
        });
        for (group, state) in states {
            let before = rounds.repairs.get(&group).map(|repair| &repair.state);
            if before == Some(&state) {
                continue;
            }
            has_changed = true;
            if !state.is_set_aside && DAMAGED.should_log() {
                tracing::error!(%group, name = name(group), what = state.what, "this store's state of a group is damaged");
            }
            rounds.repairs.insert(group, Repair { state, since: now, failed_mends: 0, had_source: now });
        }
        has_changed
    }

    fn has_all_states(&self) -> bool {
        crate::startup::states::is_complete(&self.store.engine, &self.store.node)
    }
}

/// Runs a step of a repair on a blocking thread. A failure is logged, and the next round tries again.
async fn blocking<T: Send + 'static>(
    damage: Damage,
    what: &str,
    step: impl FnOnce(&Damage) -> Result<T, StoreError> + Send + 'static,
) -> Option<T> {
    static FAILED: LogDigest = LogDigest::new("more steps of repairs have failed");
    // The task fails only while the runtime shuts down.
    let result = spawn_blocking(move || step(&damage)).await.ok()?;
    if let Err(error) = &result
        && FAILED.should_log()
    {
        tracing::warn!(%error, "cannot {what}");
    }
    result.ok()
}
