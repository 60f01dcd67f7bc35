//! Ends the connections of client certificates that are revoked.
//!
//! A Kubernetes API server opens hundreds of connections with one certificate. They share one copy of its identity, and a
//! change of the trusted certificates costs one check for all of them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use crate::certificate::PeerCertificate;
use crate::trust::{BoundCredential, KeyspaceTrust};

/// A verified certificate that is bound to keyspaces.
pub(crate) type Bound = (Arc<PeerCertificate>, Arc<BoundCredential>);

/// The fewest registered connections at which the closed ones are removed.
const SWEEP_CONNECTIONS_MIN: usize = 64;

/// The connections of one listener, by certificate. They are notified for as long as this value exists.
#[derive(Debug)]
pub(crate) struct Revocations {
    trust: Arc<dyn KeyspaceTrust>,
    state: Mutex<State>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct State {
    connections: HashMap<Bound, Vec<oneshot::Sender<()>>>,
    /// The registrations until the next removal of closed connections. Their number has doubled by then.
    until_sweep: usize,
}

impl Revocations {
    pub(crate) fn new(trust: Arc<dyn KeyspaceTrust>) -> Arc<Self> {
        let (mut changes, (created, this)) = (trust.changes(), oneshot::channel::<Weak<Self>>());
        let task = tokio::spawn(async move {
            let Ok(this) = this.await else { return };
            while changes.changed().await.is_ok()
                && let Some(this) = this.upgrade()
            {
                this.notify_revoked();
            }
        });
        let this = Arc::new(Self { trust, state: Mutex::default(), _task: AbortOnDropHandle::new(task) });
        let _ = created.send(Arc::downgrade(&this));
        this
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a connection. Returns the shared copy of its certificate, and a channel that receives a message once that is no
    /// longer accepted.
    pub(crate) fn register(&self, bound: Bound) -> (Bound, oneshot::Receiver<()>) {
        let (mut state, (revoke, revoked)) = (self.lock(), oneshot::channel());
        // The check runs under the lock, so either it or `notify_revoked` sees a revocation that followed the verification.
        if !bound.1.holds(&*self.trust) {
            let _ = revoke.send(());
            return (bound, revoked);
        }
        if state.until_sweep == 0 {
            state.connections.retain(|_, connections| {
                connections.retain(|connection| !connection.is_closed());
                !connections.is_empty()
            });
            state.until_sweep =
                state.connections.values().map(Vec::len).sum::<usize>().max(SWEEP_CONNECTIONS_MIN);
        }
        state.until_sweep -= 1;
        let entry = state.connections.entry(bound);
        let shared = entry.key().clone();
        entry.or_default().push(revoke);
        (shared, revoked)
    }

    fn notify_revoked(&self) {
        let mut state = self.lock();
        let revoked = state.connections.extract_if(|(_, credential), _| !credential.holds(&*self.trust));
        for connection in revoked.flat_map(|(_, connections)| connections) {
            let _ = connection.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering::SeqCst};

    use tokio::sync::oneshot::error::TryRecvError;
    use tokio::sync::watch;

    use super::*;
    use crate::summary::Sha256;
    use crate::trust::Accepted;

    #[derive(Debug, Default)]
    struct Trust {
        revoked: AtomicU8,
        checks: AtomicUsize,
        changed: watch::Sender<()>,
    }

    impl KeyspaceTrust for Trust {
        fn find(&self, _: &Sha256, _: usize) -> Vec<Accepted> {
            Vec::new()
        }

        fn is_revoked(&self, key: &Sha256) -> bool {
            self.checks.fetch_add(1, SeqCst);
            key[0] == self.revoked.load(SeqCst)
        }

        fn changes(&self) -> watch::Receiver<()> {
            self.changed.subscribe()
        }
    }

    fn bound(key: u8, name: &str) -> Bound {
        let certificate =
            PeerCertificate { common_name: Some(name.into()), keyspaces: ["a".to_owned()].into() };
        (Arc::new(certificate), Arc::new(BoundCredential { key: [key; 32], accepted_by: None }))
    }

    #[tokio::test]
    async fn one_check_revokes_all_connections_of_a_certificate_and_no_other() {
        let trust = Arc::<Trust>::default();
        let revocations = Revocations::new(trust.clone());
        let connections: Vec<_> = (0..200).map(|_| revocations.register(bound(1, "api")).1).collect();
        let (_, mut other) = revocations.register(bound(2, "api"));
        trust.checks.store(0, SeqCst);
        trust.revoked.store(1, SeqCst);
        trust.changed.send_replace(());
        for connection in connections {
            assert_eq!(connection.await, Ok(()));
        }
        assert_eq!((other.try_recv(), trust.checks.load(SeqCst)), (Err(TryRecvError::Empty), 2));
        assert_eq!(
            revocations.register(bound(1, "api")).1.try_recv(),
            Ok(()),
            "verified before the revocation"
        );
    }

    #[tokio::test]
    async fn only_equal_identities_are_shared_and_closed_connections_are_removed() {
        let revocations = Revocations::new(Arc::<Trust>::default());
        let ((first, _), _open) = revocations.register(bound(1, "api"));
        for name in (0..1000).map(|n| n.to_string()) {
            let ((certificate, _), _) = revocations.register(bound(1, &name));
            assert_eq!(certificate.common_name.as_deref(), Some(&*name));
        }
        assert!(Arc::ptr_eq(&first, &revocations.register(bound(1, "api")).0.0));
        assert!(revocations.lock().connections.len() <= SWEEP_CONNECTIONS_MIN + 1);
    }
}
