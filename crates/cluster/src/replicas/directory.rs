//! The directory of keyspaces and logs, which records whether this store serves each one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use pontoon_kv::internal::AccessGate;
use pontoon_kv::keyspace::Directory;
use pontoon_kv::log::LogState;
use pontoon_kv::{Keyspace, Tenant};
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_registry::{GroupRecord, Registry, ReplicaState};
use tokio::sync::{Notify, watch};

/// This store's view of the keyspaces and logs: which have an open replica here, and which stores serve the
/// others. It reflects the registry as far as this store has reconciled it.
#[derive(Debug, Default)]
pub struct KeyspaceDirectory {
    entries: RwLock<Entries>,
    /// Notifies tasks that wait for a keyspace to appear on this store.
    changed: watch::Sender<()>,
    leftovers: Mutex<Leftovers>,
    /// The groups that clients are waiting for while the store opens its replicas.
    asked: Mutex<BTreeSet<GroupId>>,
    /// The swaps of states that the reconciler has not carried out yet.
    swaps: Mutex<BTreeMap<GroupId, Swap>>,
    swap_requested: Notify,
}

/// A change of a replica's state that needs the replica closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Swap {
    /// Set the damaged state aside. A peer has an intact one.
    Fetch,
    /// Set the damaged state aside. The local log has all entries.
    Replay,
    /// Set the state aside, because its state machine fails repeatedly. A peer has an intact one.
    Failing,
    /// Use the state that was set aside again.
    TakeBack,
}

/// Tracks removed replicas that still occupy disk space on this store.
#[derive(Debug, Default)]
struct Leftovers {
    /// Whether a sweep for orphaned states (state-machine data without a Raft log) has completed since the
    /// process started, and since the last failed attempt to destroy a replica.
    swept: bool,
    /// The replicas that are being destroyed, or whose destruction failed.
    destroying: BTreeSet<GroupId>,
}

#[derive(Debug, Default)]
struct Entries {
    by_group: GroupMap<Entry>,
    by_name: HashMap<String, GroupId>,
}

/// The read handle of a local replica.
#[derive(Clone, Debug)]
pub(crate) enum Hosted {
    /// An etcd keyspace.
    Kv(Arc<Keyspace>),
    /// The state of a log group: an append-only sequence of entries that clients read and tail.
    Log(Arc<LogState>),
}

impl Hosted {
    fn tenant(&self) -> &dyn Tenant {
        match self {
            Self::Kv(keyspace) => &**keyspace,
            Self::Log(log) => &**log,
        }
    }

    /// Returns whether the replica's state was lost and is not restored yet. Other stores serve its requests meanwhile.
    fn is_withheld(&self) -> bool {
        match self {
            Self::Kv(keyspace) => keyspace.is_withheld(),
            Self::Log(log) => log.is_withheld(),
        }
    }
}

#[derive(Debug)]
struct Entry {
    name: String,
    /// The local replica, if one is open. It may be joining or leaving, and so not serve requests.
    here: Option<Hosted>,
    /// Whether the group is soft-deleted, and so serves no requests.
    retired: bool,
    /// Whether this store serves the group's requests.
    serves: bool,
    /// The other stores that serve the group.
    elsewhere: Arc<[StoreId]>,
}

impl Entry {
    /// Returns the local replica if it may serve requests.
    fn serving(&self) -> Option<&Hosted> {
        self.here.as_ref().filter(|here| self.serves && !here.is_withheld())
    }
}

impl KeyspaceDirectory {
    fn read(&self) -> RwLockReadGuard<'_, Entries> {
        self.entries.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Entries> {
        self.entries.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn leftovers(&self) -> std::sync::MutexGuard<'_, Leftovers> {
        self.leftovers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the group's local replica is being destroyed.
    pub(crate) fn destroying(&self, group: GroupId) {
        self.leftovers().destroying.insert(group);
    }

    /// Records that the group's local replica is completely destroyed.
    pub(crate) fn destroyed(&self, group: GroupId) {
        self.leftovers().destroying.remove(&group);
    }

    /// Records whether all orphaned states (state-machine data without a Raft log) have been found.
    pub(crate) fn set_swept(&self, swept: bool) {
        self.leftovers().swept = swept;
    }

    /// Returns the groups whose local replicas are being destroyed, and whether that list is complete. It is
    /// incomplete until the store has searched its disk for state that destroyed replicas left behind.
    pub fn being_destroyed(&self) -> (BTreeSet<GroupId>, bool) {
        let leftovers = self.leftovers();
        (leftovers.destroying.clone(), leftovers.swept)
    }

    /// Prioritizes opening a group that a client is waiting for.
    pub fn ask_for(&self, group: GroupId) {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).insert(group);
    }

    /// Removes and returns the groups that should be opened first because a client is waiting for them.
    pub(crate) fn take_asked(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut *self.asked.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn request_swap(&self, group: GroupId, swap: Swap) {
        self.swaps.lock().unwrap_or_else(PoisonError::into_inner).insert(group, swap);
        self.swap_requested.notify_one();
    }

    pub(crate) fn take_swaps(&self) -> BTreeMap<GroupId, Swap> {
        std::mem::take(&mut *self.swaps.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) async fn until_swap_requested(&self) {
        self.swap_requested.notified().await;
    }

    /// Subscribes to changes of the directory.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Updates a group's entry from its registry record. A joining or leaving replica does not serve requests while other
    /// replicas can.
    pub(crate) fn follow(&self, record: &GroupRecord, own: StoreId) {
        self.note(record, own, None);
    }

    /// Updates a group's entry from its registry record, like `follow`, and also registers the newly opened
    /// local replica.
    pub(crate) fn open(&self, record: &GroupRecord, own: StoreId, hosted: Hosted) {
        self.note(record, own, Some(hosted));
    }

    fn note(&self, record: &GroupRecord, own: StoreId, opened: Option<Hosted>) {
        let mut entries = self.write();
        let retired = record.retired.is_some();
        let others = || record.voters().filter(|r| r.store != own.0).map(|r| StoreId(r.store));
        let entry = entries.by_group.entry(record.id()).or_insert_with(|| Entry {
            name: record.name.clone(),
            here: None,
            retired,
            serves: false,
            elsewhere: Arc::from([]),
        });
        if opened.is_some() {
            entry.here = opened;
        }
        if !entry.elsewhere.iter().copied().eq(others()) {
            entry.elsewhere = others().collect();
        }
        let votes = record.on(own.0).is_some_and(|r| r.state() == ReplicaState::Voter);
        entry.retired = retired;
        entry.serves = entry.here.is_some() && !retired && (votes || entry.elsewhere.is_empty());
        if let Some(Hosted::Kv(keyspace)) = &entry.here {
            keyspace.set_frozen(retired);
        }
        if let Some(here) = &entry.here {
            here.tenant().set_limits(record.limits);
        }
        let former = std::mem::replace(&mut entry.name, record.name.clone());
        if (retired || former != record.name) && entries.by_name.get(&former) == Some(&record.id()) {
            entries.by_name.remove(&former);
        }
        if !retired {
            entries.by_name.insert(record.name.clone(), record.id());
        }
        drop(entries);
        self.changed.send_replace(());
    }

    /// Stops serving the local replica, which is about to be closed.
    pub(crate) fn closing(&self, group: GroupId) {
        if let Some(entry) = self.write().by_group.get_mut(&group) {
            (entry.serves, entry.here) = (false, None);
        }
    }

    /// Removes a group from the directory.
    pub(crate) fn remove(&self, group: GroupId) {
        let mut entries = self.write();
        let Some(entry) = entries.by_group.remove(&group) else { return };
        if entries.by_name.get(&entry.name) == Some(&group) {
            entries.by_name.remove(&entry.name);
        }
    }

    /// Returns whether `name` resolves to `group` on this store.
    pub fn is_named(&self, name: &str, group: GroupId) -> bool {
        self.read().by_name.get(name) == Some(&group)
    }

    /// Returns whether the directory has an entry for the group, which it gets when this store first
    /// processes the group's registry record.
    pub fn knows(&self, group: GroupId) -> bool {
        self.read().by_group.contains_key(&group)
    }

    /// Returns whether the group has an open local replica.
    pub(crate) fn is_open(&self, group: GroupId) -> bool {
        self.read().by_group.get(&group).is_some_and(|entry| entry.here.is_some())
    }

    /// Returns whether the group was just soft-deleted, and its open local replica must stop serving.
    pub(crate) fn is_newly_deleted(&self, record: &GroupRecord) -> bool {
        let entries = self.read();
        let entry = entries.by_group.get(&record.id());
        record.retired.is_some() && entry.is_some_and(|entry| entry.here.is_some() && !entry.retired)
    }

    /// Returns the groups that are in the directory but no longer in the registry.
    pub(crate) fn groups_not_in(&self, registry: &Registry) -> Vec<GroupId> {
        self.read().by_group.keys().filter(|g| !registry.groups.contains_key(&g.0)).copied().collect()
    }

    /// The state of a keyspace that has a replica here.
    pub fn keyspace(&self, group: GroupId) -> Option<Arc<Keyspace>> {
        match &self.read().by_group.get(&group)?.here {
            Some(Hosted::Kv(keyspace)) => Some(Arc::clone(keyspace)),
            _ => None,
        }
    }

    /// Reads the access gate of a group's open replica.
    pub(crate) fn with_gate<T>(&self, group: GroupId, read: impl FnOnce(&AccessGate) -> T) -> Option<T> {
        Some(match self.read().by_group.get(&group)?.here.as_ref()? {
            Hosted::Kv(keyspace) => read(keyspace.gate()),
            Hosted::Log(log) => read(log.gate()),
        })
    }

    /// Returns the state of a log, if its local replica may serve requests.
    pub fn log(&self, group: GroupId) -> Option<Arc<LogState>> {
        match self.read().by_group.get(&group)?.serving()? {
            Hosted::Log(log) => Some(Arc::clone(log)),
            Hosted::Kv(_) => None,
        }
    }

    /// Returns the state of a log's open replica, even if it may not serve requests, as in its grace period.
    pub fn open_log(&self, group: GroupId) -> Option<Arc<LogState>> {
        match self.read().by_group.get(&group)?.here.as_ref()? {
            Hosted::Log(log) => Some(Arc::clone(log)),
            Hosted::Kv(_) => None,
        }
    }

    /// Returns the logs whose local replicas may serve requests, in the order of their ids.
    pub fn logs(&self) -> Vec<Arc<LogState>> {
        let log = |entry: &Entry| match entry.serving()? {
            Hosted::Log(log) => Some(Arc::clone(log)),
            Hosted::Kv(_) => None,
        };
        let mut logs: Vec<_> = self.read().by_group.values().filter_map(log).collect();
        logs.sort_unstable_by_key(|log| log.group());
        logs
    }

    /// Returns the stores that serve the named group, if this store does not.
    pub fn elsewhere(&self, name: &str) -> Option<Arc<[StoreId]>> {
        let entries = self.read();
        let entry = entries.by_group.get(entries.by_name.get(name)?)?;
        // The local replica may be unable to serve while it fetches its lost state. If no other store serves
        // the group either, return `None`, so that the caller waits for the local replica.
        let comes_back = entry.serves && entry.elsewhere.is_empty();
        (entry.serving().is_none() && !comes_back).then(|| Arc::clone(&entry.elsewhere))
    }
}

impl Directory for KeyspaceDirectory {
    fn find(&self, name: &str) -> Option<Arc<Keyspace>> {
        let entries = self.read();
        let entry = entries.by_group.get(entries.by_name.get(name)?)?;
        match entry.serving()? {
            Hosted::Kv(keyspace) => Some(Arc::clone(keyspace)),
            Hosted::Log(_) => None,
        }
    }
}
