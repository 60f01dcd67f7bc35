//! The node's API for [`crate::lineage`]: the start-up handshake with the other stores, and the permanent
//! rejection (fencing) of a wiped or copied data directory.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_raft_core::types::StoreId;
use pontoon_transport::{Direction, Identity, Lane, LinkErrorKind};

use crate::lineage::{Fenced, LineageError};
use crate::node::Node;

/// If peers reject a restarted store's handshake, it keeps trying for an election timeout plus this margin.
/// That is long enough for them to drop the dead connection of its previous process, and for one more
/// attempt.
pub(super) const PEER_WAIT_MARGIN: Duration = Duration::from_secs(3);
/// Caps the election timeout from which a restarted store computes how long it waits for its peers. After
/// this long, a peer's keep-alive has detected that the store's previous process is dead.
const PEER_WAIT_TIMER_MAX: Duration = Duration::from_secs(12);

impl Node {
    /// Returns the identity of this store's data directory, as sent in its handshakes.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn identity(&self) -> Identity {
        self.lineages().identity()
    }

    /// Performs the start-up handshake with the other stores of the initial configuration. `to` maps them to their
    /// names, and they must already be set as peers. Call it before opening the first group.
    ///
    /// A new directory waits without a timeout until each of them has accepted it once; otherwise a wiped directory
    /// could not be distinguished from a new store. Any other directory waits until each has accepted it or is
    /// unreachable, for at most an election timeout plus 3 s, capped at 15 s. Never returns if a peer fences the
    /// directory; see [`Self::fenced`].
    ///
    /// # Errors
    /// The completed handshake cannot be recorded.
    pub async fn handshake(&self, to: &BTreeMap<StoreId, String>) -> Result<(), LineageError> {
        let lineages = self.lineages();
        if lineages.is_introduced() {
            let timer = Duration::from_millis(self.config().election_timer_ms);
            let timeout = timer.min(PEER_WAIT_TIMER_MAX) + PEER_WAIT_MARGIN;
            let _ = tokio::time::timeout(timeout, self.wait_for_peers(to)).await;
            self.wait_for_lease_expiry().await;
        } else {
            self.wait_for_founding_delay(to.is_empty()).await;
            lineages.introduce(to).await?;
        }
        if lineages.is_fenced() {
            // A peer has permanently rejected this directory. Never return: the application learns of it from
            // `fenced`.
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    /// Waits until every store has accepted this one or has failed a connection attempt.
    pub(super) async fn wait_for_peers(&self, to: &BTreeMap<StoreId, String>) {
        loop {
            let accepted_by = self.lineages().accepted_by();
            let links = self.transport().links();
            let absent = |store: &StoreId| {
                links.iter().any(|l| {
                    l.store == *store
                        && l.direction == Direction::Outbound
                        && l.lane == Lane::Control
                        && l.attempts > 0
                        // A peer that has rejected this store does not count as unreachable. Keep waiting,
                        // because it may make the rejection permanent at the next attempt.
                        && l.last_error_kind != Some(LinkErrorKind::Rejected)
                })
            };
            if to.keys().all(|store| accepted_by.contains(store) || absent(store)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until this store is fenced: a peer or the registry has shown that its directory was wiped, is an older
    /// copy or is a clone. By then its links are shut down, and the directory can never start again. The process
    /// should exit.
    pub async fn fenced(&self) -> Fenced {
        self.lineages().fenced().await
    }

    /// Passes on what the registry knows about a store, for the detection of wiped or copied data
    /// directories: the directory's id (`lineage`, 0 if unknown) and its start counter. If the record is
    /// about this store and shows that its directory is stale, the store is fenced. May block on disk I/O.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn learn_start(&self, store: StoreId, lineage: u64, start: u64) {
        self.lineages().learn(self.store(), store, lineage, start);
        if self.lineages().is_fenced() {
            self.transport().shutdown();
        }
    }

    /// Sets the stores that were removed from the cluster, each with a reason. A process that connects as one of them
    /// is rejected with that reason, and is fenced.
    pub(crate) fn set_removed_stores(&self, removed: BTreeMap<StoreId, String>) {
        self.lineages().set_removed(removed);
    }

    /// Returns whether a store was removed, by the registry or by a recovery from quorum loss.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_removed(&self, store: StoreId) -> bool {
        self.lineages().removed(store).is_some()
    }

    /// Returns the peer addresses that other stores advertise in their handshakes. They may be newer than the
    /// registry's, and are not validated.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn advertised(&self) -> tokio::sync::watch::Receiver<BTreeMap<StoreId, String>> {
        self.lineages().advertised()
    }

    /// Marks this store as removed from the cluster: shuts its links down, and prevents its directory from starting
    /// again. [`Node::fenced`] returns once that is recorded.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn mark_removed(&self, reason: String) {
        self.lineages().fence(Fenced { by: None, reason, removed: true });
        self.transport().shutdown();
    }

    /// Returns the peers whose latest handshake this store rejected, with the reasons.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn refused_stores(&self) -> BTreeMap<StoreId, String> {
        self.lineages().refused()
    }
}
