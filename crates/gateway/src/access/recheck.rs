//! Signals long-lived calls, during which a credential can expire or be revoked, to check their authorization again
//! (`access/grant.rs`).

use std::sync::{Arc, OnceLock};

use pontoon_platform::task::in_order;
use pontoon_registry::Registry;
use tokio::sync::watch;

/// Notifies running calls that their caller may have lost a permission.
#[derive(Debug, Default)]
pub(crate) struct RightsWatcher(OnceLock<watch::Receiver<()>>);

impl RightsWatcher {
    /// Returns a receiver that is notified when operators, closed (private) keyspaces, certificates or aliases change.
    /// That is rare compared with other changes of the registry.
    pub(crate) fn changes(&self, registry: &watch::Receiver<Arc<Registry>>) -> watch::Receiver<()> {
        self.0.get_or_init(|| spawn_notifier(registry.clone())).clone()
    }
}

fn spawn_notifier(mut registry: watch::Receiver<Arc<Registry>>) -> watch::Receiver<()> {
    let (notifier, changes) = watch::channel(());
    // Take the registry snapshot to compare with before the task starts, so that no change after the
    // subscriber's first authorization check is missed.
    let mut before = Arc::clone(&registry.borrow_and_update());
    tokio::spawn(async move {
        loop {
            pontoon_platform::select! {
                changed = in_order(registry.changed()) => if changed.is_err() { return },
                () = notifier.closed() => return,
            }
            let now = Arc::clone(&registry.borrow_and_update());
            if (&now.operators, &now.closed) != (&before.operators, &before.closed)
                || now.credentials != before.credentials
                || !now.groups.has_aliases_of(&before.groups)
            {
                notifier.send_replace(());
            }
            before = now;
        }
    });
    changes
}
