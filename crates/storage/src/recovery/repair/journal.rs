//! Replaces damaged journal segments. Their records are rebuilt from their outlines, and a command whose data is damaged
//! becomes a placeholder.

use std::collections::BTreeMap;
use std::io;

use pontoon_platform::internal::disk::read_around_damage;
use pontoon_raft_core::types::{GroupId, LogIndex};

use super::Repair;
use crate::codec::{self, Decoder, Item};
use crate::disk;
use crate::journal::outline::{self, Outline, Record};
use crate::journal::record::{self, Found, HEAD_BYTES, Head};
use crate::journal::segment::{self, RECORDS_AT, Start};

/// The contents of a segment's file, with zeros for a missing part and garbage for unreadable blocks.
struct Image {
    name: String,
    bytes: Vec<u8>,
    /// The length of the file.
    len: u64,
    is_readable: bool,
}

/// The state of a pass over the segments, from the newest to the oldest.
struct Pass {
    /// The number for the name of the next new file.
    next_number: u64,
    /// Whether no segment so far has a record.
    is_at_end: bool,
    /// Whether the store's last run has written the outlines. An earlier release runs without them, and leaves them as they
    /// are.
    are_outlines_current: bool,
}

impl Repair<'_> {
    pub(super) fn journal(&mut self) -> io::Result<()> {
        let (journal, start) = (self.marker.journal, self.marker.start_segment);
        let names = segment::names(self.disk)?;
        // The file of each needed segment, with its size if its header is intact.
        let (mut needed, mut headerless, mut unused) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        for name in names.iter().cloned() {
            let Start { header, first } = Start::read(&*self.disk.open(&name)?)?;
            match header {
                segment::Header::Good { journal: own, id, bytes } if own == journal => {
                    match segment::id(id) {
                        Some(id) if id >= start => drop(needed.insert(id, (name, Some(bytes)))),
                        Some(_) => unused.push((name, bytes)),
                        None => {}
                    }
                }
                segment::Header::Bad => drop(headerless.insert(name, first)),
                _ => {}
            }
        }
        // Each record names its segment, and each outline its file.
        for (name, first) in &headerless {
            if let Some(id) = first.and_then(|head| segment::id(head.segment)).filter(|id| *id >= start) {
                needed.entry(id).or_insert_with(|| (name.clone(), None));
            }
        }
        for id in outline::list(self.disk, start)? {
            if !needed.contains_key(&id)
                && let Some(name) = Outline::read(self.disk, journal, id).map(|it| it.segment_name())
                && (headerless.contains_key(&name) || !names.contains(&name))
                && needed.values().all(|(other, _)| *other != name)
            {
                needed.insert(id, (name, None));
            }
        }
        headerless.retain(|name, _| needed.values().all(|(other, _)| other != name));
        let all_names = names.iter().chain(needed.values().map(|(name, _)| name));
        let mut pass = Pass {
            next_number: all_names.filter_map(|name| segment::file_number(name)).max().unwrap_or(0) + 1,
            is_at_end: true,
            are_outlines_current: outline::last_batch(self.disk, journal, start) > self.marker.reached,
        };
        for (id, (name, size)) in needed.into_iter().rev() {
            self.segment(&mut pass, id, name, size)?;
        }
        for (name, size) in unused {
            let file = self.disk.open(&name)?;
            if file.len()? != size || !read_around_damage(&mut [0], |at, out| file.read_at(at, out))? {
                self.disk.remove(&name)?;
                self.repaired(&name, "deleted, because it holds no live data");
            }
        }
        // Recovery searches these files for records.
        for name in headerless.into_keys() {
            let image = self.read(name, None)?;
            if !image.is_readable {
                self.replace(&mut pass, &image, "replaced, because it has unreadable blocks")?;
            }
        }
        Ok(())
    }

    /// Reads a file as if it had `size` bytes.
    fn read(&self, name: String, size: Option<u64>) -> io::Result<Image> {
        let file = match self.disk.open(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            file => Some(file?),
        };
        let len = file.as_ref().map_or(Ok(0), |file| file.len())?;
        let size = u32::try_from(size.unwrap_or(len)).map_err(|_| io::ErrorKind::InvalidData)?;
        let mut bytes = vec![0; size as usize];
        let present = &mut bytes[..len.min(size.into()) as usize];
        let is_readable =
            file.map_or(Ok(true), |file| read_around_damage(present, |at, out| file.read_at(at, out)))?;
        Ok(Image { name, bytes, len, is_readable })
    }

    /// Replaces a file atomically. As at run time, nothing of an unreadable file is used again, not even its name.
    fn replace(&mut self, pass: &mut Pass, image: &Image, how: &'static str) -> io::Result<()> {
        disk::replace_small(self.disk, &image.name, &image.bytes)?;
        if !image.is_readable {
            self.disk.rename(&image.name, &segment::file_name(pass.next_number))?;
            self.disk.sync_names()?;
            pass.next_number += 1;
        }
        self.repaired(&image.name, how);
        Ok(())
    }

    /// Repairs the segment `id` as far as possible. Recovery reports any damage that remains.
    fn segment(&mut self, pass: &mut Pass, id: u32, name: String, size: Option<u64>) -> io::Result<()> {
        let outline = Outline::read(self.disk, self.marker.journal, id)
            .filter(|outline| size.is_none_or(|size| size == outline.segment_bytes()));
        let mut image = self.read(name, size.or_else(|| outline.as_ref().map(Outline::segment_bytes)))?;
        let (bytes, mut lost) = (&mut image.bytes, Vec::new());
        if bytes.len() < RECORDS_AT as usize + HEAD_BYTES {
            return Ok(());
        }
        let (mut outlined_end, mut restored_end) = (RECORDS_AT as usize, None);
        for record in outline.iter().flat_map(Outline::records) {
            match record::parse_at(bytes, record.at, id.into()) {
                Found::Record(head)
                    if (head.first_batch, head.body_len) == (record.first_batch, record.body_len) => {}
                // A release without outlines has written other records here.
                Found::Record(_) => return Err(io::ErrorKind::InvalidData.into()),
                Found::End | Found::Bad(_) => {
                    lost.extend(restore(bytes, id, &record).ok_or(io::ErrorKind::InvalidData)?);
                    restored_end = Some(record.end());
                }
            }
            outlined_end = record.end();
        }
        let mut end = outlined_end;
        while let Found::Record(head) = record::parse_at(bytes, end, id.into()) {
            end += head.stride();
        }
        let is_at_end = pass.is_at_end;
        pass.is_at_end &= end == RECORDS_AT as usize;
        let header = segment::encode_header(self.marker.journal, id, bytes.len() as u64);
        let is_file_intact =
            image.is_readable && image.len == bytes.len() as u64 && bytes.starts_with(&header);
        let is_end_damaged = record::parse_at(bytes, end, id.into()) != Found::End;
        if is_end_damaged && is_at_end && self.marker.clean {
            // `MARKER` has the last batch of a clean shutdown, so recovery notices if this is more than garbage.
            bytes[end..end + HEAD_BYTES].fill(0);
        } else if is_file_intact && restored_end.is_none() {
            return Ok(());
        }
        bytes[..header.len()].copy_from_slice(&header);
        let has_lost_end = image.len < (end + HEAD_BYTES) as u64 || restored_end == Some(end);
        if is_at_end && !self.marker.clean && (has_lost_end || (is_end_damaged && !image.is_readable)) {
            // Further records may have followed a damaged frame of the outline.
            let is_outline_intact = outline.as_ref().is_some_and(Outline::is_intact);
            if has_lost_end && !is_outline_intact {
                return Ok(());
            }
            self.done.is_end_unknown |= !pass.are_outlines_current || end != outlined_end;
            // A power failure can cost an outline its last frames. Record the doubt before the repair erases its cause.
            self.marker.doubt = true;
            self.marker.write(self.disk)?;
        }
        self.done.entries.extend(lost);
        let how =
            if restored_end.is_some() { "rebuilt from its outline" } else { "rebuilt from its records" };
        self.replace(pass, &image, how)
    }
}

/// Rebuilds a record in the `bytes` of the segment `id`, around the data that is there. Returns the entries that stay damaged.
fn restore(bytes: &mut [u8], id: u32, record: &Record<'_>) -> Option<Vec<(GroupId, LogIndex)>> {
    let (head, body) = bytes[record.at..record.end()].split_at_mut(HEAD_BYTES);
    let body = &mut body[..record.body_len as usize];
    record.restore(body)?;
    let (mut items, mut entries) = (Decoder::new(body), Vec::new());
    while !items.is_empty() {
        let Item::Group(change) = items.item().ok()? else { continue };
        entries.extend(change.slots.iter().zip(0..).map(|(slot, n)| (change.group, change.first + n, *slot)));
    }
    let mut lost = Vec::new();
    for (group, index, slot) in entries {
        let entry = &mut body[slot.offset as usize..][..slot.shape.encoded_len()];
        if codec::checked_entry(entry, group, index).is_err() {
            let mut remains = entry.to_vec();
            codec::make_placeholder(&mut remains, group, index, slot.term, slot.shape);
            entry.copy_from_slice(&remains);
            lost.push((group, index));
        }
    }
    let (first_batch, body_len, body_crc) = (record.first_batch, record.body_len, crc32c::crc32c(body));
    head.copy_from_slice(&Head { body_len, first_batch, segment: id.into(), body_crc }.encode());
    Some(lost)
}
