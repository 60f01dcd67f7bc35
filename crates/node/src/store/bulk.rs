//! Limits the elastic commands that a store has between their proposal and their reply, in one group.
//!
//! A group applies its log in order, so a regular command waits for every elastic one that is already there. Flow control protects
//! the stores, and lets 12 MiB of them through. This window keeps all but a few outside the log.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::error::ClusterError;

/// A larger window delays regular commands, and a smaller one slows a bulk load over a long round trip.
const WINDOW_BYTES: usize = 512 << 10;
/// A smaller command counts as this much, because applying it takes time too.
const COMMAND_BYTES_MIN: usize = 4 << 10;

#[derive(Debug)]
pub(super) struct BulkWindow(Semaphore);

impl Default for BulkWindow {
    fn default() -> Self {
        Self(Semaphore::new(WINDOW_BYTES))
    }
}

impl BulkWindow {
    /// Waits until a command fits, in the order of arrival. One that exceeds the window gets all of it.
    pub(super) async fn enter(
        &self,
        bytes: usize,
        timeout: Duration,
    ) -> Result<SemaphorePermit<'_>, ClusterError> {
        let bytes = bytes.clamp(COMMAND_BYTES_MIN, WINDOW_BYTES) as u32;
        let permit =
            tokio::time::timeout(timeout, self.0.acquire_many(bytes)).await.ok().and_then(Result::ok);
        permit.ok_or_else(|| {
            ClusterError::unavailable(&"the group has too many elastic commands; send fewer at a time")
        })
    }
}
