//! Reads files that have unreadable blocks.
//!
//! A disk, and a file system with checksums such as ZFS or btrfs, reports a damaged block with an error instead of
//! returning wrong bytes. This module turns such a block into garbage, so that one code path handles both.

use std::io;

use rustix::io::Errno;

/// The unit in which a device loses data.
const BLOCK_BYTES: u64 = 4096;
/// The bytes that stand in for an unreadable block. Zeros would pass for the end of the journal.
const GARBAGE: u8 = 0xa5;

/// Returns whether the error of a *read* reports a damaged block.
#[must_use]
pub fn is_unreadable(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
}

/// Fills `out` from the start of a file, with garbage for each unreadable block. `read_at` reads exactly the given range.
/// Returns whether all blocks were readable.
///
/// # Errors
/// Returns any other error of `read_at`.
pub fn read_around_damage(
    out: &mut [u8],
    read_at: impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<bool> {
    match read_at(0, out) {
        Err(error) if is_unreadable(&error) => {}
        read => return read.map(|()| true),
    }
    let mut is_readable = true;
    for (block, bytes) in (0..).zip(out.chunks_mut(BLOCK_BYTES as usize)) {
        match read_at(block * BLOCK_BYTES, bytes) {
            Err(error) if is_unreadable(&error) => {
                bytes.fill(GARBAGE);
                is_readable = false;
            }
            read => read?,
        }
    }
    Ok(is_readable)
}
