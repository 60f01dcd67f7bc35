//! Opens etcd snapshots and data directories.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use bytes::Bytes;
use pontoon_proto::authpb::{Role, User};
use pontoon_proto::mvccpb::KeyValue;
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use rustix::fs::{FlockOperation, flock};

use crate::error::FileError;
use crate::read::{Database, Entry};
use crate::schema::{self, Lease, Revision};
use crate::wal;

mod unapplied;

/// Every bbolt page size is a multiple of this. Any remainder of the file's length divided by this is
/// therefore the checksum that etcd appends to a snapshot.
const BLOCK_BYTES: u64 = 512;

/// One change of one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The revision of the change.
    pub revision: Revision,
    /// Whether the key was deleted. If so, `kv` has only the key.
    pub deleted: bool,
    /// The key, its value and its metadata.
    pub kv: KeyValue,
}

/// The authentication state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Auth {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision, which every change to users or roles increments.
    pub revision: u64,
    /// All users.
    pub users: Vec<User>,
    /// All roles.
    pub roles: Vec<Role>,
}

/// An open etcd database file: a snapshot, or a member's `member/snap/db`.
#[derive(Debug)]
pub struct EtcdFile {
    database: Database,
    /// The latest revision of the etcd database.
    revision: i64,
    /// The compacted revision, or -1 if there was no compaction.
    compact_revision: i64,
    has_checksum: bool,
}

impl EtcdFile {
    /// Opens a snapshot, a member's database file, or the data directory of a stopped member. Verifies a snapshot's trailing
    /// checksum.
    ///
    /// # Errors
    /// The path holds no readable database. Corruption deeper in the file is reported when that part is read.
    pub fn open(path: &Path) -> Result<Self, FileError> {
        let is_member = path.is_dir();
        let mut file = if is_member {
            let database = path.join("member/snap/db");
            if !database.is_file() {
                return Err(FileError::NoMember);
            }
            File::open(database)?
        } else {
            File::open(path)?
        };
        // A running etcd member holds an exclusive lock on its database file, so this fails if the file is in use.
        if flock(&file, FlockOperation::NonBlockingLockShared).is_err() {
            return Err(FileError::InUse);
        }
        let length = file.metadata()?.len();
        let rest = if length < BLOCK_BYTES { 0 } else { length % BLOCK_BYTES };
        let pages = length - rest;
        if rest > 0 {
            // Open the database first, so that a foreign file or truncated pages give the more specific error.
            Database::open(file.try_clone()?, pages)?;
            let sum = SHA256_OUTPUT_LEN as u64;
            if rest != sum {
                let expected = pages + if rest < sum { sum } else { BLOCK_BYTES };
                return Err(FileError::Cut { expected, found: length });
            }
            verify_checksum(&mut file, pages)?;
        }
        let opened = Self::new(Database::open(file, pages)?, rest > 0)?;
        let wal = path.join("member/wal");
        // Check for changes that are only in the WAL. The check is skipped if the member keeps its WAL
        // outside its data directory.
        if is_member && wal.is_dir() {
            let changes = unapplied::count(&opened, wal::commands_after(&wal, opened.applied()?)?)?;
            if changes > 0 {
                return Err(FileError::Behind { changes });
            }
        }
        Ok(opened)
    }

    /// The index of the last Raft entry applied to the database.
    fn applied(&self) -> Result<u64, FileError> {
        let Some(meta) = self.database.bucket(schema::META)? else { return Ok(0) };
        let index = meta.get(schema::CONSISTENT_INDEX.as_bytes())?;
        Ok(index.and_then(|index| index[..].try_into().ok()).map_or(0, u64::from_be_bytes))
    }

    fn new(database: Database, has_checksum: bool) -> Result<Self, FileError> {
        let compaction = |name: &str| -> Result<i64, FileError> {
            let Some(meta) = database.bucket(schema::META)? else { return Ok(-1) };
            let Some(value) = meta.get(name.as_bytes())? else { return Ok(-1) };
            let (revision, _) = Revision::from_bytes(&value)
                .ok_or(FileError::Record { bucket: schema::META, what: "a compaction has no revision" })?;
            Ok(revision.main)
        };
        // etcd records a compaction twice: as scheduled when it takes effect for clients, and as finished
        // when the old versions have been physically removed. Use the later of the two revisions.
        let compact_revision =
            compaction(schema::SCHEDULED_COMPACTION)?.max(compaction(schema::FINISHED_COMPACTION)?);
        let keys = database.bucket(schema::KEY)?.ok_or(FileError::Foreign)?;
        let last = match keys.last()? {
            Some(entry) => revision_of(&entry)?.0.main,
            None => 1,
        };
        // The latest revision is at least the compacted one, because the last changes may be deletions that
        // the compaction has removed.
        Ok(Self { revision: last.max(compact_revision).max(1), compact_revision, database, has_checksum })
    }

    /// Whether the file ends with a checksum, as a snapshot does and a member's database does not.
    #[must_use]
    pub fn has_checksum(&self) -> bool {
        self.has_checksum
    }

    /// The underlying bbolt database.
    #[must_use]
    pub fn database(&self) -> &Database {
        &self.database
    }

    /// The latest revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The compacted revision, or -1 if there was no compaction.
    #[must_use]
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    fn records<'a, T: 'a>(
        &'a self,
        bucket: &'static str,
        read: impl Fn(&Entry) -> Result<T, FileError> + 'a,
    ) -> Result<impl Iterator<Item = Result<T, FileError>> + 'a, FileError> {
        let entries = self.database.bucket(bucket)?.map(|bucket| bucket.entries());
        Ok(entries.into_iter().flatten().map(move |entry| entry.and_then(|entry| read(&entry))))
    }

    /// Iterates over all retained changes in revision order.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn changes(&self) -> Result<impl Iterator<Item = Result<Change, FileError>> + '_, FileError> {
        self.records(schema::KEY, |entry| {
            let (revision, deleted) = revision_of(entry)?;
            Ok(Change { revision, deleted, kv: message(schema::KEY, &entry.value)? })
        })
    }

    /// All leases.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn leases(&self) -> Result<impl Iterator<Item = Result<Lease, FileError>> + '_, FileError> {
        self.records(schema::LEASE, |entry| message(schema::LEASE, &entry.value))
    }

    /// Users and roles.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn auth(&self) -> Result<Auth, FileError> {
        let Some(state) = self.database.bucket(schema::AUTH)? else { return Ok(Auth::default()) };
        let revision = match state.get(schema::AUTH_REVISION.as_bytes())? {
            None => 0,
            Some(bytes) => u64::from_be_bytes(bytes[..].try_into().map_err(|_| FileError::Record {
                bucket: schema::AUTH,
                what: "the revision is not a 64-bit number",
            })?),
        };
        Ok(Auth {
            enabled: state.get(schema::AUTH_ENABLED.as_bytes())?.is_some_and(|byte| byte[..] == [1]),
            revision,
            users: self
                .records(schema::AUTH_USERS, |e| message(schema::AUTH_USERS, &e.value))?
                .collect::<Result<_, _>>()?,
            roles: self
                .records(schema::AUTH_ROLES, |e| message(schema::AUTH_ROLES, &e.value))?
                .collect::<Result<_, _>>()?,
        })
    }
}

/// Parses the revision of a change, and whether it is a deletion.
pub(crate) fn revision_of(entry: &Entry) -> Result<(Revision, bool), FileError> {
    Revision::from_bytes(&entry.key)
        .ok_or(FileError::Record { bucket: schema::KEY, what: "a change has no revision" })
}

pub(crate) fn message<M: Message + Default>(bucket: &'static str, value: &Bytes) -> Result<M, FileError> {
    M::decode(value.clone()).map_err(|_| FileError::Record { bucket, what: "it does not decode" })
}

fn verify_checksum(file: &mut File, pages: u64) -> Result<(), FileError> {
    let mut sum = Context::new(&SHA256);
    let mut buffer = vec![0; 256 * 1024];
    let mut left = pages;
    while left > 0 {
        let wanted = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        file.read_exact(&mut buffer[..wanted])?;
        sum.update(&buffer[..wanted]);
        left -= wanted as u64;
    }
    let mut expected = [0; SHA256_OUTPUT_LEN];
    file.read_exact(&mut expected)?;
    if sum.finish().as_ref() == expected { Ok(()) } else { Err(FileError::Checksum) }
}
