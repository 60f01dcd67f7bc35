//! Applies the ongoing changes of a live import: the writes that its source, another keyspace or an etcd,
//! made after the initial snapshot.
//!
//! Changes keep their revisions, so duplicates from any sender are ignored. A change that arrives before its
//! predecessor is rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use pontoon_platform::time::Instant;
use pontoon_proto::v1::{Change, FollowRequest, FollowedLease, Place};
use prost::Message as _;

use crate::error::{EtcdError, Fault};
use crate::mvcc::control::Restore;
use crate::mvcc::records::{KEY_BYTES_MAX, Revision, Version};
use crate::mvcc::writer::{LEASES_MAX, Writer};

fn revision(place: Option<Place>) -> Revision {
    let Place { revision, number } = place.unwrap_or_default();
    Revision { main: revision, sub: number }
}

/// Applies an encoded batch of changes from the source of a live import, and returns the new progress of the
/// restore.
pub(super) fn execute(w: &mut Writer, changes: &Bytes, mut now: Restore) -> Result<Restore, Fault> {
    let request = FollowRequest::decode(changes.clone()).map_err(|_| EtcdError::RestorePiece)?;
    if let Some(replay) = &request.replay {
        return super::replay::execute(w, replay, now);
    }
    // Validate all changes of the request before writing any of them.
    let is_whole = |change: &Change| match change.deleted {
        true => {
            change.value.is_empty() && (change.create_revision, change.version, change.lease) == (0, 0, 0)
        }
        false => change.create_revision > 0 && change.version > 0,
    };
    let mut last = revision(request.after);
    let mut sound = last <= now.last.max(Revision { main: now.revision, sub: 0 });
    for change in &request.changes {
        let place = revision(change.place);
        sound &= last < place && (1..=KEY_BYTES_MAX).contains(&change.key.len()) && is_whole(change);
        last = place;
    }
    if !sound {
        return Err(EtcdError::RestorePiece.into());
    }
    let leases: BTreeMap<i64, i64> =
        request.leases.iter().map(|lease| (lease.id, lease.ttl_seconds)).collect();
    if !leases.is_empty() || request.all_leases {
        // Lease lookups read only committed state.
        w.commit()?;
        let mut new = Vec::new();
        for (&id, &ttl_seconds) in &leases {
            if ttl_seconds > 0 && !w.lease_exists(id)? {
                new.push((id, ttl_seconds));
            }
        }
        if w.lease_count() + new.len() as u64 > LEASES_MAX {
            return Err(EtcdError::TooManyLeases.into());
        }
        for (id, ttl_seconds) in new {
            w.grant(id, ttl_seconds);
        }
    }
    for change in &request.changes {
        let place = revision(change.place);
        if place <= now.last {
            continue;
        }
        let version = Version {
            deletion: change.deleted,
            create: change.create_revision,
            version: change.version,
            lease: change.lease,
            superseded: None,
            author: &[],
            key: &change.key,
            value: &change.value,
        };
        w.follow(place, &change.key, version)?;
        now.last = place;
    }
    if request.all_leases {
        for (id, _) in w.leases()? {
            if !leases.contains_key(&id) {
                w.revoke(id);
            }
        }
        let taken = Instant::now();
        let deadline = |lease: &FollowedLease| {
            let left = u64::try_from(lease.left_seconds).ok().filter(|left| *left > 0)?;
            Some((lease.id, taken.checked_add(Duration::from_secs(left))?))
        };
        w.lease_deadlines = request.leases.iter().filter_map(deadline).collect();
    }
    now.revision = now.revision.max(now.last.main);
    now.pieces += 1;
    w.meta.revision = now.revision;
    Ok(now)
}
