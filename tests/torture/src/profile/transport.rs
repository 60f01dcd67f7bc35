//! One HTTP/2 connection, as grpc-go makes and uses it.

use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::Poll;
use std::time::Duration;

use anyhow::Context as _;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use h2::client::SendRequest;
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http::header::{CONTENT_TYPE, TE, USER_AGENT};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, client::Resumption};
use tonic::{Code, Status};

use super::stats::{Count, Stats};

/// The gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;
/// The receive window of the connection and of each stream. grpc-go grows its windows to this size and beyond.
const WINDOW_BYTES: u32 = 2 << 20;
/// kube-apiserver's keepalive: a connection with a call is pinged after this much silence, and closed after the timeout.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the clients' side of the TLS handshakes, so that the measured calls of other API servers do not wait behind it.
static HANDSHAKES: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).build().expect("a thread can be started"));

/// A resolved endpoint.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// The endpoint, as `HOST:PORT`.
    pub(crate) authority: Authority,
    /// The dial tries these in turn, until one accepts.
    pub(crate) addresses: Vec<SocketAddr>,
    /// The client's own address; `None` leaves it to the kernel.
    pub(crate) source: Option<Ipv4Addr>,
    pub(crate) tls: Option<Arc<ClientConfig>>,
}

impl Target {
    /// An endpoint whose host is a name of this machine.
    pub(crate) fn local(endpoint: &str, tls: Option<Arc<ClientConfig>>) -> anyhow::Result<Self> {
        let authority: Authority = endpoint.parse()?;
        let port = authority.port_u16().with_context(|| format!("{endpoint} has no port"))?;
        Ok(Self { authority, addresses: vec![(Ipv4Addr::LOCALHOST, port).into()], source: None, tls })
    }

    async fn dial(&self) -> io::Result<TcpStream> {
        let mut dialled = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in &self.addresses {
            let socket = TcpSocket::new_v4()?;
            if let Some(source) = self.source {
                socket.bind((source, 0).into())?;
            }
            dialled = socket.connect(*address).await;
            if dialled.is_ok() {
                break;
            }
        }
        dialled
    }
}

/// Resolves the endpoint with the given index. A client calls it for each dial, and at no other time.
pub(crate) type Resolver = Arc<dyn Fn(usize) -> anyhow::Result<Target> + Send + Sync>;

/// Loads a CA file, and the client certificate `STEM.pem` with `STEM.key`. Like an etcd client, it resumes no sessions.
pub(crate) fn tls_config(ca: &Path, stem: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    let file = |extension| format!("{}.{extension}", stem.display());
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(ca)? {
        roots.add(certificate?)?;
    }
    let chain = CertificateDer::pem_file_iter(file("pem"))?.collect::<Result<_, _>>()?;
    let mut config = ClientConfig::builder_with_provider(pontoon_tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(file("key"))?)?;
    (config.alpn_protocols, config.resumption) = (vec![b"h2".to_vec()], Resumption::disabled());
    Ok(Arc::new(config))
}

/// The reason that a call has failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The server has not seen the call, or has declared that it did not process it. A retry is safe.
    Unprocessed,
    Status(Status),
}

fn broken(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// Fails if `headers` hold a gRPC status other than `OK`.
fn check(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

/// Returns a message with its gRPC prefix.
pub(super) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).expect("a request is smaller than 4 GiB"));
    message.encode(&mut frame).expect("a vector grows");
    frame.into()
}

/// The state that decides when a connection pings.
#[derive(Debug, Default)]
struct Activity {
    calls: Count,
    ping: Notify,
    /// Whether a keepalive ping was due while the connection had no call. The next call sends it.
    is_dormant: AtomicBool,
}

/// Pings until the server fails to respond. Besides its keepalives, grpc-go pings whenever it receives data, to estimate the
/// bandwidth-delay product.
async fn ping(mut pings: PingPong, activity: Arc<Activity>) {
    loop {
        let is_keepalive = timeout(KEEPALIVE_TIME, activity.ping.notified()).await.is_err();
        if is_keepalive && activity.calls.get() == 0 {
            activity.is_dormant.store(true, Ordering::Relaxed);
            activity.ping.notified().await;
        }
        let patience = if is_keepalive { KEEPALIVE_TIMEOUT } else { KEEPALIVE_TIME + KEEPALIVE_TIMEOUT };
        if !matches!(timeout(patience, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}

/// Runs a TLS handshake, and counts it as soon as the server responds to the ClientHello.
async fn shake_hands(
    tls: Arc<ClientConfig>,
    name: ServerName<'static>,
    tcp: TcpStream,
    stats: Arc<Stats>,
) -> io::Result<TlsStream<TcpStream>> {
    let mut handshake = TlsConnector::from(tls).connect(name, tcp);
    // The first poll sends the ClientHello.
    if let Some(ended) = (&mut handshake).now_or_never() {
        return ended.inspect(|_| stats.handshakes.increment());
    }
    if let Some(tcp) = handshake.get_ref()
        && tcp.peek(&mut [0]).await? > 0
    {
        stats.handshakes.increment();
    }
    handshake.await
}

/// A handle that starts calls.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    requests: SendRequest<Bytes>,
    pub(super) authority: Authority,
    activity: Arc<Activity>,
}

/// The I/O of a connection.
pub(super) struct Driver {
    io: BoxFuture<'static, ()>,
    requests: SendRequest<Bytes>,
}

impl Driver {
    /// Runs until the connection takes no more calls. After a GOAWAY, a task in `draining` finishes the open ones.
    pub(super) async fn run(mut self, draining: &mut JoinSet<()>) {
        let is_closed = poll_fn(|cx| match (self.io.poll_unpin(cx), self.requests.poll_ready(cx)) {
            (Poll::Ready(()), _) => Poll::Ready(true),
            (_, Poll::Ready(Err(_))) => Poll::Ready(false),
            _ => Poll::Pending,
        });
        if !is_closed.await {
            while draining.try_join_next().is_some() {}
            draining.spawn(self.io);
        }
    }
}

impl Connection {
    /// Dials, and waits for the server's settings.
    pub(super) async fn open(target: Target, stats: &Arc<Stats>) -> anyhow::Result<(Self, Driver)> {
        let tcp = target.dial().await?;
        tcp.set_nodelay(true)?;
        stats.dials.increment();
        let Some(tls) = target.tls else {
            return Self::over(tcp, target.authority).await.inspect(|_| stats.handshakes.increment());
        };
        let (name, mut handshake) =
            (ServerName::try_from(target.authority.host().to_owned())?, JoinSet::new());
        handshake.spawn_on(shake_hands(tls, name, tcp, Arc::clone(stats)), HANDSHAKES.handle());
        Self::over(handshake.join_next().await.context("the handshake has vanished")???, target.authority)
            .await
    }

    async fn over(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        authority: Authority,
    ) -> anyhow::Result<(Self, Driver)> {
        let (requests, mut connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .initial_max_send_streams(0)
            .handshake(stream)
            .await?;
        let has_settings = poll_fn(|cx| match connection.poll_unpin(cx) {
            Poll::Ready(_) => Poll::Ready(false),
            Poll::Pending if connection.max_concurrent_send_streams() > 0 => Poll::Ready(true),
            Poll::Pending => Poll::Pending,
        });
        anyhow::ensure!(has_settings.await, "the server closed the connection");
        let activity = Arc::<Activity>::default();
        let pings = ping(connection.ping_pong().context("the pings are taken")?, Arc::clone(&activity));
        let io = async move {
            tokio::select! { biased; () = pings => {}, _ = connection => {} }
        };
        Ok((Self { requests: requests.clone(), authority, activity }, Driver { io: io.boxed(), requests }))
    }

    /// Starts a call with one message. A stream stays open for more, and needs a leader, as kube-apiserver's watches do.
    pub(super) async fn start(
        self,
        path: &'static str,
        message: Bytes,
        is_stream: bool,
    ) -> Result<Call, Failure> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.authority);
        let mut head = Request::builder()
            .method(Method::POST)
            .uri(uri.path_and_query(PathAndQuery::from_static(path)).build().expect("the parts are valid"))
            .header(CONTENT_TYPE, const { HeaderValue::from_static("application/grpc") })
            .header(USER_AGENT, const { HeaderValue::from_static("grpc-go/1.72.1") })
            .header(TE, const { HeaderValue::from_static("trailers") })
            .header(
                const { HeaderName::from_static("grpc-accept-encoding") },
                const { HeaderValue::from_static("gzip") },
            )
            .header(
                const { HeaderName::from_static("client-api-version") },
                const { HeaderValue::from_static("3.6") },
            );
        if is_stream {
            head = head.header("hasleader", "true");
        }
        let mut sender = self.requests.ready().await.map_err(|_| Failure::Unprocessed)?;
        let head = head.body(()).expect("the parts are valid");
        let (response, mut requests) = sender.send_request(head, false).map_err(|_| Failure::Unprocessed)?;
        requests.send_data(message, !is_stream).map_err(|_| Failure::Unprocessed)?;
        let open = OpenCall::new(self.activity);
        let response = response.await.map_err(|error| {
            let is_unprocessed = error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM);
            if is_unprocessed && error.is_remote() {
                Failure::Unprocessed
            } else {
                Failure::Status(broken(error))
            }
        })?;
        check(response.headers()).map_err(Failure::Status)?;
        Ok(Call { body: response.into_body(), buffer: BytesMut::new(), requests, open })
    }
}

/// Counts a call for as long as it is open.
#[derive(Debug)]
struct OpenCall(Arc<Activity>);

impl OpenCall {
    fn new(activity: Arc<Activity>) -> Self {
        activity.calls.increment();
        if activity.is_dormant.swap(false, Ordering::Relaxed) {
            activity.ping.notify_waiters();
        }
        Self(activity)
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.calls.decrement();
    }
}

/// A call whose response has begun.
#[derive(Debug)]
pub(crate) struct Call {
    body: RecvStream,
    buffer: BytesMut,
    requests: SendStream<Bytes>,
    open: OpenCall,
}

impl Call {
    /// Sends another message of a stream.
    pub(super) fn send(&mut self, message: &impl Message) -> Result<(), Status> {
        self.requests.send_data(frame(message), false).map_err(broken)
    }

    /// Returns the next message, or `None` if the call has ended successfully. Cancel safe.
    pub(crate) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Status> {
        loop {
            if let Some(mut length) = self.buffer.get(1..PREFIX_BYTES)
                && let end = PREFIX_BYTES + length.get_u32() as usize
                && end <= self.buffer.len()
            {
                let message = self.buffer.split_to(end).freeze().slice(PREFIX_BYTES..);
                return R::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()));
            }
            let Some(data) = self.body.data().await.transpose().map_err(broken)? else {
                let trailers = self.body.trailers().await.map_err(broken)?;
                return check(&trailers.ok_or_else(|| broken("the call ended without a status"))?)
                    .map(|()| None);
            };
            self.open.0.ping.notify_waiters();
            self.body.flow_control().release_capacity(data.len()).map_err(broken)?;
            self.buffer.extend_from_slice(&data);
        }
    }
}
