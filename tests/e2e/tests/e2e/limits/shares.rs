//! One client or keyspace takes all the watchers, response memory or connections that it can get. Others must still be served.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use pontoon_harness::{Cli, Cluster, Open, PATIENCE, Server, addressed, json, page, program, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::blocking::cap::MemoryCap;
use super::blocking::raw::{RawClient, message};

async fn with_other_keyspace(cluster: Cluster) -> Cluster {
    cluster.leader(&[0]).await;
    json(&cluster, &["keyspace", "create", "other"]);
    cluster.keys(0, "other").put("k", "ready").await;
    cluster
}

/// Creates up to `wanted` watchers on a new connection. Their keys are so long that each counts as 64 against
/// the watcher limit. Returns the number created, and a guard that keeps them open.
async fn watchers(cluster: &Cluster, keyspace: &str, wanted: usize) -> (usize, impl Sized + use<>) {
    let (requests, queued) = tokio::sync::mpsc::unbounded_channel();
    let mut client = WatchClient::new(cluster.channel(0).await);
    let responses = client.watch(addressed(UnboundedReceiverStream::new(queued), keyspace)).await;
    let mut responses = responses.expect("a stream").into_inner();
    let (key, range_end) = (vec![b'a'; 32_500].into(), vec![b'b'; 32_500].into());
    let create =
        RequestUnion::CreateRequest(WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() });
    let mut created = 0;
    while created < wanted {
        requests.send(WatchRequest { request_union: Some(create.clone()) }).expect("open");
        let response = responses.message().await.expect("goes on").expect("a response");
        if response.canceled {
            assert!(response.cancel_reason.contains("its share of this store's watchers"), "{response:?}");
            break;
        }
        created += 1;
    }
    (created, (requests, responses))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_leaves_watchers_for_others() {
    let cluster = with_other_keyspace(Cluster::start(1, &["--watcher-slots=262144"])).await;
    // The store may grow by 192 MiB. The keys of as many watchers as one connection may create take 109 MiB.
    let cap = MemoryCap::new(&cluster, 0, 192);
    let (created, _held) = watchers(&cluster, "default", usize::MAX).await;
    cap.check();
    assert_eq!(created, 262_144 / 32 * 31 / 16 * 7 / 64);
    for keyspace in ["default", "other"] {
        assert_eq!(watchers(&cluster, keyspace, 10).await.0, 10);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_large_responses_leave_memory_for_other_connections_and_keyspaces() {
    let cluster =
        with_other_keyspace(Cluster::start_open(Open::Plaintext, 1, &["--answers-bytes-max", "8MiB"])).await;
    let get = || RangeRequest { key: "large".into(), ..RangeRequest::default() };
    for keyspace in ["default", "other"] {
        let put = PutRequest { key: "large".into(), value: vec![7; 1 << 20].into(), ..PutRequest::default() };
        cluster.kv(0).await.put(addressed(put, keyspace)).await.expect("puts");
    }
    // Open a connection that never reads its responses. Four of them take half of the response memory, which is
    // the most that one connection may hold, so its other requests wait.
    let hoard = || {
        let mut client = RawClient::connect(&cluster.endpoint(0));
        for _ in 0..20 {
            let stream = client.open("/etcdserverpb.KV/Range", "default");
            client.send(stream, &message(&get()));
            client.end(stream);
        }
        while client.responded.len() < 4 {
            client.read();
        }
        client
    };
    let _first = hoard();
    cluster.kv(0).await.range(get()).await.expect("another connection of the keyspace is served");
    let _more = [hoard(), hoard()];
    cluster.kv(0).await.range(addressed(get(), "other")).await.expect("another keyspace is served");
}

/// A store with a limit of 88 client connections.
struct SmallStore {
    _server: Server,
    address: SocketAddr,
    _directory: tempfile::TempDir,
}

impl SmallStore {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut server, mut command) = (Server::new(directory.path(), 0), Command::new("sh"));
        command.args(["-c", "ulimit -n 256; exec \"$@\"", "sh", program(), "serve"]);
        command
            .args(["--name", &server.name, "--host-whitelist=*.db.test,127.0.0.1"])
            .args(server.pontoon_flags());
        server.spawn(&mut command).expect("starts");
        server.wait_ready(PATIENCE).expect("ready");
        Self {
            address: SocketAddr::from(([127, 0, 0, 1], server.client)),
            _server: server,
            _directory: directory,
        }
    }

    fn run(&self, args: &str) {
        Cli::at(&self.address.to_string()).with_timeout("30s").run(&args.split(' ').collect::<Vec<_>>());
    }

    /// Reads a key over a new connection from the address 127.0.0.`host`. Returns whether that succeeded, and the connection.
    async fn read_from(&self, host: u8, keyspace: &str) -> (bool, tokio::net::TcpStream) {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, host], 0).into()).expect("a loopback address");
        let mut socket = socket.connect(self.address).await.expect("connects");
        let request = format!(
            "POST /v3/kv/range HTTP/1.1\r\nHost: {keyspace}.db.test\r\nContent-Length: 14\r\n\r\n{{\"key\":\"aw==\"}}"
        );
        socket.write_all(request.as_bytes()).await.expect("writes");
        let mut status = [0; 12];
        tokio::time::timeout(PATIENCE, socket.read_exact(&mut status))
            .await
            .expect("in time")
            .expect("a response");
        assert!(status.ends_with(b"200") || status.ends_with(b"429"), "{}", status.escape_ascii());
        (status.ends_with(b"200"), socket)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_of_one_address_or_keyspace_leave_slots_for_others_and_for_operators() {
    let store = SmallStore::start();
    store.run("keyspace create other");
    let established = KvClient::connect(format!("http://{}", store.address)).await.expect("connects");
    let get = || async {
        let get = addressed(RangeRequest { key: "k".into(), ..RangeRequest::default() }, "other");
        established.clone().range(get).await.map_err(|status| status.to_string())
    };
    retry("a read", get).await;

    let mut held = Vec::new();
    for _ in 0..120 {
        held.push(store.read_from(2, "default").await);
    }
    let served = held.iter().filter(|(is_served, _)| *is_served).count();
    assert!((30..=35).contains(&served), "one address has {served} connections");
    for host in 3..100 {
        held.push(store.read_from(host, "default").await);
    }
    assert!(
        held[120].0 && !held.last().expect("connections").0,
        "other addresses are served up to the keyspace's share"
    );
    let _idle: Vec<_> = (0..100).map(|_| TcpStream::connect(store.address).expect("connects")).collect();

    assert!(store.read_from(200, "other").await.0);
    assert_eq!(page(&store.address.to_string(), "/livez").expect("a probe").0, 200);
    store.run("keyspace list");
    get().await.expect("an established client is still served");
}
