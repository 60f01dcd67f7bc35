//! Handles *callers*: stores that dial this one, but are not in its registry. The transport rejects their handshakes. A
//! caller can mean that this store's directory was wiped, or that its registry is stale.
//!
//! # Founding happens once
//! The first-start handshake asks only the other founders, which may be none, or may all have been wiped. The stores
//! that joined later still dial the founder's address, every second while no process listens there. So a new directory
//! listens for the *founding delay* before it opens a group.
//! - A sole founder has admitted no store yet, so any caller shows that a cluster expects a member at this address.
//! - One of several founders may be called by a store that another founder has just admitted. It dials the caller, which
//!   rejects it if it knows another directory of this store.
//!
//! If the old cluster was unreachable during the delay, a second history begins. A store that is still its only member
//! keeps dialling its callers, and stops when one rejects it. A larger cluster ignores them, so that one leftover store
//! cannot stop a cluster that was rebuilt on purpose.
//!
//! # Stale registries
//! A store that was down during membership changes may not know any running member. If its replica of the meta group
//! gets no leader from an ordinary election, it makes each caller a *provisional* peer. Raft then elects a leader, which
//! replicates the newer registry. This needs nothing from the caller but its handshake, so it works with older releases.
//!
//! A provisional peer has passed the listener's TLS check, is not known to be removed, and has accepted this store on a
//! connection to its advertised address, for which it needs a certificate. It is dropped unless the registry soon lists
//! it. A store that was recovered from quorum loss trusts no caller: a lost store that it never knew could overwrite the
//! recovered data.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pontoon_raft_core::types::StoreId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Node;
use super::handshake::PEER_WAIT_MARGIN;
use crate::meta::{META_GROUP, Registry, StoreState};
use crate::peers::callers::Role;

/// The interval at which the callers' roles are updated, while there are callers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A caller is dropped after this long, unless it leads the meta group. Its next handshake adds it again.
const CALLER_TIMEOUT: Duration = Duration::from_secs(10);

impl Node {
    /// The default founding delay: two intervals at which the members of a cluster dial a stopped store.
    pub(crate) const FOUNDING_DELAY: Duration = Duration::from_secs(2);

    /// Makes the first [handshake](Self::handshake) of a new directory listen for an existing cluster for `delay`, and
    /// makes this store dial stopped peers often enough for their own delay. Only the first call has an effect.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn set_founding_delay(&self, delay: Duration) {
        self.inner.founding_delay.get_or_init(|| delay);
        self.transport().redial_every_second();
    }

    /// Stops a store that was about to found a cluster, because `witness` belongs to an existing one.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn refuse_founding(&self, witness: &str) {
        let reason = format!(
            "it would found a new cluster, but the store {witness} belongs to one that already exists"
        );
        self.lineages().dispute(None, reason);
        self.transport().shutdown();
        self.begin_shutdown();
    }

    /// Listens for an existing cluster, and fences this store if there is one.
    pub(super) async fn wait_for_founding_delay(&self, is_sole_founder: bool) {
        let Some(&delay) = self.inner.founding_delay.get().filter(|delay| !delay.is_zero()) else { return };
        tracing::info!(?delay, "listening for an existing cluster before founding a new one");
        if is_sole_founder {
            let mut latest = self.inner.callers.latest.subscribe();
            let _ = timeout(delay, latest.wait_for(Option::is_some)).await;
            if let Some(caller) = latest.borrow().as_deref() {
                self.refuse_founding(caller);
            }
        } else if self.inner.has_registry.load(Ordering::Relaxed) {
            sleep(delay).await;
            let callers = self.inner.callers.all().iter().map(|(id, it)| (*id, it.name.clone())).collect();
            let _ = timeout(PEER_WAIT_MARGIN, self.wait_for_peers(&callers)).await;
        }
    }

    /// Dials the stores that call this one but are not in `registry`, if this store may be wiped or stale. `resolve`
    /// maps a caller's name and advertised address to the address to dial, if that is allowed. Runs until this store is
    /// fenced.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn discover_peers(
        self,
        registry: watch::Receiver<Arc<Registry>>,
        resolve: impl Fn(&str, &str) -> Option<String>,
    ) {
        let (callers, transport) = (&self.inner.callers, self.transport());
        let is_member = |store: StoreId| {
            registry.borrow().stores.get(&store.0).is_some_and(|it| it.state() != StoreState::Reserved)
        };
        let mut leaderless_since = None;
        while !self.lineages().is_fenced() {
            if callers.all().is_empty() {
                callers.added.notified().await;
                leaderless_since = None;
            }
            let leader = self.leadership(META_GROUP).and_then(|(_, leader)| leader);
            leaderless_since = leader.is_none().then(|| leaderless_since.unwrap_or_else(Instant::now));
            let role = self.role_of_callers(&registry.borrow(), leaderless_since);
            callers.all().retain(|&store, caller| {
                let is_peer = caller.role.is_none() && transport.peer_address(store).is_some();
                if is_peer || is_member(store) || self.is_removed(store) {
                    return false;
                }
                if caller.since.elapsed() >= CALLER_TIMEOUT && leader != Some(store) {
                    let Some(address) = caller.role.and_then(|_| transport.peer_address(store)) else { return false };
                    transport.remove_peer(store);
                    // The registry may have listed the store since the check above, and it must then stay a peer.
                    if is_member(store) {
                        transport.set_peer(store, address);
                    }
                    return false;
                }
                if let Some(role) = role.filter(|role| caller.role != Some(*role))
                    && let Some(address) = resolve(&caller.name, &caller.address)
                {
                    tracing::info!(%store, name = caller.name, address, ?role, "dialling a store that is not in the registry");
                    caller.role = Some(role);
                    transport.set_peer(store, address);
                }
                true
            });
            sleep(POLL_INTERVAL).await;
        }
        // A store without peers is its own quorum, so closing its links does not stop it from acknowledging writes.
        if registry.borrow().stores.len() == 1 {
            self.begin_shutdown();
        }
    }

    /// Returns the role that callers get now; `None` if this store has no reason to dial them.
    fn role_of_callers(&self, registry: &Registry, leaderless_since: Option<Instant>) -> Option<Role> {
        let is_alone = registry.stores.len() == 1 && self.leads(META_GROUP);
        // An ordinary election ends within two election timeouts.
        let election = Duration::from_millis(2 * self.config().election_timer_ms).min(CALLER_TIMEOUT / 2);
        if self.lineages().was_recovered() {
            None
        } else if is_alone || !self.lineages().is_introduced() {
            Some(Role::Witness)
        } else {
            leaderless_since.is_some_and(|since| since.elapsed() >= election).then_some(Role::Provisional)
        }
    }
}
