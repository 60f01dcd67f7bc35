//! A proxy that counts the HTTP/2 frames between gRPC clients and a server without TLS.

use std::collections::HashSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Buf as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
/// Frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
/// The flag `END_STREAM` of a DATA frame, and `ACK` of a PING frame.
const FIRST_FLAG: u8 = 1;

/// The first two fields are current, and the others cumulative.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) connections: usize,
    /// Calls whose request side has stayed open.
    pub(super) streams: usize,
    pub(super) calls: usize,
    /// The messages of all calls, of which the requests on streams are progress requests.
    pub(super) requests: usize,
    pub(super) stream_responses: usize,
    pub(super) pings: usize,
}

/// Dropping the meter closes its connections.
#[derive(Debug)]
pub(super) struct Meter {
    pub(super) endpoints: Vec<String>,
    counts: Arc<Mutex<Counts>>,
    _listeners: JoinSet<io::Result<()>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Meter {
    /// Listens on `endpoints` ports, which all lead to `server`.
    pub(super) async fn start(server: &str, endpoints: usize) -> io::Result<Self> {
        let (counts, mut listeners, mut addresses) = (Arc::default(), JoinSet::new(), Vec::new());
        for _ in 0..endpoints {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            addresses.push(listener.local_addr()?.to_string());
            listeners.spawn(accept(listener, server.to_owned(), Arc::clone(&counts)));
        }
        Ok(Self { endpoints: addresses, counts, _listeners: listeners })
    }

    pub(super) fn counts(&self) -> Counts {
        *lock(&self.counts)
    }
}

async fn accept(listener: TcpListener, server: String, counts: Arc<Mutex<Counts>>) -> io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (client, _) = listener.accept().await?;
        connections.spawn(relay(client, TcpStream::connect(&server).await?, Arc::clone(&counts)));
    }
}

async fn relay(mut client: TcpStream, mut server: TcpStream, counts: Arc<Mutex<Counts>>) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    client.set_nodelay(true).and_then(|()| server.set_nodelay(true))?;
    client.read_exact(&mut preface).await?;
    server.write_all(&preface).await?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let streams = Mutex::new(HashSet::new());
    let request = |kind, flags: u8, stream| {
        let (mut counts, has_flag) = (lock(&counts), flags & FIRST_FLAG != 0);
        counts.calls += usize::from(kind == HEADERS);
        counts.requests += usize::from(kind == DATA);
        counts.pings += usize::from(kind == PING && !has_flag);
        counts.streams += usize::from(kind == DATA && !has_flag && lock(&streams).insert(stream));
    };
    let response = |kind, _, stream| {
        lock(&counts).stream_responses += usize::from(kind == DATA && lock(&streams).contains(&stream));
    };
    lock(&counts).connections += 1;
    let ended = tokio::select! {
        ended = copy_frames(from_client, to_server, request) => ended,
        ended = copy_frames(from_server, to_client, response) => ended,
    };
    let mut counts = lock(&counts);
    counts.connections -= 1;
    counts.streams -= lock(&streams).len();
    ended
}

/// Copies frames, and calls `count` with the type, the flags and the stream of each.
async fn copy_frames(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    count: impl Fn(u8, u8, u32),
) -> io::Result<()> {
    loop {
        let mut frame = vec![0; HEADER_BYTES];
        from.read_exact(&mut frame).await?;
        let mut header = &frame[..];
        let length = header.get_uint(3) as usize;
        count(header.get_u8(), header.get_u8(), header.get_u32());
        frame.resize(HEADER_BYTES + length, 0);
        from.read_exact(&mut frame[HEADER_BYTES..]).await?;
        to.write_all(&frame).await?;
    }
}
