//! Finds the store that leads the default keyspace.

use std::time::{Duration, Instant};

use anyhow::bail;

use crate::client::Connection;
use crate::cluster::Cluster;

/// The longest wait for a leader.
const ELECTION_MAX: Duration = Duration::from_secs(30);

/// The index of the store that reports itself as the leader.
pub(crate) async fn leader(cluster: &Cluster) -> anyhow::Result<usize> {
    leader_of(&cluster.clients()).await
}

/// Returns the index of the store in `addresses` that reports itself as the leader, like [`leader`].
pub(crate) async fn leader_of(addresses: &[String]) -> anyhow::Result<usize> {
    let until = Instant::now() + ELECTION_MAX;
    while Instant::now() < until {
        for (index, address) in addresses.iter().enumerate() {
            let Ok(mut connection) = Connection::open(address, Duration::from_secs(1)).await else {
                continue;
            };
            let Ok(status) = connection.status(None).await else { continue };
            if status.leader != 0 && status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(index);
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bail!("no store reports itself as the leader");
}
