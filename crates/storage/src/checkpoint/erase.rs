//! The checkpoint thread's first and last step of an [erasure](crate::erasure). Ordinary checkpoints do the work in between.

use std::io;

use pontoon_platform::time::Instant;

use super::{Failure, rewrite};
use crate::cold;
use crate::erasure::{Erasure, has_space};
use crate::state::Shared;

/// Rewrites the cold tier, and then outdates all segment files. Checkpoints copy only live entries, so the new cold tier
/// stays clean.
pub(super) fn begin(shared: &Shared) -> Result<(), Failure> {
    let urgent_at = {
        let mut state = shared.lock();
        let Erasure::Requested { urgent_at } = state.erasure else { return Ok(()) };
        state.erasure = Erasure::Cold { urgent_at };
        urgent_at
    };
    let generation = shared.cold.generation();
    if shared.disk.free_bytes().is_ok_and(|free| has_space(&shared.options, free)) {
        rewrite::if_space_allows(shared)?;
    }
    let is_rewritten = shared.cold.generation() > generation;
    let mut state = shared.lock();
    // The caller may have begun another erasure meanwhile.
    if state.erasure == (Erasure::Cold { urgent_at }) {
        state.erasure = match is_rewritten {
            true => Erasure::Journal { urgent_at, began: Instant::now(), first_file: state.next_file },
            false => Erasure::Stopped,
        };
    }
    Ok(())
}

/// Ends an erasure whose outdated segments are all out of use.
pub(super) fn finish(shared: &Shared) {
    let erasure = shared.lock().erasure;
    let outcome = remove_leftovers(shared, erasure).map_or_else(
        |error| {
            tracing::warn!(%error, "cannot remove an old file of the log");
            Erasure::Stopped
        },
        |()| Erasure::Done,
    );
    let mut state = shared.lock();
    if state.erasure == erasure && matches!(erasure, Erasure::Journal { .. }) {
        state.erasure = outcome;
    }
}

/// Removes the files whose removal has failed, or is not durable yet. Other code only logs such failures.
fn remove_leftovers(shared: &Shared, erasure: Erasure) -> io::Result<()> {
    let (disk, place, current) = (&shared.disk, &shared.cold.place, shared.cold.generation());
    for generation in place.generations()?.into_iter().filter(|generation| *generation != current) {
        place.remove(generation)?;
    }
    for name in disk.list()? {
        if erasure.outdates_file(&name) || cold::outline::is_of_other_generation(&name, current) {
            match disk.remove(&name) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }
    disk.sync_names()
}
