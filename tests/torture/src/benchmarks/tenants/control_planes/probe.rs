//! Measures the floor of a write's latency during a benchmark: the time for one thread to wake up and sync one block.
//!
//! No durable write is faster. A high floor shows that the machine or its disk has stalled, whatever the servers do.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use crate::load::Figures;

const PERIOD: Duration = Duration::from_millis(10);
const BLOCK: [u8; 4096] = [1; 4096];

/// Overwrites the first block of `file` once a period, for `length`. Latency counts from the time at which a write was due.
pub(super) async fn measure(file: &File, length: Duration) -> io::Result<Figures> {
    let file = file.try_clone()?;
    tokio::task::spawn_blocking(move || sync_periodically(&file, length)).await?
}

fn sync_periodically(file: &File, length: Duration) -> io::Result<Figures> {
    let began = Instant::now();
    let (mut due, mut latencies) = (began, Vec::new());
    while due < began + length {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let started = Instant::now();
        file.write_all_at(&BLOCK, 0)?;
        file.sync_data()?;
        // As in a store, one sync serves all writes that were waiting for it.
        while due <= started {
            latencies.push(due.elapsed());
            due += PERIOD;
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    Ok(Figures::of(vec![Figures { seconds, latencies, ..Figures::default() }]))
}
