//! The gRPC metadata keys with which Pontoon's clients and stores extend etcd's API.

/// Selects a keyspace by name.
pub const KEYSPACE: &str = "pontoon-keyspace";

/// A request's work class: `regular` or `elastic`.
pub const CLASS: &str = "pontoon-class";

/// A write's idempotency key: 32 hex digits, the same in all its attempts.
pub const ENTRY_ID: &str = "pontoon-eid";

/// In responses to idempotent writes and to `Maintenance.Status`: the keyspace's applied index on this store, in decimal.
/// The idempotency keys of later writes begin with it.
pub const POSITION: &str = "pontoon-position";

/// In an error: the outcome of the attempt, by which a client decides whether a retry is safe.
pub const OUTCOME: &str = "pontoon-outcome";

/// In an error: the cause of the failure, such as `rate-limit`. The manual's page on problems lists all causes.
pub const CAUSE: &str = "pontoon-cause";

/// In a response of the admin API: the store reached no quorum of the registry, so the response may lack recent changes.
pub const STALE: &str = "pontoon-stale";

/// In an UNAVAILABLE error: the change is recorded and continues, but does not hold yet. Repeating the call waits again.
pub const PENDING: &str = "pontoon-pending";

/// The value of [`PENDING`] for a change of access or of a name.
pub const PENDING_ACCESS: &str = "access";

/// In a request of the admin API: the milliseconds for which the call may wait for a pending change, before it fails with [`PENDING`].
pub const WAIT_MS: &str = "pontoon-wait-ms";

/// In a NOT_FOUND error of the admin API: the id, in decimal, of a group of that name whose deletion has not been reported as
/// successful. Deleting that id completes it.
pub const DELETED_ID: &str = "pontoon-deleted-id";

/// In an error for another store: the access revision by which the forwarded call must be authorized.
pub const ACCESS_REVISION: &str = "pontoon-access-revision";

/// Marks a request of `pontoon explain`, which does not count as a request of the keyspace's clients.
pub const PROBE: &str = "pontoon-probe";

/// gRPC's standard retry pushback: the delay before a retry, in milliseconds.
pub const RETRY_AFTER: &str = "grpc-retry-pushback-ms";

/// In the error of a log append whose prerequisite failed: the id of the log's last entry.
pub const LAST_ENTRY_ID: &str = "pontoon-last-eid";

/// In a log append: an index that the log had reached before the first attempt, in decimal. The append is rejected if the log
/// has forgotten the ids of later entries.
pub const SINCE: &str = "pontoon-since";

/// Between stores: the request's hop count, which prevents forwarding loops between stores that disagree.
pub const FORWARDED: &str = "pontoon-forwarded";

/// In a request to `pontoon.v1.Restore`: the id, in decimal, that the addressed keyspace must have.
pub const KEYSPACE_ID: &str = "pontoon-keyspace-id";

/// In an error response: another cluster has taken the keyspace over. The store then ends the client's connection.
pub const FENCED: &str = "pontoon-fenced";

/// In an error response: this cluster does not have the keyspace for the caller. The store then ends the client's connection,
/// unless the request named its keyspace by [`KEYSPACE`].
pub const NOT_SERVED: &str = "pontoon-not-served";

/// Between stores: the request is only for the keyspace's leader. Any other store rejects it.
pub const AS_LEADER: &str = "pontoon-as-leader";

/// In a request that one store forwards to another: the address that the client dialled.
pub const DIALLED: &str = "pontoon-dialled";

/// In a `Maintenance.Snapshot` request: the snapshot's format, [`SNAPSHOT_FORMAT_ETCD`] or
/// [`SNAPSHOT_FORMAT_PONTOON`]. The default is Pontoon's format if the request has the [`KEYSPACE`] key, and
/// etcd's otherwise.
pub const SNAPSHOT_FORMAT: &str = "pontoon-snapshot-format";

/// The format of an etcd database file.
pub const SNAPSHOT_FORMAT_ETCD: &str = "etcd";

/// The format that Pontoon's stores send to each other.
pub const SNAPSHOT_FORMAT_PONTOON: &str = "pontoon";

/// In a `Keyspaces.CreateMany` request: allows keyspaces whose replica count exceeds the cluster's number of stores.
pub const ALLOW_FEWER_STORES: &str = "pontoon-allow-fewer-stores";

/// In a `Keyspaces.CreateMany` request: rejects a keyspace whose leader zone has no store or whose alias is taken.
pub const STRICT_SETTINGS: &str = "pontoon-strict-settings";

/// In a `Keyspaces.Retire` request: leaves the keyspace's shards as they are.
pub const WITHOUT_SHARDS: &str = "pontoon-without-shards";
