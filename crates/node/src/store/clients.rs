//! The client ids with which a store proposes commands for its application.

use std::sync::{Mutex, PoisonError};

use pontoon_raft_core::types::StoreId;

use super::entry::RequestId;
use crate::requests::proposals::unique_u64;

/// The last request ids of the clients that have no command in flight.
#[derive(Debug, Default)]
pub(super) struct Clients(Mutex<Vec<RequestId>>);

/// A client id, which returns to its pool when its command ends or is cancelled.
pub(super) struct Client<'a> {
    pool: &'a Clients,
    pub(super) id: RequestId,
}

impl Clients {
    /// Takes an idle client, or creates one, and gives it its next sequence number.
    pub(super) fn take(&self, store: StoreId) -> Client<'_> {
        let idle = self.0.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let last = idle.unwrap_or_else(|| RequestId { client: unique_u64(store), sequence: 0 });
        Client { pool: self, id: RequestId { sequence: last.sequence + 1, ..last } }
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        self.pool.0.lock().unwrap_or_else(PoisonError::into_inner).push(self.id);
    }
}
