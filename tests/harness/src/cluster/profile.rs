//! The production profile, which a test cluster has unless it is [open](super::Open).
//!
//! The stores are in three zones and use mutual TLS, with separate CAs for clients and peers. The cluster has an admin,
//! and all keyspaces are private. The stores compact automatically and back up continuously. The tenant's keyspace has
//! limits and etcd users.
//!
//! Stores get these settings from `PONTOON_*` variables, so a test's own flags override them.

use std::path::{Path, PathBuf};
use std::process::Command;

use pontoon_bucket::testing::Server;
use pontoon_proto::authpb::permission::Type;
use pontoon_proto::authpb::{Permission, UserAddOptions};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest,
};
use pontoon_tls::Certificate;
use pontoon_tls::testing::Authority;

use super::remote::{Credentials, Remote};
use crate::requests::addressed;
use crate::wait::retry;

/// The flag for a test that reads old revisions, or counts on their size. The profile's retention is so short that
/// compactions run during a test.
pub const KEEP_HISTORY: &str = "--auto-compaction-retention=1h";

/// The limits of the tenant's keyspace, which no test reaches. Its storage quota is that of the stores.
pub(super) const LIMITS: [&str; 6] = [
    "--requests=900000/s",
    "--traffic=8GiB/s",
    "--list=512MiB",
    "--watches=200000",
    "--leases=200000",
    "--connections=20000",
];

/// The common names of the two client certificates, which are also the names of their etcd users.
const ADMIN: &str = "admin";
const TENANT: &str = "tenant";

#[derive(Debug)]
pub(super) struct Profile {
    pub(super) admin: Credentials,
    /// The tenant's certificate is bound to [`Self::keyspace`], and selects it.
    pub(super) tenant: Credentials,
    pub(super) keyspace: &'static str,
    /// The number of zones. Stores take them in turn.
    pub(super) zones: usize,
    pub(super) has_users: bool,
    bucket: Server,
    _objects: tempfile::TempDir,
    ca: PathBuf,
    store: Certificate,
    peer_ca: PathBuf,
    peer: Certificate,
}

impl Profile {
    /// Writes the certificates below `directory`, and starts the bucket.
    pub(super) fn new(directory: &Path, keyspace: &'static str) -> Self {
        let [(clients, client_dir), (peers, peer_dir)] = ["client-ca", "peer-ca"].map(|name| {
            let path = directory.join(name);
            std::fs::create_dir(&path).expect("a directory");
            (Authority::new(name), path)
        });
        let ca = clients.write(&client_dir);
        let credentials =
            |name: &str, uris: &[&str]| Credentials::load(ca.clone(), clients.issue(&client_dir, name, uris));
        // Some tests fill the file system of `directory`, so the objects go next to the test's executable.
        let executable = std::env::current_exe().expect("a path");
        let objects = tempfile::tempdir_in(executable.parent().expect("a directory")).expect("a directory");
        Self {
            admin: credentials(ADMIN, &[]),
            tenant: credentials(TENANT, &[&format!("pontoon://keyspace/{keyspace}")]),
            keyspace,
            zones: 3,
            has_users: true,
            bucket: Server::built_in(objects.path()),
            _objects: objects,
            store: clients.issue(&client_dir, "store", &[]),
            peer_ca: peers.write(&peer_dir),
            peer: peers.issue(&peer_dir, "store", &[]),
            ca,
        }
    }

    pub(super) fn backup_url(&self) -> String {
        self.bucket.url("cluster")
    }

    /// Configures `pontoon serve` for the store with this index.
    pub(super) fn configure_store(&self, command: &mut Command, index: usize) {
        for (side, ca, own) in [("TLS", &self.ca, &self.store), ("TLS_PEER", &self.peer_ca, &self.peer)] {
            for (name, file) in [("CA", ca), ("CERT", &own.chain), ("KEY", &own.key)] {
                command.env(format!("PONTOON_{side}_{name}"), file);
            }
        }
        command.env("PONTOON_ZONE", format!("zone-{}", index % self.zones + 1));
        command.env("PONTOON_BACKUP_TO", self.backup_url()).envs([
            ("PONTOON_TLS_CLIENT_AUTH", "true"),
            ("PONTOON_INITIAL_ADMIN", ADMIN),
            ("PONTOON_AUTO_COMPACTION_RETENTION", "3s"),
            ("PONTOON_BACKUP_INTERVAL", "500ms"),
            ("PONTOON_UNENCRYPTED", "true"),
        ]);
        self.pass_bucket_access(command);
    }

    /// Configures a `pontoon` command to run as the admin.
    pub(super) fn configure_command(&self, command: &mut Command) {
        self.admin.pass_to(command, "PONTOON");
        self.pass_bucket_access(command);
    }

    fn pass_bucket_access(&self, command: &mut Command) {
        command.envs(self.bucket.environment());
        // The bucket is plaintext. A one-certificate bundle saves each process from parsing the system's.
        command.env("AWS_CA_BUNDLE", &self.ca);
    }
}

/// Retries a call of etcd's Auth service until it succeeds, or until its error shows that an earlier attempt did.
macro_rules! auth {
    ($client:expr, $keyspace:expr, $method:ident, $message:expr) => {{
        let (client, message) = (&$client, &$message);
        retry(stringify!($method), || async move {
            match client.clone().$method(addressed(message.to_owned(), $keyspace)).await {
                Err(status) if !status.message().contains("already exists") => Err(status.to_string()),
                _ => Ok(()),
            }
        })
        .await;
    }};
}

/// Enables etcd's authentication in a keyspace. The admin has the role `root`, and the tenant may read and write all keys.
/// Both log in by certificate.
pub(super) async fn add_users(admin: &Remote, keyspace: &str) {
    let client = AuthClient::new(admin.channel().await);
    auth!(client, keyspace, role_add, AuthRoleAddRequest { name: TENANT.into() });
    let all = Permission { perm_type: Type::Readwrite.into(), key: "\0".into(), range_end: "\0".into() };
    let grant = AuthRoleGrantPermissionRequest { name: TENANT.into(), perm: Some(all) };
    auth!(client, keyspace, role_grant_permission, grant);
    for (name, role) in [("root", "root"), (ADMIN, "root"), (TENANT, TENANT)] {
        let options = Some(UserAddOptions { no_password: true });
        let user = AuthUserAddRequest { name: name.into(), options, ..AuthUserAddRequest::default() };
        auth!(client, keyspace, user_add, user);
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: role.into() };
        auth!(client, keyspace, user_grant_role, grant);
    }
    auth!(client, keyspace, auth_enable, AuthEnableRequest {});
}
