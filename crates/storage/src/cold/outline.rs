//! The outline of the cold tier: a copy of every batch that was applied to it. Its header has the generation, and its frames
//! are those of `plain.rs`. An entry is not split into chunks, but stored under the key of its first one.
//!
//! The outline is synced with the database. Any prefix that includes the last checkpoint is therefore a state that the
//! database could have had after a crash.
//!
//! An outline that release 0.3.0 has written has only the length and the header of each command. Opening the store
//! replaces it.

use std::sync::{Arc, PoisonError};
use std::{io, mem};

use pontoon_platform::sync::{Mutex, MutexGuard};
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::codec::{self, DecodeError, Decoder, LenAndKind};
use crate::cold::{self, Changes, Cold, Key, Visit, plain};
use crate::disk::Disk;
use crate::outline::{self, Appender, FrameReader, Outlines, Sink};

/// The size at which a copy of a whole database begins a new frame.
const FRAME_BYTES: usize = 256 << 10;

pub(crate) fn file_name(generation: u64) -> String {
    format!("{}cold-{generation:08x}", outline::PREFIX)
}

/// Returns whether a file is the outline of a database other than `generation`.
pub(crate) fn is_of_other_generation(name: &str, generation: u64) -> bool {
    name.strip_prefix(outline::PREFIX).is_some_and(|rest| rest.starts_with("cold-"))
        && !name.starts_with(&file_name(generation))
}

/// Splits the value of an entry into the entry's length and the bytes that are there.
fn split_entry(value: &[u8]) -> Result<(usize, &[u8]), DecodeError> {
    let mut fields = Decoder::new(value);
    Ok((fields.u32()? as usize, &value[fields.pos()..]))
}

fn is_whole_entry(value: &[u8]) -> bool {
    split_entry(value).is_ok_and(|(len, bytes)| bytes.len() >= len)
}

/// Builds a frame from changes in key order, and joins the chunks of each entry.
#[derive(Default)]
struct Frame {
    payload: Vec<u8>,
    /// The key and the value of the entry whose further chunks may follow.
    entry: Option<(Vec<u8>, Vec<u8>)>,
}

impl Frame {
    fn push(&mut self, key: &[u8], value: Option<&[u8]>) {
        match (cold::parse_key(key), value) {
            // A surplus chunk is left from a longer entry that was stored at this index before.
            (Ok(Key::Entry(_, _, 1..)), Some(chunk)) => {
                if let Some((first, joined)) = &mut self.entry
                    && key.starts_with(first)
                    && !is_whole_entry(joined)
                {
                    joined.extend_from_slice(chunk);
                }
            }
            (Ok(Key::Entry(..)), Some(chunk)) => {
                self.end_entry();
                self.entry = Some((key.to_vec(), chunk.to_vec()));
            }
            _ => {
                self.end_entry();
                plain::put_change(&mut self.payload, key, value);
            }
        }
    }

    fn end_entry(&mut self) {
        if let Some((key, value)) = self.entry.take() {
            plain::put_change(&mut self.payload, &key, Some(&value));
        }
    }

    fn encode(mut self) -> Vec<u8> {
        self.end_entry();
        let mut out = Vec::new();
        outline::put_frame(&mut out, |out| out.extend_from_slice(&self.payload));
        out
    }
}

/// An outline that is being read.
pub(crate) struct Outline(FrameReader);

impl Outline {
    pub(crate) fn open(disk: &dyn Disk, journal: u64, generation: u64) -> Option<Self> {
        FrameReader::open(disk, &file_name(generation), &outline::header(journal, &[generation])).map(Self)
    }

    /// Passes the batches of a new database to `apply`. A command that the outline lacks comes from `remains`, the damaged
    /// database, or else becomes a placeholder.
    pub(crate) fn restore(
        mut self,
        remains: Option<&dyn Cold>,
        mut apply: impl FnMut(Changes) -> io::Result<()>,
    ) -> io::Result<()> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        while let Some(frame) = self.0.next_payload()? {
            let mut changes = Changes::default();
            for (key, value) in plain::changes(&frame).ok_or(io::ErrorKind::InvalidData)? {
                match (cold::parse_key(key).map_err(invalid)?, value) {
                    (Key::Contents, _) => {}
                    (_, None) => changes.remove(key.to_vec()),
                    (Key::Entry(group, index, _), Some(value)) => {
                        let bytes = restore_entry(value, group, index, remains).map_err(invalid)?;
                        cold::put_entry(&mut changes, group, index, &bytes);
                    }
                    (_, Some(value)) => changes.put(key.to_vec(), value.to_vec()),
                }
            }
            apply(changes)?;
        }
        Ok(())
    }

    /// Returns the digest in the last batch, if the outline is intact and lacks no command.
    fn digest(mut self) -> Option<Vec<u8>> {
        let mut digest = None;
        while let Some(frame) = self.0.next_payload().ok()? {
            digest = None;
            for (key, value) in plain::changes(&frame)? {
                match (cold::parse_key(key).ok()?, value) {
                    (Key::Contents, _) => digest = value.map(<[u8]>::to_vec),
                    (Key::Entry(..), Some(value)) if !is_whole_entry(value) => return None,
                    _ => {}
                }
            }
        }
        digest.filter(|_| self.0.is_at_end())
    }
}

fn restore_entry(
    value: &[u8],
    group: GroupId,
    index: LogIndex,
    remains: Option<&dyn Cold>,
) -> Result<Vec<u8>, DecodeError> {
    let (len, kept) = split_entry(value)?;
    let slot = codec::entry_slot(kept)?;
    if !(kept.len()..codec::ENTRY_BYTES_MAX).contains(&len) {
        return Err(DecodeError("an entry's length is out of range"));
    }
    if kept.len() == len {
        return Ok(kept.to_vec());
    }
    let stored = remains.and_then(|remains| cold::get_entry(remains, group, index).ok()?);
    let is_intact =
        |bytes: &Vec<u8>| bytes.starts_with(kept) && codec::checked_entry(bytes, group, index).is_ok();
    Ok(stored.filter(is_intact).unwrap_or_else(|| {
        let mut bytes = kept.to_vec();
        codec::make_placeholder(&mut bytes, group, index, slot.term, LenAndKind::new(len, slot.shape.kind()));
        bytes
    }))
}

/// Writes all of `cold` as frames. The journal's id and the checkpoint's number come last, so that recovery rejects any prefix.
fn copy(cold: &dyn Cold, write: Sink<'_>) -> io::Result<()> {
    let (mut frame, mut last, mut written) = (Frame::default(), Frame::default(), Ok(()));
    cold.scan(&mut |key, value| {
        match cold::parse_key(key)? {
            Key::Checkpoint | Key::Journal | Key::Contents => last.push(key, Some(value)),
            Key::Entry(_, _, 1..) => frame.push(key, Some(value)),
            _ => {
                if frame.payload.len() >= FRAME_BYTES {
                    let full = mem::take(&mut frame).encode();
                    written = mem::replace(&mut written, Ok(())).and_then(|()| write(&full));
                }
                frame.push(key, Some(value));
            }
        }
        Ok(())
    })?;
    written?;
    [frame, last].into_iter().try_for_each(|frame| write(&frame.encode()))
}

/// A database together with its outline.
#[derive(Debug)]
struct Outlined {
    cold: Arc<dyn Cold>,
    appender: Mutex<Appender>,
}

/// Returns a database that keeps the outline of `cold` up to date. Writes the outline first, unless it is a full copy of
/// `cold`. The caller must have verified the digest of `cold`.
pub(crate) fn attach(outlines: &Arc<Outlines>, generation: u64, cold: Arc<dyn Cold>) -> Arc<dyn Cold> {
    let digest = Outline::open(&*outlines.disk, outlines.journal, generation).and_then(Outline::digest);
    let appender = if digest.is_some() && cold.get(&cold::contents_key()).ok() == Some(digest) {
        Appender::resume(outlines, file_name(generation))
    } else {
        Appender::replace(outlines, file_name(generation), |write| {
            write(&outline::header(outlines.journal, &[generation]))?;
            copy(&*cold, write)
        })
    };
    Arc::new(Outlined { cold, appender: Mutex::new(appender) })
}

impl Outlined {
    fn appender(&self) -> MutexGuard<'_, Appender> {
        self.appender.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Cold for Outlined {
    fn apply(&self, changes: Changes) -> io::Result<()> {
        let mut frame = Frame::default();
        changes.iter().for_each(|(key, value)| frame.push(key, value));
        self.cold.apply(changes)?;
        self.appender().append(&frame.encode());
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.cold.sync()?;
        self.appender().sync();
        Ok(())
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.cold.get(key)
    }

    fn keys(&self, from: &[u8], to: &[u8], max: usize) -> io::Result<Vec<Vec<u8>>> {
        self.cold.keys(from, to, max)
    }

    fn scan(&self, visit: Visit<'_>) -> io::Result<()> {
        self.cold.scan(visit)
    }

    /// Includes the outline, which only grows, so that a rewrite bounds it too.
    fn disk_bytes(&self) -> io::Result<u64> {
        Ok(self.cold.disk_bytes()? + self.appender().len())
    }
}
