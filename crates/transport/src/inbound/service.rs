//! The gRPC service of the peer listener. `receive.rs` reads the streams.

use std::convert::Infallible;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_server::{Peer, PeerServer, SERVICE_NAME};
use tokio::net::TcpListener;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{NamedService, StreamingService};
use tonic::transport::Server;
use tonic::transport::server::{TcpConnectInfo, TcpIncoming};
use tonic::{Request, Response, Status, Streaming};

use crate::grpc_framing::{AcceptCodec, Frames};
use crate::inbound::receive;
use crate::outbound::dial::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::shared::Shared;
use crate::snapshot;
use crate::snapshot_io::FRAME_BYTES_MAX;

/// Returns the listener's connections with `TCP_NODELAY` set, for `serve_with_incoming`. Without it, small frames wait
/// for delayed ACKs and throughput drops to a sixth.
#[must_use]
pub fn incoming(listener: TcpListener) -> TcpIncoming {
    TcpIncoming::from(listener).with_nodelay(Some(true))
}

/// The largest HTTP/2 frame that a peer may send. A sender makes at least one system call for each frame, and the default is 16 KiB.
const HTTP2_FRAME_BYTES_MAX: u32 = 64 << 10;

/// Returns a gRPC server whose HTTP/2 windows are large enough for the transport's frames, and whose
/// keep-alive frees the streams of dead peers.
#[must_use]
pub fn server_builder() -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES_MAX)
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .http2_keepalive_timeout(Some(Duration::from_secs(5)))
        // This limit is generous, because a peer needs only one HTTP/2 stream per connection.
        .max_concurrent_streams(16)
        .http2_max_pending_accept_reset_streams(Some(16))
}

/// The peer protocol's gRPC service, created by `Transport::peer_service`.
#[derive(Clone)]
pub struct PeerService {
    shared: Arc<Shared>,
    rest: PeerServer<Calls>,
    is_loopback_only: bool,
}

impl fmt::Debug for PeerService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerService").finish_non_exhaustive()
    }
}

impl PeerService {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let rest =
            PeerServer::new(Calls { shared: Arc::clone(&shared) }).max_decoding_message_size(FRAME_BYTES_MAX);
        Self { shared, rest, is_loopback_only: false }
    }

    pub(crate) fn for_loopback_only(self) -> Self {
        Self { is_loopback_only: true, ..self }
    }

    /// Returns the reason why a request's connection may not act as a peer.
    fn refusal(&self, extensions: &http::Extensions) -> Option<&'static str> {
        #[cfg(feature = "tls")]
        if self.shared.config.tls.is_some()
            && !extensions.get::<pontoon_tls::ConnectionInfo>().is_some_and(|connection| connection.encrypted)
        {
            return Some(
                "the store has `TransportConfig::tls`, and this connection is plaintext; dial it with TLS, and serve it with \
                 `Transport::serve` or `pontoon_tls::accept`",
            );
        }
        let is_loopback = || remote(extensions).is_some_and(|address| address.to_canonical().is_loopback());
        (self.is_loopback_only && !is_loopback()).then_some(
            "the store accepts plaintext only on loopback; set `TransportConfig::tls`, or `TransportConfig::allow_plaintext` on \
             a trusted network",
        )
    }
}

impl NamedService for PeerService {
    const NAME: &'static str = SERVICE_NAME;
}

/// Intercepts the `Lane` RPC (the stream of Raft messages), because its frames must be validated before they
/// are decoded. Other RPCs go to the generated service.
impl Service<http::Request<Body>> for PeerService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if let Some(reason) = self.refusal(request.extensions()) {
            if let Some(left_out) = self.shared.acceptor.refusals.allow() {
                tracing::warn!(remote = ?remote(request.extensions()), reason, left_out, "refused a peer");
            }
            return Box::pin(std::future::ready(Ok(Status::permission_denied(reason).into_http())));
        }
        if request.uri().path() != "/pontoon.peer.v1.Peer/Lane" {
            return self.rest.call(request);
        }
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let frames = Frames::new(body, shared.config.limits.message_bytes_max);
            let call = LaneCall { shared, frames: Some(frames), remote: remote(&head.extensions) };
            let request = http::Request::from_parts(head, Body::empty());
            Ok(tonic::server::Grpc::new(AcceptCodec).streaming(call, request).await)
        })
    }
}

/// One call of the `Lane` RPC (the stream of Raft messages). Its frames bypass tonic's decoder.
struct LaneCall {
    shared: Arc<Shared>,
    frames: Option<Frames>,
    remote: Option<IpAddr>,
}

/// Returns the address from which a request came, if its listener reports that.
fn remote(extensions: &http::Extensions) -> Option<IpAddr> {
    #[cfg(feature = "tls")]
    if let Some(connection) = extensions.get::<pontoon_tls::ConnectionInfo>() {
        return Some(connection.remote?.ip());
    }
    Some(extensions.get::<TcpConnectInfo>()?.remote_addr()?.ip())
}

impl StreamingService<pb::LaneFrame> for LaneCall {
    type Response = pb::LaneReply;
    type ResponseStream = ReceiverStream<Result<pb::LaneReply, Status>>;
    type Future = BoxFuture<Response<Self::ResponseStream>, Status>;

    fn call(&mut self, _: Request<Streaming<pb::LaneFrame>>) -> Self::Future {
        let (shared, frames, remote) = (Arc::clone(&self.shared), self.frames.take(), self.remote);
        Box::pin(async move {
            let frames = frames.ok_or_else(|| Status::internal("a stream is called once"))?;
            Ok(Response::new(receive::start(shared, frames, remote)))
        })
    }
}

/// Implements the RPCs that the generated service decodes, which is only the snapshot transfer.
struct Calls {
    shared: Arc<Shared>,
}

#[tonic::async_trait]
impl Peer for Calls {
    type LaneStream = ReceiverStream<Result<pb::LaneReply, Status>>;

    async fn lane(&self, _: Request<Streaming<pb::LaneFrame>>) -> Result<Response<Self::LaneStream>, Status> {
        // Unreachable, because `PeerService` intercepts this call. Return an error instead of panicking in case that
        // changes.
        Err(Status::unimplemented("lanes have a codec of their own"))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotFrame>>,
    ) -> Result<Response<pb::SnapshotResult>, Status> {
        // A server may drop this future when the connection breaks. A separate task sees the stream's error
        // instead, and keeps the partial snapshot for the sender's retry.
        let (shared, frames) = (Arc::clone(&self.shared), request.into_inner());
        let received = tokio::spawn(async move { snapshot::receive::run(&shared, frames).await }).await;
        received.map(Response::new).map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::StoreId;
    use tokio::runtime::Handle;

    use super::*;
    use crate::{Event, Transport, TransportConfig};

    #[tokio::test]
    async fn a_listener_without_tls_refuses_other_machines() {
        let (inbox, _events) = tokio::sync::mpsc::unbounded_channel::<Event>();
        let (config, no_entries) = (TransportConfig::new(7, StoreId(1), "one"), |_, _, _, _, _| None);
        let transport = Transport::start(config, Arc::new(inbox), Arc::new(no_entries), Handle::current());
        let service = transport.peer_service().for_loopback_only();
        for (remote, is_refused) in
            [("127.0.0.1:1", false), ("[::ffff:127.0.0.1]:1", false), ("192.0.2.1:1", true)]
        {
            let mut extensions = http::Extensions::new();
            extensions.insert(TcpConnectInfo { local_addr: None, remote_addr: remote.parse().ok() });
            assert_eq!(service.refusal(&extensions).is_some(), is_refused, "{remote}");
        }
    }
}
