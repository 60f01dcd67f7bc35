//! `pontoon log trim` and `pontoon log snapshot`.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use pontoon_common::random_entry_id;
use pontoon_kv::internal::log::SNAPSHOT_BYTES_MAX;
use pontoon_kv::outcome;
use pontoon_proto::v1::logs_client::LogsClient;
use pontoon_proto::v1::{LogEntry, ReadLogSnapshotRequest, TrimLogRequest};
use serde::Serialize;
use tonic::{Code, Response, Status};

use crate::Global;
use crate::connect::{Retry, StoreChannel, ask_any};
use crate::output::note;

/// The size of the chunks in which a snapshot is uploaded. A store with a full disk still accepts one of this size.
const CHUNK_BYTES: u64 = 512 << 10;

/// The longest delay of a rate limit for which a read or a trim waits.
const RATE_LIMIT_DELAY_MAX: Duration = Duration::from_secs(3);

#[derive(Serialize)]
struct Trimmed {
    trimmed: u64,
    removed: u64,
    snapshot_bytes: Option<u64>,
}

/// Repeats a call of a longer transfer while the log's rate limit delays it. The caller's timeout bounds that.
pub(super) async fn within_limits<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    loop {
        let status = match call().await {
            Err(status) if status.code() == Code::ResourceExhausted => status,
            result => return result,
        };
        let delay_ms =
            status.metadata().get(outcome::RETRY_AFTER).and_then(|ms| ms.to_str().ok()?.parse().ok());
        let Some(delay) = delay_ms.map(Duration::from_millis).filter(|delay| *delay <= RATE_LIMIT_DELAY_MAX)
        else {
            return Err(status);
        };
        tokio::time::sleep(delay).await;
    }
}

fn open(path: &Path) -> anyhow::Result<Box<dyn Read>> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdin()));
    }
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    let bytes = file.metadata()?.len();
    if bytes > SNAPSHOT_BYTES_MAX {
        bail!("{} has {bytes} bytes; a snapshot may have at most {SNAPSHOT_BYTES_MAX}", path.display());
    }
    Ok(Box::new(file))
}

pub(super) async fn run(
    name: String,
    through: u64,
    snapshot: Option<&Path>,
    global: &Global,
) -> anyhow::Result<()> {
    let mut input = snapshot.map(open).transpose()?;
    let upload = random_entry_id()?.0 as u64 | 1;
    let mut request = TrimLogRequest { name, through, upload, ..TrimLogRequest::default() };
    let response = loop {
        if let Some(input) = &mut input {
            let mut chunk = Vec::new();
            input.take(CHUNK_BYTES).read_to_end(&mut chunk).context("cannot read the snapshot")?;
            (request.more, request.snapshot) = (chunk.len() as u64 == CHUNK_BYTES, Some(chunk.into()));
        }
        let send = async |channel: StoreChannel| {
            within_limits(async || LogsClient::new(channel.clone()).trim_log(request.clone()).await).await
        };
        let response = ask_any(global, Retry::Always, send).await?;
        if !request.more {
            break response;
        }
        request.offset += CHUNK_BYTES;
    };
    let trimmed = Trimmed {
        trimmed: response.trimmed,
        removed: response.removed,
        snapshot_bytes: response.snapshot_bytes,
    };
    global.output.print(&trimmed, |Trimmed { trimmed, removed, snapshot_bytes }| match (trimmed, snapshot_bytes) {
        (0, _) => format!("the log has no entry up to {through}; nothing was removed"),
        (_, Some(bytes)) => {
            format!("trimmed through entry {trimmed}, with a snapshot of {bytes} bytes; entries removed: {removed}")
        }
        (_, None) => format!("trimmed through entry {trimmed}, without a snapshot; entries removed: {removed}"),
    })
}

/// Returns the index of a log's last trimmed entry, and its snapshot in the form of an entry.
async fn download(name: &str, global: &Global) -> anyhow::Result<(u64, Option<LogEntry>)> {
    let request = ReadLogSnapshotRequest { name: name.to_owned() };
    let open = async |channel| {
        let mut stream = LogsClient::new(channel).read_log_snapshot(request.clone()).await?.into_inner();
        Ok(Response::new((stream.message().await?.unwrap_or_default(), stream)))
    };
    let (first, mut stream) = ask_any(global, Retry::Always, open).await?;
    let Some(bytes) = first.snapshot_bytes else { return Ok((first.trimmed, None)) };
    let mut data = first.data.to_vec();
    while (data.len() as u64) < bytes {
        match tokio::time::timeout(global.timeout, stream.message()).await {
            Ok(Ok(Some(chunk))) => data.extend_from_slice(&chunk.data),
            Ok(Err(status)) => bail!("the download of the snapshot has failed: {}; retry", status.message()),
            _ => bail!("the snapshot stopped after {} of {bytes} bytes; retry", data.len()),
        }
    }
    Ok((first.trimmed, Some(LogEntry { index: first.trimmed, id: first.trimmed_id, data: data.into() })))
}

/// Returns a log's snapshot, with the index and the id of the last entry that it covers.
pub(super) async fn snapshot(name: &str, global: &Global) -> anyhow::Result<LogEntry> {
    match download(name, global).await? {
        (_, Some(snapshot)) => Ok(snapshot),
        (0, None) => bail!("the log has no snapshot; store one with `pontoon log trim --snapshot`"),
        (trimmed, None) => bail!("the log was trimmed through entry {trimmed} without a snapshot"),
    }
}

pub(super) fn write_raw(snapshot: &LogEntry) -> anyhow::Result<()> {
    note(&format!("the snapshot covers the entries through {}", snapshot.index));
    let mut out = io::stdout().lock();
    match out.write_all(&snapshot.data).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

/// Moves a reader's index `from` past the trimmed entries, and returns the snapshot that replaces them.
///
/// # Errors
/// The log has no snapshot, and the reader asked for more than the oldest available entry.
pub(super) async fn skip_trimmed(
    name: &str,
    from: &mut u64,
    global: &Global,
) -> anyhow::Result<Option<LogEntry>> {
    let (trimmed, snapshot) = download(name, global).await?;
    if snapshot.is_none() {
        let gone = format!("the log is trimmed through entry {trimmed}, and has no snapshot");
        if *from > 0 {
            bail!("cannot read from {from}: {gone}; continue with --from {}", trimmed + 1);
        }
        note(&gone);
    }
    *from = trimmed + 1;
    Ok(snapshot)
}
