//! Compactions, and comparisons of the replicas' hashes.

use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{CompactionRequest, HashKvRequest};
use tonic::Status;

use crate::tenant::{Connection, Tenant};

pub(super) async fn compact_or_hash(tenant: &Tenant) {
    if tenant.world().chance(500) {
        return compact(&tenant.connect().await).await;
    }
    let revision = tenant.ledger().observed.max(1);
    for connection in tenant.connections() {
        // The replica may be down, or may not have the revision.
        let _ = hash(&connection, revision).await;
    }
}

/// Compacts a recent revision that the history already has, so that the recording watcher can always resume.
async fn compact(connection: &Connection<'_>) {
    let (tenant, world) = (connection.tenant, connection.tenant.world());
    let revision = tenant.ledger().history.revision() - world.pick([0, 0, 3, 30]).unwrap_or_default();
    if revision <= tenant.ledger().compaction_requested {
        return;
    }
    tenant.ledger().compaction_requested = revision;
    let request = connection.request(CompactionRequest { revision, physical: world.chance(300) });
    if connection.call(KvClient::new(connection.services.etcd.kv()).compact(request)).await.is_ok() {
        world.event("compaction", format_args!("{} at revision {revision}", tenant.name));
        tenant.ledger().compacted = revision;
    }
}

/// Compares a replica's hash at `revision` with those that replicas have reported before.
pub(crate) async fn hash(connection: &Connection<'_>, revision: i64) -> Result<(), Status> {
    let (tenant, store) = (connection.tenant, connection.process.store);
    let mut client = MaintenanceClient::new(connection.services.etcd.maintenance());
    let response = connection.call(client.hash_kv(connection.request(HashKvRequest { revision }))).await?;
    tenant.check(|ledger| {
        if ledger.hash(revision, response.compact_revision, response.hash)? {
            tenant.world().event("hashes match", format_args!("{} at store {store}", tenant.name));
        }
        Ok(())
    });
    Ok(())
}
