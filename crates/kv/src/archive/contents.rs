//! Compares saved keyspaces (serialized snapshots) by the data that clients can read. The result does not
//! depend on compaction, or on which store saved the keyspace.

use std::collections::HashMap;
use std::io;

use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_64_with_seed, xxh3_128};

use crate::mvcc::control::{Control, auth_records, is_restored};
use crate::mvcc::frames::{Parser, TAG_CONTROL, TAG_LEASE, TAG_VERSION, bad};
use crate::mvcc::keys;
use crate::mvcc::records::Version;

/// Hashes the key and the value of one change. Never 0.
#[must_use]
pub fn change_hash(key: &[u8], value: &[u8], is_deletion: bool) -> u64 {
    xxh3_64_with_seed(value, xxh3_64_with_seed(key, u64::from(is_deletion))).max(1)
}

/// A summary of a saved keyspace as of one revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contents {
    /// A hash of the live keys with their values, revisions and leases. `None` if the revision is compacted or in the future.
    pub keys: Option<u64>,
    /// A hash of the users, the roles and whether authentication is enabled. `None` if there are no users or
    /// roles and authentication is disabled.
    pub users: Option<u64>,
    /// The keyspace was never written to, and has no leases, users or roles.
    pub is_blank: bool,
}

/// Computes [`Contents`] from the bytes of a saved keyspace. It takes about 40 bytes of memory per live key.
#[derive(Debug)]
pub struct ContentsHasher {
    revision: i64,
    parser: Parser,
    /// The hash of each live key's newest version, by the hash of the key.
    live: HashMap<u128, u64>,
    control: Control,
    has_leases: bool,
}

impl ContentsHasher {
    /// Creates a hasher that ignores changes after `revision`.
    #[must_use]
    pub fn new(revision: i64) -> Self {
        let (parser, control) = (Parser::default(), Control::default());
        Self { revision, parser, live: HashMap::new(), control, has_leases: false }
    }

    /// Consumes the next bytes of the saved keyspace.
    ///
    /// # Errors
    /// The bytes are corrupt.
    pub fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.parser.feed(bytes);
        self.parser.header()?;
        while let Some(frame) = self.parser.next()? {
            match frame.tag {
                TAG_VERSION => self.add_version(frame.key(), frame.value())?,
                TAG_LEASE => self.has_leases = true,
                TAG_CONTROL if is_restored(frame.key()) => {
                    self.control.load(frame.key(), frame.value()).map_err(bad)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn add_version(&mut self, suffix: &[u8], record: &[u8]) -> io::Result<()> {
        let revision = keys::revision_of(suffix).map_err(bad)?.main;
        if revision > self.revision {
            return Ok(());
        }
        let version = Version::decode(record).map_err(bad)?;
        if version.deletion {
            self.live.remove(&xxh3_128(version.key));
            return Ok(());
        }
        let data = change_hash(version.key, version.value, false).cast_signed();
        let fields = [data, revision, version.create, version.version, version.lease].map(i64::to_le_bytes);
        self.live.insert(xxh3_128(version.key), xxh3_64(fields.as_flattened()));
        Ok(())
    }

    /// Returns the hashes of the saved keyspace's keys and users.
    ///
    /// # Errors
    /// The saved keyspace is truncated.
    pub fn finish(mut self) -> io::Result<Contents> {
        let header = self.parser.header()?.filter(|_| self.parser.ended());
        let header = header.ok_or_else(|| bad("its end is missing"))?;
        let is_readable = (header.compact_revision..=header.revision).contains(&self.revision);
        let keys = is_readable.then(|| self.live.values().fold(0, |sum: u64, hash| sum.wrapping_add(*hash)));
        let auth = &self.control.auth;
        let has_users = auth.is_enabled() || !auth.users().is_empty() || !auth.roles().is_empty();
        let users = has_users.then(|| {
            let mut hash = Xxh3::new();
            for (key, value) in auth_records(auth) {
                hash.update(&change_hash(&key, &value, false).to_le_bytes());
            }
            hash.digest()
        });
        Ok(Contents { keys, users, is_blank: header.revision <= 1 && !has_users && !self.has_leases })
    }
}
