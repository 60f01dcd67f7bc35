//! Reads and paged lists, at the current revision or an earlier one.

use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use tonic::{Code, Status};

use super::random_range;
use crate::history::KeyRange;
use crate::ledger::{COMPACTION, Claim, LINEARIZABLE, ensure};
use crate::tenant::Connection;

pub(super) async fn random(connection: &Connection<'_>) -> Result<(), Status> {
    let world = connection.tenant.world();
    let KeyRange { start, end } = random_range(world);
    let observed = connection.tenant.ledger().observed;
    let past = (observed - world.random(|rng| rng.below(40)) as i64).max(1);
    let request = RangeRequest {
        key: start,
        range_end: end,
        revision: if world.chance(200) { past } else { 0 },
        limit: if world.chance(300) { 7 } else { 0 },
        serializable: world.chance(200),
        ..RangeRequest::default()
    };
    list(connection, request).await
}

/// Reads all keys linearizably.
pub(crate) async fn all(connection: &Connection<'_>) -> Result<(), Status> {
    let KeyRange { start, end } = KeyRange::all();
    list(connection, RangeRequest { key: start, range_end: end, ..RangeRequest::default() }).await
}

/// Reads all pages of a range at one revision, and checks them.
async fn list(connection: &Connection<'_>, mut request: RangeRequest) -> Result<(), Status> {
    let (tenant, store) = (connection.tenant, connection.process.store);
    let mut client = KvClient::new(connection.services.etcd.kv_with_lists());
    loop {
        let (wanted, is_linearizable) = (request.revision, !request.serializable);
        let (observed, compacted) = {
            let ledger = tenant.ledger();
            (ledger.observed, ledger.compacted)
        };
        let page = connection.call(client.range(connection.request(request.clone()))).await;
        let page = page.inspect_err(|status| {
            // A serializable read may also fail because its replica does not have the revision yet.
            if status.code() == Code::OutOfRange && is_linearizable {
                tenant.check(|ledger| {
                    let detail = || format!("store {store} refused revision {wanted}: {}", status.message());
                    ensure((1..ledger.compaction_requested).contains(&wanted), COMPACTION, detail)
                });
            }
        })?;
        let current = page.header.unwrap_or_default().revision;
        let revision = if wanted == 0 { current } else { wanted };
        tenant.world().event("read", format_args!("{} at store {store}, revision {revision}", tenant.name));
        let next_key = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], b"\0"].concat());
        tenant.check(|ledger| {
            ensure(!is_linearizable || (current >= observed && revision >= compacted), LINEARIZABLE, || {
                format!(
                    "store {store} read revision {revision} of {current}, but {observed} had been observed \
                     and {compacted} compacted"
                )
            })?;
            let (count, len) = (page.count as usize, page.kvs.len());
            let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
            ensure(len == count.min(limit) && page.more == (len < count), LINEARIZABLE, || {
                format!("store {store} returned {len} of {count} keys, with more = {}", page.more)
            })?;
            let range = KeyRange { start: request.key.clone(), end: request.range_end.clone() };
            ledger.claim(revision, Claim::Read { range, count, kvs: page.kvs })
        });
        let Some(next_key) = next_key else { return Ok(()) };
        (request.key, request.revision) = (next_key.into(), revision);
    }
}
