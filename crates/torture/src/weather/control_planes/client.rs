//! A minimal gRPC client for the simulated control planes.
//!
//! A real API server has a machine of its own, but these clients share one with the stores. This client takes about half
//! the CPU time of tonic's, and like grpc-go it sends a small request with one write.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::header::{CONTENT_TYPE, TE};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};
use pontoon_proto::metadata::KEYSPACE;
use pontoon_tls::ClientTls;
use prost::Message;
use tonic::{Code, Status};

/// The gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;
/// The receive window of the connection and of each stream. A list fits into it.
const WINDOW_BYTES: u32 = 2 << 20;

/// One connection to a keyspace. Clones share it.
#[derive(Clone)]
pub(super) struct Client {
    requests: SendRequest<Bytes>,
    authority: Authority,
    keyspace: HeaderValue,
}

/// The response messages of a call.
pub(super) struct Responses {
    body: RecvStream,
    buffer: BytesMut,
    /// Keeps the request side of a streaming call open.
    _requests: SendStream<Bytes>,
}

fn broken(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// Fails if `headers` hold a gRPC status other than `OK`.
fn check(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

impl Client {
    pub(super) async fn connect(
        address: &str,
        tls: Option<ClientTls>,
        keyspace: &str,
    ) -> anyhow::Result<Self> {
        let stream = pontoon_tls::dial(address, tls.as_ref()).await?;
        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(stream)
            .await?;
        tokio::spawn(connection);
        Ok(Self { requests, authority: address.parse()?, keyspace: keyspace.parse()? })
    }

    /// Makes a unary call.
    pub(super) async fn call<R: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let mut responses = self.start(path, std::slice::from_ref(request), true).await?;
        let response = responses.next().await?;
        responses.next::<()>().await?;
        response.ok_or_else(|| Status::internal("the response has no message"))
    }

    /// Starts a streaming call with the messages `requests`.
    pub(super) async fn open(
        &self,
        path: &'static str,
        requests: &[impl Message],
    ) -> Result<Responses, Status> {
        self.start(path, requests, false).await
    }

    async fn start(
        &self,
        path: &'static str,
        messages: &[impl Message],
        ends: bool,
    ) -> Result<Responses, Status> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.authority.clone());
        let head = Request::builder()
            .method(Method::POST)
            .uri(uri.path_and_query(PathAndQuery::from_static(path)).build().map_err(broken)?)
            .header(CONTENT_TYPE, const { HeaderValue::from_static("application/grpc") })
            .header(TE, const { HeaderValue::from_static("trailers") })
            .header(const { HeaderName::from_static(KEYSPACE) }, self.keyspace.clone());
        let mut body = Vec::new();
        for message in messages {
            let length = message.encoded_len();
            body.reserve(PREFIX_BYTES + length);
            body.put_u8(0);
            body.put_u32(u32::try_from(length).map_err(broken)?);
            message.encode(&mut body).map_err(broken)?;
        }
        let mut sender = self.requests.clone().ready().await.map_err(broken)?;
        let (response, mut requests) =
            sender.send_request(head.body(()).map_err(broken)?, false).map_err(broken)?;
        requests.send_data(body.into(), ends).map_err(broken)?;
        let response = response.await.map_err(broken)?;
        check(response.headers())?;
        Ok(Responses { body: response.into_body(), buffer: BytesMut::new(), _requests: requests })
    }
}

impl Responses {
    /// Returns the next message, or `None` if the call has ended successfully.
    pub(super) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Status> {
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
            self.body.flow_control().release_capacity(data.len()).map_err(broken)?;
            self.buffer.extend_from_slice(&data);
        }
    }
}
