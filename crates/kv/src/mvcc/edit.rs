//! Puts and deletions, alone or in a transaction.

use pontoon_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, ResponseHeader,
};

use crate::check::check_key_len;
use crate::error::{EtcdError, Fault};
use crate::mvcc::range;
use crate::mvcc::records::{KEY_BYTES_MAX, KeyRange};
use crate::mvcc::writer::Writer;

pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

/// Checks the preconditions of a put, before any part of its command is applied.
pub(crate) fn validate_put(w: &Writer, r: &PutRequest) -> Result<(), Fault> {
    if r.key.is_empty() {
        return Err(EtcdError::EmptyKey.into());
    }
    check_key_len(&r.key)?;
    if (r.ignore_value || r.ignore_lease) && w.find(&r.key)?.is_none() {
        return Err(EtcdError::KeyNotFound.into());
    }
    if r.lease != 0 && !w.lease_exists(r.lease)? {
        return Err(EtcdError::LeaseNotFound.into());
    }
    Ok(())
}

pub(crate) fn put(w: &mut Writer, r: &PutRequest) -> Result<PutResponse, Fault> {
    if r.lease != 0 || r.ignore_value || r.ignore_lease {
        validate_put(w, r)?;
    } else if r.key.is_empty() {
        return Err(EtcdError::EmptyKey.into());
    } else {
        check_key_len(&r.key)?;
    }
    put_validated(w, r)
}

/// Writes a put that has passed [`validate_put`].
pub(crate) fn put_validated(w: &mut Writer, r: &PutRequest) -> Result<PutResponse, Fault> {
    let old = w.find(&r.key)?;
    let mut prev_kv = None;
    let mut value = r.value.clone();
    let mut lease = r.lease;
    if let Some(old) = old {
        if r.ignore_value || (r.prev_kv && w.wants_reply) {
            let kv = w.key_value(old.revision)?;
            if r.ignore_value {
                value = kv.value.clone();
            }
            if r.prev_kv && w.wants_reply {
                prev_kv = w.replying(|_, meter| Ok(range::charged(kv, meter)?))?;
            }
        }
        if r.ignore_lease {
            lease = old.lease;
        }
    }
    w.put(&r.key, &value, lease, old);
    if r.ignore_value {
        w.note_kept_value(value.len())?;
    }
    Ok(PutResponse { header: header(w.revision()), prev_kv })
}

pub(crate) fn delete_range(w: &mut Writer, r: &DeleteRangeRequest) -> Result<DeleteRangeResponse, Fault> {
    if r.key.is_empty() {
        return Err(EtcdError::EmptyKey.into());
    }
    let range = KeyRange::new(&r.key, &r.range_end);
    let mut prev_kvs = Vec::new();
    let mut deleted = 0;
    if let KeyRange::One(key) = range {
        if key.len() <= KEY_BYTES_MAX
            && let Some(old) = w.find(&r.key)?
        {
            if r.prev_kv && w.wants_reply {
                let kv = w.key_value(old.revision)?;
                prev_kvs.extend(w.replying(|_, meter| Ok(range::charged(kv, meter)?))?);
            }
            w.delete(&r.key, old);
            deleted = 1;
        }
    } else {
        if r.prev_kv && w.wants_reply {
            prev_kvs = w.replying(|w, meter| range::all(&w.working(), range, meter))?.unwrap_or_default();
        }
        deleted = w.delete_range(range)?;
    }
    Ok(DeleteRangeResponse { header: header(w.revision()), deleted, prev_kvs })
}
