//! Calls between stores need only the peer transport: no client port, and no common clock.

use pontoon_harness::{Cluster, free_ports, retry};
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest,
};
use tokio_stream::StreamExt as _;

/// Puts, watches and renews a lease through each store, and asks each for the reports of all.
async fn every_store_serves(cluster: &Cluster) {
    for store in 0..cluster.stores.len() {
        let channel = cluster.tenant(store).channel().await;
        let watch = || async {
            let create =
                RequestUnion::CreateRequest(WatchCreateRequest { key: "k".into(), ..Default::default() });
            let requests = tokio_stream::once(WatchRequest { request_union: Some(create) })
                .chain(tokio_stream::pending());
            let mut events = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
            events.message().await?;
            cluster.put(store, "k", "v").await;
            Ok::<_, tonic::Status>(events.message().await?.map(|response| response.events.len()))
        };
        assert_eq!(retry("an event", || async { watch().await.map_err(|e| e.to_string()) }).await, Some(1));
        let renew = || async {
            let mut leases = LeaseClient::new(channel.clone());
            let id = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await?.into_inner().id;
            let mut responses =
                leases.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id })).await?.into_inner();
            Ok::<_, tonic::Status>(responses.message().await?.map(|response| response.ttl))
        };
        assert_eq!(
            retry("a renewal", || async { renew().await.map_err(|e| e.to_string()) }).await,
            Some(600)
        );
        cluster.run_until(store, &["status"], |status| {
            let stores = status.and_then(|status| status["stores"].as_array());
            stores.is_some_and(|stores| stores.iter().all(|store| store["version"].is_string()))
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_serve_although_their_client_addresses_are_closed_and_a_clock_is_off() {
    if !pontoon_testing::require(cfg!(debug_assertions), "a debug build") {
        return;
    }
    let closed = format!("--advertise-client=127.0.0.1:{}", free_ports(1)[0]);
    let mut cluster = Cluster::new_with_forwarding(&[&closed]).with_debug_server().started();
    every_store_serves(&cluster).await;

    let replicas = cluster.replicas().await;
    let without_replica = (0..5).find(|store| !replicas.contains(store)).expect("two have none");
    cluster.environment = vec![("PONTOON_CLOCK_SHIFT_SECONDS", "600")];
    cluster.kill(without_replica);
    cluster.restart(without_replica);
    every_store_serves(&cluster).await;
    let explained =
        cluster.run_until(0, &["explain", "tenant"], |it| it.is_some_and(|it| it["leader"].is_object()));
    assert!(
        explained["leader"]["reason"].as_str().is_some_and(|reason| reason.starts_with("leads")),
        "{explained}"
    );
}
