//! `pontoon bench watch`: measures many watchers under a constant put rate, and checks that each receives every event
//! exactly once.

use std::collections::HashMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use hdrhistogram::Histogram;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use serde::Serialize;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use super::{Figures, LATENCY_US_MAX, millis, rate, value_size};
use pontoon_cli::tools::{Dialer, Global, StoreChannel};
use pontoon_cli::tools::{note, table};
use pontoon_cli::units;

/// Maximum puts in flight. If the store is slower than the rate, further puts queue, which counts as latency.
const PUTS_MAX: usize = 2_000;
/// Timeout for the remaining events after the last put.
const LAST_EVENTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of the watch benchmark.
#[derive(Args, Clone, Debug)]
pub struct WatchArgs {
    /// Number of watchers, each watching one key
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    watchers: u32,

    /// Watch streams shared by the watchers, each on its own connection, spread round-robin over the endpoints
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    streams: u32,

    /// Number of keys that are watched and written [default: one per watcher]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    keys: Option<u32>,

    /// Puts per second
    #[arg(long, value_name = "R", default_value = "1000", value_parser = rate)]
    rate: f64,

    /// Bytes in each value
    #[arg(long, value_name = "SIZE", default_value = "256", value_parser = value_size)]
    value_size: usize,

    /// Duration of each phase: without watchers, and then with them
    #[arg(long, value_name = "D", default_value = "10s", value_parser = units::positive_duration)]
    duration: Duration,

    /// Pause before the phase with watchers, for inspecting the stores' memory
    #[arg(long, value_name = "D", default_value = "0s", value_parser = units::duration)]
    pause: Duration,
}

#[derive(Serialize)]
struct Report {
    op: &'static str,
    endpoints: Vec<String>,
    watchers: u32,
    streams: u32,
    keys: u32,
    rate: f64,
    value_size: usize,
    duration_s: f64,
    put_alone: Figures,
    put_watched: Figures,
    /// Latency from the start of a put to the arrival of its event.
    delivery: Figures,
    /// Number of expected events that did not arrive.
    missing: u64,
    /// Number of duplicate or out-of-order events.
    disordered: u64,
}

impl Report {
    fn table(&self) -> String {
        let row = |what: &str, f: &Figures| {
            let latencies = [f.p50_us, f.p99_us, f.p999_us, f.max_us].map(millis);
            [what.to_owned(), f.requests.to_string(), format!("{:.1}", f.ops_per_s)]
                .into_iter()
                .chain(latencies)
        };
        let rows = [
            row("put, no watchers", &self.put_alone),
            row("put, watched", &self.put_watched),
            row("delivery", &self.delivery),
        ];
        table(&["load", "number>", "per s>", "p50>", "p99>", "p99.9>", "max>"], rows)
    }
}

/// The combined statistics of all watchers.
#[derive(Debug)]
struct EventStats {
    events: AtomicU64,
    disordered: AtomicU64,
    delays_us: Mutex<Histogram<u64>>,
}

/// Runs the benchmark and prints its report.
pub(crate) fn run(args: &WatchArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(load(args, global))
}

async fn load(args: &WatchArgs, global: &Global) -> anyhow::Result<ExitCode> {
    let keys = args.keys.unwrap_or(args.watchers);
    let dialer = Dialer::new(global)?;
    let mut writers = Vec::new();
    for address in &global.endpoints {
        writers.push(KvClient::new(dialer.channel(address).await?));
    }
    let origin = Instant::now();
    let alone = put(args, &writers, keys, origin).await?;

    let event_stats = Arc::new(EventStats {
        events: AtomicU64::new(0),
        disordered: AtomicU64::new(0),
        delays_us: Mutex::new(histogram()?),
    });
    // Dropping this set ends the tasks, and with them the watch streams.
    let mut streams = JoinSet::new();
    for stream in 0..args.streams {
        let channel = dialer.channel(&global.endpoints[stream as usize % global.endpoints.len()]).await?;
        let own: Vec<u32> =
            (stream..args.watchers).step_by(args.streams as usize).map(|w| w % keys).collect();
        let watching = open(channel, &own).await.with_context(|| format!("stream {stream}"))?;
        streams.spawn(listen(watching, Arc::clone(&event_stats), origin));
    }
    if !args.pause.is_zero() {
        note(&format!("{} watchers are open; pausing for {:?}", args.watchers, args.pause));
        tokio::time::sleep(args.pause).await;
    }
    let watched = put(args, &writers, keys, origin).await?;
    let expected = (0..args.watchers).map(|w| watched.by_key[(w % keys) as usize]).sum::<u64>();
    let last = Instant::now();
    while event_stats.events.load(Ordering::Relaxed) < expected && last.elapsed() < LAST_EVENTS_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    if let Some(ended) = streams.try_join_next() {
        match ended? {
            Ok(()) => bail!("a watch stream ended; see the store's log for the reason"),
            Err(error) => return Err(error),
        }
    }
    let events = event_stats.events.load(Ordering::Relaxed);
    let delays = event_stats.delays_us.lock().unwrap_or_else(PoisonError::into_inner);
    let report = Report {
        op: "watch",
        endpoints: global.endpoints.iter().map(ToString::to_string).collect(),
        watchers: args.watchers,
        streams: args.streams,
        keys,
        rate: args.rate,
        value_size: args.value_size,
        duration_s: args.duration.as_secs_f64(),
        put_alone: Figures::new(alone.latency_us.len(), &alone.latency_us, args.duration),
        put_watched: Figures::new(watched.latency_us.len(), &watched.latency_us, args.duration),
        delivery: Figures::new(events, &delays, args.duration),
        missing: expected.saturating_sub(events),
        disordered: event_stats.disordered.load(Ordering::Relaxed),
    };
    global.output.print(&report, Report::table)?;
    if report.missing > 0 || report.disordered > 0 {
        bail!(
            "{} of {expected} events did not arrive within {LAST_EVENTS_TIMEOUT:?} of the last put, and {} arrived \
             twice or out of order",
            report.missing,
            report.disordered
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn histogram() -> anyhow::Result<Histogram<u64>> {
    Ok(Histogram::new_with_max(LATENCY_US_MAX, 3)?)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(LATENCY_US_MAX).clamp(1, LATENCY_US_MAX)
}

fn key(number: u32) -> String {
    format!("bench-watch-{number:07}")
}

/// The statistics of one phase's puts.
struct Puts {
    latency_us: Histogram<u64>,
    /// The number of puts per key.
    by_key: Vec<u64>,
}

/// Puts the keys round-robin at the configured rate. Latency counts from each put's scheduled start, and that time is
/// the prefix of its value.
async fn put(
    args: &WatchArgs,
    writers: &[KvClient<StoreChannel>],
    keys: u32,
    origin: Instant,
) -> anyhow::Result<Puts> {
    let places = Arc::new(Semaphore::new(PUTS_MAX));
    let mut puts = Puts { latency_us: histogram()?, by_key: vec![0; keys as usize] };
    let mut calls = JoinSet::new();
    let begin = Instant::now();
    let count = (args.rate * args.duration.as_secs_f64()).ceil() as u64;
    for n in 0..count {
        let due = begin + Duration::from_secs_f64(n as f64 / args.rate);
        tokio::time::sleep_until(due.into()).await;
        let place = Arc::clone(&places).acquire_owned().await?;
        let number = u32::try_from(n % u64::from(keys))?;
        puts.by_key[number as usize] += 1;
        let mut value = vec![b'v'; args.value_size.max(size_of::<u64>())];
        value[..size_of::<u64>()].copy_from_slice(&micros(due - origin).to_le_bytes());
        let request = PutRequest { key: key(number).into(), value: value.into(), ..PutRequest::default() };
        let mut writer = writers[usize::try_from(n)? % writers.len()].clone();
        calls.spawn(async move {
            let _place = place;
            writer.put(request).await.map(|_| due.elapsed())
        });
        while let Some(call) = calls.try_join_next() {
            puts.latency_us.record(micros(call??))?;
        }
    }
    while let Some(call) = calls.join_next().await {
        puts.latency_us.record(micros(call??))?;
    }
    Ok(puts)
}

/// An open watch stream. It holds the request sender, because dropping that would close the stream.
struct Watching {
    responses: tonic::Streaming<WatchResponse>,
    _requests: mpsc::Sender<WatchRequest>,
}

/// Opens a watch stream, and creates a watcher on it for each of `keys`.
async fn open(channel: StoreChannel, keys: &[u32]) -> anyhow::Result<Watching> {
    let (requests, sent) = mpsc::channel(16);
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let first = |number: u32| {
        let create = WatchCreateRequest { key: key(number).into(), ..WatchCreateRequest::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    // Queue a request before opening the stream, because a server may send its response headers only after
    // the first request.
    let mut keys = keys.iter().copied();
    let Some(number) = keys.next() else { bail!("there are more streams than watchers") };
    requests.send(first(number)).await?;
    let mut responses = client.watch(ReceiverStream::new(sent)).await?.into_inner();
    loop {
        let response = responses.message().await?.ok_or_else(|| anyhow!("the store closed the stream"))?;
        if response.canceled {
            bail!("a watcher was refused: {}", response.cancel_reason);
        }
        if response.created {
            match keys.next() {
                Some(number) => requests.send(first(number)).await?,
                None => return Ok(Watching { responses, _requests: requests }),
            }
        }
    }
}

/// Records every event until the stream ends.
async fn listen(mut watching: Watching, event_stats: Arc<EventStats>, origin: Instant) -> anyhow::Result<()> {
    let mut last: HashMap<i64, i64> = HashMap::new();
    while let Some(response) = watching.responses.message().await? {
        let now = micros(origin.elapsed());
        let mut delays = event_stats.delays_us.lock().unwrap_or_else(PoisonError::into_inner);
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            let last = last.entry(response.watch_id).or_default();
            if kv.mod_revision <= *last {
                event_stats.disordered.fetch_add(1, Ordering::Relaxed);
            }
            *last = (*last).max(kv.mod_revision);
            let Some(sent) = kv.value.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)) else { continue };
            delays.record(now.saturating_sub(sent).clamp(1, LATENCY_US_MAX))?;
            event_stats.events.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}
