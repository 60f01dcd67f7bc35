//! A client's TLS connection to one store at a time, and its login.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{
    AuthenticateRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use pontoon_tls::{Certificate, ClientTls};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use super::recorder::{Recorder, lock};
use crate::client::{CallError, classify};
use crate::profile::{Resolver, Target, tls_config};

/// After this time a client gives up on a request and fails over to the next store.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The HTTP/2 stream window. It is small, so that an unread stream soon exerts backpressure on the store.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;

#[derive(Clone, Debug)]
pub(super) struct Credentials {
    /// The CA file, and the client certificate's files without their extensions. They are read for each new connection, so
    /// that clients follow a rotation.
    pub(super) ca: PathBuf,
    pub(super) certificate: Option<PathBuf>,
    /// The name and password of an etcd user.
    pub(super) user: Option<(String, String)>,
    /// An admin API token, or the cached login token of `user`.
    pub(super) token: Option<String>,
}

/// Credentials that several sessions share, and that the simulated administrator can replace.
pub(super) type Identity = Arc<Mutex<Credentials>>;

impl Credentials {
    /// The certificate `STEM.pem` with its key, and no login. `stem` is relative to the cluster's directory `dir`.
    pub(super) fn of_files(dir: &Path, stem: &str) -> Self {
        Self {
            ca: dir.join("cluster/admin/ca.pem"),
            certificate: Some(dir.join(stem)),
            user: None,
            token: None,
        }
    }

    /// The cluster admin's certificate, and no login.
    pub(super) fn admin(dir: &Path) -> Self {
        Self::of_files(dir, "cluster/admin/admin")
    }

    pub(super) fn tls(&self) -> anyhow::Result<ClientTls> {
        let files = |stem: &PathBuf| {
            let [chain, key] =
                ["pem", "key"].map(|extension| format!("{}.{extension}", stem.display()).into());
            Certificate { chain, key }
        };
        Ok(ClientTls::load(self.ca.clone(), self.certificate.as_ref().map(files))?)
    }

    /// Resolves `KEYSPACE.HOST` for a client of the profile.
    pub(super) fn target(&self, keyspace: &str, host: &str) -> anyhow::Result<Target> {
        let stem = self.certificate.as_ref().context("an API server needs a certificate")?;
        Target::local(&format!("{keyspace}.{host}"), Some(tls_config(&self.ca, stem)?))
    }

    pub(super) fn shared(self) -> Identity {
        Arc::new(Mutex::new(self))
    }
}

/// A client session. It sends each request only once, because a retry could take effect twice. The host name that it dials
/// selects its keyspace.
#[derive(Clone, Debug)]
pub(super) struct Session {
    addresses: Vec<String>,
    keyspace: String,
    identity: Identity,
    recorder: Arc<Recorder>,
    /// The index of the store in use.
    pub(super) store: usize,
    channel: Option<Channel>,
}

pub(super) fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

async fn within<R>(call: impl Future<Output = Result<Response<R>, Status>>) -> Result<R, CallError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
        Ok(result) => result.map(Response::into_inner).map_err(|status| classify(&status)),
        Err(_) => Err(CallError::Unknown("the request timed out".to_owned())),
    }
}

impl Session {
    pub(super) fn new(
        addresses: &[String],
        keyspace: &str,
        identity: &Identity,
        recorder: &Arc<Recorder>,
    ) -> Self {
        Self {
            addresses: addresses.to_vec(),
            keyspace: keyspace.to_owned(),
            identity: Arc::clone(identity),
            recorder: Arc::clone(recorder),
            store: 0,
            channel: None,
        }
    }

    /// Sends all further requests to the store at index `store`, modulo the number of stores.
    pub(super) fn switch_to(&mut self, store: usize) {
        (self.store, self.channel) = (store % self.addresses.len(), None);
    }

    /// Returns the host and port of the store in use.
    pub(super) fn address(&self) -> &str {
        &self.addresses[self.store]
    }

    pub(super) fn credentials(&self) -> Credentials {
        lock(&self.identity).clone()
    }

    /// Returns a resolver for an API server with this session's keyspace and certificate. Its endpoints begin at the store in use.
    pub(super) fn resolver(&self) -> Resolver {
        let Self { addresses, keyspace, identity, store, .. } = self.clone();
        Arc::new(move |endpoint| {
            lock(&identity).target(&keyspace, &addresses[(store + endpoint) % addresses.len()])
        })
    }

    fn request<M>(message: M, token: Option<&str>) -> Request<M> {
        let mut request = Request::new(message);
        if let Some(token) = token.and_then(|token| token.parse().ok()) {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    /// Connects and logs in if necessary. Returns the channel and the token.
    pub(super) async fn connect(&mut self) -> anyhow::Result<(Channel, Option<String>)> {
        let credentials = self.credentials();
        let channel = match self.channel.take() {
            Some(channel) => channel,
            None => {
                let endpoint = Endpoint::from_shared(format!(
                    "http://{}.{}",
                    self.keyspace, self.addresses[self.store]
                ))?;
                let tls = credentials.tls()?;
                let endpoint = endpoint.initial_stream_window_size(STREAM_WINDOW_BYTES);
                tokio::time::timeout(REQUEST_TIMEOUT, pontoon_tls::channel(endpoint, Some(tls))).await??
            }
        };
        self.channel = Some(channel.clone());
        let Credentials { user, token, .. } = credentials;
        let (Some((name, password)), None) = (user, &token) else { return Ok((channel, token)) };
        let login = Self::request(AuthenticateRequest { name, password }, None);
        let token = within(AuthClient::new(channel.clone()).authenticate(login)).await?.token;
        lock(&self.identity).token = Some(token.clone());
        Ok((channel, Some(token)))
    }

    /// Sends one request. After an error other than a rate limit, the session fails over to the next store.
    pub(super) async fn call<M, R, F>(
        &mut self,
        message: M,
        send: impl FnOnce(Channel, Request<M>) -> F,
    ) -> Result<R, CallError>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let result = match self.connect().await {
            Ok((channel, token)) => within(send(channel, Self::request(message, token.as_deref()))).await,
            Err(error) => Err(CallError::NotSent(format!("connecting: {error:#}"))),
        };
        if let Err(error) = &result {
            self.recorder.error(error.text());
            let mut credentials = lock(&self.identity);
            if credentials.user.is_some() && error.text().starts_with("Unauthenticated") {
                credentials.token = None;
            }
            drop(credentials);
            if !error.text().starts_with("ResourceExhausted") {
                self.switch_to(self.store + 1);
            }
        }
        result
    }

    pub(super) async fn range(&mut self, message: RangeRequest) -> Result<RangeResponse, CallError> {
        self.call(message, |channel, request| async move { KvClient::new(channel).range(request).await })
            .await
    }

    /// A linearizable read of one key.
    pub(super) async fn get(&mut self, key: &str) -> Result<RangeResponse, CallError> {
        self.range(RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() }).await
    }

    pub(super) async fn txn(&mut self, message: TxnRequest) -> Result<TxnResponse, CallError> {
        self.call(message, |channel, request| async move { KvClient::new(channel).txn(request).await }).await
    }
}
