//! Write coalescing: one system call for all that a connection sends in one poll.
//!
//! An HTTP/2 implementation writes after every frame that is not tiny, and each write is a system call that wakes the peer.
//! This module buffers those writes, and the task that drives the connection flushes them when it has nothing more to send.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection's write buffer is flushed when it reaches this size.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// A write of at least this size is assumed to be part of a large response.
const LARGE_WRITE_BYTES: usize = 4 << 10;

#[derive(Debug)]
struct WriteBuffer<T> {
    io: T,
    waiting: Vec<u8>,
    /// The number of bytes of `waiting` that have been sent.
    sent: usize,
}

impl<T: AsyncWrite + Unpin> WriteBuffer<T> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.waiting.len() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.waiting[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        // Free the write buffer, so that an idle connection holds no memory.
        (self.waiting, self.sent) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }
}

/// A connection that buffers writes and ignores flushes. Its [`Flusher`] sends the buffer.
#[derive(Debug)]
pub struct Coalesced<T>(Arc<Mutex<WriteBuffer<T>>>);

/// Flushes the buffer of a [`Coalesced`] connection.
#[derive(Debug)]
pub struct Flusher<T>(Arc<Mutex<WriteBuffer<T>>>);

/// Adds write coalescing to a connection. Both halves must be polled by the same task, because they share its waker.
pub fn coalesce_writes<T>(io: T) -> (Coalesced<T>, Flusher<T>) {
    let buffer = Arc::new(Mutex::new(WriteBuffer { io, waiting: Vec::new(), sent: 0 }));
    (Coalesced(Arc::clone(&buffer)), Flusher(buffer))
}

/// Locks the buffer that a connection shares with its flusher. The lock is never held for longer than one
/// call.
fn lock<T>(buffer: &Mutex<WriteBuffer<T>>) -> MutexGuard<'_, WriteBuffer<T>> {
    buffer.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: AsyncWrite + Unpin> Flusher<T> {
    /// Sends the buffered bytes. Call it whenever the connection has been polled and has no more work.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = lock(&self.0);
        if buffer.waiting.is_empty() {
            return Poll::Ready(Ok(()));
        }
        ready!(buffer.poll_send(cx))?;
        Pin::new(&mut buffer.io).poll_flush(cx)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Coalesced<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).io).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Coalesced<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut buffer = lock(&self.0);
        if buffer.waiting.len() >= BUFFER_BYTES_MAX {
            ready!(buffer.poll_send(cx))?;
        }
        let room = BUFFER_BYTES_MAX - buffer.waiting.len();
        let taken = buf.len().min(room);
        // More data usually follows a large write. Reserve the full buffer once, or it would be reallocated
        // several times.
        if taken >= LARGE_WRITE_BYTES && taken > buffer.waiting.capacity() - buffer.waiting.len() {
            buffer.waiting.reserve_exact(room);
        }
        buffer.waiting.extend_from_slice(&buf[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = lock(&self.0);
        ready!(buffer.poll_send(cx))?;
        Pin::new(&mut buffer.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn writes_are_sent_together_on_flush() {
        let (near, mut far) = tokio::io::duplex(1 << 20);
        let (mut io, mut outlet) = coalesce_writes(near);
        for part in ["a", "bc", "def"] {
            io.write_all(part.as_bytes()).await.expect("gathered");
            io.flush().await.expect("does nothing");
        }
        let mut come = [0; 16];
        tokio::select! {
            biased;
            _ = far.read(&mut come) => panic!("nothing was sent"),
            () = std::future::ready(()) => {}
        }
        poll_fn(|cx| outlet.poll_flush(cx)).await.expect("sent");
        assert_eq!(far.read(&mut come).await.expect("one piece"), 6);
        assert_eq!(&come[..6], b"abcdef");
    }

    #[tokio::test]
    async fn the_buffer_is_bounded_keeps_order_and_is_flushed_on_shutdown() {
        let (near, mut far) = tokio::io::duplex(1_000);
        let (mut io, outlet) = coalesce_writes(near);
        let all: Vec<u8> = (0..300_000_u32).map(|n| (n % 251) as u8).collect();
        let sent = all.clone();
        let writing = tokio::spawn(async move {
            for part in sent.chunks(7_001) {
                io.write_all(part).await.expect("taken");
                assert!(lock(&outlet.0).waiting.len() <= BUFFER_BYTES_MAX);
            }
            io.shutdown().await.expect("sent");
        });
        let mut come = Vec::new();
        far.read_to_end(&mut come).await.expect("its end");
        writing.await.expect("no panic");
        assert!(come == all);
    }
}
