//! The rate at which one stream renews leases.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use pontoon_harness::Proxy;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use tonic::transport::{Channel, Endpoint};

use crate::args::ClusterArguments;
use crate::cluster::{Cluster, STORES};
use crate::leader::leader_of;

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(20);
const LEASES: usize = 600;

/// Grants leases, and returns the median of three seconds of renewing them as fast as possible.
pub(super) async fn per_second(channel: &Channel) -> anyhow::Result<u64> {
    let grant =
        async |_| LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { ttl: 10, id: 0 }).await;
    let ids: Vec<_> =
        try_join_all((0..LEASES).map(grant)).await?.iter().map(|lease| lease.get_ref().id).collect();
    let requests = tokio_stream::iter(ids.into_iter().cycle().map(|id| LeaseKeepAliveRequest { id }));
    let mut responses = LeaseClient::new(channel.clone()).lease_keep_alive(requests).await?.into_inner();
    let (began, mut counts) = (Instant::now(), [0; 3]);
    while let Some(count) = counts.get_mut(began.elapsed().as_secs() as usize) {
        ensure!(
            responses.message().await?.context("the stream has ended")?.ttl > 0,
            "a renewed lease has expired"
        );
        *count += 1;
    }
    counts.sort_unstable();
    Ok(counts[1])
}

/// Prints the rates of three members of etcd, without TLS.
pub(super) async fn print_of_etcd(etcd: &Path) -> anyhow::Result<()> {
    let mut cluster = Cluster::prepare(&ClusterArguments {
        pontoon: None,
        etcd: Some(etcd.to_owned()),
        election_timeout_ms: 1000,
        dir: None,
        keep: false,
        first_port: None,
        store_flag: Vec::new(),
    })?;
    let (mut proxies, mut members) = (Vec::new(), Vec::new());
    for member in &mut cluster.stores {
        let proxy = Proxy::start(vec![member.peer_address()]).await;
        proxy.set_round_trip(ROUND_TRIP);
        member.flags.push(format!("--initial-advertise-peer-urls=http://{}", proxy.address));
        members.push(format!("{}=http://{}", member.name, proxy.address));
        proxies.push(proxy);
    }
    cluster.add_flags([format!("--initial-cluster={}", members.join(","))]);
    cluster.launch().await?;
    let leader = leader_of(&cluster.clients()).await?;
    for (role, member) in [("leader", leader), ("follower", (leader + 1) % STORES)] {
        let channel =
            Endpoint::from_shared(format!("http://{}", cluster.clients()[member]))?.connect().await?;
        println!("renewals/s at etcd's {role}: {}", per_second(&channel).await?);
    }
    Ok(())
}
