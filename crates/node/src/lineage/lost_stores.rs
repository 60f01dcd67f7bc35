//! Stores that were declared lost in a recovery from quorum loss.
//!
//! A recovered store must reject them before it opens a group, but the registry is updated only once the meta group
//! has a leader again. In that window, returning stores that form the old majority could elect a leader under the old
//! configuration and overwrite the recovered data. The recovery therefore records them in the data directory, and
//! they are rejected permanently from the first handshake, like removed stores.

use std::collections::BTreeSet;

use bytes::{Buf as _, BufMut as _};
use pontoon_raft_core::types::StoreId;
use pontoon_storage::{LogStore, NoteError};

use super::LineageError;

const NOTE: &str = "given-up";
const RECORD_VERSION: u8 = 1;

/// The reason with which the handshake of a store that was declared lost is rejected.
pub(crate) const REASON: &str = "it was given up for lost when its cluster was recovered without it";

/// Durably records that these stores must never be accepted again.
///
/// # Errors
/// The record cannot be read or written.
pub(crate) fn give_up_stores(log: &LogStore, stores: &BTreeSet<StoreId>) -> Result<(), LineageError> {
    let mut all = read(log)?;
    let before = all.len();
    all.extend(stores);
    if all.len() == before {
        return Ok(());
    }
    let mut note = vec![RECORD_VERSION];
    all.iter().for_each(|store| note.put_u64_le(store.0));
    write(log, &note)?;
    Ok(())
}

fn write(log: &LogStore, note: &[u8]) -> Result<(), NoteError> {
    log.put_note(NOTE, note)
}

/// Returns the stores that were declared lost.
pub(super) fn read(log: &LogStore) -> Result<BTreeSet<StoreId>, LineageError> {
    let Some(note) = log.note(NOTE) else { return Ok(BTreeSet::new()) };
    let mut bytes = &note[..];
    if bytes.len() % 8 != 1 || bytes.get_u8() != RECORD_VERSION {
        return Err(LineageError::Unreadable { key: NOTE.to_owned() });
    }
    let mut stores = BTreeSet::new();
    while bytes.has_remaining() {
        stores.insert(StoreId(bytes.get_u64_le()));
    }
    Ok(stores)
}
