//! One credential for a control plane whose events and leases have keyspaces of their own.

use pontoon_harness::{Background, Cli, retry, three_ports};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use pontoon_tls::{Certificate, ClientTls};
use serde_json::Value;
use tonic::transport::Endpoint;

#[tokio::test(flavor = "multi_thread")]
async fn one_command_creates_the_shards_and_one_certificate_opens_only_them() {
    let (home, port) = (tempfile::tempdir().expect("a directory"), three_ports());
    let (cluster, out) = (home.path().join("cluster"), home.path().join("a"));
    let init = format!("init n1=127.0.0.1:{port} --domain db.localhost --out-dir {}", cluster.display());
    Cli::default().run(&init.split(' ').collect::<Vec<_>>());
    let _store = Background::serve(&cluster.join("stores/n1/pontoon.toml"));
    let admin = Cli::from_config(&cluster.join("admin/pontoon.toml"));
    admin.run(&["keyspace", "create", "b"]);
    let line = format!(
        "keyspace credentials a --create --domain db.localhost --shared-endpoint --print flags --output json --out-dir {}",
        out.display()
    );
    let credentials = |more: &str| admin.output(&format!("{line} {more}").split(' ').collect::<Vec<_>>());
    let printed: Value = serde_json::from_slice(&credentials("--shard events,leases").stdout).expect("JSON");
    let expected = format!(
        "--etcd-servers=https://a.db.localhost:{port}\n--etcd-servers-overrides=/events#https://a-events.db.localhost:{port},\
         coordination.k8s.io/leases#https://a-leases.db.localhost:{port}\n"
    );
    assert!(printed["text"].as_str().is_some_and(|text| text.starts_with(&expected)), "{printed}");
    // The requests below use this certificate, which must open the shard that the command does not name.
    let printed: Value = serde_json::from_slice(&credentials("--renew --shard events").stdout).expect("JSON");
    assert!(printed["text"].as_str().is_some_and(|text| text.starts_with(&expected)), "{printed}");

    // A certificate whose files cannot be written is revoked in the shards too.
    let unwritable = out.join("ca.pem/below").display().to_string();
    let line = "keyspace credentials c --create --domain db.localhost --shard events --out-dir";
    assert!(!admin.output(&line.split(' ').chain([&*unwritable]).collect::<Vec<_>>()).status.success());
    for keyspace in ["c", "c-events"] {
        let listed = admin.output(&["keyspace", "certificates", "list", keyspace]).stdout;
        assert!(String::from_utf8_lossy(&listed).contains("revoked"), "{keyspace}");
    }

    let certificate = Certificate { chain: out.join("client.pem"), key: out.join("client.key") };
    let tls = ClientTls::load(out.join("ca.pem"), Some(certificate)).expect("usable files");
    let kv = |keyspace: &str| {
        let endpoint =
            Endpoint::from_shared(format!("http://{keyspace}.db.localhost:{port}")).expect("an address");
        KvClient::new(pontoon_tls::lazy_channel(&endpoint, Some(tls.clone())))
    };
    let all = || RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    for keyspace in ["a", "a-events", "a-leases"] {
        let put = || PutRequest { key: keyspace.into(), ..PutRequest::default() };
        retry("a put", || async { kv(keyspace).put(put()).await.map_err(|status| status.to_string()) }).await;
        assert_eq!(kv(keyspace).range(all()).await.expect("a list").into_inner().count, 1, "{keyspace}");
    }
    assert_eq!(
        kv("b").range(all()).await.expect_err("another tenant's").code(),
        tonic::Code::PermissionDenied
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_work_at_a_shared_endpoint_whose_first_label_is_no_keyspace() {
    let (home, port) = (tempfile::tempdir().expect("a directory"), three_ports());
    let (cluster, out) = (home.path().join("cluster"), home.path().join("a"));
    let init = format!(
        "init n1=127.0.0.1:{port} --domain db.localhost --san etcd.corp.localhost,b.corp.localhost --out-dir {}",
        cluster.display()
    );
    Cli::default().run(&init.split(' ').collect::<Vec<_>>());
    let _store = Background::serve(&cluster.join("stores/n1/pontoon.toml"));
    let admin = Cli::from_config(&cluster.join("admin/pontoon.toml"));
    admin.run(&["keyspace", "create", "b"]);
    let line = format!(
        "keyspace credentials a --create --shared-endpoint=etcd.corp.localhost:{port} --out-dir {}",
        out.display()
    );
    assert!(admin.output(&line.split(' ').collect::<Vec<_>>()).status.success());

    let certificate = Certificate { chain: out.join("client.pem"), key: out.join("client.key") };
    let tls = ClientTls::load(out.join("ca.pem"), Some(certificate)).expect("usable files");
    let kv = |host: &str| {
        let endpoint = Endpoint::from_shared(format!("http://{host}.localhost:{port}")).expect("an address");
        KvClient::new(pontoon_tls::lazy_channel(&endpoint, Some(tls.clone())))
    };
    let get = || RangeRequest { key: "k".into(), ..RangeRequest::default() };
    let put = || PutRequest { key: "k".into(), ..PutRequest::default() };
    retry("a put", || async { kv("a.db").put(put()).await.map_err(|status| status.to_string()) }).await;
    assert_eq!(kv("etcd.corp").range(get()).await.expect("its own keyspace").into_inner().count, 1);
    for host in ["b.corp", "b.db", "missing.db"] {
        assert_eq!(kv(host).range(get()).await.expect_err(host).code(), tonic::Code::PermissionDenied);
    }
}
