//! Calls that are open while their keyspace's users, its name or its aliases change.

use std::fmt::Debug;

use pontoon_harness::{Cli, Cluster, Open, PATIENCE, addressed, get_request, put_request, retry};
use pontoon_proto::authpb::Permission;
use pontoon_proto::authpb::permission::Type;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest,
    LeaseGrantRequest, RangeRequest, WatchResponse,
};
use pontoon_proto::v3electionpb::election_client::ElectionClient;
use pontoon_proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use pontoon_proto::v3lockpb::LockRequest;
use pontoon_proto::v3lockpb::lock_client::LockClient;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::revocation::{Held, Sent, end, watch};

const KEYSPACE: &str = "tenant";

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.expect("a response in time")
}

fn assert_refused<T: Debug>(result: Result<T, Status>) {
    let code = result.expect_err("the call has lost its rights").code();
    assert!(
        [Code::PermissionDenied, Code::Unauthenticated, Code::InvalidArgument].contains(&code),
        "{code:?}"
    );
}

/// A watch, an observer and a waiting lock of one client.
struct OpenCalls {
    watch: Streaming<WatchResponse>,
    observer: Streaming<LeaderResponse>,
    lock: JoinHandle<Result<(), Status>>,
}

impl OpenCalls {
    async fn open(channel: &Channel, client: &Cli, lease: i64) -> Self {
        let grant = client.request(LeaseGrantRequest { ttl: 3600, id: lease }, KEYSPACE);
        LeaseClient::new(channel.clone()).lease_grant(grant).await.expect("a lease");
        let (mut locks, lock) =
            (LockClient::new(channel.clone()), LockRequest { name: "lock".into(), lease });
        let lock = client.request(lock, KEYSPACE);
        let lock = tokio::spawn(async move { locks.lock(lock).await.map(drop) });
        retry("the lock's queue", || async {
            let entry = client.request(get_request(&format!("lock/{lease:x}")), KEYSPACE);
            let found = KvClient::new(channel.clone()).range(entry).await.expect("a read");
            (found.into_inner().count == 1).then_some(()).ok_or_else(|| "no entry".to_owned())
        })
        .await;
        let observe = client.request(LeaderRequest { name: "election".into() }, KEYSPACE);
        let mut observer =
            ElectionClient::new(channel.clone()).observe(observe).await.expect("a stream").into_inner();
        observer.message().await.expect("the leader");
        Self { watch: watch(channel.clone(), client, KEYSPACE).await, observer, lock }
    }

    async fn assert_ended(mut self, why: &str) {
        let response = in_time(self.watch.message()).await.expect("a response").expect("a response");
        assert!(response.canceled && response.events.is_empty(), "{why}: {response:?}");
        assert_refused(in_time(self.observer.message()).await);
        assert_refused(in_time(self.lock).await.expect("no panic"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_calls_end_when_their_user_loses_its_permission() {
    // One of the two stores forwards the calls.
    let cluster = Cluster::start_open(Open::OwnSecurity, 2, &[]);
    cluster.cli(0).run(&["keyspace", "create", "--replicas=1", KEYSPACE]);
    let (channels, nobody) = ([cluster.channel(0).await, cluster.channel(1).await], Cli::default());
    let (auth, kv) = (AuthClient::new(channels[0].clone()), KvClient::new(channels[0].clone()));
    macro_rules! change {
        ($caller:expr, $method:ident, $request:expr) => {
            auth.clone().$method($caller.request($request, KEYSPACE)).await.expect(stringify!($method))
        };
    }
    let users = ["root", "kept", "deleted", "revoked", "narrowed", "roleless", "rotated"];
    for name in users {
        let all = Permission { perm_type: Type::Readwrite.into(), key: "\0".into(), range_end: "\0".into() };
        change!(nobody, role_add, AuthRoleAddRequest { name: name.into() });
        change!(
            nobody,
            role_grant_permission,
            AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(all) }
        );
        change!(
            nobody,
            user_add,
            AuthUserAddRequest { name: name.into(), password: "dummy".into(), ..Default::default() }
        );
        change!(nobody, user_grant_role, AuthUserGrantRoleRequest { user: name.into(), role: name.into() });
    }
    let grant = addressed(LeaseGrantRequest { ttl: 3600, id: 1 }, KEYSPACE);
    LeaseClient::new(channels[0].clone()).lease_grant(grant).await.expect("a lease");
    let lock = addressed(LockRequest { name: "lock".into(), lease: 1 }, KEYSPACE);
    LockClient::new(channels[0].clone()).lock(lock).await.expect("it is free");
    let campaign =
        addressed(CampaignRequest { name: "election".into(), lease: 1, value: "v".into() }, KEYSPACE);
    ElectionClient::new(channels[0].clone()).campaign(campaign).await.expect("it leads");
    let open = async |client: &Cli, n: i64| {
        [
            OpenCalls::open(&channels[0], client, 10 * n).await,
            OpenCalls::open(&channels[1], client, 10 * n + 1).await,
        ]
    };
    let login = async |name: &str| {
        let login = change!(
            nobody,
            authenticate,
            AuthenticateRequest { name: name.into(), password: "dummy".into() }
        );
        Cli::default().with_token(&login.into_inner().token)
    };

    let anonymous = open(&nobody, 1).await;
    change!(nobody, auth_enable, AuthEnableRequest {});
    let root = login("root").await;
    let put =
        async || kv.clone().put(root.request(put_request("k", "secret"), KEYSPACE)).await.expect("a put");
    put().await;
    for calls in anonymous {
        calls.assert_ended("auth enable").await;
    }
    let kept = open(&login("kept").await, 2).await;
    for (name, n) in users[2..].iter().copied().zip(3..) {
        let (open, role) = (open(&login(name).await, n).await, name.to_owned());
        match name {
            "deleted" => drop(change!(root, user_delete, AuthUserDeleteRequest { name: role })),
            "revoked" => {
                drop(change!(root, user_revoke_role, AuthUserRevokeRoleRequest { name: name.into(), role }));
            }
            "roleless" => drop(change!(root, role_delete, AuthRoleDeleteRequest { role })),
            "narrowed" => {
                let all = AuthRoleRevokePermissionRequest { role, key: "\0".into(), range_end: "\0".into() };
                change!(root, role_revoke_permission, all);
            }
            _ => {
                let other = AuthUserChangePasswordRequest {
                    name: role,
                    password: "other".into(),
                    ..Default::default()
                };
                change!(root, user_change_password, other);
            }
        }
        put().await;
        for calls in open {
            calls.assert_ended(name).await;
        }
    }
    for mut calls in kept {
        let response = in_time(calls.watch.message()).await.expect("a response").expect("a response");
        assert!(!response.events.is_empty() && !calls.lock.is_finished(), "another user keeps its calls");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_message_is_not_executed_once_its_name_leads_elsewhere() {
    const PUT: &str = "/etcdserverpb.KV/Put";
    let cluster = Cluster::start_open(Open::OwnSecurity, 2, &[]);
    let (nobody, late) = (Cli::at(&cluster.endpoint(0)), put_request("late", "v"));
    let names = ["deleted", "reused", "closed", "renamed", "unaliased"];
    let (mut calls, mut watches) = (Vec::new(), Vec::new());
    for name in names {
        let alias = format!("etcd.{name}.example");
        nobody.run(&["keyspace", "create", "--replicas=1", name, "--alias", &alias]);
        for store in [0, 1] {
            let by_alias = cluster.admin(store).channel_as(&alias);
            watches.push(watch(by_alias.clone(), &nobody, "").await);
            calls.push(Held::open(&by_alias, (&nobody, ""), PUT, &late, Sent::Headers).await);
            if name != "unaliased" {
                let channel = cluster.channel(store).await;
                calls.push(Held::open(&channel, (&nobody, name), PUT, &late, Sent::Headers).await);
            }
        }
    }
    let admin = nobody.add_admin();
    for name in ["deleted", "reused", "renamed"] {
        admin.run(&["keyspace", "delete", name, "--yes"]);
    }
    admin.run(&["keyspace", "create", "--replicas=1", "reused"]);
    admin.run(&["keyspace", "set", "reused", "--closed=false"]);
    admin.run(&["keyspace", "set", "closed", "--closed"]);
    admin.run(&["keyspace", "undelete", "renamed", "--as=moved"]);
    admin.run(&["keyspace", "set", "moved", "--closed"]);
    admin.run(&["keyspace", "set", "unaliased", "--remove-alias=etcd.unaliased.example"]);
    for (at, call) in calls.into_iter().enumerate() {
        assert_ne!(call.complete().await.1, Code::Ok, "call {at}");
    }
    admin.run(&["keyspace", "undelete", "deleted"]);
    admin.run(&["keyspace", "undelete", "reused", "--as=former"]);
    for name in ["deleted", "reused", "former", "closed", "moved", "unaliased"] {
        let all = admin.request(RangeRequest { range_end: "\0".into(), ..get_request("\0") }, name);
        assert_eq!(cluster.kv(1).await.range(all).await.expect("a read").into_inner().kvs, [], "{name}");
        cluster.keys(0, name).with_token(&admin.token).put("k", "v").await;
    }
    for watch in watches {
        end(watch).await;
    }
}
