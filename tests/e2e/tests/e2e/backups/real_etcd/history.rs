//! A model of an etcd, and a generator of random requests that keeps a server and the model in step.
//!
//! Every request is idempotent and is retried until it succeeds, so the model never depends on an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_harness::{Random, addressed, retry};
use pontoon_proto::authpb::Permission;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserDeleteRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, CompactionRequest, Compare,
    DeleteRangeRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use pontoon_proto::mvccpb::KeyValue;
use tonic::transport::Channel;

/// The key prefixes of the two tenants. Each has a role of the same name with access to it.
pub(super) const TENANTS: [&str; 2] = ["/a/", "/b/"];

type Keys = BTreeMap<Bytes, KeyValue>;

/// A connection to the server under test, which is either a Pontoon store or a real etcd. Requests name the
/// keyspace `KEYSPACE`, which etcd ignores.
pub(super) struct Server(pub(super) Channel);

/// The name of the keyspace.
pub(super) const KEYSPACE: &str = "copy";

/// Repeats a call until it succeeds, or fails with a message that shows that an earlier attempt succeeded.
macro_rules! call {
    ($server:expr, $client:ident.$method:ident($message:expr) $(, $done:literal)?) => {{
        let message = $message;
        retry(stringify!($method), || async {
            match $client::new($server.0.clone()).$method(addressed(message.clone(), KEYSPACE)).await {
                Ok(response) => Ok(response.into_inner()),
                $(Err(status) if status.message().contains($done) => Ok(Default::default()),)?
                Err(status) => Err(status.to_string()),
            }
        })
        .await
    }};
}

impl Server {
    pub(super) async fn revision(&self) -> i64 {
        let any = RangeRequest { key: "any".into(), ..RangeRequest::default() };
        call!(self, KvClient.range(any)).header.expect("a header").revision
    }
}

/// The expected state of a server.
pub(super) struct Model {
    /// The keys at each revision since the last compaction.
    history: BTreeMap<i64, Keys>,
    leases: BTreeSet<i64>,
    /// The role of each user.
    users: BTreeMap<String, &'static str>,
    /// The last revision that changed a key of the first tenant.
    pub(super) tenant_revision: i64,
}

impl Model {
    /// Creates the roles and a key of each tenant in an empty server.
    pub(super) async fn new(server: &Server) -> Self {
        let history = BTreeMap::from([(1, Keys::new())]);
        let mut model = Self { history, leases: BTreeSet::new(), users: BTreeMap::new(), tenant_revision: 0 };
        for tenant in TENANTS {
            call!(server, AuthClient.role_add(AuthRoleAddRequest { name: tenant.into() }), "already exists");
            let (key, range_end) = (tenant.into(), format!("{tenant}~").into());
            let perm = Some(Permission { key, range_end, ..Permission::default() });
            call!(
                server,
                AuthClient
                    .role_grant_permission(AuthRoleGrantPermissionRequest { name: tenant.into(), perm })
            );
            let put = PutRequest { key: format!("{tenant}first").into(), ..PutRequest::default() };
            model.txn(server, vec![Request::RequestPut(put)]).await;
        }
        model
    }

    pub(super) fn revision(&self) -> i64 {
        *self.history.keys().next_back().expect("a revision")
    }

    fn keys(&self) -> Keys {
        self.history[&self.revision()].clone()
    }

    /// Records a new revision, if the keys have changed.
    fn commit(&mut self, keys: Keys) {
        let of_tenant = |mut keys: Keys| {
            keys.retain(|key, _| key.starts_with(TENANTS[0].as_bytes()));
            keys
        };
        if of_tenant(keys.clone()) != of_tenant(self.keys()) {
            self.tenant_revision = self.revision() + 1;
        }
        if keys != self.keys() {
            self.history.insert(self.revision() + 1, keys);
        }
    }

    async fn txn(&mut self, server: &Server, requests: Vec<Request>) {
        let (mut keys, revision, mut compare) = (self.keys(), self.revision() + 1, Vec::new());
        for request in &requests {
            match request.clone() {
                Request::RequestPut(PutRequest { key, value, lease, .. }) => {
                    compare.push(Compare {
                        key: key.clone(),
                        target: CompareTarget::Mod.into(),
                        result: CompareResult::Less.into(),
                        target_union: Some(TargetUnion::ModRevision(revision)),
                        ..Compare::default()
                    });
                    let (create_revision, version) =
                        keys.get(&key).map_or((revision, 1), |old| (old.create_revision, old.version + 1));
                    keys.insert(
                        key.clone(),
                        KeyValue { key, value, lease, create_revision, version, mod_revision: revision },
                    );
                }
                Request::RequestDeleteRange(delete) => {
                    keys.retain(|key, _| *key < delete.key || *key >= delete.range_end);
                }
                other => panic!("{other:?} is not generated"),
            }
        }
        let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
        call!(server, KvClient.txn(TxnRequest { compare, success, failure: Vec::new() }));
        self.commit(keys);
    }

    /// Makes some puts, range deletions, transactions, lease grants and revocations.
    pub(super) async fn write(&mut self, server: &Server, random: &mut Random) {
        for _ in 0..5 + random.below(15) {
            let (tenant, first) = (TENANTS[random.below(2)], random.below(8));
            let lease = self.leases.iter().nth(random.below(4)).copied().unwrap_or(0);
            let (key, byte) = (|n: usize| Bytes::from(format!("{tenant}k{n:02}")), random.below(256) as u8);
            let put = |n| {
                Request::RequestPut(PutRequest {
                    key: key(n),
                    value: vec![byte; n * 900].into(),
                    lease,
                    ..Default::default()
                })
            };
            let delete = Request::RequestDeleteRange(DeleteRangeRequest {
                key: key(first),
                range_end: key(first + 2),
                ..Default::default()
            });
            match random.below(9) {
                0 if lease != 0 => {
                    call!(server, LeaseClient.lease_revoke(LeaseRevokeRequest { id: lease }), "not found");
                    self.leases.remove(&lease);
                    self.commit(self.keys().into_iter().filter(|(_, kv)| kv.lease != lease).collect());
                }
                0 | 1 => {
                    let id = 1 + random.below(1_i64 << 40);
                    call!(
                        server,
                        LeaseClient.lease_grant(LeaseGrantRequest { id, ttl: 3600 }),
                        "already exists"
                    );
                    self.leases.insert(id);
                }
                2 | 3 => self.txn(server, vec![delete]).await,
                4 => self.txn(server, vec![put(first + 2), delete, put(first + 3)]).await,
                _ => self.txn(server, vec![put(first)]).await,
            }
        }
    }

    /// Adds or deletes a user.
    pub(super) async fn change_user(&mut self, server: &Server, random: &mut Random) {
        let (name, role) = (format!("user{}", random.below(3)), TENANTS[random.below(2)]);
        if self.users.remove(&name).is_some() {
            call!(server, AuthClient.user_delete(AuthUserDeleteRequest { name }), "not found");
            return;
        }
        let user = AuthUserAddRequest { name: name.clone(), password: "secret".into(), ..Default::default() };
        call!(server, AuthClient.user_add(user), "already exists");
        call!(
            server,
            AuthClient.user_grant_role(AuthUserGrantRoleRequest { user: name.clone(), role: role.into() })
        );
        self.users.insert(name, role);
    }

    /// Compacts to one of the last three revisions, which are the ones that a watch resumes from.
    pub(super) async fn compact(&mut self, server: &Server, random: &mut Random) {
        let revision = self.revision() - random.below(3);
        call!(server, KvClient.compact(CompactionRequest { revision, physical: true }), "compacted");
        self.history = self.history.split_off(&revision);
    }

    /// Reduces the model to what `keyspace` holds after it imported only the first tenant from the source etcd,
    /// and began to serve at `revision`. The import may also have copied leases to which none of that tenant's
    /// keys is attached.
    pub(super) async fn keep_first_tenant(&mut self, keyspace: &Server, revision: i64) {
        for keys in self.history.values_mut() {
            keys.retain(|key, _| key.starts_with(TENANTS[0].as_bytes()));
        }
        self.history.insert(revision, self.keys());
        self.users.retain(|_, role| *role == TENANTS[0]);
        let imported = leases(keyspace).await;
        assert!(imported.is_subset(&self.leases), "{imported:?} and {:?}", self.leases);
        assert!(self.keys().values().all(|kv| kv.lease == 0 || imported.contains(&kv.lease)), "{imported:?}");
        self.leases = imported;
    }

    /// Compares a server's revision, its keys at every retained revision, its leases and its users with the model.
    pub(super) async fn check(&self, server: &Server, what: &str) {
        for (&revision, keys) in &self.history {
            let all =
                RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
            let found = call!(server, KvClient.range(all));
            assert_eq!(found.header.expect("a header").revision, self.revision(), "{what}");
            let summary = |kv: &KeyValue| (kv.key.clone(), kv.mod_revision, kv.lease);
            assert!(
                found.kvs.iter().eq(keys.values()),
                "{what} at revision {revision} has {:?}, and not {:?}",
                found.kvs.iter().map(summary).collect::<Vec<_>>(),
                keys.values().map(summary).collect::<Vec<_>>()
            );
        }
        assert_eq!(leases(server).await, self.leases, "{what}");
        let users = call!(server, AuthClient.user_list(AuthUserListRequest {})).users;
        assert!(users.iter().eq(self.users.keys()), "{what} has {users:?}, and not {:?}", self.users);
        for (name, role) in &self.users {
            assert_eq!(
                call!(server, AuthClient.user_get(AuthUserGetRequest { name: name.clone() })).roles,
                [*role]
            );
        }
    }
}

async fn leases(server: &Server) -> BTreeSet<i64> {
    call!(server, LeaseClient.lease_leases(LeaseLeasesRequest {}))
        .leases
        .iter()
        .map(|lease| lease.id)
        .collect()
}
