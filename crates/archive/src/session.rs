//! The connection to a cluster that backups, restores and rewinds use, and the callback for their progress.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_client::internal::Failover;
use pontoon_common::UsageError;
use pontoon_node::internal::Failures;
use pontoon_proto::metadata::STALE;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::{DescribeRecoveryRequest, IdentityRequest};
use tokio::sync::OnceCell;
use tonic::body::Body;
use tonic::{Response, Status};
use tower::{BoxError, Service, ServiceExt as _};

use crate::error::Error;
pub(crate) use calls::{Client, addressed_by_id, is_denied, is_transient, is_unavailable, within};
pub use calls::{Store, addressed};

pub(crate) mod calls;

type Call = BoxFuture<'static, Result<http::Response<Body>, Status>>;

/// A type-erased gRPC channel to one store. It adds the caller's credentials to each request.
#[derive(Clone)]
pub struct Channel(Arc<dyn Fn(http::Request<Body>) -> Call + Send + Sync>);

impl Channel {
    /// Wraps a gRPC service, such as a tonic channel with an interceptor, or an in-process router.
    pub fn new<S, B>(service: S) -> Self
    where
        S: Service<http::Request<Body>, Response = http::Response<B>> + Clone + Send + Sync + 'static,
        S::Error: Into<BoxError>,
        S::Future: Send,
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let erase = |result: Result<http::Response<B>, S::Error>| match result {
            Ok(response) => Ok(response.map(Body::new)),
            Err(error) => Err(Status::from_error(error.into())),
        };
        Self(Arc::new(move |request| service.clone().oneshot(request).map(erase).boxed()))
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Channel")
    }
}

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = Call;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Call {
        (self.0)(request)
    }
}

/// Opens channels to the stores of one cluster. A session tries the endpoints in order.
pub trait Connector: Send + Sync {
    /// The number of endpoints.
    fn endpoints(&self) -> usize;

    /// The address of the endpoint with this index, for messages.
    fn address(&self, endpoint: usize) -> String;

    /// Connects to the endpoint with this index. The error names the address and the cause.
    fn connect(&self, endpoint: usize) -> BoxFuture<'_, Result<Channel, String>>;

    /// Formats an error status that this endpoint returned.
    fn explain(&self, endpoint: usize, status: &Status) -> String;
}

impl Connector for Channel {
    fn endpoints(&self) -> usize {
        1
    }

    fn address(&self, _: usize) -> String {
        "the store".to_owned()
    }

    fn connect(&self, _: usize) -> BoxFuture<'_, Result<Channel, String>> {
        std::future::ready(Ok(self.clone())).boxed()
    }

    fn explain(&self, _: usize, status: &Status) -> String {
        format!("{} ({:?})", status.message(), status.code())
    }
}

/// Connects to each store once.
struct Reusing {
    connector: Arc<dyn Connector>,
    channels: Vec<OnceCell<Channel>>,
}

impl Connector for Reusing {
    fn endpoints(&self) -> usize {
        self.channels.len()
    }

    fn address(&self, endpoint: usize) -> String {
        self.connector.address(endpoint)
    }

    fn connect(&self, endpoint: usize) -> BoxFuture<'_, Result<Channel, String>> {
        let channel = self.channels[endpoint].get_or_try_init(move || self.connector.connect(endpoint));
        channel.map(Result::<&Channel, _>::cloned).boxed()
    }

    fn explain(&self, endpoint: usize, status: &Status) -> String {
        self.connector.explain(endpoint, status)
    }
}

/// A long-running step that reports progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Operation {
    /// `backup`, `restore`, `import`, `export` or `move`.
    pub kind: &'static str,
    /// The name of the keyspace that the operation works on; empty for the whole cluster.
    pub keyspace: String,
    /// The directory or URL that the operation reads or writes, without secrets; may be empty.
    pub location: String,
}

/// A report to the callback of [`Session::on_event`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Event<'a> {
    /// A message to show to the user, which announces a step or gives a warning.
    Note(&'a str),
    /// An operation has started or advanced. Operations can nest.
    Progress {
        /// The operation whose progress is reported.
        operation: &'a Operation,
        /// The amount of work completed, counted in `unit`.
        done: u64,
        /// The total amount of work, counted in `unit`; 0 if unknown.
        total: u64,
        /// The unit of `done` and `total`: `keyspaces`, `bytes` or another plural noun.
        unit: &'a str,
    },
    /// An operation has ended, successfully or not.
    Finished(&'a Operation),
}

type Callback = Arc<dyn Fn(Event<'_>) + Send + Sync>;
type Consent = Arc<dyn Fn(&str) -> anyhow::Result<()> + Send + Sync>;

/// Reports the progress of one [`Operation`], and its end when dropped.
pub struct Progress {
    operation: Operation,
    callback: Callback,
}

impl Progress {
    /// Reports that `done` of `total` units are complete. A `total` of 0 means unknown.
    pub fn at(&self, done: u64, total: u64, unit: &str) {
        (self.callback)(Event::Progress { operation: &self.operation, done, total, unit });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        (self.callback)(Event::Finished(&self.operation));
    }
}

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.operation.fmt(f)
    }
}

/// Whether a call may be repeated at another store after a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    Idempotent,
    /// Do not retry after a timeout, because the first store may have executed the call. Only a failure to
    /// connect moves on to the next store.
    Never,
}

/// Access to a cluster with one caller's credentials. The stores authorise every call, so an operation can do only what that
/// caller may.
///
/// The operations do blocking file I/O, and their futures are not `Send`. A server runs them with `Handle::block_on` inside
/// `spawn_blocking`.
#[derive(Clone)]
pub struct Session {
    pub(crate) connector: Arc<dyn Connector>,
    /// The endpoint that responded last. Calls begin there, so that a failed store delays only one of them.
    preferred: Arc<AtomicUsize>,
    callback: Callback,
    consent: Consent,
    pub(crate) timeout: Duration,
    pub(crate) has_credentials: bool,
    pub(crate) token_id: Option<u64>,
    pub(crate) failures: Arc<Failures>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

impl Session {
    /// Creates a session over one gRPC service; see [`Channel::new`].
    pub fn new<S, B>(service: S) -> Self
    where
        S: Service<http::Request<Body>, Response = http::Response<B>> + Clone + Send + Sync + 'static,
        S::Error: Into<BoxError>,
        S::Future: Send,
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        Self::with_connector(Channel::new(service))
    }

    /// Creates a session that fails over between several stores.
    pub fn with_connector(connector: impl Connector + 'static) -> Self {
        Self::sharing(Arc::new(connector))
    }

    pub(crate) fn sharing(connector: Arc<dyn Connector>) -> Self {
        Self {
            connector,
            preferred: Arc::default(),
            callback: Arc::new(|_| {}),
            consent: Arc::new(|loss| {
                Err(UsageError::new(format!("{loss}; to accept that, use the command line")).into())
            }),
            timeout: Duration::from_secs(5),
            has_credentials: false,
            token_id: None,
            failures: Failures::new(false),
        }
    }

    /// Sets the timeout of a unary call. The default is five seconds.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Declares that the session's requests carry credentials: the operator token `token_id`, or a client
    /// certificate if that is `None`.
    ///
    /// A restore uses the id to check that the caller can still log in once the backup's admins are restored.
    /// A download that may not read a keyspace's settings saves it as closed (private) if the session has
    /// credentials.
    #[must_use]
    pub fn credentials(self, token_id: Option<u64>) -> Self {
        Self { has_credentials: true, token_id, ..self }
    }

    /// Sets the callback for progress and warnings. Any thread may call it.
    #[must_use]
    pub fn on_event(self, callback: impl Fn(Event<'_>) + Send + Sync + 'static) -> Self {
        Self { callback: Arc::new(callback), ..self }
    }

    /// Sets the callback that decides whether an operation may omit data, lose data or create a second writer. It gets the
    /// consequence, and its error ends the operation. The default refuses.
    #[must_use]
    pub fn on_loss(self, consent: impl Fn(&str) -> anyhow::Result<()> + Send + Sync + 'static) -> Self {
        Self { consent: Arc::new(consent), ..self }
    }

    /// Fails unless the caller accepts a loss.
    pub(crate) fn confirm(&self, loss: &str) -> anyhow::Result<()> {
        (self.consent)(loss)
    }

    /// Sets the failpoints, for crash tests.
    #[must_use]
    pub fn failures(self, failures: Arc<Failures>) -> Self {
        Self { failures, ..self }
    }

    /// Returns a session whose calls share one connection to each store. Its [`Self::connect`] does not notice a store's
    /// failure until a call through either session has failed over.
    pub(crate) fn reusing_connections(&self) -> Self {
        let channels = vec![OnceCell::new(); self.connector.endpoints()];
        Self {
            connector: Arc::new(Reusing { connector: Arc::clone(&self.connector), channels }),
            ..self.clone()
        }
    }

    /// Passes a line for the user to the callback.
    pub fn note(&self, text: &str) {
        (self.callback)(Event::Note(text));
    }

    /// Reports the start of an [`Operation`] to the session's callback, and returns the handle that reports
    /// its progress.
    #[must_use]
    pub fn begin(&self, kind: &'static str, keyspace: &str, location: &str) -> Progress {
        let operation = Operation { kind, keyspace: keyspace.to_owned(), location: location.to_owned() };
        let progress = Progress { operation, callback: Arc::clone(&self.callback) };
        progress.at(0, 0, "");
        progress
    }

    /// Connects to a reachable store, preferably the one that responded last.
    ///
    /// # Errors
    /// No store is reachable.
    pub async fn connect(&self) -> anyhow::Result<Store> {
        self.with_failover(async |store| Ok(store)).await
    }

    /// Runs `attempt` at each store in turn, until it ends with something other than [`Error::Unavailable`].
    pub(crate) async fn with_failover<T>(
        &self,
        attempt: impl AsyncFn(Store) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut pass = Failover::new(self.connector.endpoints(), self.preferred.load(Ordering::Relaxed));
        while let Some((endpoint, channel)) = pass.connect(|endpoint| self.connector.connect(endpoint)).await
        {
            match attempt(Store::new(self, endpoint, channel)).await {
                Err(error) if is_unavailable(&error) => {
                    pass.failed(error.to_string());
                }
                result => {
                    self.preferred.store(endpoint, Ordering::Relaxed);
                    return result;
                }
            }
        }
        let reasons = pass.reasons();
        Err(Error::Unavailable(format!(
            "no store answers ({reasons}); start one, or name others by --endpoints"
        ))
        .into())
    }

    /// Makes a unary call at the first store that responds.
    pub(crate) async fn call<T>(
        &self,
        retry: Retry,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        let attempt = async |store: Store| store.call(call(store.channel.clone())).await;
        match retry {
            Retry::Idempotent => self.with_failover(attempt).await,
            Retry::Never => attempt(self.connect().await?).await,
        }
    }

    /// Returns the data-directory ids of the cluster's stores; none if the caller may not ask, or the store is too old.
    pub(crate) async fn lineages(&self) -> anyhow::Result<Vec<u64>> {
        let describe = async |channel| match DisasterRecoveryClient::new(channel)
            .describe_recovery(DescribeRecoveryRequest {})
            .await
        {
            Err(status) if is_denied(&status) => Ok(Response::new(Default::default())),
            described => described,
        };
        Ok(self.call(Retry::Idempotent, describe).await?.lineages)
    }

    /// Names the cluster that the session reaches, for the line that announces a change.
    pub(crate) async fn describe_target(&self) -> anyhow::Result<String> {
        let describe = async |store: Store| {
            let identity =
                store.call(AdminClient::new(store.channel.clone()).identity(IdentityRequest {})).await?;
            Ok(format!("cluster {:016x} at {}", identity.cluster, store.address()))
        };
        self.with_failover(describe).await
    }

    /// Like [`Self::call`], for the admin service.
    pub(crate) async fn admin<T>(
        &self,
        retry: Retry,
        call: impl AsyncFn(&mut AdminClient<Channel>) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        // Lift tonic's response size limit, because the list of all groups can be arbitrarily large.
        let client = |channel| AdminClient::new(channel).max_decoding_message_size(usize::MAX);
        self.call(retry, async |channel| call(&mut client(channel)).await).await
    }
}

/// Whether a store responded from a copy of the registry that may lack recent changes.
pub(crate) fn is_stale<T>(response: &Response<T>) -> bool {
    response.metadata().contains_key(STALE)
}

/// Rejects a response that may lack keyspaces, logs or access rules, with a status that causes a failover.
pub(crate) fn require_current<T>(response: Response<T>) -> Result<Response<T>, Status> {
    if is_stale(&response) {
        return Err(Status::unavailable(
            "the store reaches no quorum of the registry (group meta), so it may not know every keyspace and access rule",
        ));
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    struct ThreeStores;

    impl Connector for ThreeStores {
        fn endpoints(&self) -> usize {
            3
        }

        fn address(&self, endpoint: usize) -> String {
            endpoint.to_string()
        }

        fn connect(&self, _: usize) -> BoxFuture<'_, Result<Channel, String>> {
            let channel = Channel(Arc::new(|_| async { Err(Status::unimplemented("")) }.boxed()));
            async { Ok(channel) }.boxed()
        }

        fn explain(&self, _: usize, status: &Status) -> String {
            status.to_string()
        }
    }

    #[tokio::test]
    async fn a_call_begins_at_the_store_that_responded_last() {
        let session = Session::with_connector(ThreeStores);
        for (available, expected) in [(1, &[0, 1][..]), (1, &[1]), (0, &[1, 2, 0])] {
            let tried = RefCell::new(Vec::new());
            let attempt = async |store: Store| {
                tried.borrow_mut().push(store.endpoint);
                anyhow::ensure!(store.endpoint == available, Error::Unavailable("no quorum".to_owned()));
                Ok(())
            };
            session.with_failover(attempt).await.unwrap();
            assert_eq!(tried.into_inner(), expected);
        }
    }
}
