//! Repairs of journal segments before recovery: their headers, their lengths and flipped bits.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use pontoon_raft_core::types::{GroupId, LogIndex};

use super::Repair;
use crate::codec::{self, Decoder, ENTRY_HEAD, Item, Kind, Slot};
use crate::disk::DiskFile;
use crate::journal::record::{self, Found, HEAD_BYTES, Head};
use crate::journal::segment::{self, RECORDS_AT};
use crate::metadata::marker::Marker;

impl Repair<'_> {
    pub(super) fn journal(&mut self) -> io::Result<()> {
        let Ok(Some(marker)) = Marker::read(self.disk) else { return Ok(()) };
        let start = u64::from(marker.start_segment);
        let (mut needed, mut headerless) = (BTreeMap::new(), Vec::new());
        for name in self.segment_names()? {
            let file = self.disk.open(&name)?;
            match segment::read_header(&*file)? {
                segment::Header::Good { journal, id, bytes } if journal == marker.journal => {
                    if id >= start {
                        needed.insert(id, (name, file, bytes));
                    } else if bytes != file.len()? {
                        self.disk.remove(&name)?;
                        self.repaired(&name, "deleted it, because it held no live data");
                    }
                }
                segment::Header::Bad => headerless.push((name, file)),
                _ => {}
            }
        }
        for (name, file) in headerless {
            // Each record names its segment.
            if let Some(head) = first_head(&*file)
                && let Some(id) = segment::id(head.segment)
                && head.segment >= start
                && !needed.contains_key(&head.segment)
            {
                let bytes = file.len()?;
                file.write_at(0, &segment::encode_header(marker.journal, id, bytes))?;
                file.sync()?;
                self.repaired(&name, "rebuilt its header from its first record");
                needed.insert(head.segment, (name, file, bytes));
            }
        }
        for (id, (name, file, bytes)) in &needed {
            let is_complete = self.records(name, &**file, *id)?;
            let len = file.len()?;
            if is_complete && len < *bytes && u32::try_from(*bytes).is_ok() {
                segment::zero(&**file, len..*bytes)?;
                self.repaired(name, "restored the unused space that was truncated");
            }
        }
        Ok(())
    }

    /// Corrects the flipped bits of a segment's records in place. Returns whether the records lead up to an end marker.
    fn records(&mut self, name: &str, file: &dyn DiskFile, id: u64) -> io::Result<bool> {
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes)?;
        let mut at = RECORDS_AT as usize;
        loop {
            match record::parse_at(&bytes, at, id) {
                Found::End => return Ok(at + HEAD_BYTES <= bytes.len()),
                Found::Record(head) => at += head.stride(),
                Found::Bad(_) => {
                    let Some(changed) = correct_record(&mut bytes, at, id) else { return Ok(false) };
                    file.write_at(changed.start as u64, &bytes[changed])?;
                    file.sync()?;
                    self.repaired(name, "corrected a flipped bit");
                }
            }
        }
    }
}

/// Corrects a flipped bit in the invalid record at offset `at`, and returns the changed bytes.
fn correct_record(bytes: &mut [u8], at: usize, id: u64) -> Option<Range<usize>> {
    let body_at = at + HEAD_BYTES;
    let Some(head) = Head::decode(&bytes[at..]) else {
        let is_valid = |head: &[u8]| head == [0; HEAD_BYTES] || Head::decode(head).is_some();
        return codec::correct_bit(&mut bytes[at..body_at], is_valid).then_some(at..body_at);
    };
    let body = bytes.get_mut(body_at..body_at + head.body_len as usize).filter(|_| head.segment == id)?;
    let byte = body_at + correct_body(body, crc32c::crc32c(body) ^ head.body_crc)?;
    Some(byte..byte + 1)
}

fn first_head(file: &dyn DiskFile) -> Option<Head> {
    let mut head = [0; HEAD_BYTES];
    file.read_at(RECORDS_AT, &mut head).ok()?;
    Head::decode(&head)
}

/// An entry in a record's body.
pub(super) struct Located {
    pub(super) group: GroupId,
    pub(super) index: LogIndex,
    pub(super) slot: Slot,
    pub(super) bytes: Range<usize>,
    pub(super) is_intact: bool,
}

/// Returns the entries of a record's body, or `None` if it cannot be parsed.
pub(super) fn entries(body: &[u8]) -> Option<Vec<Located>> {
    let (mut d, mut entries) = (Decoder::new(body), Vec::new());
    while !d.is_empty() {
        let Item::Group(change) = d.item().ok()? else { continue };
        for (n, slot) in change.slots.iter().enumerate() {
            let (group, index) = (change.group, change.first + n as u64);
            let bytes = slot.offset as usize..slot.offset as usize + slot.shape.encoded_len();
            let is_intact = codec::checked_entry(&body[bytes.clone()], group, index).is_ok();
            entries.push(Located { group, index, slot: *slot, bytes, is_intact });
        }
    }
    Some(entries)
}

/// Corrects a single flipped bit, and returns the offset of its byte. Leaves the data of a large command
/// alone, because other damage there could pass for one bit.
fn correct_body(body: &mut [u8], syndrome: u32) -> Option<usize> {
    let (byte, mask) = codec::flipped_bit(syndrome, body.len())?;
    body[byte] ^= mask;
    let is_in_large_command = |entry: &Located| {
        entry.slot.shape.kind() == Kind::Command
            && entry.bytes.len() > codec::CORRECTABLE_BYTES_MAX
            && (entry.bytes.start + ENTRY_HEAD..entry.bytes.end).contains(&byte)
    };
    let is_confirmed = |entry: &Located| entry.is_intact && !is_in_large_command(entry);
    if entries(body).is_some_and(|entries| entries.iter().all(is_confirmed)) {
        return Some(byte);
    }
    body[byte] ^= mask;
    None
}
