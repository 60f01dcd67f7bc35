//! A socket that another task can force-close.
//!
//! HTTP/2 cannot gracefully close a connection whose peer has stopped reading, because writing the final
//! frame would block forever. Dropping a peer connection therefore kills its socket, which frees all its
//! buffers.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Debug, Default)]
struct Switch {
    killed: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

/// Kills the socket when dropped.
#[derive(Debug)]
pub(crate) struct KillOnDrop(Arc<Switch>);

impl KillOnDrop {
    /// Returns whether the socket still exists.
    pub(crate) fn has_socket(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.killed.store(true, Ordering::Release);
        self.0.reader.wake();
        self.0.writer.wake();
    }
}

/// A TCP stream whose reads and writes fail once its `KillOnDrop` is dropped.
#[derive(Debug)]
pub(crate) struct PeerSocket<S> {
    tcp: S,
    switch: Arc<Switch>,
}

impl<S> PeerSocket<S> {
    pub(crate) fn new(tcp: S) -> (Self, KillOnDrop) {
        let switch = Arc::new(Switch::default());
        (Self { tcp, switch: Arc::clone(&switch) }, KillOnDrop(switch))
    }

    fn alive(&self) -> io::Result<()> {
        if self.switch.killed.load(Ordering::Acquire) {
            Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the link was dropped"))
        } else {
            Ok(())
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PeerSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.alive()?;
        let poll = Pin::new(&mut self.tcp).poll_read(cx, buf);
        if poll.is_pending() {
            self.switch.reader.register(cx.waker());
            // Check again that the socket is alive: a force-close between the first check and registering the
            // waker would not wake this task.
            self.alive()?;
        }
        poll
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PeerSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.alive()?;
        let poll = Pin::new(&mut self.tcp).poll_write(cx, buf);
        if poll.is_pending() {
            self.switch.writer.register(cx.waker());
            self.alive()?;
        }
        poll
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.alive()?;
        let poll = Pin::new(&mut self.tcp).poll_write_vectored(cx, bufs);
        if poll.is_pending() {
            self.switch.writer.register(cx.waker());
            self.alive()?;
        }
        poll
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.alive()?;
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.alive()?;
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
