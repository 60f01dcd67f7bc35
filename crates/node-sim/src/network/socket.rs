//! One end of a simulated connection, as a byte stream.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};
use tonic::transport::server::Connected;

use super::{Network, Segment};
use crate::world::lock;

/// The maximum unread bytes in one direction, which stands for both socket buffers. A write waits above it.
const BUFFER_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub struct Socket {
    network: Arc<Network>,
    connection: u64,
    side: usize,
    /// Wakes the reader when the next segment arrives.
    arrival: Pin<Box<Sleep>>,
}

impl Socket {
    pub(super) fn new(network: Arc<Network>, connection: u64, side: usize) -> Self {
        Self { network, connection, side, arrival: Box::pin(tokio::time::sleep(Duration::ZERO)) }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { network, connection, side, arrival } = self.get_mut();
        let mut state = lock(&network.state);
        let ends = &state.connections[connection];
        let is_blocked = state.link(ends[1 - *side].store, ends[*side].store).blocked;
        let [dialer, listener] = state.ends(*connection);
        let (own, peer) = if *side == 0 { (dialer, listener) } else { (listener, dialer) };
        if own.is_closed {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        own.reader = Some(cx.waker().clone());
        let Some((at, segment)) = own.inbox.front_mut().filter(|_| !is_blocked) else { return Poll::Pending };
        if *at > Instant::now() {
            arrival.as_mut().reset(*at);
            ready!(arrival.as_mut().poll(cx));
        }
        match segment {
            Segment::Data(data) => {
                let read = data.split_to(data.len().min(buf.remaining()));
                if data.is_empty() {
                    own.inbox.pop_front();
                }
                own.inbox_bytes -= read.len();
                buf.put_slice(&read);
                if let Some(writer) = peer.writer.take() {
                    writer.wake();
                }
                Poll::Ready(Ok(()))
            }
            Segment::Fin => Poll::Ready(Ok(())),
            Segment::Reset => {
                own.close();
                Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let world = &self.network.world;
        let mut state = lock(&self.network.state);
        let ends = state.ends(self.connection);
        if ends[self.side].is_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let free = BUFFER_BYTES_MAX - ends[1 - self.side].inbox_bytes;
        if free == 0 {
            ends[self.side].writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let mut len = buf.len().min(free);
        if len == 0 {
            return Poll::Ready(Ok(0));
        }
        // Occasional short writes split frames across segments.
        if world.chance(20) {
            len = world.random(|rng| rng.between(1, len as u64)) as usize;
        }
        world.add_to_digest(&buf[..len]);
        if let Some(wiretap) = &mut state.wiretap {
            wiretap.inspect(self.connection, &buf[..len]);
        }
        state.send(world, self.connection, self.side, Segment::Data(Bytes::copy_from_slice(&buf[..len])));
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = lock(&self.network.state);
        if !state.ends(self.connection)[self.side].is_closed {
            state.send(&self.network.world, self.connection, self.side, Segment::Fin);
        }
        Poll::Ready(Ok(()))
    }
}

impl Connected for Socket {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut state = lock(&self.network.state);
        state.close(&self.network.world, self.connection, self.side);
        let ends = state.ends(self.connection);
        ends[self.side].is_dropped = true;
        if ends[1 - self.side].is_dropped {
            state.connections.remove(&self.connection);
        }
    }
}
