//! Leases on three real stores, while their leader dies.

use std::time::{Duration, Instant};

use pontoon_harness::{Cluster, PATIENCE, retry};
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, PutRequest,
};

async fn grant(cluster: &Cluster, i: usize, id: i64, ttl: i64) {
    let client = LeaseClient::new(cluster.tenant(i).channel().await);
    retry("grant", || {
        let mut client = client.clone();
        async move {
            match client.lease_grant(LeaseGrantRequest { ttl, id }).await {
                Err(e) if e.message() != "etcdserver: lease already exists" => Err(e.to_string()),
                _ => Ok(()),
            }
        }
    })
    .await;
    let kv = cluster.tenant(i).kv().await;
    retry("put", || {
        let mut kv = kv.clone();
        let put = PutRequest { key: format!("lease/{id:02}").into(), lease: id, ..PutRequest::default() };
        async move { kv.put(put).await.map(|_| ()).map_err(|e| e.to_string()) }
    })
    .await;
}

/// Sends one keep-alive through any store that responds, and returns the TTL.
async fn keep_alive(cluster: &Cluster, among: &[usize], id: i64) -> i64 {
    let start = Instant::now();
    loop {
        for &i in among {
            let mut client = LeaseClient::new(cluster.tenant(i).channel().await);
            let once = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
            if let Ok(answers) = client.lease_keep_alive(once).await
                && let Ok(Some(answer)) = answers.into_inner().message().await
            {
                return answer.ttl;
            }
        }
        assert!(start.elapsed() < PATIENCE, "no keep-alive comes through");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn is_there(cluster: &Cluster, i: usize, id: i64) -> bool {
    cluster.range(i, &format!("lease/{id:02}"), false).await.count == 1
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_outlive_their_leader_and_end_in_time() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();

    // Every store serves every lease, regardless of which store leads.
    for i in 0..3 {
        let id = i as i64 + 1;
        grant(&cluster, i, id, 600).await;
        for asked in 0..3 {
            assert_eq!(keep_alive(&cluster, &[asked], id).await, 600);
            let client = LeaseClient::new(cluster.tenant(asked).channel().await);
            let left = retry("time to live", || {
                let mut client = client.clone();
                let request = LeaseTimeToLiveRequest { id, keys: true };
                async move { client.lease_time_to_live(request).await.map_err(|e| e.to_string()) }
            })
            .await
            .into_inner();
            assert!(left.ttl > 500 && left.granted_ttl == 600, "{left:?}");
            assert_eq!(left.keys, [format!("lease/{id:02}")]);
        }
    }

    // A follower forwards more renewals of one stream than may be in flight. Lease 4 does not exist.
    let ids = (1..=4).cycle().take(2500);
    let mut client = LeaseClient::new(cluster.tenant(others[0]).channel().await);
    let requests: Vec<_> = ids.clone().map(|id| LeaseKeepAliveRequest { id }).collect();
    let mut answers =
        client.lease_keep_alive(tokio_stream::iter(requests)).await.expect("opens").into_inner();
    for id in ids {
        let answer = answers.message().await.expect("renewed").expect("a response");
        assert_eq!((answer.id, answer.ttl), (id, if id == 4 { 0 } else { 600 }));
    }

    // Grant two short leases before the leader dies. Lease 10 is kept alive, and lease 11 is not.
    grant(&cluster, others[0], 10, 30).await;
    grant(&cluster, others[0], 11, 3).await;
    assert_eq!(keep_alive(&cluster, &others, 10).await, 30);
    cluster.kill(leader);
    assert_eq!(keep_alive(&cluster, &others, 10).await, 30, "the lease ended with its leader");
    assert!(is_there(&cluster, others[1], 10).await);
    // Lease 11, which gets no keep-alives, expires and its key is deleted. Leases with a long TTL remain,
    // also across a restart of all stores.
    let start = Instant::now();
    while is_there(&cluster, others[0], 11).await {
        assert!(start.elapsed() < PATIENCE, "a lease never ended");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for i in others {
        cluster.kill(i);
    }
    cluster.restart_all();
    for id in 1..=3 {
        assert_eq!(keep_alive(&cluster, &[0, 1, 2], id).await, 600);
        assert!(is_there(&cluster, 0, id).await);
    }
    cluster.equal_hashes().await;
}
