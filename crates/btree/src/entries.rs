//! The sorted keys and values of one page.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::varint::{put_varint, take_varint};

/// A common prefix of a page's keys counts only once towards its size if it is at least this long.
const LONG_PREFIX_BYTES_MIN: usize = 64;

/// A page with a long common prefix may take this many times its size limit in memory.
const LONG_PREFIX_FACTOR_MAX: usize = 16;

/// The position of one record in [`Entries::data`]: its key, directly followed by its value.
#[derive(Clone, Copy, Debug)]
struct Span {
    offset: u32,
    key_len: u32,
    value_len: u32,
}

impl Span {
    fn key(self) -> Range<usize> {
        self.offset as usize..(self.offset + self.key_len) as usize
    }

    fn value(self) -> Range<usize> {
        self.key().end..self.record().end
    }

    fn record(self) -> Range<usize> {
        self.offset as usize..(self.offset + self.key_len + self.value_len) as usize
    }
}

/// Records in key order. A clone shares the buffer, and a removal never copies it.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    /// The buffer with the page's keys and values. It may contain gaps: removed records, and the length
    /// prefixes of the encoded form.
    data: Bytes,
    /// The size of the allocation behind `data`.
    capacity: usize,
    spans: Vec<Span>,
    /// The total length of all keys and values.
    bytes: usize,
}

impl Entries {
    /// Returns the entries of one record: a key of `key_len` bytes, followed by its value.
    pub(super) fn of_record(data: Bytes, key_len: usize) -> Self {
        let span = Span { offset: 0, key_len: key_len as u32, value_len: (data.len() - key_len) as u32 };
        Self { capacity: data.len(), spans: vec![span], bytes: data.len(), data }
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
        self.capacity + self.spans.capacity() * size_of::<Span>()
    }

    pub(super) fn key(&self, at: usize) -> &[u8] {
        &self.data[self.spans[at].key()]
    }

    pub(super) fn value(&self, at: usize) -> &[u8] {
        &self.data[self.spans[at].value()]
    }

    /// Returns the key of the record at `at` without copying it. The result keeps the page's whole buffer
    /// alive.
    pub(super) fn shared_key(&self, at: usize) -> Bytes {
        self.data.slice(self.spans[at].key())
    }

    /// Returns a value without copying it. The result keeps the whole buffer alive.
    pub(super) fn shared_value(&self, at: usize) -> Bytes {
        self.data.slice(self.spans[at].value())
    }

    /// Binary search, with the result of [`slice::binary_search`].
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let data = &self.data[..];
        self.spans.binary_search_by(|span| data[span.key()].cmp(key))
    }

    /// For a branch page: returns the position of the last key that is at most `key`. The first key counts as
    /// lower than any key, so there always is one.
    pub(super) fn floor(&self, key: &[u8]) -> usize {
        let data = &self.data[..];
        self.spans[1..].partition_point(|span| &data[span.key()] <= key)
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

    /// Overwrites the record at `at`, whose key is `key`.
    pub(super) fn replace(&mut self, at: usize, key: &[u8], value: &[u8]) {
        if self.spans[at].value_len as usize == value.len() {
            let mut data = self.writable(0);
            data[self.spans[at].value()].copy_from_slice(value);
            self.data = data.freeze();
        } else {
            self.remove(at..at + 1);
            self.insert(at, key, value);
        }
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        self.bytes -= self.spans.drain(range).map(|span| span.record().len()).sum::<usize>();
    }

    /// Moves the records from `at` on into a new `Entries`. Both halves get a buffer of their own.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let spans = self.spans.split_off(at);
        let bytes = spans.iter().map(|span| span.record().len()).sum();
        self.bytes -= bytes;
        let mut right = Self { data: self.data.clone(), capacity: 0, spans, bytes };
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
            sum += span.record().len();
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
            Ok(own) => (own.freeze(), (self.bytes / 2).min(8 << 10)),
            Err(shared) => (shared, 0),
        };
        self.packed(&data, extra + spare)
    }

    /// Copies the page's records from `data` into a new buffer with room for `extra` more bytes. Drops the
    /// gaps between records unless they are small.
    fn packed(&mut self, data: &[u8], extra: usize) -> BytesMut {
        let keeps_gaps = data.len() <= self.bytes + self.bytes / 8;
        let mut copy = BytesMut::with_capacity(if keeps_gaps { data.len() } else { self.bytes } + extra);
        if keeps_gaps {
            copy.extend_from_slice(data);
        } else {
            for span in &mut self.spans {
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
            out.extend_from_slice(&self.data[span.record()]);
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
            spans.push(Span { offset: u32::try_from(page.len() - rest.len()).ok()?, key_len, value_len });
            *rest = rest.get(len..)?;
            bytes += len;
        }
        Some(Self { data: page.clone(), capacity: page.len(), spans, bytes })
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

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn changes_match_a_list_and_leave_snapshots_alone(
            steps in prop::collection::vec((0..12u8, any::<Index>(), 0..600usize), 0..150),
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
