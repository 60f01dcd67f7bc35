//! Evaluates a range request on a consistent view of a keyspace's keys.

use bytes::Bytes;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::mvccpb::KeyValue;
use prost::Message as _;

use crate::error::{Fault, ResponseError, StoreError};
use crate::limits::responses::{KEY_OVERHEAD_BYTES, Meter};
use crate::mvcc::records::{self, Current, KeyRange};
use crate::mvcc::view::{Found, View};

/// A range response without its header.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Ranged {
    pub(crate) kvs: Vec<KeyValue>,
    pub(crate) more: bool,
    pub(crate) count: i64,
}

/// A key that may be in the response. Values are fetched last, only for the keys that remain.
struct Candidate {
    found: Found,
    kv: KeyValue,
    complete: bool,
}

/// The minimum number of keys that a sorted range read collects before it discards those beyond its limit.
const PRUNE_MIN: usize = 1024;

pub(crate) fn fetch(view: &impl View, found: Found, with_value: bool) -> Result<KeyValue, StoreError> {
    records::key_value(found.revision, &view.record(found.revision)?, with_value)
}

fn without_value(key: &[u8], current: &Current) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(key),
        create_revision: current.create,
        mod_revision: current.revision.main,
        version: current.version,
        value: Bytes::new(),
        lease: current.lease,
    }
}

/// Reads the first keys of a range in order: at most `keys_max`, and up to the one that reaches `bytes_max`. Also
/// returns whether more keys follow.
pub(crate) fn part(
    view: &impl View,
    range: KeyRange<'_>,
    keys_max: usize,
    bytes_max: usize,
    keys_only: bool,
) -> Result<(Vec<KeyValue>, bool), StoreError> {
    let (mut kvs, mut bytes, mut more) = (Vec::new(), 0, false);
    view.walk(range, &mut |key, found| {
        if kvs.len() >= keys_max || bytes >= bytes_max {
            more = true;
            return Ok(false);
        }
        let kv = match found.current {
            Some(current) if keys_only => without_value(key, &current),
            _ => fetch(view, found, !keys_only)?,
        };
        bytes += kv.encoded_len();
        kvs.push(kv);
        Ok(true)
    })?;
    Ok((kvs, more))
}

/// Counts the keys of a range.
pub(crate) fn count(view: &impl View, range: KeyRange<'_>) -> Result<i64, StoreError> {
    if let Some(count) = view.quick_count(range)? {
        return Ok(count);
    }
    let mut count = 0;
    view.walk(range, &mut |_, _| {
        count += 1;
        Ok(true)
    })?;
    Ok(count)
}

/// The memory that a key is charged in a response.
pub(crate) fn cost(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + KEY_OVERHEAD_BYTES
}

/// Charges one key and its value to the response's memory budget.
pub(crate) fn charged(kv: KeyValue, meter: &mut Meter) -> Result<KeyValue, ResponseError> {
    meter.add(cost(&kv)).map(|()| kv)
}

/// Reads all visible versions in a range of more than one key.
pub(crate) fn all(view: &impl View, range: KeyRange<'_>, meter: &mut Meter) -> Result<Vec<KeyValue>, Fault> {
    let (mut kvs, mut full) = (Vec::new(), Ok(()));
    view.walk(range, &mut |_, found| {
        let kv = fetch(view, found, true)?;
        full = charged(kv, meter).map(|kv| kvs.push(kv));
        Ok(full.is_ok())
    })?;
    full?;
    Ok(kvs)
}

/// Sorts the keys of a range response by `target`. As in etcd, ties stay in ascending key order, in both directions.
fn sort(candidates: &mut [Candidate], target: SortTarget, order: SortOrder) {
    if target == SortTarget::Key && order != SortOrder::Descend {
        return;
    }
    candidates.sort_by(|Candidate { kv: a, .. }, Candidate { kv: b, .. }| {
        let ascending = match target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        if order == SortOrder::Descend { ascending.reverse() } else { ascending }
    });
}

/// Drops the collected keys that the request's limit will cut off, so that a short list from a long range
/// needs little memory.
fn prune(
    candidates: &mut Vec<Candidate>,
    keep: usize,
    target: SortTarget,
    order: SortOrder,
    meter: &mut Meter,
) {
    sort(candidates, target, order);
    let bytes = candidates.drain(keep.min(candidates.len())..).map(|c| cost(&c.kv)).sum();
    meter.remove(bytes);
}

fn passes(r: &RangeRequest, modified: i64, created: i64) -> bool {
    (r.max_mod_revision == 0 || modified <= r.max_mod_revision)
        && (r.min_mod_revision == 0 || modified >= r.min_mod_revision)
        && (r.max_create_revision == 0 || created <= r.max_create_revision)
        && (r.min_create_revision == 0 || created >= r.min_create_revision)
}

/// Evaluates a request on `view`, which must be at the request's validated revision.
///
/// # Errors
/// The response exceeds the memory budget, or the engine fails.
pub(crate) fn evaluate(view: &impl View, r: &RangeRequest, meter: &mut Meter) -> Result<Ranged, Fault> {
    let range = KeyRange::new(&r.key, &r.range_end);
    let filtered = r.min_mod_revision != 0
        || r.max_mod_revision != 0
        || r.min_create_revision != 0
        || r.max_create_revision != 0;

    if let KeyRange::One(key) = range {
        let Some(found) = view.find(key)? else { return Ok(Ranged::default()) };
        let mut answer = Ranged { count: 1, ..Ranged::default() };
        if !r.count_only {
            let kv = fetch(view, found, !r.keys_only)?;
            if passes(r, kv.mod_revision, kv.create_revision) {
                answer.kvs.push(charged(kv, meter)?);
            }
        }
        return Ok(answer);
    }

    if r.count_only {
        return Ok(Ranged { count: count(view, range)?, ..Ranged::default() });
    }
    let mut count = 0i64;

    let order = SortOrder::try_from(r.sort_order).unwrap_or(SortOrder::None);
    let target = SortTarget::try_from(r.sort_target).unwrap_or(SortTarget::Key);
    let limit = usize::try_from(r.limit).unwrap_or(0);
    // Fetch one key beyond the limit, to learn whether there are more. A sorted or filtered request fetches all
    // keys, because the limit applies afterwards. As in etcd, a request with a sort target but no sort order is
    // limited first and sorted then.
    let fetch_max = if filtered || order != SortOrder::None || limit == 0 { usize::MAX } else { limit + 1 };
    let by_value = target == SortTarget::Value;
    // A sorted or filtered request collects more keys than its limit. Drop the surplus only when twice the
    // limit has been collected, which keeps the amortized cost low.
    let prune_at =
        if limit == 0 { usize::MAX } else { limit.saturating_add(1).saturating_mul(2).max(PRUNE_MIN) };
    let known = if fetch_max < usize::MAX { view.quick_count(range)? } else { None };
    let mut candidates: Vec<Candidate> = Vec::new();
    let mut full = Ok(());
    view.walk(range, &mut |key, found| {
        count += 1;
        if candidates.len() >= fetch_max {
            return Ok(known.is_none());
        }
        let candidate = match found.current {
            Some(current) if !by_value => {
                if !passes(r, current.revision.main, current.create) {
                    return Ok(true);
                }
                Candidate { found, kv: without_value(key, &current), complete: false }
            }
            _ => {
                let kv = fetch(view, found, by_value || !r.keys_only)?;
                if !passes(r, kv.mod_revision, kv.create_revision) {
                    return Ok(true);
                }
                Candidate { found, kv, complete: true }
            }
        };
        full = meter.add(cost(&candidate.kv));
        if full.is_err() {
            return Ok(false);
        }
        candidates.push(candidate);
        if candidates.len() >= prune_at {
            prune(&mut candidates, limit + 1, target, order, meter);
        }
        Ok(true)
    })?;
    full?;

    sort(&mut candidates, target, order);
    let more = limit > 0 && candidates.len() > limit;
    if more {
        candidates.truncate(limit);
    }
    let mut kvs = Vec::with_capacity(candidates.len());
    for c in candidates {
        let mut kv = if c.complete || r.keys_only {
            c.kv
        } else {
            let kv = fetch(view, c.found, true)?;
            meter.add(kv.value.len())?;
            kv
        };
        if r.keys_only {
            kv.value = Bytes::new();
        }
        kvs.push(kv);
    }
    Ok(Ranged { kvs, more, count: known.unwrap_or(count) })
}
