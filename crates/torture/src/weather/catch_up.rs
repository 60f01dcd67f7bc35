//! Waits until a returning store has caught up, and reports the clients' throughput and latency meanwhile.

use std::time::Duration;

use tokio::time::Instant;

use super::busy::Busy;
use super::load::{Figures, Load};
use super::proxied_cluster::ProxiedCluster;

/// The total lag in entries at which a store counts as caught up. Some entries are always in flight.
const CAUGHT_UP_LAG_ENTRIES: u64 = 200;
/// The interval between progress lines, in seconds.
const PRINT_INTERVAL_SECONDS: usize = 15;
/// The number of the stores' busiest threads that each progress line shows.
const THREADS_PRINTED: usize = 8;

/// Waits until `store` has caught up. Returns the clients' results for each second of the wait, and its
/// duration in seconds, which is infinite if it exceeded `most`.
pub(crate) async fn watch(
    load: &mut Load,
    field: &ProxiedCluster,
    store: usize,
    most: Duration,
) -> anyhow::Result<(Vec<Figures>, f64)> {
    let (start, mut busy) = (Instant::now(), Busy::of(field)?);
    let (mut seconds, mut printed) = (Vec::new(), 0);
    loop {
        seconds.extend(load.watch_seconds(Duration::from_secs(1)).await);
        // The lag is unknown while the store is starting and does not respond.
        let lag = field.lag(store).await.ok();
        if lag.is_some_and(|lag| lag <= CAUGHT_UP_LAG_ENTRIES) {
            return Ok((seconds, start.elapsed().as_secs_f64()));
        }
        let behind = || lag.map_or_else(|| "an unknown number of".into(), |lag| lag.to_string());
        if start.elapsed() > most {
            println!("it still lacks {} entries", behind());
            return Ok((seconds, f64::INFINITY));
        }
        if seconds.len() >= printed + PRINT_INTERVAL_SECONDS {
            let (now, part) = (Busy::of(field)?, Figures::of(seconds[printed..].to_vec()));
            let share = (part.seconds * 10.0) as u64;
            println!("  {} entries to go: {part}; {}", behind(), now.since(&busy, share, THREADS_PRINTED));
            (busy, printed) = (now, seconds.len());
        }
    }
}
