//! Proposes registry changes to the meta group.

use pontoon_node::meta::{META_GROUP, MetaCommand, MetaReply, RestoreCommand, meta_command};
use pontoon_node::{DriverStep, Node, ProposeError};
use prost::Message as _;

/// Proposes a registry change and returns its reply.
///
/// # Errors
/// The change could not be proposed, or its outcome is unknown.
pub async fn change_registry(node: &Node, change: meta_command::Change) -> Result<MetaReply, ProposeError> {
    let step = DriverStep::of(&change);
    if let Some(step) = step {
        node.failures().reach(step.before());
    }
    let reply = propose(node, MetaCommand { change: Some(change) }.to_bytes()).await?;
    if let Some(step) = step.filter(|_| reply.is_done()) {
        node.failures().reach(step.after());
    }
    Ok(reply)
}

/// Proposes a change to the registry's records of disaster recovery, and returns its reply.
///
/// # Errors
/// As for [`change_registry`].
pub async fn change_restores(node: &Node, command: &RestoreCommand) -> Result<MetaReply, ProposeError> {
    propose(node, command.to_bytes()).await
}

async fn propose(node: &Node, command: bytes::Bytes) -> Result<MetaReply, ProposeError> {
    // Decoding should not fail, because the reply comes from this process's own registry state machine.
    Ok(MetaReply::decode(node.propose(META_GROUP, command).await?).unwrap_or_else(|error| MetaReply {
        error: format!("the registry's reply cannot be decoded: {error}"),
        ..MetaReply::default()
    }))
}
