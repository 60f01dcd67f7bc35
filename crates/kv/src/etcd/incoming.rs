//! Converts an etcd database into the saved state of a keyspace, which any store can restore.

use std::collections::HashSet;

use bytes::{Bytes, BytesMut};
use pontoon_etcd_file::{Auth, EtcdFile, FileError, Latest};
use pontoon_proto::authpb::Permission;
use rustix::io::Errno;

use crate::auth::{AuthStore, SECRET_BYTES};
use crate::mvcc::control;
use crate::mvcc::frames::{Header, TAG_CONTROL, TAG_LEASE, TAG_VERSION, put_end, put_frame};
use crate::mvcc::keys::revision_suffix;
use crate::mvcc::records::{KEY_BYTES_MAX, Revision, Version};
use crate::mvcc::writer::{LEASES_MAX, attached_record, lease_record};

/// The converted keyspace is buffered until this many bytes can be passed to the caller as one chunk.
const CHUNK_BYTES: usize = 256 * 1024;

/// The reason why an etcd database cannot be converted to a keyspace.
#[derive(Debug, thiserror::Error)]
pub enum FromEtcdError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// A key exceeds Pontoon's key length limit.
    #[error("it has a key of {bytes} bytes, and the limit is {KEY_BYTES_MAX}")]
    KeyTooLong {
        /// The length of the oversized key.
        bytes: usize,
    },
    /// The number of leases exceeds a keyspace's limit.
    #[error("it has more than {LEASES_MAX} leases, the limit of a keyspace")]
    TooManyLeases,
    /// A revision has more changes than one transaction can have.
    #[error("revision {main} has more changes than the limit of a transaction")]
    TooManyChanges {
        /// The revision that has too many changes.
        main: i64,
    },
    /// The operating system provided no random bytes for the token signing secret.
    #[error("cannot get random bytes from the system: {0}")]
    Random(#[from] Errno),
}

/// Buffers the encoded records of the converted keyspace, and passes them to the caller in chunks.
struct Chunks<'a> {
    buffer: BytesMut,
    frames: u64,
    crc: u32,
    sink: &'a mut dyn FnMut(Bytes) -> bool,
    /// Whether the caller has stopped reading the converted keyspace.
    is_closed: bool,
}

impl Chunks<'_> {
    fn put(&mut self, tag: u8, key: &[u8], value: &[u8]) {
        let start = self.buffer.len();
        put_frame(&mut self.buffer, tag, key, value);
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer[start..]);
        self.frames += 1;
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if !self.is_closed && !self.buffer.is_empty() {
            self.is_closed = !(self.sink)(self.buffer.split().freeze());
        }
    }
}

/// Converts a database to the format of `pontoon keyspace save`, and passes it to `sink` in chunks. Stops early if `sink`
/// returns `false`. `users` selects whether users and roles are included.
///
/// # Errors
/// The database is corrupt, or exceeds a keyspace's limits. The chunks passed so far are then not a valid saved state.
pub fn saved_from_etcd(
    file: &EtcdFile,
    users: bool,
    sink: &mut dyn FnMut(Bytes) -> bool,
) -> Result<(), FromEtcdError> {
    saved_from_etcd_prefix(file, b"", users, sink)
}

/// As [`saved_from_etcd`], for one tenant of a shared etcd. Takes the keys with `prefix`, their leases, and the users and
/// roles that have access to them. An empty prefix takes everything.
///
/// # Errors
/// As for [`saved_from_etcd`].
pub fn saved_from_etcd_prefix(
    file: &EtcdFile,
    prefix: &[u8],
    users: bool,
    sink: &mut dyn FnMut(Bytes) -> bool,
) -> Result<(), FromEtcdError> {
    let (revision, compact_revision) = (file.revision(), file.compact_revision());
    let mut buffer = BytesMut::new();
    Header { revision, compact_revision, ..Header::default() }.put(&mut buffer);
    let mut chunks = Chunks { crc: crc32c::crc32c(&buffer), buffer, frames: 0, sink, is_closed: false };
    let latest = versions(file, prefix, &mut chunks)?;
    if chunks.is_closed {
        return Ok(());
    }
    leases(file, prefix, &latest, &mut chunks)?;
    if users {
        let auth = with_access(file.auth()?, prefix);
        let secret = pontoon_platform::random::bytes::<SECRET_BYTES>()
            .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
        let auth = AuthStore::of_etcd(auth.enabled, auth.revision, secret, auth.users, auth.roles);
        for (key, value) in control::auth_records(&auth) {
            chunks.put(TAG_CONTROL, &key, &value);
        }
    }
    put_end(&mut chunks.buffer, chunks.frames, chunks.crc);
    chunks.flush();
    Ok(())
}

/// Keeps the users and roles that have access to a key with `prefix`.
fn with_access(mut auth: Auth, prefix: &[u8]) -> Auth {
    const ROOT: &str = "root";
    if prefix.is_empty() {
        return auth;
    }
    let overlaps = |Permission { key, range_end, .. }: &Permission| {
        key.starts_with(prefix) || (&key[..] < prefix && (range_end[..] == [0] || &range_end[..] > prefix))
    };
    auth.roles.retain(|role| role.name == ROOT.as_bytes() || role.key_permission.iter().any(overlaps));
    for user in &mut auth.users {
        user.roles.retain(|name| name == ROOT || auth.roles.iter().any(|role| role.name == name.as_bytes()));
    }
    auth.users.retain(|user| !user.roles.is_empty());
    auth
}

/// Writes the history of the keys with `prefix`, and returns the latest revision of each live key.
fn versions(file: &EtcdFile, prefix: &[u8], chunks: &mut Chunks<'_>) -> Result<Latest, FromEtcdError> {
    let mut latest = Latest::default();
    let mut record = Vec::new();
    for change in file.changes()? {
        let pontoon_etcd_file::Change { revision, deleted, kv } = change?;
        // Also skip changes without a key. `etcdutl snapshot restore --bump-revision` writes one just to
        // raise the revision.
        if kv.key.is_empty() || !kv.key.starts_with(prefix) {
            continue;
        }
        if kv.key.len() > KEY_BYTES_MAX {
            return Err(FromEtcdError::KeyTooLong { bytes: kv.key.len() });
        }
        let convert = |r: pontoon_etcd_file::schema::Revision| {
            let sub = u32::try_from(r.sub).map_err(|_| FromEtcdError::TooManyChanges { main: r.main })?;
            Ok::<_, FromEtcdError>(Revision { main: r.main, sub })
        };
        let superseded = latest.note(&kv.key, revision, deleted).map(convert).transpose()?;
        let version = Version {
            deletion: deleted,
            create: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
            superseded,
            author: &[],
            key: &kv.key,
            value: &kv.value,
        };
        record.clear();
        version.encode(&mut record);
        chunks.put(TAG_VERSION, &revision_suffix(convert(revision)?), &record);
        if chunks.is_closed {
            break;
        }
    }
    Ok(latest)
}

/// Writes the leases and their attachments to keys, which etcd derives when it starts. With a prefix, only the leases of its
/// keys: the others may be another tenant's.
fn leases(
    file: &EtcdFile,
    prefix: &[u8],
    latest: &Latest,
    chunks: &mut Chunks<'_>,
) -> Result<(), FromEtcdError> {
    let attachments = || {
        let attached = |change: &pontoon_etcd_file::Change| {
            !change.deleted && change.kv.lease != 0 && latest.is(&change.kv.key, change.revision)
        };
        Ok::<_, FileError>(file.changes()?.filter(move |change| change.as_ref().map_or(true, attached)))
    };
    let used: Option<HashSet<_>> = match prefix {
        [] => None,
        _ => Some(
            attachments()?.map(|change| change.map(|change| change.kv.lease)).collect::<Result<_, _>>()?,
        ),
    };
    let mut ids = HashSet::new();
    for lease in file.leases()? {
        let lease = lease?;
        if used.as_ref().is_some_and(|used| !used.contains(&lease.id)) {
            continue;
        }
        let (key, value) = lease_record(lease.id, lease.ttl);
        chunks.put(TAG_LEASE, &key, &value);
        ids.insert(lease.id);
        if ids.len() as u64 > LEASES_MAX {
            return Err(FromEtcdError::TooManyLeases);
        }
    }
    if ids.is_empty() {
        return Ok(());
    }
    for change in attachments()? {
        let kv = change?.kv;
        if ids.contains(&kv.lease) {
            chunks.put(TAG_LEASE, &attached_record(kv.lease, &kv.key), &[]);
        }
    }
    Ok(())
}
