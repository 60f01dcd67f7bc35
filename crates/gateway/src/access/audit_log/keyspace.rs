//! The keyspace of the audit log: its creation, its settings and its retention.

use std::time::{Duration, SystemTime};

use pontoon_cluster::change_registry;
use pontoon_node::Node;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest};
use pontoon_proto::v1::KeyspaceLimits;
use pontoon_registry::meta_command::{Change, CloseGroup, CreateGroup, LimitGroup};
use pontoon_registry::{AUDIT_NAME, GroupKind, Registry, VOTERS_MAX, kept_limits};
use tonic::Status;

use super::format::{Class, key_at};
use crate::listener::server::InternalKv;

/// The storage quota of the audit keyspace. A full audit log would block every change to the cluster, so
/// `--quota-backend-bytes` must not apply; retention bounds the size.
const STORAGE_BYTES: u64 = 1 << 40;

/// Retention per class: the number of newest records to keep, and the minimum age for deletion. The minimum
/// age stops an operator from pushing a change out of the log by making many harmless ones.
const RETENTION: [(Class, i64, Duration); 7] = [
    (Class::Change, 10_000, Duration::from_secs(30 * 86_400)),
    (Class::Access, 100_000, Duration::ZERO),
    (Class::Refused, 10_000, Duration::ZERO),
    (Class::Unauthenticated, 10_000, Duration::ZERO),
    (Class::ClusterEvent, 10_000, Duration::ZERO),
    (Class::ChangeEvent, 10_000, Duration::ZERO),
    (Class::TenantEvent, 10_000, Duration::ZERO),
];
/// The maximum number of audit records of one class that one retention pass deletes.
const DELETED_MAX: i64 = 10_000;

/// Creates the audit keyspace if it is missing. An existing one is made private and has its limits reset,
/// because a restore or an earlier version may have changed both.
pub(super) async fn prepare(node: &Node, registry: &Registry) -> Result<(), Status> {
    let change =
        async |change| change_registry(node, change).await.map_err(|e| Status::unavailable(e.to_string()));
    let (group, limits) = if let Some(known) = registry.group_named(AUDIT_NAME) {
        if !registry.is_closed(known.id()) && registry.operators.ask_for_login() {
            change(Change::CloseGroup(CloseGroup { group: known.group, open: false })).await?;
        }
        (known.group, known.limits)
    } else {
        let create = CreateGroup {
            name: AUDIT_NAME.to_owned(),
            kind: GroupKind::Kv as i32,
            replicas: 0,
            wished: u32::try_from(VOTERS_MAX).unwrap_or(u32::MAX),
        };
        let reply = change(Change::CreateClosedGroup(create)).await?;
        if !reply.is_done() {
            // If a concurrent audit write has created the keyspace meanwhile, the next attempt finds it.
            return Err(Status::unavailable(reply.error));
        }
        (reply.group, None)
    };
    // The audit keyspace's limits. The value zero removes a limit.
    let wanted = KeyspaceLimits {
        storage_bytes: Some(STORAGE_BYTES),
        requests_per_second: Some(0),
        bytes_per_second: Some(0),
        list_bytes: Some(0),
        watches: Some(0),
        leases: Some(0),
        connections: Some(0),
        class: Some(0),
        ..KeyspaceLimits::default()
    };
    if limits != kept_limits(&wanted) {
        change(Change::LimitGroup(LimitGroup { group, change: wanted })).await?;
    }
    Ok(())
}

/// Returns `[start, end, cutoff]`: the key range of a class, and the key below which its records are old
/// enough to delete.
fn range(class: Class, age_min: Duration, now: SystemTime) -> [String; 3] {
    let prefix = class.prefix();
    let cutoff = key_at(class, now.checked_sub(age_min).unwrap_or(SystemTime::UNIX_EPOCH));
    [format!("{prefix}0"), format!("{prefix}g"), cutoff]
}

/// Deletes the records that retention no longer covers at `now_ms`.
pub(super) async fn trim(client: &mut KvClient<InternalKv>, now_ms: u64) -> Result<(), Status> {
    for (class, kept, age_min) in RETENTION {
        let [start, end, cutoff] =
            range(class, age_min, SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms));
        let all = RangeRequest { key: start.into(), range_end: end.into(), ..RangeRequest::default() };
        let counted = client.range(RangeRequest { count_only: true, ..all.clone() }).await?.into_inner();
        if counted.count <= kept {
            continue;
        }
        let oldest = RangeRequest {
            range_end: cutoff.into(),
            limit: (counted.count - kept).min(DELETED_MAX),
            keys_only: true,
            // Read at the revision at which the records were counted, because another store may be deleting
            // old records concurrently.
            revision: counted.header.map_or(0, |header| header.revision),
            ..all.clone()
        };
        let Some(last) = client.range(oldest).await?.into_inner().kvs.pop() else { continue };
        let range_end = [&last.key[..], &[0]].concat().into();
        let delete = DeleteRangeRequest { key: all.key, range_end, ..DeleteRangeRequest::default() };
        let revision =
            client.delete_range(delete).await?.into_inner().header.map_or(0, |header| header.revision);
        client.compact(CompactionRequest { revision, ..CompactionRequest::default() }).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_of_one_class_never_covers_another_class_or_a_recent_change() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let days_ago = |class, days: u64| key_at(class, now - Duration::from_secs(days * 86_400));
        for (class, _, age_min) in RETENTION {
            let [start, end, cutoff] = range(class, age_min, now);
            for (other, ..) in RETENTION {
                let key = days_ago(other, 31);
                assert_eq!(start <= key && key < end, class == other, "{class:?} {other:?}");
                assert_eq!(start <= key && key < cutoff, class == other, "{class:?} {other:?}");
            }
            assert_eq!(days_ago(class, 29) < cutoff, class != Class::Change);
        }
    }
}
