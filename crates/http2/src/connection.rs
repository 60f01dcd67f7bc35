//! The task of one connection. It reads the available input, runs the small calls, and sends all ready responses in one
//! write.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use std::{fmt, io};

use futures_util::future::{AbortHandle, Abortable, BoxFuture, CatchUnwind};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http::{HeaderName, HeaderValue};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::Sleep;

use crate::budget::{Budget, FixedBudget};
use crate::frame::{Code, Fault};
use crate::head;
use crate::rules::Rules;
use crate::session::{Arrival, Arrivals, Session};
use crate::stream::{Answer, Incoming, Shared};

/// The size of the read buffer. It is on the stack, so an idle connection holds no buffer.
pub(crate) const READ_BYTES: usize = 32 << 10;
/// The task yields to the runtime after this many reads or writes.
pub(crate) const IO_CALLS_PER_POLL: usize = 4;
/// It also yields after a batch of output of this size.
const LARGE_WRITE_BYTES: usize = 64 << 10;
/// While a stream that must [keep pace](crate::KeepPace) has unsent data, the task yields after this many writes instead.
const KEEP_PACE_WRITES_PER_POLL: usize = 8;
/// While small calls are in flight, a connection keeps empty buffers up to this capacity for reuse. An idle one keeps none.
const KEPT_BYTES_MAX: usize = 4 << 10;

/// The default number of distinct request header lists in a connection's header cache. The next constant limits
/// the size of each.
const HEADS_MAX: usize = 8;
const HEAD_BYTES_MAX: usize = 2 << 10;
/// The header cache is emptied this long after its first entry was added, so that an idle connection has none.
const HEADS_LIFETIME: Duration = Duration::from_secs(2);

/// The timeout for flushing the last frames of a closing connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Handles the requests of one connection.
pub trait Handler {
    /// The handler's parsed form of a request's headers. The connection caches it.
    type Head;

    /// Parses a request's header list that is not in the connection's header cache. The list excludes
    /// `grpc-timeout`, so that all calls of one kind share a cache entry.
    fn head(&self, head: http::Request<()>) -> Self::Head;

    /// Starts a request. The returned future is dropped if the client resets the stream or disconnects.
    fn call(&self, head: &Arc<Self::Head>, request: Request, answer: Answer) -> Call;

    /// Returns the budget for this connection's buffers. Called once; the default is [`FixedBudget::default`].
    fn budget(&self) -> Box<dyn Budget> {
        Box::new(FixedBudget::default())
    }

    /// Returns the number of distinct header lists that the connection caches. The default of 8 suits one client.
    fn heads_max(&self) -> usize {
        HEADS_MAX
    }

    /// Returns the names of further headers that differ from call to call, such as `traceparent`. The header list excludes them
    /// too, so that such calls still share a cache entry. Called once; the default is none.
    fn own_header_names(&self) -> &'static [HeaderName] {
        &[]
    }

    /// Like [`call`](Self::call), for a request with any of the [`own_header_names`](Self::own_header_names). `headers` has those
    /// fields in the client's order. The default ignores them.
    fn call_with(
        &self,
        head: &Arc<Self::Head>,
        headers: Vec<(HeaderName, HeaderValue)>,
        request: Request,
        answer: Answer,
    ) -> Call {
        drop(headers);
        self.call(head, request, answer)
    }
}

/// The parts of a request that are not shared through the header cache.
#[derive(Debug)]
pub struct Request {
    /// The value of the request's `grpc-timeout` header.
    pub timeout: Option<HeaderValue>,
    /// The request body.
    pub body: Incoming,
}

/// The future that serves a request. A panic in it ends only that request.
pub enum Call {
    /// A call that needs little CPU. It runs on the connection's task, which saves spawning and waking another.
    Here(BoxFuture<'static, ()>),
    /// A call that runs on its own task, so that it does not delay other requests.
    Apart(BoxFuture<'static, ()>),
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Here(_)) { "Here" } else { "Apart" })
    }
}

/// The reason why a connection ended abnormally.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The client violated the protocol or a limit, and was sent GOAWAY.
    #[error("the client violated the protocol or a limit: {0}")]
    Rule(&'static str),
    /// The client did not respond to a keep-alive ping.
    #[error("the client did not respond to a keep-alive ping")]
    Silent,
}

/// Serves a connection, starting with the client's preface, until the client closes it. After `stop` it accepts no new
/// requests, and ends after the last response.
///
/// # Errors
/// See [`Ended`].
pub async fn serve<Io, H>(
    io: Io,
    handler: H,
    rules: Rules,
    stop: impl Future<Output = ()>,
) -> Result<(), Ended>
where
    Io: AsyncRead + AsyncWrite + Unpin,
    H: Handler,
{
    let shared = Shared::new(rules, handler.budget());
    shared.with(|session| session.own_header_names = handler.own_header_names());
    let mut connection = Connection {
        io,
        shared,
        handler,
        rules,
        heads: VecDeque::new(),
        heads_expiry: None,
        arrivals: Arrivals::default(),
        running: FuturesUnordered::new(),
        writing: Vec::new(),
        written: 0,
        has_lingered: false,
        life: KeepAlive::Silent,
    };
    let (mut stop, mut timer) = (pin!(stop.fuse()), pin!(tokio::time::sleep(rules.silence_max)));
    let ended = poll_fn(|cx| {
        let stops = stop.as_mut().poll(cx).is_ready();
        connection.shared.with(|session| {
            // This task flushes its own output, so it need not wake itself.
            session.sender = None;
            if stops {
                session.stop();
            }
        });
        let polled = connection.poll(cx);
        // Check the keep-alive timeout after reading: if the process was paused, the client's response to a
        // ping may be waiting in the socket.
        connection.keep_alive(cx, timer.as_mut())?;
        polled
    })
    .await;
    if matches!(ended, Ok(()) | Err(Ended::Rule(_))) {
        connection.shared.with(Session::close);
        connection.running.clear();
        let final_flush = async {
            poll_fn(|cx| connection.poll_write(cx)).await?;
            connection.io.shutdown().await
        };
        // Ignore errors, because the client may already be gone. The box keeps the timer out of every open connection's task.
        let _ = Box::pin(tokio::time::timeout(CLOSE_TIMEOUT, final_flush)).await;
    }
    ended
}

/// Has the task polled again after the runtime has checked the other sockets. If the task woke itself, tokio would check them only
/// after 61 polls, which take over 10 ms while a connection sends a long list.
pub(crate) fn yield_to_runtime<T>(cx: &mut Context<'_>) -> Poll<T> {
    // The first poll schedules the wake-up.
    let first = pin!(tokio::task::yield_now()).poll(cx);
    debug_assert!(first.is_pending());
    Poll::Pending
}

/// The keep-alive state of a connection since its timer last fired: the client has sent something (`Heard`),
/// has sent nothing (`Silent`), or has been pinged and has not responded yet (`Asked`).
#[derive(Clone, Copy, Debug)]
enum KeepAlive {
    Heard,
    Silent,
    Asked,
}

/// An entry of the header cache: the encoded fields, and the handler's parsed form.
type CachedHead<Head> = (Box<[u8]>, Arc<Head>);

struct Connection<Io, H: Handler> {
    io: Io,
    handler: H,
    rules: Rules,
    shared: Shared,
    /// The header cache: recent request header lists and their parsed forms, newest first.
    heads: VecDeque<CachedHead<H::Head>>,
    heads_expiry: Option<Pin<Box<Sleep>>>,
    /// An empty buffer for newly arrived requests. The connection swaps it with the full one in the protocol
    /// state (`Session`), so that neither allocates.
    arrivals: Arrivals,
    running: FuturesUnordered<Abortable<CatchUnwind<AssertUnwindSafe<BoxFuture<'static, ()>>>>>,
    writing: Vec<u8>,
    written: usize,
    /// Whether the task has let the other ready tasks add to the output that it writes next.
    has_lingered: bool,
    life: KeepAlive,
}

impl<Io, H: Handler> Drop for Connection<Io, H> {
    fn drop(&mut self) {
        self.shared.with(Session::close);
    }
}

impl<Io: AsyncRead + AsyncWrite + Unpin, H: Handler> Connection<Io, H> {
    fn keep_alive(&mut self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Result<(), Ended> {
        while timer.as_mut().poll(cx).is_ready() {
            let (life, pause) = match self.life {
                KeepAlive::Heard => (KeepAlive::Silent, self.rules.silence_max),
                KeepAlive::Silent => {
                    self.shared.with(|session| session.ping([0; 8]));
                    (KeepAlive::Asked, self.rules.pong_max)
                }
                KeepAlive::Asked => return Err(Ended::Silent),
            };
            self.life = life;
            timer.as_mut().reset(tokio::time::Instant::now() + pause);
        }
        Ok(())
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Ended>> {
        let was_clogged = self.shared.with(|session| session.is_output_full());
        if !was_clogged && self.poll_read(cx)?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        if self.heads_expiry.as_mut().is_some_and(|expiry| expiry.poll_unpin(cx).is_ready()) {
            (self.heads, self.heads_expiry) = Default::default();
        }
        while let Poll::Ready(Some(_)) = self.running.poll_next_unpin(cx) {}
        // Each task that sends a frame wakes this one, and tokio runs a woken task next. Let the other ready tasks run first, so that
        // their frames share the write.
        self.has_lingered = !self.has_lingered
            && self.written == self.writing.len()
            && self.shared.with(|session| session.expects_more_output());
        if self.has_lingered {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        // The request handlers may have used up the task's tokio cooperative budget. Write their responses
        // anyway, instead of waiting for the next poll.
        let written = tokio::task::unconstrained(poll_fn(|cx| self.poll_write(cx))).poll_unpin(cx)?;
        let is_idle = written.is_ready() && self.running.is_empty();
        if is_idle {
            (self.writing, self.arrivals) = Default::default();
        }
        let (is_over, is_output_full) = self.shared.with(|session| {
            if written.is_ready() {
                session.sender = Some(cx.waker().clone());
            }
            if is_idle {
                session.free_buffers();
            }
            (session.is_over(), session.is_output_full())
        });
        if was_clogged && !is_output_full {
            cx.waker().wake_by_ref();
        }
        if is_over && written.is_ready() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Ready when the client has closed the connection.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Ended>> {
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        for _ in 0..IO_CALLS_PER_POLL {
            let mut buffer = ReadBuf::uninit(&mut buffer);
            ready!(Pin::new(&mut self.io).poll_read(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            self.life = KeepAlive::Heard;
            let received = self.shared.with(|session| {
                let received = session.receive(buffer.filled(), &Instant::now);
                std::mem::swap(&mut session.arrivals, &mut self.arrivals);
                received
            });
            received.map_err(|Fault(_, words)| Ended::Rule(words))?;
            self.begin_all();
        }
        yield_to_runtime(cx)
    }

    fn begin_all(&mut self) {
        let Arrivals { mut requests, mut fields } = std::mem::take(&mut self.arrivals);
        for arrival in requests.drain(..) {
            self.begin(arrival, &fields);
        }
        fields.clear();
        if fields.capacity() <= KEPT_BYTES_MAX {
            self.arrivals = Arrivals { requests, fields };
        }
    }

    fn begin(&mut self, Arrival { stream, fields, timeout, own_headers }: Arrival, all_fields: &[u8]) {
        let (work, ends) = AbortHandle::new_pair();
        let Some(whole) = self.shared.with(|session| session.begin(stream, work)) else { return };
        let Some(head) = self.head(&all_fields[fields]) else {
            return self.shared.with(|session| session.reset(stream, Code::Protocol));
        };
        let request = Request { timeout, body: Incoming::new(whole, &self.shared, stream) };
        let answer = Answer::new(&self.shared, stream);
        let call = match own_headers.is_empty() {
            true => self.handler.call(&head, request, answer),
            false => self.handler.call_with(&head, own_headers, request, answer),
        };
        match call {
            Call::Here(call) => {
                self.running.push(Abortable::new(AssertUnwindSafe(call).catch_unwind(), ends));
            }
            Call::Apart(call) => _ = tokio::spawn(Abortable::new(call, ends)),
        }
    }

    /// Looks up or parses a header list. Returns `None` if it is malformed.
    fn head(&mut self, fields: &[u8]) -> Option<Arc<H::Head>> {
        if let Some((_, head)) = self.heads.iter().find(|(known, _)| **known == *fields) {
            return Some(Arc::clone(head));
        }
        let head = Arc::new(self.handler.head(head::parse(fields)?));
        if fields.len() <= HEAD_BYTES_MAX {
            self.heads_expiry.get_or_insert_with(|| Box::pin(tokio::time::sleep(HEADS_LIFETIME)));
            self.heads.truncate(self.handler.heads_max().saturating_sub(1));
            self.heads.push_front((fields.into(), Arc::clone(&head)));
        }
        Some(head)
    }

    /// Writes the pending output. Ready when all of it is written.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut keeps_pace = false;
        for writes in 1..=KEEP_PACE_WRITES_PER_POLL {
            if self.written == self.writing.len() {
                self.writing.clear();
                self.written = 0;
                if self.writing.capacity() > KEPT_BYTES_MAX {
                    self.writing = Vec::new();
                }
                keeps_pace = self.shared.with(|session| session.take_out(&mut self.writing));
                if self.writing.is_empty() {
                    return Pin::new(&mut self.io).poll_flush(cx);
                }
            }
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.writing[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.written += bytes,
            }
            let has_sent_much = self.written == self.writing.len() && self.written >= LARGE_WRITE_BYTES;
            if !keeps_pace && (has_sent_much || writes >= IO_CALLS_PER_POLL) {
                break;
            }
        }
        yield_to_runtime(cx)
    }
}
