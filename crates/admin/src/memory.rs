//! Reports a store's memory usage, broken down by purpose.

use pontoon_gateway::health::resident_bytes;
use pontoon_kv::Engine;
use pontoon_node::Node;
use pontoon_proto::v1::MemoryFigure;

/// Returns the store's memory usage figures in a stable order. The last word of a figure's name is its unit.
pub(super) fn figures(node: &Node, engine: &Engine) -> Vec<MemoryFigure> {
    let log = node.log().stats();
    let load = node.load();
    let links = node.transport().links();
    let sum = |f: fn(&pontoon_transport::LinkStatus) -> usize| links.iter().map(f).sum::<usize>() as u64;
    [
        ("resident_bytes", resident_bytes()),
        ("groups_count", (node.groups().len() + node.dormant_count()) as u64),
        ("log_cached_bytes", log.cached_bytes),
        ("log_pending_bytes", log.pending_bytes),
        ("state_write_buffer_bytes", engine.write_buffer_bytes()),
        ("state_cached_bytes", engine.cached_bytes()),
        ("waiting_proposals_count", load.proposals as u64),
        ("waiting_proposals_bytes", load.proposal_bytes as u64),
        ("waiting_reads_count", load.reads as u64),
        ("peer_queued_messages_count", sum(|l| l.queued_messages)),
        ("peer_queued_bytes", sum(|l| l.queued_bytes)),
        ("peer_received_waiting_bytes", node.transport().received_bytes_waiting()),
    ]
    .into_iter()
    .map(|(name, value)| MemoryFigure { name: name.to_owned(), value })
    .collect()
}
