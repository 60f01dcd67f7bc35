//! Repairs a directory that recovery has rejected, as long as every vote, term and log position has an intact copy
//! ([`Options::repair`]). Recovery then validates the directory again.
//!
//! A new `MARKER` is written only after the whole directory has been validated against it.

use std::io;
use std::sync::Arc;

use pontoon_raft_core::types::{GroupId, LogIndex};

use super::Recovered;
use super::replay::Replay;
use super::scan::{self, Files};
use crate::codec;
use crate::cold::contents::Contents;
use crate::cold::outline::Outline;
use crate::cold::tier::{self, ColdLocation};
use crate::config::Options;
use crate::disk::{self, Disk};
use crate::error::{OpenError, is_damage};
use crate::journal::record::{HEAD_BYTES, Head};
use crate::journal::segment::{self, RECORDS_AT};
use crate::metadata::header::{self, Header};
use crate::metadata::marker::{self, Marker, Unreadable};
use crate::reader;

mod journal;
mod outlined;

/// The size above which a metadata file is not searched for a flipped bit. A `HEADER` is always smaller.
const METADATA_BYTES_MAX: u64 = 4 << 10;

struct Repair<'a> {
    disk: &'a dyn Disk,
    place: ColdLocation,
    /// Number of repairs so far.
    count: u64,
    /// The entries that stay damaged in a record that was repaired around them.
    entries: Vec<(GroupId, LogIndex)>,
    /// An error of the file system that has kept a step from finishing.
    obstacle: Option<io::Error>,
}

/// Opens a store, and repairs it first if that is necessary and allowed.
pub(crate) fn open(disk: &Arc<dyn Disk>, options: &Options) -> Result<Recovered, OpenError> {
    let recover = || super::open(Arc::clone(disk), options.clone());
    if !options.repair {
        return recover();
    }
    let place = ColdLocation::new(Arc::clone(disk), options.cold_cache_bytes);
    let mut repair = Repair { disk: &**disk, place, count: 0, entries: Vec::new(), obstacle: None };
    // Recovery takes a directory without `HEADER` for an uninitialised one, so this step always runs.
    repair.attempt(Repair::header);
    let mut opened = recover();
    for step in [Repair::marker, Repair::journal, Repair::outlined_records, Repair::cold, Repair::end] {
        match &opened {
            Ok(_) | Err(OpenError::NewerFormat { .. } | OpenError::Foreign { .. }) => break,
            Err(_) if repair.attempt(step) => opened = recover(),
            Err(_) => {}
        }
    }
    let recovered = match (opened, repair.obstacle) {
        (
            Err(error @ (OpenError::Io { .. } | OpenError::NewerFormat { .. } | OpenError::Foreign { .. })),
            _,
        ) => {
            return Err(error);
        }
        // The damage may be repairable, so the caller must not conclude that data is lost.
        (Err(_), Some(source)) => return Err(OpenError::io("repair", disk.place())(source)),
        (opened, _) => opened?,
    };
    let shared = &recovered.shared;
    for (group, index) in repair.entries {
        // A later batch may have replaced the entry.
        if reader::read_with_retries(shared, group, index..index.next(), 0).is_err() {
            shared.entry_damaged(&mut shared.lock(), group, index, codec::PLACEHOLDER.0, true);
        }
    }
    let mut state = shared.lock();
    state.damage.found = state.damage.found.max(repair.count);
    drop(state);
    Ok(recovered)
}

/// Converts the error of validating a repair, which is damage unless the file system has failed.
fn rejection(error: OpenError) -> io::Error {
    match error {
        OpenError::Io { source, .. } => source,
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}

/// Returns whether an error of a step comes from the file system, so that another attempt may succeed.
fn is_obstacle(error: &io::Error) -> bool {
    !is_damage(error) && !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::Unsupported)
}

impl Repair<'_> {
    /// Runs a step, and returns whether it repaired something.
    fn attempt(&mut self, step: fn(&mut Self) -> io::Result<()>) -> bool {
        let before = self.count;
        if let Err(error) = step(self) {
            tracing::warn!(%error, "cannot repair the log");
            if is_obstacle(&error) {
                self.obstacle = Some(error);
            }
        }
        self.count > before
    }

    fn repaired(&mut self, file: &str, how: &str) {
        self.count += 1;
        tracing::warn!(file, how, "repaired a damaged file of the log");
    }

    /// Corrects a single flipped bit in a checksummed file. Returns whether it did.
    fn correct_file(&mut self, name: &str) -> io::Result<bool> {
        let Ok(Some(mut bytes)) = disk::read_small(self.disk, name, METADATA_BYTES_MAX) else {
            return Ok(false);
        };
        let is_corrected = codec::correct_bit(&mut bytes, |bytes| codec::strip_checksum(bytes).is_ok());
        if is_corrected {
            disk::replace_small(self.disk, name, &bytes)?;
            self.repaired(name, "corrected a flipped bit");
        }
        Ok(is_corrected)
    }

    fn segment_names(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.list()?.into_iter().filter(|name| segment::file_number(name).is_some()).collect())
    }

    /// Restores `HEADER` from its copy, or the copy from `HEADER`.
    fn header(&mut self) -> io::Result<()> {
        match (Header::read(self.disk), Header::read_file(self.disk, header::COPY)) {
            (Ok(Some(own)), Ok(Some(copy))) if own == copy => {}
            (Ok(Some(own)), _) => disk::replace_small(self.disk, header::COPY, &own.encode())?,
            (Err(OpenError::NewerFormat { .. }), _) => {}
            // A copy without a journal is left over from a directory that was emptied.
            (_, Ok(Some(copy))) if !self.segment_names()?.is_empty() => {
                copy.write(self.disk, false)?;
                self.repaired(header::FILE, "restored it from its copy");
            }
            (Err(_), _) => drop(self.correct_file(header::FILE)?),
            (Ok(None), _) => {}
        }
        Ok(())
    }

    /// Rebuilds `MARKER` from the other files. Only that file could show that the journal's tail is complete,
    /// so the store starts in doubt.
    fn marker(&mut self) -> io::Result<()> {
        match Marker::read(self.disk) {
            Ok(Some(_)) | Err(Unreadable::Newer(_)) => return Ok(()),
            Err(Unreadable::Io(e)) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            _ if self.correct_file(marker::FILE)? => return Ok(()),
            _ => {}
        }
        // Of two generations, either one may be the current one.
        let [cold_generation] = self.place.generations()?[..] else { return Ok(()) };
        let mut segments = Vec::new();
        for name in self.segment_names()? {
            let file = self.disk.open(&name)?;
            if let segment::Header::Good { journal, id, .. } = segment::read_header(&*file)?
                && let Some(id) = segment::id(id)
            {
                let mut head = [0; HEAD_BYTES];
                file.read_at(RECORDS_AT, &mut head)?;
                segments.push((id, journal, head));
            }
        }
        segments.sort_unstable();
        // Start at the oldest of the newest consecutive segments. Replaying one that a checkpoint has freed is
        // harmless, as after a crash during that checkpoint.
        let run = segments.chunk_by(|a, b| a.0 + 1 == b.0).next_back().unwrap_or_default();
        let Some((start_segment, journal, head)) = run.iter().find(|(.., head)| *head != [0; HEAD_BYTES])
        else {
            return Ok(());
        };
        let Some(head) = Head::decode(head) else { return Ok(()) };
        let marker = Marker {
            journal: *journal,
            start_segment: *start_segment,
            start_batch: head.first_batch.clamp(1, codec::INDEX_MAX),
            checkpoint: 0,
            reached: 0,
            clean: false,
            doubt: true,
            cold_generation,
            cold_has_digest: true,
            format: marker::FORMAT,
        };
        self.validate(&marker).map_err(rejection)?;
        marker.write(self.disk)?;
        self.repaired(marker::FILE, "rebuilt it from the other files");
        Ok(())
    }

    /// Replaces a damaged cold tier with a new generation, which comes from sled's `db` file if that is intact, or else from
    /// the outline.
    fn cold(&mut self) -> io::Result<()> {
        let Ok(Some(old)) = Marker::read(self.disk) else { return Ok(()) };
        let Ok(files) = Files::read(self.disk, &old) else { return Ok(()) };
        if !old.cold_has_digest || self.load_cold(&old, &files).is_ok() {
            return Ok(());
        }
        let (from, to) = (old.cold_generation, old.cold_generation + 1);
        let marker = Marker { cold_generation: to, ..old };
        let replace = |make: &dyn Fn() -> io::Result<()>| {
            if self.place.generations()?.contains(&to) {
                self.place.remove(to)?;
            }
            make().and_then(|()| self.validate(&marker).map_err(rejection)).inspect_err(|_| {
                let _ = self.place.remove(to); // the next successful start removes it if this fails
            })
        };
        let how = match replace(&|| self.place.copy_data(from, to)) {
            Ok(()) => "rebuilt it from its data file",
            Err(error) if is_obstacle(&error) => return Err(error),
            Err(_) => {
                replace(&|| self.restore_cold(from, &marker)).map(|()| "rebuilt it from its outline")?
            }
        };
        marker.write(self.disk)?;
        self.repaired(&self.place.name(from), how);
        Ok(())
    }

    /// Creates the generation that `marker` names from the outline of the generation `from`.
    fn restore_cold(&self, from: u64, marker: &Marker) -> io::Result<()> {
        let outline = Outline::read(self.disk, marker.journal, from).ok_or(io::ErrorKind::NotFound)?;
        let remains = super::open_cold(&self.place, from, true).ok();
        let (cold, mut contents) = (self.place.open(marker.cold_generation)?, Contents::default());
        outline.restore(remains.as_deref(), |changes| {
            contents = tier::apply_to(&*cold, contents, changes)?;
            Ok(())
        })?;
        cold.sync()?;
        self.disk.sync_names()
    }

    /// Accepts garbage after the last record of a store that was shut down cleanly. The journal has every batch that `MARKER`
    /// knows of, so recovery can treat the garbage as a torn write.
    fn end(&mut self) -> io::Result<()> {
        let Ok(Some(marker @ Marker { clean: true, .. })) = Marker::read(self.disk) else { return Ok(()) };
        let marker = Marker { clean: false, ..marker };
        self.validate(&marker).map_err(rejection)?;
        marker.write(self.disk)?;
        self.repaired("the journal", "ignored the bytes after its last record");
        Ok(())
    }

    fn load_cold(&self, marker: &Marker, files: &Files) -> Result<Replay, OpenError> {
        let cold = super::open_cold(&self.place, marker.cold_generation, true)?;
        let mut replay = Replay::default();
        replay.load_cold(&*cold, marker, &self.place.name(marker.cold_generation), files.entries_max())?;
        Ok(replay)
    }

    /// Runs all checks of recovery against a `marker` that is not written yet.
    fn validate(&self, marker: &Marker) -> Result<(), OpenError> {
        let files = Files::read(self.disk, marker)?;
        let mut replay = self.load_cold(marker, &files)?;
        scan::run(&files, marker, |change| replay.apply(change))?;
        replay.finish().map(drop)
    }
}
