//! Passes a request to its service. KV calls skip the router of the other services.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures_util::future::{BoxFuture, Either};
use http::{Request, Response};
use pontoon_cluster::NodeConsensus;
use pontoon_kv::{FastPathKv, WatcherShare};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

use crate::admission::{Account, Charge, Pool};
use crate::health::KeyspaceEndpoint;
use crate::protocol::is_scrape;
use crate::protocol::methods::{self, Api, Resume};
use crate::telemetry::outcomes::Outcome;

/// The services of a listener: KV, and all others.
#[derive(Clone, Debug)]
pub(crate) struct InnerRouter {
    pub(crate) keys: FastPathKv<NodeConsensus>,
    pub(crate) others: Routes,
    pub(crate) watchers: Arc<Pool>,
    pub(crate) metrics: Arc<KeyspaceEndpoint>,
}

impl InnerRouter {
    /// Returns the handle through which the current watch stream charges its watchers to its connection's and
    /// tenant's share.
    fn watcher_share(&self) -> WatcherShare {
        let (pool, account) = (Arc::clone(&self.watchers), Account::current());
        let (outcomes, keyspace) = (Arc::clone(&self.metrics.calls.outcomes), account.keyspace());
        let sender = account.sender();
        let share = WatcherShare::new(move |weight| {
            let mut charge = Charge::new(&pool, Arc::clone(&account));
            charge.resize(weight).then_some(charge)
        });
        share.reporting_causes_to(move |cause| {
            outcomes.record(keyspace, &sender, Outcome::Failed(cause), Instant::now());
        })
    }
}

impl<B> Service<Request<B>> for InnerRouter
where
    B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<
        BoxFuture<'static, Result<Response<Body>, Infallible>>,
        <Routes as Service<Request<B>>>::Future,
    >;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // Only the other services are polled, because the KV service is always ready.
        Service::<Request<B>>::poll_ready(&mut self.others, cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let method = methods::of(&request);
        if method.api == Api::Keys {
            Either::Left(self.keys.call(request.map(Body::new)))
        } else if is_scrape(&request) {
            let response = Arc::clone(&self.metrics).scrape(self.others.clone(), request.map(Body::new));
            Either::Left(Box::pin(async { Ok(response.await.unwrap_or_else(Status::into_http)) }))
        } else {
            if method.resumption == Some(Resume::Watch) {
                request.extensions_mut().insert(self.watcher_share());
            }
            Either::Right(self.others.call(request))
        }
    }
}
