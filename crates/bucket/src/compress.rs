//! Compression of objects, before they are encrypted.
//!
//! ```text
//!   "PNLZ4" version=1 0 0
//!   { compressed length:4  plain length:4  LZ4 block }*    little-endian; a block has up to 256 KiB of plain bytes
//! ```

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

const MAGIC: &[u8; 8] = b"PNLZ4\x01\0\0";
const BLOCK_BYTES: usize = 256 << 10;
const BLOCK_HEADER_BYTES: usize = 8;

/// Compresses one object.
pub(crate) struct Compressor {
    plain: BytesMut,
    compressed: BytesMut,
}

impl Compressor {
    pub(crate) fn new() -> Self {
        Self { plain: BytesMut::new(), compressed: BytesMut::from(&MAGIC[..]) }
    }

    fn compress_block(&mut self) {
        let plain = self.plain.split_to(self.plain.len().min(BLOCK_BYTES));
        let block = lz4_flex::block::compress(&plain);
        self.compressed.put_u32_le(block.len() as u32);
        self.compressed.put_u32_le(plain.len() as u32);
        self.compressed.put_slice(&block);
    }

    fn feed(&mut self, bytes: &[u8]) {
        self.plain.extend_from_slice(bytes);
        while self.plain.len() >= BLOCK_BYTES {
            self.compress_block();
        }
    }

    /// Consumes plain bytes, and returns the compressed bytes that are ready.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Bytes {
        self.feed(bytes);
        self.compressed.split().freeze()
    }

    /// Consumes the last plain bytes, and returns the remaining compressed bytes.
    pub(crate) fn finish(mut self, last: &[u8]) -> Bytes {
        self.feed(last);
        if !self.plain.is_empty() {
            self.compress_block();
        }
        self.compressed.freeze()
    }
}

/// A compressed object that is truncated or modified.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Damaged;

/// Decompresses an object if it is compressed, and otherwise passes it on.
#[derive(Default)]
pub(crate) struct Decompressor {
    /// `None` until the object's first bytes have arrived.
    is_compressed: Option<bool>,
    buffer: BytesMut,
}

impl Decompressor {
    /// Consumes stored bytes, and returns the plain bytes that are ready.
    pub(crate) fn push(&mut self, bytes: Bytes, is_end: bool) -> Result<Bytes, Damaged> {
        if self.is_compressed == Some(false) {
            return Ok(bytes);
        }
        self.buffer.extend_from_slice(&bytes);
        if self.is_compressed.is_none() {
            if self.buffer.len() < MAGIC.len() && !is_end {
                return Ok(Bytes::new());
            }
            if !*self.is_compressed.insert(self.buffer.starts_with(MAGIC)) {
                return Ok(self.buffer.split().freeze());
            }
            self.buffer.advance(MAGIC.len());
        }
        let mut plain = Vec::new();
        while let Some(mut header) = self.buffer.get(..BLOCK_HEADER_BYTES) {
            let (compressed_bytes, plain_bytes) =
                (header.get_u32_le() as usize, header.get_u32_le() as usize);
            if compressed_bytes > 2 * BLOCK_BYTES || plain_bytes > BLOCK_BYTES {
                return Err(Damaged);
            }
            let end = BLOCK_HEADER_BYTES + compressed_bytes;
            let Some(block) = self.buffer.get(BLOCK_HEADER_BYTES..end) else { break };
            let block = lz4_flex::block::decompress(block, plain_bytes).map_err(|_| Damaged)?;
            plain.extend_from_slice(&block);
            self.buffer.advance(end);
        }
        if is_end && !self.buffer.is_empty() { Err(Damaged) } else { Ok(plain.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(stored: &[u8], chunk: usize) -> Result<Vec<u8>, Damaged> {
        let mut decompressor = Decompressor::default();
        let chunks = stored.chunks(chunk).map(|bytes| (Bytes::copy_from_slice(bytes), false));
        let chunks = chunks.chain([(Bytes::new(), true)]);
        Ok(chunks
            .map(|(bytes, is_end)| decompressor.push(bytes, is_end))
            .collect::<Result<Vec<_>, _>>()?
            .concat())
    }

    #[test]
    fn compressed_and_plain_objects_are_read() {
        for length in [0, 5, BLOCK_BYTES, 2 * BLOCK_BYTES + 1] {
            let plain: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
            let mut compressor = Compressor::new();
            let stored = [compressor.push(&plain), compressor.finish(&[])].concat();
            assert!(stored.len() < 30 + length / 50, "{} of {length}", stored.len());
            assert!(read(&stored, 3) == Ok(plain.clone()) && read(&plain, 7) == Ok(plain), "{length}");
            assert!(length == 0 || read(&stored[..stored.len() - 1], 100) == Err(Damaged));
        }
        assert_eq!(
            read(b"PNLZ4\x01\0\0\x04\0\0\0\x03\0\0\0\x30abc", 5),
            Ok(b"abc".to_vec()),
            "the stored format"
        );
    }
}
