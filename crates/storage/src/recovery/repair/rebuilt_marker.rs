//! Rebuilds a lost `MARKER` from the other files. Only that file could show that the journal's end is complete, so the store
//! starts in doubt.

use std::io;

use crate::cold::tier::ColdLocation;
use crate::disk::Disk;
use crate::journal::outline::Outline;
use crate::journal::segment::{self, Start};
use crate::metadata::marker::{self, Marker};
use crate::{codec, cold};

/// Returns `None` if the other files do not show where the journal starts. Recovery must validate the result.
pub(super) fn of(disk: &dyn Disk, place: &ColdLocation) -> io::Result<Option<Marker>> {
    let mut segments = Vec::new();
    for name in segment::names(disk)? {
        let Start { header, first } = Start::read(&*disk.open(&name)?)?;
        if let segment::Header::Good { journal, id, .. } = header
            && let Some(id) = segment::id(id)
        {
            segments.push((id, journal, first.map(|head| head.first_batch)));
        }
    }
    segments.sort_unstable();
    // Start at the oldest of the newest consecutive segments. Replaying one that a checkpoint has freed is
    // harmless, as after a crash during that checkpoint.
    let run = segments.chunk_by(|a, b| a.0 + 1 == b.0).next_back().unwrap_or_default();
    let Some(&(mut start_segment, journal, mut start_batch)) =
        run.iter().find(|(.., first)| first.is_some()).or_else(|| run.first())
    else {
        return Ok(None);
    };
    // A segment that still has an outline is needed, even if its file is damaged too.
    let outlined = |id| Outline::read(disk, journal, id)?.records().next().map(|first| first.first_batch);
    start_batch = start_batch.or_else(|| outlined(start_segment));
    while let Some(first_batch) = outlined(start_segment.saturating_sub(1)).filter(|_| start_segment > 1) {
        (start_segment, start_batch) = (start_segment - 1, Some(first_batch));
    }
    let mut generations = place.generations()?;
    generations.sort_unstable();
    let Some((start_batch, &cold_generation)) = start_batch.zip(generations.first()) else { return Ok(None) };
    // A newer generation may be unfinished. The oldest one is valid unless a checkpoint has followed the rewrite, which
    // takes one checkpoint number itself.
    let checkpoint_of = |generation: &u64| {
        cold::decode_number(&place.open(*generation).ok()?.get(&cold::checkpoint_key()).ok()??).ok()
    };
    Ok(Some(Marker {
        journal,
        start_segment,
        start_batch: start_batch.clamp(1, codec::INDEX_MAX),
        checkpoint: generations[1..].iter().filter_map(checkpoint_of).max().unwrap_or(0).saturating_sub(1),
        reached: 0,
        clean: false,
        doubt: true,
        cold_generation,
        cold_has_digest: true,
        format: marker::FORMAT,
    }))
}
