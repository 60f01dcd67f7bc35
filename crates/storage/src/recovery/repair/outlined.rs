//! Rebuilds journal records from their outlines. A command whose data is damaged becomes a placeholder.

use std::io;

use pontoon_raft_core::types::{GroupId, LogIndex};

use super::Repair;
use super::journal::entries;
use crate::codec;
use crate::journal::outline::{self, Outline, Record};
use crate::journal::record::{self, Found, HEAD_BYTES, Head};
use crate::journal::segment::{self, RECORDS_AT};
use crate::metadata::marker::Marker;

impl Repair<'_> {
    pub(super) fn outlined_records(&mut self) -> io::Result<()> {
        let Ok(Some(marker)) = Marker::read(self.disk) else { return Ok(()) };
        let mut is_newest = true;
        for id in outline::list(self.disk, marker.start_segment)?.into_iter().rev() {
            if let Some(outline) = Outline::read(self.disk, marker.journal, id) {
                self.outlined_segment(&marker, id, &outline, is_newest)?;
                is_newest &= outline.records().next().is_none();
            }
        }
        Ok(())
    }

    /// Repairs one segment. With `is_newest`, no outline has a later record.
    fn outlined_segment(
        &mut self,
        marker: &Marker,
        id: u32,
        outline: &Outline,
        is_newest: bool,
    ) -> io::Result<()> {
        let (name, size) = (outline.segment_name(), outline.segment_bytes());
        let header = segment::encode_header(marker.journal, id, size);
        let file = match self.disk.open(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            file => Some(file?),
        };
        let (mut bytes, mut len) = (vec![0; size as usize], 0);
        if let Some(file) = &file {
            len = file.len()?.min(size);
            file.read_at(0, &mut bytes[..len as usize])?;
            if !matches!(segment::read_header(&**file)?, segment::Header::Bad) && !bytes.starts_with(&header)
            {
                return Ok(());
            }
        }
        let (mut changed, mut lost, mut end) = (Vec::new(), Vec::new(), RECORDS_AT as usize);
        for record in outline.records() {
            end = record.end();
            match record::parse_at(&bytes, record.at, id.into()) {
                Found::Record(head)
                    if (head.first_batch, head.body_len) == (record.first_batch, record.body_len) => {}
                // A release without outlines has written other records here.
                Found::Record(_) => return Ok(()),
                Found::End | Found::Bad(_) => {
                    lost.extend(restore(&mut bytes, id, &record).ok_or(io::ErrorKind::InvalidData)?);
                    changed.push(record.at..end);
                }
            }
        }
        let is_truncated = len < (end + HEAD_BYTES) as u64;
        let has_lost_end = is_truncated || changed.last().is_some_and(|last| last.end == end);
        if changed.is_empty() && !is_truncated && bytes.starts_with(&header) {
            return Ok(());
        }
        if is_newest && has_lost_end && !marker.clean {
            // The journal may have had further records. Record that before the repair erases the evidence.
            if !outline.is_intact() {
                return Ok(());
            }
            Marker { doubt: true, ..marker.clone() }.write(self.disk)?;
        }
        let file = match file {
            Some(file) => file,
            None => segment::make(self.disk, &name, marker.journal, id, size, &|| false)?.file,
        };
        if is_truncated {
            segment::zero(&*file, len..size)?;
        }
        file.write_at(0, &header)?;
        changed.into_iter().try_for_each(|range| file.write_at(range.start as u64, &bytes[range]))?;
        file.sync()?;
        self.entries.extend(lost);
        self.repaired(&name, "rebuilt its records from its outline");
        Ok(())
    }
}

/// Rebuilds a record in the `bytes` of the segment `id`, around the data that is there. Returns the entries that stay damaged.
fn restore(bytes: &mut [u8], id: u32, record: &Record<'_>) -> Option<Vec<(GroupId, LogIndex)>> {
    let (head, body) = bytes[record.at..record.end()].split_at_mut(HEAD_BYTES);
    let body = &mut body[..record.body_len as usize];
    record.restore(body)?;
    let mut lost = Vec::new();
    for entry in entries(body)?.into_iter().filter(|entry| !entry.is_intact) {
        let mut remains = body[entry.bytes.clone()].to_vec();
        codec::make_placeholder(&mut remains, entry.group, entry.index, entry.slot.term, entry.slot.shape);
        body[entry.bytes].copy_from_slice(&remains);
        lost.push((entry.group, entry.index));
    }
    let (first_batch, body_len, body_crc) = (record.first_batch, record.body_len, crc32c::crc32c(body));
    head.copy_from_slice(&Head { body_len, first_batch, segment: id.into(), body_crc }.encode());
    Some(lost)
}
