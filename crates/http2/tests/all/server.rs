//! A test server whose response depends on the request's path.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body_util::{BodyExt as _, Empty, Full};
use pontoon_http2::{Answer, Call, Ended, Handler, Request, Rules};
use tokio::io::DuplexStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub(crate) const MESSAGE: &[u8] = b"\0\0\0\0\x02ok";

#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) heads: AtomicUsize,
    /// Counts the running request handlers, each of which holds a clone.
    calls: Arc<()>,
}

impl Seen {
    pub(crate) fn calls(&self) -> usize {
        Arc::strong_count(&self.calls) - 1
    }
}

struct ByPath(Arc<Seen>);

impl Handler for ByPath {
    type Head = http::Request<()>;

    fn head(&self, head: http::Request<()>) -> Self::Head {
        self.0.heads.fetch_add(1, Ordering::Relaxed);
        head
    }

    fn own_header_names(&self) -> &'static [HeaderName] {
        static NAMES: [HeaderName; 2] =
            [HeaderName::from_static("traceparent"), HeaderName::from_static("request-id")];
        &NAMES
    }

    fn call_with(
        &self,
        head: &Arc<Self::Head>,
        headers: Vec<(HeaderName, HeaderValue)>,
        request: Request,
        answer: Answer,
    ) -> Call {
        let mut head = http::Request::clone(head);
        head.headers_mut().extend(headers);
        self.call(&Arc::new(head), request, answer)
    }

    fn call(&self, head: &Arc<Self::Head>, request: Request, answer: Answer) -> Call {
        let (head, counted) = (Arc::clone(head), Arc::clone(&self.0.calls));
        let is_apart = head.uri().query() == Some("apart");
        let call = Box::pin(async move {
            let _counted = counted;
            match head.uri().path() {
                "/panic" => panic!("a mistake in one request"),
                "/wait" => std::future::pending().await,
                "/early" => answer.send(Response::new(Empty::new())).await,
                "/long" => answer.send(Response::new(Full::new(Bytes::from(vec![7; 1 << 20])))).await,
                "/live" => {
                    let mut response = Response::new(Full::new(Bytes::from(vec![7; 8 << 20])));
                    response.extensions_mut().insert(pontoon_http2::KeepPace);
                    answer.send(response).await;
                }
                "/grpc" => {
                    if let Err(answer) = answer.succeed(MESSAGE) {
                        answer.send(Response::new(Full::new(Bytes::from(MESSAGE)))).await;
                    }
                }
                // Echo the headers and the body, and return the timeout in the trailers.
                _ => {
                    let timeout = request.timeout.map(|timeout| ("timeout".parse().unwrap(), timeout));
                    let trailers = std::future::ready(Some(Ok(HeaderMap::from_iter(timeout))));
                    let mut response = Response::new(request.body.with_trailers(trailers));
                    *response.headers_mut() = head.headers().clone();
                    answer.send(response).await;
                }
            }
        });
        if is_apart { Call::Apart(call) } else { Call::Here(call) }
    }
}

pub(crate) struct Server {
    pub(crate) seen: Arc<Seen>,
    pub(crate) stop: oneshot::Sender<()>,
    pub(crate) ended: JoinHandle<Result<(), Ended>>,
}

/// Starts a server on an in-memory pipe with a capacity of `bytes`. Returns the client's end and the server.
pub(crate) fn start(bytes: usize) -> (DuplexStream, Server) {
    let ((near, far), (stop, stopped), seen) = (tokio::io::duplex(bytes), oneshot::channel(), Arc::default());
    let stopped = async {
        if stopped.await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    let ended = tokio::spawn(pontoon_http2::serve(far, ByPath(Arc::clone(&seen)), Rules::default(), stopped));
    (near, Server { seen, stop, ended })
}

/// Waits until all other tasks are idle. It requires tokio's paused clock, which advances only then.
pub(crate) async fn settle() {
    tokio::time::sleep(std::time::Duration::from_millis(1)).await;
}
