//! Protocol detection, and the HTTP/1.1 server.
//!
//! One port serves gRPC and plain HTTP. A connection that begins with the preface of HTTP/2 is for `listener/http2.rs`; the others are served
//! here.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::header::CONNECTION;
use http::{HeaderValue, Request};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use pontoon_http2::PREFACE;
use pontoon_kv::StreamAbort;
use pontoon_tls::ClientStream;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;
use tower::ServiceExt as _;

use crate::admission::sending::unless_aborted;
use crate::admission::{self, Account};
use crate::listener::dismissal::{Dismissal, is_not_served};
use crate::listener::http2::{Client, ListenerState};
use crate::listener::stream_queue::QueueSlot;
use crate::listener::unread_body::UnreadBody;

/// The time after which a connection is closed if it sends no first request, or no next HTTP/1.1 request. It
/// equals the idle time of gRPC connections; TCP keep-alive detects a dead client sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// The grace period at shutdown: for a new connection to send its first bytes, and for a client to close its side.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(100);

/// Limits the read buffer of an HTTP/1.1 connection, and with it the headers of a request. hyper's default is about 400 KiB.
const HTTP1_BUFFER_BYTES: usize = 64 << 10;

/// A connection of which the first bytes have been read.
#[derive(Debug)]
struct SniffedStream {
    io: ClientStream,
    /// The timeout for the client to close its side of the connection. Set once the server has closed its own side.
    closing: Option<Pin<Box<Sleep>>>,
    /// Bytes that protocol detection consumed. They are read first.
    ready: Bytes,
}

impl SniffedStream {
    /// Reads until the protocol is known.
    async fn sniff(mut io: ClientStream) -> io::Result<Self> {
        let mut first = BytesMut::new();
        while first.len() < PREFACE.len() && PREFACE.starts_with(&first) {
            if io.read_buf(&mut first).await? == 0 {
                break;
            }
        }
        Ok(Self { io, closing: None, ready: first.freeze() })
    }

    async fn sniff_in_time(io: ClientStream, stop: CancellationToken) -> Option<Box<Self>> {
        let mut sniff = pin!(tokio::time::timeout(IDLE_TIMEOUT, Self::sniff(io)));
        let sniffed = match stop.run_until_cancelled(sniff.as_mut()).await {
            Some(sniffed) => sniffed,
            None => tokio::time::timeout(SHUTDOWN_GRACE, sniff).await.ok()?,
        };
        sniffed.ok()?.ok().map(Box::new)
    }
}

impl AsyncRead for SniffedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.ready.is_empty() {
            return Pin::new(&mut this.io).poll_read(cx, buf);
        }
        let bytes = this.ready.len().min(buf.remaining());
        buf.put_slice(&this.ready[..bytes]);
        // An empty slice holds no buffer.
        this.ready = this.ready.slice(bytes..);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SniffedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    /// Waits briefly for the client to close too. The kernel resets a socket that is dropped with unread data, and the
    /// client would lose responses that it has not read yet.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let closing = match &mut this.closing {
            Some(closing) => closing,
            none => {
                ready!(Pin::new(&mut this.io).poll_shutdown(cx))?;
                none.insert(Box::pin(tokio::time::sleep(SHUTDOWN_GRACE)))
            }
        };
        let mut unread = [0; 4096];
        loop {
            let mut unread = ReadBuf::new(&mut unread);
            match Pin::new(&mut this.io).poll_read(cx, &mut unread) {
                Poll::Ready(Ok(())) if !unread.filled().is_empty() => {}
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => return closing.as_mut().poll(cx).map(Ok),
            }
        }
    }
}

/// Serves connections until `stop`, and waits for them to end. `connections` must end at `stop` too, after yielding
/// those that were already established; these get their protocol's shutdown notice.
pub(crate) async fn serve(
    mut connections: BoxStream<'static, io::Result<ClientStream>>,
    state: ListenerState,
    stop: CancellationToken,
) {
    let state = Arc::new(state);
    let tasks = TaskTracker::new();
    let mut ended = pin!(async {
        stop.cancelled().await;
        tokio::time::sleep(SHUTDOWN_GRACE).await;
    });
    loop {
        let connection = pontoon_platform::select! {
            connection = connections.next() => connection,
            () = &mut ended => None,
        };
        let Some(connection) = connection else { break };
        let Ok(io) = connection else { continue };
        let (state, stop) = (Arc::clone(&state), stop.clone());
        // Boxed, so that its memory is freed once the protocol is known.
        let sniffed = Box::pin(SniffedStream::sniff_in_time(io, stop.clone()));
        tasks.spawn(async move {
            let Some(connection) = sniffed.await else { return };
            let id = connection.io.connect_info().belongings.id();
            let account =
                Account::for_accepted(id, connection.io.eviction_handle(), Arc::clone(&state.pools));
            if connection.ready.starts_with(PREFACE) {
                let (rules, info) = (state.rules, connection.io.connect_info());
                let dismissal = Arc::new(Dismissal::default());
                let _listed =
                    state.open.as_ref().map(|open| open.list(account.connection(), Arc::clone(&dismissal)));
                let client = Client {
                    state,
                    info,
                    account,
                    dismissal: Arc::clone(&dismissal),
                    queue_slot: QueueSlot::default(),
                };
                // Boxed, because an async function's future holds each argument twice.
                let stop = Box::pin(dismissal.requested(&stop));
                if let Err(error) = Box::pin(pontoon_http2::serve(connection, client, rules, stop)).await {
                    tracing::debug!(%error, "an HTTP/2 connection ended with an error");
                }
            } else if let Err(error) = Box::pin(serve_http1(connection, account, state, stop)).await {
                tracing::debug!(%error, "an HTTP/1.1 connection ended with an error");
            }
        });
    }
    drop(connections);
    tasks.close();
    tasks.wait().await;
}

/// Serves the connections of a peer listener until `stop`, and waits until they are done. It uses tonic's server, as
/// library users do.
pub fn serve_peers(
    connections: BoxStream<'static, io::Result<ClientStream>>,
    services: Routes,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let server = pontoon_transport::server_builder().add_routes(services);
        if let Err(error) = server.serve_with_incoming_shutdown(connections, stop.cancelled()).await {
            tracing::error!(%error, "the peer server failed");
        }
    })
}

async fn serve_http1(
    io: Box<SniffedStream>,
    account: Arc<Account>,
    state: Arc<ListenerState>,
    stop: CancellationToken,
) -> hyper::Result<()> {
    let (info, abort) = (io.io.connect_info(), StreamAbort::default());
    let (abort_handle, pools) = (abort.clone(), Arc::clone(&state.pools));
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        account.mark_active();
        let (mut request, unread) = UnreadBody::track(request);
        request.extensions_mut().insert(info.clone());
        request.extensions_mut().insert(abort_handle.clone());
        let response = admission::scope(account.for_request(), state.service.clone().oneshot(request));
        async move {
            let Ok(mut response) = response.await;
            if is_not_served(&response) {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(unread.settle(response).await)
        }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(HTTP1_BUFFER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service).with_upgrades());
    tokio::select! {
        ended = unless_aborted(abort, &pools, &mut connection) => return ended.unwrap_or(Ok(())),
        () = stop.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    connection.await
}

#[cfg(test)]
mod tests {
    use http::Response;
    use pontoon_tls::ConnectionLimit;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};
    use tonic::body::Body;

    use super::*;

    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const PING: u8 = 6;
    const GO_AWAY: u8 = 7;

    /// Reads frames until the connection closes, and acknowledges pings. Returns the frame types.
    async fn frames(mut socket: TcpStream) -> io::Result<Vec<u8>> {
        let mut types = Vec::new();
        loop {
            let mut head = [0; 9];
            if socket.read(&mut head[..1]).await? == 0 {
                return Ok(types);
            }
            socket.read_exact(&mut head[1..]).await?;
            let mut frame = vec![0; usize::from(head[2]) + (usize::from(head[1]) << 8)];
            socket.read_exact(&mut frame).await?;
            types.push(head[3]);
            if head[3] == PING && head[4] == 0 {
                head[4] = 1;
                socket.write_all(&[&head[..], &frame].concat()).await?;
            }
        }
    }

    async fn answer(_: Request<Body>) -> Result<Response<Body>, Infallible> {
        Ok(Response::new(Body::empty()))
    }

    #[tokio::test]
    async fn a_connection_made_just_before_shutdown_gets_goaway_and_no_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        // These clients connect before the server has accepted any connection.
        let mut clients = Vec::new();
        for _ in 0..20 {
            let mut socket = TcpStream::connect(address).await.expect("listened to");
            socket.write_all(&[PREFACE, &SETTINGS].concat()).await.expect("connected");
            clients.push(tokio::spawn(frames(socket)));
        }
        let stop = CancellationToken::new();
        stop.cancel();
        let places = ConnectionLimit::new(usize::MAX);
        let accepted = pontoon_tls::accept_until(listener, None, places, stop.clone().cancelled_owned());
        serve(accepted.boxed(), ListenerState::new(tower::service_fn(answer), Arc::default()), stop).await;
        for client in clients {
            let received = client.await.expect("no panic").expect("no reset");
            assert!(received.contains(&GO_AWAY), "{received:?}");
        }
        assert!(TcpStream::connect(address).await.is_err(), "nobody listens any more");
    }
}
