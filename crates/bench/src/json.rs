//! A minimal HTTP/1.1 client for the JSON gateway. It reads each response in full, but checks only its status.

use std::borrow::Cow;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BytesMut};
use pontoon_cluster::Endpoint;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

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
    stream: Option<pontoon_tls::Stream>,
    request: String,
    come: BytesMut,
}

impl Caller {
    pub(super) fn new(dialer: &Dialer, address: &Endpoint) -> Self {
        let (dialer, address) = (dialer.clone(), address.clone());
        Self { dialer, address, stream: None, request: String::new(), come: BytesMut::new() }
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
        self.request.clear();
        let _ = write!(
            self.request,
            "POST {path} HTTP/1.1\r\nHost: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n",
            self.address,
            body.len()
        );
        if let Some((name, value)) = keyspace {
            let _ = write!(self.request, "Grpc-Metadata-{name}: {}\r\n", value.to_str().unwrap_or_default());
        }
        self.request.push_str("\r\n");
        self.request.push_str(body);
        // Take the connection out of `self`, so that a cancelled call drops it and does not leave it
        // half-used.
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                self.come.clear();
                self.dialer.socket(&self.address).await.map_err(|e| e.to_string())?
            }
        };
        stream.write_all(self.request.as_bytes()).await.map_err(|e| e.to_string())?;
        let answered = self.answer(&mut stream).await?;
        self.stream = Some(stream);
        answered
    }

    /// Reads one response. The outer error is a connection error, and the inner one an error response.
    async fn answer(
        &mut self,
        stream: &mut pontoon_tls::Stream,
    ) -> Result<Result<(), Cow<'static, str>>, Cow<'static, str>> {
        let head = loop {
            if let Some(end) = self.come.windows(4).position(|end| end == b"\r\n\r\n") {
                break self.come.split_to(end + 4);
            }
            self.more(stream).await?;
        };
        let head = String::from_utf8_lossy(&head).to_ascii_lowercase();
        let field = |name: &str| {
            let value = head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            value.map(str::trim)
        };
        let mut shown = Vec::new();
        if field("transfer-encoding").is_some_and(|coding| coding.ends_with("chunked")) {
            loop {
                let line = loop {
                    if let Some(end) = self.come.windows(2).position(|end| end == b"\r\n") {
                        break self.come.split_to(end + 2);
                    }
                    self.more(stream).await?;
                };
                let length = std::str::from_utf8(&line).ok().and_then(|line| {
                    usize::from_str_radix(line.trim().split(';').next().unwrap_or_default(), 16).ok()
                });
                let length = length.ok_or("invalid chunk length")?;
                self.pass(stream, length, &mut shown).await?;
                self.pass(stream, 2, &mut Vec::new()).await?;
                if length == 0 {
                    break;
                }
            }
        } else {
            let length = field("content-length").and_then(|length| length.parse().ok());
            self.pass(stream, length.ok_or("the response has no length")?, &mut shown).await?;
        }
        let status = head.split_whitespace().nth(1).unwrap_or_default();
        Ok(match status {
            "200" => Ok(()),
            _ => Err(format!("{status}: {}", String::from_utf8_lossy(&shown).trim()).into()),
        })
    }

    /// Skips `length` bytes of the body, keeping the first ones in `shown` for an error text.
    async fn pass(
        &mut self,
        stream: &mut pontoon_tls::Stream,
        mut length: usize,
        shown: &mut Vec<u8>,
    ) -> Result<(), Cow<'static, str>> {
        while length > 0 {
            if self.come.is_empty() {
                self.more(stream).await?;
            }
            let passed = self.come.len().min(length);
            let room = SHOWN_BYTES.saturating_sub(shown.len()).min(passed);
            shown.extend_from_slice(&self.come[..room]);
            self.come.advance(passed);
            length -= passed;
        }
        Ok(())
    }

    async fn more(&mut self, stream: &mut pontoon_tls::Stream) -> Result<(), Cow<'static, str>> {
        self.come.reserve(16 << 10);
        match stream.read_buf(&mut self.come).await {
            Ok(0) => Err("the store has closed the connection".into()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string().into()),
        }
    }
}

#[cfg(test)]
mod tests {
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
