//! Checks that short network delays cause no elections and no retransmissions. Clients notice neither of them as an
//! error, only as lost throughput.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pontoon_node::GroupId;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::machines::Machines as _;

/// The time in which the stores connect, and the first leaders find their followers' log positions.
const WARM_UP: Duration = Duration::from_secs(5);

/// Watches the cluster until `stop` is cancelled. The run must have no other fault than packet loss.
pub(crate) async fn run(cluster: Arc<Cluster>, stop: CancellationToken) {
    if timeout(WARM_UP, stop.cancelled()).await.is_ok() {
        return;
    }
    let (world, network) = (cluster.world(), &cluster.site.network);
    let terms_before = terms(&cluster);
    network.start_wiretap();
    stop.cancelled().await;
    let terms_after = terms(&cluster);
    if let Some((group, term)) = terms_before.iter().find(|(group, term)| terms_after.get(group) > Some(term))
    {
        world.violate("no election without a failure", format!("group {group} has left term {term}"));
    }
    // A leader probes again, and so may repeat entries, after a snapshot and after a full queue has dropped a message.
    let nodes = cluster.stores().into_iter().filter_map(|store| cluster.node(store));
    let has_dropped = nodes.flat_map(|node| node.transport().links()).any(|link| link.dropped > 0);
    let may_probe = has_dropped || world.counts().contains_key("snapshot taken");
    match network.end_wiretap().retransmitted {
        _ if may_probe || terms_before.len() < cluster.groups().len() => {}
        Some(id) => world.violate("no retransmission without a loss", format!("write {id} was sent twice")),
        None => world.event("stable", format_args!("no election and no retransmission")),
    }
}

/// Returns the highest term in which each group has a known leader.
fn terms(cluster: &Cluster) -> BTreeMap<GroupId, u64> {
    let term = |group| {
        let known = cluster.stores().into_iter().filter_map(|store| cluster.node(store)?.leadership(group));
        known.filter_map(|(term, leader)| leader.map(|_| term)).max()
    };
    cluster.groups().into_iter().filter_map(|group| Some((group, term(group)?))).collect()
}
