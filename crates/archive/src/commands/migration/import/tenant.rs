//! `import --prefix`: imports one tenant (key prefix) of a shared etcd.
//!
//! The import watches all keys, so that it knows the source's revision, and drops the changes of other
//! tenants. The tenant's clients have seen those higher revisions too, and a watch that resumed from a
//! revision ahead of the keyspace's would silently miss events. So the cut-over raises the keyspace's
//! revision above the source's.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use bytes::Bytes;
use pontoon_kv::archive::change_hash;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::v1::{Change, LookResponse, Place};

use crate::commands::migration::client::Etcd;

/// The amount by which the cut-over raises the keyspace's revision above the source etcd's. Other tenants
/// keep advancing the source's revision, and clients that switch late must still find the keyspace ahead of
/// any revision they have seen.
const REVISION_MARGIN: i64 = 1_000_000_000;
/// The key that the cut-over puts and deletes, only to raise the keyspace's revision. It cannot clash with an
/// imported key, because a `--prefix` argument cannot begin with a zero byte.
const MARKER: &[u8] = b"\0pontoon-import";
/// The number of keys in one response of the scan.
const PAGE_KEYS: i64 = 10_000;

/// The part of the etcd that is imported.
#[derive(Debug)]
pub(super) struct Tenant {
    pub(super) prefix: String,
    /// The leases to which the tenant's keys were attached.
    leases: BTreeSet<i64>,
}

impl Tenant {
    /// Scans the etcd's keys with `prefix`, and collects their leases. With `must_exist`, fails if there is
    /// no such key. The caller must already watch the etcd, so that leases attached during the scan are not
    /// missed.
    pub(super) async fn scan(etcd: &Etcd, prefix: &str, must_exist: bool) -> anyhow::Result<Self> {
        let mut range_end = prefix.as_bytes().to_vec();
        // Incrementing the last byte cannot overflow, because UTF-8 never contains the byte 255.
        range_end.last_mut().into_iter().for_each(|last| *last += 1);
        let (key, range_end) = (Bytes::from(prefix.to_owned()), range_end.into());
        let mut range =
            RangeRequest { key, range_end, limit: PAGE_KEYS, keys_only: true, ..RangeRequest::default() };
        let mut client = KvClient::new(etcd.channel()).max_decoding_message_size(usize::MAX);
        let (mut leases, mut has_keys) = (BTreeSet::new(), false);
        loop {
            let page = etcd.call(client.range(etcd.request(range.clone())?)).await?;
            leases.extend(page.kvs.iter().map(|pair| pair.lease).filter(|lease| *lease != 0));
            has_keys |= !page.kvs.is_empty();
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => range.key = [&last.key[..], b"\0"].concat().into(),
                None if must_exist && !has_keys => {
                    bail!("the etcd has no key with the prefix {prefix:?}; check --prefix")
                }
                None => return Ok(Self { prefix: prefix.to_owned(), leases }),
            }
        }
    }

    /// Drops the changes of other tenants, and records the leases of the remaining ones.
    pub(super) fn select(&mut self, changes: &mut Vec<Change>) {
        changes.retain(|change| change.key.starts_with(self.prefix.as_bytes()));
        self.leases.extend(changes.iter().map(|change| change.lease).filter(|lease| *lease != 0));
    }

    pub(super) fn has_lease(&self, id: i64) -> bool {
        self.leases.contains(&id)
    }

    /// Removes from the tenant's leases those that have ended: they are in `before` and not in `now`.
    pub(super) fn drop_ended(&mut self, before: &BTreeMap<i64, i64>, now: &BTreeMap<i64, i64>) {
        self.leases.retain(|id| now.contains_key(id) || !before.contains_key(id));
    }
}

/// Returns a transaction that sets the destination keyspace's revision to `revision` (the source etcd's) plus
/// `REVISION_MARGIN`, so that clients that switch over never see the revision decrease. It puts and deletes a
/// marker key, so the keyspace's contents do not change.
pub(super) fn raise(revision: i64) -> Vec<Change> {
    let revision = revision.saturating_add(REVISION_MARGIN);
    let change =
        |number| Change { place: Some(Place { revision, number }), key: MARKER.into(), ..Change::default() };
    vec![Change { create_revision: revision, version: 1, ..change(0) }, Change { deleted: true, ..change(1) }]
}

/// Detects whether an interrupted `--prefix` import has already applied the transaction from `raise`, which
/// moves the keyspace's revision ahead of the source etcd's. If so, returns the source's revision at that
/// time.
pub(super) fn raised_from(found: &LookResponse) -> Option<i64> {
    let restore = found.restore.filter(|_| found.last_change_hash == change_hash(MARKER, b"", true))?;
    Some(restore.revision - REVISION_MARGIN)
}
