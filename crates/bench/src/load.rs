//! Generates the load. Each thread owns some connections, and runs the clients that use them.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Barrier};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use hdrhistogram::Histogram;
use http::HeaderName;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use pontoon_proto::metadata::KEYSPACE;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;

use super::dataset::{Dataset, Random};
use super::lane::{Caller, Lane};
use super::{LATENCY_US_MAX, Load};
use pontoon_cli::tools::Dialer;
use pontoon_cli::tools::Global;
use pontoon_cli::tools::Progress;

/// Delay after an error, so that a client does not spin while a store is down.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The exit code after SIGINT.
const INTERRUPTED: i32 = 130;

/// The statistics of one request kind.
#[derive(Clone, Debug)]
pub(super) struct KindStats {
    /// Requests completed within the measurement window.
    pub(super) completed: u64,
    /// Latencies of all requests started within the window, in microseconds. They count even if they end after it, so
    /// that the slowest are not omitted.
    pub(super) latency_us: Histogram<u64>,
}

impl KindStats {
    fn new() -> anyhow::Result<Self> {
        Ok(Self { completed: 0, latency_us: Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)? })
    }
}

/// The statistics of all requests.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    pub(super) gets: KindStats,
    pub(super) puts: KindStats,
    /// Error counts within the measurement window, by message.
    pub(super) errors: BTreeMap<String, u64>,
}

impl Outcome {
    fn new() -> anyhow::Result<Self> {
        Ok(Self { gets: KindStats::new()?, puts: KindStats::new()?, errors: BTreeMap::new() })
    }

    fn add(&mut self, other: &Self) -> anyhow::Result<()> {
        for (mine, theirs) in [(&mut self.gets, &other.gets), (&mut self.puts, &other.puts)] {
            mine.completed += theirs.completed;
            mine.latency_us.add(&theirs.latency_us)?;
        }
        for (error, count) in &other.errors {
            *self.errors.entry(error.clone()).or_default() += count;
        }
        Ok(())
    }
}

/// The state shared by all threads.
struct Shared {
    load: Load,
    global: Global,
    dataset: Arc<Dataset>,
    /// Completed requests, for the progress display.
    answered: AtomicU64,
    /// Set by Ctrl-C to stop the run early.
    stopped: AtomicBool,
    keyspace_header: HeaderName,
    /// All threads pass this barrier once they are connected, and each then starts its own clock.
    connected: Barrier,
}

/// Runs the load until its duration ends or the user presses Ctrl-C.
pub(super) fn run(load: &Load, dataset: &Arc<Dataset>, global: &Global) -> anyhow::Result<Outcome> {
    // Use at most one thread per connection. A thread without a connection would have nothing to do.
    let threads = load.args.threads.min(load.connections);
    let shared = Arc::new(Shared {
        load: load.clone(),
        global: global.clone(),
        dataset: Arc::clone(dataset),
        answered: AtomicU64::new(0),
        stopped: AtomicBool::new(false),
        keyspace_header: HeaderName::from_static(KEYSPACE),
        connected: Barrier::new(threads as usize),
    });
    let handles = (0..threads).map(|thread| {
        let shared = Arc::clone(&shared);
        std::thread::Builder::new().name(format!("load-{thread}")).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            LocalSet::new().block_on(&runtime, run_thread(shared, thread, threads))
        })
    });
    let handles = handles.collect::<Result<Vec<_>, _>>()?;
    watch(&shared, || handles.iter().all(JoinHandle::is_finished))?;
    let mut outcome = Outcome::new()?;
    for handle in handles {
        let of_thread = handle.join().map_err(|_| anyhow!("a load thread panicked"))??;
        outcome.add(&of_thread)?;
    }
    if shared.stopped.load(Relaxed) {
        bail!("stopped before the end: there is nothing to report");
    }
    Ok(outcome)
}

/// Displays progress until the run ends. The first Ctrl-C stops the load, and the second exits the process.
fn watch(shared: &Shared, is_over: impl Fn() -> bool) -> anyhow::Result<()> {
    let all = shared.load.args.warm_up + shared.load.args.duration;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupts = signal(SignalKind::interrupt())?;
        let (mut progress, began, mut last) = (Progress::new(), Instant::now(), (Instant::now(), 0));
        let mut rate = 0.0;
        while !is_over() {
            tokio::select! {
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
                _ = interrupts.recv() => {
                    if shared.stopped.swap(true, Relaxed) {
                        std::process::exit(INTERRUPTED);
                    }
                }
            }
            let now = (Instant::now(), shared.answered.load(Relaxed));
            let passed = (now.0 - last.0).as_secs_f64();
            if passed >= 1.0 {
                rate = (now.1 - last.1) as f64 / passed;
                last = now;
            }
            let seconds = began.elapsed().min(all).as_secs();
            let words = format!("{seconds} of {} s, {rate:.0} requests/s", all.as_secs());
            progress.at(seconds, all.as_secs(), &words);
        }
        Ok(())
    })
}

async fn run_thread(shared: Arc<Shared>, thread: u32, threads: u32) -> anyhow::Result<Outcome> {
    let connected = connect(&shared, thread, threads).await;
    // Wait at the start barrier even if connecting failed, or the other threads would wait forever.
    shared.connected.wait();
    let connections = connected?;
    let outcome = Rc::new(RefCell::new(Outcome::new()?));
    let window = Window::new(&shared.load);
    let mut clients = Vec::new();
    for number in 0..shared.load.args.clients {
        if let Some(connection) = connections.get(&(number % shared.load.connections)) {
            let client = Client {
                random: Random::new(shared.load.args.seed, u64::from(number)),
                number,
                window,
                shared: Arc::clone(&shared),
                outcome: Rc::clone(&outcome),
            };
            clients.push(tokio::task::spawn_local(client.run(Rc::clone(connection))));
        }
    }
    for client in clients {
        client.await?;
    }
    Ok(outcome.replace(Outcome::new()?))
}

/// Opens this thread's share of the connections, keyed by connection number.
async fn connect(shared: &Shared, thread: u32, threads: u32) -> anyhow::Result<BTreeMap<u32, Rc<Lane>>> {
    let endpoints = &shared.global.endpoints;
    let dialer = Dialer::new(&shared.global)?;
    let mut connections = BTreeMap::new();
    for number in (0..shared.load.connections).filter(|number| number % threads == thread) {
        let address = &endpoints[number as usize % endpoints.len()];
        connections.insert(number, Rc::new(Lane::open(&dialer, address, &shared.load.args).await?));
    }
    Ok(connections)
}

/// The start of the warm-up, the start of the measurement, and the end of the run.
#[derive(Clone, Copy)]
struct Window {
    begin: Instant,
    measure: Instant,
    end: Instant,
}

impl Window {
    fn new(load: &Load) -> Self {
        let begin = Instant::now();
        let measure = begin + load.args.warm_up;
        Self { begin, measure, end: measure + load.args.duration }
    }

    fn measures(&self, at: Instant) -> bool {
        self.measure <= at && at < self.end
    }
}

/// A client with one request in flight at a time.
struct Client {
    random: Random,
    number: u32,
    window: Window,
    shared: Arc<Shared>,
    outcome: Rc<RefCell<Outcome>>,
}

impl Client {
    async fn run(mut self, lane: Rc<Lane>) {
        let mut caller = Caller::new(&lane);
        let interval = self.shared.load.args.rate.map(|rate| Duration::from_secs_f64(1.0 / rate));
        let mut now = Instant::now();
        let mut sent: u32 = 0;
        while now < self.window.end && !self.shared.stopped.load(Relaxed) {
            let start = match interval {
                None => now,
                Some(interval) => {
                    // The clients share one schedule: client i sends the requests i, i + clients, i + 2 * clients, and
                    // so on.
                    let turn =
                        f64::from(self.number) + f64::from(sent) * f64::from(self.shared.load.args.clients);
                    let due = self.window.begin + interval.mul_f64(turn);
                    if due >= self.window.end {
                        break;
                    }
                    if due > now {
                        tokio::time::sleep_until(due.into()).await;
                        // Measure from the actual wake-up time, so that a late timer does not count as server
                        // latency.
                        Instant::now()
                    } else {
                        due
                    }
                }
            };
            sent = sent.saturating_add(1);
            let reads = self.random.below(100) < usize::from(self.shared.load.reads_percent);
            let answer = match tokio::time::timeout(
                self.shared.global.timeout,
                self.request(&mut caller, reads),
            )
            .await
            {
                Ok(answer) => answer,
                Err(_elapsed) => Err(format!("no response within {:?}", self.shared.global.timeout).into()),
            };
            now = Instant::now();
            if let Err(error) = answer {
                self.failed(error, start);
                tokio::time::sleep(ERROR_PAUSE).await;
                now = Instant::now();
            } else {
                self.answered(reads, start, now);
            }
        }
    }

    async fn request(&mut self, caller: &mut Caller<'_>, reads: bool) -> Result<(), Cow<'static, str>> {
        let (load, dataset) = (&self.shared.load, &self.shared.dataset);
        let keyspace = dataset.keyspace(&mut self.random).map(|name| (&self.shared.keyspace_header, name));
        let serializable = load.serializable;
        if let Some(list) = &load.list {
            for key in dataset.pages(list.page_size) {
                let (range_end, limit) = (dataset.end(), list.page_size.map_or(0, i64::from));
                let request = RangeRequest { key, range_end, limit, serializable, ..RangeRequest::default() };
                caller.range(keyspace, &request).await?;
            }
            return Ok(());
        }
        let key = dataset.key(&mut self.random);
        if reads {
            let request = RangeRequest { key, serializable, ..RangeRequest::default() };
            caller.range(keyspace, &request).await
        } else {
            let value = dataset.value(&mut self.random);
            let request = PutRequest { key, value, ..PutRequest::default() };
            if load.renews {
                caller.renew(keyspace, request).await
            } else {
                caller.put(keyspace, &request).await
            }
        }
    }

    fn answered(&self, reads: bool, start: Instant, end: Instant) {
        self.shared.answered.fetch_add(1, Relaxed);
        let mut outcome = self.outcome.borrow_mut();
        let side = if reads { &mut outcome.gets } else { &mut outcome.puts };
        if self.window.measures(end) {
            side.completed += 1;
        }
        if self.window.measures(start) {
            let us = u64::try_from((end - start).as_micros()).unwrap_or(LATENCY_US_MAX);
            side.latency_us.saturating_record(us);
        }
    }

    fn failed(&self, error: Cow<'static, str>, start: Instant) {
        if self.window.measures(start) {
            *self.outcome.borrow_mut().errors.entry(error.into_owned()).or_default() += 1;
        }
    }
}
