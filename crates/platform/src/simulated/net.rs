//! Outbound connections.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::context::{self, Socket};

/// Returns the connection that `dial` makes. A simulation connects to `address` on its own network instead.
///
/// # Errors
/// The connection fails.
pub async fn connect_with<S: Socket + 'static>(
    address: &str,
    dial: impl Future<Output = io::Result<S>>,
) -> io::Result<Box<dyn Socket>> {
    let simulated = context::environment().map(|environment| environment.connect(address));
    match simulated {
        Some(connecting) => connecting.await,
        None => Ok(Box::new(dial.await?)),
    }
}

/// Like [`connect_with`], for a process that runs several stores. `dialer` names the one that connects.
///
/// # Errors
/// The connection fails.
#[doc(hidden)]
pub async fn connect_as<S: Socket + 'static>(
    dialer: &str,
    address: &str,
    dial: impl Future<Output = io::Result<S>>,
) -> io::Result<Box<dyn Socket>> {
    match context::environment().map(|environment| environment.connect_from(dialer, address)) {
        Some(connecting) => connecting.await,
        None => Ok(Box::new(dial.await?)),
    }
}

/// Like [`tokio::net::TcpStream`]. A simulated connection has no socket addresses.
#[derive(Debug)]
pub struct TcpStream(Stream);

#[derive(Debug)]
enum Stream {
    Real(tokio::net::TcpStream),
    Simulated(Box<dyn Socket>),
}

impl TcpStream {
    /// Connects to `address` (`host:port`).
    ///
    /// # Errors
    /// The address is invalid or unreachable, or refuses the connection.
    pub async fn connect(address: &str) -> io::Result<Self> {
        let simulated = context::environment().map(|environment| environment.connect(address));
        Ok(Self(match simulated {
            Some(connecting) => Stream::Simulated(connecting.await?),
            None => Stream::Real(tokio::net::TcpStream::connect(address).await?),
        }))
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// The connection is simulated, or the system call fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.real().ok_or(io::ErrorKind::Unsupported)?.local_addr()
    }

    /// Returns the remote address.
    ///
    /// # Errors
    /// The connection is simulated, or the system call fails.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.real().ok_or(io::ErrorKind::Unsupported)?.peer_addr()
    }

    /// Sets `TCP_NODELAY`, which has no effect on a simulated connection.
    ///
    /// # Errors
    /// The system call fails.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        self.real().map_or(Ok(()), |tcp| tcp.set_nodelay(nodelay))
    }

    fn real(&self) -> Option<&tokio::net::TcpStream> {
        match &self.0 {
            Stream::Real(tcp) => Some(tcp),
            Stream::Simulated(_) => None,
        }
    }

    fn socket(&mut self) -> Pin<&mut dyn Socket> {
        Pin::new(match &mut self.0 {
            Stream::Real(tcp) => tcp,
            Stream::Simulated(socket) => &mut **socket,
        })
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket().poll_read(cx, buf)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().socket().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().socket().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.real().is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket().poll_shutdown(cx)
    }
}
