//! Benchmarks durable appends against two baselines: the raw disk ("limit": a zero-filled file with one write
//! and one sync per batch, of the same size as the log's writes) and plain sled (one key per entry, plus a
//! sync of its file). The three engines alternate within one run. Results are medians over the repetitions
//! ("turns").
//!
//! In most cases, one thread commits each batch after the previous one is durable. The "ahead" cases are
//! pipelined, as on a store with many groups: the next batch is submitted while the disk is still busy. They
//! measure the time from one durable batch to the next, including the creation of the entries.
//!
//! Each engine runs in its own process, so that it is not affected by another engine's background threads or
//! allocator state.
//!
//! `PONTOON_BENCH_DIR` sets the directory (default: the temporary directory); results on a RAM disk are
//! meaningless. `PONTOON_BENCH_TURNS` sets the number of repetitions (default: 15). An argument selects cases
//! by substring: `cargo bench -p pontoon-storage -- idle`.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use pontoon_raft_core::types::*;
use pontoon_storage::{Batch, GroupWrite, LogStore, Options, StoreFailed};
use tempfile::TempDir;

/// The same allocator as the server uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const PAYLOAD: usize = 256;
const GROUPS: u64 = 100;
/// Durable appends per repetition.
const APPENDS: usize = 120;
/// Batches written to the log before the first repetition.
const WARM_UP_ROUNDS: usize = 4000;

/// The cases: number of groups, entries per group and batch, and batches in flight.
const CASES: [(&str, Load); 6] = [
    ("1", Load { groups: 1, entries: 1, in_flight: 1 }),
    ("8", Load { groups: 1, entries: 8, in_flight: 1 }),
    ("64", Load { groups: 1, entries: 64, in_flight: 1 }),
    ("100 groups x 1", Load { groups: GROUPS, entries: 1, in_flight: 1 }),
    ("64, ahead", Load { groups: 1, entries: 64, in_flight: 2 }),
    ("100 x 1, ahead", Load { groups: GROUPS, entries: 1, in_flight: 2 }),
];

#[derive(Clone, Copy)]
struct Load {
    groups: u64,
    entries: u64,
    in_flight: usize,
}

fn directory() -> TempDir {
    let base = std::env::var_os("PONTOON_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    tempfile::tempdir_in(base).expect("a directory")
}

/// An engine under test, which makes batches of entries durable.
trait Engine {
    fn prepare(&mut self, groups: u64, entries: u64);
    /// Submits the prepared batch. Returns once fewer than `in_flight` batches are in flight.
    fn commit(&mut self, in_flight: usize);
    /// Returns the bytes that the engine has written to disk so far.
    fn written(&self) -> u64 {
        0
    }
}

/// A store with groups whose logs are compacted as they grow.
struct Log {
    store: LogStore,
    next: Vec<u64>,
    /// Number of entries after which a group's log is compacted.
    live: u64,
    payload: bytes::Bytes,
    batch: Batch,
    in_flight: VecDeque<mpsc::Receiver<Result<(), StoreFailed>>>,
    dir: TempDir,
}

impl Log {
    fn open(groups: u64) -> Self {
        let dir = directory();
        let (store, _) = LogStore::open(dir.path(), Options::default()).expect("an empty directory");
        let payload = (0..PAYLOAD).map(|i| (i * 197 % 251) as u8).collect::<Vec<_>>().into();
        let mut log = Self {
            store,
            next: vec![1; groups as usize],
            live: (4096 / groups).max(64),
            payload,
            batch: Batch::default(),
            in_flight: VecDeque::new(),
            dir,
        };
        let create = |g| GroupWrite {
            group: GroupId(g),
            create: Some(ReplicaId { store: StoreId(1), number: 1 }),
            hard_state: Some(HardState { term: Term(1), voted_for: None }),
            ..GroupWrite::default()
        };
        log.batch.groups = (0..groups).map(create).collect();
        log.commit(1);
        log
    }

    /// Writes until the journal (write-ahead log) has used each of its segment files once, so that the
    /// measurement recycles segments instead of creating them.
    fn warm_up(&mut self) {
        let options = Options::default();
        let bytes = options.segment_bytes * (options.live_segments_max as u64 + 3);
        let entries = 1024;
        for _ in 0..bytes / (entries * PAYLOAD as u64) {
            let mut write = self.write(0, entries);
            let last =
                SnapshotMeta { index: LogIndex(self.next[0] - 1), term: Term(1), ..SnapshotMeta::default() };
            write.compact = Some(last);
            self.batch.groups = vec![write];
            self.commit(1);
        }
    }

    fn write(&mut self, group: u64, entries: u64) -> GroupWrite {
        let first = self.next[group as usize];
        self.next[group as usize] += entries;
        let entry = |index| Entry {
            index: LogIndex(index),
            term: Term(1),
            id: EntryId(u128::from(index)),
            payload: Payload::Command(self.payload.clone()),
        };
        let snapshot = SnapshotMeta { index: LogIndex(first - 1), term: Term(1), ..SnapshotMeta::default() };
        GroupWrite {
            group: GroupId(group),
            entries: (first..first + entries).map(entry).collect(),
            commit: Some(LogIndex(first - 1)),
            compact: (first % self.live < entries && first > self.live).then_some(snapshot),
            ..GroupWrite::default()
        }
    }
}

impl Engine for Log {
    fn prepare(&mut self, groups: u64, entries: u64) {
        self.batch.groups = (0..groups).map(|g| self.write(g, entries)).collect();
    }

    fn commit(&mut self, in_flight: usize) {
        let batch = std::mem::take(&mut self.batch);
        if in_flight == 1 {
            self.store.commit(batch).expect("durable");
            return;
        }
        let (sender, receiver) = mpsc::sync_channel(1);
        self.store.submit(batch, Box::new(move |outcome| drop(sender.send(outcome))));
        self.in_flight.push_back(receiver);
        while self.in_flight.len() >= in_flight
            && let Some(oldest) = self.in_flight.pop_front()
        {
            oldest.recv().expect("answered").expect("durable");
        }
    }

    fn written(&self) -> u64 {
        let stats = self.store.stats();
        stats.bytes_written + stats.checkpoint_bytes
    }
}

/// The raw disk baseline: a zero-filled file that is overwritten and synced.
struct Limit {
    file: File,
    at: u64,
    bytes: Vec<u8>,
    written: u64,
    _dir: TempDir,
}

const LIMIT_BYTES: u64 = 64 << 20;

impl Limit {
    /// Creates a baseline that writes `bytes` per batch.
    fn new(bytes: usize) -> Self {
        let dir = directory();
        let path = dir.path().join("f");
        let file = File::options().read(true).write(true).create_new(true).open(path).expect("a file");
        let zeroes = vec![0; 1 << 20];
        for at in 0..LIMIT_BYTES >> 20 {
            file.write_all_at(&zeroes, at << 20).expect("room");
        }
        file.sync_all().expect("synced");
        Self { file, at: 0, bytes: vec![7; bytes], written: 0, _dir: dir }
    }
}

impl Engine for Limit {
    fn prepare(&mut self, _: u64, _: u64) {}

    fn commit(&mut self, _: usize) {
        if self.at + self.bytes.len() as u64 > LIMIT_BYTES {
            self.at = 0;
        }
        self.file.write_all_at(&self.bytes, self.at).expect("written");
        self.file.sync_data().expect("synced");
        self.at += self.bytes.len() as u64;
        self.written += self.bytes.len() as u64;
    }

    fn written(&self) -> u64 {
        self.written
    }
}

/// sled as a log, with one key per entry. Each flush is followed by a file sync, because sled's flush does
/// not fsync.
struct Sled {
    db: sled::Db,
    file: File,
    next: u64,
    batch: sled::Batch,
    _dir: TempDir,
}

impl Sled {
    fn new() -> Self {
        let dir = directory();
        let path = dir.path().join("sled");
        let db = sled::Config::new().path(&path).cache_capacity(64 << 20).open().expect("an empty directory");
        let file = File::options().write(true).open(path.join("db")).expect("made by sled");
        Self { db, file, next: 0, batch: sled::Batch::default(), _dir: dir }
    }
}

impl Engine for Sled {
    fn prepare(&mut self, groups: u64, entries: u64) {
        self.batch = sled::Batch::default();
        for _ in 0..entries {
            self.next += 1;
            for group in 0..groups {
                let key = [group.to_be_bytes(), self.next.to_be_bytes()].concat();
                self.batch.insert(key, vec![7; PAYLOAD]);
            }
        }
    }

    fn commit(&mut self, _: usize) {
        self.db.apply_batch(std::mem::take(&mut self.batch)).expect("applied");
        self.db.flush().expect("flushed");
        self.file.sync_data().expect("synced");
    }
}

/// Returns the total CPU time of this process's threads.
fn cpu() -> Duration {
    let tasks = std::fs::read_dir("/proc/self/task").expect("Linux");
    let nanos = tasks.filter_map(|task| {
        // The thread may have exited in the meantime.
        let stat = std::fs::read_to_string(task.ok()?.path().join("schedstat")).ok()?;
        stat.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanos.sum())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn percentile(times: &[Duration], percent: usize) -> f64 {
    let mut times = times.to_vec();
    times.sort_unstable();
    times[(times.len() - 1) * percent / 100].as_secs_f64() * 1e6
}

/// The main loop of an engine's process. For each input line it runs one repetition and prints the CPU time,
/// the bytes written, and the latency of each append.
fn serve(which: &str, Load { groups, entries, in_flight }: Load, round_bytes: usize) {
    let mut engine: Box<dyn Engine> = match which {
        "log" => {
            let mut log = Log::open(groups);
            log.warm_up();
            // Fill the cache of recent batches with batches of this size. Until it is full, each batch uses
            // fresh memory.
            for _ in 0..WARM_UP_ROUNDS {
                log.prepare(groups, entries);
                log.commit(1);
            }
            Box::new(log)
        }
        "limit" => Box::new(Limit::new(round_bytes)),
        _ => Box::new(Sled::new()),
    };
    let mut times = Vec::with_capacity(APPENDS);
    for line in std::io::stdin().lines() {
        line.expect("the parent writes lines");
        times.clear();
        let (cpu_before, written) = (cpu(), engine.written());
        if in_flight > 1 {
            // The first batch of a repetition is not timed: it only puts a write in flight before the
            // measured ones.
            engine.prepare(groups, entries);
            engine.commit(in_flight);
        }
        let mut last = Instant::now();
        for _ in 0..APPENDS {
            engine.prepare(groups, entries);
            let began = if in_flight > 1 { last } else { Instant::now() };
            engine.commit(in_flight);
            last = Instant::now();
            times.push(last - began);
        }
        let cpu = cpu() - cpu_before;
        let times: Vec<String> = times.iter().map(|time| time.as_nanos().to_string()).collect();
        let written = engine.written() - written;
        writeln!(std::io::stdout(), "{} {written} {}", cpu.as_nanos(), times.join(" "))
            .expect("the parent reads");
    }
}

/// An engine's process and the results that it has reported.
struct Measured {
    name: &'static str,
    child: Child,
    answers: BufReader<std::process::ChildStdout>,
    turns: Vec<Vec<Duration>>,
    cpu: Duration,
    written: u64,
}

impl Measured {
    fn start(name: &'static str, load: Load, round_bytes: u64) -> Self {
        let Load { groups, entries, in_flight } = load;
        let numbers = [groups, entries, in_flight as u64, round_bytes].map(|n| n.to_string());
        let mut child = Command::new(std::env::current_exe().expect("it runs"))
            .args(["--serve", name])
            .args(numbers)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it is this very program");
        let answers = BufReader::new(child.stdout.take().expect("piped"));
        Self { name, child, answers, turns: Vec::new(), cpu: Duration::ZERO, written: 0 }
    }

    fn turn(&mut self) {
        self.child.stdin.as_mut().expect("piped").write_all(b"\n").expect("it waits for a line");
        let mut line = String::new();
        self.answers.read_line(&mut line).expect("a line");
        let mut numbers = line.split_whitespace().map(|n| n.parse::<u64>().expect("numbers"));
        let mut number = || numbers.next().expect("an engine's process ended early");
        self.cpu += Duration::from_nanos(number());
        self.written += number();
        self.turns.push(numbers.map(Duration::from_nanos).collect());
    }

    /// Discards this engine's measurements so far.
    fn reset(&mut self) {
        (self.turns, self.cpu, self.written) = (Vec::new(), Duration::ZERO, 0);
    }

    fn rate(&self, turn: usize, per_append: f64) -> f64 {
        let times = &self.turns[turn];
        times.len() as f64 * per_append / times.iter().sum::<Duration>().as_secs_f64()
    }
}

impl Drop for Measured {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let _ = self.child.wait();
    }
}

/// Runs one case. The three engines alternate, so that machine noise affects them equally.
fn appends(name: &str, load: Load) {
    let turns: usize = std::env::var("PONTOON_BENCH_TURNS").map_or(15, |n| n.parse().expect("a number"));
    let mut log = Measured::start("log", load, 0);
    log.turn();
    let rounds = APPENDS + usize::from(load.in_flight > 1);
    let round_bytes = log.written / rounds as u64;
    let [limit, sled] = ["limit", "sled"].map(|name| Measured::start(name, load, round_bytes));
    let mut measured = [log, limit, sled];
    // Each engine's first repetition is a warm-up.
    for m in &mut measured {
        m.turn();
        m.reset();
    }
    for turn in 0..turns {
        for n in 0..3 {
            // Rotate the order, so that each engine runs first, second and third equally often.
            measured[(turn + n) % 3].turn();
        }
    }
    let per_append = (load.groups * load.entries) as f64;
    let total = per_append * (turns * APPENDS) as f64;
    let ratio = |of: &Measured, what: &dyn Fn(&Measured, usize) -> f64| {
        median((0..turns).map(|turn| what(of, turn) / what(&measured[1], turn)).collect())
    };
    let rate = |m: &Measured, turn: usize| m.rate(turn, per_append);
    let p50 = |m: &Measured, turn: usize| percentile(&m.turns[turn], 50);
    for m in &measured {
        eprintln!(
            "{name:>14} {:>5}: {:8.0} entries/s ({:3.0}% of the limit), p50 {:4.0} us ({:.2} x), p99 {:5.0} us, cpu {:5.2} us/entry",
            m.name,
            median((0..turns).map(|turn| rate(m, turn)).collect()),
            100.0 * ratio(m, &rate),
            median((0..turns).map(|turn| p50(m, turn)).collect()),
            ratio(m, &p50),
            percentile(&m.turns.concat(), 99),
            m.cpu.as_secs_f64() * 1e6 / total,
        );
    }
    let written = measured[0].written as f64 / (total * PAYLOAD as f64);
    eprintln!("{name:>14}   log: {written:.2} bytes written per payload byte, {round_bytes} bytes a round");
}

/// Fills a log with a million entries, reopens it, and compacts the first half.
fn reopen_and_compact() {
    const ENTRIES: u64 = 1_000_000;
    let mut log = Log::open(1);
    let empty = log.store.index_bytes();
    let began = Instant::now();
    for _ in 0..ENTRIES / 1000 {
        log.prepare(1, 1000);
        log.batch.groups[0].compact = None;
        log.commit(1);
    }
    let filled = began.elapsed();
    let index = (log.store.index_bytes() - empty) as f64 / ENTRIES as f64;
    let stats = log.store.stats();
    let Log { store, dir, payload, .. } = log;
    store.close();
    let mut reopened = Vec::new();
    for _ in 0..5 {
        let began = Instant::now();
        let (store, report) = LogStore::open(dir.path(), Options::default()).expect("it was closed in order");
        reopened.push(began.elapsed().as_secs_f64());
        assert_eq!(report.entries, ENTRIES);
        store.close();
    }
    let (store, _) = LogStore::open(dir.path(), Options::default()).expect("it was closed in order");
    let mut log = Log {
        store,
        next: vec![],
        live: 0,
        payload,
        batch: Batch::default(),
        in_flight: VecDeque::new(),
        dir,
    };
    let snapshot = SnapshotMeta { index: LogIndex(ENTRIES / 2), term: Term(1), ..SnapshotMeta::default() };
    log.batch = Batch { groups: vec![GroupWrite { compact: Some(snapshot), ..GroupWrite::default() }] };
    let began = Instant::now();
    log.commit(1);
    let compacted = began.elapsed();
    eprintln!(
        "1,000,000 entries: filled in {filled:.2?} ({} of them moved to sled), opened again in {:.2} s (five times: {reopened:.2?}), 500,000 compacted in {compacted:.2?}, index {index:.1} bytes per entry",
        stats.checkpoint_entries,
        median(reopened.clone()),
    );
}

/// One busy group alongside 10,000 idle groups with three live entries each. Interleaved writes to the raw
/// disk baseline show which stalls come from the disk itself.
fn idle_groups() {
    const IDLE: u64 = 10_000;
    const BUSY: u64 = 1_000_000;
    let mut log = Log { live: 4096, ..Log::open(IDLE + 1) };
    let mut limit = Limit::new(64 * (PAYLOAD + 33));
    log.prepare(IDLE + 1, 3);
    log.commit(1);
    let options = Options::default();
    let (mut ours, mut bare, mut segments) = (Vec::new(), Vec::new(), 0);
    for turn in 0..BUSY / 64 {
        log.prepare(1, 64);
        let began = Instant::now();
        log.commit(1);
        ours.push(began.elapsed());
        segments = segments.max(log.store.stats().live_segments);
        if turn % 4 == 0 {
            limit.prepare(1, 64);
            let began = Instant::now();
            limit.commit(1);
            bare.push(began.elapsed());
        }
    }
    let stats = log.store.stats();
    let payload = ((IDLE * 3 + BUSY) * PAYLOAD as u64) as f64;
    let over = |times: &[Duration]| times.iter().filter(|t| t.as_millis() >= 50).count();
    eprintln!(
        "10,000 idle groups: {:.2} bytes written per payload byte; {} pauses over 50 ms, the longest {:.1} ms (the limit, a quarter of the appends: {}, {:.1} ms); p50 {:.0} us, p99 {:.0} us; at most {segments} live segments (the bound is {} while a checkpoint is under way); {} checkpoints moved {} entries; index {} bytes per group",
        (stats.bytes_written + stats.checkpoint_bytes) as f64 / payload,
        over(&ours),
        percentile(&ours, 100) / 1e3,
        over(&bare),
        percentile(&bare, 100) / 1e3,
        percentile(&ours, 50),
        percentile(&ours, 99),
        options.live_segments_max + 2,
        stats.checkpoints,
        stats.checkpoint_entries,
        log.store.index_bytes() / (IDLE + 1),
    );
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with("--")).collect();
    let all: Vec<String> = std::env::args().collect();
    if let [_, serve_, which, groups, entries, in_flight, round_bytes] = all.as_slice()
        && serve_ == "--serve"
    {
        let number = |text: &String| text.parse::<u64>().expect("the parent gives numbers");
        let in_flight = number(in_flight) as usize;
        let load = Load { groups: number(groups), entries: number(entries), in_flight };
        return serve(which, load, number(round_bytes) as usize);
    }
    // `cargo test --benches` only checks that the benchmark starts.
    if std::env::args().any(|arg| arg == "--test") {
        return;
    }
    let wanted = |name: &str| arguments.is_empty() || arguments.iter().any(|arg| name.contains(arg.as_str()));
    for (name, load) in CASES {
        if wanted(&format!("append {name}")) {
            appends(name, load);
        }
    }
    if wanted("reopen and compact") {
        reopen_and_compact();
    }
    if wanted("idle groups") {
        idle_groups();
    }
}
