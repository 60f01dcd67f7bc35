//! Proposes registry changes to the meta group.

use pontoon_node::meta::{META_GROUP, MetaCommand, MetaReply, meta_command};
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
    let reply = node.propose(META_GROUP, MetaCommand { change: Some(change) }.to_bytes()).await?;
    // Decoding should not fail, because the reply comes from this process's own registry state machine.
    let reply = MetaReply::decode(reply).unwrap_or_else(|error| MetaReply {
        error: format!("the registry's reply cannot be decoded: {error}"),
        ..MetaReply::default()
    });
    if let Some(step) = step.filter(|_| reply.is_done()) {
        node.failures().reach(step.after());
    }
    Ok(reply)
}
