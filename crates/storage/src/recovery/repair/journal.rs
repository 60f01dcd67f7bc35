//! Repairs of journal segments before recovery: their headers, their lengths and single records.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use pontoon_raft_core::types::{GroupId, LogIndex, Term};

use super::Repair;
use crate::codec::{self, Decoder, ENTRY_HEAD, Item, Kind};
use crate::disk::DiskFile;
use crate::journal::record::{self, Found, HEAD_BYTES, Head};
use crate::journal::segment::{self, RECORDS_AT};
use crate::metadata::marker::Marker;

/// The term of each group's latest intact entry in the records so far.
type Terms = BTreeMap<GroupId, Term>;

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
        let mut terms = Terms::new();
        for (id, (name, file, bytes)) in &needed {
            let next = needed.get(&id.saturating_add(1));
            let is_sealed = next.is_some_and(|(_, next, _)| first_head(&**next).is_some());
            let is_complete = self.records(name, &**file, *id, marker.clean || is_sealed, &mut terms)?;
            let len = file.len()?;
            if is_complete && len < *bytes && u32::try_from(*bytes).is_ok() {
                segment::zero(&**file, len..*bytes)?;
                self.repaired(name, "restored the unused space that was truncated");
            }
        }
        Ok(())
    }

    /// Repairs the records of a segment in place. Returns whether they lead up to an end marker. With
    /// `is_settled`, no write to the segment was interrupted.
    fn records(
        &mut self,
        name: &str,
        file: &dyn DiskFile,
        id: u64,
        is_settled: bool,
        terms: &mut Terms,
    ) -> io::Result<bool> {
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes)?;
        let mut at = RECORDS_AT as usize;
        loop {
            let (changed, how) = match record::parse_at(&bytes, at, id) {
                Found::End => return Ok(at + HEAD_BYTES <= bytes.len()),
                Found::Record(head) => {
                    let body = &bytes[at + HEAD_BYTES..][..head.body_len as usize];
                    let intact = entries(body).into_iter().flatten().filter(|entry| entry.syndrome == 0);
                    terms.extend(intact.map(|entry| (entry.group, entry.term)));
                    at += head.stride();
                    continue;
                }
                Found::Bad(_) => match self.record(&mut bytes, at, id, is_settled, terms) {
                    Some(repair) => repair,
                    None => return Ok(false),
                },
            };
            file.write_at(changed.start as u64, &bytes[changed])?;
            file.sync()?;
            self.repaired(name, how);
        }
    }

    /// Repairs the invalid record at offset `at`. Returns the changed bytes and a description.
    fn record(
        &mut self,
        bytes: &mut [u8],
        at: usize,
        id: u64,
        is_settled: bool,
        terms: &Terms,
    ) -> Option<(Range<usize>, &'static str)> {
        let body_at = at + HEAD_BYTES;
        let Some(head) = Head::decode(&bytes[at..]) else {
            let is_valid = |head: &[u8]| head == [0; HEAD_BYTES] || Head::decode(head).is_some();
            let is_corrected = codec::correct_bit(&mut bytes[at..body_at], is_valid);
            return is_corrected.then_some((at..body_at, "corrected a flipped bit"));
        };
        let has_successor = matches!(record::parse_at(bytes, at + head.stride(), id), Found::Record(_));
        let body = bytes.get_mut(body_at..body_at + head.body_len as usize).filter(|_| head.segment == id)?;
        let body_crc = crc32c::crc32c(body);
        let syndrome = body_crc ^ head.body_crc;
        if let Some(byte) = correct_body(body, syndrome) {
            return Some((body_at + byte..body_at + byte + 1, "corrected a flipped bit"));
        }
        // A record that may be torn is left to recovery, which truncates it.
        let damaged = damaged_commands(body, syndrome, terms).filter(|_| is_settled || has_successor)?;
        self.entries.extend(damaged);
        bytes[at..body_at].copy_from_slice(&Head { body_crc, ..head }.encode());
        Some((at..body_at, "kept all of a record except its damaged commands"))
    }
}

fn first_head(file: &dyn DiskFile) -> Option<Head> {
    let mut head = [0; HEAD_BYTES];
    file.read_at(RECORDS_AT, &mut head).ok()?;
    Head::decode(&head)
}

/// An entry in a record's body.
struct Located {
    group: GroupId,
    index: LogIndex,
    term: Term,
    bytes: Range<usize>,
    is_command: bool,
    /// Whether the length rules out every kind but a command.
    has_length_of_command_only: bool,
    syndrome: u32,
}

/// Returns the entries of a record's body, or `None` if it cannot be parsed.
fn entries(body: &[u8]) -> Option<Vec<Located>> {
    let (mut d, mut entries) = (Decoder::new(body), Vec::new());
    while !d.is_empty() {
        let Item::Group(change) = d.item().ok()? else { continue };
        for (n, slot) in change.slots.iter().enumerate() {
            let (group, index) = (change.group, change.first + n as u64);
            let bytes = slot.offset as usize..slot.offset as usize + slot.shape.encoded_len();
            let syndrome = codec::entry_syndrome(&body[bytes.clone()], group, index).ok()?;
            entries.push(Located {
                group,
                index,
                term: slot.term,
                bytes,
                is_command: slot.shape.kind() == Kind::Command,
                has_length_of_command_only: slot.shape.has_length_of_command_only(),
                syndrome,
            });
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
        entry.is_command
            && entry.bytes.len() > codec::CORRECTABLE_BYTES_MAX
            && (entry.bytes.start + ENTRY_HEAD..entry.bytes.end).contains(&byte)
    };
    let is_confirmed = |entry: &Located| entry.syndrome == 0 && !is_in_large_command(entry);
    if entries(body).is_some_and(|entries| entries.iter().all(is_confirmed)) {
        return Some(byte);
    }
    body[byte] ^= mask;
    None
}

/// Returns the commands that fail their own checksums, if their errors add up to the record's `syndrome`.
/// That proves the rest of the record intact, with the strength of its checksum.
///
/// It does not prove the terms and kinds of those commands, and a configuration that passed for a command would be missing from
/// the replica's quorums. Both count as intact if the damage is one bit of the command's data. Otherwise the length must rule out
/// the other kinds, and an intact entry of the group must have the same term, in this record or last before it.
fn damaged_commands(body: &[u8], syndrome: u32, terms: &Terms) -> Option<Vec<(GroupId, LogIndex)>> {
    let (intact, damaged): (Vec<_>, Vec<_>) =
        entries(body)?.into_iter().partition(|entry| entry.syndrome == 0);
    let explained = damaged
        .iter()
        .fold(0, |sum, entry| sum ^ codec::followed_by(entry.syndrome, body.len() - entry.bytes.end));
    let has_intact_term = |entry: &Located| {
        terms.get(&entry.group) == Some(&entry.term)
            || intact.iter().any(|other| (other.group, other.term) == (entry.group, entry.term))
    };
    let has_intact_header = |entry: &Located| {
        (entry.has_length_of_command_only && has_intact_term(entry))
            || codec::flipped_bit(entry.syndrome, entry.bytes.len() - ENTRY_HEAD).is_some()
    };
    (explained == syndrome && damaged.iter().all(|entry| entry.is_command && has_intact_header(entry)))
        .then(|| damaged.iter().map(|entry| (entry.group, entry.index)).collect())
}
