//! `pontoon bench sink`: a no-op server that returns an empty response to every call. The rate against it is the upper
//! bound of the load generator on this machine.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::task::Poll;

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::LocalSet;

/// Flags of the no-op server.
#[derive(Args, Clone, Debug)]
pub struct SinkArgs {
    /// Addresses to listen on, one for each simulated server
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    listen: Vec<SocketAddr>,
}

/// An empty gRPC message: uncompressed, with length 0.
const EMPTY_MESSAGE: &[u8] = &[0; 5];

/// Serves until the process is killed.
pub(super) fn run(args: &SinkArgs) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        for address in &args.listen {
            let listener =
                TcpListener::bind(address).await.with_context(|| format!("listening on {address}"))?;
            tokio::task::spawn_local(async move {
                loop {
                    if let Ok((socket, _)) = listener.accept().await {
                        tokio::task::spawn_local(serve(socket));
                    }
                }
            });
        }
        tokio::signal::ctrl_c().await?;
        Ok(ExitCode::SUCCESS)
    })
}

async fn serve(socket: TcpStream) {
    let _ = socket.set_nodelay(true);
    let (socket, mut outlet) = pontoon_tls::coalesce_writes(socket);
    let handshake = Builder::new().initial_connection_window_size(8 << 20).handshake::<_, Bytes>(socket);
    let Ok(mut connection) = handshake.await else { return };
    let mut calls = FuturesUnordered::new();
    poll_fn(|cx| {
        loop {
            while let Poll::Ready(Some(_)) = calls.poll_next_unpin(cx) {}
            match connection.poll_accept(cx) {
                Poll::Ready(Some(Ok((request, respond)))) => calls.push(answer(request.into_body(), respond)),
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => break,
            }
        }
        if matches!(outlet.poll_flush(cx), Poll::Ready(Err(_))) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Reads the entire request, then sends an empty response.
async fn answer(mut body: RecvStream, mut respond: SendResponse<Bytes>) -> Result<(), h2::Error> {
    while let Some(data) = body.data().await {
        body.flow_control().release_capacity(data?.len())?;
    }
    let mut head = Response::new(());
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut stream = respond.send_response(head, false)?;
    stream.send_data(Bytes::from_static(EMPTY_MESSAGE), false)?;
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    stream.send_trailers(trailers)
}
