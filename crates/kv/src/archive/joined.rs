//! Merges a keyspace's backup files ("pieces": a full backup, then incremental ones) into one snapshot, which
//! any store can restore.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};

use bytes::BytesMut;

use crate::mvcc::control::{Control, is_restored};
use crate::mvcc::frames::{
    Frame, Header, Parser, TAG_CONTROL, TAG_LEASE, TAG_REMOVED, TAG_VERSION, bad, check_version, put_end,
    put_frame,
};
use crate::mvcc::keys;
use crate::mvcc::records::Revision;
use crate::mvcc::writer::{attached_record, lease_of_record, lease_record};

/// The number of bytes of the merged snapshot that are buffered before they are written.
const WRITTEN_BYTES: usize = 256 * 1024;

/// The TTL that a restored lease gets if its real TTL is unknown. A lease that was granted and ended between
/// two incremental backups is recorded in neither.
const UNKNOWN_TTL_SECONDS: i64 = 60;

/// The encoded records of users and roles, by record key.
type Users = BTreeMap<Vec<u8>, Vec<u8>>;

fn is_auth_enabled(users: &Users) -> io::Result<bool> {
    let mut control = Control::default();
    users.iter().try_for_each(|(key, value)| control.load(key, value).map_err(bad))?;
    Ok(control.auth.is_enabled())
}

/// Builds a keyspace snapshot from a sequence of backup files (pieces). It streams the values, and keeps only
/// the keys with a lease in memory.
#[derive(Debug)]
pub struct Joined<W> {
    out: W,
    buffer: BytesMut,
    frames: u64,
    crc: u32,
    /// The revision of the resulting snapshot.
    revision: i64,
    /// The revision of the last version written.
    last: Revision,
    /// The parser of the current backup file.
    parser: Parser,
    leases: BTreeMap<i64, i64>,
    users: Users,
    /// The state from before the current backup file: the leases that the file replaces or removes, and the
    /// earlier users and roles if the file changes them.
    previous: (BTreeMap<i64, i64>, Option<Users>),
    /// Whether the point in time to restore is before the end of the last backup file. A file records leases
    /// and users only as of its end, so their state at that earlier time is unknown.
    is_mid_piece: bool,
    /// The lease of each key that has one.
    attached: HashMap<Vec<u8>, i64>,
}

impl<W: Write> Joined<W> {
    /// Begins a snapshot at `revision`, compacted to `compact_revision` (-1 if it was never compacted). Key
    /// versions after `revision` are omitted.
    pub fn new(out: W, revision: i64, compact_revision: i64) -> Self {
        let mut buffer = BytesMut::new();
        Header { revision, compact_revision: compact_revision.min(revision), ..Header::default() }
            .put(&mut buffer);
        Self {
            out,
            frames: 0,
            crc: crc32c::crc32c(&buffer),
            buffer,
            revision,
            last: Revision::default(),
            parser: Parser::default(),
            leases: BTreeMap::new(),
            users: BTreeMap::new(),
            previous: Default::default(),
            is_mid_piece: false,
            attached: HashMap::new(),
        }
    }

    /// Begins the next backup file. `is_complete` means that the file has all leases and users, and not only
    /// the changes to them.
    pub fn begin(&mut self, is_complete: bool) {
        self.parser = Parser::default();
        self.previous = if is_complete {
            (std::mem::take(&mut self.leases), Some(std::mem::take(&mut self.users)))
        } else {
            Default::default()
        };
    }

    /// Records that the point in time to restore is earlier than the end of the last backup file, so the file
    /// may have lease and user changes from after that point. `feed` detects this by itself only if the file
    /// also has key versions newer than the target revision.
    pub fn set_mid_piece(&mut self) {
        self.is_mid_piece = true;
    }

    /// Consumes the next bytes of the current backup file.
    ///
    /// # Errors
    /// The bytes are corrupt, or the output cannot be written.
    pub fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.parser.feed(bytes);
        if self.parser.header()?.is_none() {
            return Ok(());
        }
        while let Some(frame) = self.parser.next()? {
            self.take(&frame)?;
        }
        Ok(())
    }

    /// Ends the current backup file.
    ///
    /// # Errors
    /// The file is truncated.
    pub fn end(&mut self) -> io::Result<()> {
        if self.parser.ended() && self.parser.rest().is_empty() {
            Ok(())
        } else {
            Err(bad("its end is missing"))
        }
    }

    fn take(&mut self, frame: &Frame) -> io::Result<()> {
        let (key, value) = (frame.key(), frame.value());
        match frame.tag {
            TAG_VERSION => {
                // Skip duplicates: the backup files of two leaders may contain the same key version.
                let revision = keys::revision_of(key).map_err(bad)?;
                self.is_mid_piece |= revision.main > self.revision;
                if revision <= self.last || revision.main > self.revision {
                    return Ok(());
                }
                let version = check_version(key, value, &mut self.last, self.revision)?;
                if version.deletion || version.lease == 0 {
                    self.attached.remove(version.key);
                } else {
                    self.attached.insert(version.key.to_vec(), version.lease);
                }
                self.put(TAG_VERSION, key, value)?;
            }
            TAG_LEASE => {
                let (id, ttl) =
                    lease_of_record(key, value).ok_or_else(|| bad("a lease record is invalid"))?;
                self.leases.insert(id, ttl);
            }
            TAG_CONTROL if is_restored(key) => _ = self.users_mut().insert(key.to_vec(), value.to_vec()),
            TAG_REMOVED if value == [TAG_CONTROL] => _ = self.users_mut().remove(key),
            TAG_REMOVED if value == [TAG_LEASE] => {
                let (id, _) = lease_of_record(key, &lease_record(0, 1).1)
                    .ok_or_else(|| bad("the key of a removed lease is invalid"))?;
                self.previous.0.extend(self.leases.remove_entry(&id));
            }
            tag => return Err(bad(format_args!("a record of kind {tag} is out of place"))),
        }
        Ok(())
    }

    /// Returns the users and roles for modification. First saves them as they were before the current backup
    /// file.
    fn users_mut(&mut self) -> &mut Users {
        self.previous.1.get_or_insert_with(|| self.users.clone());
        &mut self.users
    }

    fn put(&mut self, tag: u8, key: &[u8], value: &[u8]) -> io::Result<()> {
        let start = self.buffer.len();
        put_frame(&mut self.buffer, tag, key, value);
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer[start..]);
        self.frames += 1;
        if self.buffer.len() >= WRITTEN_BYTES {
            self.out.write_all(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }

    /// Writes the leases, the users and the trailer, and returns the writer.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn finish(mut self) -> io::Result<W> {
        let mut leases = std::mem::take(&mut self.leases);
        if self.is_mid_piece {
            let (previous_leases, previous_users) = std::mem::take(&mut self.previous);
            // A key's lease may have ended between the restore point and the end of the backup file. Add the
            // lease back, or the key would never expire.
            for id in self.attached.values() {
                leases.entry(*id).or_insert_with(|| *previous_leases.get(id).unwrap_or(&UNKNOWN_TTL_SECONDS));
            }
            // If authentication was disabled at an unknown time within the last backup file, keep the
            // stricter state: the earlier users and roles, with authentication enabled.
            if let Some(previous_users) = previous_users
                && is_auth_enabled(&previous_users)?
                && !is_auth_enabled(&self.users)?
            {
                self.users = previous_users;
            }
        }
        for (id, ttl) in &leases {
            let (key, value) = lease_record(*id, *ttl);
            self.put(TAG_LEASE, &key, &value)?;
        }
        let mut attached: Vec<_> = std::mem::take(&mut self.attached).into_iter().collect();
        attached.retain(|(_, lease)| leases.contains_key(lease));
        attached.sort_unstable();
        for (key, lease) in attached {
            self.put(TAG_LEASE, &attached_record(lease, &key), &[])?;
        }
        for (key, value) in std::mem::take(&mut self.users) {
            self.put(TAG_CONTROL, &key, &value)?;
        }
        put_end(&mut self.buffer, self.frames, self.crc);
        self.out.write_all(&self.buffer)?;
        Ok(self.out)
    }
}
