//! A fingerprint of a run's events. Two different fingerprints for one seed reveal nondeterminism.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

/// An FNV-1a hash over the events of a run, with an optional event log.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    /// The readable event log; kept only on request.
    lines: Option<Vec<String>>,
    /// The number of events by kind, so that tests can check that each fault occurred.
    counts: BTreeMap<&'static str, u64>,
}

impl Trace {
    /// Creates an empty trace. If `keep` is set, it also keeps the event log.
    pub fn new(keep: bool) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, lines: keep.then(Vec::new), counts: BTreeMap::new() }
    }

    /// Adds a value to the hash (fingerprint) of the run's events.
    pub fn note(&mut self, value: &impl Hash) {
        value.hash(self);
    }

    /// Appends a line to the event log, if it is kept.
    pub fn line(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(line());
        }
    }

    /// Counts one event of `kind`.
    pub fn count(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    /// The number of events by kind.
    pub fn counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.counts
    }

    /// The hash of the run's events so far.
    pub fn fingerprint(&self) -> u64 {
        self.hash
    }

    /// The readable log of the run's events; empty unless the trace was created with `keep`.
    pub fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }
}

impl Hasher for Trace {
    fn finish(&self) -> u64 {
        self.hash
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
}
