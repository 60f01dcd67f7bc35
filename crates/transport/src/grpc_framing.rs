//! gRPC message framing for the HTTP/2 bodies of peer streams: each frame (one gRPC message) has a five-byte
//! prefix.
//!
//! This replaces tonic's framing, which keeps its buffers. Here each frame gets an allocation of exactly its size, so
//! an idle stream holds no memory, however large its earlier frames were.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http_body::{Body as _, Frame};
use pontoon_proto::framing::PREFIX_BYTES;
use pontoon_proto::peer::v1 as pb;
use tokio_stream::Stream as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

use crate::outbound::frame_builder::FrameStream;

/// The HTTP/2 request body of an outbound stream. It adds the gRPC prefix to each frame.
pub(crate) struct FrameBody(pub(crate) FrameStream);

impl http_body::Body for FrameBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frame) = ready!(Pin::new(&mut self.0).poll_next(cx)) else { return Poll::Ready(None) };
        let len = frame.encoded_len();
        let mut encoded = BytesMut::with_capacity(PREFIX_BYTES + len);
        encoded.put_u8(0);
        // Frames are far below 4 GiB, because messages above `message_bytes_max` are not sent.
        encoded.put_u32(u32::try_from(len).map_err(|_| Status::out_of_range("a frame is too large"))?);
        frame.encode(&mut encoded);
        Poll::Ready(Some(Ok(Frame::data(encoded.freeze()))))
    }
}

/// Splits a request body into encoded frames.
pub(crate) struct Frames {
    body: Body,
    frame_bytes_max: usize,
    /// The unread part of the last body chunk.
    chunk: Bytes,
    prefix: [u8; PREFIX_BYTES],
    /// The number of bytes received of the current frame's five-byte gRPC prefix.
    prefix_len: usize,
    /// The received part of the current frame. Its capacity is the frame's length.
    frame: Vec<u8>,
    frame_len: usize,
}

impl Frames {
    pub(crate) fn new(body: Body, frame_bytes_max: usize) -> Self {
        Self {
            body,
            frame_bytes_max,
            chunk: Bytes::new(),
            prefix: [0; PREFIX_BYTES],
            prefix_len: 0,
            frame: Vec::new(),
            frame_len: 0,
        }
    }

    /// Returns the next frame, or `None` at the end of the stream.
    ///
    /// # Errors
    /// The stream failed or violated the framing rules. No further frames follow.
    ///
    /// # Cancel safety
    /// No data is lost if the future is dropped.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if let Some(frame) = self.take()? {
                return Poll::Ready(Ok(Some(frame)));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => self.chunk = frame.into_data().unwrap_or_default(),
                Some(Err(status)) if status.code() != tonic::Code::Cancelled => {
                    return Poll::Ready(Err(status));
                }
                _ if self.prefix_len == 0 => return Poll::Ready(Ok(None)),
                _ => return Poll::Ready(Err(Status::data_loss("the stream ended in the midst of a frame"))),
            }
        }
    }

    /// Consumes bytes from the buffered HTTP/2 body chunk. Returns the current frame if they complete it.
    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        if self.prefix_len < PREFIX_BYTES {
            let part = self.chunk.len().min(PREFIX_BYTES - self.prefix_len);
            self.chunk.copy_to_slice(&mut self.prefix[self.prefix_len..self.prefix_len + part]);
            self.prefix_len += part;
            if self.prefix_len < PREFIX_BYTES {
                return Ok(None);
            }
            let [compressed, len @ ..] = self.prefix;
            if compressed != 0 {
                return Err(Status::unimplemented("frames are not compressed here"));
            }
            self.frame_len = usize::try_from(u32::from_be_bytes(len)).unwrap_or(usize::MAX);
            if self.frame_len > self.frame_bytes_max {
                let (len, max) = (self.frame_len, self.frame_bytes_max);
                return Err(Status::out_of_range(format!("a frame of {len} bytes, above {max}")));
            }
            // Untouched pages use no physical memory, so a peer that declares a length and never sends the
            // data costs little.
            self.frame = Vec::with_capacity(self.frame_len);
        }
        let part = self.chunk.len().min(self.frame_len - self.frame.len());
        self.frame.extend_from_slice(&self.chunk[..part]);
        self.chunk.advance(part);
        if self.frame.len() < self.frame_len {
            return Ok(None);
        }
        if self.chunk.is_empty() {
            // Drop the consumed chunk: even when empty, it pins the connection's read buffer and prevents its reuse.
            self.chunk = Bytes::new();
        }
        self.prefix_len = 0;
        Ok(Some(Bytes::from(std::mem::take(&mut self.frame))))
    }
}

/// The gRPC codec of the accepting side, with small buffers because its replies are tiny. Its decoder is
/// unused, and exists only because tonic requires both directions.
#[derive(Debug, Default)]
pub(crate) struct AcceptCodec;

impl Codec for AcceptCodec {
    type Encode = pb::LaneReply;
    type Decode = pb::LaneFrame;
    type Encoder = ProstEncoder<pb::LaneReply>;
    type Decoder = ProstDecoder<pb::LaneFrame>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<pb::LaneReply, pb::LaneFrame>::raw_encoder(BufferSettings::new(512, 4096))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<pb::LaneReply, pb::LaneFrame>::raw_decoder(BufferSettings::new(0, 1))
    }
}

/// The gRPC codec of the dialling side, the counterpart of [`AcceptCodec`].
#[derive(Debug, Default)]
pub(crate) struct DialCodec;

impl Codec for DialCodec {
    type Encode = pb::LaneFrame;
    type Decode = pb::LaneReply;
    type Encoder = ProstEncoder<pb::LaneFrame>;
    type Decoder = ProstDecoder<pb::LaneReply>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<pb::LaneFrame, pb::LaneReply>::raw_encoder(BufferSettings::new(0, 1))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<pb::LaneFrame, pb::LaneReply>::raw_decoder(BufferSettings::new(512, 4096))
    }
}
