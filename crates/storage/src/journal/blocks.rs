//! A block-aligned write buffer for journal records.

/// Size and alignment of journal writes. It is a multiple of all common disk and file system block sizes, so
/// writes can use direct I/O; see [`RealDisk`](crate::disk::RealDisk).
pub(crate) const BLOCK: usize = 4096;

/// The buffer for one journal write, aligned in memory to [`BLOCK`]. It holds the used part of the block in
/// which the previous record ended, then the new record, then zeroes up to the next block boundary.
///
/// The used part of the first block is rewritten with identical bytes, so a disk with atomic sector writes
/// cannot lose it.
#[derive(Debug, Default)]
pub(crate) struct Blocks {
    bytes: Vec<u8>,
    /// Offset in `bytes` of the first block-aligned memory address, as direct I/O requires.
    start: usize,
    /// The bytes already on disk in the block where the next record starts.
    tail: Vec<u8>,
}

impl Blocks {
    /// Creates a buffer for appending to a partly filled disk block. `tail` is the data already in that
    /// block.
    pub(crate) fn after(tail: Vec<u8>) -> Self {
        debug_assert!(tail.len() < BLOCK);
        Self { tail, ..Self::default() }
    }

    /// Starts assembling a journal write, and reserves buffer space for `len` new bytes.
    pub(crate) fn begin(&mut self, len: usize) {
        self.bytes.clear();
        self.bytes.reserve(BLOCK + (self.tail.len() + len).next_multiple_of(BLOCK));
        self.start = self.bytes.as_ptr().align_offset(BLOCK);
        self.bytes.resize(self.start, 0);
        self.bytes.extend_from_slice(&self.tail);
    }

    /// Appends `bytes` to the journal write that is being assembled.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        debug_assert!(
            bytes.len() <= self.bytes.capacity() - self.bytes.len(),
            "more bytes pushed than `begin` reserved"
        );
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the new bytes of the journal write that is being assembled: those pushed since `begin`.
    pub(crate) fn pushed(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start + self.tail.len()..]
    }

    /// Pads to a block boundary. Returns the bytes to write and the offset of the new record within them.
    pub(crate) fn whole(&mut self) -> (&[u8], usize) {
        let len = (self.bytes.len() - self.start).next_multiple_of(BLOCK);
        self.bytes.resize(self.start + len, 0);
        (&self.bytes[self.start..], self.tail.len())
    }

    /// Finishes a write. The next record starts `stride` bytes after the start of this one. Frees the buffer
    /// if its capacity exceeds `keep`.
    pub(crate) fn written(&mut self, stride: usize, keep: usize) {
        let next = self.tail.len() + stride;
        let from = self.start + next / BLOCK * BLOCK;
        self.tail.clear();
        self.tail.extend_from_slice(&self.bytes[from..from + next % BLOCK]);
        if self.bytes.capacity() > keep {
            self.bytes = Vec::new();
        }
    }

    /// Makes the next record start at a block boundary.
    pub(crate) fn at_begin_of_block(&mut self) {
        self.tail.clear();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Every write is aligned, and the file holds each record at its offset, with only zeroes after the
        /// last one.
        #[test]
        fn a_file_written_in_blocks_holds_the_records(
            strides in proptest::collection::vec(1usize..3 * BLOCK, 1..20),
            begin in 0..BLOCK,
            keep in prop_oneof![Just(0), Just(usize::MAX)],
        ) {
            let mut file = vec![9; begin];
            let mut wanted = file.clone();
            let mut blocks = Blocks::after(file.clone());
            let mut offset = begin;
            for (n, stride) in strides.into_iter().enumerate() {
                let record = vec![n as u8 + 1; stride];
                wanted.extend_from_slice(&record);
                // Like the journal, push an end marker that the next record overwrites.
                blocks.begin(stride + 8);
                blocks.push(&record);
                blocks.push(&[0; 8]);
                blocks.pushed()[0] = n as u8 + 1;
                let (bytes, before) = blocks.whole();
                let at = offset - before;
                prop_assert_eq!(at % BLOCK, 0);
                prop_assert_eq!(bytes.len() % BLOCK, 0);
                prop_assert_eq!(bytes.as_ptr().align_offset(BLOCK), 0);
                file.resize(at + bytes.len(), 0xff);
                file[at..].copy_from_slice(bytes);
                blocks.written(stride, keep);
                offset += stride;
                prop_assert_eq!(&file[..offset], &wanted[..]);
                prop_assert!(file[offset..].iter().all(|b| *b == 0));
            }
        }
    }
}
