//! The JSON gateway over WebSocket (RFC 6455): each text message from the client is a request, and each from the server a
//! response.
//!
//! A browser has no other way to send several requests on one stream, and some clients send a periodic `progress_request` to
//! check that their watch is alive.
//!
//! tungstenite buffers a whole message outside admission control, and copies each frame that it sends. Therefore a client's
//! messages are limited to [`MESSAGE_BYTES_MAX`], and large responses are fragmented.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Sink, SinkExt as _, Stream, StreamExt as _};
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body::{Body as HttpBody, Frame};
use hyper_util::rt::TokioIo;
use pontoon_kv::outcome;
use pontoon_kv::{ChargedStream, ResponseCharge};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame as Fragment;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use super::responses::{JsonBody, Lines};
use super::schema::Call;
use super::{JsonLayer, errors, refusal};
use crate::admission::sending::{self, CHECK_INTERVAL, READ_BYTES_MIN, unless_aborted};
use crate::admission::{self, Account, SMALL_BYTES};

/// The size limit for a client's message.
const MESSAGE_BYTES_MAX: usize = 8 << 10;
/// The largest fragment of a response.
const FRAGMENT_BYTES: usize = 16 << 10;

fn lists(headers: &HeaderMap, name: header::HeaderName, word: &str) -> bool {
    let mut values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.any(|value| value.split(',').any(|one| one.trim().eq_ignore_ascii_case(word)))
}

pub(super) fn matches_request<B>(request: &Request<B>) -> bool {
    request.method() == Method::GET
        && lists(request.headers(), header::CONNECTION, "upgrade")
        && lists(request.headers(), header::UPGRADE, "websocket")
}

/// Accepts the upgrade, and serves the call once the upgrade is complete.
pub(super) fn open<S, B>(
    layer: JsonLayer,
    mut inner: S,
    call: &'static Call,
    mut request: Request<Body>,
) -> Response<JsonBody<B>>
where
    S: Service<Request<Body>, Response = Response<B>> + Send + 'static,
    S::Future: Send,
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let is_known = request.headers().get(header::SEC_WEBSOCKET_VERSION).is_some_and(|v| v == "13");
    let Some(key) = request.headers().get(header::SEC_WEBSOCKET_KEY).filter(|_| is_known) else {
        let message = "a WebSocket needs Sec-WebSocket-Key, and Sec-WebSocket-Version: 13";
        let mut response = refusal(StatusCode::BAD_REQUEST, message, Code::InvalidArgument);
        response.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        return response;
    };
    let proof = derive_accept_key(key.as_bytes());
    let upgrade = hyper::upgrade::on(&mut request);
    let abort = request.extensions().get().cloned().unwrap_or_default();
    tokio::spawn(admission::scope(Account::current(), async move {
        let Ok(upgraded) = upgrade.await else { return };
        let (texts, requests) = mpsc::channel(1);
        let request = request.map(|_| Body::new(RequestBody(requests)));
        let Ok((request, refused)) = layer.translate(call, request) else { return };
        let answer = async {
            let response =
                inner.call(request).await.map_err(|_| outcome::internal("the service has failed"))?;
            let (parts, body) = response.into_parts();
            errors::check(&parts.headers)?;
            Ok(Lines::new(call, body, parts.extensions))
        };
        let answer = async { answer.await.map_err(|status| refused.get().cloned().unwrap_or(status)) };
        let mut io = TokioIo::new(upgraded);
        let serve = async {
            run(accept(&mut io).await, texts, call.streams_requests, answer).await?;
            io.shutdown().await.map_err(tungstenite::Error::Io)
        };
        // An error means that the client is gone, so it cannot be reported.
        let _ = unless_aborted(abort, &Account::current().pools, serve).await;
    }));
    let mut response = Response::new(JsonBody::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    if let Ok(proof) = HeaderValue::try_from(proof) {
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, proof);
    }
    response
}

/// The payload of the client's messages, as a request body.
struct RequestBody(mpsc::Receiver<Bytes>);

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_recv(cx).map(|text| text.map(|text| Ok(Frame::data(text))))
    }
}

async fn accept<T: AsyncRead + AsyncWrite + Unpin>(io: T) -> WebSocketStream<T> {
    let config = WebSocketConfig::default()
        .read_buffer_size(1 << 10)
        .max_frame_size(Some(MESSAGE_BYTES_MAX))
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .write_buffer_size(0)
        // This bounds the pongs for a client that does not read.
        .max_write_buffer_size(2 * FRAGMENT_BYTES);
    WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await
}

/// Passes the client's messages to `texts`. Returns the code with which to close the connection, or `None` if the client has
/// closed it.
async fn receive(
    mut messages: impl Stream<Item = tungstenite::Result<Message>> + Unpin,
    texts: mpsc::Sender<Bytes>,
    streams_requests: bool,
) -> Option<CloseCode> {
    let mut texts = Some(texts);
    loop {
        match messages.next().await? {
            Ok(message @ (Message::Text(_) | Message::Binary(_))) => {
                if let Some(texts) = &texts {
                    // This fails if the call has ended; the call's response reports why.
                    let _ = texts.send(message.into_data()).await;
                }
                // The body of a unary call ends with its first message.
                texts = texts.filter(|_| streams_requests);
            }
            Ok(Message::Close(_)) | Err(tungstenite::Error::Io(_)) => return None,
            Ok(_) => {}
            Err(tungstenite::Error::Capacity(_)) => return Some(CloseCode::Size),
            Err(_) => return Some(CloseCode::Protocol),
        }
    }
}

async fn run<B>(
    socket: WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
    texts: mpsc::Sender<Bytes>,
    streams_requests: bool,
    answer: impl Future<Output = Result<Lines<B>, Status>>,
) -> tungstenite::Result<()>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (mut writer, reader) = socket.split();
    let mut read = std::pin::pin!(receive(reader, texts, streams_requests));
    let mut lines = None;
    let mut answer = std::pin::pin!(answer);
    // The timeout for the client to read each part of a message. It is needed because the response holds
    // memory that other requests wait for. A watch has no timeout here: the watch service aborts a stalled
    // stream itself.
    let timeout = |lines: &Option<Lines<B>>| {
        let is_watch = lines.as_ref().is_some_and(|lines| lines.extensions.get::<ChargedStream>().is_some());
        if is_watch { Duration::MAX } else { CHECK_INTERVAL }
    };
    let close_code = loop {
        let line = async {
            let lines = match &mut lines {
                Some(lines) => lines,
                none => none.insert(answer.as_mut().await?),
            };
            let line = std::future::poll_fn(|cx| Lines::poll(lines, cx)).await;
            line.map(|line| charge(&lines.extensions, line?)).transpose()
        };
        tokio::select! {
            code = &mut read => break code,
            line = line => match line {
                Ok(Some(line)) => send(&mut writer, line, timeout(&lines)).await?,
                Ok(None) => break Some(CloseCode::Normal),
                Err(status) => {
                    send(&mut writer, errors::of_stream(&status).into(), timeout(&lines)).await?;
                    break Some(CloseCode::Normal);
                }
            },
        }
    };
    drop(lines);
    let close = async {
        match close_code {
            Some(code) => writer.send(Message::Close(Some(CloseFrame { code, reason: "".into() }))).await,
            // tungstenite has queued the reply to the client's close frame.
            None => writer.flush().await,
        }
    };
    within(CHECK_INTERVAL, close).await
}

/// Charges an outgoing message to the memory budget for responses, unless it is small or the gRPC service has
/// already charged it.
fn charge(response: &http::Extensions, line: Bytes) -> Result<Bytes, Status> {
    let is_charged = response.get::<ResponseCharge>().is_some() || response.get::<ChargedStream>().is_some();
    if is_charged || line.len() <= SMALL_BYTES {
        return Ok(line);
    }
    sending::charge(&Account::current(), line).ok_or_else(|| {
        Status::unavailable("pontoon: the store has no memory left for unread responses of this client")
    })
}

/// Sends a line as one text message. Fails if the client takes longer than `timeout` to read [`READ_BYTES_MIN`] of it.
async fn send(
    writer: &mut (impl Sink<Message, Error = tungstenite::Error> + Unpin),
    mut line: Bytes,
    timeout: Duration,
) -> tungstenite::Result<()> {
    line.truncate(line.trim_ascii_end().len());
    let mut kind = Data::Text;
    while !line.is_empty() {
        let write = async {
            for _ in 0..line.len().min(READ_BYTES_MIN).div_ceil(FRAGMENT_BYTES) {
                let payload = line.split_to(line.len().min(FRAGMENT_BYTES));
                let opcode = OpCode::Data(std::mem::replace(&mut kind, Data::Continue));
                writer.send(Message::Frame(Fragment::message(payload, opcode, line.is_empty()))).await?;
            }
            Ok(())
        };
        within(timeout, write).await?;
    }
    Ok(())
}

/// Fails a write that takes longer than `timeout`, and counts that.
async fn within(
    timeout: Duration,
    write: impl Future<Output = tungstenite::Result<()>>,
) -> tungstenite::Result<()> {
    tokio::time::timeout(timeout, write).await.map_err(|elapsed| {
        Account::current().pools.response_bytes.count_timeout();
        tungstenite::Error::Io(elapsed.into())
    })?
}

#[cfg(test)]
mod tests {
    use tokio::io::DuplexStream;

    use super::*;

    /// Returns the server's end of a connection, and the client's.
    async fn connection() -> (WebSocketStream<DuplexStream>, WebSocketStream<DuplexStream>) {
        let (server, client) = tokio::io::duplex(4 << 20);
        (accept(server).await, WebSocketStream::from_raw_socket(client, Role::Client, None).await)
    }

    fn fragment(kind: Data, payload: &str, is_final: bool) -> Message {
        Message::Frame(Fragment::message(payload.to_owned(), OpCode::Data(kind), is_final))
    }

    /// Returns the requests that the server takes from these frames, and its close code.
    async fn received(frames: Vec<Message>) -> (Vec<Bytes>, Option<CloseCode>) {
        let ((server, mut client), (texts, mut requests)) = (connection().await, mpsc::channel(8));
        for frame in frames {
            client.send(frame).await.expect("fits");
        }
        let code = receive(server, texts, true).await;
        (std::iter::from_fn(|| requests.try_recv().ok()).collect(), code)
    }

    #[tokio::test]
    async fn messages_may_come_in_parts_with_pings_between() {
        let frames = vec![
            fragment(Data::Text, "{\"a\":", false),
            Message::Ping("x".into()),
            fragment(Data::Continue, "1}", true),
            Message::Close(None),
        ];
        assert_eq!(received(frames).await, (vec![Bytes::from("{\"a\":1}")], None));
    }

    #[tokio::test]
    async fn a_protocol_violation_or_a_large_message_ends_the_connection() {
        let code = async |frames| received(frames).await.1;
        assert_eq!(code(vec![fragment(Data::Continue, "x", true)]).await, Some(CloseCode::Protocol));
        let most = "x".repeat(MESSAGE_BYTES_MAX);
        assert_eq!(code(vec![Message::text(most.clone()), Message::Close(None)]).await, None);
        assert_eq!(code(vec![Message::text(most.clone() + "x")]).await, Some(CloseCode::Size));
        let parts = vec![fragment(Data::Text, &most, false), fragment(Data::Continue, "x", true)];
        assert_eq!(code(parts).await, Some(CloseCode::Size), "all fragments count");
    }

    #[tokio::test]
    async fn a_large_response_arrives_as_one_message() {
        let ((mut server, mut client), text) = (connection().await, "€".repeat(READ_BYTES_MIN));
        send(&mut server, format!("{text}\n").into(), Duration::MAX).await.expect("fits");
        assert!(client.next().await.expect("open").expect("valid") == Message::text(text));
    }
}
