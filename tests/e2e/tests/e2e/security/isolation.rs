//! One tenant cannot lock out another, outlive its certificate, or act without a trace.

use std::path::Path;
use std::time::Duration;

use pontoon_harness::{Cli, Cluster, Open, PATIENCE, retry, text};
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{DeleteKeyspaceRequest, StatusRequest};
use pontoon_tls::{Certificate, ClientTls};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{Ca, start_with_tls};

/// One store with mutual TLS, an admin, and the private keyspaces `tenant-a` and `tenant-b`.
pub(super) struct Scene {
    pub(super) cluster: Cluster,
    pub(super) clients: Ca,
    _peers: Ca,
    pub(super) admin: Cli,
}

impl Scene {
    pub(super) fn start(flags: &[&str]) -> Self {
        let (clients, peers) = (Ca::new("clients"), Ca::new("peers"));
        let mut cluster = Cluster::new_open(Open::OwnSecurity, 1, &[&["--tls-client-auth"], flags].concat());
        cluster.extra_mut().extend(clients.flags("tls").into_iter().chain(peers.flags("tls-peer")));
        cluster.restart_all();
        let admin = clients.cli(&cluster.endpoint(0)).add_admin();
        for name in ["tenant-a", "tenant-b"] {
            admin.run(&["keyspace", "create", "--closed", name]);
        }
        Self { cluster, clients, _peers: peers, admin }
    }

    /// Issues a certificate that is bound to a keyspace.
    pub(super) fn certificate(&self, keyspace: &str) -> Certificate {
        self.clients.issue(keyspace, &[&format!("pontoon://keyspace/{keyspace}")])
    }

    pub(super) fn channel(&self, own: &Certificate) -> Channel {
        self.clients.channel(self.cluster.stores[0].client, own)
    }
}

/// Puts a key into the keyspace that the channel's certificate selects.
pub(super) async fn put(channel: &Channel) -> Result<(), Status> {
    KvClient::new(channel.clone())
        .put(PutRequest { key: "k".into(), ..PutRequest::default() })
        .await
        .map(drop)
}

async fn dial(ca: &Path, own: &Certificate, address: &str) -> pontoon_tls::Stream {
    let tls = ClientTls::load(ca.to_owned(), Some(own.clone())).expect("usable files");
    pontoon_tls::dial(address, Some(&tls)).await.expect("connects")
}

/// An HTTP/2 connection that opens streams and keeps them open.
struct Hoarder {
    socket: pontoon_tls::Stream,
    next_stream: u32,
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a header field as an HPACK literal. With `first` = 0x40 it is also added to the dynamic table.
fn literal(first: u8, name: &str, value: &str) -> Vec<u8> {
    let mut field = vec![first];
    for text in [name, value] {
        field.push(text.len().min(127) as u8);
        if let Some(rest) = text.len().checked_sub(127) {
            prost::encoding::encode_varint(rest as u64, &mut field);
        }
        field.extend_from_slice(text.as_bytes());
    }
    field
}

impl Hoarder {
    async fn new(mut socket: pontoon_tls::Stream) -> Self {
        let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frame(4, 0, 0, &[])[..]].concat();
        socket.write_all(&preface).await.expect("writes");
        Self { socket, next_stream: 1 }
    }

    /// Opens `count` streams, and waits until each has a response. A `heavy` stream has headers that take four request slots.
    async fn open(&mut self, path: &str, count: usize, heavy: bool, has_message: bool) {
        let mut frames = Vec::new();
        let mut waiting = std::collections::HashSet::new();
        for n in 0..count {
            let mut block =
                [&[0x83, 0x87], &*literal(0, ":path", path), &literal(0, "content-type", "application/grpc")]
                    .concat();
            if heavy {
                // 0xbe repeats the newest field of the dynamic table.
                block.extend(if n == 0 { literal(0x40, "padding", &"x".repeat(3200)) } else { vec![0xbe] });
                block.extend([0xbe; 3]);
            }
            frames.extend(frame(1, 4, self.next_stream, &block));
            if has_message {
                frames.extend(frame(0, 1, self.next_stream, &[0; 5]));
            }
            waiting.insert(self.next_stream);
            self.next_stream += 2;
        }
        self.socket.write_all(&frames).await.expect("writes");
        self.socket.flush().await.expect("writes");
        while !waiting.is_empty() {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head).await.expect("a frame");
            let [a, b, c, _, _, stream @ ..] = head;
            self.socket
                .read_exact(&mut vec![0; u32::from_be_bytes([0, a, b, c]) as usize])
                .await
                .expect("its payload");
            waiting.remove(&u32::from_be_bytes(stream));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_that_holds_every_kind_of_stream_locks_out_nobody() {
    // Turn off progress notifications, which would use much CPU with this many watch streams.
    let scene = Scene::start(&["--watch-progress-interval=1h", "--request-slots=50000"]);
    let (greedy, address) = (scene.certificate("tenant-a"), scene.cluster.endpoint(0));
    let mut connections = Vec::new();
    // Each connection gets half of what its tenant has left, and at least 16 slots.
    for n in 0..320 {
        let mut connection = Hoarder::new(dial(&scene.clients.file, &greedy, &address).await).await;
        connection.open("/etcdserverpb.Watch/Watch", (5500 >> n.min(12)).max(4), true, false).await;
        connections.push(connection);
    }
    for (path, has_message) in [
        ("/grpc.health.v1.Health/Watch", true),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", false),
    ] {
        for connection in &mut connections {
            connection.open(path, 3, true, has_message).await;
            connection.open(path, 4, false, has_message).await;
        }
    }
    let refused = put(&scene.channel(&greedy)).await.expect_err("the tenant has used up its share");
    assert_eq!(refused.code(), Code::ResourceExhausted);
    put(&scene.channel(&scene.certificate("tenant-b"))).await.expect("another tenant is served");
    assert!(scene.admin.run(&["explain", "tenant-a"]).contains("overload"));
    scene.admin.run(&["keyspace", "usage", "tenant-a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_its_certificate_although_the_store_no_longer_reads() {
    let (clients, peers) = (Ca::new("clients"), Ca::new("peers"));
    let cluster = start_with_tls(&clients, &peers);
    let writer = clients.channel(cluster.stores[0].client, &clients.store);
    retry("a put", || async { put(&writer).await.map_err(|status| status.to_string()) }).await;
    let brief = clients.authority.issue_for(clients.directory.path(), "brief", Duration::from_secs(5));
    let mut socket = dial(&clients.file, &brief, &cluster.endpoint(0)).await;
    // With the CRLF in its buffer, the HTTP/1.1 server does not read from the connection again.
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}\r\n",
        body.len()
    );
    socket.write_all(request.as_bytes()).await.expect("writes");
    let mut received = Vec::new();
    let keep_writing = async {
        loop {
            let _ = put(&writer).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        _ = socket.read_to_end(&mut received) => {}
        _ = tokio::time::timeout(PATIENCE, keep_writing) => panic!("the watch has outlived its certificate"),
    }
    assert!(text(&received).contains(r#""created":true"#));
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_and_partly_failed_calls_are_listed_as_failed() {
    let home = tempfile::tempdir().expect("a directory");
    let file = home.path().join("audit.log");
    let scene = Scene::start(&[&format!("--audit-log={}", file.display())]);
    let disguised = scene.clients.issue("api\u{202e}", &["pontoon://keyspace/tenant-a"]);
    let mut tenant = AdminClient::new(scene.channel(&disguised));
    let delete =
        tenant.delete_keyspace(DeleteKeyspaceRequest { name: "tenant-b".into(), id: 0 }).await.map(drop);
    for refused in [delete, tenant.status(StatusRequest::default()).await.map(drop)] {
        assert_eq!(refused.expect_err("a tenant").code(), Code::PermissionDenied);
    }
    let record = scene.admin.record("DeleteKeyspace", "tenant-b", "PermissionDenied").await;
    assert_eq!((&record["operator"], &record["role"]), (&"tenant-a/api\u{202e}".into(), &"tenant".into()));
    scene.admin.record("Admin/Status", "", "PermissionDenied").await;

    let list = home.path().join("list");
    std::fs::write(&list, "tenant-b\ndefault\n").expect("writes");
    scene.admin.fail(&["keyspace", "delete", "--yes", "--from", list.to_str().expect("UTF-8")]);
    let record = scene.admin.record("RetireMany", "default", "PartlyFailed").await;
    assert!(record["why"].as_str().is_some_and(|why| why.starts_with("1 of 2 keyspaces failed")), "{record}");
    let failed = scene.admin.run(&["audit", "--failed", "--output=json"]);
    assert!(failed.contains("RetireMany") && failed.contains("DeleteKeyspace"), "{failed}");
    for text in [failed, std::fs::read_to_string(file).expect("the audit file")] {
        assert!(text.contains("api\\u202e") && !text.contains('\u{202e}'), "{text}");
    }
}

#[test]
fn keys_and_names_cannot_control_the_terminal() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let (cli, hostile) = (Cli::at(&cluster.endpoint(0)), "a\u{202e}b\u{9b}2J");
    let (key, value) = (format!("/{hostile}/k"), Value::from(hostile).to_string());
    cli.run(&["put", &key, &value]);
    for format in ["--output=table", "--output=json"] {
        for args in [
            &["get", "/", "--prefix"][..],
            &["get", &key, "--as=json"],
            &["history", &key],
            &["keyspace", "usage", "default"],
            &["explain", hostile],
        ] {
            let output = cli.output(&[args, &[format]].concat());
            let text = text(&[output.stdout, output.stderr].concat());
            assert!(
                !text.is_empty() && !text.contains(['\u{202e}', '\u{9b}']),
                "{args:?} {format}: {text:?}"
            );
        }
    }
    let document: Value = serde_json::from_str(&cli.run(&["get", &key, "--output=json"])).expect("JSON");
    assert!(document.to_string().contains(&key), "escaping keeps the document's meaning: {document}");
}

/// The registry has no quorum, so the first admin cannot be added.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_served_without_a_login_before_the_first_admin_exists() {
    let (clients, peers) = (Ca::new("clients"), Ca::new("peers"));
    let mut cluster =
        Cluster::new_open(Open::OwnSecurity, 2, &["--tls-client-auth", "--initial-admin=admin"]);
    cluster.extra_mut().extend(clients.flags("tls").into_iter().chain(peers.flags("tls-peer")));
    cluster.spawn(0);
    let stranger = clients.channel(cluster.stores[0].client, &clients.issue("stranger", &[]));
    retry("the refusal", || async {
        let refused = put(&stranger).await.expect_err("there is no quorum");
        if refused.message().contains("--initial-admin") { Ok(()) } else { Err(refused.to_string()) }
    })
    .await;
    // Keep trying while the cluster forms, until `default` is private.
    cluster.spawn(1);
    let attempts = (0..4).map(|_| {
        retry("a private keyspace", || async {
            let refused = put(&stranger).await.expect_err("no login");
            if refused.code() == Code::NotFound { Ok(()) } else { Err(refused.to_string()) }
        })
    });
    futures_util::future::join_all(attempts).await;
}

#[test]
fn join_tokens_are_listed_without_their_secrets() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let admin = Cli::at(&cluster.endpoint(0)).add_admin();
    let token = admin.login(&["store", "token"]).token;
    let (id, secret) = (&token[4..20], &token[21..]);
    for args in [["store", "token", "list"], ["operator", "token", "list"]] {
        let listed = admin.run(&args);
        assert!(listed.contains(id) && listed.contains("ann") && !listed.contains(secret), "{listed}");
    }
    admin.run(&["operator", "token", "revoke", id]);
    assert_eq!(admin.run(&["store", "token", "list", "--output=json"]).trim(), "[]");
}

/// Puts on one connection share the guard's decision, which must not outlive the registry that it was made for.
#[tokio::test(flavor = "multi_thread")]
async fn the_fast_path_follows_every_change_of_access() {
    let scene = Scene::start(&[]);
    let (tenant, unbound) =
        (scene.channel(&scene.certificate("tenant-a")), scene.channel(&scene.clients.store));
    let put_in = async |channel: &Channel, keyspace| {
        let request = Cli::at("").request(PutRequest { key: "k".into(), ..PutRequest::default() }, keyspace);
        KvClient::new(channel.clone()).put(request).await.map(drop).map_err(|status| status.code())
    };
    assert_eq!(put_in(&tenant, "").await, Ok(()));
    assert_eq!(put_in(&tenant, "tenant-b").await, Err(Code::PermissionDenied));
    for (change, expected) in [("--closed=false", Ok(())), ("--closed", Err(Code::NotFound))] {
        scene.admin.run(&["keyspace", "set", "tenant-a", change]);
        assert_eq!(put_in(&unbound, "tenant-a").await, expected, "after {change}");
    }
    assert_eq!(put_in(&tenant, "").await, Ok(()));
    scene.admin.run(&["keyspace", "delete", "tenant-a", "--yes"]);
    assert!(put_in(&tenant, "").await.is_err());
    assert_eq!(
        scene.admin.output(&["get", "k", "--keyspace=default"]).status.code(),
        Some(1),
        "no put went astray"
    );
}
