//! Clients behind a load balancer: their connections stay where they are, and leave on a command or at a stop without a lost event.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use pontoon_harness::{Cluster, Open, free_ports, get_request, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use pontoon_proto::v1::ShedConnectionsRequest;
use pontoon_proto::v1::connections_client::ConnectionsClient;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

const CLIENTS: usize = 240;

/// A load balancer that sends new connections to the stores in `targets`, in turn.
#[derive(Default)]
struct Balancer {
    targets: Mutex<Vec<usize>>,
    open: [AtomicUsize; 3],
}

impl Balancer {
    async fn run(self: Arc<Self>, listener: TcpListener, stores: [String; 3]) {
        for turn in 0..usize::MAX {
            let (mut client, _) = listener.accept().await.expect("a connection");
            let targets = self.targets.lock().expect("not poisoned").clone();
            let (this, store) = (Arc::clone(&self), targets[turn % targets.len()]);
            let Ok(mut server) = TcpStream::connect(&stores[store]).await else { continue };
            tokio::spawn(async move {
                this.open[store].fetch_add(1, Ordering::SeqCst);
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                this.open[store].fetch_sub(1, Ordering::SeqCst);
            });
        }
    }

    async fn until(&self, what: &str, holds: impl Fn([usize; 3]) -> bool) {
        retry(what, || async {
            let open = self.open.each_ref().map(|open| open.load(Ordering::SeqCst));
            holds(open).then_some(()).ok_or_else(|| format!("{open:?}"))
        })
        .await;
    }
}

/// Watches for ever, and resumes after `UNAVAILABLE` as an etcd client does. `version` is that of the last event, and `ends`
/// counts the streams that have ended.
async fn watch(address: String, version: Arc<AtomicI64>, ends: Arc<AtomicUsize>) {
    let channel = Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy();
    let mut start_revision = 1;
    loop {
        let create =
            WatchCreateRequest { key: "key".into(), start_revision, ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = futures_util::stream::iter([create]).chain(futures_util::stream::pending());
        let Ok(responses) = WatchClient::new(channel.clone()).watch(requests).await else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let mut responses = responses.into_inner();
        let ended = loop {
            match responses
                .message()
                .await
                .map(|response| response.expect("a watch stream ends with an error"))
            {
                Ok(response) => {
                    for kv in response.events.into_iter().filter_map(|event| event.kv) {
                        assert_eq!(version.swap(kv.version, Ordering::SeqCst) + 1, kv.version);
                        start_revision = kv.mod_revision + 1;
                    }
                }
                Err(status) => break status,
            }
        };
        assert_eq!(ended.code(), tonic::Code::Unavailable, "{ended}");
        ends.fetch_add(1, Ordering::SeqCst);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_stay_although_a_store_has_none_and_leave_on_a_command_or_at_a_stop() {
    let mut cluster = Cluster::start_open(Open::Plaintext, 3, &[]);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let (balancer, mut tasks) = (Arc::new(Balancer::default()), JoinSet::new());
    let route = |targets: &[usize]| *balancer.targets.lock().expect("not poisoned") = targets.to_vec();
    route(&[0, 1]);
    let stores = [0, 1, 2].map(|store| cluster.endpoint(store).replace("http://", ""));
    tasks.spawn(Arc::clone(&balancer).run(listener, stores));
    let versions: Vec<Arc<AtomicI64>> = (0..CLIENTS).map(|_| Arc::default()).collect();
    let ends = Arc::<AtomicUsize>::default();
    for version in &versions {
        tasks.spawn(watch(address.clone(), Arc::clone(version), Arc::clone(&ends)));
    }
    let write = async |cluster: &Cluster| {
        cluster.put(1, "key", "value").await;
        let last = cluster.range(1, "key", false).await.kvs[0].version;
        let is_current = || versions.iter().all(|version| version.load(Ordering::SeqCst) == last);
        retry("the event at every watcher", || async { is_current().then_some(()).ok_or_else(String::new) })
            .await;
    };
    write(&cluster).await;

    // The third store has no connection, and the other stores have had several of its reports.
    tokio::time::sleep(Duration::from_secs(12)).await;
    write(&cluster).await;
    assert_eq!(ends.load(Ordering::SeqCst), 0);

    // The command reaches the first store through the second.
    route(&[2]);
    let shed = |amount| cluster.cli(1).json(&["store", "shed", "n1", amount]);
    let counts =
        |report: serde_json::Value| ["shed", "kept"].map(|field| report[field].as_u64().expect("a count"));
    assert_eq!(counts(shed("--share=25%")), [30, 90]);
    assert_eq!(counts(shed("--count=10")), [10, 80]);
    balancer.until("the shed clients at the third store", |open| open == [80, CLIENTS / 2, 40]).await;
    write(&cluster).await;
    assert_eq!(ends.load(Ordering::SeqCst), 40);

    route(&[1, 2]);
    cluster.signal(0, "TERM");
    balancer
        .until("all clients at the other stores", |open| open[0] == 0 && open[1] + open[2] == CLIENTS)
        .await;
    assert_eq!(cluster.wait_exit(0), Some(0));
    write(&cluster).await;
    assert!(tasks.try_join_next().is_none(), "a watcher has failed");
}

/// Opens a channel through a proxy, which connects to `target` from the address `source`.
async fn channel_from(source: SocketAddr, target: &str) -> Channel {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("a socket option");
    socket.bind(source).expect("a free port");
    let mut server = socket.connect(target.parse().expect("an address")).await.expect("a listener");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let proxy = format!("http://{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.expect("a connection");
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    });
    Endpoint::from_shared(proxy).expect("an address").connect().await.expect("a connection")
}

/// The kernel may give one port to connections with different destinations.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_shed_although_the_operator_calls_from_the_same_address_and_port() {
    let ports = free_ports(2);
    let (source, admin) = (SocketAddr::from(([127, 0, 0, 1], ports[0])), format!("127.0.0.1:{}", ports[1]));
    let cluster = Cluster::start_open(Open::Plaintext, 1, &["--listen-admin", &admin]);
    cluster.put(0, "key", "value").await;
    let mut client = KvClient::new(channel_from(source, &cluster.admin(0).address).await);
    client.range(get_request("key")).await.expect("a get");

    let mut operator = ConnectionsClient::new(channel_from(source, &admin).await);
    let request = ShedConnectionsRequest { store: "n1".to_owned(), count: 0, percent: 100 };
    let response = operator.shed_connections(request).await.expect("a response").into_inner();
    assert_eq!((response.shed, response.kept), (1, 0));
}
