//! One page of the keys with a prefix, either flat or with everything below the next `/` folded into a folder.
//!
//! A folder is skipped by starting the next range request at its end, so a page does not read the keys inside large folders.

use axum::extract::State;
use pontoon_proto::etcdserverpb::RangeRequest;
use serde::Serialize;
use tonic::Code;

use super::{end_of, keyspace_error, range, wants_user};
use crate::pages::{ApiRequest, ApiResult, Json, Site};
use crate::query::encode;

/// The most keys and folders on one page of the key list.
const ENTRIES_MAX: usize = 1000;
/// The limit of each range request when keys are grouped into folders at `/`.
const BATCH: i64 = 200;
/// The maximum number of range requests for one page of keys. They count against the keyspace's rate limit.
const READS_MAX: usize = 40;

#[derive(Default, Serialize)]
pub(crate) struct List {
    /// Whether the keyspace requires the login of an etcd user. The list of keys is then empty.
    login: bool,
    keys: Vec<Entry>,
    /// The number of keys with the prefix, from the start of this page on.
    count: i64,
    more: bool,
    /// The `from` parameter of the next page.
    next: Option<String>,
    /// Whether the keys may be stale, because the keyspace has no quorum and they were read from one replica.
    maybe_old: bool,
}

#[derive(Serialize)]
struct Entry {
    /// A key, or a folder's prefix.
    key: String,
    folder: bool,
    /// The number of keys in a folder, if known.
    count: Option<i64>,
}

/// Returns the folder below `prefix` that contains `key`. A leading `/` does not form a folder of its own. A folder's name must be UTF-8,
/// because the page keeps it in its URL.
fn folder_of<'a>(key: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let start = prefix.len().max(1);
    let slash = key.get(start..)?.iter().position(|byte| *byte == b'/')?;
    Some(&key[..=start + slash]).filter(|folder| std::str::from_utf8(folder).is_ok())
}

pub(crate) async fn list(State(site): State<Site>, req: ApiRequest) -> ApiResult<List> {
    let (name, query) = (site.keys_of(&req).await?, &req.query);
    let (prefix, folds) = (query.bytes("prefix")?, !query.text("folders").is_empty());
    let limit = query.number("limit", 100_usize)?.clamp(1, ENTRIES_MAX);
    // Start at the greatest of `from` (inclusive), the successor of `after`, and the prefix. With none of
    // them, that is `\0`, the smallest key.
    let mut cursor = query.bytes("from")?.max([query.bytes("after")?, vec![0]].concat()).max(prefix.clone());
    let mut list = List { more: true, ..List::default() };
    let mut revision = 0;
    // Set if the last listed folder may continue beyond the range response that it appeared in. The value is
    // the number of keys from that folder's first key to the end of the prefix. The next range request starts
    // after the folder, so this value minus that response's `count` is the folder's size.
    let mut open_folder = None;
    for read in 0..READS_MAX {
        let is_full = list.keys.len() == limit;
        if !list.more || (is_full && open_folder.is_none()) {
            break;
        }
        let request = RangeRequest {
            key: cursor.clone().into(),
            range_end: end_of(&prefix).into(),
            limit: if folds { BATCH } else { limit as i64 },
            keys_only: true,
            revision,
            serializable: list.maybe_old,
            ..RangeRequest::default()
        };
        let (batch, maybe_old) = match range(&site, &req.caller, name, request).await {
            Ok(found) => found,
            Err(status) if wants_user(&status) => return Ok(Json(List { login: true, ..List::default() })),
            Err(status) if read > 0 && status.code() == Code::ResourceExhausted => break,
            Err(status) => return Err(keyspace_error(status)),
        };
        if read == 0 {
            revision = batch.header.as_ref().map_or(0, |header| header.revision);
            list.count = batch.count;
        }
        list.maybe_old |= maybe_old;
        if let (Some(remaining), Some(folder)) = (open_folder.take(), list.keys.last_mut()) {
            folder.count = Some(remaining - batch.count);
        }
        let mut rest = &batch.kvs[..];
        while let Some(first) = rest.first().filter(|_| list.keys.len() < limit) {
            let Some(folder) = folder_of(&first.key, &prefix).filter(|_| folds) else {
                list.keys.push(Entry { key: encode(&first.key), folder: false, count: None });
                (cursor, rest) = ([&first.key[..], &[0]].concat(), &rest[1..]);
                continue;
            };
            let inside = rest.iter().take_while(|kv| kv.key.starts_with(folder)).count();
            if inside == rest.len() && batch.more {
                open_folder = Some(batch.count - (batch.kvs.len() - rest.len()) as i64);
            }
            let count = open_folder.is_none().then_some(inside as i64);
            list.keys.push(Entry { key: encode(folder), folder: true, count });
            (cursor, rest) = (end_of(folder), &rest[inside..]);
        }
        list.more = batch.more || !rest.is_empty();
    }
    list.next = list.more.then(|| encode(&cursor));
    Ok(Json(list))
}
