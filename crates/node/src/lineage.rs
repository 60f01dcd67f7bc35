//! Fencing: decides whether a process may act as the store that it claims to be.
//!
//! Raft is safe only if no store forgets a vote or an acknowledgement. A store id does not guarantee that: a wiped
//! directory, an older copy of a directory, and a clone that runs next to the original all have the id without the
//! history. Stores therefore record the identity of each other's data directories, and reject a process that does not
//! match.
//!
//! # Exchanged and recorded state
//! A data directory has a *lineage*, a random id generated when it is created, and a counter of its *starts*. Both
//! are durable before the process sends its first handshake. A handshake also carries:
//! - the *incarnation*, a random id of the process;
//! - the last batch of the log when the process *opened* it;
//! - the *reach*, the log's durable high-water mark, which every later frame updates.
//!
//! For each peer, a store records the lineage, the latest start with its incarnation, and the highest reach. The
//! first three are durable before the store accepts that process's first Raft message. On first contact, the lineage
//! is durable before the handshake is answered. The reach is kept in memory, and is persisted when a connection
//! starts to carry Raft messages and when it is lost.
//!
//! # The rule
//! A process of a known store is accepted if its lineage matches, and
//! - its start is later than the recorded one, and it opened its log at or after the recorded reach (a restart); or
//! - its start is later than the recorded one, and it declares that it is in doubt; or
//! - its start and incarnation are the recorded ones (the same process).
//!
//! Any other process is rejected permanently, in both directions. It stops, and records in its directory that it must
//! never start again. A handshake alone does not change the record of a known store. Otherwise a copy that one peer
//! accepts and another rejects would lock the real directory out of the first. An unknown store is trusted on first
//! use. While a process is connected and alive, `pontoon-transport` rejects a second one before this check runs.
//!
//! **First-start handshake.** A new directory opens no group, and so neither votes nor acknowledges, until every
//! other store of its initial configuration has accepted it once ([`Node::handshake`](crate::Node::handshake)). Until
//! then, its own rejections are not final. An existing directory opens its groups once every other store has accepted
//! it or is unreachable. Stores that joined later are not in that configuration; `node/discovery.rs` covers them.
//!
//! # Why this is sufficient
//! - *Wiped directory.* Suppose that two lineages of one store both passed the first-start handshake. Every other
//!   store then accepted both, but a store accepts only one lineage for as long as its own directory exists. So all
//!   other stores were wiped too, or there are none. While one directory that knew the store remains, a wiped one
//!   never votes.
//! - *Older copy.* Every vote or acknowledgement that counted was received by a peer, with a reach that covers it,
//!   after that peer had persisted the start. That peer rejects the copy: by the start if the copy is older than that
//!   start, and by the reach if it was made during it. One reachable peer suffices, because the copy receives the
//!   rejection before it opens a group.
//! - *Clone.* A peer accepts one process at a time. The later process must have a later start and everything that was
//!   reported to the peer.
//! - *Restarts are never rejected.* The start, the lineage and the reach are sent only when they are durable. After
//!   any crash, the directory has a later start and at least that reach. A start that no peer saw only leaves a gap
//!   in the numbers.
//!
//! # Limits
//! A store decides from its own records and from the registry. Suppose that A ran only with B, and an older copy of A
//! then starts while B is down or partitioned from both. C cannot distinguish that from a restart, unless it has seen
//! the later start, which A announces in the registry. Also, the latest reach is only in memory until the connection
//! is lost. If a process and all peers that received its reach are killed at the same instant, a copy made during
//! that last start is accepted as a restart.
//!
//! # Doubt
//! A disk that corrupts its last acknowledged record also shortens the log, and the log store cannot distinguish that
//! from a torn write (`RecoveryReport::doubt`). Such a store is accepted, and its recorded reach is reset to what it
//! has. Its replicas declare that they are in doubt, and do not count in elections or towards commits until a leader
//! has restored everything that they may have lost (`doubt.rs` in `pontoon_raft_core`).

mod lost_stores;
mod records;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_platform::sync::{Mutex, MutexGuard};
use pontoon_raft_core::types::StoreId;
use pontoon_storage::{LogStore, NoteError};
use pontoon_transport::{Claim, Identity, PeerRejected};
use tokio::sync::watch;

pub(crate) use lost_stores::REASON as LOST_REASON;
pub(crate) use lost_stores::give_up_stores;
use records::{
    FenceMark, OwnRecord, PeerRecord, decode_known, encode_known, peer_record_key, read_own, write_own,
};
pub use records::{awaits_introduction, create_joining_lineage, create_lineage};
pub(crate) use records::{create_founding_lineage, is_fenced_directory};
use rule::{Mismatch, check_claim};

/// The delay before a store first logs that it waits for its first-start handshake. Stores that start together have
/// connected by then.
const FIRST_WAIT_LOG_DELAY: Duration = Duration::from_secs(2);
/// The interval at which a store logs again that it still waits for the other stores to accept its first
/// start.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The identity records of the data directory cannot be read or written, or they forbid this start.
#[derive(Debug, thiserror::Error)]
pub enum LineageError {
    /// A record cannot be written.
    #[error("cannot record the start of this store")]
    Note(#[from] NoteError),
    /// A record has an unknown format.
    #[error("the log store's record {key:?} was written by a newer version; start that version")]
    Unreadable {
        /// The record's key.
        key: String,
    },
    /// The cluster permanently rejected (fenced) this data directory during an earlier run.
    #[error("this data directory was refused for good: {reason}")]
    Fenced {
        /// The reason that another store gave for permanently rejecting this data directory.
        reason: String,
        /// `true` if the directory was rejected because its store left the cluster or was removed from it.
        removed: bool,
    },
}

/// The cluster's permanent rejection (fencing) of this store, after which its data directory can never start
/// again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fenced {
    /// The peer store that rejected this store's handshake. `None` if this store instead learned of its
    /// rejection from the cluster's metadata (the registry).
    pub by: Option<StoreId>,
    /// A human-readable explanation of why the cluster permanently rejected this store.
    pub reason: String,
    /// `true` if this store is no longer a cluster member, because it left or was removed. `false` if it was
    /// rejected because its data directory has lost data.
    pub removed: bool,
}

/// The maximum number of threads that wait to write a peer's record: two connections each for 16 peers. More
/// would accumulate only while the disk hangs, and would exhaust tokio's blocking pool.
const PENDING_CHECKS_MAX: usize = 32;

/// One of the `PENDING_CHECKS_MAX` permits.
struct CheckPermit<'a>(&'a AtomicUsize);

impl<'a> CheckPermit<'a> {
    fn take(pending: &'a AtomicUsize) -> Option<Self> {
        let permit = Self(pending);
        (pending.fetch_add(1, Ordering::AcqRel) < PENDING_CHECKS_MAX).then_some(permit)
    }
}

impl Drop for CheckPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The identity of this store's data directory, and its records of the other stores' directories. They reveal
/// wiped or copied directories.
#[derive(Debug)]
pub(crate) struct Lineages {
    log: LogStore,
    identity: Identity,
    /// The in-memory copy of this data directory's identity record. The lock is held while the record is
    /// written to disk.
    own: Mutex<OwnRecord>,
    introduced: AtomicBool,
    peers: Mutex<Peers>,
    /// Serializes the identity checks of connecting peers. This lock is held while a peer's record is written
    /// to disk, so that the lock of `peers` need not be.
    check_lock: Mutex<()>,
    /// The number of threads that hold or wait for `check_lock`.
    pending_checks: AtomicUsize,
    /// The stores that have accepted this one since it started.
    accepted_by: watch::Sender<BTreeSet<StoreId>>,
    /// Set as soon as this store is permanently rejected. `fenced` is set later, once the rejection is on
    /// disk.
    is_fenced: AtomicBool,
    fenced: watch::Sender<Option<Fenced>>,
    /// The stores that a recovery from quorum loss declared lost.
    given_up: BTreeSet<StoreId>,
    /// The stores that were removed from the cluster, with the reasons.
    removed: Mutex<BTreeMap<StoreId, String>>,
    /// The peer addresses that other stores advertise.
    advertised: watch::Sender<BTreeMap<StoreId, String>>,
}

#[derive(Debug, Default)]
struct Peers {
    known: BTreeMap<StoreId, PeerRecord>,
    /// The stores whose latest handshake was rejected, with the reasons.
    refused: BTreeMap<StoreId, String>,
    /// The start counter in each store's latest accepted handshake. `known` has it only once the process is admitted.
    starts: BTreeMap<StoreId, u64>,
}

impl Lineages {
    /// Durably increments the directory's start counter. A directory without an id (lineage) gets `random` as
    /// its id.
    pub(crate) fn begin(log: &LogStore, random: u64) -> Result<Self, LineageError> {
        let opened_at = log.durable_batch().0;
        let known = OwnRecord { lineage: random.max(1), start: 0, introduced: true, fenced: None };
        let mut own = read_own(log)?.unwrap_or(known);
        if let Some(FenceMark { reason, removed }) = own.fenced {
            return Err(LineageError::Fenced { reason, removed });
        }
        let given_up = lost_stores::read(log)?;
        let in_doubt = log.in_doubt();
        // If the log may have lost its last record, that record may have been the previous increment of this
        // counter. Add 2, so that no start number is used twice.
        own.start = own.start.saturating_add(if in_doubt { 2 } else { 1 });
        write_own(log, &own)?;
        if in_doubt {
            // If the log lost this record too, the next start would add 2 to the same number. Write a second copy.
            write_own(log, &own)?;
        }
        let identity = Identity { lineage: own.lineage, start: own.start, opened_at, in_doubt };
        Ok(Self {
            log: log.clone(),
            identity,
            introduced: AtomicBool::new(own.introduced),
            own: Mutex::new(own),
            peers: Mutex::default(),
            check_lock: Mutex::new(()),
            pending_checks: AtomicUsize::new(0),
            accepted_by: watch::Sender::default(),
            is_fenced: AtomicBool::new(false),
            fenced: watch::Sender::default(),
            given_up,
            removed: Mutex::default(),
            advertised: watch::Sender::default(),
        })
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    fn own(&self) -> MutexGuard<'_, OwnRecord> {
        self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn peers(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks a peer's handshake; see [`pontoon_transport::Inbound::meet`]. Blocks on disk I/O for an unknown
    /// store.
    pub(crate) fn meet(&self, from: StoreId, claim: Option<Claim>) -> Result<(), PeerRejected> {
        let known = self.known(from).map_err(|error| retryable(error.to_string()))?;
        if known.is_none() {
            // Persist the unknown peer's identity before responding: this acceptance may complete the peer's
            // first-start handshake.
            return self.admit(from, claim);
        }
        self.record_result(from, check_claim(known, claim)).map(|_| ())
    }

    /// Checks and records a peer's process before its first Raft message; see
    /// [`pontoon_transport::Inbound::admit`]. Blocks on disk I/O.
    pub(crate) fn admit(&self, from: StoreId, claim: Option<Claim>) -> Result<(), PeerRejected> {
        let Some(_permit) = CheckPermit::take(&self.pending_checks) else {
            return Err(retryable("too many handshakes wait for this store's disk".to_owned()));
        };
        let _one_at_a_time = self.check_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let known = self.known(from).map_err(|error| retryable(error.to_string()))?;
        if let Some(next) = self.record_result(from, check_claim(known, claim))? {
            // Write the peer's record to disk even if only its reported log position has advanced. Otherwise
            // that position is only in memory, and a restart of this store would lose it.
            self.remember(from, next)
                .map_err(|error| retryable(format!("cannot record the peer: {error}")))?;
            self.keep(from, next);
        }
        Ok(())
    }

    /// Records the result of checking a peer's identity for status reports, and converts a mismatch into a
    /// rejection of its handshake.
    fn record_result(
        &self,
        from: StoreId,
        checked: Result<Option<PeerRecord>, Mismatch>,
    ) -> Result<Option<PeerRecord>, PeerRejected> {
        match checked {
            Ok(next) => {
                let mut peers = self.peers();
                peers.refused.remove(&from);
                peers.starts.extend(next.map(|next| (from, next.start)));
                Ok(next)
            }
            Err(mismatch) => {
                self.peers().refused.insert(from, mismatch.to_string());
                Err(self.unwelcome(mismatch))
            }
        }
    }

    fn unwelcome(&self, mismatch: Mismatch) -> PeerRejected {
        // The rejection is permanent only once the other stores have accepted this store's own first start.
        // Before that, the mismatch may mean that this store was wiped, rather than the peer.
        let final_ = mismatch.is_final() && self.is_introduced();
        PeerRejected { final_, reason: mismatch.to_string() }
    }

    fn remember(&self, store: StoreId, known: PeerRecord) -> Result<(), NoteError> {
        let (key, note) = (peer_record_key(store), encode_known(known));
        if self.log.note(&key).as_deref() == Some(note.as_slice()) {
            return Ok(());
        }
        self.log.put_note(&key, &note)
    }

    /// Persists the last durable log position that a peer reported, after its connection is lost, in case
    /// this store restarts before the peer returns.
    pub(crate) fn lost(self: &Arc<Self>, store: StoreId) {
        let this = Arc::clone(self);
        // The caller is a task of the transport, which must not wait for the disk.
        pontoon_platform::task::spawn_blocking(move || {
            let Some(_permit) = CheckPermit::take(&this.pending_checks) else { return };
            let _one_at_a_time = this.check_lock.lock().unwrap_or_else(PoisonError::into_inner);
            let known = this.peers().known.get(&store).copied();
            if let Some(Err(error)) = known.map(|known| this.remember(store, known)) {
                tracing::debug!(%store, %error, "cannot record a peer's durable log position");
            }
        });
    }

    /// Updates the in-memory record of a peer. If the peer reported a higher durable log position while the
    /// record was being written, that position is kept. The exception is a peer that has restarted and
    /// declared that it lost the tail of its log.
    fn keep(&self, store: StoreId, mut next: PeerRecord) {
        let mut peers = self.peers();
        if let Some(present) = peers.known.get(&store)
            && (present.start == next.start || next.reached >= present.reached)
        {
            next.reached = next.reached.max(present.reached);
        }
        peers.known.insert(store, next);
    }

    /// Returns the recorded identity of another store's data directory, from memory or from the log store.
    fn known(&self, store: StoreId) -> Result<Option<PeerRecord>, LineageError> {
        if let Some(known) = self.peers().known.get(&store) {
            return Ok(Some(*known));
        }
        let key = peer_record_key(store);
        let Some(note) = self.log.note(&key) else { return Ok(None) };
        decode_known(&note).map(Some).ok_or(LineageError::Unreadable { key })
    }

    /// Returns the start counter in another store's latest accepted handshake; 0 if there was none.
    pub(crate) fn start_of(&self, store: StoreId) -> u64 {
        self.peers().starts.get(&store).copied().unwrap_or(0)
    }

    /// Records the last batch that a peer has made durable in its log; see
    /// [`pontoon_transport::Inbound::reached`].
    pub(crate) fn reached(&self, from: StoreId, batch: u64) {
        if let Some(known) = self.peers().known.get_mut(&from) {
            known.reached = known.reached.max(batch);
        }
    }

    /// Merges what the registry knows about `store`: the id of its data directory (lineage) and its start
    /// counter. Waits for a handshake check in progress, which may be writing to disk.
    pub(crate) fn learn(self: &Arc<Self>, own: StoreId, store: StoreId, lineage: u64, start: u64) {
        if lineage == 0 {
            return;
        }
        if store == own {
            let known = PeerRecord { lineage, start, incarnation: 0, reached: 0 };
            let claim = Claim { identity: self.identity, incarnation: 1, reached: self.identity.opened_at };
            if let Err(mismatch) = check_claim(Some(known), Some(claim)) {
                self.fence(Fenced { by: None, reason: mismatch.to_string(), removed: false });
            }
            return;
        }
        let _one_at_a_time = self.check_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let heard = PeerRecord { lineage, start, incarnation: 0, reached: 0 };
        match self.known(store) {
            Ok(Some(known)) if known.lineage == lineage && known.start >= start => {}
            Ok(Some(known)) if known.lineage == lineage => {
                self.keep(store, PeerRecord { reached: known.reached, ..heard });
            }
            // The registry has a different directory id for this peer than the one that this store saw first.
            // Use the registry's id, because a majority has agreed on it.
            Ok(Some(_)) => {
                self.peers().known.insert(store, heard);
            }
            Ok(None) => self.keep(store, heard),
            Err(error) => tracing::error!(%store, %error, "cannot compare a store with the registry"),
        }
    }

    /// Records that the store `by` has accepted this one; see [`pontoon_transport::Inbound::link_up`].
    pub(crate) fn accepted(&self, by: StoreId) {
        self.accepted_by.send_if_modified(|stores| stores.insert(by));
    }

    /// Returns whether all other initial stores have accepted this data directory once (the first-start
    /// handshake).
    pub(crate) fn is_introduced(&self) -> bool {
        self.introduced.load(Ordering::Acquire)
    }

    /// Waits until all stores in `to` have accepted this store's data directory in a handshake, and records
    /// that.
    pub(crate) async fn introduce(
        self: &Arc<Self>,
        to: &BTreeMap<StoreId, String>,
    ) -> Result<(), LineageError> {
        let mut accepted = self.accepted_by.subscribe();
        let mut delay = FIRST_WAIT_LOG_DELAY;
        loop {
            let all = accepted.wait_for(|by| to.keys().all(|store| by.contains(store)));
            match tokio::time::timeout(delay, all).await {
                // The wait cannot have failed, because the watch channel's sender lives as long as `self`.
                Ok(_) => break,
                Err(_) => {
                    delay = WAIT_LOG_INTERVAL;
                    let by = self.accepted_by.borrow().clone();
                    let missing: Vec<_> = to
                        .iter()
                        .filter(|(store, _)| !by.contains(store))
                        .map(|(_, name)| name.as_str())
                        .collect();
                    tracing::info!(
                        missing = missing.join(", "),
                        "waiting for the first-start handshake: a new store votes only after all others of its cluster have met it once"
                    );
                }
            }
        }
        let this = Arc::clone(self);
        let noted = pontoon_platform::task::spawn_blocking(move || {
            let mut own = this.own();
            own.introduced = !this.is_fenced();
            write_own(&this.log, &own)?;
            this.introduced.store(own.introduced, Ordering::Release);
            Ok(())
        });
        // Joining the blocking task fails only while the tokio runtime shuts down.
        noted.await.unwrap_or(Ok(()))
    }

    /// Marks this store as permanently rejected, and records that in its data directory so that it never
    /// starts again.
    pub(crate) fn fence(self: &Arc<Self>, fenced: Fenced) {
        let mark = FenceMark { reason: fenced.reason.clone(), removed: fenced.removed };
        self.stop(fenced, |own| own.fenced = Some(mark));
    }

    /// Stops this store, because a store that is not one of its members shows that its cluster existed before. An unused
    /// directory is fenced. One with data only repeats its first-start handshake at the next start, because the
    /// operator must choose between the two histories.
    pub(crate) fn dispute(self: &Arc<Self>, by: Option<StoreId>, mut reason: String) {
        let is_unused = self.log.groups().is_empty();
        if !is_unused {
            reason.push_str(
                "; this directory has a history of its own, and can start again once the other cluster's stores are stopped",
            );
        }
        let mark = is_unused.then(|| FenceMark { reason: reason.clone(), removed: false });
        self.stop(Fenced { by, reason, removed: false }, |own| (own.introduced, own.fenced) = (false, mark));
    }

    /// Applies `change` to the directory's record, and then reports `fenced`.
    fn stop(self: &Arc<Self>, fenced: Fenced, change: impl FnOnce(&mut OwnRecord) + Send + 'static) {
        self.is_fenced.store(true, Ordering::Release);
        let this = Arc::clone(self);
        let note = move || {
            let noted = {
                let mut own = this.own();
                if own.fenced.is_some() {
                    return;
                }
                change(&mut own);
                write_own(&this.log, &own)
            };
            if let Err(error) = noted {
                tracing::error!(%error, "cannot record that this store is fenced");
            }
            this.fenced.send_replace(Some(fenced));
        };
        // The caller may be a task of the transport, which must not wait for the disk.
        pontoon_platform::task::spawn_blocking(note);
    }

    /// Returns whether the cluster has permanently rejected this store.
    pub(crate) fn is_fenced(&self) -> bool {
        self.is_fenced.load(Ordering::Acquire)
    }

    /// Waits until the cluster has permanently rejected this store.
    pub(crate) async fn fenced(&self) -> Fenced {
        let mut fenced = self.fenced.subscribe();
        let found = fenced.wait_for(Option::is_some).await;
        match found.ok().and_then(|f| f.clone()) {
            Some(fenced) => fenced,
            // This does not happen, because the watch channel's sender lives as long as `self`.
            None => std::future::pending().await,
        }
    }

    /// Returns whether this store is fenced because the cluster has removed it.
    pub(crate) fn was_removed(&self) -> bool {
        self.fenced.borrow().as_ref().is_some_and(|fenced| fenced.removed)
    }

    /// Sets the removed stores. A process that connects as one of them is rejected with the reason.
    pub(crate) fn set_removed(&self, removed: BTreeMap<StoreId, String>) {
        *self.removed.lock().unwrap_or_else(PoisonError::into_inner) = removed;
    }

    /// Returns the reason why `store` was removed from the cluster, if it was; see
    /// [`pontoon_transport::Inbound::removed`].
    pub(crate) fn removed(&self, store: StoreId) -> Option<String> {
        if self.given_up.contains(&store) {
            return Some(LOST_REASON.to_owned());
        }
        self.removed.lock().unwrap_or_else(PoisonError::into_inner).get(&store).cloned()
    }

    /// Returns whether this directory has been through a recovery from quorum loss.
    pub(crate) fn was_recovered(&self) -> bool {
        !self.given_up.is_empty()
    }

    /// Records the address that a peer advertises; see [`pontoon_transport::Inbound::advertised`].
    pub(crate) fn advertise(&self, from: StoreId, address: &str) {
        self.advertised.send_if_modified(|known| {
            let changed = known.get(&from).is_none_or(|known| known != address);
            if changed {
                known.insert(from, address.to_owned());
            }
            changed
        });
    }

    pub(crate) fn advertised(&self) -> watch::Receiver<BTreeMap<StoreId, String>> {
        self.advertised.subscribe()
    }

    /// Returns the stores that have accepted this one since it started.
    pub(crate) fn accepted_by(&self) -> BTreeSet<StoreId> {
        self.accepted_by.borrow().clone()
    }

    /// Returns the stores whose latest handshake was rejected, with the reasons.
    pub(crate) fn refused(&self) -> BTreeMap<StoreId, String> {
        self.peers().refused.clone()
    }
}

/// Returns a rejection of a peer's handshake that is not permanent, so the peer may retry.
fn retryable(reason: String) -> PeerRejected {
    PeerRejected { final_: false, reason }
}

#[cfg(test)]
mod tests;
