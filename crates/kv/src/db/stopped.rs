//! Reads the database of a stopped store, without changing its files.

use std::path::Path;
use std::sync::Arc;

use super::isolation::isolate;
use super::manifest::Manifest;
use super::segments::Segments;
use super::snapshot::{Layout, Snapshot, State};
use super::survey::Survey;
use super::table::Table;
use crate::error::StoreError;

const CACHE_BYTES: u64 = 32 << 20;
const OPEN_FILES_MAX: usize = 64;

/// Checks every page of the last checkpoint in `dir`. Returns a snapshot with a hole for each damaged page, and the
/// number of bytes checked.
pub(crate) fn read_stopped(dir: &Path, layout: Layout) -> Result<(Snapshot, u64), StoreError> {
    let manifest = Manifest::read(dir)?;
    let segments = Segments::new(dir, CACHE_BYTES, OPEN_FILES_MAX, manifest.next_segment);
    let mut state = State::new(manifest.roots, manifest.holes, Arc::default(), segments, layout);
    let (bytes, bad) = Survey::of_tables(&Table::ALL).step(&state, u64::MAX)?;
    for page in bad {
        isolate(&mut state, &page, &mut Vec::new())?;
    }
    // The ranges of a hole are exact only once its neighbours are isolated too.
    let mut holes = state.holes.0.clone();
    holes.iter_mut().for_each(|hole| state.narrow(hole));
    Arc::make_mut(&mut state.holes).0 = holes;
    Ok((Snapshot(Arc::new(state)), bytes))
}
