//! The client certificates and CAs of keyspaces: issuing, renewing, revoking, and restoring them.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use pontoon_harness::{Cli, Cluster, Open, Stage, catalogued, free_ports, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{PutRequest, SnapshotRequest};
use pontoon_proto::v1::ListKeyspacesRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_tls::Certificate;
use serde_json::Value;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Ca;
use super::revocation::{end, watch};

/// Stores with mutual TLS and an admin that has a token.
struct Scene {
    cluster: Cluster,
    clients: Ca,
    peers: Ca,
    admin: Cli,
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a printable path")
}

fn files(dir: &Path) -> Certificate {
    Certificate { chain: dir.join("client.pem"), key: dir.join("client.key") }
}

async fn put(channel: &Channel, keyspace: &str) -> Result<(), Status> {
    let put = PutRequest { key: "other".into(), ..PutRequest::default() };
    KvClient::new(channel.clone()).put(Cli::at("").request(put, keyspace)).await.map(drop)
}

impl Scene {
    fn start(stores: usize, flags: &[&str]) -> Self {
        Self::start_with(Cluster::new_open(Open::OwnSecurity, stores, flags))
    }

    fn start_with(mut cluster: Cluster) -> Self {
        let (clients, peers) = (Ca::new("clients"), Ca::new("peers"));
        cluster.extra_mut().push("--tls-client-auth".to_owned());
        cluster.extra_mut().extend(clients.flags("tls").into_iter().chain(peers.flags("tls-peer")));
        cluster.restart_all();
        let admin = clients.cli(&cluster.endpoint(0)).add_admin();
        Self { cluster, clients, peers, admin }
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.admin.run(&[args, &["--output=json"]].concat())).expect("JSON")
    }

    /// Issues a certificate into a directory; returns that and the certificate's id.
    fn issue(&self, keyspace: &str, dir: &str, flags: &[&str]) -> (PathBuf, String) {
        let dir = self.cluster.beside(dir);
        let issued =
            self.json(&[&["keyspace", "credentials", keyspace, "--out-dir", text(&dir)], flags].concat());
        (dir, issued["id"].as_str().expect("an id").to_owned())
    }

    fn channel(&self, store: usize, own: &Certificate) -> Channel {
        self.clients.channel(self.cluster.stores[store].client, own)
    }

    /// Waits until a store accepts a certificate, and returns the connection.
    async fn accepted(&self, store: usize, own: &Certificate, keyspace: &str) -> Channel {
        let channel = self.channel(store, own);
        retry("a put", || async { put(&channel, keyspace).await.map_err(|status| status.to_string()) }).await;
        channel
    }

    async fn assert_refused(&self, own: &Certificate, keyspace: &str) {
        let status = put(&self.channel(0, own), keyspace).await.expect_err("the certificate is refused");
        assert!(std::error::Error::source(&status).is_some(), "the handshake fails: {status:?}");
    }

    /// The kind, common name and state of a keyspace's certificates, sorted.
    fn listed(&self, keyspace: &str) -> Vec<String> {
        let described = self.json(&["keyspace", "describe", keyspace]);
        let row = |it: &Value| {
            ["kind", "common_name", "state"].map(|field| it[field].as_str().expect("text")).join(" ")
        };
        let mut rows: Vec<_> =
            described["certificates"].as_array().expect("a list").iter().map(row).collect();
        rows.sort();
        rows
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_issued_certificate_serves_its_keyspace_until_it_is_revoked() {
    // The keyspace will have one replica, so one of the two stores has to forward its requests to the other.
    let scene = Scene::start(2, &[]);
    let (admin, nobody) = (&scene.admin, Cli::at(""));
    assert!(admin.fail(&["keyspace", "credentials", "tenant-a", "--print=secret"]).contains("--create"));
    admin.run(&["keyspace", "create", "tenant-a", "--closed", "--replicas=1", "--storage=64MiB"]);
    let (dir, old_id) = scene.issue("tenant-a", "a", &["--common-name=api"]);
    assert!(
        admin.fail(&["keyspace", "credentials", "tenant-a", "--out-dir", text(&dir)]).contains("--renew")
    );
    let (mut old, mut watches) = (Vec::new(), Vec::new());
    for store in 0..2 {
        let channel = scene.accepted(store, &files(&dir), "").await;
        assert_eq!(put(&channel, "default").await.expect_err("bound").code(), Code::PermissionDenied);
        // The snapshot request names no keyspace; the client's certificate selects it. The snapshot must still
        // be in etcd's file format.
        let snapshot = MaintenanceClient::new(channel.clone()).snapshot(SnapshotRequest::default()).await;
        let first = snapshot.expect("a stream").into_inner().message().await.expect("bytes").expect("bytes");
        assert_eq!(first.blob[16..20], 0xED0C_DAED_u32.to_le_bytes(), "the magic number of bbolt");
        watches.push(watch(channel.clone(), &nobody, "").await);
        old.push(channel);
    }

    scene.issue("tenant-a", "a", &["--renew"]);
    assert_eq!(scene.listed("tenant-a"), ["client api valid", "client api valid"]);
    let renewed = scene.accepted(1, &files(&dir), "").await;
    put(&old[0], "").await.expect("the old certificate is valid until it is revoked");
    admin.run(&["keyspace", "certificates", "revoke", "tenant-a", &old_id]);
    for (watch, channel) in watches.into_iter().zip(&old) {
        end(watch).await;
        put(channel, "").await.expect_err("revoked");
    }
    put(&renewed, "").await.expect("the new certificate stays valid");
    assert!(
        admin
            .run(&["keyspace", "certificates", "list"])
            .lines()
            .any(|row| row.contains(&old_id) && row.contains("revoked"))
    );
    admin.record("RevokeCertificate", "tenant-a", "Ok").await;

    // If the keyspace is deleted and a new one gets the same name, the old certificate gives no access to the
    // new one.
    let open = scene.accepted(0, &files(&dir), "").await;
    let id = scene.json(&["keyspace", "describe", "tenant-a"])["id"].as_str().expect("an id").to_owned();
    admin.run(&["keyspace", "delete", "tenant-a", "--id", &id]);
    admin.run(&["keyspace", "create", "tenant-a", "--closed"]);
    put(&open, "").await.expect_err("a connection from before");
    scene.assert_refused(&files(&dir), "tenant-a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ca_of_a_keyspace_signs_for_that_keyspace_alone() {
    let scene = Scene::start(2, &[]);
    let (admin, kamaji) = (&scene.admin, Ca::new("kamaji"));
    admin.run(&["operator", "add", "boss", "--role=admin", "--certificate=boss"]);
    for name in ["tenant-a", "tenant-b"] {
        admin.run(&["keyspace", "create", name, "--closed", "--replicas=1"]);
    }
    let add_ca = |name, file| ["keyspace", "certificates", "add-ca", name, file];
    for own in [&scene.clients.file, &scene.peers.file] {
        assert!(admin.fail(&add_ca("tenant-a", text(own))).contains("the cluster's own"));
    }
    assert!(
        admin.fail(&add_ca("tenant-a", text(&kamaji.store.chain))).contains("not the certificate of a CA")
    );
    assert!(admin.fail(&add_ca("tenant-a", text(&kamaji.store.key))).contains("holds no valid certificate"));
    admin.run(&add_ca("tenant-a", text(&kamaji.file)));
    assert!(
        admin.fail(&add_ca("tenant-b", text(&kamaji.file))).contains("tenant-a accepts this key already")
    );

    // The holder of a keyspace's CA chooses the names in its certificates. Try the name of an admin, and that
    // of another keyspace.
    let boss = kamaji.issue("boss", &["pontoon://keyspace/tenant-b"]);
    for store in 0..2 {
        let channel = scene.accepted(store, &boss, "").await;
        assert_eq!(put(&channel, "tenant-b").await.expect_err("bound").code(), Code::PermissionDenied);
        let listed = AdminClient::new(channel).list_keyspaces(ListKeyspacesRequest {}).await;
        assert_eq!(listed.expect_err("no operator").code(), Code::PermissionDenied);
    }
    admin.record("AddCertificates", "tenant-a", "Ok").await;
    assert!(
        admin.audit().iter().all(|record| !record.to_string().contains("KV/Put")),
        "it is not taken for the admin"
    );

    // Revoke one certificate, and then the keyspace's CA. A certificate from the cluster's CA that names the
    // keyspace is revoked in the same way.
    let (user, bound) =
        (kamaji.issue("user", &[]), scene.clients.issue("bound", &["pontoon://keyspace/tenant-a"]));
    let revoke = |name, file| ["keyspace", "certificates", "revoke", name, "--pem", file];
    assert!(admin.fail(&revoke("tenant-b", text(&user.chain))).contains("is not bound to the keyspace"));
    for (own, file) in [(&user, &user.chain), (&bound, &bound.chain), (&boss, &kamaji.file)] {
        let watch = watch(scene.accepted(0, own, "").await, &Cli::at(""), "").await;
        admin.run(&revoke("tenant-a", text(file)));
        end(watch).await;
        scene.assert_refused(own, "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_certificates_cas_and_revocations() {
    let (scene, kamaji) = (Scene::start(1, &[]), Ca::new("kamaji"));
    let (kept, _) = scene.issue("tenant", "kept", &["--create", "--common-name=kept"]);
    let (late, late_id) = scene.issue("tenant", "late", &["--common-name=late"]);
    let (user, leaked) = (kamaji.issue("user", &[]), kamaji.issue("leaked", &[]));
    scene.admin.run(&["keyspace", "certificates", "add-ca", "tenant", text(&kamaji.file)]);
    scene.admin.run(&["keyspace", "certificates", "revoke", "tenant", "--pem", text(&leaked.chain)]);
    scene.accepted(0, &user, "").await;
    let (listed, backup) = (scene.listed("tenant"), scene.cluster.beside("backup"));
    assert_eq!(
        listed,
        ["ca kamaji valid", "client kept valid", "client late valid", "client leaked revoked"]
    );
    scene.admin.run(&["backup", text(&backup)]);

    // Restore into a cluster with different CAs in two ways: from the whole backup directory, and into an
    // existing keyspace.
    let other = Scene::start(1, &[]);
    other.admin.run(&["restore", text(&backup), "--keyspace=tenant"]);
    other.admin.run(&["keyspace", "create", "prepared"]);
    other.admin.run(&[
        "keyspace",
        "restore",
        "prepared",
        "--from",
        text(&backup),
        "--saved-name=tenant",
        "--with-credentials",
    ]);
    for name in ["tenant", "prepared"] {
        assert_eq!(other.listed(name), listed, "{name}");
        other.accepted(0, &user, name).await;
        other.accepted(0, &files(&kept), name).await;
        other.assert_refused(&leaked, name).await;
    }
    other.admin.run(&["keyspace", "clone", "tenant", "staging"]);
    other.admin.run(&["keyspace", "restore", "copied", "--from", text(&backup), "--saved-name=tenant"]);
    other.admin.run(&["restore", text(&backup), "--keyspace=tenant", "--as=renamed"]);
    for copy in ["staging", "copied", "renamed"] {
        assert_eq!(other.listed(copy), ["client leaked revoked"], "{copy}");
        put(&other.channel(0, &files(&kept)), copy)
            .await
            .expect_err("the original's certificate opens no copy");
    }

    // Restoring a backup from before a certificate's revocation does not undo the revocation.
    scene.admin.run(&["keyspace", "certificates", "revoke", "tenant", &late_id]);
    scene.admin.run(&[
        "keyspace",
        "restore",
        "earlier",
        "--from",
        text(&backup),
        "--saved-name=tenant",
        "--with-credentials",
    ]);
    assert!(scene.listed("earlier").contains(&"client late revoked".to_owned()));
    scene.assert_refused(&files(&late), "earlier").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_the_revocations_of_a_deleted_keyspace() {
    let scene = Scene::start(1, &[]);
    let issue = |name| scene.clients.issue(name, &["pontoon://keyspace/tenant"]);
    let (former, current) = (issue("former"), issue("current"));
    scene.admin.run(&["keyspace", "create", "tenant", "--closed"]);
    scene.accepted(0, &former, "").await;
    scene.admin.run(&["keyspace", "certificates", "revoke", "tenant", "--pem", text(&former.chain)]);
    scene.admin.run(&["keyspace", "delete", "tenant", "--yes"]);
    scene.admin.run(&["keyspace", "create", "tenant", "--closed"]);
    scene.accepted(0, &current, "").await;
    let backup = scene.cluster.beside("backup");
    scene.admin.run(&["backup", text(&backup)]);

    // The new cluster trusts the same CA.
    let Scene { mut cluster, clients, peers, .. } = scene;
    cluster.kill(0);
    std::fs::remove_dir_all(cluster.data_dir(0)).expect("removed");
    cluster.restart_all();
    let scene = Scene { admin: clients.cli(&cluster.endpoint(0)).add_admin(), cluster, clients, peers };
    scene.admin.run(&["restore", text(&backup), "--keyspace=tenant"]);
    scene.accepted(0, &current, "").await;
    put(&scene.channel(0, &former), "").await.expect_err("the certificate stays revoked");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_point_in_time_restore_has_the_latest_certificates() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let scene = Scene::start_with(stage.cluster(1, &["--backup-to", &url]));
    let (leaked, id) = scene.issue("tenant", "leaked", &["--create", "--common-name=leaked"]);
    scene.accepted(0, &files(&leaked), "").await;
    catalogued(&stage, "leaked").await;
    let described = scene.json(&["keyspace", "describe", "tenant"]);
    let group = u64::from_str_radix(described["id"].as_str().expect("an id"), 16).expect("hexadecimal");
    retry("the keyspace's data in the bucket", || async {
        stage.restorable(group).await.ok_or_else(|| "not yet".to_owned())
    })
    .await;
    let before = pontoon_archive::format_time(pontoon_common::now_ms());
    scene.admin.run(&["keyspace", "certificates", "revoke", "tenant", &id]);
    let (renewed, _) = scene.issue("tenant", "renewed", &["--common-name=renewed"]);
    catalogued(&stage, "renewed").await;
    // The backup's newest manifest (catalogue) does not list a deleted keyspace.
    scene.admin.run(&["keyspace", "delete", "tenant", "--yes"]);
    scene.admin.run(&["keyspace", "create", "afterwards"]);
    catalogued(&stage, "afterwards").await;

    let other = Scene::start(1, &[]);
    let mut restore = other.admin.command(&["restore", &url, "--keyspace=tenant", "--at", &before]);
    let restored = restore.envs(stage.server.environment()).output().expect("the binary runs");
    assert!(restored.status.success(), "{}", pontoon_harness::text(&restored.stderr));
    other.accepted(0, &files(&renewed), "").await;
    other.assert_refused(&files(&leaked), "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiring_certificate_is_reported_until_it_is_revoked() {
    let port = free_ports(1)[0];
    let scene = Scene::start(1, &["--metrics-listen", &format!("127.0.0.1:{port}")]);
    let status = || pontoon_harness::text(&scene.admin.output(&["status", "--output=json"]).stdout);
    let metric = |kind: &str| {
        let mut socket = std::net::TcpStream::connect(("127.0.0.1", port)).expect("connects");
        socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("sends");
        let (mut page, name) =
            (String::new(), format!("pontoon_credential_end_timestamp_seconds{{kind=\"{kind}\"}}"));
        socket.read_to_string(&mut page).expect("a page");
        let end: f64 = page.lines().find_map(|line| line.strip_prefix(&name)?.trim().parse().ok())?;
        Some(end - pontoon_common::now_ms() as f64 / 1000.0)
    };
    let secret = scene.admin.run(&["keyspace", "credentials", "tenant", "--create", "--print=secret"]);
    for part in [
        "name: tenant-etcd-client\n",
        "  ca.crt: |\n    -----BEGIN CERT",
        "  tls.key: |\n    -----BEGIN PRIV",
    ] {
        assert!(secret.contains(part), "{part}");
    }
    assert!(!status().contains("keyspace-certificate-expires"));
    // A certificate is backdated by an hour, so this one has less than a fifth of its lifetime left.
    let (_, id) = scene.issue("tenant", "brief", &["--valid-for=10m"]);
    let reported = status();
    assert!(reported.contains("keyspace-certificate-expires") && reported.contains(&id), "{reported}");
    assert!(metric("keyspace-certificate").is_some_and(|left| left <= 600.0));
    scene.admin.run(&["keyspace", "certificates", "revoke", "tenant", &id]);
    assert!(!status().contains("keyspace-certificate-expires"));
    assert!(metric("keyspace-certificate").is_some_and(|left| left > 364.0 * 86_400.0));
    assert!(metric("client-ca").is_some() && metric("peer-ca").is_some() && metric("admin-token").is_none());

    let next = scene.admin.login(&["operator", "token", "new", "ann", "--valid-for=1d"]);
    next.run(&["operator", "token", "revoke", &scene.admin.token[4..20]]);
    assert!(metric("admin-token").is_some_and(|left| left <= 86_400.0));
}
