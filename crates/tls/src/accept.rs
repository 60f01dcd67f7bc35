//! Accepts connections, with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pontoon_measure::log_limit::LogLimit;
use rustls::pki_types::UnixTime;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Sleep;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use crate::certificate::{PeerCertificate, validity};
use crate::connect::HANDSHAKE_MAX;
use crate::connection_limit::{ConnectionLimit, ConnectionSlot};
use crate::connection_state::ConnectionState;
use crate::eviction::EvictionHandle;
use crate::preface::PrefaceTimeout;
use crate::reload::ServerTls;
use crate::trust::{BoundCredential, Verifier, report, with_refused_certificate};
use crate::turns::Turns;
use crate::verify::describe;

/// The most concurrent TLS handshakes of one listener. Further connections wait in the kernel's accept queue.
const HANDSHAKES_MAX: usize = 1024;
/// A TLS handshake counts against the concurrency limit [`HANDSHAKES_MAX`] for at most this long, so that
/// silent clients cannot stall the listener.
const HANDSHAKE_COUNTED_MAX: Duration = Duration::from_secs(1);
/// The timeout for a connected client to send the HTTP/2 preface or its first HTTP/1 request header.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// The back-off after `accept` fails, for example for lack of file descriptors. An immediate retry would fail again.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// TCP keep-alive: the idle time before the first probe, the interval between probes, and their number. A dead client is
/// detected after 90 seconds; the kernel's default is two hours.
const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_PROBES: u32 = 6;
/// The most rejected connections that are logged individually per period. The rest are only counted.
const LOGGED_MAX: u32 = 10;
const LOG_PERIOD: Duration = Duration::from_secs(60);

/// Information about a connection's client, stored in each request's extensions.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// The client's address.
    pub remote: Option<SocketAddr>,
    /// Whether the connection is encrypted.
    pub encrypted: bool,
    /// The host name that the client asked for in the handshake (SNI).
    pub server_name: Option<Arc<str>>,
    /// The client's verified certificate, if it presented one.
    pub certificate: Option<Arc<PeerCertificate>>,
    /// Connection-scoped state, dropped when the connection closes.
    pub belongings: ConnectionState,
    /// The client connected through a Unix socket, and runs as this process's user or as root.
    pub is_own_user: bool,
}

impl ConnectionInfo {
    /// The verified client certificate, if it is restricted to certain keyspaces and the listener accepts
    /// per-keyspace certificates ([`ServerTls::trust_keyspaces`]).
    #[must_use]
    pub fn bound_credential(&self) -> Option<&BoundCredential> {
        self.belongings.credential.as_deref()
    }
}

/// An accepted connection.
#[derive(Debug)]
pub struct ClientStream {
    io: Io,
    info: ConnectionInfo,
    /// Enforces the preface timeout. `None` once the preface or first request header is complete.
    preface: Option<PrefaceTimeout>,
    /// Fires when the client's certificate expires, which ends the connection and all its streams.
    expiry: Option<Pin<Box<Sleep>>>,
    /// Fires when the client's certificate is revoked. The connection is then closed, so that the client
    /// reconnects with its renewed certificate.
    revocation: Option<oneshot::Receiver<()>>,
    is_revoked: bool,
    /// The first byte, if [`Self::peek`] has read it and the server has not.
    peeked: Option<u8>,
    slot: ConnectionSlot,
}

#[derive(Debug)]
enum Io {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    Local(UnixStream),
}

/// Accepts connections until the stream is dropped, and sets TCP_NODELAY and keep-alive. With `tls`, yields only connections
/// whose handshake succeeds. Handshakes run concurrently, so a stalled one does not delay the others.
pub fn accept(
    listener: TcpListener,
    tls: Option<ServerTls>,
) -> impl Stream<Item = io::Result<ClientStream>> + Send + Unpin + 'static {
    accept_within(listener, tls, ConnectionLimit::new(usize::MAX))
}

/// Like [`accept`], but keeps the number of open connections within `limit`.
pub fn accept_within(
    listener: TcpListener,
    tls: Option<ServerTls>,
    limit: Arc<ConnectionLimit>,
) -> impl Stream<Item = io::Result<ClientStream>> + Send + Unpin + 'static {
    accept_until(listener, tls, limit, std::future::pending())
}

/// Like [`accept_within`], until `stop`. The listener then closes, and the stream ends after yielding the connections in the
/// accept queue. Otherwise the kernel would reset them, and their clients could not know whether their requests were
/// executed.
pub fn accept_until(
    listener: TcpListener,
    tls: Option<ServerTls>,
    limit: Arc<ConnectionLimit>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> impl Stream<Item = io::Result<ClientStream>> + Send + Unpin + 'static {
    let (ready, accepted) = mpsc::channel(16);
    tokio::spawn(accept_all(listener, tls, limit, ready, stop));
    ReceiverStream::new(accepted)
}

/// Like [`accept_within`], for a Unix socket. It uses no TLS, because the traffic stays on the machine.
pub fn accept_local(
    listener: UnixListener,
    limit: Arc<ConnectionLimit>,
) -> impl Stream<Item = io::Result<ClientStream>> + Send + Unpin + 'static {
    let (ready, accepted) = mpsc::channel(16);
    tokio::spawn(async move {
        let failures = RejectionLog::new("cannot accept a connection on a Unix socket");
        loop {
            let accepted = tokio::select! {
                () = ready.closed() => return,
                accepted = listener.accept() => accepted,
            };
            let socket = match accepted {
                Ok((socket, _)) => socket,
                Err(error) => {
                    failures.log(None, &error.to_string());
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Some(slot) = limit.admit(None).await else { continue };
            let own = rustix::process::geteuid().as_raw();
            let is_own_user = socket.peer_cred().is_ok_and(|peer| peer.uid() == own || peer.uid() == 0);
            let info = ConnectionInfo { is_own_user, ..ConnectionInfo::default() };
            if ready.send(Ok(ClientStream::new(Io::Local(socket), info, slot))).await.is_err() {
                return;
            }
        }
    });
    ReceiverStream::new(accepted)
}

async fn accept_all(
    listener: TcpListener,
    tls: Option<ServerTls>,
    limit: Arc<ConnectionLimit>,
    ready: mpsc::Sender<io::Result<ClientStream>>,
    stop: impl Future<Output = ()> + Send,
) {
    let mut stop = pin!(stop);
    let (mut listener, mut last) = (Some(listener), Vec::new().into_iter());
    let (handshakes, turns) = (Arc::new(Semaphore::new(HANDSHAKES_MAX)), Arc::new(Turns::new()));
    let refusals = Arc::new(RejectionLog::new("a TLS handshake failed"));
    let full = RejectionLog::new("rejected a connection: the connection limit is reached");
    let failures = RejectionLog::new("cannot accept a connection");
    loop {
        let accepted = if let Some(open) = &listener {
            tokio::select! {
                // The caller dropped the stream of accepted connections, so close the listener.
                () = ready.closed() => return,
                accepted = open.accept() => accepted,
                () = &mut stop => {
                    last = listener.take().map(close).unwrap_or_default().into_iter();
                    continue;
                }
            }
        } else {
            let Some((socket, remote)) = last.next() else { return };
            TcpStream::from_std(socket).map(|socket| (socket, remote))
        };
        let (socket, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                failures.log(None, &error.to_string());
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(mut slot) = limit.admit(Some(remote.ip())).await else {
            full.log(Some(remote), &format!("the limit is {}", limit.max()));
            continue;
        };
        // Disable Nagle's algorithm, or small responses would wait for delayed ACKs. Errors are ignored: if
        // the socket is already dead, later I/O reports that.
        let _ = socket.set_nodelay(true);
        let _ = keep_alive(&socket);
        let Some(tls) = &tls else {
            let info = ConnectionInfo { remote: Some(remote), ..ConnectionInfo::default() };
            if ready.send(Ok(ClientStream::new(Io::Plain(socket), info, slot))).await.is_err() {
                return;
            }
            continue;
        };
        // Acquiring a handshake permit cannot fail, because the semaphore is never closed.
        let Ok(handshake) = Arc::clone(&handshakes).acquire_owned().await else { return };
        let ((acceptor, verifier), ready, refusals) = (tls.acceptor(), ready.clone(), Arc::clone(&refusals));
        let (is_for_peers, trust, turns) = (tls.is_for_peers(), tls.trust(), Arc::clone(&turns));
        tokio::spawn(async move {
            let release_permit = async {
                tokio::time::sleep(HANDSHAKE_COUNTED_MAX).await;
                drop(handshake);
                std::future::pending::<()>().await;
            };
            let mut server_name = None;
            let negotiation = turns.run(async {
                let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), socket).await?;
                server_name = start.client_hello().server_name().map(str::to_owned);
                start.into_stream(Arc::clone(acceptor.config())).await
            });
            let (accepted, refused) = tokio::select! {
                accepted = with_refused_certificate(tokio::time::timeout(HANDSHAKE_MAX, negotiation)) => accepted,
                () = std::future::poll_fn(|cx| slot.poll_evicted(cx)) => return,
                () = release_permit => return,
            };
            match accepted {
                Ok(Ok(stream)) => {
                    let mut info = tls_info(remote, &stream);
                    if let Some(verifier) = &verifier
                        && let Err(error) = bind(&mut info, &stream, verifier)
                    {
                        let chain = stream.get_ref().1.peer_certificates().and_then(<[_]>::split_first);
                        let refused = chain.map(|chain| verifier.refusal(chain, error.clone(), true));
                        report(&trust, &error, (remote, server_name), refused);
                        return refusals.log(Some(remote), &error.to_string());
                    }
                    let is_bound = info.certificate.as_ref().is_some_and(|shown| !shown.keyspaces.is_empty());
                    if is_for_peers && is_bound {
                        let reason = "a certificate that is bound to keyspaces cannot act as a store";
                        return refusals.log(Some(remote), reason);
                    }
                    let left = time_to_expiry(&stream, &info).filter(|_| !is_for_peers);
                    let watched = verifier.zip(info.belongings.credential.clone());
                    let mut stream = ClientStream::new(Io::Tls(Box::new(stream)), info, slot);
                    stream.expiry = left.map(|left| Box::pin(tokio::time::sleep(left)));
                    stream.revocation = watched.and_then(|(verifier, credential)| verifier.watch(credential));
                    // Passing the connection to the server fails only when the listener is being closed.
                    let _ = ready.send(Ok(stream)).await;
                }
                Ok(Err(error)) => {
                    let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref());
                    if let Some(error) = of_tls {
                        report(&trust, error, (remote, server_name), refused);
                    }
                    refusals.log(Some(remote), &of_tls.map_or_else(|| error.to_string(), describe));
                }
                Err(_) => refusals.log(Some(remote), "the handshake took too long"),
            }
        });
    }
}

/// Drains the accept queue and closes the listener in one step, so that a client that reconnects after GOAWAY is refused.
/// Returns the drained connections.
fn close(listener: TcpListener) -> Vec<(std::net::TcpStream, SocketAddr)> {
    let Ok(listener) = listener.into_std() else { return Vec::new() };
    let waiting = std::iter::from_fn(|| listener.accept().ok());
    waiting.filter(|(socket, _)| socket.set_nonblocking(true).is_ok()).collect()
}

fn keep_alive(socket: &TcpStream) -> io::Result<()> {
    rustix::net::sockopt::set_tcp_keepidle(socket, KEEP_ALIVE_IDLE)?;
    rustix::net::sockopt::set_tcp_keepintvl(socket, KEEP_ALIVE_INTERVAL)?;
    rustix::net::sockopt::set_tcp_keepcnt(socket, KEEP_ALIVE_PROBES)?;
    Ok(rustix::net::sockopt::set_socket_keepalive(socket, true)?)
}

fn tls_info(remote: SocketAddr, stream: &TlsStream<TcpStream>) -> ConnectionInfo {
    let (_, session) = stream.get_ref();
    let certificate = session.peer_certificates().and_then(|chain| chain.first()).map(PeerCertificate::read);
    ConnectionInfo {
        remote: Some(remote),
        encrypted: true,
        server_name: session.server_name().map(Arc::from),
        certificate: certificate.map(Arc::new),
        belongings: ConnectionState::default(),
        is_own_user: false,
    }
}

/// Restricts a connection to the keyspaces that accept its client certificate. This verifies the chain a
/// second time: rustls does not return the verifier's result, and skips the verifier for a resumed session.
fn bind(
    info: &mut ConnectionInfo,
    stream: &TlsStream<TcpStream>,
    verifier: &Verifier,
) -> Result<(), rustls::Error> {
    // If per-keyspace certificates are not enabled, only the listener's own CAs can have accepted the chain.
    if verifier.trust.get().is_none() {
        return Ok(());
    }
    let chain = stream.get_ref().1.peer_certificates().and_then(<[_]>::split_first);
    let (leaf, intermediates) = chain.ok_or(rustls::Error::NoCertificatesPresented)?;
    let Some(credential) = verifier.identify(leaf, intermediates, UnixTime::now())? else { return Ok(()) };
    if let Some(accepted) = &credential.accepted_by {
        // Reject the certificate if the pinned certificate or CA that accepted it lists no keyspace. An empty
        // set of keyspaces means "unrestricted", and would grant access to all of them.
        if accepted.keyspaces.is_empty() {
            return Err(rustls::CertificateError::UnknownIssuer.into());
        }
        let keyspaces = accepted.keyspaces.iter().cloned().collect();
        info.certificate = Some(Arc::new(PeerCertificate { keyspaces, ..PeerCertificate::read(leaf) }));
    }
    info.belongings.credential = Some(Arc::new(credential));
    Ok(())
}

/// The time until the client's certificate or its keyspace's CA expires; `None` without a certificate.
fn time_to_expiry(stream: &TlsStream<TcpStream>, info: &ConnectionInfo) -> Option<Duration> {
    // Use only the leaf certificate's expiry: clients may send further certificates that the verified chain
    // does not use.
    let leaf = stream.get_ref().1.peer_certificates()?.get(..1)?;
    // Add a second, because a certificate's `notAfter` names its last valid second.
    let end = Duration::from_secs(u64::try_from(validity(leaf)?.end).ok()? + 1);
    let accepted = info.bound_credential().and_then(|credential| credential.accepted_by.as_ref());
    let end = accepted.map_or(end, |accepted| end.min(accepted.expiry()));
    Some(end.saturating_sub(SystemTime::now().duration_since(UNIX_EPOCH).ok()?))
}

/// Logs rejected connections with a rate limit, because any client that reaches the port can cause them.
#[derive(Debug)]
struct RejectionLog {
    what: &'static str,
    limit: LogLimit,
}

impl RejectionLog {
    fn new(what: &'static str) -> Self {
        Self { what, limit: LogLimit::fixed(LOGGED_MAX, LOG_PERIOD) }
    }

    fn log(&self, remote: Option<SocketAddr>, reason: &str) {
        let Some(suppressed) = self.limit.allow() else { return };
        let (remote, what) = (remote.map(tracing::field::display), self.what);
        if suppressed > 0 {
            tracing::warn!(more = suppressed, "{what}; further occurrences were not logged");
        }
        tracing::warn!(remote, reason, "{what}");
    }
}

impl ClientStream {
    fn new(io: Io, info: ConnectionInfo, slot: ConnectionSlot) -> Self {
        let preface = Some(PrefaceTimeout::within(PREFACE_TIMEOUT));
        Self { io, info, preface, expiry: None, revocation: None, is_revoked: false, peeked: None, slot }
    }

    /// Returns the connection's first byte without consuming it. Call it before any read.
    ///
    /// # Errors
    /// The client closes the connection, or sends nothing in time.
    #[doc(hidden)]
    pub async fn peek(&mut self) -> io::Result<u8> {
        let byte = tokio::io::AsyncReadExt::read_u8(self).await?;
        Ok(*self.peeked.insert(byte))
    }

    /// Detaches the connection from the certificate and the server name of its handshake, so that they neither authorize nor
    /// restrict its requests. It fails once the returned sender sends.
    #[doc(hidden)]
    pub fn detach_identity(&mut self) -> oneshot::Sender<()> {
        let (revoke, revocation) = oneshot::channel();
        (self.info.certificate, self.info.server_name, self.revocation) = (None, None, Some(revocation));
        revoke
    }

    /// Fails once the client's certificate has expired or is revoked.
    fn check_certificate(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if let Some(Poll::Ready(sent)) =
            self.revocation.as_mut().map(|revocation| Pin::new(revocation).poll(cx))
        {
            (self.revocation, self.is_revoked) = (None, sent.is_ok());
        }
        if self.is_revoked || self.expiry.as_mut().is_some_and(|expiry| expiry.as_mut().poll(cx).is_ready()) {
            let reason = "the client certificate has expired or is revoked";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        Ok(())
    }

    /// Returns the handle with which the server can exempt this connection from eviction, if its listener
    /// [evicts](ConnectionLimit::evicting) connections when it is full.
    #[must_use]
    pub fn eviction_handle(&self) -> Option<Arc<EvictionHandle>> {
        self.slot.eviction_handle()
    }

    fn check_evicted(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.slot.poll_evicted(cx) {
            Poll::Ready(()) => {
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, "evicted by a full listener"))
            }
            Poll::Pending => Ok(()),
        }
    }
}

impl Connected for ClientStream {
    type ConnectInfo = ConnectionInfo;
    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_certificate(cx)?;
        self.check_evicted(cx)?;
        if let Some(byte) = self.peeked.take_if(|_| buf.remaining() > 0) {
            buf.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let read = match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_read(cx, buf),
            Io::Tls(io) => Pin::new(io).poll_read(cx, buf),
            Io::Local(io) => Pin::new(io).poll_read(cx, buf),
        };
        let Some(preface) = &mut self.preface else { return read };
        if read.is_pending() {
            return preface.wait(cx);
        }
        if preface.consume(&buf.filled()[before..]) {
            self.preface = None;
        }
        read
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_certificate(cx)?;
        self.check_evicted(cx)?;
        match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_write(cx, buf),
            Io::Tls(io) => Pin::new(io).poll_write(cx, buf),
            Io::Local(io) => Pin::new(io).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_certificate(cx)?;
        self.check_evicted(cx)?;
        match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_write_vectored(cx, bufs),
            Io::Tls(io) => Pin::new(io).poll_write_vectored(cx, bufs),
            Io::Local(io) => Pin::new(io).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.io {
            Io::Plain(io) => io.is_write_vectored(),
            Io::Tls(io) => io.is_write_vectored(),
            Io::Local(io) => io.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_certificate(cx)?;
        self.check_evicted(cx)?;
        match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_flush(cx),
            Io::Tls(io) => Pin::new(io).poll_flush(cx),
            Io::Local(io) => Pin::new(io).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.io {
            Io::Plain(io) => Pin::new(io).poll_shutdown(cx),
            Io::Tls(io) => Pin::new(io).poll_shutdown(cx),
            Io::Local(io) => Pin::new(io).poll_shutdown(cx),
        }
    }
}
