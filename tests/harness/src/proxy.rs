//! A TCP proxy, as a load balancer or as a link that can be cut in each direction, delayed or slowed.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

const CHUNK_BYTES: usize = 8 << 10;
/// The most chunks that a delayed link carries at a time.
const CHUNKS_MAX: usize = 4096;

/// The faults of one direction.
#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    is_cut: bool,
    latency: Duration,
    per_byte: Duration,
}

/// Sends each new connection to the next of its targets. Dropping it closes its connections.
#[derive(Debug)]
pub struct Proxy {
    /// `host:port` of its listener.
    pub address: String,
    targets: Arc<Mutex<Vec<String>>>,
    towards: watch::Sender<Faults>,
    back: watch::Sender<Faults>,
    _listener: JoinSet<()>,
}

impl Proxy {
    /// Listens on a free loopback port.
    pub async fn start(targets: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let (targets, mut task) = (Arc::new(Mutex::new(targets)), JoinSet::new());
        let (towards, back) = (watch::Sender::default(), watch::Sender::default());
        let (current, faults) = (Arc::clone(&targets), [towards.subscribe(), back.subscribe()]);
        task.spawn(async move {
            let mut connections = JoinSet::new();
            for turn in 0..usize::MAX {
                let (client, _) = listener.accept().await.expect("a connection");
                let targets = current.lock().expect("not poisoned");
                connections.spawn(relay(client, targets[turn % targets.len()].clone(), faults.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { address, targets, towards, back, _listener: task }
    }

    /// Sets the targets of new connections.
    pub fn route(&self, targets: Vec<String>) {
        *self.targets.lock().expect("not poisoned") = targets;
    }

    /// Holds all bytes back without closing a connection, as a partition does, or lets them pass again.
    pub fn cut(&self, is_cut: bool) {
        self.cut_towards(is_cut);
        self.cut_back(is_cut);
    }

    /// Like [`Self::cut`], only towards the target.
    pub fn cut_towards(&self, is_cut: bool) {
        self.towards.send_modify(|faults| faults.is_cut = is_cut);
    }

    /// Like [`Self::cut`], only from the target.
    pub fn cut_back(&self, is_cut: bool) {
        self.back.send_modify(|faults| faults.is_cut = is_cut);
    }

    /// Delays each direction by half of `round_trip`.
    pub fn set_round_trip(&self, round_trip: Duration) {
        for direction in [&self.towards, &self.back] {
            direction.send_modify(|faults| faults.latency = round_trip / 2);
        }
    }

    /// Delays each byte that a client sends. Every connection has that rate to itself.
    pub fn slow_down(&self, per_byte: Duration) {
        self.towards.send_modify(|faults| faults.per_byte = per_byte);
    }
}

async fn until_open(faults: &mut watch::Receiver<Faults>) -> io::Result<Faults> {
    faults.wait_for(|faults| !faults.is_cut).await.map(|faults| *faults).map_err(io::Error::other)
}

async fn relay(
    mut client: TcpStream,
    target: String,
    [mut towards, back]: [watch::Receiver<Faults>; 2],
) -> io::Result<()> {
    until_open(&mut towards).await?;
    let mut server = TcpStream::connect(target).await?;
    // With a small send buffer, backpressure reaches the client.
    rustix::net::sockopt::set_socket_send_buffer_size(&server, 64 << 10)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((requests, to_client), (responses, to_server)) = (client.split(), server.split());
    tokio::try_join!(carry(requests, to_server, towards), carry(responses, to_client, back)).map(drop)
}

/// Carries one direction of a connection. Its end or reset is held back like its data.
async fn carry(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut faults: watch::Receiver<Faults>,
) -> io::Result<()> {
    let ((sender, mut in_flight), current) = (mpsc::channel(CHUNKS_MAX), faults.clone());
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let chunk = from.read(&mut buffer).await.map(|bytes| buffer[..bytes].to_vec());
            let (is_last, latency) = (chunk.as_ref().map_or(true, Vec::is_empty), current.borrow().latency);
            sender.send((Instant::now() + latency, chunk)).await.map_err(io::Error::other)?;
            if is_last {
                return Ok(());
            }
            // Without latency, read on only when nothing is queued, so that backpressure reaches the sender.
            if latency.is_zero() {
                drop(sender.reserve_many(CHUNKS_MAX).await);
            }
        }
    };
    let write = async {
        while let Some((due, chunk)) = in_flight.recv().await {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            let per_byte = until_open(&mut faults).await?.per_byte;
            let chunk = chunk?;
            to.write_all(&chunk).await?;
            if !per_byte.is_zero() {
                tokio::time::sleep(per_byte * chunk.len() as u32).await;
            }
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_cut_direction_holds_data_back_and_loses_nothing() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Proxy::start(vec![listener.local_addr().unwrap().to_string()]).await;
        let mut near = TcpStream::connect(&proxy.address).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        proxy.cut_towards(true);
        near.write_all(b"end").await.unwrap();
        near.shutdown().await.unwrap();
        far.write_u8(7).await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), 7);
        assert!(tokio::time::timeout(Duration::from_millis(100), far.read(&mut [0])).await.is_err());
        proxy.cut(false);
        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"end");
    }
}
