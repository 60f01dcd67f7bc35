//! A client that repeats one request, and records its failures.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_stream::StreamExt as _;
use tonic::transport::Endpoint;
use tonic::{Response, Status, Streaming};

use crate::client::{CallError, classify};
use crate::profile::{ApiServer, Profile};
use crate::soak::failures::Failures;
use crate::soak::recorder::{DEADLINE, lock};
use crate::soak::session::Session;
use crate::soak::tenant::PREFIX;

const INTERVAL: Duration = Duration::from_millis(300);

/// Returns the delays of gRPC's connection back-off, without its jitter.
fn back_off() -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(Duration::from_secs(1)), |last| {
        Some(last.mul_f64(1.6).min(Duration::from_secs(120)))
    })
}

/// The request that a client repeats.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    /// A put of this many bytes.
    Put(usize),
    /// A put to a key outside the tenant's prefix.
    PutElsewhere,
    /// A put whose deadline no store can meet.
    HurriedPut,
    /// A put that counts as failed if it takes half a second.
    PromptPut,
    /// A put without TLS.
    Plaintext,
    /// A transaction with this many puts.
    Txn(usize),
    Get,
    /// Opens a watch, and keeps it.
    Watch,
    /// Grants a lease, and keeps it.
    Lease,
    /// Opens a connection, and keeps it.
    Connect,
}

/// A client that has not started yet.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) session: Session,
    pub(super) request: Request,
    /// The only store that the client knows; `None` if it fails over.
    pub(super) only_store: Option<usize>,
    /// Whether its handshakes fail, so that it backs off.
    pub(super) backs_off: bool,
    /// Whether a Kubernetes API server runs with the same credentials.
    has_api_server: bool,
    watches: Vec<Streaming<WatchResponse>>,
    connections: Vec<Session>,
}

fn put(key: String, bytes: usize) -> PutRequest {
    PutRequest { key: key.into(), value: vec![b'x'; bytes].into(), ..PutRequest::default() }
}

impl Client {
    pub(super) fn new(session: Session) -> Self {
        Self {
            session,
            request: Request::Put(100),
            only_store: None,
            backs_off: false,
            has_api_server: false,
            watches: Vec::new(),
            connections: Vec::new(),
        }
    }

    pub(super) fn with_api_server(self) -> Self {
        Self { has_api_server: true, ..self }
    }

    async fn put(&mut self, key: &str, bytes: usize) -> Result<(), CallError> {
        let send = |channel, request| async move { KvClient::new(channel).put(request).await };
        self.session.call(put(key.to_owned(), bytes), send).await.map(drop)
    }

    pub(super) async fn send(&mut self, request: Request) -> Result<(), CallError> {
        if let Some(store) = self.only_store.filter(|store| *store != self.session.store) {
            self.session.switch_to(store);
        }
        match request {
            Request::Put(bytes) => self.put(PREFIX, bytes).await,
            Request::PutElsewhere => self.put("elsewhere", 1).await,
            Request::HurriedPut => {
                // Keep the connection, so that the request reaches the store although the client has given up.
                let connected = self.session.connect().await;
                let (channel, _) = connected.map_err(|error| CallError::NotSent(error.to_string()))?;
                let mut request = tonic::Request::new(put(PREFIX.to_owned(), 1));
                request.set_timeout(Duration::from_micros(1));
                KvClient::new(channel).put(request).await.map(drop).map_err(|status| classify(&status))
            }
            Request::PromptPut => {
                let began = Instant::now();
                self.put(PREFIX, 1).await?;
                let is_prompt = began.elapsed() < Duration::from_millis(500);
                is_prompt.then_some(()).ok_or_else(|| CallError::Unknown("the put is slow".to_owned()))
            }
            Request::Plaintext => {
                let sent = async {
                    let channel = Endpoint::from_shared(format!("http://{}", self.session.address()))?;
                    let channel = pontoon_tls::channel(channel, None).await?;
                    anyhow::Ok(KvClient::new(channel).put(put(PREFIX.to_owned(), 1)).await.map(drop)?)
                };
                sent.await.map_err(|error| CallError::NotSent(error.to_string()))
            }
            Request::Txn(puts) => {
                let op = |n| RequestOp { request: Some(Op::RequestPut(put(format!("{PREFIX}{n}"), 1))) };
                self.session
                    .txn(TxnRequest { success: (0..puts).map(op).collect(), ..TxnRequest::default() })
                    .await
                    .map(drop)
            }
            Request::Get => self.session.get(PREFIX).await.map(drop),
            Request::Watch => {
                let create = WatchCreateRequest {
                    key: format!("{PREFIX}quiet").into(),
                    ..WatchCreateRequest::default()
                };
                let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                let requests = tokio_stream::once(create).chain(tokio_stream::pending());
                let call = self.session.call(requests, |channel, request| async move {
                    let mut responses = WatchClient::new(channel).watch(request).await?.into_inner();
                    match responses.message().await? {
                        Some(first) if first.canceled => Err(Status::resource_exhausted(first.cancel_reason)),
                        Some(_) => Ok(Response::new(responses)),
                        None => Err(Status::unavailable("the stream ended")),
                    }
                });
                self.watches.push(call.await?);
                Ok(())
            }
            Request::Lease => {
                let grant = LeaseGrantRequest { ttl: 3600, id: 0 };
                let call = self
                    .session
                    .call(grant, |c, request| async move { LeaseClient::new(c).lease_grant(request).await });
                call.await.map(drop)
            }
            Request::Connect => {
                let mut session = self.session.clone();
                session.switch_to(session.store);
                session.get(PREFIX).await?;
                self.connections.push(session);
                Ok(())
            }
        }
    }

    pub(super) fn start(mut self) -> Probe {
        let profile = Profile { endpoints: 3, ..Profile::default() };
        let api_server =
            self.has_api_server.then(|| ApiServer::start(profile, &self.session.resolver(), &Arc::default()));
        let mut probe = Probe { failures: Arc::default(), task: JoinSet::new(), _api_server: api_server };
        let (failures, origin) = (Arc::clone(&probe.failures), Instant::now());
        probe.task.spawn(async move {
            let mut delays = back_off();
            loop {
                let start = origin.elapsed();
                let error = self.send(self.request).await.err();
                Failures::record(
                    &mut lock(&failures),
                    start,
                    origin.elapsed(),
                    error.as_ref().map(CallError::text),
                );
                sleep(error.filter(|_| self.backs_off).and_then(|_| delays.next()).unwrap_or(INTERVAL)).await;
            }
        });
        probe
    }
}

/// A running client. Dropping it stops the client.
#[derive(Debug)]
pub(super) struct Probe {
    failures: Arc<Mutex<Option<Failures>>>,
    task: JoinSet<()>,
    _api_server: Option<ApiServer>,
}

impl Probe {
    /// Waits until the requests have failed long enough for a diagnosis. Returns the last error.
    pub(super) async fn until_due(&self) -> anyhow::Result<String> {
        let due = async {
            loop {
                let failures = lock(&self.failures).clone();
                match failures.filter(Failures::is_due) {
                    Some(failures) => return failures.error,
                    None => sleep(INTERVAL / 3).await,
                }
            }
        };
        tokio::time::timeout(DEADLINE / 3, due)
            .await
            .context("the injected cause does not fail the client's requests")
    }

    /// Fails if the client's recent requests have failed.
    pub(super) fn check_served(&self) -> anyhow::Result<()> {
        match &*lock(&self.failures) {
            Some(failures) => bail!("a client fails with {}", failures.error),
            None => Ok(()),
        }
    }
}
