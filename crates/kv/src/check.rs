//! Validates requests before anything is proposed. The checks are pure functions of the request, and apply
//! etcd's rules in etcd's order.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use pontoon_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::error::EtcdError;
use crate::mvcc::records::KEY_BYTES_MAX;

/// The limits on requests. A store checks them before it proposes a command and never when it applies one, so the stores of a
/// cluster may have different limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The largest request, in bytes of its encoding. etcd's default is 1.5 MiB, and its clients are built around it.
    pub request_bytes_max: usize,
    /// The maximum number of operations (and comparisons) in one transaction. Nested transactions count along
    /// the deepest path. etcd's default is 128.
    pub txn_ops_max: usize,
    /// The size ([`Keyspace::size_bytes`](crate::Keyspace::size_bytes)) above which a keyspace rejects puts; `None`: no
    /// quota. etcd's default is 2 GiB.
    pub quota_bytes: Option<u64>,
    /// The interval of progress notifications. Default 5 s. A shorter one sends more messages to idle watchers; with a longer one
    /// a watcher that reconnects replays more history.
    pub watch_progress_interval: Duration,
    /// The maximum number of watchers on one stream. Default: 65,536, because clients put all their watchers
    /// on a few streams, often one.
    pub stream_watchers_max: usize,
    /// The maximum number of watchers on a store. Default: 262,144, which takes a few hundred megabytes. A
    /// watcher counts once more for each KiB of its `key` and `range_end`.
    pub watchers_max: usize,
    /// The lifetime of a login token. Default one day. A shorter one cuts off clients that do not log in again; a longer one keeps
    /// a stolen token valid for longer.
    pub auth_token_ttl: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            request_bytes_max: 3 * 512 * 1024,
            txn_ops_max: 128,
            quota_bytes: Some(2 << 30),
            watch_progress_interval: Duration::from_secs(5),
            stream_watchers_max: 1 << 16,
            watchers_max: 1 << 18,
            auth_token_ttl: Duration::from_secs(24 * 3600),
        }
    }
}

impl Limits {
    /// Returns whether a keyspace of `size` bytes may grow by `more`.
    pub(crate) fn fits_quota(&self, size: u64, more: u64) -> bool {
        self.quota_bytes.is_none_or(|quota| size.saturating_add(more) <= quota)
    }

    /// Returns whether a keyspace of `size` bytes uses more than 15/16 of its quota. Only then does a rejected
    /// write raise the NOSPACE alarm; below that, the write was just too large. The alarm clears only below
    /// this threshold, so that it does not flap with each request.
    pub(crate) fn is_full(&self, size: u64) -> bool {
        self.quota_bytes.is_some_and(|quota| size > quota / 16 * 15)
    }

    /// Checks the encoded size of a request.
    ///
    /// # Errors
    /// The request is over the limit.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), EtcdError> {
        if bytes > self.request_bytes_max { Err(EtcdError::RequestTooLarge) } else { Ok(()) }
    }
}

pub(crate) fn check_range(r: &RangeRequest) -> Result<(), EtcdError> {
    if r.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    if SortOrder::try_from(r.sort_order).is_err() || SortTarget::try_from(r.sort_target).is_err() {
        return Err(EtcdError::InvalidSortOption);
    }
    Ok(())
}

/// Checks the length of a key. etcd limits only the size of the request, but our engine also limits keys. The
/// check is repeated when the command is applied.
pub(crate) fn check_key_len(key: &[u8]) -> Result<(), EtcdError> {
    if key.len() > KEY_BYTES_MAX { Err(EtcdError::RequestTooLarge) } else { Ok(()) }
}

pub(crate) fn check_put(r: &PutRequest) -> Result<(), EtcdError> {
    if r.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    if r.ignore_value && !r.value.is_empty() {
        return Err(EtcdError::ValueProvided);
    }
    if r.ignore_lease && r.lease != 0 {
        return Err(EtcdError::LeaseProvided);
    }
    check_key_len(&r.key)
}

pub(crate) fn check_delete_range(r: &DeleteRangeRequest) -> Result<(), EtcdError> {
    if r.key.is_empty() { Err(EtcdError::EmptyKey) } else { Ok(()) }
}

pub(crate) fn check_txn(r: &TxnRequest, ops_max: usize) -> Result<(), EtcdError> {
    check_ops(r, ops_max)?;
    written(&r.success)?;
    written(&r.failure)?;
    Ok(())
}

fn check_ops(r: &TxnRequest, ops_max: usize) -> Result<(), EtcdError> {
    let ops = r.compare.len().max(r.success.len()).max(r.failure.len());
    // Subtract this transaction's operations from the limit on operations. Each nested transaction may have as
    // many as remain.
    let left = ops_max.checked_sub(ops).ok_or(EtcdError::TooManyOps)?;
    if r.compare.iter().any(|c| c.key.is_empty()) {
        return Err(EtcdError::EmptyKey);
    }
    for op in r.success.iter().chain(&r.failure) {
        match &op.request {
            Some(Request::RequestRange(r)) => check_range(r)?,
            Some(Request::RequestPut(r)) => check_put(r)?,
            Some(Request::RequestDeleteRange(r)) => check_delete_range(r)?,
            Some(Request::RequestTxn(r)) => check_ops(r, left)?,
            // etcd returns "key not found" for a transaction operation that has no request.
            None => return Err(EtcdError::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that one branch of a transaction writes.
#[derive(Default)]
struct Written<'a> {
    puts: HashSet<&'a [u8]>,
    deleted_keys: HashSet<&'a [u8]>,
    /// The key ranges that the transaction branch deletes: disjoint, half-open, and keyed by their start. As
    /// in etcd, an end of one zero byte is taken literally here, so a deletion of all keys from some key on
    /// overlaps nothing.
    deleted_ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Written<'a> {
    fn put(&mut self, key: &'a [u8], may_repeat: &HashSet<&[u8]>) -> Result<(), EtcdError> {
        let repeats = self.puts.contains(key) && !may_repeat.contains(key);
        let in_range = self.last_range_up_to(key).is_some_and(|(_, end)| key < end);
        if repeats || in_range || self.deleted_keys.contains(key) {
            return Err(EtcdError::DuplicateKey);
        }
        self.puts.insert(key);
        Ok(())
    }

    fn last_range_up_to(&self, key: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        self.deleted_ranges.range::<&[u8], _>(..=key).next_back().map(|(start, end)| (*start, *end))
    }

    /// Adds a range, and merges it with those that it touches.
    fn delete_range(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        if start >= end {
            return;
        }
        while let Some((from, to)) = self.last_range_up_to(end).filter(|(_, to)| *to >= start) {
            self.deleted_ranges.remove(from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.deleted_ranges.insert(start, end);
    }

    fn add_deletions(&mut self, nested: Self) {
        self.deleted_keys.extend(nested.deleted_keys);
        for (start, end) in nested.deleted_ranges {
            self.delete_range(start, end);
        }
    }
}

/// Rejects a branch that writes a key twice. It checks the branch's own deletions first, then its nested transactions, then its own
/// puts. Both branches of a nested transaction may write the same key, because only one of them runs.
fn written(ops: &[RequestOp]) -> Result<Written<'_>, EtcdError> {
    let mut all = Written::default();
    for op in ops {
        match &op.request {
            Some(Request::RequestDeleteRange(r)) if r.range_end.is_empty() => {
                _ = all.deleted_keys.insert(&r.key);
            }
            Some(Request::RequestDeleteRange(r)) => all.delete_range(&r.key, &r.range_end),
            _ => {}
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(r)) = &op.request {
            let success = written(&r.success)?;
            let failure = written(&r.failure)?;
            for key in &success.puts {
                all.put(key, &HashSet::new())?;
            }
            for key in &failure.puts {
                all.put(key, &success.puts)?;
            }
            all.add_deletions(success);
            all.add_deletions(failure);
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(r)) = &op.request {
            all.put(&r.key, &HashSet::new())?;
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> RequestOp {
        RequestOp { request: Some(Request::RequestPut(PutRequest { key: key.into(), ..Default::default() })) }
    }

    fn delete(key: &'static str, range_end: &'static str) -> RequestOp {
        let r = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        RequestOp { request: Some(Request::RequestDeleteRange(r)) }
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        RequestOp { request: Some(Request::RequestTxn(TxnRequest { compare: vec![], success, failure })) }
    }

    fn check(success: Vec<RequestOp>) -> Result<(), EtcdError> {
        check_txn(&TxnRequest { compare: vec![], success, failure: vec![] }, 128)
    }

    #[test]
    fn the_quota_leaves_a_margin_to_the_alarm() {
        let limits = Limits { quota_bytes: Some(1600), ..Limits::default() };
        assert!(limits.fits_quota(1600, 0) && !limits.fits_quota(1600, 1) && !limits.fits_quota(1, u64::MAX));
        assert!(limits.is_full(1501) && !limits.is_full(1500));
        let none = Limits { quota_bytes: None, ..limits };
        assert!(none.fits_quota(u64::MAX, u64::MAX) && !none.is_full(u64::MAX));
    }

    #[test]
    fn duplicate_keys() {
        let duplicate = Err(EtcdError::DuplicateKey);
        assert_eq!(check(vec![put("a"), put("b")]), Ok(()));
        assert_eq!(check(vec![put("a"), put("a")]), duplicate);
        assert_eq!(check(vec![put("a"), delete("a", "")]), duplicate);
        assert_eq!(check(vec![put("a"), delete("b", "")]), Ok(()));
        assert_eq!(check(vec![put("b"), delete("a", "c")]), duplicate);
        assert_eq!(check(vec![put("c"), delete("a", "c")]), Ok(()));
        // Deletions may overlap each other.
        assert_eq!(check(vec![delete("a", "c"), delete("b", "d")]), Ok(()));
        let merged = |key| {
            check(vec![delete("d", "e"), delete("b", "c"), delete("a", "f"), delete("g", "h"), put(key)])
        };
        assert_eq!(
            ["a", "c", "e", "f", "g", "h"].map(|key| merged(key).is_ok()),
            [false, false, false, true, false, true]
        );
        // The range end "\0" is taken literally here, as in etcd, so the deleted range is empty and does not
        // contain "b".
        assert_eq!(check(vec![put("b"), delete("a", "\0")]), Ok(()));
        assert_eq!(check(vec![nested(vec![put("a")], vec![put("a")])]), Ok(()));
        assert_eq!(check(vec![nested(vec![put("a")], vec![]), put("a")]), duplicate);
        assert_eq!(check(vec![nested(vec![], vec![delete("a", "c")]), put("b")]), duplicate);
        assert_eq!(check(vec![nested(vec![put("a")], vec![]), nested(vec![], vec![put("a")])]), duplicate);
    }

    #[test]
    fn operations_are_bounded_along_the_deepest_path() {
        assert_eq!(check(vec![delete("a", ""); 128]), Ok(()));
        assert_eq!(check(vec![delete("a", ""); 129]), Err(EtcdError::TooManyOps));
        assert_eq!(check(vec![nested(vec![delete("a", ""); 127], vec![])]), Ok(()));
        assert_eq!(check(vec![nested(vec![delete("a", ""); 128], vec![])]), Err(EtcdError::TooManyOps));
        assert_eq!(check(vec![RequestOp { request: None }]), Err(EtcdError::KeyNotFound));
        assert_eq!(check(vec![put("")]), Err(EtcdError::EmptyKey));
    }

    #[test]
    fn single_requests() {
        let r = PutRequest { key: "a".into(), value: "v".into(), ignore_value: true, ..Default::default() };
        assert_eq!(check_put(&r), Err(EtcdError::ValueProvided));
        let r = PutRequest { key: "a".into(), lease: 1, ignore_lease: true, ..Default::default() };
        assert_eq!(check_put(&r), Err(EtcdError::LeaseProvided));
        let r = PutRequest { key: vec![b'k'; KEY_BYTES_MAX + 1].into(), ..Default::default() };
        assert_eq!(check_put(&r), Err(EtcdError::RequestTooLarge));
        let r = RangeRequest { key: "a".into(), sort_order: 9, ..Default::default() };
        assert_eq!(check_range(&r), Err(EtcdError::InvalidSortOption));
        assert_eq!(check_delete_range(&DeleteRangeRequest::default()), Err(EtcdError::EmptyKey));
    }
}
