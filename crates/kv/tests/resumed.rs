//! Calls whose replica closes, and their next attempts.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use pontoon_kv::Limits;
use pontoon_kv::internal::Resumable;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_server::Kv as _;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    LeaseKeepAliveRequest, RangeRequest,
};
use pontoon_proto::v3electionpb::election_server::Election as _;
use pontoon_proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest};
use pontoon_proto::v3lockpb::lock_server::Lock;
use pontoon_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Response, Status};

use crate::support::Running;

const TIMEOUT: Duration = Duration::from_secs(60);

fn request<T>(message: T, resumable: Resumable) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("pontoon-keyspace", "tenant".parse().unwrap());
    request.extensions_mut().insert(resumable);
    request
}

fn plain<T>(message: T) -> Request<T> {
    request(message, Resumable::default())
}

/// Starts an attempt of a `Lock` that names no lease.
fn lock(
    server: &Running,
    lease: i64,
    position: Option<i64>,
) -> JoinHandle<Result<Response<LockResponse>, Status>> {
    let (services, resumable) = (server.services.clone(), Resumable { lease, position, age_seconds: 0 });
    tokio::spawn(async move {
        Lock::lock(&services, request(LockRequest { name: "l".into(), lease: 0 }, resumable)).await
    })
}

/// Waits until the queue's keys, in the order of their leases, have been written this often.
async fn until_versions(server: &Running, expected: &[i64]) {
    let queue =
        || plain(RangeRequest { key: "l/".into(), range_end: "l0".into(), ..RangeRequest::default() });
    let reached = async {
        while !server
            .services
            .range(queue())
            .await
            .unwrap()
            .get_ref()
            .kvs
            .iter()
            .map(|kv| &kv.version)
            .eq(expected)
        {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, reached).await.unwrap();
}

#[tokio::test]
async fn every_waiting_call_learns_that_its_replica_has_ended() {
    let server = Running::start().await;
    lock(&server, 1, None).await.unwrap().unwrap();
    let waiter = lock(&server, 2, None);
    let campaign =
        server.services.campaign(plain(CampaignRequest { name: "l".into(), ..CampaignRequest::default() }));
    let observed = server.services.observe(plain(LeaderRequest { name: "none".into() })).await.unwrap();
    let keep_alives = plain(tokio_stream::pending::<LeaseKeepAliveRequest>());
    let renewed = LeaseClient::new(server.channel().await).lease_keep_alive(keep_alives).await.unwrap();
    let (mut observed, mut renewed) = (observed.into_inner(), renewed.into_inner());
    let close = async {
        until_versions(&server, &[1, 1, 1]).await;
        server.consensus.0.lock().unwrap().close_tenant();
    };
    let ends = async { tokio::join!(waiter, campaign, observed.next(), renewed.message(), close) };
    let (waiter, campaign, observed, renewed, ()) = timeout(TIMEOUT, ends).await.unwrap();
    for status in [waiter.unwrap().err(), campaign.err(), observed.unwrap().err(), renewed.err()] {
        assert_eq!(status.map(|status| status.code()), Some(Code::Unavailable));
    }
}

#[tokio::test]
async fn a_resumed_lock_keeps_its_place_and_an_abandoned_attempt_cannot_take_it_away() {
    let server = Running::start().await;
    let held = lock(&server, 1, None).await.unwrap().unwrap().into_inner();
    let abandoned = lock(&server, 2, None);
    until_versions(&server, &[1, 1]).await;
    let behind = lock(&server, 3, None);
    until_versions(&server, &[1, 1, 1]).await;
    let (resumed, resumed_behind) = (lock(&server, 2, Some(0)), lock(&server, 3, Some(0)));
    until_versions(&server, &[1, 2, 2]).await;

    // A client's cancellation ends all attempts, and removes its key.
    [abandoned, behind, resumed_behind].iter().for_each(JoinHandle::abort);
    until_versions(&server, &[1, 2]).await;
    server.services.unlock(plain(UnlockRequest { key: held.key })).await.unwrap();
    assert_eq!(timeout(TIMEOUT, resumed).await.unwrap().unwrap().unwrap().into_inner().key, "l/2");
    until_versions(&server, &[2]).await;
}

#[tokio::test]
async fn a_resumed_observer_gets_the_values_that_it_has_missed() {
    let server = Running::start().await;
    let campaign = CampaignRequest { name: "e".into(), lease: 0, value: "first".into() };
    let leader = server.services.campaign(plain(campaign)).await.unwrap().into_inner().leader;
    for value in ["second", "third"] {
        server
            .services
            .proclaim(plain(ProclaimRequest { leader: leader.clone(), value: value.into() }))
            .await
            .unwrap();
    }
    let resumable = Resumable { position: leader.map(|leader| leader.rev), ..Resumable::default() };
    let observe = server.services.observe(request(LeaderRequest { name: "e".into() }, resumable));
    let mut observed = observe.await.unwrap().into_inner();
    for value in ["second", "third"] {
        assert_eq!(observed.next().await.unwrap().unwrap().kv.unwrap().value, value);
    }
    assert!(observed.next().now_or_never().is_none());
}

#[tokio::test]
async fn a_resumed_call_outlives_its_token() {
    let server =
        Running::start_with(Limits { auth_token_ttl: Duration::from_secs(1), ..Limits::default() }).await;
    let (mut auth, root) = (AuthClient::new(server.channel().await), || "root".to_owned());
    auth.user_add(plain(AuthUserAddRequest { name: root(), password: root(), ..Default::default() }))
        .await
        .unwrap();
    auth.role_add(plain(AuthRoleAddRequest { name: root() })).await.unwrap();
    auth.user_grant_role(plain(AuthUserGrantRoleRequest { user: root(), role: root() })).await.unwrap();
    auth.auth_enable(plain(AuthEnableRequest {})).await.unwrap();
    let login =
        auth.authenticate(plain(AuthenticateRequest { name: root(), password: root() })).await.unwrap();
    let lock = async |age_seconds| {
        let resumable = Resumable { lease: 1, position: Some(0), age_seconds };
        let mut request = request(LockRequest { name: "l".into(), lease: 0 }, resumable);
        request.metadata_mut().insert("token", login.get_ref().token.parse().unwrap());
        Lock::lock(&server.services, request).await.map(drop).map_err(|status| status.code())
    };
    while lock(0).await.is_ok() {
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!([lock(0).await, lock(600).await], [Err(Code::Unauthenticated), Ok(())]);
}
