//! The steps up to an open connection, each with its own error. The connection also remembers why it has ended, which a gRPC status
//! does not tell.

use std::error::Error as _;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use pontoon_common::HostPort;
use pontoon_common::diagnosis::listed;
use pontoon_tls::ClientTls;
use pontoon_tls::internal::{Handshake, TlsFailure, loopback_addresses, observed_handshake};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use super::client::invalidity;
use super::{Failure, Fault, Outcome, Step, Walk};
use crate::connect::root_cause;
use crate::status::overview::micros;

/// The most addresses of one host that are tried.
const ADDRESSES_MAX: usize = 16;
/// The first bytes of a TLS alert, and the type of HTTP/2's SETTINGS frame, which is a server's fourth byte.
const TLS_ALERT: [u8; 2] = [0x15, 0x03];
const SETTINGS: u8 = 4;
const FIRST_BYTES: usize = 5;

const NOT_A_STORE: &str = "check the host and the port: the endpoint must lead to a --listen-client of a store, and a proxy must pass \
                           TCP or HTTP/2 through";
const DEAD_END: &str = "check that the store runs and is not frozen, and that a load balancer or proxy in front of it has a live backend";

pub(super) fn elapsed(began: Instant) -> String {
    micros((began.elapsed().as_micros() as u64).max(1))
}

/// Resolves an endpoint's host.
pub(in crate::status) async fn resolve(endpoint: &HostPort, limit: Duration) -> Outcome<Vec<SocketAddr>> {
    if let Some(addresses) = loopback_addresses(&endpoint.to_string()) {
        return Ok(addresses.into());
    }
    let found = timeout(limit, lookup_host(endpoint.to_string())).await;
    let found = found.unwrap_or_else(|_| Err(io::Error::other(format!("no answer within {limit:?}"))));
    let found = found.and_then(|addresses| {
        let mut addresses: Vec<_> = addresses.collect();
        addresses.sort_unstable();
        addresses.dedup();
        addresses.truncate(ADDRESSES_MAX);
        if addresses.is_empty() { Err(io::Error::other("it has no address")) } else { Ok(addresses) }
    });
    found.map_err(|error| {
        let what = format!("the name {} does not resolve: {error}", endpoint.host());
        Failure::new(
            Step::Name,
            Fault::Name,
            what,
            "check the spelling, the DNS record, and this machine's resolver",
        )
    })
}

/// Opens a TCP connection.
pub(in crate::status) async fn connect(address: SocketAddr, limit: Duration) -> Outcome<TcpStream> {
    let stale = "and that the DNS record is not stale";
    let (what, next) = match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(socket)) => {
            // The connection works without this option too.
            let _ = socket.set_nodelay(true);
            return Ok(socket);
        }
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => (
            "the connection is refused".to_owned(),
            format!(
                "check that a store listens there (--listen-client), that no firewall rejects the port, {stale}"
            ),
        ),
        Ok(Err(error)) => {
            (format!("no connection: {error}"), format!("check the routes and the firewalls, {stale}"))
        }
        Err(_) => (
            format!("no connection within {limit:?}: the packets are dropped"),
            format!("check the firewalls and network policies for the port, that the machine is up, {stale}"),
        ),
    };
    Err(Failure::new(Step::Tcp, Fault::Connection, what, next))
}

/// The data that the server has sent on a connection.
#[derive(Debug, Default)]
struct Received {
    first: Vec<u8>,
    /// With TLS 1.3, a server's refusal of the client's certificate arrives only after the handshake.
    tls_error: Option<(TlsFailure, String)>,
    is_closed: bool,
}

fn lock(received: &Mutex<Received>) -> MutexGuard<'_, Received> {
    received.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A stream that records what it receives. It hides write errors, so that HTTP/2 goes on to read the reason for them.
struct Tap<S> {
    stream: S,
    received: Arc<Mutex<Received>>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Tap<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let known = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        let (mut received, new) = (lock(&self.received), &buffer.filled()[known..]);
        let missing = FIRST_BYTES - received.first.len();
        received.first.extend(new.iter().take(missing));
        received.is_closed |= result.is_err() || (new.is_empty() && buffer.remaining() > 0);
        if let Err(error) = &result
            && let Some(failure) = TlsFailure::of(error)
        {
            received.tls_error.get_or_insert_with(|| (failure, error.to_string()));
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Tap<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes).map(|written| Ok(written.unwrap_or(bytes.len())))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx).map(|_| Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The reason why a call has no response message.
pub(in crate::status) enum CallError {
    /// The connection has failed.
    Broken(Box<Failure>),
    /// A store or a proxy has responded with an error.
    Refused(Status),
}

/// One HTTP/2 connection, which is never dialled again.
pub(in crate::status) struct Connection {
    pub(in crate::status) channel: Channel,
    /// `None` without TLS.
    pub(super) handshake: Option<Handshake>,
    host: String,
    limit: Duration,
    received: Arc<Mutex<Received>>,
}

impl Connection {
    /// Connects to `address`, to which `endpoint` resolves, and records the steps in `walk`. Each step and call may take `limit`.
    pub(super) async fn open(
        endpoint: &HostPort,
        address: SocketAddr,
        tls: Option<&ClientTls>,
        limit: Duration,
        walk: &mut Walk,
    ) -> Outcome<Self> {
        let began = Instant::now();
        let socket = connect(address, limit).await?;
        walk.pass(Step::Tcp, elapsed(began));
        Self::over(socket, endpoint, tls, limit).await
    }

    /// Starts TLS, if `tls` is given, and HTTP/2 on a socket.
    pub(in crate::status) async fn over(
        socket: TcpStream,
        endpoint: &HostPort,
        tls: Option<&ClientTls>,
        limit: Duration,
    ) -> Outcome<Self> {
        let (host, received) = (endpoint.host().to_owned(), Arc::<Mutex<Received>>::default());
        let uri = Endpoint::from_shared(format!("http://{endpoint}")).map_err(|error| {
            Failure::new(
                Step::Name,
                Fault::Name,
                format!("the endpoint is invalid: {error}"),
                "give https://HOST:PORT",
            )
        })?;
        let tapped = Arc::clone(&received);
        let (channel, handshake) = match tls {
            None => (pontoon_tls::channel_over(uri, Tap { stream: socket, received: tapped }).await, None),
            Some(tls) => {
                let (stream, handshake) = timeout(limit, observed_handshake(tls, &host, socket)).await.map_err(|_| {
                    let what = format!("the connection is accepted, but the TLS handshake gets no answer within {limit:?}");
                    let next = format!("{DEAD_END}; a firewall or a path that drops large packets (MTU) has the same effect");
                    Failure::new(Step::Tls, Fault::Connection, what, next)
                })?;
                let stream = stream.map_err(|error| match TlsFailure::of(&error) {
                    Some(failure) => tls_failure(failure, &error.to_string(), &host, &handshake),
                    None => closed(Step::Tls).because([error.to_string()]),
                })?;
                (pontoon_tls::channel_over(uri, Tap { stream, received: tapped }).await, Some(handshake))
            }
        };
        let channel = channel.map_err(|error| {
            let reason = early_failure(&lock(&received), &host, handshake.as_ref());
            reason.unwrap_or_else(|| closed(Step::Keyspace).because([root_cause(&error)]))
        })?;
        Ok(Self { channel, handshake, host, limit, received })
    }

    /// Awaits a call of the step `step` on this connection.
    pub(in crate::status) async fn call<T>(
        &self,
        step: Step,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CallError> {
        let status = match timeout(self.limit, call).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => Some(status),
            Err(_) => None,
        };
        let received = lock(&self.received);
        let failure = early_failure(&received, &self.host, self.handshake.as_ref());
        Err(CallError::Broken(match (failure, status) {
            (Some(failure), _) => failure,
            // Only a status that this process has made from an error of the connection has a source.
            (None, Some(status)) if status.source().is_none() && !received.first.is_empty() => {
                return Err(CallError::Refused(status));
            }
            (None, Some(status)) => closed(step).because([root_cause(&status)]),
            (None, None) if received.is_closed => closed(step),
            (None, None) if received.first.is_empty() => {
                let what = format!("the connection is accepted, but nothing arrives within {:?}", self.limit);
                Failure::new(step, Fault::Connection, what, DEAD_END)
            }
            (None, None) => {
                let next = "check that the keyspace has a quorum, and that its stores are not frozen or overloaded: `pontoon status`";
                Failure::new(
                    step,
                    Fault::Connection,
                    format!("the call gets no response within {:?}", self.limit),
                    next,
                )
            }
        }))
    }
}

fn closed(step: Step) -> Box<Failure> {
    let next = format!(
        "{DEAD_END}; a firewall, a store at its limit of connections, or a port with another protocol also does this"
    );
    Failure::new(step, Fault::Connection, "the connection is accepted, and then closed", next)
}

/// Returns the failure that a server's first bytes show: an alert of TLS, or another protocol.
fn early_failure(received: &Received, host: &str, handshake: Option<&Handshake>) -> Option<Box<Failure>> {
    if let Some(((failure, error), handshake)) = received.tls_error.as_ref().zip(handshake) {
        return Some(tls_failure(*failure, error, host, handshake));
    }
    if received.first.starts_with(&TLS_ALERT) {
        let (what, next) = match handshake {
            None => (
                "the server speaks TLS, and the client does not",
                "give the client an https:// endpoint and the cluster's ca.pem",
            ),
            Some(_) => (
                "a proxy terminates TLS, and sends plaintext to a store that needs TLS",
                "let the proxy pass TCP through",
            ),
        };
        return Some(Failure::new(Step::Tls, Fault::Tls, what, next));
    }
    let what = match received.first.get(3) {
        None | Some(&SETTINGS) => return None,
        _ if received.first.starts_with(b"HTTP") => "the server speaks only HTTP/1, and gRPC needs HTTP/2",
        _ => "the server does not speak HTTP/2",
    };
    Some(Failure::new(Step::Keyspace, Fault::NotAStore, what, NOT_A_STORE))
}

fn tls_failure(failure: TlsFailure, error: &str, host: &str, handshake: &Handshake) -> Box<Failure> {
    let server = handshake.certificate.as_ref();
    let (what, next) = match failure {
        TlsFailure::NotTls => (
            "the client speaks TLS, and the server does not".to_owned(),
            "check the port, and that the store has --tls-cert; or give the client an http:// endpoint".to_owned(),
        ),
        TlsFailure::ServerUntrusted => (
            "the client's CA file does not verify the server's certificate".to_owned(),
            "give the client the cluster's current ca.pem; if it has that, the endpoint leads to another cluster, to a peer port or to \
             a proxy that terminates TLS, or the store's file lacks an intermediate CA"
                .to_owned(),
        ),
        TlsFailure::ServerName => (
            format!("the server's certificate is not valid for the name {host}"),
            format!("dial a name that it lists, or add this one: `pontoon init --renew --san {host}`"),
        ),
        TlsFailure::ServerValidity => (
            format!("the server's certificate {}", server.and_then(invalidity).as_deref().unwrap_or("has a CA that is out of date")),
            "check this machine's clock, or renew the server's certificate: `pontoon init --renew`".to_owned(),
        ),
        TlsFailure::CertificateRequired => (
            "the server needs a client certificate, and the client has none".to_owned(),
            "give the client the files of `pontoon keyspace credentials NAME`".to_owned(),
        ),
        TlsFailure::CertificateRefused => (
            "the server refuses the client's certificate as revoked, expired, or from a CA that it does not trust".to_owned(),
            "`pontoon keyspace certificates list NAME` shows the accepted ones; if it is there, the endpoint leads to another cluster \
             or to a proxy that terminates TLS"
                .to_owned(),
        ),
        TlsFailure::Other => (
            "the TLS handshake fails".to_owned(),
            "check that the server is a store's client port, and its --tls-min-version and --cipher-suites".to_owned(),
        ),
    };
    let shown = server
        .map(|it| format!("the server's certificate is of {:?}, for {}", it.common_name, listed(&it.hosts)));
    Failure::new(Step::Tls, Fault::Tls, what, next).because([format!("TLS says: {error}")]).because(shown)
}
