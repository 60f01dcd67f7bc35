//! Crash recovery: validates the data directory and rebuilds the in-memory state when a store is opened.
//!
//! [`load`] validates a directory, for the store and for the offline tools. [`finish`] makes the changes that the store
//! needs before it writes.
//!
//! The only repair is truncating a torn last record. At most one record is in flight at a time, so only the
//! last one can be incomplete. Any other inconsistency is returned as an error, and the data is left
//! unchanged. `repair` handles some of these errors if the caller allows it.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::io;
use std::sync::Arc;

use pontoon_platform::hash::{RandomState, process_salt};
use pontoon_platform::internal::disk::is_unreadable;
use pontoon_platform::time::Instant;

use crate::codec;
use crate::cold::contents::Contents;
use crate::cold::tier::{self, ColdLocation, ColdTier};
use crate::cold::{self, Changes, Cold};
use crate::config::Options;
use crate::damage::DamageTracker;
use crate::disk::Disk;
use crate::erasure::Erasure;
use crate::error::OpenError;
use crate::journal::batch_cache::BatchCache;
use crate::journal::outline;
use crate::journal::record::HEAD_BYTES;
use crate::journal::segment::{self, RECORDS_AT, Segment};
use crate::metadata::header::{self, Header};
use crate::metadata::marker::{self, Marker, MarkerFile, Unreadable};
use crate::outline::Outlines;
use crate::state::{LiveSegment, Shared, State};

pub(crate) mod repair;
pub(crate) mod replay;
pub(crate) mod scan;

use replay::{Outcome, Replay};
use scan::{Files, Replayed, Scanned};

/// Maximum size of a new store's first segment, which keeps store creation fast.
const FIRST_SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// sled retains small allocations for each page that it reads, which fragments the heap. After scanning more
/// keys than this, recovery reopens sled to release that memory.
const REOPEN_AFTER_KEYS: u64 = 10_000;

/// A summary of the recovery that ran when the store was opened.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The directory was empty, and a new store was created.
    pub created: bool,
    /// Number of groups recovered.
    pub groups: usize,
    /// Number of entries in all logs.
    pub entries: u64,
    /// The sequence number of the last write batch.
    pub last_batch: u64,
    /// Number of journal segments read.
    pub segments: usize,
    /// Set if the last record was incomplete and has been truncated.
    pub torn_tail: Option<TornTail>,
    /// The log tail may have been lost: recovery found an incomplete last record.
    ///
    /// Usually such a record was never acknowledged, because the process or the machine stopped during the
    /// write. But corruption of the last acknowledged record looks the same. While this flag is set, no
    /// replica on this store should vote or count towards a commit quorum until it has caught up with a
    /// leader elected without it. The flag persists across restarts until `LogStore::settle_doubt` is called.
    pub doubt: bool,
    /// Duration of the recovery.
    pub seconds: f64,
}

/// The location of a torn record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The journal segment file that holds the torn record.
    pub file: String,
    /// Byte offset of the record in the file.
    pub offset: u64,
    /// The number of the first write batch that the record would have held.
    pub batch: u64,
    /// The integrity check that the torn record failed.
    pub reason: String,
}

/// A recovered store whose threads have not started yet.
pub(crate) struct Recovered {
    pub(crate) shared: Shared,
    /// The journal segment in which writing resumes, at `offset`.
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u64,
    /// The outline of `segment`, with `Options::repair`.
    pub(crate) outline: Option<outline::Writer>,
    pub(crate) report: RecoveryReport,
}

/// A directory that recovery has read.
pub(crate) struct Loaded {
    pub(crate) header: Option<Header>,
    pub(crate) marker: Marker,
    pub(crate) scanned: Scanned,
    /// The state, or the invariant that a group's log violates although all files are intact.
    pub(crate) replayed: Result<Outcome, OpenError>,
    files: Files,
    cold: Arc<dyn Cold>,
    contents: Contents,
    created: bool,
}

/// Receives what recovery reads.
pub(crate) trait Observer {
    /// Starts again with a verified cold tier.
    fn begin(&mut self, cold: &dyn Cold) -> io::Result<()>;
    fn item(&mut self, item: &Replayed<'_>);
}

impl Observer for () {
    fn begin(&mut self, _: &dyn Cold) -> io::Result<()> {
        Ok(())
    }
    fn item(&mut self, _: &Replayed<'_>) {}
}

/// Loads a store without repairs, or creates one in an empty directory.
pub(crate) fn load_or_create(disk: &Arc<dyn Disk>, options: &Options) -> Result<Loaded, OpenError> {
    let header = read_header(&**disk, options)?;
    let place = ColdLocation::new(Arc::clone(disk), options.cold_cache_bytes);
    let (marker, created) = match read_marker(&**disk)? {
        Some(marker) => (marker, false),
        None => (create(&**disk, &place, options, header.is_some())?, true),
    };
    if !created && !marker.clean {
        read_from_disk(disk)?;
    }
    let loaded = load(disk, options, header, marker, &mut ())?;
    Ok(Loaded { created, replayed: Ok(loaded.replayed?), ..loaded })
}

/// Validates all files against `marker`, and replays the journal. Only sled writes meanwhile, to its own files.
fn load(
    disk: &Arc<dyn Disk>,
    options: &Options,
    header: Option<Header>,
    mut marker: Marker,
    observer: &mut dyn Observer,
) -> Result<Loaded, OpenError> {
    let place = ColdLocation::new(Arc::clone(disk), options.cold_cache_bytes);
    let files = Files::read(&**disk, &marker)?;
    let mut replay = Replay::default();
    let (mut cold, contents) = load_cold(&place, &marker, &files, &mut replay)?;
    observer.begin(&*cold).map_err(OpenError::cold(&place.name(marker.cold_generation)))?;
    if contents.keys > REOPEN_AFTER_KEYS {
        drop(cold);
        cold = open_cold(&place, marker.cold_generation, true)?;
    }
    if options.repair {
        // A record is outlined after its sync, so it cannot be torn.
        marker.reached =
            marker.reached.max(outline::last_batch(&**disk, marker.journal, marker.start_segment));
    }
    // Keep reading after a violated invariant, so that the offline checker can name the violated safety property.
    let mut violation = None;
    let scanned = scan::run(&files, &marker, |item| {
        observer.item(&item);
        if violation.is_none() {
            violation = replay.apply(item).err();
        }
    });
    let scanned = scanned.map_err(|error| violation.take().unwrap_or(error))?;
    let replayed = violation.map_or_else(|| replay.finish(), Err);
    Ok(Loaded { header, marker, scanned, replayed, files, cold, contents, created: false })
}

/// Opens the cold tier, and verifies it while `replay` loads it.
fn load_cold(
    place: &ColdLocation,
    marker: &Marker,
    files: &Files,
    replay: &mut Replay,
) -> Result<(Arc<dyn Cold>, Contents), OpenError> {
    let path = place.name(marker.cold_generation);
    let loaded = open_cold(place, marker.cold_generation, true).and_then(|cold| {
        let contents = replay.load_cold(&*cold, marker, &path, files.entries_max())?;
        Ok((cold, contents))
    });
    loaded.map_err(|error| match error {
        OpenError::Io { source, .. } if place.is_unreadable(marker.cold_generation) => {
            OpenError::Cold { path, reason: source.to_string() }
        }
        error => error,
    })
}

/// Reads `HEADER`. A store is uninitialised without that file, unless its copy shows that the file was lost.
fn read_header(disk: &dyn Disk, options: &Options) -> Result<Option<Header>, OpenError> {
    let header = Header::read(disk)?;
    // A copy without a journal is left over from a directory that was emptied.
    if header.is_none()
        && options.repair
        && matches!(Header::read_file(disk, header::COPY), Ok(Some(_)))
        && !segment::names(disk).map_err(OpenError::io("list", disk.place()))?.is_empty()
    {
        return Err(OpenError::MissingFile { file: header::FILE.to_owned(), rule: "its copy exists" });
    }
    Ok(header)
}

/// Returns the error for a missing `MARKER` file: either the directory never held a store, or the store is
/// damaged.
fn no_marker(disk: &dyn Disk, has_header: bool) -> OpenError {
    let missing = |rule| OpenError::MissingFile { file: marker::FILE.to_owned(), rule };
    match segment::names(disk) {
        _ if has_header => missing("there is a HEADER, so this was a working store"),
        Ok(names) if names.is_empty() => OpenError::NoStore { dir: disk.place() },
        Ok(_) => missing("there are journal segments"),
        Err(e) => OpenError::io("list", disk.place())(e),
    }
}

/// Evicts the journal and the sled database from the page cache. The previous process may have exited because
/// a sync failed. The unwritten data is then still cached, and no later sync writes it, so it would be
/// treated as durable, acknowledged, and lost in a power failure.
///
/// This is cheap if the journal is written with direct I/O. The metadata files need no eviction, because they
/// are replaced atomically and only after a successful sync.
pub(crate) fn read_from_disk(disk: &Arc<dyn Disk>) -> Result<(), OpenError> {
    for name in segment::names(&**disk).map_err(OpenError::io("list", disk.place()))? {
        let read = disk.open(&name).and_then(|file| file.read_from_disk());
        read.map_err(OpenError::io("read from the disk", &name))?;
    }
    let place = ColdLocation::new(Arc::clone(disk), 0);
    for generation in place.generations().map_err(OpenError::io("list", disk.place()))? {
        place
            .read_from_disk(generation)
            .map_err(OpenError::io("read from the disk", place.name(generation)))?;
    }
    Ok(())
}

/// Reads the `MARKER` file, which records the journal's start, if it exists.
fn read_marker(disk: &dyn Disk) -> Result<Option<Marker>, OpenError> {
    let file = marker::FILE.to_owned();
    Marker::read(disk).map_err(|unreadable| match unreadable {
        Unreadable::Io(source) => OpenError::Io { action: "read", path: file, source },
        Unreadable::Newer(found) => OpenError::NewerFormat { file, found, known: marker::FORMAT },
        Unreadable::Bad(what) => {
            let evidence = "the file is always replaced atomically".to_owned();
            OpenError::Damaged { file, offset: 0, what, evidence }
        }
    })
}

/// Prepares a loaded store for writes. `opened` is the time at which recovery began.
pub(crate) fn finish(
    disk: Arc<dyn Disk>,
    options: Options,
    loaded: Loaded,
    opened: Instant,
) -> Result<Recovered, OpenError> {
    let Loaded { header, mut marker, scanned, replayed, files, mut cold, contents, created } = loaded;
    let replayed = replayed?;
    let outlines = Outlines::new(Arc::clone(&disk), marker.journal);
    if options.repair {
        cold = cold::outline::attach(&outlines, marker.cold_generation, cold);
        if let Some(header) = &header {
            header.restore_files(&*disk).map_err(OpenError::io("write", header::FILE))?;
        }
    }
    let place = ColdLocation::new(Arc::clone(&disk), options.cold_cache_bytes);
    let tier = ColdTier::new(place, marker.cold_generation, cold, contents);
    let next_file = files.next_number();
    let name = scanned.active.name.clone();
    let last_batch = scanned.next_batch - 1;

    // If the previous process was killed, the replayed records may be only in the page cache.
    scanned.active.file.sync().map_err(OpenError::io("sync", &name))?;
    let cold_name = tier.place.name(marker.cold_generation);
    let reason = OpenError::cold(&cold_name);
    if !marker.cold_has_digest {
        // Upgrade from format 1, in which sled has no digest of its contents. Make the digest durable first,
        // because the new `MARKER` file will require it.
        tier.apply(Changes::default()).map_err(reason)?;
        tier.sync().map_err(reason)?;
        marker.cold_has_digest = true;
    }
    if replayed.checkpoint > marker.checkpoint {
        // A checkpoint wrote its number to sled, but was interrupted before it updated the `MARKER` file.
        // Adopt that number so that the next checkpoint does not reuse it. Otherwise, finding the number in
        // sled would not prove that the next checkpoint is complete.
        tier.sync().map_err(reason)?;
        marker.checkpoint = replayed.checkpoint;
    }
    // Persist the `doubt` flag (the log tail may be lost) before erasing the torn record, which is the only
    // other evidence of the loss.
    marker.clean = false;
    marker.doubt |= scanned.torn.is_some();
    marker.reached = marker.reached.max(last_batch);
    let doubt = marker.doubt;
    marker.write(&*disk).map_err(OpenError::io("write", marker::FILE))?;
    if let Some(torn) = &scanned.torn {
        tracing::warn!(
            file = torn.file,
            offset = torn.offset,
            reason = torn.reason,
            "truncated a torn last record"
        );
        // Zero the rest of the segment, so that no part of the torn record is ever parsed again.
        segment::zero(&*scanned.active.file, scanned.offset..scanned.active.bytes)
            .map_err(OpenError::io("truncate the torn record of", &name))?;
    }
    for name in files.unfinished() {
        disk.remove(name).map_err(OpenError::io("remove", name))?;
    }
    let place = &tier.place;
    for generation in place.generations().map_err(OpenError::io("list", disk.place()))? {
        if generation != marker.cold_generation {
            let removed = place.remove(generation);
            removed.map_err(OpenError::io("remove the unused", place.name(generation)))?;
        }
    }

    let mut segments = scanned.live;
    segments
        .entry(scanned.active.id)
        .or_insert_with(|| LiveSegment::new(Arc::clone(&scanned.active), scanned.next_batch));
    let outline = options.repair.then(|| complete_outlines(&outlines, &marker, &segments));
    let entries = replayed.entries;
    let report = RecoveryReport {
        created,
        groups: replayed.groups.len(),
        entries,
        last_batch,
        segments: segments.len(),
        torn_tail: scanned.torn,
        doubt,
        seconds: opened.elapsed().as_secs_f64(),
    };
    let state = State {
        groups: replayed.groups,
        tombs: replayed.tombs,
        notes: replayed.notes,
        header,
        queue: Default::default(),
        is_sync_limited: false,
        committing: false,
        pending_bytes: 0,
        next_batch: scanned.next_batch,
        durable: last_batch,
        // The journal may be over its size limit at start-up. Count the excess segments as retained for
        // lagging followers, so that writes are not throttled while checkpoints free those segments.
        kept_segments: segments.len().saturating_sub(options.live_segments_max),
        segments,
        spares: scanned.spares.into(),
        spare_wanted: None,
        spare_error: None,
        next_file,
        is_making_spare: false,
        retired: scanned.retired,
        recent: BatchCache::new(scanned.next_batch),
        garbage: replayed.garbage,
        damage: DamageTracker::default(),
        wants_rewrite: false,
        erasure: Erasure::default(),
        unsynced_outlines: Vec::new(),
        wants_outline: false,
        failed: None,
        stopping: false,
        writer_gone: false,
    };
    let marker = MarkerFile::new(marker);
    let shared = Shared::new(options, disk, tier, marker, outlines, opened, report.seconds, state);
    for (group, index) in replayed.placeholders {
        shared.entry_damaged(&mut shared.lock(), group, index, codec::PLACEHOLDER.0, true);
    }
    Ok(Recovered { shared, segment: scanned.active, offset: scanned.offset, outline, report })
}

/// Gives each live segment a complete outline, and deletes the outlines of other files. Returns that of the newest segment.
fn complete_outlines(
    outlines: &Arc<Outlines>,
    marker: &Marker,
    segments: &BTreeMap<u32, LiveSegment>,
) -> outline::Writer {
    let disk = &outlines.disk;
    let mut used: Vec<_> = segments.keys().copied().map(outline::file_name).collect();
    used.push(cold::outline::file_name(marker.cold_generation));
    for name in disk.list().unwrap_or_default() {
        if name.starts_with(crate::outline::PREFIX) && !used.contains(&name) {
            crate::outline::remove(&**disk, &name);
        }
    }
    let mut newest = None;
    for live in segments.values() {
        newest = Some(outline::complete(outlines, &live.segment, live.last_batch_at()));
    }
    outline::Writer::new(newest.expect("there is always a segment to write to"))
}

/// Opens the sled database. A missing database is an error if `must_be_there`, and is created otherwise.
fn open_cold(place: &ColdLocation, generation: u64, must_be_there: bool) -> Result<Arc<dyn Cold>, OpenError> {
    let name = place.name(generation);
    if must_be_there && !place.has(generation).map_err(OpenError::io("look for", &name))? {
        return Err(OpenError::MissingFile {
            file: name,
            rule: "MARKER says that this store has a cold tier",
        });
    }
    place.open(generation).map_err(OpenError::cold(&name))
}

/// Creates a new store. The `MARKER` file is written last, so no write can have been acknowledged before it
/// exists.
fn create(
    disk: &dyn Disk,
    place: &ColdLocation,
    options: &Options,
    has_header: bool,
) -> Result<Marker, OpenError> {
    let missing = |rule| OpenError::MissingFile { file: marker::FILE.to_owned(), rule };
    if has_header {
        return Err(missing("there is a HEADER, so this was a working store"));
    }
    let names = disk.list().map_err(OpenError::io("list", disk.place()))?;
    for name in names.iter().filter(|name| segment::file_number(name).is_some()) {
        let file = disk.open(name).map_err(OpenError::io("open", name))?;
        let mut head = [0; HEAD_BYTES];
        let read = file.read_at(RECORDS_AT, &mut head);
        if read.map_or_else(|error| is_unreadable(&error), |()| head != [0; HEAD_BYTES]) {
            return Err(missing("there are journal segments with records"));
        }
    }
    if place
        .generations()
        .map_err(OpenError::io("list", disk.place()))?
        .iter()
        .any(|generation| *generation > 0)
    {
        return Err(missing("the cold tier has been rewritten"));
    }
    let cold = open_cold(place, 0, false)?;
    let cold_name = place.name(0);
    let reason = OpenError::cold(&cold_name);
    if cold.get(&cold::checkpoint_key()).map_err(reason)?.is_some() {
        return Err(missing("the cold tier has been written by a checkpoint"));
    }
    for name in names.iter().filter(|name| segment::file_number(name).is_some()) {
        disk.remove(name).map_err(OpenError::io("remove", name))?;
    }
    let journal = random();
    let mut changes = Changes::default();
    changes.put(cold::journal_key(), cold::encode_number(journal));
    // An interrupted earlier attempt to create the store may have left a journal id in sled. Include it in
    // the digest of sled's contents, so that the digest stays correct when the id is overwritten.
    let mut contents = Contents::default();
    if let Some(old) = cold.get(&cold::journal_key()).map_err(reason)? {
        contents.add(&cold::journal_key(), &old);
    }
    tier::apply_to(&*cold, contents, changes).map_err(reason)?;
    cold.sync().map_err(reason)?;
    disk.sync_names().map_err(OpenError::io("sync", disk.place()))?;
    let name = segment::file_name(1);
    let bytes = options.segment_bytes.min(FIRST_SEGMENT_BYTES_MAX);
    segment::make(disk, &name, journal, 1, bytes, &|| false).map_err(OpenError::io("create", &name))?;
    let marker = Marker {
        journal,
        start_segment: 1,
        start_batch: 1,
        checkpoint: 0,
        reached: 0,
        clean: false,
        doubt: false,
        cold_generation: 0,
        cold_has_digest: true,
        format: marker::FORMAT,
    };
    marker.write(disk).map_err(OpenError::io("write", marker::FILE))?;
    Ok(marker)
}

/// Generates a unique journal id from random hash keys.
fn random() -> u64 {
    RandomState::new().hash_one(process_salt())
}
