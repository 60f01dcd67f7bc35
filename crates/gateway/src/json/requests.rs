//! The body of a JSON request, read as the body of a gRPC request.
//!
//! The body is read only when the service polls it, so admission, deadlines and authentication run first. Buffered text is
//! charged and timed like a gRPC body; see `admission/receiving.rs`.
//!
//! A stream is split into requests by [`ObjectEnd`], which scans each byte once. serde_json's `StreamDeserializer` cannot
//! resume within a value, so it would parse an incomplete request again for each chunk, in quadratic time.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use pontoon_kv::{EtcdError, outcome};
use pontoon_proto::framing::{PREFIX_BYTES, prefix};
use tonic::Status;
use tonic::body::Body;

use super::parse::{self, ParseError};
use super::schema::{Call, SCHEMA};
use crate::admission::receiving::{ReceiveTimeout, chargeable, too_long};
use crate::admission::{Charge, SMALL_BYTES};

/// The error for malformed JSON from the client. It replaces the error that the gRPC service returns for the
/// aborted request body.
pub(super) type Refusal = Arc<OnceLock<Status>>;

pub(super) struct Requests {
    source: Body,
    call: &'static Call,
    text: Vec<u8>,
    /// The length of the prefix of `text` that has been translated.
    consumed: usize,
    end: ObjectEnd,
    /// Whether the HTTP body `source` has ended.
    has_ended: bool,
    is_done: bool,
    has_yielded: bool,
    refusal: Refusal,
    charge: Charge,
    timeout: ReceiveTimeout,
    bytes_max: usize,
    ops_max: usize,
}

/// Finds the end of a JSON object in text that arrives incrementally.
#[derive(Debug, Default)]
struct ObjectEnd {
    seen: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl ObjectEnd {
    /// Returns the offset at which the first object ends, or at which text that is not an object begins; `None` if the
    /// object is incomplete.
    fn find(&mut self, text: &[u8]) -> Option<usize> {
        while let Some(byte) = text.get(self.seen) {
            self.seen += 1;
            if self.in_string {
                match byte {
                    _ if self.is_escaped => self.is_escaped = false,
                    b'\\' => self.is_escaped = true,
                    b'"' => self.in_string = false,
                    _ => {}
                }
                continue;
            }
            match byte {
                b'"' => self.in_string = true,
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                b' ' | b'\t' | b'\n' | b'\r' => continue,
                _ => {}
            }
            if self.depth == 0 {
                return Some(self.seen);
            }
        }
        None
    }
}

/// Encodes JSON as one gRPC message: a compression flag, the length and the protobuf bytes.
fn frame(call: &Call, text: &[u8], ops_max: usize) -> Result<Bytes, Status> {
    let mut out = Vec::with_capacity(PREFIX_BYTES + text.len());
    out.resize(PREFIX_BYTES, 0);
    parse::message(&SCHEMA, call.request, text, ops_max, &mut out).map_err(|error| match error {
        ParseError::TooManyOps => EtcdError::TooManyOps.status(),
        ParseError::Invalid { .. } => Status::invalid_argument(error.to_string()),
    })?;
    let prefix = prefix(out.len() - PREFIX_BYTES)
        .ok_or_else(|| Status::invalid_argument("the request exceeds 4 GiB"))?;
    out[..PREFIX_BYTES].copy_from_slice(&prefix);
    Ok(out.into())
}

impl Requests {
    pub(super) fn new(
        source: Body,
        call: &'static Call,
        charge: Charge,
        bytes_max: usize,
        ops_max: usize,
    ) -> (Self, Refusal) {
        let refusal = Refusal::default();
        let requests = Self {
            source,
            call,
            text: Vec::new(),
            consumed: 0,
            end: ObjectEnd::default(),
            has_ended: false,
            is_done: false,
            has_yielded: false,
            refusal: Arc::clone(&refusal),
            charge,
            timeout: ReceiveTimeout::default(),
            bytes_max,
            ops_max,
        };
        (requests, refusal)
    }

    fn emit(&mut self, message: Result<Bytes, Status>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match message {
            Ok(message) => {
                self.has_yielded = true;
                self.is_done = !self.call.streams_requests;
                Poll::Ready(Some(Ok(Frame::data(message))))
            }
            // As in etcd, a malformed request after the first one ends the request stream without an error, and
            // the response stream continues.
            Err(_) if self.has_yielded => {
                self.is_done = true;
                Poll::Ready(None)
            }
            Err(status) => self.refuse(status),
        }
    }

    fn refuse(&mut self, status: Status) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.is_done = true;
        let _ = self.refusal.set(status.clone());
        Poll::Ready(Some(Err(status)))
    }

    /// Returns the next request of a stream, if it has arrived completely.
    fn next_complete(&mut self) -> Option<Result<Bytes, Status>> {
        let text = &self.text[self.consumed..];
        let end = self.end.find(text)?;
        let message = frame(self.call, &text[..end], self.ops_max);
        self.consumed += end;
        self.end = ObjectEnd::default();
        self.timeout.reset();
        Some(message)
    }

    /// Frees the translated text and the white space between requests. It runs once per chunk, because
    /// running it once per request would take quadratic time.
    fn compact(&mut self) {
        // Skip the white space before the next request. `end.seen` counts scanned bytes from the first
        // unconsumed one, so it shrinks by the same amount.
        let blank = self.text[self.consumed..].iter().take_while(|byte| byte.is_ascii_whitespace()).count();
        self.consumed += blank;
        self.end.seen -= blank;
        if self.consumed > 0 {
            self.text.drain(..std::mem::take(&mut self.consumed));
            self.text.shrink_to(SMALL_BYTES);
            self.charge.resize(chargeable(self.text.capacity()));
        }
    }

    /// Grows the buffer to hold `bytes`, and charges its whole capacity. Returns `false` if the memory pool refuses.
    fn reserve(&mut self, bytes: usize) -> bool {
        if bytes <= self.text.capacity() {
            return true;
        }
        let doubled = 2 * self.text.capacity();
        let wanted = match self.source.size_hint().exact() {
            _ if bytes <= SMALL_BYTES => doubled.min(SMALL_BYTES),
            // With a Content-Length, one allocation is enough.
            Some(left) if !self.call.streams_requests => {
                bytes.saturating_add(usize::try_from(left).unwrap_or(usize::MAX))
            }
            _ => doubled,
        };
        let capacity = wanted.min(self.bytes_max).max(bytes);
        let is_granted = self.charge.resize(chargeable(capacity));
        if is_granted {
            self.text.reserve_exact(capacity - self.text.len());
        }
        is_granted
    }
}

impl http_body::Body for Requests {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            if this.is_done {
                return Poll::Ready(None);
            }
            // One chunk can hold a million requests. Each uses up some of the task's budget, so that the task yields.
            ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
            if this.call.streams_requests {
                if let Some(message) = this.next_complete() {
                    return this.emit(message);
                }
                this.compact();
            }
            if this.has_ended {
                let rest = std::mem::take(&mut this.text);
                this.charge.resize(0);
                if this.call.streams_requests && rest.iter().all(u8::is_ascii_whitespace) {
                    this.is_done = true;
                    return Poll::Ready(None);
                }
                return this.emit(frame(this.call, &rest, this.ops_max));
            }
            let Poll::Ready(next) = Pin::new(&mut this.source).poll_frame(cx) else {
                // A stream may be idle between requests, so the receive timeout does not run then.
                if this.call.streams_requests && this.text.is_empty() {
                    return Poll::Pending;
                }
                let status = ready!(this.timeout.poll_expired(cx, this.charge.pool()));
                return this.refuse(status);
            };
            let data = match next {
                None => {
                    this.has_ended = true;
                    continue;
                }
                Some(Err(error)) => {
                    return this.refuse(Status::cancelled(format!("the request was interrupted: {error}")));
                }
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => data,
                    Err(_) => continue,
                },
            };
            if this.text.is_empty() && !this.call.streams_requests && this.source.is_end_stream() {
                // Fast path: the whole request arrived in one chunk.
                return this.emit(frame(this.call, &data, this.ops_max));
            }
            let buffered = this.text.len() + data.len();
            if buffered > this.bytes_max {
                return this.refuse(too_long(buffered, this.bytes_max));
            }
            if !this.reserve(buffered) {
                return this.refuse(outcome::too_many_requests());
            }
            this.text.extend_from_slice(&data);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::sync::mpsc;
    use tonic::Code;

    use super::*;
    use crate::admission::receiving::ReceivingLayer;

    struct Chunks(mpsc::UnboundedReceiver<String>);

    impl http_body::Body for Chunks {
        type Data = Bytes;
        type Error = Status;
        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk.into()))))
        }
    }

    fn open(path: &str, chunks: &[&str]) -> (mpsc::UnboundedSender<String>, Requests) {
        let (client, source) = mpsc::unbounded_channel();
        chunks.iter().for_each(|chunk| client.send((*chunk).to_owned()).unwrap());
        let (call, charge) =
            (SCHEMA.call(path).unwrap(), ReceivingLayer::new(Arc::default(), usize::MAX).charge());
        (client, Requests::new(Body::new(Chunks(source)), call, charge, 4 << 20, 128).0)
    }

    async fn next(requests: &mut Requests) -> Result<(), Code> {
        let frame = poll_fn(|cx| Pin::new(&mut *requests).poll_frame(cx)).await.unwrap();
        frame.map(drop).map_err(|status| status.code())
    }

    #[tokio::test]
    async fn the_whole_capacity_of_a_large_buffer_is_charged() {
        let (client, mut requests) = open("/v3/kv/put", &[]);
        for _ in 0..300 {
            client.send(" ".repeat(7_001)).unwrap();
            assert!(tokio::task::unconstrained(next(&mut requests)).now_or_never().is_none());
            let (text, charged) = (&requests.text, requests.charge.amount());
            assert_eq!(charged, chargeable(text.capacity()));
            assert_eq!(charged == 0, text.len() <= SMALL_BYTES);
        }
    }

    #[tokio::test]
    async fn a_chunk_of_many_requests_yields_and_is_not_moved_for_each() {
        const COUNT: usize = 400_000;
        let (_client, mut requests) = open("/v3/watch", &[&"{}".repeat(COUNT)]);
        let task = tokio::spawn(async move {
            let mut count = 0;
            while next(&mut requests).now_or_never().is_some() {
                count += 1;
            }
            assert!(count < 1_000, "{count} requests without a yield");
            for _ in count..COUNT {
                next(&mut requests).await.unwrap();
                assert_eq!(requests.text.len(), 2 * COUNT);
            }
            tokio::task::yield_now().await;
            assert!(next(&mut requests).now_or_never().is_none());
            assert!(requests.text.capacity() <= SMALL_BYTES && requests.charge.amount() == 0);
        });
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_runs_only_within_a_request() {
        let cases: [(&str, &[&str], bool); 4] = [
            ("/v3/kv/put", &[], true),
            ("/v3/watch", &["{}{"], true),
            ("/v3/watch", &["{}\n"], false),
            ("/v3/watch", &["{", "}", "\n"], false),
        ];
        for (path, chunks, expires) in cases {
            let (_client, mut requests) = open(path, chunks);
            if !chunks.is_empty() {
                next(&mut requests).await.unwrap();
            }
            let ended = tokio::time::timeout(Duration::from_secs(3600), next(&mut requests)).await.ok();
            assert_eq!(ended, expires.then_some(Err(Code::DeadlineExceeded)), "{chunks:?}");
        }
    }
}
