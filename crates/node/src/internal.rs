//! Items for Pontoon's own crates. They are not offered to users, and may change in any release.

use pontoon_raft_core::types::StoreId;

use crate::node::Node;

pub use pontoon_transport::internal::Contact;

pub use crate::elections::placement::{place_leaders, reported_leads, why_it_leads};
pub use crate::peers::health::{StoreHealth, test_disk};
pub use crate::store::sample_query;
pub use crate::unknown_command::UnknownCommand;

/// The parts of a recovery from quorum loss that the server shares with the library.
pub mod recovery {
    pub use crate::recovery::directories::{
        DirectoryPlan, RecoveryError, ReplayedRegistry, Survivor, no_such_store,
    };
    pub use crate::recovery::running::{decision, forcing_write, is_due_in, left_in, outcome};
    pub use crate::recovery::{Remains, fate};

    /// Writes the registry's checkpoint, if it lacks an applied change.
    pub async fn checkpoint_registry(node: &crate::Node) {
        node.checkpoint_registry().await;
    }
}

/// Returns the current health of `store`, which may be the node's own.
#[must_use]
pub fn store_health(node: &Node, store: StoreId) -> StoreHealth {
    node.health_of(store)
}
