//! The JSON gateway over WebSocket (RFC 6455): each text message from the client is a request, and each from the server a
//! response.
//!
//! A browser has no other way to send several requests on one stream, and some clients send a periodic `progress_request` to
//! check that their watch is alive.
//!
//! Messages are not assembled here. Their payload goes to `requests.rs` in small chunks, where it is charged and timed like
//! the body of a POST.
//!
//! That is the reason for not using tungstenite 0.30: it reserves a frame's declared length as soon as it has the header, and
//! returns only complete messages. A partial message would then hold memory outside admission control, with no timeout.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body::{Body as HttpBody, Frame};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use pontoon_kv::outcome;
use pontoon_kv::{ChargedStream, ResponseCharge};
use ring::digest;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use super::responses::{JsonBody, Lines};
use super::schema::Call;
use super::{JsonLayer, errors, refusal};
use crate::admission::sending::{self, CHECK_INTERVAL, READ_BYTES_MIN, unless_aborted};
use crate::admission::{self, Account, SMALL_BYTES};

/// The GUID from which `Sec-WebSocket-Accept` is computed (RFC 6455, section 1.3).
const ACCEPT_GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The capacity of the two queues: payload chunks for the service, and pongs for the client.
const WAITING_MAX: usize = 4;

/// The largest chunk of a message's payload.
const CHUNK_BYTES: usize = 16 << 10;

// Frame header bits and opcodes (RFC 6455, section 5.2).
const FINAL: u8 = 0x80;
const MASKED: u8 = 0x80;
const TEXT: u8 = 1;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
/// Control frames are no longer than this.
const CONTROL_BYTES_MAX: u64 = 125;
// Close codes (RFC 6455, section 7.4.1).
const NORMAL: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;
const TOO_BIG: u16 = 1009;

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
    let proof = [key.as_bytes(), ACCEPT_GUID.as_bytes()].concat();
    let proof = BASE64_STANDARD.encode(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, &proof));
    let upgrade = hyper::upgrade::on(&mut request);
    let abort = request.extensions().get().cloned().unwrap_or_default();
    tokio::spawn(admission::scope(Account::current(), async move {
        let Ok(upgraded) = upgrade.await else { return };
        let (texts, requests) = mpsc::channel(WAITING_MAX);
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
        // An I/O error means that the client is gone, so it cannot be reported.
        let socket = Socket::new(upgraded, layer.bytes_max);
        let _ = unless_aborted(
            abort,
            &Account::current().pools,
            socket.run(texts, call.streams_requests, answer),
        )
        .await;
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

/// The next input from the WebSocket client.
#[derive(Debug, PartialEq, Eq)]
enum Input {
    /// A chunk of a message.
    Data {
        chunk: Vec<u8>,
        is_last: bool,
    },
    Ping(Vec<u8>),
    /// The connection is to be closed with this code.
    End(u16),
}

struct Socket {
    reader: Reader<BufReader<tokio::io::ReadHalf<TokioIo<Upgraded>>>>,
    writer: tokio::io::WriteHalf<TokioIo<Upgraded>>,
}

impl Socket {
    fn new(upgraded: Upgraded, bytes_max: usize) -> Self {
        let (reader, writer) = tokio::io::split(TokioIo::new(upgraded));
        Self { reader: Reader::new(BufReader::new(reader), bytes_max), writer }
    }

    async fn run<B>(
        self,
        texts: mpsc::Sender<Bytes>,
        streams_requests: bool,
        answer: impl Future<Output = Result<Lines<B>, Status>>,
    ) -> io::Result<()>
    where
        B: HttpBody<Data = Bytes> + Unpin,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let Self { mut reader, mut writer } = self;
        let (pongs, mut wanted) = mpsc::channel(WAITING_MAX);
        let read = async {
            let mut texts = Some(texts);
            loop {
                match reader.next().await? {
                    Input::Data { chunk, is_last } => {
                        if let Some(texts) = &texts {
                            // Sending the chunk to the service fails if the call has ended; the call's
                            // response reports why.
                            let _ = texts.send(chunk.into()).await;
                        }
                        // The body of a unary call ends with its first message.
                        if is_last && !streams_requests {
                            texts = None;
                        }
                    }
                    Input::Ping(text) => drop(pongs.send(text).await),
                    Input::End(close_code) => return io::Result::Ok(close_code),
                }
            }
        };
        let mut read = std::pin::pin!(read);
        let mut lines = None;
        let mut answer = std::pin::pin!(answer);
        // The timeout for the client to read each part of a message. It is needed because the response holds
        // memory that other requests wait for. A watch has no timeout here: the watch service aborts a stalled
        // stream itself.
        let timeout = |lines: &Option<Lines<B>>| {
            let is_watch =
                lines.as_ref().is_some_and(|lines| lines.extensions.get::<ChargedStream>().is_some());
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
                end = &mut read => break end?,
                Some(text) = wanted.recv() => send(&mut writer, PONG, &text, timeout(&lines)).await?,
                line = line => match line {
                    Ok(Some(line)) => send(&mut writer, TEXT, line.trim_ascii_end(), timeout(&lines)).await?,
                    Ok(None) => break NORMAL,
                    Err(status) => {
                        send(&mut writer, TEXT, errors::of_stream(&status).trim_ascii_end(), timeout(&lines)).await?;
                        break NORMAL;
                    }
                },
            }
        };
        drop(lines);
        send(&mut writer, CLOSE, &close_code.to_be_bytes(), CHECK_INTERVAL).await?;
        writer.shutdown().await
    }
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

/// Sends one frame. Fails if the client takes longer than `timeout` to read [`READ_BYTES_MIN`] of it.
async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    kind: u8,
    payload: &[u8],
    timeout: Duration,
) -> io::Result<()> {
    // Copy the start of the payload behind the frame header, so that a small frame takes one write. The rest is
    // written without a copy.
    let (beginning, rest) = payload.split_at(payload.len().min(CHUNK_BYTES));
    let mut frame = Vec::with_capacity(beginning.len() + 10);
    frame.push(FINAL | kind);
    match payload.len() {
        short @ 0..126 => frame.push(short as u8),
        medium @ 126..0x1_0000 => {
            frame.push(126);
            frame.extend_from_slice(&(medium as u16).to_be_bytes());
        }
        long => {
            frame.push(127);
            frame.extend_from_slice(&(long as u64).to_be_bytes());
        }
    }
    frame.extend_from_slice(beginning);
    for part in std::iter::once(&frame[..]).chain(rest.chunks(READ_BYTES_MIN)) {
        let write = async {
            writer.write_all(part).await?;
            writer.flush().await
        };
        tokio::time::timeout(timeout, write)
            .await
            .inspect_err(|_| Account::current().pools.response_bytes.count_timeout())??;
    }
    Ok(())
}

/// Decodes the client's frames.
struct Reader<R> {
    io: R,
    /// The size limit for one WebSocket message.
    bytes_max: usize,
    /// The declared size of the current message's frames so far; `None` between messages.
    message_bytes: Option<usize>,
    /// The data frame that is being read.
    payload: Option<Payload>,
}

/// The unread part of a frame.
struct Payload {
    remaining: usize,
    /// The frame's masking key, rotated so that its first byte applies to the next byte of the payload.
    mask: [u8; 4],
    is_final: bool,
}

impl Payload {
    /// Reads and unmasks at most [`CHUNK_BYTES`]. The payload of a control frame is always read completely.
    async fn read(&mut self, io: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
        let mut chunk = vec![0; self.remaining.min(CHUNK_BYTES)];
        let bytes = if chunk.len() as u64 <= CONTROL_BYTES_MAX {
            io.read_exact(&mut chunk).await?
        } else {
            io.read(&mut chunk).await?
        };
        if bytes == 0 && self.remaining > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        chunk.truncate(bytes);
        for (byte, mask) in chunk.iter_mut().zip(self.mask.iter().cycle()) {
            *byte ^= mask;
        }
        self.mask.rotate_left(bytes % 4);
        self.remaining -= bytes;
        Ok(chunk)
    }
}

impl<R: AsyncRead + Unpin> Reader<R> {
    fn new(io: R, bytes_max: usize) -> Self {
        Self { io, bytes_max, message_bytes: None, payload: None }
    }

    async fn next(&mut self) -> io::Result<Input> {
        loop {
            // Yield to the runtime periodically. Reading frames that are already buffered never waits for the
            // socket, so this loop could otherwise starve other tasks.
            tokio::task::coop::consume_budget().await;
            if let Some(mut payload) = self.payload.take() {
                let chunk = payload.read(&mut self.io).await?;
                let is_last = payload.remaining == 0 && payload.is_final;
                self.message_bytes = self.message_bytes.filter(|_| !is_last);
                self.payload = Some(payload).filter(|payload| payload.remaining > 0);
                return Ok(Input::Data { chunk, is_last });
            }
            let first = self.io.read_u8().await?;
            let second = self.io.read_u8().await?;
            let length = match second & !MASKED {
                126 => u64::from(self.io.read_u16().await?),
                127 => self.io.read_u64().await?,
                short => u64::from(short),
            };
            let (kind, is_final) = (first & 0x0f, first & FINAL != 0);
            let is_control = kind >= CLOSE;
            // Clients must mask their frames, and no extension is negotiated.
            let is_wrong = second & MASKED == 0
                || first & 0x70 != 0
                || is_control && (length > CONTROL_BYTES_MAX || !is_final)
                || !is_control && (kind == 0) != self.message_bytes.is_some()
                || (3..CLOSE).contains(&kind)
                || kind > PONG;
            if is_wrong {
                return Ok(Input::End(PROTOCOL_ERROR));
            }
            let before = self.message_bytes.unwrap_or(0);
            let fits = |length: &usize| is_control || *length <= self.bytes_max - before;
            let Some(length) = usize::try_from(length).ok().filter(fits) else {
                return Ok(Input::End(TOO_BIG));
            };
            let mut payload = Payload { remaining: length, mask: [0; 4], is_final };
            self.io.read_exact(&mut payload.mask).await?;
            if !is_control {
                (self.message_bytes, self.payload) = (Some(before + length), Some(payload));
                continue;
            }
            let text = payload.read(&mut self.io).await?;
            match kind {
                CLOSE => return Ok(Input::End(NORMAL)),
                PING => return Ok(Input::Ping(text)),
                _ => {}
            }
        }
    }
}

/// Decodes frames until `bytes` or the connection end; see `fuzzing.rs`.
pub(super) fn read_all(bytes: &[u8]) {
    const MESSAGE_BYTES_MAX: usize = 1 << 10;
    let (mut reader, mut message_bytes) = (Reader::new(bytes, MESSAGE_BYTES_MAX), 0);
    loop {
        match futures_util::FutureExt::now_or_never(reader.next()).expect("a slice is always ready") {
            Ok(Input::Data { chunk, is_last }) => {
                message_bytes += chunk.len();
                assert!(message_bytes <= MESSAGE_BYTES_MAX, "a message exceeds the limit");
                if is_last {
                    message_bytes = 0;
                }
            }
            Ok(Input::Ping(_)) => {}
            Ok(Input::End(_)) | Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
        let mask = [1, 2, 3, 4];
        let mut frame = vec![first, MASKED | payload.len() as u8];
        frame.extend_from_slice(&mask);
        frame.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
        frame
    }

    #[tokio::test]
    async fn messages_may_come_in_parts_with_pings_between() {
        let bytes = [
            masked(TEXT, b"{\"a\":"),
            masked(FINAL | PONG, b""),
            masked(0, b"1"),
            masked(FINAL | PING, b"x"),
            masked(FINAL, b"}"),
            masked(FINAL | CLOSE, &NORMAL.to_be_bytes()),
        ]
        .concat();
        let mut reader = Reader::new(&bytes[..], 100);
        let data = |chunk: &[u8], is_last| Input::Data { chunk: chunk.to_vec(), is_last };
        let ping = Input::Ping(b"x".to_vec());
        for wanted in [data(b"{\"a\":", false), data(b"1", false), ping, data(b"}", true), Input::End(NORMAL)]
        {
            assert_eq!(reader.next().await.expect("a complete frame"), wanted);
        }
        assert!(reader.next().await.is_err(), "nothing more");
    }

    #[tokio::test]
    async fn a_large_frame_is_passed_on_as_it_arrives() {
        let text: Vec<u8> = (0..50_000).map(|n| (n % 251) as u8).collect();
        let mut frame = masked(FINAL | TEXT, &text);
        frame.splice(1..2, [MASKED | 126].into_iter().chain(50_000_u16.to_be_bytes()));
        // Split the frame in the middle of a repetition of its four-byte masking key.
        let (first, second) = frame.split_at(1_001);
        let (mut reader, mut chunks) = (Reader::new(first.chain(second), 100_000), Vec::new());
        while let Ok(Input::Data { chunk, is_last }) = reader.next().await {
            chunks.push(chunk);
            assert_eq!(is_last, chunks.concat() == text);
        }
        assert_eq!(chunks.iter().map(Vec::len).collect::<Vec<_>>(), [993, CHUNK_BYTES, CHUNK_BYTES, 16_239]);
    }

    #[tokio::test]
    async fn a_protocol_violation_ends_the_connection() {
        let of = async |bytes: &[u8]| {
            let mut reader = Reader::new(bytes, 10);
            loop {
                if let Input::End(code) = reader.next().await.expect("an end") {
                    return code;
                }
            }
        };
        assert_eq!(of(&[FINAL | TEXT, 1, b'x']).await, PROTOCOL_ERROR, "not masked");
        assert_eq!(of(&masked(FINAL, b"x")).await, PROTOCOL_ERROR, "a continuation without a start");
        assert_eq!(of(&masked(PING, b"x")).await, PROTOCOL_ERROR, "a fragmented ping");
        assert_eq!(of(&masked(FINAL | TEXT, b"12345678901")).await, TOO_BIG);
        let parts = [masked(TEXT, b"123456"), masked(FINAL, b"123456")].concat();
        assert_eq!(of(&parts).await, TOO_BIG, "all fragments count");
    }
}
