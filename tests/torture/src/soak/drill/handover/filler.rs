//! The keys that give the drill's keyspace its size, and their recovery by a rewind.

use std::time::{Duration, Instant};

use anyhow::ensure;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest, RangeResponse,
};
use tokio::time::{sleep, timeout};

use super::{KEYSPACE, LONG_TIMEOUT};
use crate::profile::{Client, PUT, RANGE};
use crate::random::SplitMix64;
use crate::soak::recorder::retry;
use crate::soak::session::revision;
use crate::soak::site::Site;

const PREFIX: &str = "/filler/";
const PREFIX_END: &str = "/filler0";
const VALUE_BYTES: u64 = 10_000;
const CONCURRENCY: usize = 32;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The first run of the rewind is killed after this time for each key.
const KILL_DELAY_PER_KEY: Duration = Duration::from_micros(100);

/// Writes incompressible values, and returns their number.
pub(super) async fn fill(client: &Client, megabytes: u64) -> anyhow::Result<u32> {
    let keys = u32::try_from(megabytes * 1_000_000 / VALUE_BYTES)?;
    let put = async |number: u32| {
        let mut random = SplitMix64::new(0, number.into());
        let value: Vec<_> = (0..VALUE_BYTES / 8).flat_map(|_| random.next().to_le_bytes()).collect();
        let put = PutRequest {
            key: format!("{PREFIX}{number}").into(),
            value: value.into(),
            ..PutRequest::default()
        };
        retry(async || Ok(client.call::<()>(PUT, &put).await?)).await
    };
    stream::iter(0..keys).map(put).buffer_unordered(CONCURRENCY).try_collect::<()>().await.map(|()| keys)
}

#[derive(Debug, Default)]
pub(super) struct Rewind {
    pub(super) took: Duration,
    /// The command's peak memory, and the most that a store's memory grew.
    pub(super) command_bytes: u64,
    pub(super) store_bytes: u64,
    pub(super) reads: usize,
    pub(super) partial_reads: usize,
}

/// A process's resident memory, without mapped files; 0 once it has exited.
fn memory_bytes(pid: Option<u32>) -> u64 {
    let read = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", pid?)).ok()?;
        status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok())
    };
    read().unwrap_or(0) << 10
}

async fn count(client: &Client) -> anyhow::Result<i64> {
    let request = RangeRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(client.call::<RangeResponse>(RANGE, &request).await?.count)
}

/// Deletes the filler, and rewinds it while a reader counts its keys.
pub(super) async fn delete_and_rewind(site: &Site, client: &Client, keys: u32) -> anyhow::Result<Rewind> {
    let delete = DeleteRangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), prev_kv: false };
    let deleted: DeleteRangeResponse = client.call("/etcdserverpb.KV/DeleteRange", &delete).await?;
    ensure!(deleted.deleted == i64::from(keys), "the moves have left {} of {keys} keys", deleted.deleted);
    let line = format!(
        "keyspace rewind {KEYSPACE} --prefix {PREFIX} --at {}",
        revision(deleted.header.as_ref()) - 1
    );
    let stores = || (0..site.stores.addresses.len()).map(|store| memory_bytes(site.stores.pid(store)));
    let (before, mut rewind) = (stores().collect::<Vec<_>>(), Rewind::default());
    for lifetime in [KILL_DELAY_PER_KEY * keys, LONG_TIMEOUT] {
        let (command, start) = (site.cli.spawn(&line)?, Instant::now());
        let pid = command.id();
        let observe = async {
            loop {
                let grown = stores().zip(&before).map(|(now, before)| now.saturating_sub(*before)).max();
                rewind.store_bytes = rewind.store_bytes.max(grown.unwrap_or(0));
                rewind.command_bytes = rewind.command_bytes.max(memory_bytes(pid));
                if let Ok(Ok(count)) = timeout(10 * SAMPLE_INTERVAL, count(client)).await {
                    rewind.reads += 1;
                    rewind.partial_reads += usize::from(![0, i64::from(keys)].contains(&count));
                }
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        let ended = tokio::select! { ended = timeout(lifetime, command.wait_with_output()) => ended, never = observe => never };
        if let Ok(output) = ended {
            let output = output?;
            ensure!(output.status.success(), "pontoon {line}: {}", String::from_utf8_lossy(&output.stderr));
        }
        rewind.took = start.elapsed();
    }
    let found = retry(async || count(client).await).await?;
    ensure!(found == i64::from(keys), "the rewind has recovered {found} of {keys} keys");
    Ok(rewind)
}
