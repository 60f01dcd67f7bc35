//! The handle through which a store's services and tasks reach its components.

use std::ops::Deref;
use std::sync::Arc;

use pontoon_kv::Engine;
use pontoon_measure::works::Works;
use pontoon_node::Node;
use pontoon_registry::Registry;
use pontoon_storage::Header;
use tokio::sync::watch;

use crate::replicas::directory::KeyspaceDirectory;

/// The components of a running store.
#[derive(Debug)]
pub struct Components {
    /// The node, which runs the store's Raft groups.
    pub node: Node,
    /// The key-value engine, which holds the states of the store's keyspaces and logs.
    pub engine: Engine,
    /// This store's copy of the registry. A task that waits for changes clones the receiver.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The keyspaces and logs that are open on this store.
    pub directory: Arc<KeyspaceDirectory>,
    /// The log's header, which names the store and its cluster.
    pub header: Header,
}

/// A reference to a store's [`Components`]. The engine closes only after all clones are dropped.
#[derive(Clone, Debug)]
pub struct StoreHandle(Arc<Components>);

impl StoreHandle {
    pub(crate) fn new(components: Components) -> Self {
        Self(Arc::new(components))
    }

    /// Returns the current version of the registry.
    #[must_use]
    pub fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    /// Returns the progress of the store's backups, and of the commands that report to it.
    #[must_use]
    pub fn works(&self) -> &Works {
        self.engine.works()
    }
}

impl Deref for StoreHandle {
    type Target = Components;

    #[inline]
    fn deref(&self) -> &Components {
        &self.0
    }
}
