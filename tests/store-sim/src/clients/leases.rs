//! Leases that are renewed, and then revoked or abandoned. Only the gateway relays renewals, so they go to the leader.

use std::time::Duration;

use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
};
use tokio::time::sleep;
use tonic::{Response, Status};

use super::writes;
use crate::history::{Change, Write};
use crate::tenant::{Connection, Tenant};

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.unsigned_abs())
}

/// Grants a lease, attaches two keys, and renews it a few times.
pub(super) async fn hold(tenant: &Tenant) {
    let world = tenant.world();
    let Ok((id, ttl)) = grant(&tenant.connect().await).await else { return };
    for _ in 0..world.random(|rng| rng.below(5)) {
        // Some renewals arrive just before or after the expiry.
        sleep(world.millis(0, ttl.as_millis() as u64 * 11 / 10)).await;
        match renew(&tenant.connect_to_leader().await, id).await {
            Ok(true) => world.event("lease renewed", format_args!("{} lease {id}", tenant.name)),
            Ok(false) => return world.event("lease expired", format_args!("{} lease {id}", tenant.name)),
            Err(_) => {}
        }
    }
    if world.chance(300) {
        let connection = tenant.connect().await;
        tenant.ledger().lease_revoked(id);
        let mut client = LeaseClient::new(connection.services.etcd.lease());
        // If the revocation fails, the lease expires.
        let _ = connection.call(client.lease_revoke(connection.request(LeaseRevokeRequest { id }))).await;
    }
}

async fn grant(connection: &Connection<'_>) -> Result<(i64, Duration), Status> {
    let (tenant, world) = (connection.tenant, connection.tenant.world());
    let request = LeaseGrantRequest { ttl: world.random(|rng| rng.between(2, 4)) as i64, id: 0 };
    let (mut client, sent) = (LeaseClient::new(connection.services.etcd.lease()), world.now());
    let granted = connection.call(client.lease_grant(connection.request(request))).await?;
    let (id, ttl) = (granted.id, seconds(granted.ttl));
    world.event("lease granted", format_args!("{} lease {id} for {ttl:?}", tenant.name));
    tenant.check(|ledger| ledger.lease_renewed(id, sent + ttl));
    let value = tenant.ledger().next_value(8);
    let put = |n| Change::Put { key: format!("/leases/{id}/{n}").into(), value: value.clone(), lease: id };
    writes::send(connection, Write { condition: None, changes: vec![put(0), put(1)] }).await?;
    Ok((id, ttl))
}

/// Renews a lease, and returns whether it still exists.
async fn renew(connection: &Connection<'_>, id: i64) -> Result<bool, Status> {
    let (tenant, sent) = (connection.tenant, connection.tenant.world().now());
    let mut client = LeaseClient::new(connection.services.etcd.lease());
    let request = connection.request(tokio_stream::once(LeaseKeepAliveRequest { id }));
    let renew =
        async { client.lease_keep_alive(request).await?.into_inner().message().await.map(Response::new) };
    let ttl = connection.call(renew).await?.ok_or_else(|| Status::unavailable("no response"))?.ttl;
    tenant.check(|ledger| match ttl {
        0 => ledger.lease_ended(id, tenant.world().now()),
        _ => ledger.lease_renewed(id, sent + seconds(ttl)),
    });
    Ok(ttl > 0)
}

/// Returns the number of leases in the keyspace.
pub(crate) async fn count(connection: &Connection<'_>) -> Result<usize, Status> {
    let mut client = LeaseClient::new(connection.services.etcd.lease());
    Ok(connection.call(client.lease_leases(connection.request(LeaseLeasesRequest {}))).await?.leases.len())
}
