//! Tells the pools which keyspace and connection a request is charged to.

use std::fmt;
use std::sync::Arc;

use pontoon_flow::tenant_pool::Holder;
use pontoon_raft_core::types::GroupId;
use tokio::task::futures::TaskLocalFuture;

use pontoon_proto::FailureCause;

tokio::task_local! {
    static CONNECTION: u64;
}

/// Runs a request so that its large responses count against the share of the connection with this id.
pub fn on_connection<F: Future>(connection: u64, request: F) -> TaskLocalFuture<u64, F> {
    CONNECTION.scope(connection, request)
}

/// A request extension that limits the watchers of a watch stream, in addition to [`Limits::watchers_max`](crate::Limits).
#[derive(Clone)]
pub struct WatcherShare {
    take: Arc<TakeWatchers>,
    refused: Option<Arc<ReportRefusal>>,
}

type ReportRefusal = dyn Fn(&str, Option<FailureCause>) + Send + Sync;

type TakeWatchers = dyn Fn(usize) -> Option<WatcherPermit> + Send + Sync;

pub(crate) type WatcherPermit = Box<dyn Send + Sync>;

impl WatcherShare {
    /// Creates a limit on a stream's watchers. `take` gets the weight of a new watcher, and returns a permit
    /// that the watcher holds, or `None` to refuse the watcher.
    #[must_use]
    pub fn new<P: Send + Sync + 'static>(take: impl Fn(usize) -> Option<P> + Send + Sync + 'static) -> Self {
        Self { take: Arc::new(move |weight| Some(Box::new(take(weight)?) as WatcherPermit)), refused: None }
    }

    /// Calls `refused` with the reason whenever the stream refuses a watcher. The stream itself stays open, so its status
    /// does not show that.
    #[must_use]
    pub fn reporting_to(self, refused: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { refused: Some(Arc::new(move |reason, _| refused(reason))), ..self }
    }

    /// Like [`Self::reporting_to`], with the cause of each refusal that counts as a failure.
    #[must_use]
    pub fn reporting_causes_to(self, refused: impl Fn(FailureCause) + Send + Sync + 'static) -> Self {
        Self { refused: Some(Arc::new(move |_, cause| cause.into_iter().for_each(&refused))), ..self }
    }

    pub(crate) fn report_refusal(&self, reason: &str, cause: Option<FailureCause>) {
        if let Some(refused) = &self.refused {
            refused(reason, cause);
        }
    }

    pub(crate) fn take(&self, weight: usize) -> Option<WatcherPermit> {
        (self.take)(weight)
    }
}

impl fmt::Debug for WatcherShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WatcherShare").finish_non_exhaustive()
    }
}

/// Returns the holder of work that belongs to no connection.
pub(crate) fn of_keyspace(keyspace: GroupId) -> Holder {
    Holder::of_tenant(keyspace.0)
}

/// Returns the holder to charge for the running request: `keyspace`, and the request's connection if it has one.
pub(crate) fn of_request(keyspace: GroupId) -> Holder {
    Holder { tenant: keyspace.0, connection: CONNECTION.try_with(|connection| *connection).ok() }
}
