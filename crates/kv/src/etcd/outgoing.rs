//! Writes a keyspace as an etcd database. An etcd restored from it has the same revision and the same hash.

use std::io::{self, Write};

use pontoon_etcd_file::schema::{self, Lease};
use pontoon_etcd_file::{DatabaseWriter, Layout};
use pontoon_proto::mvccpb::KeyValue;
use prost::Message as _;

use crate::auth::AuthRecord;
use crate::error::StoreError;
use crate::mvcc::control::Control;
use crate::mvcc::frames::{Source as _, TAG_CONTROL, TAG_LEASE, TAG_VERSION};
use crate::mvcc::keys::revision_of;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{Version, key_value};
use crate::mvcc::snapshot_records::KeyspaceSource;
use crate::mvcc::writer::lease_of_record;

/// Writes a keyspace's records to the corresponding etcd buckets.
struct Buckets<W> {
    writer: DatabaseWriter<W>,
    /// The revision of the last key version that has been written.
    last: i64,
    control: Control,
    value: Vec<u8>,
}

/// Writes a keyspace's snapshot to `out` as an etcd database. Call it twice: a [`DatabaseWriter`] needs one
/// pass to compute the layout, and one to write the pages. Set `compacted` if the removal of compacted
/// versions is complete: it marks the last compaction as finished. Otherwise etcd removes them at startup.
pub(crate) fn write<W: Write>(
    snapshot: &ReadSnapshot<'_>,
    compacted: bool,
    out: W,
    layout: Option<Layout>,
) -> io::Result<(W, Layout)> {
    let meta = &snapshot.meta;
    let mut source = KeyspaceSource::open(snapshot).map_err(io::Error::other)?;
    let writer = DatabaseWriter::new(out, layout)?;
    let mut buckets = Buckets { writer, last: 1, control: Control::default(), value: Vec::new() };
    buckets.writer.begin(schema::KEY)?;
    let mut in_versions = true;
    loop {
        let mut put = Ok(());
        let more = source.next(&mut |tag, key, value| {
            if in_versions && tag != TAG_VERSION {
                in_versions = false;
                put = buckets.end_versions(meta.revision, meta.compact_revision);
            }
            if put.is_ok() {
                put = buckets.put(tag, key, value);
            }
        });
        put?;
        if !more.map_err(io::Error::other)? {
            break;
        }
    }
    if in_versions {
        buckets.end_versions(meta.revision, meta.compact_revision)?;
    }
    let Buckets { mut writer, control, .. } = buckets;
    write_meta(&mut writer, snapshot, compacted)?;
    write_auth(&mut writer, &control)?;
    // These buckets describe the source cluster, and every restore recreates them.
    for empty in [schema::ALARM, schema::CLUSTER, schema::MEMBERS, schema::MEMBERS_REMOVED] {
        writer.begin(empty)?;
    }
    writer.finish()
}

impl<W: Write> Buckets<W> {
    fn put(&mut self, tag: u8, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.value.clear();
        match tag {
            TAG_VERSION => {
                let revision = revision_of(key).map_err(io::Error::other)?;
                let version = Version::decode(value).map_err(io::Error::other)?;
                self.last = revision.main;
                let etcd_revision = schema::Revision { main: revision.main, sub: revision.sub.into() };
                if version.deletion {
                    let kv = KeyValue { key: version.key.to_vec().into(), ..KeyValue::default() };
                    kv.encode(&mut self.value)?;
                    return self.writer.put(&etcd_revision.to_deletion(), &self.value);
                }
                key_value(revision, value, true).map_err(io::Error::other)?.encode(&mut self.value)?;
                self.writer.put(&etcd_revision.to_bytes(), &self.value)
            }
            TAG_LEASE => {
                // Skip the records that attach keys to leases, because etcd rebuilds the attachments from the
                // keys at startup.
                let Some((id, ttl)) = lease_of_record(key, value) else { return Ok(()) };
                Lease { id, ttl, remaining_ttl: 0 }.encode(&mut self.value)?;
                self.writer.put(&id.to_be_bytes(), &self.value)
            }
            TAG_CONTROL => self.control.load(key, value).map_err(io::Error::other),
            _ => Ok(()),
        }
    }

    /// Finishes writing the key history. etcd derives its current revision from its last change or compaction.
    /// If a restore has bumped the keyspace's revision beyond both, this writes a tombstone with an empty key
    /// at that revision, so that etcd starts there.
    fn end_versions(&mut self, revision: i64, compact_revision: i64) -> io::Result<()> {
        if revision > self.last.max(compact_revision) {
            self.writer.put(&schema::Revision { main: revision, sub: 0 }.to_deletion(), &[])?;
        }
        self.writer.begin(schema::LEASE)
    }
}

fn write_meta<W: Write>(
    writer: &mut DatabaseWriter<W>,
    snapshot: &ReadSnapshot<'_>,
    compacted: bool,
) -> io::Result<()> {
    let meta = &snapshot.meta;
    writer.begin(schema::META)?;
    writer.put(schema::CONSISTENT_INDEX.as_bytes(), &meta.applied.0.to_be_bytes())?;
    if meta.compact_revision > 0 {
        let revision = schema::Revision { main: meta.compact_revision, sub: 0 }.to_bytes();
        if compacted {
            writer.put(schema::FINISHED_COMPACTION.as_bytes(), &revision)?;
        }
        writer.put(schema::SCHEDULED_COMPACTION.as_bytes(), &revision)?;
    }
    writer.put(schema::TERM.as_bytes(), &meta.term.0.to_be_bytes())
}

fn write_auth<W: Write>(writer: &mut DatabaseWriter<W>, control: &Control) -> io::Result<()> {
    let auth = &control.auth;
    writer.begin(schema::AUTH)?;
    writer.put(schema::AUTH_ENABLED.as_bytes(), &[auth.is_enabled().into()])?;
    writer.put(schema::AUTH_REVISION.as_bytes(), &auth.revision().to_be_bytes())?;
    let missing = || io::Error::other(StoreError::damaged("control: a user or a role is missing"));
    writer.begin(schema::AUTH_ROLES)?;
    for name in auth.roles() {
        let role = auth.encode(&AuthRecord::Role(name.clone())).ok_or_else(missing)?;
        writer.put(name.as_bytes(), &role)?;
    }
    writer.begin(schema::AUTH_USERS)?;
    for name in auth.users() {
        let user = auth.encode(&AuthRecord::User(name.clone())).ok_or_else(missing)?;
        writer.put(name.as_bytes(), &user)?;
    }
    Ok(())
}
