//! Bulk commands that do not delay regular ones.
//!
//! Three stores run in this process. Many clients load large rows into a state that is slow to apply them, while one client sends
//! small commands to the same group. The program prints that client's latency without the load, with the load in the regular
//! class, and with the load in the elastic class.
#![allow(clippy::print_stdout, reason = "it is what an example is for")]

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use pontoon_node::{Class, ClusterError, GroupHandle, MemoryState, Store, StoreId, with_class};

type Error = Box<dyn std::error::Error + Send + Sync>;

const LOADERS: usize = 128;
const ROW_BYTES: usize = 256 << 10;
const DURATION: Duration = Duration::from_secs(4);

/// Counts its commands. A row takes 5 ms, which stands for the work of indexing it.
#[derive(Default)]
struct Table(u64);

impl MemoryState for Table {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        if command.len() == ROW_BYTES {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.0 += 1;
        Vec::new()
    }
    fn snapshot(&self) -> Vec<u8> {
        self.0.to_le_bytes().into()
    }
    fn restore(snapshot: &[u8]) -> Result<Self, Error> {
        Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
    }
}

/// Proposes `command` again and again until `end`, and returns the latencies.
async fn repeat(table: &GroupHandle, command: &[u8], end: Instant) -> Result<Vec<Duration>, ClusterError> {
    let mut latencies = Vec::new();
    while Instant::now() < end {
        let began = Instant::now();
        table.propose(command).await?;
        latencies.push(began.elapsed());
    }
    Ok(latencies)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let (data, mut listeners, mut members) = (tempfile::tempdir()?, Vec::new(), Vec::new());
    for id in 1..=3 {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        members.push((StoreId(id), listener.local_addr()?.to_string()));
        listeners.push(listener);
    }
    let mut stores = Vec::new();
    for ((id, _), listener) in members.iter().zip(listeners) {
        let builder = Store::builder(*id, data.path().join(id.to_string()), members.clone());
        stores.push(builder.listener(listener).manage::<Table>().start().await?);
    }
    let (table, row) = (stores[0].create_group("table", 3).await?, vec![0; ROW_BYTES]);
    table.propose("first").await?;

    for (loaders, class) in [(0, Class::Regular), (LOADERS, Class::Regular), (LOADERS, Class::Elastic)] {
        let end = Instant::now() + DURATION;
        // The class applies to everything that this future proposes.
        let load = with_class(class, try_join_all((0..loaders).map(|_| repeat(&table, &row, end))));
        let (rows, mut latencies) = tokio::try_join!(load, repeat(&table, b"small", end))?;
        latencies.sort_unstable();
        let (rows, median) = (rows.concat().len(), latencies[latencies.len() / 2]);
        println!(
            "{loaders} {class:?} loaders wrote {rows} rows, and the median small command took {median:.1?}"
        );
    }
    for store in stores {
        store.shutdown().await;
    }
    Ok(())
}
