//! The names of the gRPC metadata by which Pontoon's clients and stores say more than etcd's messages can.

/// Names a keyspace.
pub const KEYSPACE: &str = "pontoon-keyspace";

/// The class of a request's work, `regular` or `elastic`.
pub const CLASS: &str = "pontoon-class";

/// Names a write: 32 hex digits, the same in all attempts at it.
pub const ENTRY_ID: &str = "pontoon-eid";

/// In answers to named writes and to `Maintenance.Status`: how far the keyspace is applied on this store, in decimal digits.
/// The names of later writes begin with it.
pub const POSITION: &str = "pontoon-position";

/// What a refusal says of the attempt: clients decide by it what they may repeat.
pub const OUTCOME: &str = "pontoon-outcome";

/// When the server would like to be asked again, in milliseconds; gRPC's own.
pub const RETRY_AFTER: &str = "grpc-retry-pushback-ms";

/// With a bad prerequisite: the id of the log's last entry.
pub const LAST_ENTRY_ID: &str = "pontoon-last-eid";

/// Between stores: how often a request was passed on, so that two which disagree cannot pass it back and forth.
pub const FORWARDED: &str = "pontoon-forwarded";

/// Between stores: the store is asked because it is taken for that of the keyspace's leader. If it is not, it says so.
pub const AS_LEADER: &str = "pontoon-as-leader";

/// Between stores: the address that the client of a request used.
pub const DIALLED: &str = "pontoon-dialled";

/// Between stores: who asks, by the word of the store that passes the request on.
pub const VOUCHED: &str = "pontoon-vouched";

/// With `Maintenance.Snapshot`: how the state is written, [`SNAPSHOT_FORMAT_ETCD`] or [`SNAPSHOT_FORMAT_PONTOON`]. Without it,
/// clients that name the keyspace by [`KEYSPACE`] get the latter.
pub const SNAPSHOT_FORMAT: &str = "pontoon-snapshot-format";

/// As a database of etcd.
pub const SNAPSHOT_FORMAT_ETCD: &str = "etcd";

/// As Pontoon's stores send it to each other.
pub const SNAPSHOT_FORMAT_PONTOON: &str = "pontoon";

/// Between stores: which operator asks, by the word of the store that passes the request on.
pub const OPERATOR: &str = "pontoon-operator";

/// With `Keyspaces.CreateMany`: a keyspace may want more replicas than the cluster has stores.
pub const ALLOW_FEWER_STORES: &str = "pontoon-allow-fewer-stores";
