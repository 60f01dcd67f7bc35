//! The part of the registry that a restore needs: the definitions of keyspaces and logs, and the operators.
//!
//! ```text
//!   field 14 = 1   the catalogue's fields   field 15 = "PNSHA256" and the SHA-256 of all before it
//! ```
//! The outer fields are protobuf too, so readers that do not know them skip them. Older stores write neither.

use futures_util::TryStreamExt as _;
use pontoon_bucket::{Bucket, BucketError};
use pontoon_proto::v1::{KeyspaceCertificate, KeyspaceLimits, KeyspaceSettings, NewKeyspace};
use pontoon_registry::internal::{Erasure, Tenants};
use pontoon_registry::{GroupRecord, Operators, Registry, Retirement};
use prost::Message;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};

use crate::format::envelope::damaged;

const DIRECTORY: &str = "catalogue";
/// The first bytes of a stored catalogue (backup manifest), which announce that it ends with a checksum. They
/// encode protobuf field 14 with the value 1, so older readers skip them.
const OPENING: &[u8] = b"\x70\x01";
/// The bytes before a stored catalogue's SHA-256 checksum: the tag and length of protobuf field 15, and the
/// magic string.
const CLOSING: &[u8] = b"\x7a\x28PNSHA256";

/// The kind of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupKind {
    /// An etcd database.
    Keyspace,
    /// A plain replicated log.
    Log,
}

impl GroupKind {
    pub(crate) fn of(group: &SavedGroup) -> Self {
        if group.is_log { Self::Log } else { Self::Keyspace }
    }

    /// `keyspace` or `log`.
    #[must_use]
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Keyspace => "keyspace",
            Self::Log => "log",
        }
    }
}

/// The definition of a keyspace or a log in a [`Catalogue`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SavedGroup {
    /// The group's id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The group's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Whether the group is a log instead of a keyspace.
    #[prost(bool, tag = "3")]
    pub is_log: bool,
    /// The target replica count; 0 means the cluster's default.
    #[prost(uint32, tag = "4")]
    pub replicas: u32,
    /// The keyspace's quotas, rate limits and service class.
    #[prost(message, optional, tag = "5")]
    pub limits: Option<KeyspaceLimits>,
    /// Whether the keyspace is closed (private): only operators, its owners and bound certificates have access.
    #[prost(bool, tag = "6")]
    pub is_closed: bool,
    /// The keyspace's leader zone, aliases and retention.
    #[prost(message, optional, tag = "10")]
    pub settings: Option<KeyspaceSettings>,
    /// The keyspace's client certificates and CAs, including revoked ones.
    #[prost(message, repeated, tag = "36")]
    pub certificates: Vec<KeyspaceCertificate>,
}

impl SavedGroup {
    /// Creates the entry for a keyspace with this id and definition.
    #[must_use]
    pub fn keyspace(id: u64, definition: NewKeyspace) -> Self {
        // Destructure without `..`, so that a new field of the definition fails to compile until it is saved
        // too.
        let NewKeyspace { name, replicas, limits, closed, settings, certificates } = definition;
        Self { id, name, is_log: false, replicas, limits, is_closed: closed, settings, certificates }
    }

    pub(crate) fn of_record(registry: &Registry, record: &GroupRecord) -> Self {
        Self {
            id: record.group,
            name: record.name.clone(),
            is_log: record.kind() == pontoon_registry::GroupKind::Log,
            replicas: record.wished,
            limits: record.limits,
            is_closed: registry.is_closed(record.id()),
            settings: Tenants(registry).with_parent(record, record.settings.as_deref().cloned()),
            certificates: registry.credentials.of_group(record.group),
        }
    }

    /// Applies the access rules of a later definition. Old data must not be restored as public if the
    /// keyspace has since been made private, or with a certificate that has since been revoked.
    pub(crate) fn tighten_access(&mut self, later: Self) {
        self.is_closed |= later.is_closed;
        self.certificates = later.certificates;
    }

    /// The definition from which a restore creates the keyspace or the log.
    #[must_use]
    pub fn definition(&self) -> NewKeyspace {
        let Self { id: _, name, is_log: _, replicas, limits, is_closed, settings, certificates } =
            self.clone();
        NewKeyspace { name, replicas, limits, closed: is_closed, settings, certificates }
    }
}

/// A group that was deleted.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct GoneGroup {
    /// The group's id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The time at which a store first noticed the deletion, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub since_ms: u64,
}

/// The manifest of a backup at one time: the definitions of all keyspaces and logs, and the operators.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Catalogue {
    /// The keyspaces and logs that existed when this catalogue took effect.
    #[prost(message, repeated, tag = "1")]
    pub groups: Vec<SavedGroup>,
    /// The deleted groups whose backups in the bucket's `groups/` directory (the layout of earlier releases)
    /// have not been pruned yet.
    #[prost(message, repeated, tag = "2")]
    pub gone: Vec<GoneGroup>,
    /// The operators (admin API users) and their token hashes; `None` if the writer was not allowed to read them.
    #[prost(message, optional, tag = "3")]
    pub operators: Option<Operators>,
}

/// The fields of a stored catalogue that [`Catalogue`] does not have. Earlier releases neither write nor read them.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Extras {
    /// The revoked certificates of deleted keyspaces. One that is bound to a name would open a new keyspace of that name.
    #[prost(message, repeated, tag = "4")]
    pub(crate) revoked: Vec<KeyspaceCertificate>,
    /// The ids of the keyspaces that a restore or an import fills. Only the copy of a move has a backup before that has finished.
    #[prost(uint64, repeated, tag = "5")]
    pub(crate) restored: Vec<u64>,
    /// The keyspaces that can still be undeleted. A standby keeps them too.
    #[prost(message, repeated, tag = "6")]
    pub(crate) deleted: Vec<DeletedGroup>,
    /// Whether a standby's fence stops incoming keyspaces too (`incoming.rs`).
    #[prost(bool, tag = "7")]
    pub(crate) fences_incoming: bool,
    /// In a one-off backup: the ids of the saved cluster's data directories. A continuous backup has them in its `IDENTITY`.
    #[prost(fixed64, repeated, tag = "220")]
    pub(crate) lineages: Vec<u64>,
    /// Whether a standby's fence stops logs too.
    #[prost(bool, tag = "260")]
    pub(crate) fences_logs: bool,
    /// The ids of the groups in the registry's erasures. A standby confirms each.
    #[prost(uint64, repeated, tag = "261")]
    pub(crate) erased: Vec<u64>,
}

/// A soft-deleted keyspace.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct DeletedGroup {
    #[prost(message, required, tag = "1")]
    pub(crate) group: SavedGroup,
    #[prost(message, required, tag = "2")]
    pub(crate) retirement: Retirement,
}

impl Extras {
    pub(crate) fn new(registry: &Registry) -> Self {
        let restored = registry.groups.keys().copied().filter(|id| registry.restore_source(*id).is_some());
        let deleted =
            registry.retired_groups().filter(|(record, _)| record.kind() == pontoon_registry::GroupKind::Kv);
        let deleted = deleted.map(|(record, retirement)| DeletedGroup {
            group: SavedGroup::of_record(registry, record),
            retirement,
        });
        Self {
            revoked: registry.orphaned_revocations(),
            restored: restored.collect(),
            deleted: deleted.collect(),
            fences_incoming: registry.version() >= pontoon_registry::ClusterVersion::V0_4,
            lineages: Vec::new(),
            fences_logs: registry.version() >= pontoon_registry::ClusterVersion::V0_5,
            erased: registry.erasures().values().flat_map(Erasure::groups).collect(),
        }
    }
}

impl Catalogue {
    /// Encodes the catalogue of a registry.
    pub(crate) fn encode_registry(registry: &Registry, gone: Vec<GoneGroup>) -> Vec<u8> {
        Self { gone, ..Self::new(registry) }.to_bytes_with(&Extras::new(registry))
    }

    /// Builds the catalogue of a registry. The list of deleted groups stays empty.
    pub(crate) fn new(registry: &Registry) -> Self {
        // A deleted keyspace is not listed, even while it can still be undeleted. Its backup data stays until
        // the registry drops it.
        let is_live = |record: &&GroupRecord| record.retired.is_none();
        let live = registry.groups.values().filter(is_live);
        let mut groups: Vec<_> = live.map(|record| SavedGroup::of_record(registry, record)).collect();
        groups.sort_unstable_by_key(|group| group.id);
        Self { groups, gone: Vec::new(), operators: Some(registry.operators.clone()) }
    }

    /// Encodes the catalogue with a checksum.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.to_bytes_with(&Extras::default())
    }

    pub(crate) fn to_bytes_with(&self, extras: &Extras) -> Vec<u8> {
        let mut bytes = [OPENING, &self.encode_to_vec(), &extras.encode_to_vec(), CLOSING].concat();
        let sum = digest(&SHA256, &bytes);
        bytes.extend_from_slice(sum.as_ref());
        bytes
    }

    /// Decodes a catalogue. Returns `None` if the bytes are damaged.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (body, sum) = bytes.split_at(bytes.len().saturating_sub(SHA256_OUTPUT_LEN));
        // Catalogues of earlier releases have no checksum, and are accepted unverified. Either marker, at the
        // start or at the end, shows that there is a checksum, so one damaged byte cannot turn off the check.
        let has_checksum = bytes.starts_with(OPENING) || body.ends_with(CLOSING);
        if has_checksum && digest(&SHA256, body).as_ref() != sum {
            return None;
        }
        Self::decode(bytes).ok().filter(|catalogue| !catalogue.groups.is_empty())
    }

    /// The object name of the catalogue that takes effect at `at_ms`.
    pub(crate) fn object(at_ms: u64) -> String {
        format!("{DIRECTORY}/{at_ms:016x}")
    }

    /// Returns the time at which each catalogue (backup manifest) in the bucket took effect, oldest first.
    ///
    /// # Errors
    /// The bucket cannot be read.
    pub async fn times(bucket: &Bucket) -> Result<Vec<u64>, BucketError> {
        Self::times_after(bucket, None).await
    }

    /// Like [`Self::times`], for the catalogues after the one of `after_ms`.
    pub(crate) async fn times_after(bucket: &Bucket, after_ms: Option<u64>) -> Result<Vec<u64>, BucketError> {
        let listed: Vec<_> =
            bucket.list(DIRECTORY, after_ms.map(Self::object).as_deref()).try_collect().await?;
        let ms = |name: &str| u64::from_str_radix(name.rsplit('/').next()?, 16).ok();
        let mut all: Vec<_> = listed.iter().filter_map(|listed| ms(&listed.name)).collect();
        all.sort_unstable();
        Ok(all)
    }

    /// Reads the catalogue that takes effect at exactly `at_ms`; `None` if there is no such object.
    ///
    /// # Errors
    /// The bucket cannot be read, or the catalogue is damaged.
    pub async fn read(bucket: &Bucket, at_ms: u64) -> Result<Option<Self>, BucketError> {
        Ok(Self::read_with_extras(bucket, at_ms).await?.map(|(catalogue, _)| catalogue))
    }

    pub(crate) async fn read_with_extras(
        bucket: &Bucket,
        at_ms: u64,
    ) -> Result<Option<(Self, Extras)>, BucketError> {
        let name = Self::object(at_ms);
        let Some(bytes) = bucket.get(&name).await? else { return Ok(None) };
        Self::from_bytes(&bytes)
            .zip(Extras::decode(&bytes[..]).ok())
            .map(Some)
            .ok_or_else(|| damaged(bucket, &name, "its checksum or encoding is wrong"))
    }

    /// Reads the catalogue that was in effect at `at_ms` (milliseconds since 1970); `None` if all catalogues are newer.
    ///
    /// # Errors
    /// The bucket cannot be read, or the catalogue is damaged.
    pub async fn load(bucket: &Bucket, at_ms: u64) -> Result<Option<Self>, BucketError> {
        match Self::times(bucket).await?.into_iter().rfind(|ms| *ms <= at_ms) {
            Some(ms) => Self::read(bucket, ms).await,
            None => Ok(None),
        }
    }

    /// Deletes the catalogues that no restore to `before_ms` or later needs. Keeps the newest one at or before that time.
    pub(crate) async fn clean(bucket: &Bucket, before_ms: u64) -> Result<(), BucketError> {
        let mut old = Self::times(bucket).await?;
        old.retain(|ms| *ms <= before_ms);
        old.pop();
        bucket.delete(old.into_iter().map(Self::object).collect()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_byte_is_detected_and_both_formats_read_each_other() {
        let definition =
            NewKeyspace { name: "tenant".into(), replicas: 5, closed: true, ..NewKeyspace::default() };
        let catalogue =
            Catalogue { groups: vec![SavedGroup::keyspace(7, definition.clone())], ..Catalogue::default() };
        assert_eq!(catalogue.groups[0].definition(), definition);
        let bytes = catalogue.to_bytes();
        assert_eq!(Catalogue::from_bytes(&bytes).as_ref(), Some(&catalogue));
        assert_eq!(Catalogue::decode(&bytes[..]).as_ref(), Ok(&catalogue));
        assert_eq!(Catalogue::from_bytes(&catalogue.encode_to_vec()), Some(catalogue));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(Catalogue::from_bytes(&changed), None, "byte {at}");
            assert_eq!(Catalogue::from_bytes(&bytes[..at]), None, "cut at {at}");
        }
    }
}
