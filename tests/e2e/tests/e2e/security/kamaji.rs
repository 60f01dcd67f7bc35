//! Replays the etcd calls that Kamaji makes for a tenant control plane (`internal/datastore/etcd.go` and
//! `internal/resources/datastore` at its commit ddbabd8), against keyspaces that each trust a CA of their own.

use std::path::{Path, PathBuf};
use std::process::Command;

use pontoon_harness::{Cli, Cluster, Open, put_request, retry, text};
use pontoon_proto::authpb::permission::Type;
use pontoon_proto::authpb::{Permission, UserAddOptions};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserDeleteRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use pontoon_tls::Certificate;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Ca;

/// Kamaji's default for both the user and the key prefix of a tenant is the tenant's UID.
const TENANT: &str = "6f1c3f0e-52b7-4c0b-9a55-0d1f6a1be001";

/// The CA of a `DataStore`. Kamaji holds its private key.
struct DataStoreCa(PathBuf);

impl DataStoreCa {
    fn new(directory: PathBuf) -> Self {
        std::fs::create_dir(&directory).expect("creates");
        let ca = Self(directory);
        let subject = format!("/CN={}", ca.0.file_name().expect("a name").display());
        ca.openssl(&format!(
            "req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -days 3650 -subj {subject}"
        ));
        ca
    }

    fn openssl(&self, arguments: &str) {
        let output =
            Command::new("openssl").args(arguments.split(' ')).current_dir(&self.0).output().expect("runs");
        assert!(output.status.success(), "openssl {arguments}: {}", text(&output.stderr));
    }

    /// Signs a certificate with the fields of Kamaji's `NewCertificateTemplate`: a 2048-bit RSA key in PKCS #1, the organization
    /// `system:masters`, no alternative names, a constant subject key id, and ten years.
    fn sign(&self, user: &str) -> Certificate {
        let extensions = "keyUsage=critical,digitalSignature\nextendedKeyUsage=clientAuth,serverAuth,codeSigning\n\
                          subjectKeyIdentifier=01:02:03:04:06\nauthorityKeyIdentifier=keyid\n";
        std::fs::write(self.0.join("extensions"), extensions).expect("writes");
        self.openssl(&format!("genrsa -traditional -out {user}.key 2048"));
        self.openssl(&format!("req -new -key {user}.key -out {user}.csr -subj /O=system:masters/CN={user}"));
        self.openssl(&format!(
            "x509 -req -in {user}.csr -CA ca.pem -CAkey ca.key -set_serial 5577006791947779410 -days 3652 \
             -extfile extensions -out {user}.pem"
        ));
        Certificate { chain: self.0.join(format!("{user}.pem")), key: self.0.join(format!("{user}.key")) }
    }
}

/// Kamaji's connection to one `DataStore`, as the user `root`.
struct DataStore {
    ca: DataStoreCa,
    auth: AuthClient<Channel>,
    kv: KvClient<Channel>,
}

fn user_without_password(name: &str) -> AuthUserAddRequest {
    let options = Some(UserAddOptions { no_password: true });
    AuthUserAddRequest { name: name.into(), options, ..AuthUserAddRequest::default() }
}

/// Returns the range of a tenant's keys.
fn prefix() -> (String, String) {
    (format!("/{TENANT}/"), format!("/{TENANT}0"))
}

/// Kamaji recognizes a missing user or role by etcd's exact code and message.
fn exists<T>(result: Result<T, Status>, message_if_missing: &str) -> Option<T> {
    let is_missing = |status: &Status| {
        assert_eq!((status.code(), status.message()), (Code::FailedPrecondition, message_if_missing));
    };
    result.inspect_err(is_missing).ok()
}

impl DataStore {
    /// Creates the keyspace, and enables authentication as the job of the chart `kamaji-etcd` does.
    async fn create(cluster: &Cluster, clients: &Ca, admin: &Cli, keyspace: &str) -> Self {
        let ca = DataStoreCa::new(cluster.beside(keyspace));
        admin.run(&["keyspace", "create", keyspace, "--closed", "--replicas=1"]);
        admin.run(&["keyspace", "set", keyspace, "--auto-compaction=5m"]);
        admin.run(&["keyspace", "certificates", "add-ca", keyspace, path(&ca.0.join("ca.pem"))]);
        let root = clients.channel(cluster.stores[0].client, &ca.sign("root"));
        let mut auth = AuthClient::new(root.clone());
        auth.user_add(user_without_password("root")).await.expect("adds root");
        auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("adds the role");
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        auth.user_grant_role(grant).await.expect("grants");
        auth.auth_enable(AuthEnableRequest {}).await.expect("enables");
        assert!(
            auth.auth_status(AuthStatusRequest {}).await.expect("the connection check").get_ref().enabled
        );
        Self { ca, auth, kv: KvClient::new(root) }
    }

    /// Returns the tenant user's roles, or `None` if there is no such user.
    async fn roles(&mut self) -> Option<Vec<String>> {
        let user = self.auth.user_get(AuthUserGetRequest { name: TENANT.into() }).await;
        exists(user, "etcdserver: user name not found").map(|user| user.into_inner().roles)
    }

    async fn has_privileges(&mut self) -> bool {
        let role = self.auth.role_get(AuthRoleGetRequest { role: TENANT.into() }).await;
        exists(role, "etcdserver: role name not found").is_some()
            && self.roles().await == Some(vec![TENANT.into()])
    }

    async fn set_up_tenant(&mut self) {
        assert_eq!(self.roles().await, None);
        self.auth.user_add(user_without_password(TENANT)).await.expect("adds the user");
        assert!(!self.has_privileges().await);
        self.auth.role_add(AuthRoleAddRequest { name: TENANT.into() }).await.expect("adds the role");
        let (key, end) = prefix();
        let perm =
            Some(Permission { perm_type: Type::Readwrite.into(), key: key.into(), range_end: end.into() });
        let permit = AuthRoleGrantPermissionRequest { name: TENANT.into(), perm };
        self.auth.role_grant_permission(permit).await.expect("permits");
        let grant = AuthUserGrantRoleRequest { user: TENANT.into(), role: TENANT.into() };
        self.auth.user_grant_role(grant).await.expect("grants");
        assert!(self.has_privileges().await, "the next reconciliation finds nothing to do");
    }

    /// Returns the number of keys that were deleted.
    async fn remove_tenant(&mut self) -> i64 {
        assert!(self.has_privileges().await);
        self.auth.role_delete(AuthRoleDeleteRequest { role: TENANT.into() }).await.expect("deletes the role");
        let (key, end) = prefix();
        let delete = DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
        let deleted = self.kv.delete_range(delete).await.expect("deletes the keys").into_inner().deleted;
        assert_eq!(self.roles().await, Some(Vec::new()));
        self.auth.user_delete(AuthUserDeleteRequest { name: TENANT.into() }).await.expect("deletes the user");
        assert!(self.roles().await.is_none() && !self.has_privileges().await);
        deleted
    }
}

fn path(path: &Path) -> &str {
    path.to_str().expect("a printable path")
}

fn list() -> RangeRequest {
    let (key, end) = prefix();
    RangeRequest { key: key.into(), range_end: end.into(), ..RangeRequest::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn kamaji_sets_up_migrates_and_removes_a_tenant() {
    // Each keyspace has one replica, so one of the two stores forwards the calls together with the certificate's user.
    let (clients, peers, mut cluster) = (
        Ca::new("clients"),
        Ca::new("peers"),
        Cluster::new_open(Open::OwnSecurity, 2, &["--tls-client-auth"]),
    );
    cluster.extra_mut().extend(clients.flags("tls").into_iter().chain(peers.flags("tls-peer")));
    cluster.restart_all();
    let admin = clients.cli(&cluster.endpoint(0)).add_admin();
    let mut source = DataStore::create(&cluster, &clients, &admin, "source").await;
    let mut target = DataStore::create(&cluster, &clients, &admin, "target").await;
    let api_server =
        |store: usize, own: &Certificate| KvClient::new(clients.channel(cluster.stores[store].client, own));

    source.set_up_tenant().await;
    let certificate = source.ca.sign(TENANT);
    for store in 0..2 {
        let (mut kv, key) = (api_server(store, &certificate), format!("/{TENANT}/pods/{store}"));
        retry("the tenant's write", || async {
            kv.clone().put(put_request(&key, "v")).await.map_err(|it| it.to_string())
        })
        .await;
        let outside =
            kv.put(put_request("/another-tenant/pods/0", "v")).await.expect_err("outside its prefix");
        assert_eq!(
            (outside.code(), outside.message()),
            (Code::PermissionDenied, "etcdserver: permission denied")
        );
        let elsewhere = kv.range(Cli::at("").request(list(), "target")).await.expect_err("another DataStore");
        assert_eq!(elsewhere.code(), Code::PermissionDenied);
    }

    // Kamaji migrates a tenant to another `DataStore` by reading its whole prefix in one request, and then
    // writing one key at a time.
    for pair in source.kv.range(list()).await.expect("lists").into_inner().kvs {
        target
            .kv
            .put(PutRequest { key: pair.key, value: pair.value, ..PutRequest::default() })
            .await
            .expect("copies");
    }
    target.set_up_tenant().await;
    let mut migrated = api_server(0, &target.ca.sign(TENANT));
    assert_eq!(source.remove_tenant().await, 2);
    assert_eq!(migrated.range(list()).await.expect("lists").into_inner().count, 2);
    let removed = api_server(0, &certificate).range(list()).await.expect_err("its user is gone");
    assert_eq!(removed.code(), Code::PermissionDenied);
}
