//! A keyspace in the file format of `pontoon keyspace save`: its encoded snapshot, zero padding up to a
//! multiple of 512 bytes, and a SHA-256 checksum.

use std::io;

use bytes::Bytes;
use pontoon_node::state_machine::SnapshotReader;
use ring::digest::{Context, SHA256};

use crate::error::StoreError;
use crate::mvcc::state::Keyspace;

const BLOCK_BYTES: u64 = 512;

/// A reader that streams one snapshot of a keyspace in the format of `pontoon keyspace save`.
pub struct SavedState {
    image: Box<dyn SnapshotReader>,
    /// The running SHA-256. `None` after the checksum has been returned.
    sum: Option<Context>,
    bytes: u64,
}

impl std::fmt::Debug for SavedState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SavedState").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl SavedState {
    /// Returns the next bytes, or `None` at the end.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(&mut self) -> io::Result<Option<Bytes>> {
        let Some(mut sum) = self.sum.take() else { return Ok(None) };
        if let Some(bytes) = self.image.read()? {
            sum.update(&bytes);
            self.bytes += bytes.len() as u64;
            self.sum = Some(sum);
            return Ok(Some(bytes));
        }
        let mut end = vec![0; (self.bytes.next_multiple_of(BLOCK_BYTES) - self.bytes) as usize];
        sum.update(&end);
        end.extend_from_slice(sum.finish().as_ref());
        Ok(Some(end.into()))
    }
}

impl Keyspace {
    /// Takes a snapshot of the applied state. The caller checks permissions.
    ///
    /// # Errors
    /// The engine fails, or this replica lost its state and has not fetched it again yet.
    pub fn saved(&self) -> Result<SavedState, StoreError> {
        Ok(SavedState { image: Box::new(self.image()?), sum: Some(Context::new(&SHA256)), bytes: 0 })
    }

    /// Whether the keyspace's own authentication (`etcdctl auth enable`) is on.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.control().auth.is_enabled()
    }
}
