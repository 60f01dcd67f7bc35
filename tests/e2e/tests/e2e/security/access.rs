//! The access matrix of a cluster with admin API users (operators) and private (closed) keyspaces: every call
//! of the proto files, by every kind of caller, over TLS with certificates. `access.txt` holds the expected
//! results. After an intended change,
//!
//!     PONTOON_ACCESS=record cargo test -p pontoon-e2e access
//!
//! rewrites it. `access/credentials.rs` adds keyspace certificates, the peer port, and expired or revoked
//! credentials.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use pontoon_harness::{Cluster, DynamicCodec, Open, PATIENCE, method_path};
use pontoon_proto::DESCRIPTORS;
use pontoon_tls::testing::Authority;
use pontoon_tls::{Certificate, ClientTls};
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MethodDescriptor, Value};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

mod credentials;

/// The number of concurrent calls.
const AT_A_TIME: usize = 8;

/// A caller: its title in the table, its certificate and its token.
struct Caller {
    title: &'static str,
    channel: Channel,
    token: Option<String>,
}

struct World {
    cluster: Cluster,
    directory: tempfile::TempDir,
    authority: Authority,
    ca: PathBuf,
    peer_ca: PathBuf,
    /// A certificate signed by the CA that the stores use to authenticate each other.
    peer: Certificate,
}

impl World {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let authority = Authority::new("ours");
        let ca = authority.write(directory.path());
        let Certificate { chain, key } = authority.issue(directory.path(), "store", &[]);
        let mut flags = vec!["--tls-client-auth".to_owned()];
        for (flag, file) in [("cert", &chain), ("key", &key), ("ca", &ca)] {
            flags.extend([format!("--tls-{flag}"), file.display().to_string()]);
        }
        let (peers, peer_dir) = (Authority::new("peers"), directory.path().join("peers"));
        std::fs::create_dir(&peer_dir).expect("a directory");
        let (peer_ca, peer) = (peers.write(&peer_dir), peers.issue(&peer_dir, "store", &[]));
        for (flag, file) in [("cert", &peer.chain), ("key", &peer.key), ("ca", &peer_ca)] {
            flags.push(format!("--tls-peer-{flag}={}", file.display()));
        }
        let cluster =
            Cluster::start_open(Open::OwnSecurity, 1, &flags.iter().map(String::as_str).collect::<Vec<_>>());
        Self { cluster, directory, authority, ca, peer_ca, peer }
    }

    fn certificate(&self, name: &str, keyspaces: &[&str]) -> Certificate {
        let uris: Vec<_> = keyspaces.iter().map(|name| format!("pontoon://keyspace/{name}")).collect();
        let uris: Vec<_> = uris.iter().map(String::as_str).collect();
        self.authority.issue(self.directory.path(), name, &uris)
    }

    /// Runs a command with the admin's certificate, and returns the last line of its output.
    fn pontoon(&self, args: &[&str]) -> String {
        let file = |name: &str| self.directory.path().join(name);
        let files = [("cacert", self.ca.clone()), ("cert", file("boss.pem")), ("key", file("boss.key"))];
        let cli = self
            .cluster
            .cli(0)
            .with_timeout("20s")
            .with_flags(files.map(|(flag, file)| format!("--{flag}={}", file.display())));
        cli.run(args).lines().last().unwrap_or_default().to_owned()
    }

    async fn caller(&self, title: &'static str, own: Certificate, token: Option<&str>) -> Caller {
        let tls = ClientTls::load(self.ca.clone(), Some(own)).expect("usable files");
        let endpoint =
            Endpoint::from_shared(format!("http://{}", self.cluster.endpoint(0))).expect("an address");
        let channel =
            endpoint.connect_with_connector(pontoon_tls::connector(Some(tls))).await.expect("connects");
        Caller { title, channel, token: token.map(str::to_owned) }
    }
}

/// Builds a request in which only the fields that name its target are set.
fn request(method: &MethodDescriptor) -> DynamicMessage {
    let mut message = DynamicMessage::new(method.input());
    let is_for_log = method.name().ends_with("Log") || method.parent_service().name() == "Logs";
    let about = if is_for_log { "log-a" } else { "tenant-a" };
    if method.parent_service().full_name().starts_with("pontoon.v1.") {
        for field in method.input().fields().filter(|field| ["name", "group"].contains(&field.name())) {
            if field.kind() == Kind::String && !field.is_list() {
                message.set_field(&field, Value::String(about.to_owned()));
            }
        }
    }
    // Callers would wait for each other at the same lock or election.
    if ["Lock", "Campaign"].contains(&method.name()) {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let name = format!("name-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        message.set_field_by_name("name", Value::Bytes(name.into()));
    }
    // Without an id, these calls would delete the target of the other calls.
    if ["DeleteKeyspace", "DeleteLog", "Retire"].contains(&method.name()) {
        message.set_field_by_name("id", Value::U64(u64::MAX));
    }
    message
}

/// Whether the call passes authorization, regardless of its result.
async fn passes(caller: &Caller, method: &MethodDescriptor) -> bool {
    let mut grpc = tonic::client::Grpc::new(caller.channel.clone());
    grpc.ready().await.expect("connected");
    let codec = DynamicCodec(method.output());
    let metadata = |request: &mut tonic::metadata::MetadataMap| {
        request.insert("pontoon-keyspace", "tenant-a".parse().expect("ASCII"));
        if let Some(token) = &caller.token {
            request.insert("authorization", format!("Bearer {token}").parse().expect("ASCII"));
        }
    };
    let message = request(method);
    let answered = async {
        if method.is_client_streaming() {
            let mut request = Request::new(tokio_stream::once(message));
            metadata(request.metadata_mut());
            grpc.streaming(request, method_path(method), codec).await.map(drop)
        } else {
            let mut request = Request::new(message);
            metadata(request.metadata_mut());
            grpc.server_streaming(request, method_path(method), codec).await.map(drop)
        }
    };
    match tokio::time::timeout(PATIENCE, answered).await {
        Ok(Err(status)) => !is_refusal(&status),
        Ok(Ok(())) => true,
        Err(_) => panic!("{} gets no response to {}", caller.title, method_path(method)),
    }
}

fn is_refusal(status: &Status) -> bool {
    let hidden = ["there is no keyspace \"", "there is no log \"", "there is no group \""];
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => true,
        Code::NotFound => hidden.iter().any(|hidden| status.message().contains(hidden)),
        _ => false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_by_every_kind_of_caller() {
    let world = World::new();
    let boss = world.certificate("boss", &[]);
    world.pontoon(&["operator", "add", "boss", "--role=admin", "--certificate=boss"]);
    world.pontoon(&["keyspace", "create", "--closed", "tenant-a"]);
    world.pontoon(&["keyspace", "create", "--closed", "tenant-b"]);
    world.pontoon(&["log", "create", "log-a"]);
    let add = |name: &str, more: &[&str]| world.pontoon(&[&["operator", "add", name][..], more].concat());
    let viewer = add("viewer", &["--role=viewer"]);
    let owner = add("owner", &["--role=owner", "--owns=tenant-a,log-a"]);
    let other_owner = add("other-owner", &["--role=owner", "--owns=tenant-b"]);
    let operator = add("operator", &["--role=operator"]);
    let admin = add("admin", &["--role=admin"]);
    let revoked = world.pontoon(&["operator", "token", "new", "admin"]);
    world.pontoon(&["operator", "token", "revoke", &revoked[4..20]]);
    let other_digit = if admin.ends_with('0') { '1' } else { '0' };
    let wrong = format!("{}{other_digit}", &admin[..admin.len() - 1]);

    let nobody = world.certificate("nobody", &[]);
    let bound = world.certificate("tenant", &["tenant-a"]);
    let bound_elsewhere = world.certificate("neighbour", &["tenant-b"]);
    let callers = [
        ("nobody", &nobody, None),
        ("wrong token", &nobody, Some(&wrong)),
        ("revoked token", &nobody, Some(&revoked)),
        ("viewer", &nobody, Some(&viewer)),
        ("owner", &nobody, Some(&owner)),
        ("owner of another", &nobody, Some(&other_owner)),
        ("operator", &nobody, Some(&operator)),
        ("admin", &nobody, Some(&admin)),
        ("admin's certificate", &boss, None),
        ("certificate bound to it", &bound, None),
        ("bound to another", &bound_elsewhere, None),
    ];
    let callers =
        callers.map(|(title, own, token)| world.caller(title, own.clone(), token.map(String::as_str)));
    let callers = join_all(callers).await;

    let mut table = String::from(
        "# Written by access.rs. x: the caller is let through; of etcd's calls, to the closed keyspace tenant-a.\n",
    );
    for (at, caller) in callers.iter().enumerate() {
        let _ = writeln!(table, "{}{}", "| ".repeat(at), caller.title);
    }
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("our own descriptors");
    let mut services: Vec<_> =
        pool.services().filter(|service| !service.full_name().starts_with("pontoon.peer.")).collect();
    services.sort_by(|a, b| a.full_name().cmp(b.full_name()));
    let methods: Vec<_> = services.iter().flat_map(|service| service.methods()).collect();
    let callers = &callers;
    let rows = methods.iter().map(|method| async move {
        let found = join_all(callers.iter().map(|caller| passes(caller, method))).await;
        let marks: Vec<_> = found.iter().map(|passes| if *passes { "x" } else { "." }).collect();
        format!("{} {}\n", marks.join(" "), method_path(method))
    });
    let rows: Vec<_> = futures_util::stream::iter(rows).buffered(AT_A_TIME).collect().await;
    table.extend(rows);
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/security/access.txt");
    if std::env::var("PONTOON_ACCESS").is_ok_and(|mode| mode == "record") {
        std::fs::write(&file, &table).expect("written");
    }
    let known = std::fs::read_to_string(&file).unwrap_or_default();
    let differences: Vec<_> =
        table.lines().filter(|line| !known.lines().any(|known| known == *line)).collect();
    assert!(known == table, "these lines are not in access.txt:\n{}", differences.join("\n"));
}
