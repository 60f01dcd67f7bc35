//! Opens connections, with a new socket and gRPC channel per attempt. The reconnect state machine decides
//! when to make an attempt.
//!
//! Two stores each dial the other: A dials B to send its messages, and B dials A to send its own. Each
//! direction has its own connections, probes, back-off and owner. A shared connection would need a tie-break
//! for simultaneous dials. The cost is a few more sockets per pair of stores, regardless of the number of
//! groups.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use pontoon_platform::net::connect_as;
use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_raft_core::types::StoreId;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tower::ServiceExt as _;

use crate::config::TransportConfig;
use crate::grpc_framing::{DialCodec, FrameBody};
use crate::identity::Claim;
use crate::outbound::frame_builder::FrameStream;
use crate::outbound::names::Name;
use crate::outbound::socket::{KillOnDrop, PeerSocket};
use crate::status::LinkErrorKind;
use crate::tls::{ClientTls, ConnectError, channel_over};
use crate::wire::cut;

/// The version of `peer.proto` that this crate speaks.
pub(crate) const PROTOCOL_VERSION: u32 = 1;

/// HTTP/2 flow-control window per stream. With the default of 64 KiB, a 256 KiB frame takes four round trips.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// HTTP/2 flow-control window per connection, raised for the same reason as [`STREAM_WINDOW_BYTES`].
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The timeout for opening a connection that carries calls.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest window that HTTP/2 allows, so that stalled calls cannot block the others on their connection.
const CALLS_WINDOW_BYTES: u32 = u32::MAX >> 1;

/// Maximum size of a peer's reply on an outbound stream, such as an acknowledgement. Real replies are tiny.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// The error of a connection attempt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    /// The connection was refused, so the peer process is not running.
    #[error("connection refused by {address}")]
    ConnectionRefused { address: String },
    #[error("cannot connect to {address}: {source}")]
    Connect { address: String, source: io::Error },
    #[error("store {0} is not a peer of this store")]
    NoPeer(StoreId),
    #[error("{0:?} is not a host and port")]
    Address(String),
    #[error(transparent)]
    Tls(#[from] ConnectError),
    #[error("no HTTP/2 connection: {0}")]
    Channel(#[from] tonic::transport::Error),
    #[error("the stream failed: {}", .0.message())]
    Stream(#[from] Status),
    #[error("the peer closed the stream during the handshake")]
    NoAnswer,
    #[error("the peer refused the hello ({refusal}): {reason}")]
    Refused { refusal: String, reason: String },
    /// The peer's registry does not list this store yet.
    #[error("the peer refused the hello (unknown_store): {reason}")]
    Unknown { reason: String },
    /// The peer has permanently rejected this store's data directory.
    #[error("the peer rejected this store permanently: {reason}")]
    Fenced { reason: String },
    /// The peer's cluster has removed this store.
    #[error("the peer reports that this store was removed from the cluster: {reason}")]
    Removed { reason: String },
    /// The dialled process claims to be the expected store, but the local application did not accept it.
    #[error("the peer was not accepted as store {store}: {reason}")]
    NotAdmitted { store: StoreId, reason: String },
    /// The peer's release cannot follow the cluster.
    #[error("{0}")]
    Release(String),
    #[error("reached store {found}, not {expected}")]
    OtherStore { expected: StoreId, found: StoreId },
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    #[error("abandoned to dial again: the peer has returned or moved")]
    Replaced,
}

impl DialError {
    pub(crate) fn kind(&self) -> LinkErrorKind {
        match self {
            Self::ConnectionRefused { .. } => LinkErrorKind::Refused,
            Self::Connect { .. } | Self::Address(_) | Self::NoPeer(_) => LinkErrorKind::Unreachable,
            Self::Tls(_) | Self::Channel(_) | Self::Stream(_) | Self::NoAnswer => LinkErrorKind::Broken,
            Self::Refused { .. }
            | Self::Unknown { .. }
            | Self::Fenced { .. }
            | Self::Removed { .. }
            | Self::NotAdmitted { .. }
            | Self::Release(_)
            | Self::OtherStore { .. } => LinkErrorKind::Rejected,
            Self::TimedOut(_) => LinkErrorKind::TimedOut,
            Self::Replaced => LinkErrorKind::Replaced,
        }
    }
}

/// The HTTP/2 path of the `Peer.Lane` RPC, the stream of Raft messages.
const LANE_PATH: &str = "/pontoon.peer.v1.Peer/Lane";

/// An open stream whose handshake is complete. Dropping it closes the socket.
pub(crate) struct Session {
    pub(crate) replies: Streaming<pb::LaneReply>,
    pub(crate) name: String,
    pub(crate) incarnation: u64,
    /// The peer's feature bits.
    pub(crate) features: u64,
    /// The initial flow-control credit that the peer granted, in bytes; `None` if unlimited.
    pub(crate) credit: Option<u64>,
    /// The peer's wall clock at the handshake, if it reports that.
    pub(crate) clock_ms: Option<u64>,
    /// What the peer reported in the handshake: the id of its data directory, its start counter and the
    /// durable position of its log. Used to detect a wiped, outdated or cloned directory.
    pub(crate) claim: Option<Claim>,
    _channel: Channel,
    _kill: KillOnDrop,
}

/// Opens a separate connection to `address` for snapshots. `keep_alive` is the tolerated idle time.
pub(crate) async fn connect(
    address: &Arc<Name>,
    tls: Option<&ClientTls>,
    message_bytes_max: usize,
    keep_alive: Duration,
) -> Result<(PeerClient<Channel>, KillOnDrop), DialError> {
    let (channel, kill) = open(address, tls, Some(keep_alive), None).await?;
    let client = PeerClient::new(channel)
        .max_decoding_message_size(REPLY_BYTES_MAX)
        .max_encoding_message_size(message_bytes_max);
    Ok((client, kill))
}

/// A connection to a peer listener.
pub(crate) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin> Connection for C {}

type Dialling = BoxFuture<'static, Result<Box<dyn Connection>, DialError>>;

/// Opens a TCP connection. If the caller's handshake will identify the peer, `unverified` gets the connection's address.
async fn tcp(
    address: &Arc<Name>,
    unverified: Option<&mut Option<SocketAddr>>,
) -> Result<impl Connection + use<>, DialError> {
    let dial = async {
        let tcp = address.connect().await?;
        if let (Some(unverified), Ok(remote)) = (unverified, tcp.peer_addr()) {
            address.demote(remote);
            *unverified = Some(remote);
        }
        Ok(tcp)
    };
    connect_as(&address.dialer, address.text(), dial).await.map_err(|source| {
        let address = address.text().to_owned();
        match source.kind() {
            io::ErrorKind::ConnectionRefused => DialError::ConnectionRefused { address },
            io::ErrorKind::InvalidInput => DialError::Address(address),
            _ => DialError::Connect { address, source },
        }
    })
}

async fn secure(
    socket: impl Connection + 'static,
    address: &Name,
    tls: Option<&ClientTls>,
) -> Result<Box<dyn Connection>, DialError> {
    Ok(match tls {
        None => Box::new(socket),
        Some(tls) => Box::new(tls.connect(address.host(), socket).await?),
    })
}

/// Opens a connection, with TLS if that is configured.
///
/// Returns a boxed future, because the body of an `async fn` would be compiled in each crate that awaits it.
#[inline(never)]
pub(crate) fn socket<'a>(
    address: &'a Arc<Name>,
    tls: Option<&'a ClientTls>,
) -> BoxFuture<'a, Result<Box<dyn Connection>, DialError>> {
    Box::pin(async move { secure(tcp(address, None).await?, address, tls).await })
}

/// Returns a gRPC channel for calls, which gets its connection from `dial` on first use and after a failure.
pub(crate) fn lazy_channel(dial: Box<dyn Fn() -> Dialling + Send>) -> Channel {
    let connector = tower::service_fn(move |_| {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, dial());
        async { connecting.await.unwrap_or(Err(DialError::TimedOut(CONNECT_TIMEOUT))).map(TokioIo::new) }
    });
    // An IP address as the authority selects no keyspace.
    let endpoint = Endpoint::from_static("http://0.0.0.0")
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CALLS_WINDOW_BYTES);
    #[cfg(feature = "tls")]
    return pontoon_tls::lazy_channel_with(&endpoint, connector);
    #[cfg(not(feature = "tls"))]
    endpoint.connect_with_connector_lazy(tower::util::BoxService::new(connector))
}

/// Opens a gRPC channel. `keep_alive` enables HTTP/2 keep-alive, which control and log connections do not need: they send
/// their own probes. Boxed like [`socket`].
#[inline(never)]
pub(crate) fn open<'a>(
    address: &'a Arc<Name>,
    tls: Option<&'a ClientTls>,
    keep_alive: Option<Duration>,
    unverified: Option<&'a mut Option<SocketAddr>>,
) -> BoxFuture<'a, Result<(Channel, KillOnDrop), DialError>> {
    Box::pin(async move {
        let (socket, kill) = PeerSocket::new(tcp(address, unverified).await?);
        let socket = secure(socket, address, tls).await?;
        let mut endpoint = Endpoint::from_shared(format!("http://{}", address.text()))
            .map_err(|_| DialError::Address(address.text().to_owned()))?
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        if let Some(silence) = keep_alive {
            endpoint = endpoint.http2_keep_alive_interval(silence / 2).keep_alive_timeout(silence / 2);
        }
        Ok((channel_over(endpoint, socket).await?, kill))
    })
}

/// Opens a message stream to a peer and completes the handshake. The first item of `frames` is the `Hello`
/// message.
pub(crate) async fn open_lane(
    address: Arc<Name>,
    config: &TransportConfig,
    expected: StoreId,
    frames: FrameStream,
) -> Result<Session, DialError> {
    let mut remote = None;
    let (channel, kill) = open(&address, config.tls.as_ref(), None, Some(&mut remote)).await?;
    // Make the call as the generated gRPC client would, but with a request body that encodes the frames
    // itself.
    let mut body = Some(FrameBody(frames));
    let with_body = channel.clone().map_request(move |request: http::Request<Body>| {
        request.map(|empty| body.take().map_or(empty, Body::new))
    });
    let mut grpc = Grpc::new(with_body).max_decoding_message_size(REPLY_BYTES_MAX);
    grpc.ready().await.map_err(DialError::Channel)?;
    let path = PathAndQuery::from_static(LANE_PATH);
    let no_frames = tokio_stream::empty::<pb::LaneFrame>();
    let mut replies = grpc.streaming(Request::new(no_frames), path, DialCodec).await?.into_inner();
    let first = replies.message().await?.ok_or(DialError::NoAnswer)?;
    let (credit, clock_ms) = (first.credit, first.clock_ms);
    let ack = first.hello_ack.ok_or(DialError::NoAnswer)?;
    let expected_one = ack.cluster == config.cluster && ack.store == expected.0;
    if let Some(remote) = remote.filter(|_| expected_one) {
        address.verify(remote);
    }
    if ack.refusal() == pb::Refusal::UnknownStore {
        return Err(DialError::Unknown { reason: cut(ack.reason) });
    }
    if ack.refusal() == pb::Refusal::Fenced && expected_one {
        return Err(DialError::Fenced { reason: cut(ack.reason) });
    }
    if ack.refusal() == pb::Refusal::Removed && expected_one {
        return Err(DialError::Removed { reason: cut(ack.reason) });
    }
    // Compare the raw number, so that an unknown reason from a later version also counts as a rejection.
    if ack.refusal != 0 || ack.protocol_version != PROTOCOL_VERSION {
        return Err(DialError::Refused {
            refusal: ack.refusal().as_str_name().trim_start_matches("REFUSAL_").to_ascii_lowercase(),
            reason: cut(ack.reason),
        });
    }
    if ack.store != expected.0 {
        return Err(DialError::OtherStore { expected, found: StoreId(ack.store) });
    }
    Ok(Session {
        replies,
        name: cut(ack.name),
        incarnation: ack.incarnation,
        features: ack.features,
        credit,
        clock_ms,
        claim: Claim::from_wire(ack.lineage, ack.incarnation),
        _channel: channel,
        _kill: kill,
    })
}
