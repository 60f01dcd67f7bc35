//! Reads the live keys out of a saved keyspace.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use pontoon_proto::mvccpb::KeyValue;

use crate::mvcc::frames::{Parser, TAG_VERSION, bad};
use crate::mvcc::keys;
use crate::mvcc::records::{Version, key_value};

/// Passes each version of the saved keyspace that is written to it to a callback, oldest first: the key, and its new state
/// unless the version is a deletion.
#[doc(hidden)]
#[derive(Debug)]
pub struct SavedVersions<F>(Parser, F);

impl<F: FnMut(&[u8], Option<KeyValue>) -> io::Result<()>> SavedVersions<F> {
    /// Creates a reader with the callback `visit`.
    pub fn new(visit: F) -> Self {
        Self(Parser::default(), visit)
    }

    /// Ends the input.
    ///
    /// # Errors
    /// The saved keyspace is truncated.
    pub fn finish(self) -> io::Result<()> {
        if self.0.ended() { Ok(()) } else { Err(bad("its end is missing")) }
    }
}

impl<F: FnMut(&[u8], Option<KeyValue>) -> io::Result<()>> io::Write for SavedVersions<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        feed(&mut self.0, bytes, &mut self.1)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn feed(
    parser: &mut Parser,
    bytes: &[u8],
    mut visit: impl FnMut(&[u8], Option<KeyValue>) -> io::Result<()>,
) -> io::Result<usize> {
    parser.feed(bytes);
    parser.header()?;
    while let Some(frame) = parser.next()? {
        if frame.tag == TAG_VERSION {
            let version = Version::decode(frame.value()).map_err(bad)?;
            let revision = keys::revision_of(frame.key()).map_err(bad)?;
            let pair = (!version.deletion).then(|| key_value(revision, frame.value(), true));
            visit(version.key, pair.transpose().map_err(bad)?)?;
        }
    }
    Ok(bytes.len())
}

/// Collects the keys with a prefix in memory, from the bytes that are written to it.
#[derive(Debug)]
pub struct LiveKeys {
    prefix: Vec<u8>,
    parser: Parser,
    live: BTreeMap<Bytes, KeyValue>,
}

impl LiveKeys {
    /// An empty prefix selects all keys.
    #[must_use]
    pub fn new(prefix: &[u8]) -> Self {
        Self { prefix: prefix.to_vec(), parser: Parser::default(), live: BTreeMap::new() }
    }

    /// Estimates the memory that a key takes in a map, with its value.
    #[must_use]
    pub fn footprint(pair: &KeyValue) -> u64 {
        (pair.key.len() + pair.value.len() + 2 * size_of::<(Bytes, KeyValue)>()) as u64
    }

    /// Returns the error for keys that take more memory than `bytes_max`.
    #[must_use]
    pub fn too_large(bytes_max: u64) -> io::Error {
        let mib = bytes_max >> 20;
        let message = format!(
            "the keys need more than {mib} MiB of memory; give a longer prefix, or run `pontoon keyspace rewind`"
        );
        io::Error::new(io::ErrorKind::OutOfMemory, message)
    }

    /// Returns the live keys that were collected from the saved keyspace.
    ///
    /// # Errors
    /// The saved keyspace is truncated.
    pub fn finish(self) -> io::Result<BTreeMap<Bytes, KeyValue>> {
        if self.parser.ended() { Ok(self.live) } else { Err(bad("its end is missing")) }
    }
}

impl io::Write for LiveKeys {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        feed(&mut self.parser, bytes, |key, pair| {
            // Remove the key's previous entry first. An insert would keep the old map key, which shares its
            // buffer with the old value.
            self.live.remove(key);
            if let Some(pair) = pair.filter(|_| key.starts_with(&self.prefix)) {
                self.live.insert(pair.key.clone(), pair);
            }
            Ok(())
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
