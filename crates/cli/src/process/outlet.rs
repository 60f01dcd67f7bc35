//! Non-blocking writers for standard output and standard error.
//!
//! A pipe's reader may have exited or stalled, and a file's disk may be full. `println!` then panics or blocks the calling task.
//! Here each stream has a writer thread behind a bounded queue, so [`Outlet::line`] never blocks or fails. A line that cannot be
//! written or queued is dropped and counted (`pontoon_lost_log_lines`). Once writes succeed again, a warning reports the number
//! of lost lines.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use pontoon_common::escape_unprintable;

/// The capacity, in bytes, of the queue of lines that wait to be written to one output stream. Further lines
/// are dropped.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// The delay before retrying after `WouldBlock`, which occurs if another process made the stream non-blocking.
const WOULD_BLOCK_DELAY: Duration = Duration::from_millis(10);
/// The longest time that process exit waits for queued lines.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The most bytes of log output that are kept for debug bundles.
const RECENT_BYTES_MAX: usize = 256 << 10;

/// The end of the log output.
static RECENT_LOG: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

static STDOUT: LazyLock<Outlet> =
    LazyLock::new(|| Outlet::new("stdout", |bytes| Ok(rustix::io::write(io::stdout(), bytes)?)));
static STDERR: LazyLock<Outlet> =
    LazyLock::new(|| Outlet::new("stderr", |bytes| Ok(rustix::io::write(io::stderr(), bytes)?)));

/// The non-blocking writer for standard output, for long-running commands.
pub fn stdout() -> &'static Outlet {
    &STDOUT
}

/// The non-blocking writer for standard error.
pub fn stderr() -> &'static Outlet {
    &STDERR
}

/// The number of lines dropped on both streams since the process started.
pub fn lost() -> u64 {
    [&STDOUT, &STDERR].iter().map(|outlet| outlet.shared.lost.load(Relaxed)).sum()
}

/// Returns the last 256 KiB of this process's log output, in whole lines.
pub fn recent_log() -> String {
    String::from_utf8_lossy(RECENT_LOG.lock().unwrap_or_else(PoisonError::into_inner).make_contiguous())
        .into_owned()
}

fn remember(event: &[u8]) {
    let mut recent = RECENT_LOG.lock().unwrap_or_else(PoisonError::into_inner);
    while !recent.is_empty() && recent.len() + event.len() > RECENT_BYTES_MAX {
        let line = recent.iter().position(|byte| *byte == b'\n').map_or(recent.len(), |end| end + 1);
        recent.drain(..line);
    }
    recent.extend(&event[..event.len().min(RECENT_BYTES_MAX)]);
}

/// Waits briefly for queued lines to be written. Call this before the process exits.
pub fn flush() {
    let until = Instant::now() + FLUSH_MAX;
    STDOUT.flush(until);
    STDERR.flush(until);
}

/// Installs a panic hook that writes through the queue. The default hook would block on a stalled reader.
pub fn install_panic_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let backtrace = std::backtrace::Backtrace::capture();
        let trace = match backtrace.status() {
            std::backtrace::BacktraceStatus::Captured => format!("\n{backtrace}"),
            _ => String::new(),
        };
        stderr().line(&format!("thread '{}' {panic}{trace}", thread.name().unwrap_or("<unnamed>")));
        // Flush the queued message, because the panic may be about to end the process.
        stderr().flush(Instant::now() + FLUSH_MAX / 10);
    }));
}

/// A function that, like `write(2)`, writes a prefix of the bytes to the output stream and returns that
/// prefix's length.
type Sink = Box<dyn Fn(&[u8]) -> io::Result<usize> + Send + Sync>;

/// A line-oriented output stream that never blocks its callers.
pub struct Outlet {
    name: &'static str,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Outlet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outlet").field("name", &self.name).finish_non_exhaustive()
    }
}

struct Shared {
    sink: Sink,
    queue: Mutex<Queue>,
    changed: Condvar,
    lost: AtomicU64,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Whether the writer thread has been started.
    has_writer: bool,
    /// Whether the writer thread is writing a line.
    writing: bool,
}

impl Outlet {
    fn new(name: &'static str, sink: impl Fn(&[u8]) -> io::Result<usize> + Send + Sync + 'static) -> Self {
        let shared = Shared {
            sink: Box::new(sink),
            queue: Mutex::default(),
            changed: Condvar::new(),
            lost: AtomicU64::new(0),
        };
        Self { name, shared: Arc::new(shared) }
    }

    /// Queues the text and a newline, or drops them if the queue is full.
    pub fn line(&self, text: &str) {
        let mut line = Vec::with_capacity(text.len() + 1);
        line.extend_from_slice(text.as_bytes());
        line.push(b'\n');
        self.push(line);
    }

    fn push(&self, line: Vec<u8>) {
        let mut queue = self.shared.lock();
        if queue.bytes + line.len() > QUEUED_BYTES_MAX || !self.has_writer(&mut queue) {
            drop(queue);
            self.shared.lost.fetch_add(1, Relaxed);
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line);
        drop(queue);
        self.shared.changed.notify_all();
    }

    /// Starts the writer thread if needed. Returns `false` if the thread cannot be spawned.
    fn has_writer(&self, queue: &mut Queue) -> bool {
        if !queue.has_writer {
            let shared = Arc::clone(&self.shared);
            let started = thread::Builder::new().name(self.name.to_owned()).spawn(move || shared.write());
            queue.has_writer = started.is_ok();
        }
        queue.has_writer
    }

    /// Waits until the queue is drained or the deadline passes.
    fn flush(&self, until: Instant) {
        let mut queue = self.shared.lock();
        while queue.writing || !queue.lines.is_empty() {
            let Some(left) = until.checked_duration_since(Instant::now()).filter(|left| !left.is_zero())
            else {
                return;
            };
            let waited = self.shared.changed.wait_timeout(queue, left);
            queue = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The writer thread's loop, which runs until the process exits.
    fn write(&self) {
        let mut reported = 0;
        // Whether the last line was written only in part, as can happen on a full disk.
        let mut is_torn = false;
        loop {
            let line = {
                let mut queue = self.lock();
                loop {
                    if let Some(line) = queue.lines.pop_front() {
                        queue.bytes -= line.len();
                        queue.writing = true;
                        break line;
                    }
                    queue.writing = false;
                    self.changed.notify_all();
                    queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
                }
            };
            if is_torn && self.write_all(b"\n").is_ok() {
                is_torn = false;
            }
            match self.write_all(&line) {
                Ok(()) => {
                    let lost = self.lost.load(Relaxed);
                    if lost > reported {
                        // Log the warning instead of writing it directly, so that it is queued like other
                        // lines and has the configured log format.
                        tracing::warn!(
                            lines = lost - reported,
                            "log lines were lost: the output was blocked or failed"
                        );
                        reported = lost;
                    }
                }
                Err(written) => {
                    is_torn |= written > 0;
                    self.lost.fetch_add(1, Relaxed);
                }
            }
        }
    }

    /// Writes all of `bytes`, retrying after interruptions and `WouldBlock`.
    ///
    /// # Errors
    /// The write failed. The error holds the number of bytes written.
    fn write_all(&self, bytes: &[u8]) -> Result<(), usize> {
        let mut written = 0;
        while written < bytes.len() {
            match (self.sink)(&bytes[written..]) {
                Ok(0) => return Err(written),
                Ok(n) => written += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => thread::sleep(WOULD_BLOCK_DELAY),
                Err(_) => return Err(written),
            }
        }
        Ok(())
    }
}

/// For log writers, which pass one complete event per call. An event may quote a client, so it is escaped.
impl io::Write for &Outlet {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = escape_unprintable(&String::from_utf8_lossy(event)).into_owned().into_bytes();
        remember(&line);
        self.push(line);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn into_pipe() -> (Outlet, io::PipeReader) {
        let (reader, writer) = io::pipe().expect("a pipe");
        (Outlet::new("test", move |bytes| Ok(rustix::io::write(&writer, bytes)?)), reader)
    }

    fn lost(outlet: &Outlet) -> u64 {
        outlet.shared.lost.load(Relaxed)
    }

    #[test]
    fn lines_arrive_in_order() {
        let (outlet, mut reader) = into_pipe();
        for n in 0..100 {
            outlet.line(&n.to_string());
        }
        outlet.flush(Instant::now() + Duration::from_secs(60));
        let mut bytes = vec![0; 4096];
        let n = reader.read(&mut bytes).expect("bytes");
        let all: String = (0..100).map(|n| format!("{n}\n")).collect();
        assert_eq!((String::from_utf8_lossy(&bytes[..n]).as_ref(), lost(&outlet)), (all.as_str(), 0));
    }

    #[test]
    fn lines_for_a_closed_pipe_are_counted_as_lost() {
        let (outlet, reader) = into_pipe();
        drop(reader);
        for _ in 0..3 {
            outlet.line("nobody reads this");
        }
        outlet.flush(Instant::now() + Duration::from_secs(60));
        assert_eq!(lost(&outlet), 3);
    }

    /// The writer thread blocks on the pipe, but callers do not, and the queue stays bounded.
    #[test]
    fn a_stalled_reader_does_not_block_callers() {
        let (outlet, mut reader) = into_pipe();
        let line = "x".repeat(1 << 10);
        for _ in 0..4096 {
            outlet.line(&line);
        }
        assert!(lost(&outlet) > 0);
        assert!(outlet.shared.lock().bytes <= QUEUED_BYTES_MAX);
        outlet.flush(Instant::now() + Duration::from_millis(1));
        // Once the reader resumes, the queue drains.
        let reading = thread::spawn(move || {
            let mut text = String::new();
            reader.read_to_string(&mut text).expect("lines");
            text
        });
        outlet.flush(Instant::now() + Duration::from_secs(60));
        assert!(outlet.shared.lock().lines.is_empty());
        // The writer thread keeps the pipe open, so the reader never sees end of file and cannot be joined.
        drop(reading);
    }

    #[test]
    fn a_partial_line_is_terminated_before_the_next() {
        let disk = Arc::new(Mutex::new((Vec::new(), 6)));
        let sink = Arc::clone(&disk);
        let outlet = Outlet::new("test", move |bytes| {
            let mut disk = sink.lock().expect("not poisoned");
            let n = bytes.len().min(disk.1);
            if n == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            disk.1 -= n;
            disk.0.extend_from_slice(&bytes[..n]);
            Ok(n)
        });
        let soon = || Instant::now() + Duration::from_secs(60);
        outlet.line("one");
        outlet.line("two");
        outlet.flush(soon());
        disk.lock().expect("not poisoned").1 = 100;
        outlet.line("three");
        outlet.flush(soon());
        let written = disk.lock().expect("not poisoned").0.clone();
        assert_eq!((String::from_utf8_lossy(&written).as_ref(), lost(&outlet)), ("one\ntw\nthree\n", 1));
    }
}
