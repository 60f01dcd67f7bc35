//! The objects of a backup: their names, encodings and checksums.
//!
//! | term | meaning |
//! |---|---|
//! | history | all objects that one cluster, or one run of `pontoon backup`, has written |
//! | piece | a full copy of one group, or its changes between two Raft positions |
//! | moment | a Raft position: a term and an index |
//! | batch | one object with the pieces of many groups |
//! | segment | up to 256 consecutive batches of one store; a *cold* one holds only full copies, a *hot* one also changes |
//! | sealed | encrypted with a data key of its group |
//! | catalogue | the manifest of a history at one time: the definitions of the groups, and the operators |

pub(crate) mod batch;
pub(crate) mod catalogue;
pub(crate) mod chain;
pub(crate) mod envelope;
pub(crate) mod fence;
pub(crate) mod heartbeat;
pub(crate) mod history;
pub(crate) mod incoming;
pub(crate) mod keys;
pub(crate) mod piece;
pub(crate) mod records;
pub(crate) mod segment;
pub(crate) mod standby_erasures;
pub(crate) mod timeline;

/// Displays an id as 16 hex digits.
pub(crate) struct Hex(pub(crate) u64);

impl std::fmt::Display for Hex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The least amount by which a restore raises a keyspace's revision if writes may have been lost, as Kubernetes recommends.
pub(crate) const SAFE_BUMP: u64 = 1_000_000_000;
