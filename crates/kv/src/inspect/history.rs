//! Lists the retained versions of one key, newest first.
//!
//! Each version names the one that it superseded. That chain ends where the key was created; the deletion before that, if
//! any, is the key's previous entry in `index`. The result does not depend on how far the background removal of compacted
//! versions has come.

use bytes::Bytes;
use pontoon_proto::keyspace::v1::{Author, HistoryRequest, HistoryResponse, KeyVersion};
use prost::Message as _;

use crate::db::Table;
use crate::error::StoreError;
use crate::mvcc::control::Control;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{Revision, Version};
use crate::mvcc::{author, keys};

/// A page of a key's history ends after reading this many bytes of versions, which happens only with large
/// values.
const READ_BYTES_MAX: usize = 32 << 20;

/// A revision that sorts after every real one.
const END: Revision = Revision { main: i64::MAX, sub: u32::MAX };

/// Returns one page of a key's versions, newest first. `request` has been validated, and has a limit. The
/// page ends once its encoding exceeds `bytes_max`.
pub(crate) fn page(
    read_snapshot: &ReadSnapshot<'_>,
    control: &Control,
    request: &HistoryRequest,
    bytes_max: usize,
) -> Result<HistoryResponse, StoreError> {
    let (key, compacted) = (&request.key[..], read_snapshot.meta.compact_revision);
    let before = if request.before_revision > 0 { request.before_revision } else { i64::MAX };
    let mut page = HistoryResponse {
        revision: read_snapshot.meta.revision,
        compact_revision: compacted,
        ..Default::default()
    };
    let mut next = if before > compacted { start(read_snapshot, key, before)? } else { None };
    let (mut read_bytes, mut page_bytes) = (0, 0);
    while let Some(revision) = next {
        let stored = keys::history_key(read_snapshot.slot, revision);
        let Some(record) = read_snapshot.snapshot.get(Table::History, stored)? else { break };
        let version = Version::decode(&record)?;
        // `version.key` differs from `key` only after a restore from a malformed file. Stop then, so that
        // another key's value is not exposed.
        if version.deletion && revision.main < compacted || version.key != key {
            break;
        }
        if revision.main < before {
            if page.versions.len() >= request.limit as usize
                || read_bytes > READ_BYTES_MAX
                || page_bytes > bytes_max
            {
                page.more = true;
                break;
            }
            let restored = revision.main <= control.restored_authors();
            let shown = version.value.len().min(request.value_bytes_max as usize);
            let listed = KeyVersion {
                revision: revision.main,
                deleted: version.deletion,
                version: version.version,
                lease: version.lease,
                value_bytes: version.value.len() as u64,
                value: Bytes::copy_from_slice(&version.value[..shown]),
                author: author::decode(version.author).map(|author| Author { restored, ..author }),
            };
            (read_bytes, page_bytes) = (read_bytes + record.len(), page_bytes + listed.encoded_len());
            page.versions.push(listed);
        }
        next = match version.superseded {
            _ if revision.main <= compacted => None,
            Some(earlier) => Some(earlier).filter(|earlier| *earlier < revision),
            None => indexed_before(read_snapshot, key, revision)?,
        };
    }
    Ok(page)
}

fn index_key(read_snapshot: &ReadSnapshot<'_>, key: &[u8], revision: Revision) -> Vec<u8> {
    let mut out = Vec::new();
    keys::index_key(&mut out, read_snapshot.slot, key, revision);
    out
}

/// Finds the version of `key` at which to start walking backwards through its history. The newest version
/// older than `before` is at most sixteen versions back from it.
fn start(read_snapshot: &ReadSnapshot<'_>, key: &[u8], before: i64) -> Result<Option<Revision>, StoreError> {
    let later =
        index_key(read_snapshot, key, Revision { main: before, sub: 0 })..index_key(read_snapshot, key, END);
    if let Some(entry) = read_snapshot.snapshot.range(Table::Index, later).next() {
        return keys::revision_of(&entry?.0).map(Some);
    }
    match read_snapshot.committed().current(key)? {
        Some(current) => Ok(Some(current.revision)),
        None => indexed_before(read_snapshot, key, END),
    }
}

/// Returns the revision of the key's last entry in the table `index` before `revision`.
fn indexed_before(
    read_snapshot: &ReadSnapshot<'_>,
    key: &[u8],
    revision: Revision,
) -> Result<Option<Revision>, StoreError> {
    let (first, end) =
        (index_key(read_snapshot, key, Revision::default()), index_key(read_snapshot, key, revision));
    let entries = read_snapshot.snapshot.totals(Table::Index, &first[..]..&end[..])?.records;
    let Some(last) = entries.checked_sub(1) else { return Ok(None) };
    read_snapshot
        .snapshot
        .nth_key(Table::Index, &first, last)?
        .map(|entry| keys::revision_of(&entry))
        .transpose()
}
