//! `KV.Range` for long lists, which `mvcc/list.rs` encodes and this module sends without further copies.
//!
//! tonic would copy the whole response into one growing buffer. The handler therefore returns an empty message with the
//! real body in the response's extensions, and the [`Lists`] wrapper swaps that in. A long list is read while its
//! beginning is sent.
//!
//! A range with a limit is never too large for the store. It gets a shorter page with `more`, which a paginating client follows.
//!
//! If that read fails, the response ends with UNAVAILABLE, so that the client retries. gRPC-Go reports a message that ends early
//! as INTERNAL, whatever follows it. The message is therefore padded to its announced length before the trailers fail the call.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::future::{MapOk, TryFutureExt as _};
use http_body::Frame;
use pontoon_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use prost::Message as _;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};
use tower::Service;

use super::session::Session;
use super::streams::trailers;
use super::{EtcdServices, gather, success};
use crate::auth::Access;
use crate::check;
use crate::consensus::Consensus;
use crate::error::outcome;
use crate::error::{EtcdError, Fault, ResponseError};
use crate::limits::responses::{Meter, ResponseAborted, Rest};
use crate::mvcc::list::{self, Sink};
use crate::mvcc::state::Keyspace;
use pontoon_proto::FailureCause;

/// A request extension: the `Range` handler may return an already encoded body in the response's extensions.
#[derive(Clone, Copy, Debug)]
struct TakesEncoded;

/// A response extension with the already encoded body of a range response, which replaces the empty one from
/// tonic.
#[derive(Clone)]
struct Encoded(Arc<RemainderGuard>);

/// A handle to an encoded range response that is still to be sent. Dropping it cancels the read that produces
/// the response.
struct RemainderGuard(Arc<Rest>);

impl Drop for RemainderGuard {
    fn drop(&mut self) {
        self.0.throw_away();
    }
}

/// Wraps the KV service so that long range responses are sent in the chunks that the read encoded, without a
/// copy by tonic.
#[derive(Clone, Debug)]
pub struct Lists<S>(pub(super) S);

impl<S: NamedService> NamedService for Lists<S> {
    const NAME: &'static str = S::NAME;
}

type Joined = fn(http::Response<Body>) -> http::Response<Body>;

impl<S> Service<http::Request<Body>> for Lists<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = MapOk<S::Future, Joined>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        request.extensions_mut().insert(TakesEncoded);
        let joined: Joined = |mut response| match response.extensions_mut().remove::<Encoded>() {
            Some(Encoded(answer)) => response.map(|_| Body::new(EncodedBody { answer, has_ended: false })),
            None => response,
        };
        self.0.call(request).map_ok(joined)
    }
}

/// An HTTP body that yields an encoded range response in chunks, then the trailers with its status.
struct EncodedBody {
    answer: Arc<RemainderGuard>,
    has_ended: bool,
}

impl http_body::Body for EncodedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(match ready!(self.answer.0.poll_next(cx)) {
            Ok(Some(piece)) => Ok(Frame::data(piece)),
            Ok(None) => {
                self.has_ended = true;
                Ok(success())
            }
            Err(why @ ResponseAborted::NotRead) => {
                self.has_ended = true;
                trailers(Err(Box::new(FailureCause::Internal.mark(Status::unavailable(why.to_string())))))
            }
            // A client that does not read gets a reset, as for every other large response.
            Err(why @ ResponseAborted::NotTaken) => Err(Status::cancelled(why.to_string())),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

/// A larger range response is sent while it is still being read. For a smaller one, waking another thread
/// costs more than it saves.
const STREAMING_BYTES_MIN: usize = 128 << 10;

/// The number of response chunks that a read passes to the connection at once, so that the connection is not
/// woken for each.
const CHUNKS_PER_WAKE: usize = 4;

/// A sink that buffers all encoded chunks of a range response before any is sent.
struct Buffering<'m> {
    meter: &'m mut Meter,
    pieces: Vec<Bytes>,
    /// The number of records that have fit into the budget.
    records: usize,
}

impl Sink for Buffering<'_> {
    fn charge(&mut self, bytes: usize) -> Result<(), Fault> {
        self.meter.add(bytes)?;
        self.records += 1;
        Ok(())
    }

    fn take(&mut self, piece: Bytes) -> bool {
        self.pieces.push(piece);
        true
    }
}

/// A sink that streams a range response to its connection while it is read. The response's memory has already
/// been taken from the budget.
struct Streamer {
    rest: Arc<Rest>,
    /// Encoded chunks that have not been passed to the connection yet.
    pieces: Vec<Bytes>,
    has_begun: bool,
    /// The bytes still to be produced to reach the length that the gRPC message prefix announced; `None` if
    /// that length was exceeded.
    left: Option<usize>,
    /// The encoded fields of the `RangeResponse` that follow `kvs`.
    end: Bytes,
}

impl Streamer {
    fn new(rest: &Arc<Rest>, promised: usize, end: Bytes) -> Self {
        let (rest, pieces, left) = (Arc::clone(rest), Vec::new(), Some(promised));
        Self { rest, pieces, has_begun: false, left, end }
    }
}

impl Sink for Streamer {
    fn charge(&mut self, _: usize) -> Result<(), Fault> {
        Ok(())
    }

    fn take(&mut self, piece: Bytes) -> bool {
        self.left = self.left.and_then(|left| left.checked_sub(piece.len()));
        self.pieces.push(piece);
        let waits = std::mem::replace(&mut self.has_begun, true) && self.pieces.len() < CHUNKS_PER_WAKE;
        self.left.is_some() && (waits || self.rest.add(self.pieces.drain(..)))
    }
}

impl Drop for Streamer {
    fn drop(&mut self) {
        // The list must have exactly its announced length. It is shorter if the engine failed, or if its
        // tables disagree.
        if let Some(left) = self.left {
            let end = std::mem::take(&mut self.end);
            self.rest.add(
                self.pieces
                    .drain(..)
                    .chain(list_padding(left))
                    .chain(Some(end).filter(|end| !end.is_empty())),
            );
        }
        self.rest.end(if self.left == Some(0) { Ok(()) } else { Err(ResponseAborted::NotRead) });
    }
}

/// Returns the chunks of a protobuf field of `len` bytes that `RangeResponse` does not have, and that clients therefore skip.
/// Returns none if `len` is less than any field needs.
#[must_use]
pub fn list_padding(len: usize) -> Vec<Bytes> {
    /// The tag of the length-delimited field 15.
    const TAG: u8 = (15 << 3) | 2;
    static ZEROS: [u8; 16 << 10] = [0; 16 << 10];
    // The length is a varint that takes five bytes, if there is room for them.
    let digits = len.saturating_sub(1).min(5);
    if digits == 0 {
        return Vec::new();
    }
    let zeros = len - 1 - digits;
    let digit = |place: usize| {
        ((zeros >> (7 * place)) & 0x7f).to_le_bytes()[0] | if place + 1 < digits { 0x80 } else { 0 }
    };
    let head = std::iter::once(TAG).chain((0..digits).map(digit)).collect();
    let chunk = |at: usize| Bytes::from_static(&ZEROS[..ZEROS.len().min(zeros - at)]);
    std::iter::once(head).chain((0..zeros).step_by(ZEROS.len()).map(chunk)).collect()
}

/// A list that has been read, or is being read.
struct StartedList {
    answer: Arc<RemainderGuard>,
    /// The list's encoded length, without the gRPC message prefix and the response header.
    len: usize,
    /// The keyspace's revision.
    revision: i64,
}

/// The result of an attempt to start a list.
enum Attempt {
    Started(StartedList),
    /// The page exceeds the store's largest response. About half of that is taken by this many keys.
    Shorten(usize),
}

/// Finds the key versions that a range request returns, and starts to read their values.
fn start(reader: &Arc<Keyspace>, r: &RangeRequest, meter: &mut Meter) -> Result<Attempt, Fault> {
    let list = reader.find_list(r, meter)?;
    let (revision, keys) = (list.revision, list.keys());
    let may_shorten = r.limit > 0 && keys > 1;
    let end = RangeResponse { more: list.more, count: list.count, ..RangeResponse::default() };
    let end = Bytes::from(end.encode_to_vec());
    let (rest, len) = match list.kvs_len.filter(|len| *len > STREAMING_BYTES_MIN) {
        Some(kvs_len) => {
            match meter.add_rest(kvs_len) {
                Err(ResponseError::TooLarge { bytes_max }) if may_shorten => {
                    return Ok(Attempt::Shorten(keys.min(bytes_max / kvs_len.div_ceil(keys)) / 2));
                }
                charged => charged?,
            }
            let (rest, len) = (Arc::new(Rest::default()), kvs_len + end.len());
            let mut streamer = Streamer::new(&rest, kvs_len, end);
            // The read continues in the background. If it fails, the response body ends with an error.
            let reading = Arc::clone(reader);
            reader.run_long_read(move || drop(reading.read_list(&list, &mut streamer)));
            (rest, len)
        }
        // A short response, or one of unknown length, is read completely before it is sent.
        None => {
            let mut buffering = Buffering { meter, pieces: Vec::new(), records: 0 };
            match reader.read_list(&list, &mut buffering) {
                Err(Fault::Answer(ResponseError::TooLarge { .. })) if may_shorten => {
                    return Ok(Attempt::Shorten(buffering.records / 2));
                }
                read => read?,
            }
            let mut pieces = buffering.pieces;
            pieces.extend(Some(end).filter(|end| !end.is_empty()));
            let len = pieces.iter().map(Bytes::len).sum();
            (Arc::new(Rest::whole(pieces)), len)
        }
    };
    Ok(Attempt::Started(StartedList { answer: Arc::new(RemainderGuard(rest)), len, revision }))
}

/// Starts a list. Each further attempt at least halves its page.
async fn begin(session: &Session, mut r: RangeRequest) -> Result<(StartedList, Meter), Status> {
    loop {
        let page = r.clone();
        match gather(&session.keyspace, false, move |reader, meter| start(reader, &page, meter)).await? {
            (Attempt::Started(list), meter) => return Ok((list, meter)),
            (Attempt::Shorten(keys), _) => r.limit = i64::try_from(keys.max(1)).unwrap_or(1),
        }
    }
}

/// Encodes the bytes before the field `kvs`: the gRPC message prefix and the response header.
fn beginning(header: Option<ResponseHeader>, len: usize) -> Result<Bytes, Status> {
    let begin = RangeResponse { header, ..RangeResponse::default() };
    let length = u32::try_from(begin.encoded_len() + len).map_err(|_| {
        Status::resource_exhausted("pontoon: a response must be smaller than 4 GiB; paginate with a limit")
    })?;
    let mut bytes = BytesMut::with_capacity(5 + begin.encoded_len());
    bytes.put_u8(0);
    bytes.put_u32(length);
    begin.encode(&mut bytes).map_err(|e| outcome::internal(e.to_string()))?;
    Ok(bytes.freeze())
}

/// Whether the response to this range request is encoded while it is read, instead of by tonic.
pub(super) fn takes_encoded(request: &Request<RangeRequest>) -> bool {
    request.extensions().get::<TakesEncoded>().is_some() && list::is_streamable(request.get_ref())
}

impl<C: Consensus> EtcdServices<C> {
    pub(super) async fn read_list(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let session = self.session(request.metadata(), request.extensions()).await?;
        let r = request.into_inner();
        check::check_range(&r).map_err(EtcdError::status)?;
        if !r.serializable {
            self.read_barrier(&session).await?;
        }
        session.permit(Access::Read, &r.key, &r.range_end)?;
        let (StartedList { answer, len, revision }, meter) = begin(&session, r).await?;
        session.check_unchanged()?;
        answer.0.put_first(beginning(self.header(&session, revision), len)?);
        let mut response = meter.respond_with(RangeResponse::default(), &answer.0);
        response.extensions_mut().insert(Encoded(answer));
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    fn streamer(rest: &Arc<Rest>, promised: usize) -> Streamer {
        Streamer::new(rest, promised, Bytes::from_static(b"end"))
    }

    /// The bytes that a client receives.
    fn taken(rest: &Rest) -> Result<Vec<u8>, ResponseAborted> {
        let mut taken = Vec::new();
        loop {
            match rest.poll_next(&Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(Some(piece))) => taken.extend_from_slice(&piece),
                Poll::Ready(Ok(None)) => return Ok(taken),
                Poll::Ready(Err(why)) => return Err(why),
                Poll::Pending => panic!("nothing comes any more"),
            }
        }
    }

    #[test]
    fn a_list_has_its_announced_length_or_fails() {
        for (promised, expected) in [(12, Ok(b"abcabcabcabcend".to_vec())), (11, Err(())), (13, Err(()))] {
            let rest = Arc::new(Rest::default());
            let mut streamer = streamer(&rest, promised);
            let whole = (0..4).all(|_| streamer.take(Bytes::from_static(b"abc")));
            assert_eq!(whole, promised >= 12);
            drop(streamer);
            assert_eq!(taken(&rest).map_err(|why| assert_eq!(why, ResponseAborted::NotRead)), expected);
        }
    }

    #[test]
    fn the_read_stops_when_the_client_disconnects() {
        let rest = Arc::new(Rest::default());
        let mut streamer = streamer(&rest, 3000);
        let answer = RemainderGuard(Arc::clone(&rest));
        assert!(streamer.take(Bytes::from_static(b"abc")));
        drop(answer);
        let more = (0..1000).take_while(|_| streamer.take(Bytes::from_static(b"abc"))).count();
        assert!(more < CHUNKS_PER_WAKE, "{more}");
    }
}
