//! The sorted keys and values of one page.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::varint::{put_varint, take_varint};

/// A common prefix of a page's keys counts only once towards its size if it is at least this long.
const LONG_PREFIX_BYTES_MIN: usize = 64;

/// A page with a long common prefix may take this many times its size limit in memory.
const LONG_PREFIX_FACTOR_MAX: usize = 16;

/// A record of at least this size keeps the buffer that it arrives in. Smaller ones share [`Entries::data`].
const OWN_BUFFER_BYTES_MIN: usize = 1 << 10;

/// The flag of a [`Span::offset`] that is an index into [`Entries::buffers`].
const OWN_BUFFER: u32 = 1 << 31;

/// The position of one record: its key, directly followed by its value.
#[derive(Clone, Copy, Debug)]
struct Span {
    offset: u32,
    key_len: u32,
    value_len: u32,
}

impl Span {
    fn len(self) -> usize {
        self.key_len as usize + self.value_len as usize
    }

    /// Returns the index of the record's own buffer, if it has one.
    fn buffer(self) -> Option<usize> {
        (self.offset & OWN_BUFFER != 0).then_some((self.offset ^ OWN_BUFFER) as usize)
    }

    /// Returns the record's bytes within its buffer.
    fn record(self) -> Range<usize> {
        let start = if self.buffer().is_some() { 0 } else { self.offset as usize };
        start..start + self.len()
    }

    fn key(self) -> Range<usize> {
        self.record().start..self.record().start + self.key_len as usize
    }

    fn value(self) -> Range<usize> {
        self.key().end..self.record().end
    }
}

/// Records in key order. A clone shares the buffers, and a removal never copies them.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    /// The buffer with the page's keys and values. It may contain gaps: removed records, and the length
    /// prefixes of the encoded form.
    data: Bytes,
    /// The size of the allocation behind `data`.
    capacity: usize,
    /// The buffers of large records, which a change of the page does not copy. That of a removed record is empty.
    buffers: Vec<Bytes>,
    spans: Vec<Span>,
    /// The total length of all keys and values.
    bytes: usize,
}

impl Entries {
    fn buffer_of(&self, span: Span) -> &Bytes {
        span.buffer().map_or(&self.data, |at| &self.buffers[at])
    }

    fn key_of(&self, span: Span) -> &[u8] {
        &self.buffer_of(span)[span.key()]
    }

    /// The total length of the records that have their own buffers.
    fn own_bytes(&self) -> usize {
        self.buffers.iter().map(Bytes::len).sum()
    }

    pub(super) fn len(&self) -> usize {
        self.spans.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a leaf or a branch is larger than `limit` on disk, where compression stores a long common prefix of its keys
    /// only once. Counting each copy would leave few keys in a page, and little to compress.
    pub(super) fn exceeds(&self, limit: usize) -> bool {
        if self.bytes <= limit || self.bytes > limit * LONG_PREFIX_FACTOR_MAX || self.len() < 2 {
            return self.bytes > limit;
        }
        // The first key of a branch may be empty.
        let first = usize::from(self.key(0).is_empty());
        let (low, high) = (self.key(first), self.key(self.len() - 1));
        let prefix = low.iter().zip(high).take_while(|(a, b)| a == b).count();
        prefix < LONG_PREFIX_BYTES_MIN || self.bytes.saturating_sub(prefix * (self.len() - first)) > limit
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let lists = self.spans.capacity() * size_of::<Span>() + self.buffers.capacity() * size_of::<Bytes>();
        self.capacity + self.own_bytes() + lists
    }

    pub(super) fn key(&self, at: usize) -> &[u8] {
        self.key_of(self.spans[at])
    }

    pub(super) fn value(&self, at: usize) -> &[u8] {
        &self.buffer_of(self.spans[at])[self.spans[at].value()]
    }

    /// Returns the key of the record at `at` without copying it. The result keeps the page's whole buffer
    /// alive.
    pub(super) fn shared_key(&self, at: usize) -> Bytes {
        self.buffer_of(self.spans[at]).slice(self.spans[at].key())
    }

    /// Returns a value without copying it. The result keeps the whole buffer alive.
    pub(super) fn shared_value(&self, at: usize) -> Bytes {
        self.buffer_of(self.spans[at]).slice(self.spans[at].value())
    }

    /// Binary search, with the result of [`slice::binary_search`].
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.spans.binary_search_by(|span| self.key_of(*span).cmp(key))
    }

    /// For a branch page: returns the position of the last key that is at most `key`. The first key counts as
    /// lower than any key, so there always is one.
    pub(super) fn floor(&self, key: &[u8]) -> usize {
        self.spans[1..].partition_point(|span| self.key_of(*span) <= key)
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8], value: &[u8]) {
        let mut data = self.writable(key.len() + value.len());
        let span =
            Span { offset: data.len() as u32, key_len: key.len() as u32, value_len: value.len() as u32 };
        data.extend_from_slice(key);
        data.extend_from_slice(value);
        self.spans.insert(at, span);
        self.bytes += key.len() + value.len();
        self.data = data.freeze();
    }

    /// Inserts a key of `key_len` bytes that is followed by its value. A large record is not copied, and neither is the first.
    pub(super) fn insert_record(&mut self, at: usize, record: &Bytes, key_len: usize) {
        let (key, value) = record.split_at(key_len);
        let offset = if record.len() >= OWN_BUFFER_BYTES_MIN {
            self.keep_buffer(record.clone())
        } else if self.spans.is_empty() {
            (self.data, self.capacity) = (record.clone(), record.len());
            0
        } else {
            return self.insert(at, key, value);
        };
        self.spans.insert(at, Span { offset, key_len: key_len as u32, value_len: value.len() as u32 });
        self.bytes += record.len();
    }

    /// Stores a record's own buffer, and returns the offset of its span.
    fn keep_buffer(&mut self, record: Bytes) -> u32 {
        let at = self.buffers.iter().position(Bytes::is_empty).unwrap_or_else(|| {
            self.buffers.push(Bytes::new());
            self.buffers.len() - 1
        });
        self.buffers[at] = record;
        at as u32 | OWN_BUFFER
    }

    /// Overwrites the record at `at`, whose key is `key`.
    pub(super) fn replace(&mut self, at: usize, key: &[u8], value: &[u8]) {
        if self.spans[at].value_len as usize == value.len() && self.spans[at].buffer().is_none() {
            let mut data = self.writable(0);
            data[self.spans[at].value()].copy_from_slice(value);
            self.data = data.freeze();
        } else {
            self.remove(at..at + 1);
            self.insert(at, key, value);
        }
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        for span in self.spans.drain(range) {
            self.bytes -= span.len();
            if let Some(at) = span.buffer() {
                self.buffers[at] = Bytes::new();
            }
        }
    }

    /// Moves the records from `at` on into a new `Entries`. Both halves get a buffer of their own.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let mut right = Self { data: self.data.clone(), ..Self::default() };
        right.spans.reserve_exact(self.len() - at);
        for mut span in self.spans.drain(at..) {
            if let Some(at) = span.buffer() {
                span.offset = right.keep_buffer(std::mem::take(&mut self.buffers[at]));
            }
            right.bytes += span.len();
            right.spans.push(span);
        }
        self.bytes -= right.bytes;
        for half in [&mut *self, &mut right] {
            let data = std::mem::take(&mut half.data);
            half.data = half.packed(&data, 0).freeze();
        }
        right
    }

    /// Returns the position that divides the bytes most evenly. There must be two records or more.
    pub(super) fn middle(&self) -> usize {
        let mut sum = 0;
        let before = self.spans.iter().take_while(|span| {
            sum += span.len();
            sum <= self.bytes / 2
        });
        before.count().clamp(1, self.len() - 1)
    }

    /// Takes the buffer out of `self`, unshared and with room for `extra` more bytes.
    fn writable(&mut self, extra: usize) -> BytesMut {
        let data = std::mem::take(&mut self.data);
        let (data, spare) = match data.try_into_mut() {
            Ok(own) if own.capacity() - own.len() >= extra => return own,
            // The buffer is already unshared, so this batch has inserted into the page before. Reserve extra
            // space, because more inserts are likely to follow.
            Ok(own) => (own.freeze(), ((self.bytes - self.own_bytes()) / 2).min(8 << 10)),
            Err(shared) => (shared, 0),
        };
        self.packed(&data, extra + spare)
    }

    /// Copies the page's records from `data` into a new buffer with room for `extra` more bytes. Drops the
    /// gaps between records unless they are small.
    fn packed(&mut self, data: &[u8], extra: usize) -> BytesMut {
        let bytes = self.bytes - self.own_bytes();
        let keeps_gaps = data.len() <= bytes + bytes / 8;
        let mut copy = BytesMut::with_capacity(if keeps_gaps { data.len() } else { bytes } + extra);
        if keeps_gaps {
            copy.extend_from_slice(data);
        } else {
            for span in self.spans.iter_mut().filter(|span| span.buffer().is_none()) {
                let record = &data[span.record()];
                span.offset = copy.len() as u32;
                copy.extend_from_slice(record);
            }
        }
        self.capacity = copy.capacity();
        copy
    }

    /// Encodes the page's records: their count, then for each record the lengths of its key and value, the
    /// key and the value.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        self.encode_records(&self.spans, out);
    }

    /// Like [`encode`](Self::encode), with an empty key and value in place of the first record. There must be one.
    pub(super) fn encode_without_first_record(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        self.encode_records(&[Span { offset: 0, key_len: 0, value_len: 0 }], out);
        self.encode_records(&self.spans[1..], out);
    }

    fn encode_records(&self, spans: &[Span], out: &mut Vec<u8>) {
        for span in spans {
            put_varint(out, u64::from(span.key_len));
            put_varint(out, u64::from(span.value_len));
            out.extend_from_slice(&self.buffer_of(*span)[span.record()]);
        }
    }

    /// Decodes the records at the start of `rest`, which is the tail of `page`, and advances `rest` past them.
    pub(super) fn decode(page: &Bytes, rest: &mut &[u8]) -> Option<Self> {
        let count = usize::try_from(take_varint(rest)?).ok().filter(|count| *count <= rest.len())?;
        let (mut spans, mut bytes) = (Vec::with_capacity(count), 0);
        for _ in 0..count {
            let key_len = u32::try_from(take_varint(rest)?).ok()?;
            let value_len = u32::try_from(take_varint(rest)?).ok()?;
            let len = key_len as usize + value_len as usize;
            let offset = u32::try_from(page.len() - rest.len()).ok().filter(|offset| *offset < OWN_BUFFER)?;
            spans.push(Span { offset, key_len, value_len });
            *rest = rest.get(len..)?;
            bytes += len;
        }
        Some(Self { data: page.clone(), capacity: page.len(), buffers: Vec::new(), spans, bytes })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;

    use super::*;

    type Records = Vec<(Vec<u8>, Vec<u8>)>;

    fn records(entries: &Entries) -> Records {
        (0..entries.len()).map(|at| (entries.key(at).to_vec(), entries.shared_value(at).to_vec())).collect()
    }

    #[test]
    fn a_large_record_is_never_copied_and_is_freed_with_its_removal() {
        let large = [1, 2, 3].map(|fill| Bytes::from(vec![fill; 6000]));
        let mut entries = Entries::default();
        for record in &large {
            let _snapshot = entries.clone();
            entries.insert_record(entries.len(), record, 8);
            entries.insert(entries.len(), &[record[0]; 9], b"small");
        }
        let mut right = entries.split_off(3);
        let values = [entries.value(0), entries.value(2), right.value(1)];
        assert_eq!(values.map(<[u8]>::as_ptr), large.each_ref().map(|record| record[8..].as_ptr()));
        assert!((6000..7000).contains(&right.heap_bytes()));
        right.remove(1..2);
        assert!(large[2].is_unique() && right.heap_bytes() < 1000);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn changes_match_a_list_and_leave_snapshots_alone(
            steps in prop::collection::vec((0..15u8, any::<Index>(), 0..600usize), 0..150),
        ) {
            let (mut entries, mut list, mut snapshots) = (Entries::default(), Records::new(), Vec::new());
            for (fill, (action, index, len)) in (0..).zip(steps) {
                let (at, len) = (index.index(list.len() + 1), len.saturating_sub(50));
                match action {
                    0 if at < list.len() => {
                        entries.remove(at..at + 1);
                        list.remove(at);
                    }
                    1 if at < list.len() => {
                        list[at].1 = vec![fill; if len % 2 == 0 { len } else { list[at].1.len() }];
                        entries.replace(at, &list[at].0, &list[at].1);
                    }
                    2 if list.len() > 20 => snapshots.push((entries.split_off(at), list.split_off(at))),
                    3 => snapshots.clear(),
                    4..=6 => snapshots.push((entries.clone(), list.clone())),
                    7..=9 => {
                        list.insert(at, (vec![fill; len % 9], vec![fill; 4 * len]));
                        entries.insert_record(at, &vec![fill; len % 9 + 4 * len].into(), len % 9);
                    }
                    _ => {
                        list.insert(at, (vec![fill; len % 9], vec![fill; len]));
                        entries.insert(at, &list[at].0, &list[at].1);
                    }
                }
                prop_assert_eq!(&records(&entries), &list);
            }
            for (entries, list) in snapshots {
                let mut page = Vec::new();
                entries.encode(&mut page);
                let decoded = Entries::decode(&page.clone().into(), &mut &page[..]).unwrap();
                prop_assert_eq!([records(&entries), records(&decoded)], [list.clone(), list]);
            }
        }
    }
}
