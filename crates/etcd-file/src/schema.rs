//! etcd's buckets and their records.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | main, `_`, sub, and `t` if the key was deleted | `mvccpb.KeyValue`; for a deletion, only the key |
//! | `lease` | id | [`Lease`] |
//! | `meta` | names | indexes, compactions |
//! | `auth` | `authEnabled`, `authRevision` | a byte; a number |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` |
//! | `alarm`, `cluster`, `members`, `members_removed` | | the state of the source cluster, which a restore discards |
//!
//! Numbers in keys, and those of `meta` and `auth`, are big-endian.

/// The bucket with every retained change of every key.
pub const KEY: &str = "key";
/// The bucket with the applied Raft index and the compaction revisions.
pub const META: &str = "meta";
/// The bucket of leases.
pub const LEASE: &str = "lease";
/// The bucket of alarms.
pub const ALARM: &str = "alarm";
/// The bucket with the cluster's version.
pub const CLUSTER: &str = "cluster";
/// The bucket of cluster members.
pub const MEMBERS: &str = "members";
/// The bucket with the ids of removed members, which must not be reused.
pub const MEMBERS_REMOVED: &str = "members_removed";
/// The bucket that holds whether authentication is enabled, and the auth revision.
pub const AUTH: &str = "auth";
/// The bucket of users.
pub const AUTH_USERS: &str = "authUsers";
/// The bucket of roles.
pub const AUTH_ROLES: &str = "authRoles";

/// In `meta`: the index of the last applied Raft entry.
pub const CONSISTENT_INDEX: &str = "consistent_index";
/// In `meta`: the term of the last applied Raft entry.
pub const TERM: &str = "term";
/// In `meta`: the revision of the last completed compaction.
pub const FINISHED_COMPACTION: &str = "finishedCompactRev";
/// In `meta`: the revision of the last requested compaction.
pub const SCHEDULED_COMPACTION: &str = "scheduledCompactRev";
/// In `auth`: whether authentication is enabled.
pub const AUTH_ENABLED: &str = "authEnabled";
/// In `auth`: the auth revision.
pub const AUTH_REVISION: &str = "authRevision";

/// The position of one change in the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The revision of the transaction.
    pub main: i64,
    /// The index of the change within the transaction.
    pub sub: i64,
}

impl Revision {
    /// Encodes the revision as etcd stores it in the keys of the bucket `key` and in the values of the bucket
    /// `meta`.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 17] {
        let mut bytes = [b'_'; 17];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[9..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }

    /// Encodes the key of a tombstone.
    #[must_use]
    pub fn to_deletion(self) -> [u8; 18] {
        let mut bytes = [b't'; 18];
        bytes[..17].copy_from_slice(&self.to_bytes());
        bytes
    }

    /// Parses a key of the bucket `key` into its revision and whether it is a tombstone.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<(Self, bool)> {
        let (main, rest) = bytes.split_first_chunk()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let deleted = match mark {
            [] => false,
            [b't'] => true,
            _ => return None,
        };
        let revision = Self { main: i64::from_be_bytes(*main), sub: i64::from_be_bytes(*sub) };
        (revision.main >= 0 && revision.sub >= 0).then_some((revision, deleted))
    }
}

/// A lease.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Lease {
    /// The lease's id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The remaining TTL in seconds if the leader checkpoints leases; otherwise 0.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}
