//! The two HTTP/2 servers that can serve peers.

use std::sync::Arc;

use pontoon_http2::{Answer, Call, Handler, Rules};
use pontoon_transport::{PeerService, incoming, server_builder};
use tokio::net::TcpListener;
use tokio_stream::StreamExt as _;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tower::ServiceExt as _;

/// The HTTP/2 server of a store's peer listener.
#[derive(Clone, Copy, Debug)]
pub enum Server {
    /// tonic's server, as in the `pontoon` binary.
    Tonic,
    /// `pontoon-http2`, with `Rules::for_peers`.
    Pontoon,
}

impl Server {
    pub async fn serve(self, service: PeerService, listener: TcpListener) {
        let mut connections = incoming(listener);
        match self {
            Self::Tonic => {
                server_builder().add_service(service).serve_with_incoming(connections).await.unwrap();
            }
            Self::Pontoon => {
                while let Some(connection) = connections.next().await {
                    let Ok(socket) = connection else { continue };
                    let (handler, stop) = (Dispatcher(service.clone()), std::future::pending());
                    tokio::spawn(pontoon_http2::serve(socket, handler, Rules::for_peers(), stop));
                }
            }
        }
    }
}

/// Runs each call on its own task, as the gateway's peer listener does. The gateway depends on this crate, so
/// these tests cannot use it.
struct Dispatcher(PeerService);

impl Handler for Dispatcher {
    type Head = Request<()>;

    fn head(&self, head: Request<()>) -> Request<()> {
        head
    }

    fn call(&self, head: &Arc<Request<()>>, request: pontoon_http2::Request, answer: Answer) -> Call {
        let response = self.0.clone().oneshot(Request::clone(head).map(|()| Body::new(request.body)));
        Call::Apart(Box::pin(async move {
            let Ok(response) = response.await;
            answer.send(response).await;
        }))
    }
}
