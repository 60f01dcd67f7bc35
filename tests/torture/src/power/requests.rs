//! The part of the FUSE protocol that stores need: opcodes, and the layout of requests and responses (`linux/fuse.h`,
//! version 7.31). The code assumes a little-endian machine.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use rustix::io::Errno;

pub(super) const LOOKUP: u32 = 1;
pub(super) const FORGET: u32 = 2;
pub(super) const GETATTR: u32 = 3;
pub(super) const SETATTR: u32 = 4;
pub(super) const MKDIR: u32 = 9;
pub(super) const UNLINK: u32 = 10;
pub(super) const RMDIR: u32 = 11;
pub(super) const RENAME: u32 = 12;
pub(super) const OPEN: u32 = 14;
pub(super) const READ: u32 = 15;
pub(super) const WRITE: u32 = 16;
pub(super) const STATFS: u32 = 17;
pub(super) const RELEASE: u32 = 18;
pub(super) const FSYNC: u32 = 20;
pub(super) const FLUSH: u32 = 25;
pub(super) const INIT: u32 = 26;
pub(super) const OPENDIR: u32 = 27;
pub(super) const READDIR: u32 = 28;
pub(super) const RELEASEDIR: u32 = 29;
pub(super) const FSYNCDIR: u32 = 30;
pub(super) const CREATE: u32 = 35;
pub(super) const INTERRUPT: u32 = 36;
pub(super) const BATCH_FORGET: u32 = 42;
pub(super) const RENAME2: u32 = 45;

/// The flags of a FUSE `SETATTR` request that say which attributes it changes.
pub(super) const SET_MODE: u32 = 1;
pub(super) const SET_SIZE: u32 = 1 << 3;

const VERSION: (u32, u32) = (7, 31);
/// The largest FUSE write, in bytes. The kernel supports this size without further negotiation.
const WRITE_BYTES_MAX: u32 = 128 << 10;
/// The `INIT` flag that allows writes longer than a page.
const BIG_WRITES: u32 = 1 << 5;
const HEADER_BYTES: usize = 40;
/// The maximum size of a FUSE request.
pub(super) const REQUEST_BYTES_MAX: usize = WRITE_BYTES_MAX as usize + 4096;

/// One FUSE request from the kernel.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) what: u32,
    /// The id that the response must repeat.
    pub(super) unique: u64,
    pub(super) node: u64,
    body: Vec<u8>,
}

impl Request {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let head = Self { what: 0, unique: 0, node: 0, body: bytes.get(..HEADER_BYTES)?.to_vec() };
        Some(Self {
            what: head.u32(4),
            unique: head.u64(8),
            node: head.u64(16),
            body: bytes[HEADER_BYTES..].to_vec(),
        })
    }

    /// Whether the kernel expects no response.
    pub(super) fn is_silent(&self) -> bool {
        matches!(self.what, FORGET | BATCH_FORGET | INTERRUPT)
    }

    /// Returns `N` bytes of the request's body from offset `at`, or zeros if the body is too short. The
    /// kernel is trusted to send complete requests.
    fn bytes<const N: usize>(&self, at: usize) -> [u8; N] {
        self.body.get(at..at + N).and_then(|bytes| bytes.try_into().ok()).unwrap_or([0; N])
    }

    pub(super) fn u32(&self, at: usize) -> u32 {
        u32::from_le_bytes(self.bytes(at))
    }

    pub(super) fn u64(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.bytes(at))
    }

    /// The request's body from offset `at` on.
    pub(super) fn rest(&self, at: usize) -> &[u8] {
        self.body.get(at..).unwrap_or_default()
    }

    /// The NUL-terminated names from offset `at` on.
    pub(super) fn names(&self, at: usize) -> impl Iterator<Item = OsString> + '_ {
        self.rest(at).split(|byte| *byte == 0).map(|name| OsStr::from_bytes(name).to_owned())
    }

    /// The file name at offset `at` of the request's body.
    pub(super) fn name(&self, at: usize) -> Result<OsString, Errno> {
        self.names(at).next().ok_or(Errno::INVAL)
    }
}

/// The body of a response.
#[derive(Debug, Default)]
pub(super) struct Answer(pub(super) Vec<u8>);

impl Answer {
    pub(super) fn u32(mut self, numbers: &[u32]) -> Self {
        self.0.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
        self
    }

    pub(super) fn u64(mut self, numbers: &[u64]) -> Self {
        self.0.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
        self
    }

    /// The response to `INIT`.
    pub(super) fn init() -> Self {
        let limits = [16 | 12 << 16, WRITE_BYTES_MAX, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        Self::default().u32(&[VERSION.0, VERSION.1, WRITE_BYTES_MAX, BIG_WRITES]).u32(&limits)
    }

    /// The response to `STATFS`, with the total and the free number of blocks.
    pub(super) fn statfs(blocks: u64, free: u64) -> Self {
        Self::default()
            .u64(&[blocks, free, free, blocks, blocks])
            .u32(&[4096, 255, 4096, 0, 0, 0, 0, 0, 0, 0])
    }

    /// The response to opening a file or directory.
    pub(super) fn opened(self, handle: u64) -> Self {
        self.u64(&[handle]).u32(&[0, 0])
    }

    /// Appends a directory entry if it fits. `next` is the offset of the following entry.
    pub(super) fn push_name(
        &mut self,
        node: u64,
        next: u64,
        mode: u32,
        name: &OsStr,
        bytes_max: usize,
    ) -> bool {
        let length = 24 + name.len().next_multiple_of(8);
        if self.0.len() + length > bytes_max {
            return false;
        }
        let end = self.0.len() + length;
        let kind = mode >> 12;
        let entry =
            std::mem::take(self).u64(&[node, next]).u32(&[u32::try_from(name.len()).unwrap_or(0), kind]);
        self.0 = entry.0;
        self.0.extend_from_slice(name.as_bytes());
        self.0.resize(end, 0);
        true
    }

    /// Encodes a response with its header.
    pub(super) fn seal(unique: u64, result: Result<Self, Errno>) -> Vec<u8> {
        let (error, body) = match result {
            Ok(answer) => (0, answer.0),
            Err(error) => (-error.raw_os_error(), Vec::new()),
        };
        let bytes = u32::try_from(16 + body.len()).unwrap_or(u32::MAX);
        let mut sealed = Self::default().u32(&[bytes, error.cast_unsigned()]).u64(&[unique]).0;
        sealed.extend(body);
        sealed
    }
}
