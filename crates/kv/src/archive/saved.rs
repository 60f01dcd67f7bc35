//! A keyspace in the file format of `pontoon keyspace save`: its encoded snapshot, zero padding up to a
//! multiple of 512 bytes, and a SHA-256 checksum.

use std::io;

use bytes::Bytes;

use super::{Cut, Shipment};
use crate::error::StoreError;
use crate::mvcc::state::Keyspace;
use crate::snapshot_file::SnapshotWriter;

/// A reader that streams one snapshot of a keyspace in the format of `pontoon keyspace save`.
pub struct SavedState {
    image: Shipment,
    /// `None` after the checksum has been returned.
    file: Option<SnapshotWriter<io::Sink>>,
}

impl std::fmt::Debug for SavedState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SavedState").field("file", &self.file).finish_non_exhaustive()
    }
}

impl SavedState {
    /// Returns the next bytes, or `None` at the end.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(&mut self) -> io::Result<Option<Bytes>> {
        let Some(mut file) = self.file.take() else { return Ok(None) };
        let Some(bytes) = self.image.read()? else { return Ok(Some(file.trailer().into())) };
        file.record(&bytes);
        self.file = Some(file);
        Ok(Some(bytes))
    }
}

impl Cut {
    /// Returns the snapshot in the format of `pontoon keyspace save`.
    #[must_use]
    pub fn saved(&self) -> SavedState {
        SavedState { image: self.image(), file: Some(SnapshotWriter::new(io::sink())) }
    }
}

impl Keyspace {
    /// Takes a snapshot of the applied state. The caller checks permissions.
    ///
    /// # Errors
    /// The engine fails, or this replica lost its state and has not fetched it again yet.
    pub fn saved(&self) -> Result<SavedState, StoreError> {
        Ok(self.unchecked_cut()?.saved())
    }

    /// Whether the keyspace's own authentication (`etcdctl auth enable`) is on.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.control().auth.is_enabled()
    }
}
