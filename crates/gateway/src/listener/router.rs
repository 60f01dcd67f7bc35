//! The innermost service of the layer stack: it passes a request through the fair queue, then routes it. KV calls, which are nearly
//! all calls, skip the router.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use axum::body::Body as FullBody;
use futures_util::future::{BoxFuture, Either};
use http::{Request, Response};
use pontoon_cluster::NodeConsensus;
use pontoon_kv::keyspace::FoundKeyspace;
use pontoon_kv::{FastPathKv, SmallCall, WatcherShare};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Service, ServiceExt as _};

use crate::admission::{Account, Charge, Pool};
use crate::health::KeyspaceEndpoint;
use crate::protocol::deadline::{TIMEOUT, time_left};
use crate::protocol::is_scrape;
use crate::telemetry::outcomes::Outcome;
use crate::tenancy::{Call, FairQueue};

/// The services of a listener: KV, and all others.
#[derive(Clone, Debug)]
pub(crate) struct InnerRouter {
    pub(crate) keys: FastPathKv<NodeConsensus>,
    pub(crate) others: Routes,
    pub(crate) watchers: Arc<Pool>,
    pub(crate) metrics: Arc<KeyspaceEndpoint>,
}

fn is_for_keys<B>(request: &Request<B>) -> bool {
    request.uri().path().starts_with("/etcdserverpb.KV/")
}

/// Returns the fair queue, keyspace and call type of `request`, or `None` if the request is not queued.
fn queueing<B>(request: &Request<B>) -> Option<(FairQueue, FoundKeyspace, Call)> {
    let call = Call::of(request)?;
    let queue = request.extensions().get::<FairQueue>().filter(|queue| queue.is_enabled())?;
    Some((queue.clone(), request.extensions().get::<FoundKeyspace>()?.clone(), call))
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

    /// Reads the request's message, waits in the fair queue, and then calls the service.
    async fn call_queued(
        self,
        (queue, FoundKeyspace(keyspace), call): (FairQueue, FoundKeyspace, Call),
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let (head, message) = (Request::from_parts(head, ()), SmallCall::read(body).await?);
        let time_limit = head.headers().get(TIMEOUT).and_then(time_left);
        let permit = queue.admit(&keyspace, call, &head, &message, time_limit).await?;
        let request = head.map(|()| Body::new(FullBody::from(message)));
        let Ok(response) = match is_for_keys(&request) {
            true => self.keys.answer(request).await,
            false => self.others.oneshot(request).await,
        };
        Ok(match permit {
            Some(permit) => permit.end(response),
            None => response,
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
        if let Some(queueing) = queueing(&request) {
            let response = self.clone().call_queued(queueing, request.map(Body::new));
            Either::Left(Box::pin(async { Ok(response.await.unwrap_or_else(Status::into_http)) }))
        } else if is_for_keys(&request) {
            Either::Left(self.keys.call(request.map(Body::new)))
        } else if is_scrape(&request) {
            let response = Arc::clone(&self.metrics).scrape(self.others.clone(), request.map(Body::new));
            Either::Left(Box::pin(async { Ok(response.await.unwrap_or_else(Status::into_http)) }))
        } else {
            if request.uri().path() == "/etcdserverpb.Watch/Watch" {
                request.extensions_mut().insert(self.watcher_share());
            }
            Either::Right(self.others.call(request))
        }
    }
}
