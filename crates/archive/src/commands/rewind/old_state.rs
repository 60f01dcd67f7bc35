//! The state that a rewind writes. Its keys are in memory. Its values move to a temporary file once they are large.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};

use bytes::Bytes;
use pontoon_kv::archive::LiveKeys;
use pontoon_proto::mvccpb::KeyValue;
use tempfile::SpooledTempFile;

/// The most bytes of values that stay in memory, unless the caller sets a limit of its own.
const SPOOLED_BYTES_MAX: usize = 32 << 20;

/// The location of a key's old value, and its lease.
#[derive(Clone, Copy)]
pub(super) struct OldValue {
    offset: u64,
    pub(super) len: usize,
    pub(super) lease: i64,
    footprint: u64,
}

pub(super) struct OldState {
    pub(super) keys: BTreeMap<Bytes, OldValue>,
    values: SpooledTempFile,
    /// The sum of [`LiveKeys::footprint`] over the keys, and its limit.
    bytes: u64,
    bytes_max: Option<u64>,
}

impl OldState {
    pub(super) fn new(bytes_max: Option<u64>) -> Self {
        let spooled = bytes_max.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(SPOOLED_BYTES_MAX);
        Self { keys: BTreeMap::new(), values: SpooledTempFile::new(spooled), bytes: 0, bytes_max }
    }

    /// Replaces a key's state. `None` removes the key.
    pub(super) fn set(&mut self, key: &[u8], pair: Option<&KeyValue>) -> io::Result<()> {
        self.bytes -= self.keys.remove(key).map_or(0, |old| old.footprint);
        let Some(pair) = pair else { return Ok(()) };
        let (offset, footprint) = (self.values.seek(SeekFrom::End(0))?, LiveKeys::footprint(pair));
        self.bytes += footprint;
        if let Some(bytes_max) = self.bytes_max.filter(|bytes_max| self.bytes > *bytes_max) {
            return Err(LiveKeys::too_large(bytes_max));
        }
        self.values.write_all(&pair.value)?;
        // Copy the key, which shares its buffer with values.
        let value = OldValue { offset, len: pair.value.len(), lease: pair.lease, footprint };
        self.keys.insert(Bytes::copy_from_slice(key), value);
        Ok(())
    }

    pub(super) fn read(&mut self, value: OldValue) -> io::Result<Bytes> {
        let mut bytes = vec![0; value.len];
        self.values.seek(SeekFrom::Start(value.offset))?;
        self.values.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }

    /// Whether a key still has its old value and lease.
    pub(super) fn is_unchanged(&mut self, old: OldValue, now: &KeyValue) -> io::Result<bool> {
        Ok(old.lease == now.lease && old.len == now.value.len() && self.read(old)? == now.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_values_leave_the_memory() {
        let pair = |n: u8| KeyValue { value: vec![n; 1 << 20].into(), ..KeyValue::default() };
        let mut old = OldState::new(None);
        (0..40).for_each(|n| old.set(&[n], Some(&pair(n))).unwrap());
        old.set(&[3], None).unwrap();
        assert!(old.values.is_rolled() && old.keys.len() == 39);
        for n in [0, 39] {
            let value = old.keys[&[n][..]];
            assert!(
                old.is_unchanged(value, &pair(n)).unwrap() && !old.is_unchanged(value, &pair(1)).unwrap()
            );
        }
    }
}
