//! Stratified random sampling of a table's records.
//!
//! The B+trees know the records and bytes of each subtree, so the record at any offset is found in logarithmic time. A range is
//! divided into equal strata, and one offset is drawn from each.

use pontoon_proto::keyspace::v1::Sample;
use xxhash_rust::xxh3::xxh3_64;

use crate::db::{Measure, Snapshot, Table};
use crate::error::StoreError;

/// The limits on the records that are read for one random sample of a table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// A range with at most this many records is read completely instead of sampled, if it is within `bytes`.
    pub(crate) scan_records: u64,
    /// The number of strata, with one record drawn from each, for a range that is not read completely. A
    /// power of two.
    pub(crate) draws: u64,
    /// Sampling ends early after reading this many bytes of records, which happens only with large values.
    pub(crate) bytes: u64,
}

/// A sample, with the number of records that each of its items represents.
pub(super) struct Weighted<T> {
    pub(super) items: Vec<(T, f64)>,
    pub(super) extent: Sample,
}

impl<T> Weighted<T> {
    pub(super) fn is_complete(&self) -> bool {
        self.extent.size == self.extent.population
    }
}

/// Samples the records from `start` up to and excluding `end`, and converts each with `read`. A record's chance to be drawn
/// is proportional to its `measure`.
pub(super) fn draw<T>(
    snapshot: &Snapshot,
    table: Table,
    (start, end): (&[u8], &[u8]),
    measure: Measure,
    budget: Budget,
    mut read: impl FnMut(&[u8], &[u8]) -> Result<T, StoreError>,
) -> Result<Weighted<T>, StoreError> {
    let totals = snapshot.totals(table, start..end)?;
    let (population, mut items) = (totals.records, Vec::new());
    if population <= budget.scan_records && totals.bytes <= budget.bytes {
        let mut records = snapshot.range(table, start..end);
        while let Some((key, value)) = records.next_ref()? {
            items.push((read(key, value)?, 1.0));
        }
        return Ok(Weighted { items, extent: Sample { size: population, population } });
    }
    let (first, length) = (measure.of(snapshot.totals(table, ..start)?), measure.of(totals));
    // Draw fewer samples than there are records. Callers treat a sample whose size equals the population as
    // an exact count.
    let draws = budget.draws.min((population / 4 + 1).next_power_of_two());
    let mut bytes = 0;
    for n in 0..draws {
        if bytes > budget.bytes {
            break;
        }
        // Strata are visited in bit-reversed order, so a sample that ends early still covers the range
        // evenly. The random offset within a stratum avoids aliasing with periodic writers. `fraction` is the
        // position in the range, scaled to 2^64.
        let fraction = n.reverse_bits() + xxh3_64(&n.to_le_bytes()) / draws;
        let offset = ((u128::from(fraction) * u128::from(length)) >> 64) as u64;
        let Some((key, value)) = snapshot.record_at(table, measure, first + offset)? else { continue };
        let record_bytes = (key.len() + value.len()) as u64;
        bytes += record_bytes;
        let size = if measure == Measure::Bytes { record_bytes } else { 1 };
        items.push((read(&key, &value)?, length as f64 / size as f64));
    }
    let size = items.len() as u64;
    items.iter_mut().for_each(|(_, weight)| *weight /= size as f64);
    Ok(Weighted { items, extent: Sample { size, population } })
}
