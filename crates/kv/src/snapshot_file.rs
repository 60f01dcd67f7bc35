//! The framing of a snapshot file: its contents, zero padding up to a whole number of blocks, and the SHA-256 of both.

use std::io::{self, Write};

use ring::digest::{Context, SHA256};

/// The length of a snapshot file without its checksum is a multiple of this.
pub const BLOCK_BYTES: u64 = 512;

/// A writer that frames its input as a snapshot file.
pub struct SnapshotWriter<W> {
    out: W,
    written_bytes: u64,
    checksum: Context,
}

impl<W> std::fmt::Debug for SnapshotWriter<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotWriter").field("written_bytes", &self.written_bytes).finish_non_exhaustive()
    }
}

impl<W: Write> SnapshotWriter<W> {
    /// Starts a snapshot file in `out`.
    pub fn new(out: W) -> Self {
        Self { out, written_bytes: 0, checksum: Context::new(&SHA256) }
    }

    /// Writes the padding and the checksum.
    ///
    /// # Errors
    /// The underlying writer fails.
    pub fn finish(mut self) -> io::Result<()> {
        let trailer = self.trailer();
        self.out.write_all(&trailer)
    }

    /// Accounts for contents that the caller delivers itself.
    pub(crate) fn record(&mut self, bytes: &[u8]) {
        self.checksum.update(bytes);
        self.written_bytes += bytes.len() as u64;
    }

    /// Returns the padding and the checksum that end the file after the contents so far.
    pub(crate) fn trailer(&self) -> Vec<u8> {
        let mut trailer =
            vec![0; (self.written_bytes.next_multiple_of(BLOCK_BYTES) - self.written_bytes) as usize];
        let mut checksum = self.checksum.clone();
        checksum.update(&trailer);
        trailer.extend_from_slice(checksum.finish().as_ref());
        trailer
    }
}

impl<W: Write> Write for SnapshotWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.record(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_covers_the_contents_and_their_padding() {
        for (length, padded) in [(1, 512), (512, 512), (513, 1024)] {
            let (mut file, mut expected) = (Vec::new(), vec![7; length]);
            let mut writer = SnapshotWriter::new(&mut file);
            writer.write_all(&expected).expect("in memory");
            writer.finish().expect("in memory");
            expected.resize(padded, 0);
            let checksum = ring::digest::digest(&SHA256, &expected);
            assert_eq!(file, [&expected[..], checksum.as_ref()].concat());
        }
    }
}
