//! Tracks a session's liveness by observing the bytes on its TCP connections, the only reliable evidence of it.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};

/// The liveness state of a session's connections to one store, shared by the connections, the calls and the
/// reconnect driver.
///
/// Any task may set a flag. The single task that waits on `changed` consumes them.
#[derive(Debug)]
pub(crate) struct Liveness {
    /// For each connection, whether it has received data since `take_received` last returned `true`.
    heard: Box<[AtomicBool]>,
    /// Set when any of the connections closes, to the reason. Later closures do not change it.
    closed: OnceLock<String>,
    /// The reason why the store is considered unhealthy.
    sick: OnceLock<String>,
    /// The store is healthy but no longer suitable, because it is not the leader.
    unsuitable: AtomicBool,
    /// The store responded to a call with "not leader".
    is_not_leader: AtomicBool,
    changed: Notify,
    /// Set once the connections to the store are declared dead, so that in-flight calls can no longer get a
    /// response.
    dead: watch::Sender<bool>,
}

impl Liveness {
    pub(crate) fn new(connections: usize) -> Self {
        Self {
            heard: (0..connections).map(|_| AtomicBool::new(false)).collect(),
            closed: OnceLock::new(),
            sick: OnceLock::new(),
            unsuitable: AtomicBool::new(false),
            is_not_leader: AtomicBool::new(false),
            changed: Notify::new(),
            dead: watch::Sender::new(false),
        }
    }

    fn mark_received(&self, connection: usize) {
        // Fast path: the connection's "received data" flag is usually set already, and a load is cheaper than
        // a swap and a wake-up.
        let heard = &self.heard[connection];
        if !heard.load(Ordering::Relaxed) && !heard.swap(true, Ordering::AcqRel) {
            self.changed.notify_one();
        }
    }

    /// Records that a connection closed. Only the first reason is kept, because later ones are its consequences.
    fn close(&self, reason: String) {
        if self.closed.set(reason).is_ok() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn mark_sick(&self, reason: String) {
        if self.sick.set(reason).is_ok() {
            self.changed.notify_one();
        }
    }

    pub(crate) fn mark_unsuitable(&self) {
        if !self.unsuitable.swap(true, Ordering::AcqRel) {
            self.changed.notify_one();
        }
    }

    pub(crate) fn mark_not_leader(&self) {
        if !self.is_not_leader.swap(true, Ordering::AcqRel) {
            self.changed.notify_one();
        }
    }

    pub(crate) fn take_not_leader(&self) -> bool {
        self.is_not_leader.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn closed(&self) -> Option<&str> {
        self.closed.get().map(String::as_str)
    }

    pub(crate) fn sick(&self) -> Option<&str> {
        self.sick.get().map(String::as_str)
    }

    pub(crate) fn is_unsuitable(&self) -> bool {
        self.unsuitable.load(Ordering::Acquire)
    }

    /// Returns whether *every* connection has received data, and if so clears the flags. A session is alive
    /// only if all its connections are.
    pub(crate) fn take_received(&self) -> bool {
        let all = self.heard.iter().all(|heard| heard.load(Ordering::Acquire));
        if all {
            self.heard.iter().for_each(|heard| heard.store(false, Ordering::Release));
        }
        all
    }

    /// Waits for a liveness event, such as received data, a closed connection or a "not leader" response.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Declares the connections dead, which fails all in-flight calls.
    pub(crate) fn mark_dead(&self) {
        self.dead.send_replace(true);
    }

    /// Waits until the connections to the store are declared dead by `mark_dead`.
    pub(crate) async fn dead(&self) {
        // `self` owns the watch channel's sender, so the wait cannot fail.
        let _ = self.dead.subscribe().wait_for(|dead| *dead).await;
    }
}

/// A TCP stream wrapper that reports received data, errors and closure to a [`Liveness`].
#[derive(Debug)]
pub(crate) struct MonitoredStream {
    stream: TcpStream,
    liveness: Arc<Liveness>,
    connection: usize,
}

impl MonitoredStream {
    pub(crate) fn new(stream: TcpStream, liveness: Arc<Liveness>, connection: usize) -> Self {
        Self { stream, liveness, connection }
    }

    fn note<T>(&self, result: io::Result<T>) -> Poll<io::Result<T>> {
        if let Err(error) = &result {
            self.liveness.close(error.to_string());
        }
        Poll::Ready(result)
    }
}

impl Drop for MonitoredStream {
    fn drop(&mut self) {
        self.liveness.close("the connection had an HTTP/2 protocol error or was aborted".to_owned());
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (before, room) = (buffer.filled().len(), buffer.remaining());
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        if result.is_ok() && room > 0 {
            if buffer.filled().len() > before {
                self.liveness.mark_received(self.connection);
            } else {
                self.liveness.close("closed by the store".to_owned());
            }
        }
        self.note(result)
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        self.note(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices));
        self.note(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.note(result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_shutdown(cx));
        self.note(result)
    }
}
