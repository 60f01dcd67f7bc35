//! An HTTP/1.1 client for the JSON gateway. It reads each response in full, but checks only its status.

use std::borrow::Cow;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, StatusCode};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use pontoon_common::Endpoint;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};

use super::wire::Keyspace;
use pontoon_cli::tools::Dialer;

/// Bytes of an error response's body that are included in the error text.
const SHOWN_BYTES: usize = 200;

/// Encodes the fields of a `RangeRequest` that the benchmark uses.
pub(super) fn range(request: &RangeRequest) -> String {
    let mut body = format!(r#"{{"key":"{}""#, STANDARD.encode(&request.key));
    if !request.range_end.is_empty() {
        let _ = write!(body, r#","range_end":"{}""#, STANDARD.encode(&request.range_end));
    }
    if request.limit > 0 {
        let _ = write!(body, r#","limit":"{}""#, request.limit);
    }
    body.push_str(if request.serializable { r#","serializable":true}"# } else { "}" });
    body
}

/// Encodes the fields of a `PutRequest` that the benchmark uses.
pub(super) fn put(request: &PutRequest) -> String {
    format!(r#"{{"key":"{}","value":"{}"}}"#, STANDARD.encode(&request.key), STANDARD.encode(&request.value))
}

/// Encodes a `TxnRequest` that puts a key if it exists, and otherwise reads it.
pub(super) fn renewal(if_there: &PutRequest, else_read: &RangeRequest) -> String {
    format!(
        r#"{{"compare":[{{"key":"{}","target":"CREATE","result":"GREATER","create_revision":"0"}}],"success":[{{"request_put":{}}}],"failure":[{{"request_range":{}}}]}}"#,
        STANDARD.encode(&if_there.key),
        put(if_there),
        range(else_read)
    )
}

/// A client with its own connection, which it reopens after a failure.
pub(super) struct Caller {
    dialer: Dialer,
    address: Endpoint,
    host: String,
    connection: Option<SendRequest<String>>,
}

impl Caller {
    pub(super) fn new(dialer: &Dialer, address: &Endpoint) -> Self {
        Self { dialer: dialer.clone(), address: address.clone(), host: address.to_string(), connection: None }
    }

    /// Posts `body` and reads the entire response.
    ///
    /// # Errors
    /// The error text, which is the start of the response if there was one.
    pub(super) async fn call(
        &mut self,
        path: &str,
        keyspace: Keyspace<'_>,
        body: &str,
    ) -> Result<(), Cow<'static, str>> {
        let mut request =
            Request::post(path).header(HOST, &self.host).header(CONTENT_TYPE, "application/json");
        if let Some((name, value)) = keyspace {
            request = request.header(format!("grpc-metadata-{name}"), value.to_str().unwrap_or_default());
        }
        let request = request.body(body.to_owned()).map_err(|error| error.to_string())?;
        // Take the connection out of `self`, so that a cancelled call drops it and does not leave it
        // half-used.
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await.map_err(|error| error.to_string())?,
        };
        let exchange = async {
            connection.ready().await?;
            let (head, mut body) = connection.send_request(request).await?.into_parts();
            let mut shown = Vec::new();
            while let Some(frame) = body.frame().await.transpose()? {
                if let Some(data) = frame.data_ref().filter(|_| head.status != StatusCode::OK) {
                    shown.extend(data.iter().take(SHOWN_BYTES - shown.len()));
                }
            }
            hyper::Result::Ok((head.status, shown))
        };
        let (status, shown) = exchange.await.map_err(|error| error.to_string())?;
        self.connection = Some(connection);
        match status {
            StatusCode::OK => Ok(()),
            _ => Err(format!("{}: {}", status.as_u16(), String::from_utf8_lossy(&shown).trim()).into()),
        }
    }

    async fn connect(&self) -> anyhow::Result<SendRequest<String>> {
        let socket = self.dialer.socket(&self.address).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn responses_are_read_completely_with_and_without_chunking() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            for answer in [
                "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}",
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{\"a\r\n3;x=y\r\n\":1\r\n0\r\n\r\n",
                "HTTP/1.1 400 Bad Request\r\ncontent-length: 4\r\n\r\noops",
                "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
            ] {
                let mut request = BytesMut::new();
                while !request.ends_with(b"}") {
                    stream.read_buf(&mut request).await.unwrap();
                }
                let (first, second) = answer.split_at(answer.len() / 2);
                stream.write_all(first.as_bytes()).await.unwrap();
                tokio::task::yield_now().await;
                stream.write_all(second.as_bytes()).await.unwrap();
            }
            assert_eq!(stream.read_u8().await.map_err(|e| e.kind()), Err(std::io::ErrorKind::UnexpectedEof));
        });
        let mut caller = Caller::new(&Dialer::plain(std::time::Duration::from_secs(60)), &address);
        assert_eq!(caller.call("/", None, "{}").await, Ok(()));
        assert_eq!(caller.call("/", None, "{}").await, Ok(()));
        assert_eq!(caller.call("/", None, "{}").await, Err("400: oops".into()));
        assert_eq!(caller.call("/", None, "{}").await, Ok(()));
        drop(caller);
        serving.await.unwrap();
    }

    #[test]
    fn requests_are_documents_with_base64() {
        let request = RangeRequest { key: "a".into(), range_end: "b".into(), limit: 5, ..Default::default() };
        assert_eq!(range(&request), r#"{"key":"YQ==","range_end":"Yg==","limit":"5"}"#);
        let request = RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
        assert_eq!(range(&request), r#"{"key":"YQ==","serializable":true}"#);
        let request = PutRequest { key: "a".into(), value: "bc".into(), ..Default::default() };
        assert_eq!(put(&request), r#"{"key":"YQ==","value":"YmM="}"#);
    }
}
