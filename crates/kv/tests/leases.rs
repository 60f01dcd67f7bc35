//! The Lease service over gRPC, with the clock of this machine.

use crate::support;

use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_kv::consensus::LeasesElsewhere;
use pontoon_node::ProposeError;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, RangeRequest,
};
use pontoon_proto::metadata::AS_LEADER;
use pontoon_raft_core::types::{GroupId, StoreId};
use support::{Running, STORE};
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

/// A timeout that is generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Client {
    lease: LeaseClient<Channel>,
    kv: KvClient<Channel>,
}

impl Client {
    async fn of(server: &Running) -> Self {
        let channel = server.channel().await;
        Self { lease: LeaseClient::new(channel.clone()), kv: KvClient::new(channel) }
    }

    async fn grant(&mut self, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
        self.lease.lease_grant(LeaseGrantRequest { ttl, id }).await.map(tonic::Response::into_inner)
    }

    async fn put(&mut self, key: &str, lease: i64) {
        let put = PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
        self.kv.put(put).await.unwrap();
    }

    async fn keys(&mut self) -> Vec<String> {
        let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
        let found = self.kv.range(all).await.unwrap().into_inner();
        found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
    }

    async fn ids(&mut self) -> Vec<i64> {
        let leases = self.lease.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
        leases.into_iter().map(|lease| lease.id).collect()
    }

    /// Returns a lease's remaining TTL, its granted TTL and its number of keys.
    async fn ttl(&mut self, id: i64) -> (i64, i64, usize) {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let r = self.lease.lease_time_to_live(request).await.unwrap().into_inner();
        assert_eq!(r.id, id);
        (r.ttl, r.granted_ttl, r.keys.len())
    }
}

fn refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, message: &str) {
    let status = result.unwrap_err();
    assert_eq!((status.code(), status.message()), (code, message));
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_granted_listed_and_revoked_as_in_etcd() {
    let server = Running::start().await;
    let mut client = Client::of(&server).await;
    let granted = client.grant(7, 100).await.unwrap();
    assert_eq!((granted.id, granted.ttl, granted.error.as_str()), (7, 100, ""));
    assert_eq!(granted.header.unwrap().member_id, STORE.0);
    refused(client.grant(7, 100).await, Code::FailedPrecondition, "etcdserver: lease already exists");
    refused(client.grant(8, 9_000_000_001).await, Code::OutOfRange, "etcdserver: too large lease TTL");
    // A short TTL is raised to the minimum that outlasts an election. With an id of zero, the server chooses one.
    let chosen = client.grant(0, 0).await.unwrap();
    assert!(chosen.id > 0 && chosen.ttl == 2, "{chosen:?}");
    assert_eq!(client.ids().await, [chosen.id, 7], "the lease that expires first is listed first");

    client.put("a", 7).await;
    client.put("b", 7).await;
    client.put("c", 0).await;
    let (left, granted, keys) = client.ttl(7).await;
    assert!((90..=100).contains(&left) && granted == 100 && keys == 2, "{left} {granted} {keys}");
    assert_eq!(client.ttl(99).await, (-1, 0, 0));

    client.lease.lease_revoke(LeaseRevokeRequest { id: 7 }).await.unwrap();
    assert_eq!(client.keys().await, ["c"]);
    let again = client.lease.lease_revoke(LeaseRevokeRequest { id: 7 }).await;
    refused(again, Code::NotFound, "etcdserver: requested lease not found");
    // Each keyspace has its own lease ids.
    let mut request = Request::new(LeaseGrantRequest { ttl: 100, id: 7 });
    request.metadata_mut().insert("pontoon-keyspace", "tenant".parse().unwrap());
    client.lease.lease_grant(request).await.unwrap();
    assert!(!client.ids().await.contains(&7));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_lives_while_it_is_kept_alive_and_takes_its_keys_with_it() {
    let server = Running::start().await;
    let mut client = Client::of(&server).await;
    client.grant(1, 2).await.unwrap();
    client.grant(2, 2).await.unwrap();
    let start = Instant::now();
    client.put("kept", 1).await;
    client.put("left", 2).await;

    let (requests, rx) = tokio::sync::mpsc::channel(1);
    let requests_of_stream = tokio_stream::wrappers::ReceiverStream::new(rx);
    let mut answers = client.lease.lease_keep_alive(requests_of_stream).await.unwrap().into_inner();
    let mut renewed_before = start;
    while client.keys().await.contains(&"left".to_owned()) {
        assert!(start.elapsed() < TIMEOUT, "a lease never ended");
        let asked = Instant::now();
        requests.send(LeaseKeepAliveRequest { id: 1 }).await.unwrap();
        let answer = answers.next().await.unwrap().unwrap();
        if asked.duration_since(renewed_before) < Duration::from_secs(2) {
            assert_eq!((answer.id, answer.ttl), (1, 2));
        }
        renewed_before = asked;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(start.elapsed() >= Duration::from_secs(2) - Duration::from_millis(100), "it ended early");
    assert_eq!(client.ttl(2).await.0, -1);

    // An unknown lease gets a TTL of zero, and the stream continues.
    for id in [2, 3] {
        requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
        let answer = answers.next().await.unwrap().unwrap();
        assert_eq!((answer.id, answer.ttl), (id, 0));
    }
    drop(requests);
    assert!(answers.next().await.is_none(), "the client ended the stream");
    while !client.keys().await.is_empty() {
        assert!(start.elapsed() < TIMEOUT, "a lease that nobody keeps alive never ended");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(client.ids().await, [0; 0]);
}

/// The leader has proposed a lease's expiry, and does not know yet whether it committed. A renewal must not succeed
/// meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_renewal_waits_for_the_outcome_of_the_expiry() {
    let server = Running::start().await;
    let mut client = Client::of(&server).await;
    client.grant(1, 2).await.unwrap();
    client.grant(2, 2).await.unwrap();
    server.consensus.0.lock().unwrap().propose_error = Some(ProposeError::TimedOut);
    tokio::time::sleep(Duration::from_secs(3)).await;

    let mut renewals = Vec::new();
    for id in [1, 2] {
        let once = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
        let mut answers = client.lease.lease_keep_alive(once).await.unwrap().into_inner();
        let answer = tokio::time::timeout(Duration::from_secs(1), answers.next()).await;
        assert!(answer.is_err(), "answered though nothing was decided: {answer:?}");
        renewals.push(answers);
    }
    // Move the leadership to another store. The keep-alive streams must fail with a retriable error, because
    // the new leader can still renew the lease.
    server.consensus.0.lock().unwrap().leader = Some(StoreId(9));
    refused(renewals[0].next().await.unwrap(), Code::Unavailable, "etcdserver: leader changed");
    refused(renewals[1].next().await.unwrap(), Code::Unavailable, "etcdserver: leader changed");

    server.consensus.0.lock().unwrap().leader = Some(STORE);
    let mut answers = client
        .lease
        .lease_keep_alive(tokio_stream::iter([LeaseKeepAliveRequest { id: 1 }]))
        .await
        .unwrap()
        .into_inner();
    server.consensus.0.lock().unwrap().propose_error = None;
    let answer = answers.next().await.unwrap().unwrap();
    assert_eq!((answer.id, answer.ttl), (1, 0), "it has ended");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_neither_renews_nor_expires_leases() {
    let server = Running::start().await;
    let mut client = Client::of(&server).await;
    client.grant(1, 2).await.unwrap();
    for (leader, message) in
        [(None, "etcdserver: no leader"), (Some(StoreId(9)), "etcdserver: leader changed")]
    {
        server.consensus.0.lock().unwrap().leader = leader;
        let ttl = client.lease.lease_time_to_live(LeaseTimeToLiveRequest { id: 1, keys: false }).await;
        refused(ttl, Code::Unavailable, message);
        let once = tokio_stream::iter([LeaseKeepAliveRequest { id: 1 }]);
        let mut answers = client.lease.lease_keep_alive(once).await.unwrap().into_inner();
        refused(answers.next().await.unwrap(), Code::Unavailable, message);
    }
    // The other leader announces no renewals, like one of release 0.2. Wait for twice the TTL, plus more than one tick of the
    // expiry task.
    server.consensus.0.lock().unwrap().elect(StoreId(9));
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(client.ids().await, [1]);
    server.consensus.0.lock().unwrap().elect(STORE);
    let (left, granted, _) = client.ttl(1).await;
    assert!(left >= 1 && granted == 2, "a new leader counts from the full TTL, not {left}");
    let start = Instant::now();
    while !client.ids().await.is_empty() {
        assert!(start.elapsed() < TIMEOUT, "the lease never ended");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hasleader_calls_fail_without_a_leader() {
    let server = Running::start().await;
    let mut client = Client::of(&server).await;
    client.grant(7, 600).await.unwrap();
    let needs_leader = |mut request: Request<_>| {
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        request
    };
    let (requests, stream) = tokio::sync::mpsc::channel(4);
    requests.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    let mut request = Request::new(tokio_stream::wrappers::ReceiverStream::new(stream));
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let mut kept = client.lease.lease_keep_alive(request).await.unwrap().into_inner();
    assert_eq!(kept.message().await.unwrap().unwrap().ttl, 600);
    server.consensus.0.lock().unwrap().leader = None;
    let no_leader = (Code::Unavailable, "etcdserver: no leader");
    // Without a leader, a new call that requires one fails after the same delay as an open stream.
    let asked = Instant::now();
    let range = RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    let status = client.kv.range(needs_leader(Request::new(range.clone()))).await.unwrap_err();
    assert_eq!((status.code(), status.message()), no_leader);
    assert!(asked.elapsed() >= Duration::from_secs(3), "three election timers, not {:?}", asked.elapsed());
    client.kv.range(range.clone()).await.unwrap();
    let mut kv = client.kv.clone();
    let waits = tokio::spawn(async move { kv.range(needs_leader(Request::new(range))).await });
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!waits.is_finished());
    server.consensus.0.lock().unwrap().leader = Some(STORE);
    waits.await.unwrap().expect("there is a leader in time");
    server.consensus.0.lock().unwrap().leader = None;
    let ended = tokio::time::timeout(TIMEOUT, kept.message()).await.unwrap();
    let status = ended.unwrap_err();
    assert_eq!((status.code(), status.message()), no_leader);
}

/// Simulates remote leaders: store 9 responds, and all others are unresponsive.
struct Elsewhere(LeaseClient<Channel>);

fn as_leader<T>(mut request: Request<T>) -> Request<T> {
    request.metadata_mut().insert(AS_LEADER, "1".parse().unwrap());
    request
}

#[tonic::async_trait]
impl LeasesElsewhere for Elsewhere {
    async fn keep_alives(
        &self,
        leader: StoreId,
        _: GroupId,
        requests: Request<tokio::sync::mpsc::Receiver<LeaseKeepAliveRequest>>,
    ) -> Result<Streaming<LeaseKeepAliveResponse>, Status> {
        if leader != StoreId(9) {
            std::future::pending::<()>().await;
        }
        let requests = as_leader(requests.map(tokio_stream::wrappers::ReceiverStream::new));
        self.0.clone().lease_keep_alive(requests).await.map(tonic::Response::into_inner)
    }

    async fn time_to_live(
        &self,
        leader: StoreId,
        _: GroupId,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        if leader != StoreId(9) {
            std::future::pending::<()>().await;
        }
        self.0.clone().lease_time_to_live(as_leader(request)).await.map(tonic::Response::into_inner)
    }
}

/// A call that a failed leader did not answer goes to the next one, while the client's stream stays open.
#[tokio::test(flavor = "multi_thread")]
async fn lease_calls_are_retried_at_the_next_leader() {
    let (server, next) = (Running::start().await, Running::start().await);
    let (mut client, mut there) = (Client::of(&server).await, Client::of(&next).await);
    // In a real cluster both stores would apply the same grant. Here the test grants the lease on each store
    // separately.
    client.grant(7, 600).await.unwrap();
    client.grant(1, 4).await.unwrap();
    client.put("a", 7).await;
    there.grant(7, 600).await.unwrap();
    let _ = server.services.clone().with_leases_elsewhere(Arc::new(Elsewhere(there.lease.clone())));
    let led_by = |leader| server.consensus.0.lock().unwrap().leader = leader;
    led_by(Some(StoreId(8)));
    let (requests, stream) = tokio::sync::mpsc::channel(1);
    let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
    let mut answers = client.lease.lease_keep_alive(stream).await.unwrap().into_inner();
    requests.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    let mut lease = client.lease.clone();
    let left =
        tokio::spawn(
            async move { lease.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true }).await },
        );
    let early = tokio::time::timeout(Duration::from_millis(200), answers.next()).await;
    assert!(early.is_err() && !left.is_finished(), "nobody can have answered: {early:?}");
    // If the leader is unreachable, a short lease's client gets the error in time to try another store.
    let once = tokio_stream::iter([LeaseKeepAliveRequest { id: 1 }]);
    let mut short = client.lease.lease_keep_alive(once).await.unwrap().into_inner();
    refused(short.next().await.unwrap(), Code::Unavailable, "etcdserver: request timed out");
    let early = tokio::time::timeout(Duration::ZERO, answers.next()).await;
    assert!(early.is_err(), "there is time for the other one: {early:?}");
    led_by(None);
    tokio::time::sleep(Duration::from_millis(100)).await;
    led_by(Some(StoreId(9)));
    assert_eq!(answers.next().await.unwrap().unwrap().ttl, 600);
    let left = left.await.unwrap().unwrap().into_inner();
    assert_eq!((left.granted_ttl, left.keys.len()), (600, 1), "the keys are read here");
    // The stream continues when this store becomes the leader, and during a short time without one.
    for leader in [StoreId(9), STORE] {
        led_by(Some(leader));
        requests.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
        assert_eq!(answers.next().await.unwrap().unwrap().ttl, 600);
    }
    led_by(None);
    requests.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    refused(answers.next().await.unwrap(), Code::Unavailable, "etcdserver: no leader");
    // A store that receives a forwarded call and does not lead does not forward it again.
    led_by(Some(StoreId(9)));
    let ttl = client
        .lease
        .lease_time_to_live(as_leader(Request::new(LeaseTimeToLiveRequest { id: 7, keys: false })))
        .await;
    refused(ttl, Code::Unavailable, "etcdserver: leader changed");
}

/// Sends keep-alives for `ids` on one stream, without waiting for responses.
async fn renew_all(client: &mut Client, ids: Vec<i64>) -> Streaming<LeaseKeepAliveResponse> {
    let requests = tokio_stream::iter(ids.into_iter().map(|id| LeaseKeepAliveRequest { id }));
    client.lease.lease_keep_alive(requests).await.unwrap().into_inner()
}

/// Starts a store that forwards lease calls to a second one, which has the id 9. Each lease's TTL is 600 plus its id.
async fn follower_and_leader(leases: i64) -> (Running, Running) {
    let (follower, leader) = (Running::start().await, Running::start().await);
    let (mut here, mut there) = (Client::of(&follower).await, Client::of(&leader).await);
    for id in 1..=leases {
        here.grant(id, 600 + id).await.unwrap();
        there.grant(id, 600 + id).await.unwrap();
    }
    let _ = follower.services.clone().with_leases_elsewhere(Arc::new(Elsewhere(there.lease)));
    follower.consensus.0.lock().unwrap().leader = Some(StoreId(9));
    (follower, leader)
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_of_one_stream_share_their_confirmations() {
    const RENEWALS: usize = 10_000;
    let (follower, leader) = follower_and_leader(5).await;
    leader.consensus.0.lock().unwrap().barrier_delay = Duration::from_millis(20);
    let barriers = || leader.consensus.0.lock().unwrap().barriers;
    for server in [&leader, &follower] {
        // Lease 6 does not exist.
        let ids: Vec<_> = (1..=6).cycle().take(RENEWALS).collect();
        let before = barriers();
        let mut answers = renew_all(&mut Client::of(server).await, ids.clone()).await;
        for id in ids {
            let answer = answers.next().await.unwrap().unwrap();
            assert_eq!((answer.id, answer.ttl), (id, if id == 6 { 0 } else { 600 + id }));
            assert!(barriers() - before < RENEWALS / 50, "renewals do not share confirmations");
        }
        assert!(answers.next().await.is_none());
        assert!(barriers() - before >= RENEWALS.div_ceil(2048), "more than 2,048 renewals were in flight");
    }
}

/// The responses of a former leader must not be taken for those of later requests.
#[tokio::test(flavor = "multi_thread")]
async fn pipelined_renewals_keep_their_order_across_leader_changes() {
    let (follower, leader) = follower_and_leader(7).await;
    for server in [&follower, &leader] {
        server.consensus.0.lock().unwrap().barrier_delay = Duration::from_millis(5);
    }
    let ids: Vec<_> = (1..=7).cycle().take(30_000).collect();
    let mut answers = renew_all(&mut Client::of(&follower).await, ids.clone()).await;
    let mut leaders = [STORE, StoreId(9)].into_iter().cycle();
    for (n, id) in ids.into_iter().enumerate() {
        if n % 1500 == 0 {
            follower.consensus.0.lock().unwrap().leader = leaders.next();
        }
        let answer = answers.next().await.unwrap().unwrap();
        assert_eq!((answer.id, answer.ttl), (id, 600 + id), "response {n}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiring_lease_delays_only_later_responses() {
    let server = Running::start().await;
    let mut client = Client::of(&server).await;
    client.grant(2, 2).await.unwrap();
    client.grant(1, 600).await.unwrap();
    // A lease's first renewal in a term needs a proposal.
    renew_all(&mut client, vec![1]).await.next().await.unwrap().unwrap();
    server.consensus.0.lock().unwrap().propose_error = Some(ProposeError::TimedOut);
    let start = Instant::now();
    // Lease 2 is older, so it has expired once lease 1 has lost more than two seconds.
    while client.ttl(1).await.0 > 597 {
        assert!(start.elapsed() < TIMEOUT, "the lease never expired");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mut answers = renew_all(&mut client, vec![1, 2, 1]).await;
    let mut next = async || answers.next().await.unwrap().map(|answer| (answer.id, answer.ttl)).unwrap();
    assert_eq!(next().await, (1, 600));
    server.consensus.0.lock().unwrap().propose_error = None;
    assert_eq!([next().await, next().await], [(2, 0), (1, 600)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_renewal_ends_the_stream_after_the_earlier_responses() {
    let server = Running::start().await;
    let mut client = Client::of(&server).await;
    client.grant(1, 600).await.unwrap();
    client.grant(2, 600).await.unwrap();
    client.put("secret", 2).await;
    let mut auth = AuthClient::new(server.channel().await);
    for name in ["root", "alice"] {
        let user = AuthUserAddRequest { name: name.into(), password: "p".into(), ..Default::default() };
        auth.user_add(user).await.unwrap();
    }
    auth.user_grant_role(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })
        .await
        .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let login = auth.authenticate(AuthenticateRequest { name: "alice".into(), password: "p".into() }).await;
    let mut request = Request::new(tokio_stream::iter([1, 1, 2, 1].map(|id| LeaseKeepAliveRequest { id })));
    request.metadata_mut().insert("token", login.unwrap().into_inner().token.parse().unwrap());
    let mut answers = client.lease.lease_keep_alive(request).await.unwrap().into_inner();
    for _ in 0..2 {
        assert_eq!(answers.next().await.unwrap().unwrap().ttl, 600);
    }
    refused(answers.next().await.unwrap(), Code::PermissionDenied, "etcdserver: permission denied");
}
