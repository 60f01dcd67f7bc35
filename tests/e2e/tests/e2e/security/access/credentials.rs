//! The access matrix for keyspace certificates, for the peer port, and for expired or revoked credentials.

use std::error::Error as _;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use pontoon_harness::{DynamicCodec, PATIENCE, method_path};
use pontoon_proto::DESCRIPTORS;
use pontoon_tls::testing::Authority;
use pontoon_tls::{Certificate, ClientTls};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tonic::transport::Endpoint;
use tonic::{Request, Status};

use super::{AT_A_TIME, Caller, World, is_refusal, passes, request};

/// The calls of the peer port, or those of the client port.
fn methods(of_peers: bool) -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("our own descriptors");
    let services =
        pool.services().filter(|service| service.full_name().starts_with("pontoon.peer.") == of_peers);
    services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

/// Whether the connection was refused or closed before any service responded.
fn is_cut_off(status: &Status) -> bool {
    status.source().is_some()
}

impl World {
    /// Starts a cluster with the admin `boss` and the private keyspace `tenant-a`.
    fn with_tenant() -> Self {
        let world = Self::new();
        world.certificate("boss", &[]);
        world.pontoon(&["operator", "add", "boss", "--role=admin", "--certificate=boss"]);
        world.pontoon(&["keyspace", "create", "--closed", "tenant-a"]);
        world.pontoon(&["log", "create", "log-a"]);
        world
    }

    /// A certificate from `keyspace credentials`.
    fn issued(&self, name: &str, lifetime: &str) -> Certificate {
        let dir = self.directory.path().join(format!("issued-{name}"));
        let out_dir = format!("--out-dir={}", dir.display());
        self.pontoon(&[
            "keyspace",
            "credentials",
            "tenant-a",
            &out_dir,
            "--common-name",
            name,
            "--valid-for",
            lifetime,
        ]);
        Certificate { chain: dir.join("client.pem"), key: dir.join("client.key") }
    }

    /// Returns a certificate that has the admin's name, but is signed by a CA of the keyspace `tenant-a`.
    fn of_keyspace_ca(&self) -> Certificate {
        let (ca, dir) = (Authority::new("tenant"), self.directory.path().join("tenant-ca"));
        std::fs::create_dir(&dir).expect("a directory");
        self.pontoon(&[
            "keyspace",
            "certificates",
            "add-ca",
            "tenant-a",
            &ca.write(&dir).display().to_string(),
        ]);
        ca.issue(&dir, "boss", &[])
    }

    /// Returns a caller that connects at its first call, so that a refused TLS handshake shows as the result
    /// of that call.
    fn lazy(&self, title: &'static str, own: &Certificate, token: Option<&str>, to_peers: bool) -> Caller {
        let store = &self.cluster.stores[0];
        let (port, ca) = if to_peers { (store.peer, &self.peer_ca) } else { (store.client, &self.ca) };
        let tls = ClientTls::load(ca.clone(), Some(own.clone())).expect("usable files");
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("an address");
        Caller {
            title,
            channel: pontoon_tls::lazy_channel(&endpoint, Some(tls)),
            token: token.map(str::to_owned),
        }
    }
}

type Call = JoinHandle<(bool, Result<(), Status>)>;

/// Starts a call and waits until its headers are sent. The request message follows once `go` is true. With
/// `stays_open`, the request stream stays open after that message. The task returns whether any response
/// arrived, and the status that ended the call.
async fn start(
    caller: &Caller,
    method: &MethodDescriptor,
    go: watch::Receiver<bool>,
    stays_open: bool,
) -> Call {
    // While the store refuses its handshakes, the client may neither send a request nor fail it.
    const ATTEMPTS: u32 = 6;
    for _ in 0..ATTEMPTS {
        let (task, has_begun) = spawn_call(caller, method, go.clone(), stays_open);
        if tokio::time::timeout(PATIENCE / ATTEMPTS, has_begun).await.is_ok() {
            return task;
        }
        task.abort();
    }
    panic!("{}: the client does not send {}", caller.title, method_path(method));
}

/// Spawns the task of [`start`]. The receiver completes once the call's headers are sent, or the call has failed.
fn spawn_call(
    caller: &Caller,
    method: &MethodDescriptor,
    mut go: watch::Receiver<bool>,
    stays_open: bool,
) -> (Call, oneshot::Receiver<()>) {
    let (message, (begun, has_begun)) = (request(method), oneshot::channel());
    // The request body is first polled after the headers were queued, so that poll signals that the call has
    // begun.
    let message = futures_util::stream::once(async move {
        let _ = begun.send(());
        let _ = go.wait_for(|go| *go).await;
        message
    });
    let rest = futures_util::stream::pending().take(usize::from(stays_open));
    let mut request = Request::new(message.chain(rest));
    request.metadata_mut().insert("pontoon-keyspace", "tenant-a".parse().expect("ASCII"));
    if let Some(token) = &caller.token {
        request.metadata_mut().insert("authorization", token.parse().expect("ASCII"));
    }
    let (mut grpc, method) = (tonic::client::Grpc::new(caller.channel.clone()), method.clone());
    let task = tokio::spawn(async move {
        let mut has_responded = false;
        let call = async {
            grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
            let mut responses =
                grpc.streaming(request, method_path(&method), DynamicCodec(method.output())).await?;
            while responses.get_mut().message().await?.is_some() {
                has_responded = true;
            }
            Ok::<_, Status>(())
        };
        let ended = call.await;
        (has_responded, ended)
    });
    (task, has_begun)
}

async fn outcome(task: Call, what: &str) -> (bool, Result<(), Status>) {
    tokio::time::timeout(PATIENCE, task)
        .await
        .unwrap_or_else(|_| panic!("{what} does not end"))
        .expect("no panic")
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_a_keyspace_make_the_calls_of_a_bound_one_and_none_on_the_peer_port() {
    let world = World::with_tenant();
    let certificates = [
        ("bound by its names", world.certificate("tenant", &["tenant-a"])),
        ("issued with the admin's name", world.issued("boss", "1d")),
        ("of the keyspace's CA", world.of_keyspace_ca()),
    ];
    let callers = &certificates.each_ref().map(|(title, own)| world.lazy(title, own, None, false));
    let rows = futures_util::stream::iter(methods(false)).map(|method| async move {
        (join_all(callers.iter().map(|caller| passes(caller, &method))).await, method_path(&method))
    });
    for (found, call) in rows.buffered(AT_A_TIME).collect::<Vec<_>>().await {
        assert_eq!(found, [found[0]; 3], "{call}");
    }

    let admin = ("the admin's", world.certificate("boss", &[]));
    let store = ("a store's", world.peer.clone());
    for (title, own) in certificates.iter().chain([&admin, &store]) {
        let caller = world.lazy(title, own, None, true);
        for method in methods(true) {
            let what = format!("{title}: {}", method_path(&method));
            let (_, ended) =
                outcome(start(&caller, &method, watch::channel(true).1, false).await, &what).await;
            assert_eq!(ended.as_ref().is_err_and(is_cut_off), *title != store.0, "{what}: {ended:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_is_refused_once_its_credential_has_ended() {
    const LIFETIME: Duration = Duration::from_secs(8);
    let world = World::with_tenant();
    let nobody = world.certificate("nobody", &[]);
    let admin = |name: &str, more: &[&str]| {
        world.pontoon(&[&["operator", "add", name, "--role=admin"], more].concat())
    };
    let (revoked, removed) = (admin("rita", &[]), admin("remy", &[]));
    world.pontoon(&["operator", "add", "carl", "--role=admin", "--certificate=carl"]);
    let (issued, signed) = (world.issued("api", "1d"), world.of_keyspace_ca());
    let lifetime = format!("{}s", LIFETIME.as_secs());
    let (expiring, brief) = (admin("eve", &["--valid-for", &lifetime]), world.issued("brief", &lifetime));
    // Add a margin, because a certificate is still valid during its last second.
    let expiry = tokio::time::Instant::now() + LIFETIME + Duration::from_secs(2);
    let callers = [
        world.lazy("an expired token", &nobody, Some(&expiring), false),
        world.lazy("an expired certificate", &brief, None, false),
        world.lazy("a revoked token", &nobody, Some(&revoked), false),
        world.lazy("a removed operator's token", &nobody, Some(&removed), false),
        world.lazy("a removed operator's certificate", &world.certificate("carl", &[]), None, false),
        world.lazy("a revoked certificate", &issued, None, false),
        world.lazy("a revoked CA", &signed, None, false),
    ];

    let (methods, (go, held)) = (methods(false), watch::channel(false));
    let (mut before_body, mut streams) = (Vec::new(), Vec::new());
    for caller in &callers {
        for method in &methods {
            let what = format!("{}: {}", caller.title, method_path(method));
            // These two calls stream events indefinitely.
            if ["Watch", "TailLog"].contains(&method.name()) {
                let open = start(caller, method, watch::channel(true).1, method.is_client_streaming()).await;
                streams.push((what.clone(), open));
            }
            before_body.push((what, start(caller, method, held.clone(), false).await));
        }
    }
    world.pontoon(&["operator", "token", "revoke", &revoked[4..20]]);
    for name in ["remy", "carl"] {
        world.pontoon(&["operator", "remove", name]);
    }
    for file in [issued.chain.clone(), signed.chain.with_file_name("ca.pem")] {
        world.pontoon(&[
            "keyspace",
            "certificates",
            "revoke",
            "tenant-a",
            "--pem",
            &file.display().to_string(),
        ]);
    }
    tokio::time::sleep_until(expiry).await;
    for (what, stream) in streams {
        let (_, ended) = outcome(stream, &what).await;
        assert!(
            ended.as_ref().is_err_and(|it| is_refusal(it) || is_cut_off(it)),
            "{what} in mid-stream: {ended:?}"
        );
    }

    go.send_replace(true);
    let mut executed = Vec::new();
    let mut note = |what: String, (has_responded, ended): (bool, Result<(), Status>)| {
        // On a slow machine the store may time out while the test holds back the request message. The request
        // was not executed then either.
        let is_late = |status: &Status| status.message().contains("still incomplete");
        if has_responded || !ended.as_ref().is_err_and(|it| is_refusal(it) || is_cut_off(it) || is_late(it)) {
            executed.push(format!("{what}: {ended:?}"));
        }
    };
    for (what, call) in before_body {
        note(format!("{what} after its headers"), outcome(call, &what).await);
    }
    for caller in &callers {
        for method in &methods {
            let what = format!("{}: {} before its headers", caller.title, method_path(method));
            let ended = outcome(start(caller, method, held.clone(), false).await, &what).await;
            note(what, ended);
        }
    }
    assert!(executed.is_empty(), "{}", executed.join("\n"));
}
