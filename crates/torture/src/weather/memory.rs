//! Tracks the stores' memory, according to the kernel and to their own accounting.

use std::collections::BTreeMap;
use std::fmt;

use super::MIB;
use super::proxied_cluster::ProxiedCluster;

/// The memory of one store.
#[derive(Debug)]
struct StoreMemory {
    store: usize,
    /// The process's anonymous memory at the first sample, in bytes.
    first: u64,
    most: u64,
    last: u64,
    /// The store's own accounting of its memory, in bytes by purpose, at the first and the latest sample.
    purposes: [BTreeMap<String, u64>; 2],
}

/// The initial and peak memory of some stores.
#[derive(Debug)]
pub(crate) struct Memory(Vec<StoreMemory>);

impl Memory {
    pub(crate) async fn of(field: &ProxiedCluster, stores: &[usize]) -> anyhow::Result<Self> {
        let mut all = Vec::new();
        for store in stores {
            let (first, memory_by_purpose) =
                (field.memory_bytes(*store)?, field.memory_by_purpose(*store).await?);
            all.push(StoreMemory {
                store: *store,
                first,
                most: first,
                last: first,
                purposes: [memory_by_purpose.clone(), memory_by_purpose],
            });
        }
        Ok(Self(all))
    }

    /// Takes another sample of each store's memory.
    pub(crate) async fn look(&mut self, field: &ProxiedCluster) -> anyhow::Result<()> {
        for memory_by_purpose in &mut self.0 {
            memory_by_purpose.last = field.memory_bytes(memory_by_purpose.store)?;
            memory_by_purpose.most = memory_by_purpose.most.max(memory_by_purpose.last);
            memory_by_purpose.purposes[1] = field.memory_by_purpose(memory_by_purpose.store).await?;
        }
        Ok(())
    }

    /// The largest growth of any store's memory over its first sample, in bytes.
    pub(crate) fn growth(&self) -> f64 {
        self.0
            .iter()
            .map(|memory_by_purpose| (memory_by_purpose.most - memory_by_purpose.first) as f64)
            .fold(0.0, f64::max)
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, memory_by_purpose) in self.0.iter().enumerate() {
            let mib = |bytes: u64| bytes as f64 / MIB;
            let (first, most, last) =
                (mib(memory_by_purpose.first), mib(memory_by_purpose.most), mib(memory_by_purpose.last));
            let end = if n == 0 { "" } else { "\n" };
            write!(
                f,
                "{end}memory of store {}: {first:.0} MiB, at most {most:.0}, {last:.0} now",
                memory_by_purpose.store + 1
            )?;
            let [first, last] = &memory_by_purpose.purposes;
            for (purpose, bytes) in last.iter().filter(|(purpose, _)| purpose.ends_with("_bytes")) {
                let (before, now) = (mib(first.get(purpose).copied().unwrap_or(0)), mib(*bytes));
                if (now - before).abs() >= 1.0 || now >= 8.0 {
                    write!(f, "; {purpose} {before:.0} to {now:.0}")?;
                }
            }
        }
        Ok(())
    }
}
