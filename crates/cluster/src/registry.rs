//! Proposes registry changes to the meta group, and catches up with it.

use std::time::Duration;

pub use pontoon_node::internal::mover::change_registry;
use pontoon_node::{Bytes, Node, ProposeError};
use pontoon_registry::internal::{AccessCommand, Batch, RecordPositions};
use pontoon_registry::{ControlCommand, META_GROUP, MetaReply, RestoreCommand};
use prost::Message as _;

/// The timeout for catching up with the registry: long enough for an election, and shorter than a client's timeout.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);
/// The delay before a failed read barrier is retried. It fails at once while a store is starting or joining.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Waits until the local registry has every change that was committed before this call. Returns `false` after a timeout.
pub async fn catch_up(node: &Node) -> bool {
    let barrier = async {
        while node.read_barrier(META_GROUP).await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::time::timeout(CATCH_UP_MAX, barrier).await.is_ok()
}

/// Proposes a change to the registry's records of disaster recovery, and returns its reply.
///
/// # Errors
/// As for [`change_registry`].
pub async fn change_restores(node: &Node, command: &RestoreCommand) -> Result<MetaReply, ProposeError> {
    propose(node, command.to_bytes()).await
}

/// Proposes several changes as one, and returns the reply. The cluster version must be at least 0.4.
///
/// # Errors
/// The proposal fails. It may still take effect.
pub async fn change_batch(node: &Node, batch: &Batch) -> Result<MetaReply, ProposeError> {
    propose(node, batch.to_bytes()).await
}

/// Proposes a report on the progress of access changes, and returns the reply. The cluster version must be at least 0.5.
///
/// # Errors
/// The proposal fails. It may still take effect.
pub async fn change_access(node: &Node, command: &AccessCommand) -> Result<MetaReply, ProposeError> {
    propose(node, command.to_bytes()).await
}

/// Records the positions of keyspaces that are about to give up names. The cluster version must be at least 0.5.
///
/// # Errors
/// The proposal fails. It may still take effect.
pub async fn record_positions(node: &Node, command: &RecordPositions) -> Result<MetaReply, ProposeError> {
    propose(node, command.to_bytes()).await
}

/// Proposes a change to the cluster version, the maintenance permits or the backup's key, and returns its reply.
///
/// # Errors
/// The proposal fails. It may still take effect.
pub async fn change_control(node: &Node, command: &ControlCommand) -> Result<MetaReply, ProposeError> {
    propose(node, command.to_bytes()).await
}

/// Proposes an encoded registry command, and returns its reply.
pub(crate) async fn propose(node: &Node, command: Bytes) -> Result<MetaReply, ProposeError> {
    // Decoding should not fail, because the reply comes from this process's own registry state machine.
    Ok(MetaReply::decode(node.propose(META_GROUP, command).await?).unwrap_or_else(|error| MetaReply {
        error: format!("the registry's reply cannot be decoded: {error}"),
        ..MetaReply::default()
    }))
}
