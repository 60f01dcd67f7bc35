//! A noisy neighbour that saturates the cluster with one kind of request. Its clients run on their own low-priority
//! threads, so that their CPU use is not mistaken for interference within the stores. That does not reduce the load: the
//! clients are closed-loop, and get the CPU that the stores leave idle.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use clap::ValueEnum;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use pontoon_tls::ClientTls;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// The default number of clients, each with one request at a time. Also the maximum number of connections
/// that the noisy tenant opens.
const CLIENTS: usize = 64;
/// The number of clients that send large lists.
const LISTERS: usize = 8;
/// etcd's limit of operations in a transaction.
const OPS: usize = 128;
/// The number of keys that a list returns, with 1 KiB each.
const LISTED: usize = 10_000;
const WATCHERS: usize = 10_000;
/// Watchers on one stream.
const WATCHERS_PER_STREAM: usize = 100;
/// The back-off after a refused request.
const PAUSE: Duration = Duration::from_millis(10);
/// The nice value of the clients' threads.
const NICE: i32 = 10;

/// Gives the calling thread the priority of a load generator.
pub(super) fn lower_priority() {
    pontoon_platform::thread::lower_priority(NICE);
}

/// The kind of request that overloads the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Puts of 256 bytes.
    SmallPuts,
    /// Linearizable gets of one key with 256 bytes.
    Gets,
    /// Puts of 4 KiB.
    Puts,
    /// Lists of 10 MB.
    Lists,
    /// Deletions of 128 keys at a time, and the puts before them.
    Deletes,
    /// 10,000 watchers of one key that is written to.
    Watches,
    /// Leases that are granted and revoked.
    Leases,
    /// Transactions of 128 puts.
    Txns,
    /// Compactions after every few puts.
    Compactions,
}

impl Kind {
    /// Returns the default number of closed-loop clients.
    pub(crate) fn clients(self) -> usize {
        match self {
            Self::Lists | Self::Watches => LISTERS,
            _ => CLIENTS,
        }
    }
}

/// A running noisy tenant. Dropping it stops its clients.
#[derive(Debug)]
pub(crate) struct Flood {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    refused: Arc<AtomicU64>,
    /// The error message of the first rejected request.
    why: Arc<OnceLock<String>>,
    since: Instant,
    tasks: JoinSet<()>,
    _runtime: ClientRuntime,
}

/// The runtime of the clients. Unlike a plain one, it may be dropped in a task, as when a signal ends the benchmark.
#[derive(Debug)]
struct ClientRuntime(Option<Runtime>);

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// One client of the noisy tenant.
#[derive(Clone)]
struct Client {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    watch: WatchClient<Channel>,
    keyspace: Arc<str>,
    number: usize,
}

pub(super) fn put(key: String, bytes: usize) -> PutRequest {
    PutRequest { key: key.into_bytes().into(), value: vec![b'x'; bytes].into(), ..PutRequest::default() }
}

/// Wraps `message` in a request whose gRPC metadata selects `keyspace`. A real etcd ignores that metadata.
pub(super) fn addressed<T>(message: T, keyspace: &str) -> Request<T> {
    let mut request = Request::new(message);
    if let Ok(keyspace) = keyspace.parse() {
        request.metadata_mut().insert("pontoon-keyspace", keyspace);
    }
    request
}

pub(super) async fn connect(address: &str) -> anyhow::Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true).connect().await?)
}

/// Like [`connect`], but with TLS if `tls` is set.
pub(super) async fn connect_with(address: &str, tls: Option<ClientTls>) -> anyhow::Result<Channel> {
    Ok(pontoon_tls::channel(Endpoint::from_shared(format!("http://{address}"))?, tls).await?)
}

impl Client {
    fn to<T>(&self, message: T) -> Request<T> {
        addressed(message, &self.keyspace)
    }

    async fn puts(&mut self, prefix: &str, iteration: usize, bytes: usize) -> Result<(), Status> {
        let puts = (0..OPS).map(|n| put(format!("{prefix}{}", iteration * OPS + n), bytes));
        let success = puts.map(|put| RequestOp { request: Some(Op::RequestPut(put)) }).collect();
        self.kv.txn(self.to(TxnRequest { success, ..TxnRequest::default() })).await.map(drop)
    }

    /// Sends the requests of one iteration of a client's loop, for the load `kind`.
    async fn iteration(&mut self, kind: Kind, iteration: usize) -> Result<(), Status> {
        let own = format!("{}/", self.number);
        match kind {
            Kind::SmallPuts => {
                self.kv.put(self.to(put(format!("{own}{}", iteration % 100), 256))).await.map(drop)
            }
            Kind::Gets => {
                let get = RangeRequest { key: "read".into(), ..RangeRequest::default() };
                self.kv.range(self.to(get)).await.map(drop)
            }
            Kind::Puts => {
                self.kv.put(self.to(put(format!("{own}{}", iteration % 100), 4096))).await.map(drop)
            }
            Kind::Watches => self.kv.put(self.to(put("watched".to_owned(), 100))).await.map(drop),
            Kind::Txns => self.puts(&own, iteration % 10, 100).await,
            Kind::Lists => {
                let all = RangeRequest { key: "l".into(), range_end: "m".into(), ..RangeRequest::default() };
                self.kv.range(self.to(all)).await.map(drop)
            }
            Kind::Deletes => {
                self.puts(&own, 0, 100).await?;
                let end = format!("{}0", self.number).into_bytes();
                let all = DeleteRangeRequest {
                    key: own.into_bytes().into(),
                    range_end: end.into(),
                    ..DeleteRangeRequest::default()
                };
                self.kv.delete_range(self.to(all)).await.map(drop)
            }
            Kind::Leases => {
                let grant = LeaseGrantRequest { ttl: 600, id: 0 };
                let id = self.lease.lease_grant(self.to(grant)).await?.into_inner().id;
                self.lease.lease_revoke(self.to(LeaseRevokeRequest { id })).await.map(drop)
            }
            Kind::Compactions => {
                let written = self.kv.put(self.to(put(own, 100))).await?.into_inner();
                let revision = written.header.map_or(0, |header| header.revision);
                let compact = CompactionRequest { revision, physical: false };
                match self.kv.compact(self.to(compact)).await {
                    // Another client has already compacted this revision.
                    Err(status) if status.message().contains("has been compacted") => Ok(()),
                    answer => answer.map(drop),
                }
            }
        }
    }

    /// Opens a stream with its watchers, and reads it for ever.
    async fn watch(&mut self) -> Result<(), Status> {
        let create = WatchCreateRequest { key: "watched".into(), ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::iter(vec![create; WATCHERS_PER_STREAM]);
        let requests = tokio_stream::StreamExt::chain(requests, tokio_stream::pending());
        let mut events = self.watch.watch(self.to(requests)).await?.into_inner();
        while events.message().await?.is_some() {}
        Ok(())
    }
}

impl Flood {
    /// Starts a noisy tenant with `count` closed-loop clients.
    pub(crate) async fn start_with(
        kind: Kind,
        count: usize,
        addresses: &[String],
        keyspace: &str,
    ) -> anyhow::Result<Self> {
        Self::start_as(kind, count, addresses, keyspace, None).await
    }

    /// Like [`Self::start_with`], but with TLS if `tls` is set.
    pub(crate) async fn start_as(
        kind: Kind,
        count: usize,
        addresses: &[String],
        keyspace: &str,
        tls: Option<ClientTls>,
    ) -> anyhow::Result<Self> {
        let (addresses, keyspace) = (addresses.to_vec(), keyspace.to_owned());
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("flood")
            .on_thread_start(lower_priority)
            .enable_all()
            .build()?;
        let started =
            runtime.spawn(async move { Self::start_here(kind, count, &addresses, &keyspace, tls).await });
        let runtime = ClientRuntime(Some(runtime));
        Ok(Self { _runtime: runtime, ..started.await?? })
    }

    async fn start_here(
        kind: Kind,
        count: usize,
        addresses: &[String],
        keyspace: &str,
        tls: Option<ClientTls>,
    ) -> anyhow::Result<Self> {
        let mut channels = Vec::new();
        for address in addresses.iter().cycle().take(CLIENTS) {
            channels.push(connect_with(address, tls.clone()).await?);
        }
        let mut clients = Vec::new();
        for (number, channel) in channels.into_iter().cycle().take(count.max(CLIENTS)).enumerate() {
            clients.push(Client {
                kv: KvClient::new(channel.clone()).max_decoding_message_size(64 << 20),
                lease: LeaseClient::new(channel.clone()),
                watch: WatchClient::new(channel),
                keyspace: keyspace.into(),
                number,
            });
        }
        let mut flood = Self {
            stop: Arc::default(),
            done: Arc::default(),
            refused: Arc::default(),
            why: Arc::default(),
            since: Instant::now(),
            tasks: JoinSet::new(),
            _runtime: ClientRuntime(None),
        };
        match kind {
            Kind::Lists => {
                for iteration in 0..LISTED.div_ceil(OPS) {
                    clients[0].puts("l", iteration, 1024).await.context("writing the keys to be listed")?;
                }
            }
            Kind::Watches => {
                for n in 0..WATCHERS / WATCHERS_PER_STREAM {
                    let mut client = clients[n % CLIENTS].clone();
                    flood.tasks.spawn(async move { drop(client.watch().await) });
                }
            }
            Kind::Gets => {
                let request = addressed(put("read".to_owned(), 256), keyspace);
                clients[0].kv.put(request).await.context("writing the key to be read")?;
            }
            _ => {}
        }
        for mut client in clients.into_iter().take(count) {
            let (stop, done, refused) =
                (Arc::clone(&flood.stop), Arc::clone(&flood.done), Arc::clone(&flood.refused));
            let why = Arc::clone(&flood.why);
            flood.tasks.spawn(async move {
                for iteration in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    match client.iteration(kind, iteration).await {
                        Ok(()) => _ = done.fetch_add(1, Ordering::Relaxed),
                        Err(status) => {
                            why.get_or_init(|| format!("{:?}: {}", status.code(), status.message()));
                            refused.fetch_add(1, Ordering::Relaxed);
                            tokio::time::sleep(PAUSE).await;
                        }
                    }
                }
            });
        }
        Ok(flood)
    }

    /// Returns the clients' loop iterations per second and their number of refused requests, both since the last call.
    pub(crate) fn take(&mut self) -> (f64, u64) {
        let now = Instant::now();
        let seconds = (now - std::mem::replace(&mut self.since, now)).as_secs_f64();
        let done = self.done.swap(0, Ordering::Relaxed);
        (done as f64 / seconds.max(1e-9), self.refused.swap(0, Ordering::Relaxed))
    }

    /// The error message of the first rejected request.
    pub(crate) fn why(&self) -> Option<&str> {
        self.why.get().map(String::as_str)
    }

    pub(crate) async fn end(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.abort_all();
        while self.tasks.join_next().await.is_some() {}
    }
}
