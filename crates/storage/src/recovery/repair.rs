//! Repairs a directory that recovery has rejected, as long as every vote, term and log position has an intact copy
//! ([`Options::repair`]). Recovery validates the directory again after each step.
//!
//! A step only adds files, or replaces them atomically. A new `HEADER` or `MARKER` stays in memory until recovery
//! finishes.

use std::io;
use std::sync::Arc;

use pontoon_raft_core::types::{GroupId, LogIndex};

use super::replay::Replay;
use super::scan::Files;
use super::{Loaded, Observer};
use crate::cold::contents::Contents;
use crate::cold::outline::Outline;
use crate::cold::tier::{self, ColdLocation};
use crate::config::Options;
use crate::disk::Disk;
use crate::error::{OpenError, is_damage};
use crate::metadata::header::{self, Header};
use crate::metadata::marker::{self, Marker};

mod journal;
mod rebuilt_marker;

/// The repairs of one recovery.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    /// Each damaged file, with its repair.
    pub(crate) files: Vec<(String, &'static str)>,
    /// The entries that became placeholders.
    pub(crate) entries: Vec<(GroupId, LogIndex)>,
    /// Whether the journal has lost its end, and no outline shows how many records it had.
    pub(crate) is_end_unknown: bool,
}

struct Repair<'a> {
    disk: &'a dyn Disk,
    place: ColdLocation,
    marker: Marker,
    done: Repairs,
}

/// Loads an existing store. With [`Options::repair`], repairs it as far as necessary.
pub(crate) fn run(
    disk: &Arc<dyn Disk>,
    options: &Options,
    observer: &mut dyn Observer,
) -> Result<(Loaded, Repairs), OpenError> {
    let place = ColdLocation::new(Arc::clone(disk), options.cold_cache_bytes);
    let may_repair = |error: &OpenError| options.repair && error.is_damage();
    let mut done = Repairs::default();
    let header = match super::read_header(&**disk, options) {
        Err(error) if may_repair(&error) => {
            done.files.push((header::FILE.to_owned(), "restored from its copy"));
            Some(Header::read_file(&**disk, header::COPY).ok().flatten().ok_or(error)?)
        }
        header => header?,
    };
    let marker = super::read_marker(&**disk)
        .and_then(|marker| marker.ok_or_else(|| super::no_marker(&**disk, header.is_some())));
    let marker = match marker {
        Err(error) if may_repair(&error) => {
            done.files.push((marker::FILE.to_owned(), "rebuilt from the other files"));
            let rebuilt = rebuilt_marker::of(&**disk, &place);
            rebuilt.map_err(OpenError::io("repair", disk.place()))?.ok_or(error)?
        }
        marker => marker?,
    };
    let mut repair = Repair { disk: &**disk, place, marker, done };
    let mut load = |marker: &Marker| super::load(disk, options, header.clone(), marker.clone(), observer);
    let mut loaded = load(&repair.marker);
    for step in [Repair::journal, Repair::cold] {
        let error = loaded.as_ref().map_or_else(Some, |loaded| loaded.replayed.as_ref().err());
        if !error.is_some_and(may_repair) {
            break;
        }
        // sled must be closed before a step opens it.
        drop(loaded);
        match step(&mut repair) {
            // The damage may be repairable, so the caller must not conclude that data is lost.
            Err(error) if !is_damage(&error) => return Err(OpenError::io("repair", disk.place())(error)),
            _ => loaded = load(&repair.marker),
        }
    }
    Ok((loaded?, repair.done))
}

impl Repair<'_> {
    fn repaired(&mut self, file: &str, how: &'static str) {
        self.done.files.push((file.to_owned(), how));
    }

    /// Replaces a damaged cold tier with a new generation, which comes from its outline.
    fn cold(&mut self) -> io::Result<()> {
        let Ok(files) = Files::read(self.disk, &self.marker) else { return Ok(()) };
        match super::load_cold(&self.place, &self.marker, &files, &mut Replay::default()) {
            Err(error) if error.is_damage() && self.marker.cold_has_digest => {}
            _ => return Ok(()),
        }
        let (from, to) = (self.marker.cold_generation, self.marker.cold_generation + 1);
        let Some(outline) = Outline::open(self.disk, self.marker.journal, from) else { return Ok(()) };
        if self.place.generations()?.contains(&to) {
            self.place.remove(to)?;
        }
        let remains = super::open_cold(&self.place, from, true).ok();
        let (cold, mut contents) = (self.place.open(to)?, Contents::default());
        outline.restore(remains.as_deref(), |changes| {
            contents = tier::apply_to(&*cold, contents, changes)?;
            Ok(())
        })?;
        cold.sync()?;
        self.disk.sync_names()?;
        self.marker.cold_generation = to;
        self.repaired(&self.place.name(from), "rebuilt from its outline");
        Ok(())
    }
}
