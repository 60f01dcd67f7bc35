//! Decompresses the messages of a call with `grpc-encoding: gzip` (RFC 1952).

use std::io::Read as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use http_body::Frame;
use pontoon_proto::framing::PREFIX_BYTES;
use tonic::Status;
use tonic::body::Body;

use crate::admission::SMALL_BYTES;
use crate::admission::receiving::{Received, too_long};

/// Returns the content of `member` with its gRPC prefix. It allocates only the declared size, and only if that is within the limit.
fn inflate(member: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let invalid = || Status::invalid_argument("pontoon: a compressed message is not one valid gzip member");
    let mut decoder = GzDecoder::new(member);
    decoder.header().ok_or_else(invalid)?;
    // A member ends with the size of its content.
    let declared = u32::from_le_bytes(*member.last_chunk().ok_or_else(invalid)?);
    let size = declared as usize;
    if size > bytes_max {
        return Err(too_long(size, bytes_max));
    }
    let mut message = vec![0; PREFIX_BYTES + size];
    message[1..PREFIX_BYTES].copy_from_slice(&declared.to_be_bytes());
    decoder.read_exact(&mut message[PREFIX_BYTES..]).map_err(|_| invalid())?;
    // The read at the end of the content verifies the checksum.
    if !matches!(decoder.read(&mut [0]), Ok(0)) || !decoder.into_inner().is_empty() {
        return Err(invalid());
    }
    Ok(message.into())
}

/// A request body whose compressed messages are replaced by their content.
pub(super) struct Inflated {
    /// The compressed body. It applies memory accounting and the receive timeout to the compressed bytes,
    /// which wait in `buffer` until their message is complete.
    source: Received<Body>,
    buffer: BytesMut,
    bytes_max: usize,
    /// Whether the task must yield before the next message. Set after each large message, because even a short
    /// compressed input can take milliseconds to inflate.
    must_yield: bool,
}

impl Inflated {
    pub(super) fn new(source: Received<Body>, bytes_max: usize) -> Self {
        Self { source, buffer: BytesMut::new(), bytes_max, must_yield: false }
    }

    fn next_message(&mut self) -> Option<Result<Bytes, Status>> {
        let &[flag, length @ ..] = self.buffer.first_chunk::<PREFIX_BYTES>()?;
        let end = PREFIX_BYTES + u32::from_be_bytes(length) as usize;
        let message = (self.buffer.len() >= end).then(|| self.buffer.split_to(end))?;
        // A gRPC message's flag is 1 if it is compressed. Pass other messages through; the service rejects
        // invalid flags.
        Some(if flag == 1 { inflate(&message[PREFIX_BYTES..], self.bytes_max) } else { Ok(message.freeze()) })
    }
}

impl http_body::Body for Inflated {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if std::mem::take(&mut this.must_yield) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        loop {
            if let Some(message) = this.next_message().transpose()? {
                this.must_yield = message.len() > SMALL_BYTES;
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            match ready!(Pin::new(&mut this.source).poll_frame(cx)) {
                Some(frame) => {
                    let frame = frame.map_err(Status::from_error)?;
                    this.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                }
                None if this.buffer.is_empty() => {
                    this.buffer = BytesMut::new();
                    return Poll::Ready(None);
                }
                None => {
                    return Poll::Ready(Some(Err(Status::invalid_argument(
                        "pontoon: the request ends within a message",
                    ))));
                }
            }
        }
    }
}

impl Drop for Inflated {
    /// Releases the memory charge for the compressed bytes. Only the uncompressed message stays in memory
    /// until the call ends, and an inner layer charges that.
    fn drop(&mut self) {
        self.source.release();
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    /// A gzip member from zlib that holds 1,000 `a` bytes, with a file name in its header.
    const MEMBER: &[u8] =
        b"\x1f\x8b\x08\x08\x00\x00\x00\x00\x02\xff\x66\x00\x4b\x4c\x1c\x05\xa3\x60\x14\x0c\x77\x00\x00\x03\xda\x38\x9a\xe8\x03\x00\x00";

    #[test]
    fn a_member_is_inflated_within_the_limit() {
        assert_eq!(inflate(MEMBER, 1_000).unwrap(), [&[0, 0, 0, 3, 232][..], &[b'a'; 1_000]].concat());
        assert_eq!(inflate(MEMBER, 999).unwrap_err().code(), Code::ResourceExhausted);
        let understated = [&MEMBER[..MEMBER.len() - 4], &[9, 0, 0, 0]].concat();
        assert_eq!(inflate(&understated, 999).unwrap_err().code(), Code::InvalidArgument);
    }

    #[test]
    fn a_damaged_member_is_rejected_or_has_the_same_content() {
        let content = inflate(MEMBER, 2_000).unwrap();
        for at in 0..MEMBER.len() {
            assert!(inflate(&MEMBER[..at], 2_000).is_err(), "{at} bytes");
            for bit in 0..8 {
                let mut damaged = MEMBER.to_vec();
                damaged[at] ^= 1 << bit;
                assert!(
                    inflate(&damaged, 2_000).ok().is_none_or(|found| found == content),
                    "byte {at}, bit {bit}"
                );
            }
        }
    }
}
