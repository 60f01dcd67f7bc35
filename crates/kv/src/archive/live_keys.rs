//! Reads the live keys out of a saved keyspace.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use pontoon_proto::mvccpb::KeyValue;

use crate::mvcc::frames::{Parser, TAG_VERSION, bad};
use crate::mvcc::keys;
use crate::mvcc::records::{Version, key_value};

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

    /// Returns the keys.
    ///
    /// # Errors
    /// The saved keyspace is truncated.
    pub fn finish(self) -> io::Result<BTreeMap<Bytes, KeyValue>> {
        if self.parser.ended() { Ok(self.live) } else { Err(bad("its end is missing")) }
    }
}

impl io::Write for LiveKeys {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.parser.feed(bytes);
        self.parser.header()?;
        while let Some(frame) = self.parser.next()? {
            if frame.tag != TAG_VERSION {
                continue;
            }
            let version = Version::decode(frame.value()).map_err(bad)?;
            // Removed first, so that the map does not keep the old value alive through its key.
            self.live.remove(version.key);
            if !version.deletion && version.key.starts_with(&self.prefix) {
                let revision = keys::revision_of(frame.key()).map_err(bad)?;
                let pair = key_value(revision, frame.value(), true).map_err(bad)?;
                self.live.insert(pair.key.clone(), pair);
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
