//! Reads the entries that a checkpoint or a rewrite copies, and handles those that are damaged.
//!
//! A damaged entry must not block the copy, because all groups share the journal. It is recorded and copied
//! as a *placeholder*, which keeps its term, its size and its readable bytes, and fails every read.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use pontoon_platform::thread;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, LogIndex};

use super::Stopped;
use crate::codec;
use crate::index::EntryLocation;
use crate::state::Shared;

/// Total time for which one copy retries I/O errors, which may be transient. The caller of the store usually
/// compacts the entry much sooner.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Salvage {
    first_error_at: Option<Instant>,
    /// The entries that were copied as placeholders.
    pub(super) lost: BTreeSet<(GroupId, LogIndex)>,
}

impl Salvage {
    /// Returns the bytes to copy for the entry at `place`, or `None` if the entry is damaged and has left the
    /// log. The caller must then wait until the batch that removed it is durable.
    pub(super) fn entry(
        &mut self,
        shared: &Shared,
        (id, index, place): (GroupId, LogIndex, EntryLocation),
        read: impl Fn() -> io::Result<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>, Stopped> {
        loop {
            let (mut bytes, what, may_pass) = match read() {
                Ok(bytes) => match codec::checked_entry(&bytes, id, index) {
                    Ok(_) => return Ok(Some(bytes)),
                    Err(e) if e == codec::PLACEHOLDER => {
                        self.lost.insert((id, index));
                        return Ok(Some(bytes));
                    }
                    Err(e) => (bytes, e.to_string(), false),
                },
                Err(e) => (Vec::new(), e.to_string(), !super::is_damage(&e)),
            };
            let mut state = shared.lock();
            let group = state.groups.get(&id).filter(|group| group.place(index) == Some(place));
            let Some(term) = group.and_then(|group| group.term(index)) else { return Ok(None) };
            shared.entry_damaged(&mut state, id, index, &what, false);
            if state.stopping || state.failed.is_some() {
                return Err(Stopped);
            }
            if may_pass && self.first_error_at.get_or_insert_with(Instant::now).elapsed() < RETRY_TIMEOUT {
                // The journal grows meanwhile, which must not throttle the writes of other groups.
                state.kept_segments = state.segments.len().saturating_sub(shared.options.live_segments_max);
                drop(state);
                thread::sleep(RETRY_DELAY);
                continue;
            }
            drop(state);
            codec::make_placeholder(&mut bytes, id, index, term, place.shape);
            self.lost.insert((id, index));
            return Ok(Some(bytes));
        }
    }
}
