//! Reads the metrics of a store.

use crate::cluster::Cluster;

/// Returns the value of a series, named with all its labels. Returns `None` if the store lacks it or does not respond.
pub fn metric(cluster: &Cluster, store: usize, name: &str) -> Option<f64> {
    let (_, metrics) = cluster.admin(store).page("/metrics").ok()?;
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}
