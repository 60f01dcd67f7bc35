//! The outline of the cold tier: every batch that was applied to it, without the data of commands. Its header has the
//! generation, and its frames are those of `plain.rs`.
//!
//! The outline is synced with the database. Any prefix that includes the last checkpoint is therefore a state that the
//! database could have had after a crash.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, PoisonError};

use pontoon_platform::sync::{Mutex, MutexGuard};

use crate::codec::{self, ENTRY_HEAD, Kind, LenAndKind};
use crate::cold::{self, Changes, Cold, Key, Visit, plain};
use crate::disk::Disk;
use crate::outline::{self, Appender, Frames};

/// The first chunk of an entry starts with the entry's length.
const LEN_BYTES: usize = 4;

pub(crate) fn file_name(generation: u64) -> String {
    format!("{}cold-{generation:08x}", outline::PREFIX)
}

/// Returns the part of a value that the outline keeps, or `None` if it omits the key.
fn outlined<'a>(key: &[u8], value: &'a [u8]) -> Option<&'a [u8]> {
    match cold::parse_key(key) {
        Ok(Key::Entry(_, _, 1..)) => None,
        Ok(Key::Entry(..)) if value.get(LEN_BYTES + ENTRY_HEAD - 1) == Some(&(Kind::Command as u8)) => {
            Some(&value[..LEN_BYTES + ENTRY_HEAD])
        }
        _ => Some(value),
    }
}

/// The keys and values of an outline.
pub(crate) struct Outline {
    map: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Outline {
    pub(crate) fn read(disk: &dyn Disk, journal: u64, generation: u64) -> Option<Self> {
        let mut map = BTreeMap::new();
        frames(disk, journal, generation)?.iter().try_for_each(|frame| plain::replay(frame, &mut map))?;
        Some(Self { map })
    }

    /// Passes the contents of a new database to `apply`, in batches. The data of commands comes from `remains`, the damaged
    /// database. A command that it cannot supply becomes a placeholder.
    pub(crate) fn restore(
        self,
        remains: Option<&dyn Cold>,
        mut apply: impl FnMut(Changes) -> io::Result<()>,
    ) -> io::Result<()> {
        const BATCH_BYTES: usize = 256 << 10;
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut changes = Changes::default();
        for (key, value) in self.map {
            match cold::parse_key(&key).map_err(invalid)? {
                Key::Contents => {}
                Key::Entry(group, index, _) => {
                    let mut fields = codec::Decoder::new(&value);
                    let (len, kept) = (fields.u32().map_err(invalid)? as usize, &value[LEN_BYTES..]);
                    let slot = codec::entry_slot(kept).map_err(invalid)?;
                    if !(kept.len()..codec::ENTRY_BYTES_MAX).contains(&len) {
                        return Err(invalid(codec::DecodeError("an entry's length is out of range")));
                    }
                    let is_intact = |bytes: &Vec<u8>| {
                        bytes.starts_with(kept) && codec::checked_entry(bytes, group, index).is_ok()
                    };
                    let stored = || cold::get_entry(remains?, group, index).ok()?.filter(is_intact);
                    let bytes = Some(kept.to_vec()).filter(is_intact).or_else(stored).unwrap_or_else(|| {
                        let (mut bytes, shape) = (kept.to_vec(), LenAndKind::new(len, slot.shape.kind()));
                        codec::make_placeholder(&mut bytes, group, index, slot.term, shape);
                        bytes
                    });
                    cold::put_entry(&mut changes, group, index, &bytes);
                }
                _ => changes.put(key, value),
            }
            if changes.bytes >= BATCH_BYTES {
                apply(std::mem::take(&mut changes))?;
            }
        }
        apply(changes)
    }
}

fn frames(disk: &dyn Disk, journal: u64, generation: u64) -> Option<Frames<1>> {
    Frames::read(disk, &file_name(generation), journal).filter(|frames| frames.fields == [generation])
}

/// A database together with its outline.
#[derive(Debug)]
struct Outlined {
    cold: Arc<dyn Cold>,
    appender: Mutex<Appender>,
}

/// Returns a database that keeps the outline of `cold` up to date. Writes the outline first, unless its last batch has the
/// digest of `cold`. The caller must have verified that digest.
pub(crate) fn attach(
    disk: &Arc<dyn Disk>,
    journal: u64,
    generation: u64,
    cold: Arc<dyn Cold>,
) -> Arc<dyn Cold> {
    let last_digest =
        frames(&**disk, journal, generation).filter(|frames| frames.is_intact).and_then(|frames| {
            let mut last = BTreeMap::new();
            plain::replay(frames.iter().next_back()?, &mut last)?;
            last.remove(&cold::contents_key())
        });
    let appender = if last_digest.is_some() && cold.get(&cold::contents_key()).ok() == Some(last_digest) {
        Appender::resume(disk, file_name(generation))
    } else {
        let (mut out, mut scanned) = (outline::header(journal, &[generation]), Ok(()));
        outline::put_frame(&mut out, |out| {
            scanned = cold.scan(&mut |key, value| {
                if let Some(value) = outlined(key, value) {
                    plain::put_change(out, key, Some(value));
                }
                Ok(())
            });
        });
        Appender::replace(disk, file_name(generation), scanned.map(|()| out))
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
        let mut frame = Vec::new();
        outline::put_frame(&mut frame, |out| {
            for (key, value) in changes.iter() {
                match value.map(|value| outlined(key, value)) {
                    Some(None) => {}
                    value => plain::put_change(out, key, value.flatten()),
                }
            }
        });
        self.cold.apply(changes)?;
        self.appender().append(&frame);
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
