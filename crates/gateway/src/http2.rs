//! Which way a request of HTTP/2 takes: past the layers or through them, in its connection's task or in one of its own.

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Extensions, Request, Response};
use pontoon_http2::{Answer, Call, Handler, Rules};
use pontoon_tls::ConnectionInfo;
use tonic::body::Body;
use tonic::service::Routes;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};

use crate::express::{Express, Head};
use crate::layers::TIMEOUT;

/// What answers on one listener.
pub(crate) struct Ways {
    pub(crate) service: BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>,
    express: Option<Arc<Express>>,
    pub(crate) rules: Rules,
    /// HTTP/1.1 is served, too.
    pub(crate) has_http1: bool,
}

impl Ways {
    pub(crate) fn new<S, B>(service: S, express: Option<Express>) -> Self
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible> + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let service = BoxCloneSyncService::new(service.map_response(|response| response.map(Body::new)));
        Self { service, express: express.map(Arc::new), rules: Rules::default(), has_http1: true }
    }

    /// For other stores. They need one stream on a connection, and are soon missed.
    pub(crate) fn of_peers(services: Routes) -> Self {
        let (silence_max, pong_max) = (Duration::from_secs(10), Duration::from_secs(5));
        let rules = Rules { streams_max: 16, silence_max, pong_max, judges_pings: false };
        Self { rules, has_http1: false, ..Self::new(services.prepare(), None) }
    }
}

/// One connection.
pub(crate) struct Client {
    pub(crate) ways: Arc<Ways>,
    pub(crate) info: ConnectionInfo,
}

/// Whether a call takes so little of a processor that its connection can run it. (What reads much from disk leaves the task for
/// that, whoever runs it.)
fn is_small(path: &str) -> bool {
    matches!(
        path,
        "/etcdserverpb.KV/Put"
            | "/etcdserverpb.KV/Range"
            | "/etcdserverpb.KV/Txn"
            | "/etcdserverpb.KV/DeleteRange"
            | "/etcdserverpb.Lease/LeaseGrant"
            | "/etcdserverpb.Lease/LeaseRevoke"
    )
}

impl Handler for Client {
    type Head = Head;

    fn head(&self, mut request: Request<()>) -> Head {
        request.extensions_mut().insert(self.info.clone());
        let ordinary = self.ways.express.as_ref().and_then(|express| express.prepare(&mut request));
        Head { request, ordinary }
    }

    fn call(&self, head: &Arc<Head>, own: pontoon_http2::Request, answer: Answer) -> Call {
        if let Some(express) = &self.ways.express
            && let Some(passing) = express.admit(head)
        {
            return Call::Here(Arc::clone(express).answer(Arc::clone(head), passing, own, answer));
        }
        let mut request = head.request.clone().map(|()| Body::new(own.body));
        // The layers look for themselves.
        *request.extensions_mut() = Extensions::new();
        request.extensions_mut().insert(self.info.clone());
        if let Some(timeout) = own.timeout {
            request.headers_mut().insert(TIMEOUT, timeout);
        }
        let response = self.ways.service.clone().oneshot(request);
        let call = Box::pin(async move {
            let Ok(response) = response.await;
            answer.send(response).await;
        });
        if is_small(head.request.uri().path()) { Call::Here(call) } else { Call::Apart(call) }
    }
}
