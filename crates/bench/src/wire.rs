//! A minimal client for unary gRPC calls.
//!
//! A gRPC call over HTTP/2 (`PROTOCOL-HTTP2.md` of the gRPC project) is a POST with a five-byte prefix before the
//! message, and a status in the trailers. Implementing that directly uses much less CPU than a general client, which
//! matters when the load generator shares cores with the stores. Only the status of a response is decoded.

use std::borrow::Cow;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{Builder, SendRequest};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, TE};
use http::uri::{Authority, Scheme};
use http::{Method, Request, StatusCode, Uri, Version};
use pontoon_common::Endpoint;
use prost::Message;
use tokio::io::AsyncWrite;
use tokio::sync::Mutex;

use pontoon_cli::tools::Dialer;

/// HTTP/2 receive window per connection. It is large, so that few `WINDOW_UPDATE` frames are needed.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// HTTP/2 receive window per stream.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Minimum delay between connection attempts. Meanwhile, all clients of the connection get the last error.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// The metadata header that selects a request's keyspace, if any.
pub(super) type Keyspace<'a> = Option<(&'a HeaderName, &'a HeaderValue)>;

/// A connection shared by several clients. After a failure, the first client that needs it reconnects.
#[derive(Debug)]
pub(super) struct Connection {
    address: Endpoint,
    dialer: Dialer,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The number of this connection, incremented on each reconnect. It lets a client whose call failed tell
    /// whether another client has already reconnected.
    generation: u64,
    sender: Option<SendRequest<Bytes>>,
    last_failure: Option<(Instant, String)>,
}

impl Connection {
    /// Connects to `address`.
    pub(super) async fn open(dialer: &Dialer, address: &Endpoint) -> Result<Self, String> {
        let sender = Some(connect(dialer, address).await?);
        let state = Mutex::new(State { generation: 1, sender, last_failure: None });
        Ok(Self { address: address.clone(), dialer: dialer.clone(), state })
    }

    /// Returns the connection's generation (its reconnection count) and request sender. `broken` is the last
    /// generation that failed for the caller; if that is still the current one, reconnects first.
    async fn sender(&self, broken: u64) -> Result<(u64, SendRequest<Bytes>), String> {
        let mut state = self.state.lock().await;
        if state.generation <= broken {
            state.sender = None;
        }
        if let Some(sender) = &state.sender {
            return Ok((state.generation, sender.clone()));
        }
        if let Some((_, why)) = state.last_failure.as_ref().filter(|(at, _)| at.elapsed() < RECONNECT_PAUSE) {
            return Err(why.clone());
        }
        match connect(&self.dialer, &self.address).await {
            Ok(sender) => {
                state.generation += 1;
                state.sender = Some(sender.clone());
                Ok((state.generation, sender))
            }
            Err(why) => {
                state.last_failure = Some((Instant::now(), why.clone()));
                Err(why)
            }
        }
    }
}

async fn connect(dialer: &Dialer, address: &Endpoint) -> Result<SendRequest<Bytes>, String> {
    let timeout = dialer.timeout();
    let connecting = async {
        let socket = dialer.socket(address).await.map_err(|e| e.to_string())?;
        let mut builder = Builder::new();
        builder
            .enable_push(false)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (socket, outlet) = pontoon_tls::coalesce_writes(socket);
        let (sender, connection) =
            builder.handshake::<_, Bytes>(socket).await.map_err(|e| format!("{address}: {e}"))?;
        Ok::<_, String>((sender, run(connection, outlet)))
    };
    let (sender, running) = match tokio::time::timeout(timeout, connecting).await {
        Ok(connected) => connected?,
        Err(_elapsed) => return Err(format!("{address}: no connection within {timeout:?}")),
    };
    // This task drives the HTTP/2 connection and ends with it. A connection error surfaces in the clients'
    // calls.
    tokio::task::spawn_local(running);
    Ok(sender)
}

/// Drives a connection until it closes. Requests that are ready together are sent in one write.
async fn run<T, E>(connection: impl Future<Output = Result<(), E>>, mut outlet: pontoon_tls::Flusher<T>)
where
    T: AsyncWrite + Unpin,
{
    let mut connection = pin!(connection);
    poll_fn(|cx| {
        let has_ended = connection.as_mut().poll(cx).is_ready();
        if has_ended || matches!(outlet.poll_flush(cx), Poll::Ready(Err(_))) {
            return Poll::Ready(());
        }
        Poll::Pending
    })
    .await;
}

/// The URI and headers that all requests to one method at one address share.
#[derive(Clone, Debug)]
pub(super) struct Call {
    uri: Uri,
    headers: HeaderMap,
}

impl Call {
    /// The unary method at `path`, such as `/package.Service/Method`.
    pub(super) fn new(address: &Endpoint, path: &'static str) -> anyhow::Result<Self> {
        let authority: Authority = match address {
            Endpoint::Network(address) => address.to_string().parse()?,
            Endpoint::Unix(_) => Authority::from_static("localhost"),
        };
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(authority).path_and_query(path).build()?;
        let mut headers = HeaderMap::with_capacity(4);
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        Ok(Self { uri, headers })
    }
}

/// One client's handle for sequential calls over a shared connection.
#[derive(Debug)]
pub(super) struct Caller<'a> {
    connection: &'a Connection,
    generation: u64,
    sender: Option<SendRequest<Bytes>>,
}

impl<'a> Caller<'a> {
    pub(super) fn new(connection: &'a Connection) -> Self {
        Self { connection, generation: 0, sender: None }
    }

    /// Sends a message and waits for the call's status.
    ///
    /// # Errors
    /// The error text, as `Code: message` if the server returned a status.
    pub(super) async fn call(
        &mut self,
        call: &Call,
        keyspace: Keyspace<'_>,
        message: &impl Message,
    ) -> Result<(), Cow<'static, str>> {
        let sender = match &mut self.sender {
            Some(sender) => sender,
            none => {
                let (generation, sender) = self.connection.sender(self.generation).await?;
                self.generation = generation;
                none.insert(sender)
            }
        };
        let answered = send(sender, request(call, keyspace), frame(message)).await;
        match answered {
            Ok((headers, trailers)) => status(&headers, trailers.as_ref()),
            Err(error) => {
                // A stream reset ends only this call. Any other error ends the connection.
                if !error.is_reset() {
                    self.sender = None;
                }
                Err(error.to_string().into())
            }
        }
    }
}

fn request(call: &Call, keyspace: Keyspace<'_>) -> Request<()> {
    let mut request = Request::new(());
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = call.uri.clone();
    *request.headers_mut() = call.headers.clone();
    if let Some((name, value)) = keyspace {
        request.headers_mut().insert(name, value.clone());
    }
    request
}

/// Encodes a message with the gRPC prefix: the compression flag 0 and the length.
fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(5 + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).expect("values have at most 1 MiB"));
    message.encode(&mut frame).expect("a BytesMut grows");
    frame.freeze()
}

async fn send(
    sender: &mut SendRequest<Bytes>,
    request: Request<()>,
    body: Bytes,
) -> Result<(HeaderMap, Option<HeaderMap>), h2::Error> {
    poll_fn(|context| sender.poll_ready(context)).await?;
    let (response, mut stream) = sender.send_request(request, false)?;
    stream.send_data(body, true)?;
    let (head, mut body) = response.await?.into_parts();
    if head.status != StatusCode::OK {
        // The response is not gRPC, so report its HTTP status.
        let mut headers = HeaderMap::new();
        headers.insert("grpc-message", HeaderValue::from_str(head.status.as_str()).expect("three digits"));
        return Ok((headers, None));
    }
    while let Some(chunk) = body.data().await {
        let length = chunk?.len();
        body.flow_control().release_capacity(length)?;
    }
    Ok((head.headers, body.trailers().await?))
}

/// Extracts the gRPC status from the trailers, or from the headers of a trailers-only response.
fn status(headers: &HeaderMap, trailers: Option<&HeaderMap>) -> Result<(), Cow<'static, str>> {
    let field = |name| trailers.and_then(|trailers| trailers.get(name)).or_else(|| headers.get(name));
    let code = field("grpc-status").map_or(&b""[..], HeaderValue::as_bytes);
    if code == b"0" {
        return Ok(());
    }
    let message = field("grpc-message").map_or_else(String::new, |text| percent_decoded(text.as_bytes()));
    if code.is_empty() {
        return Err(format!("the response is not gRPC: {message}").into());
    }
    Err(format!("{:?}: {message}", tonic::Code::from_bytes(code)).into())
}

/// Undoes the percent-encoding of `grpc-message`.
fn percent_decoded(text: &[u8]) -> String {
    percent_encoding::percent_decode(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_decoded() {
        assert_eq!(percent_decoded(b"a%20b%"), "a b%");
        assert_eq!(percent_decoded(b"%zz%41"), "%zzA");
    }

    #[test]
    fn a_status_is_found_in_trailers_and_in_headers() {
        let mut fields = HeaderMap::new();
        assert!(status(&fields, None).is_err());
        fields.insert("grpc-status", HeaderValue::from_static("0"));
        assert_eq!(status(&HeaderMap::new(), Some(&fields)), Ok(()));
        fields.insert("grpc-status", HeaderValue::from_static("5"));
        fields.insert("grpc-message", HeaderValue::from_static("no%20such"));
        assert_eq!(status(&fields, None), Err("NotFound: no such".into()));
    }

    #[test]
    fn a_frame_has_its_length_in_front() {
        let message = pontoon_proto::etcdserverpb::PutRequest { key: "k".into(), ..Default::default() };
        assert_eq!(frame(&message)[..], [0, 0, 0, 0, 3, 10, 1, b'k']);
    }
}
