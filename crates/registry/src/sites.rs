//! The placement inputs of each store: its zone, free space, heaviest groups, and whether it is being drained.

use std::collections::BTreeMap;

/// The longest zone name: the limit of a Kubernetes label value.
const ZONE_BYTES_MAX: usize = 63;

/// The placement inputs of all stores.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Sites {
    /// The zone, free space and load of each store that has reported them or is being drained, by store id.
    #[prost(btree_map = "fixed64, message", tag = "1")]
    pub stores: BTreeMap<u64, Site>,
    /// Set once the registry has applied a command that needs version 3 of its storage format. Earlier
    /// releases can then neither replay the registry's log nor read its checkpoint.
    #[prost(bool, tag = "2")]
    pub in_use: bool,
    /// Set once a voter of the registry's own Raft group has been demoted to a learner, which needs version 4
    /// of the registry's format. Earlier releases would skip that command when they replay the log.
    #[prost(bool, tag = "3")]
    pub demotes: bool,
}

/// What replica placement needs to know about one store, such as its zone, free space and load.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Site {
    /// The store's failure domain; empty if it has no `--zone`.
    #[prost(string, tag = "1")]
    pub zone: String,
    /// Whether an operator is draining the store, that is, moving its replicas away. The store's own reports
    /// do not change this.
    #[prost(bool, tag = "2")]
    pub draining: bool,
    /// The store's disk is nearly full.
    #[prost(bool, tag = "3")]
    pub low_space: bool,
    /// The weights of the store's heaviest groups, by group id. A weight is the size in MiB, plus the writes per
    /// second, plus a quarter of the reads per second that this store serves.
    #[prost(btree_map = "uint64, uint64", tag = "4")]
    pub weights: BTreeMap<u64, u64>,
    /// The addresses on which the store serves a single keyspace, by keyspace name.
    #[prost(btree_map = "string, string", tag = "5")]
    pub listeners: BTreeMap<String, String>,
}

/// Validates a zone name.
///
/// # Errors
/// Returns the name and the rule that it breaks.
pub fn check_zone(zone: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=ZONE_BYTES_MAX).contains(&zone.len()) && zone.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!("{zone:?} is not a zone name; use 1 to {ZONE_BYTES_MAX} letters, digits, '-', '_' or '.'"))
}

impl Sites {
    /// Returns a store's zone. Stores without one share the zone `""`.
    #[must_use]
    pub fn zone(&self, store: u64) -> &str {
        self.stores.get(&store).map_or("", |site| &site.zone)
    }

    /// Returns whether any store has a zone.
    #[must_use]
    pub fn has_zones(&self) -> bool {
        self.stores.values().any(|site| !site.zone.is_empty())
    }

    /// Returns whether an operator is draining the store.
    #[must_use]
    pub fn is_draining(&self, store: u64) -> bool {
        self.stores.get(&store).is_some_and(|site| site.draining)
    }

    /// Returns whether the store may get new replicas. In a cluster with zones, it must have reported its zone first.
    #[must_use]
    pub fn accepts(&self, store: u64) -> bool {
        self.stores.get(&store).map_or_else(|| !self.has_zones(), |site| !site.draining && !site.low_space)
    }

    /// Counts the `stores` that are in the same zone as `store`.
    pub(super) fn in_zone_of(&self, store: u64, stores: impl IntoIterator<Item = u64>) -> usize {
        let zone = self.zone(store);
        stores.into_iter().filter(|other| self.zone(*other) == zone).count()
    }
}
