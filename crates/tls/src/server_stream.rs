//! The server's side of a TLS connection, without buffers while it is idle.
//!
//! rustls's own streams keep a read buffer of 4 KiB for the life of a connection, and a store has hundreds of thousands of idle
//! ones. This stream drives rustls's unbuffered API instead. It reads onto the stack, and allocates only for an incomplete record
//! and for bytes that the caller or the socket has not taken yet.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustls::pki_types::CertificateDer;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, EncryptError, WriteTraffic};
use rustls::{Error, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The size of one read from the socket, even if the caller's buffer is smaller: a copy costs less than another system call.
const READ_BYTES: usize = 32 << 10;
/// The most plaintext that one write encrypts.
const WRITE_BYTES_MAX: usize = 64 << 10;
/// The limit on received bytes that form no complete record or handshake message. Such a message has at most 64 KiB.
const INCOMPLETE_BYTES_MAX: usize = 128 << 10;
/// The most plaintext in one record, and an upper bound of what a record adds to it.
const RECORD_BYTES: usize = 16 << 10;
const RECORD_OVERHEAD_BYTES: usize = 32;

pub(crate) fn invalid(error: Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Input {
    Open,
    /// The client has sent `close_notify`.
    Closed,
    /// The client has violated the protocol. rustls must not be called again.
    Failed,
}

pub(crate) struct ServerStream {
    socket: TcpStream,
    session: UnbufferedServerConnection,
    input: Input,
    has_sent_close: bool,
    /// The received bytes that rustls cannot process yet. It keeps offsets into them, so each call must get them again.
    incomplete: Vec<u8>,
    /// The plaintext that did not fit into the caller's buffer.
    unread: VecDeque<u8>,
    /// Records for the client, of which the first `sent` bytes are in the socket.
    unsent: Vec<u8>,
    sent: usize,
}

impl std::fmt::Debug for ServerStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerStream").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// Appends a record that rustls has produced by itself to `unsent`.
fn append(mut record: EncodeTlsData<'_, ServerConnectionData>, unsent: &mut Vec<u8>) {
    if let Err(EncodeError::InsufficientSize(size)) = record.encode(&mut []) {
        let start = unsent.len();
        unsent.resize(start + size.required_size, 0);
        record.encode(&mut unsent[start..]).expect("the buffer has the required size");
    }
}

/// Returns the number of bytes that the record at the start of `bytes` lacks, or 0 if its header is incomplete.
fn missing_bytes(bytes: &[u8]) -> usize {
    let Some((&[_kind, _major, _minor, high, low], body)) = bytes.split_first_chunk() else { return 0 };
    usize::from(u16::from_be_bytes([high, low])).saturating_sub(body.len())
}

impl ServerStream {
    /// Responds to `hello`, the client's first bytes. This is the expensive part of a handshake.
    pub(crate) fn start(
        socket: TcpStream,
        config: Arc<ServerConfig>,
        mut hello: Vec<u8>,
    ) -> io::Result<Box<Self>> {
        let mut stream = Box::new(Self {
            socket,
            session: UnbufferedServerConnection::new(config).map_err(invalid)?,
            input: Input::Open,
            has_sent_close: false,
            incomplete: Vec::new(),
            unread: VecDeque::new(),
            unsent: Vec::new(),
            sent: 0,
        });
        stream.receive(&mut hello, &mut ReadBuf::new(&mut []))?;
        Ok(stream)
    }

    /// Completes the handshake.
    pub(crate) async fn finish_handshake(&mut self) -> io::Result<()> {
        poll_fn(|cx| {
            loop {
                ready!(self.poll_send(cx))?;
                if !self.session.is_handshaking() {
                    return Poll::Ready(Ok(()));
                }
                if self.input != Input::Open {
                    return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
                }
                ready!(self.poll_receive(cx, &mut ReadBuf::new(&mut [])))?;
            }
        })
        .await
    }

    /// Returns the client's certificate chain, leaf first.
    pub(crate) fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.session.peer_certificates()
    }

    /// Reads from the socket once.
    fn poll_receive(&mut self, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buffer))?;
        if buffer.filled().is_empty() {
            let reason = "the client closed the connection without TLS close_notify";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason)));
        }
        Poll::Ready(self.receive(buffer.filled_mut(), out))
    }

    /// Processes all complete records, and keeps the rest. A failure sends the client an alert.
    fn receive(&mut self, new: &mut [u8], out: &mut ReadBuf<'_>) -> io::Result<()> {
        // Only the rest of an incomplete record is copied to its start. The later records are decrypted where they are.
        let (rest_of_record, later) = new.split_at_mut(missing_bytes(&self.incomplete).min(new.len()));
        for part in [rest_of_record, later] {
            if !part.is_empty() && self.input == Input::Open {
                self.receive_part(part, out)?;
            }
        }
        Ok(())
    }

    fn receive_part(&mut self, new: &mut [u8], out: &mut ReadBuf<'_>) -> io::Result<()> {
        let mut joined = std::mem::take(&mut self.incomplete);
        let joined_bytes = joined.len() + new.len();
        let is_joined = !joined.is_empty();
        let mut bytes = if is_joined {
            joined.extend_from_slice(new);
            &mut joined[..]
        } else {
            new
        };
        let error = match self.process(&mut bytes, out) {
            Ok(()) if bytes.len() <= INCOMPLETE_BYTES_MAX => {
                if is_joined && bytes.len() == joined_bytes {
                    self.incomplete = joined;
                } else {
                    // A client that has not completed its handshake gets no memory for bytes that it has only announced.
                    let room = if self.session.is_handshaking() { 0 } else { missing_bytes(bytes) };
                    self.incomplete =
                        Vec::with_capacity(bytes.len() + room.min(RECORD_BYTES + RECORD_OVERHEAD_BYTES));
                    self.incomplete.extend_from_slice(bytes);
                }
                return Ok(());
            }
            Ok(()) => Error::PeerSentOversizedRecord,
            Err(error) => error,
        };
        self.input = Input::Failed;
        while self.session.wants_write()
            && let Ok(ConnectionState::EncodeTlsData(alert)) = self.session.process_tls_records(bytes).state
        {
            append(alert, &mut self.unsent);
        }
        // The connection ends in any case, so the alert does not wait for room in the socket.
        let _ = self.socket.try_write(&self.unsent[self.sent..]);
        (self.unsent, self.sent) = (Vec::new(), 0);
        Err(invalid(error))
    }

    /// Passes `bytes` to rustls until it needs more, and advances them past what it has consumed.
    fn process(&mut self, bytes: &mut &mut [u8], out: &mut ReadBuf<'_>) -> Result<(), Error> {
        loop {
            let status = self.session.process_tls_records(bytes);
            let mut consumed = status.discard;
            let goes_on = status.state.and_then(|state| {
                match state {
                    ConnectionState::ReadTraffic(mut traffic) => {
                        while let Some(record) = traffic.next_record().transpose()? {
                            let (fits, rest) =
                                record.payload.split_at(record.payload.len().min(out.remaining()));
                            out.put_slice(fits);
                            self.unread.extend(rest);
                            consumed += record.discard;
                        }
                    }
                    ConnectionState::EncodeTlsData(record) => append(record, &mut self.unsent),
                    ConnectionState::TransmitTlsData(records) => records.done(),
                    ConnectionState::PeerClosed => self.input = Input::Closed,
                    _ => return Ok(false),
                }
                Ok(true)
            });
            *bytes = &mut std::mem::take(bytes)[consumed..];
            if !goes_on? {
                return Ok(());
            }
        }
    }

    /// Appends the records that `encrypt` makes of `plain_bytes` to the unsent ones.
    fn encrypt(
        &mut self,
        plain_bytes: usize,
        encrypt: impl Fn(&mut WriteTraffic<'_, ServerConnectionData>, &mut [u8]) -> Result<usize, EncryptError>,
    ) -> io::Result<()> {
        if self.input == Input::Failed || self.has_sent_close {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let status = self.session.process_tls_records(&mut self.incomplete);
        debug_assert_eq!(status.discard, 0, "`receive` has processed all complete records");
        let ConnectionState::WriteTraffic(mut traffic) = status.state.map_err(invalid)? else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let start = self.unsent.len();
        let mut room = plain_bytes + (plain_bytes / RECORD_BYTES + 1) * RECORD_OVERHEAD_BYTES;
        loop {
            self.unsent.resize(start + room, 0);
            let written = encrypt(&mut traffic, &mut self.unsent[start..]);
            self.unsent.truncate(start + *written.as_ref().unwrap_or(&0));
            match written {
                // A key update precedes the data.
                Err(EncryptError::InsufficientSize(size)) => room = size.required_size,
                written => return written.map(drop).map_err(io::Error::other),
            }
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.unsent.len() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.sent += bytes,
            }
        }
        (self.unsent, self.sent) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (this, room) = (self.get_mut(), out.remaining());
        if !this.unread.is_empty() {
            let (front, _) = this.unread.as_slices();
            let bytes = front.len().min(room);
            out.put_slice(&front[..bytes]);
            this.unread.drain(..bytes);
            if this.unread.is_empty() {
                this.unread = VecDeque::new();
            }
            return Poll::Ready(Ok(()));
        }
        while room > 0 && out.remaining() == room {
            match this.input {
                Input::Open => ready!(this.poll_receive(cx, out))?,
                Input::Closed => break,
                Input::Failed => return Poll::Ready(Err(io::ErrorKind::InvalidData.into())),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let (this, data) = (self.get_mut(), &data[..data.len().min(WRITE_BYTES_MAX)]);
        ready!(this.poll_send(cx))?;
        this.encrypt(data.len(), |traffic, out| traffic.encrypt(data, out))?;
        // The next write or flush sends what the socket does not take now.
        let _ = this.poll_send(cx)?;
        Poll::Ready(Ok(data.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [only] = parts {
            return self.poll_write(cx, only);
        }
        ready!(self.poll_send(cx))?;
        let bytes = parts.iter().map(|part| part.len()).sum::<usize>().min(WRITE_BYTES_MAX);
        let mut joined = Vec::with_capacity(bytes);
        for part in parts {
            joined.extend_from_slice(&part[..part.len().min(bytes - joined.len())]);
        }
        self.poll_write(cx, &joined)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_send(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.input != Input::Failed && !this.has_sent_close {
            this.encrypt(0, |traffic, out| traffic.queue_close_notify(out))?;
            this.has_sent_close = true;
        }
        ready!(this.poll_send(cx))?;
        match ready!(Pin::new(&mut this.socket).poll_shutdown(cx)) {
            // The client has closed the connection already.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Poll::Ready(Ok(())),
            result => Poll::Ready(result),
        }
    }
}
