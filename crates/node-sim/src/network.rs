//! The simulated network: TCP connections over links that can be slow or blocked in each direction.
//!
//! As with TCP, a connection never loses or reorders bytes. A blocked link holds them until it is healed, or until
//! one end closes the connection.

mod socket;
mod wiretap;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use pontoon_node::StoreId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Response, header};

pub use self::socket::Socket;
use self::wiretap::Wiretap;
use crate::world::{Life, World, lock};

/// The interval between the retransmissions of a connection request.
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The bandwidth of a healthy link: 1 Gbit/s.
const BYTES_PER_MS: u64 = 125_000;
/// The range of the time after which TCP retransmits a lost packet. Linux waits at least 200 ms.
const RETRANSMISSION_MS: (u64, u64) = (200, 300);

/// Sets a fixed `date` header. Otherwise hyper adds the real time, and the bytes on the network would differ between runs of
/// one seed.
pub(crate) fn with_fixed_date(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(header::DATE, HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT"));
    response
}

/// The condition of one direction between two stores.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    pub blocked: bool,
    pub latency_ms_max: u64,
    pub bytes_per_ms: u64,
    /// The probability that a segment is lost once, which delays it and the later ones of its connection.
    pub loss_permille: u64,
}

#[derive(Debug)]
pub struct Network {
    world: Arc<World>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    healthy: Link,
    /// The links that are not healthy, by source and destination.
    links: BTreeMap<(StoreId, StoreId), Link>,
    hosts: BTreeMap<StoreId, Host>,
    /// The dialing process, its store and the destination, by address.
    routes: BTreeMap<String, (Life, StoreId, StoreId)>,
    /// The dialer's and the listener's end of each connection.
    connections: BTreeMap<u64, [End; 2]>,
    next_connection: u64,
    wiretap: Option<Wiretap>,
}

#[derive(Debug, Default)]
struct Host {
    is_off: bool,
    listener: Option<UnboundedSender<Socket>>,
}

#[derive(Debug)]
enum Segment {
    Data(Bytes),
    Fin,
    Reset,
}

/// One end of a connection.
#[derive(Debug)]
struct End {
    store: StoreId,
    /// The segments that were sent to this end, each with its arrival time.
    inbox: VecDeque<(Instant, Segment)>,
    inbox_bytes: usize,
    /// Whether the end was reset or dropped, or its process has ended.
    is_closed: bool,
    is_dropped: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl End {
    fn new(store: StoreId) -> Self {
        let inbox = VecDeque::new();
        Self { store, inbox, inbox_bytes: 0, is_closed: false, is_dropped: false, reader: None, writer: None }
    }

    fn wake(&mut self) {
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
    }

    fn close(&mut self) {
        self.is_closed = true;
        self.wake();
    }
}

impl State {
    fn link(&self, from: StoreId, to: StoreId) -> Link {
        self.links.get(&(from, to)).copied().unwrap_or(self.healthy)
    }

    fn is_off(&self, store: StoreId) -> bool {
        self.hosts.get(&store).is_some_and(|host| host.is_off)
    }

    fn ends(&mut self, connection: u64) -> &mut [End; 2] {
        self.connections.get_mut(&connection).expect("a connection outlives its sockets")
    }

    /// Returns the connection and the side of every end on `store`.
    fn ends_on(&self, store: StoreId) -> Vec<(u64, usize)> {
        let all = self.connections.keys().flat_map(|id| [(*id, 0), (*id, 1)]);
        all.filter(|(id, side)| self.connections[id][*side].store == store).collect()
    }

    /// Sends a segment from one side of a connection to the other.
    fn send(&mut self, world: &World, connection: u64, side: usize, segment: Segment) {
        let ends = &self.connections[&connection];
        let link = self.link(ends[side].store, ends[1 - side].store);
        let bytes = if let Segment::Data(data) = &segment { data.len() } else { 0 };
        let to = &mut self.ends(connection)[1 - side];
        let mut earliest = Instant::now() + world.millis(link.latency_ms_max / 2, link.latency_ms_max);
        if link.loss_permille > 0 && world.chance(link.loss_permille) {
            earliest += world.millis(RETRANSMISSION_MS.0, RETRANSMISSION_MS.1);
        }
        let begins = to.inbox.back().map_or(earliest, |(previous, _)| earliest.max(*previous));
        to.inbox.push_back((begins + Duration::from_millis(bytes as u64 / link.bytes_per_ms), segment));
        to.inbox_bytes += bytes;
        if let Some(reader) = to.reader.take() {
            reader.wake();
        }
        self.reset_if_closed(world, connection, 1 - side);
    }

    /// Responds with a reset if data was sent to an end that is closed, as its host's kernel would.
    fn reset_if_closed(&mut self, world: &World, connection: u64, side: usize) {
        let end = &self.connections[&connection][side];
        if end.is_closed && end.inbox_bytes > 0 && !self.is_off(end.store) {
            let end = &mut self.ends(connection)[side];
            (end.inbox, end.inbox_bytes) = (VecDeque::new(), 0);
            self.send(world, connection, side, Segment::Reset);
        }
    }

    /// Closes one end as `close(2)` does: with a reset if it has unread data.
    fn close(&mut self, world: &World, connection: u64, side: usize) {
        let end = &mut self.ends(connection)[side];
        if !end.is_closed {
            end.close();
            self.reset_if_closed(world, connection, side);
            self.send(world, connection, side, Segment::Fin);
        }
    }
}

impl Network {
    pub fn new(world: Arc<World>, latency_ms_max: u64) -> Arc<Self> {
        let state = State {
            healthy: Link { blocked: false, latency_ms_max, bytes_per_ms: BYTES_PER_MS, loss_permille: 0 },
            links: BTreeMap::new(),
            hosts: BTreeMap::new(),
            routes: BTreeMap::new(),
            connections: BTreeMap::new(),
            next_connection: 0,
            wiretap: None,
        };
        Arc::new(Self { world, state: Mutex::new(state) })
    }

    /// Returns the address at which a process on `from` reaches `to`. Each process gets its own addresses, which is
    /// how [`connect`](Self::connect) identifies the dialer.
    pub fn address(&self, life: &Life, from: StoreId, to: StoreId) -> String {
        let mut state = lock(&self.state);
        let address = format!("store-{}.route-{}:2380", to.0, state.routes.len());
        state.routes.insert(address.clone(), (life.clone(), from, to));
        address
    }

    /// Starts to accept connections on `store`.
    pub fn listen(&self, store: StoreId) -> UnboundedReceiver<Socket> {
        let (listener, accepted) = unbounded_channel();
        lock(&self.state).hosts.entry(store).or_default().listener = Some(listener);
        accepted
    }

    pub async fn connect(self: Arc<Self>, address: String) -> io::Result<Socket> {
        let route = lock(&self.state).routes.get(&address).cloned();
        let (life, from, to) = route.ok_or(io::ErrorKind::HostUnreachable)?;
        self.connect_stores(life, from, to).await
    }

    /// Connects a process on `from` to the listener of `to`.
    pub(crate) async fn connect_stores(
        self: Arc<Self>,
        life: Life,
        from: StoreId,
        to: StoreId,
    ) -> io::Result<Socket> {
        loop {
            let (out, back) = {
                let state = lock(&self.state);
                (state.link(from, to), state.link(to, from))
            };
            sleep(self.world.millis(0, out.latency_ms_max + back.latency_ms_max)).await;
            if !life.is_alive() {
                return Err(io::ErrorKind::NetworkDown.into());
            }
            if !out.blocked && !back.blocked && !lock(&self.state).is_off(to) {
                return self.establish(from, to);
            }
            sleep(CONNECT_RETRY_INTERVAL).await;
        }
    }

    fn establish(self: &Arc<Self>, from: StoreId, to: StoreId) -> io::Result<Socket> {
        let mut state = lock(&self.state);
        let listener = state.hosts.get(&to).and_then(|host| host.listener.clone());
        let listener = listener.ok_or(io::ErrorKind::ConnectionRefused)?;
        let connection = state.next_connection;
        state.next_connection += 1;
        state.connections.insert(connection, [End::new(from), End::new(to)]);
        drop(state);
        // If the listener has stopped, dropping its socket closes the connection.
        let _ = listener.send(Socket::new(Arc::clone(self), connection, 1));
        Ok(Socket::new(Arc::clone(self), connection, 0))
    }

    /// Closes the sockets of the process on `store`. With `power_off` its peers are not notified, and the host
    /// responds to nothing until [`power_on`](Self::power_on).
    pub fn disconnect(&self, store: StoreId, power_off: bool) {
        let mut state = lock(&self.state);
        state.hosts.insert(store, Host { is_off: power_off, listener: None });
        for (connection, side) in state.ends_on(store) {
            if power_off {
                state.ends(connection)[side].close();
            } else {
                state.close(&self.world, connection, side);
            }
        }
    }

    pub fn power_on(&self, store: StoreId) {
        let mut state = lock(&self.state);
        state.hosts.entry(store).or_default().is_off = false;
        for (connection, side) in state.ends_on(store) {
            state.reset_if_closed(&self.world, connection, side);
        }
    }

    /// Resets about half of the connections of `store`, at that end only. The other end finds out when it next sends.
    pub(crate) fn reset_connections(&self, store: StoreId) {
        let mut state = lock(&self.state);
        for (connection, side) in state.ends_on(store) {
            if self.world.chance(500) {
                state.ends(connection)[side].close();
                state.reset_if_closed(&self.world, connection, side);
            }
        }
    }

    /// Degrades the link from one store to another.
    pub fn degrade(&self, from: StoreId, to: StoreId, change: impl FnOnce(&mut Link)) {
        let mut state = lock(&self.state);
        let healthy = state.healthy;
        change(state.links.entry((from, to)).or_insert(healthy));
    }

    /// Starts to record the commands that are sent on any connection.
    pub(crate) fn start_wiretap(&self) {
        lock(&self.state).wiretap = Some(Wiretap::default());
    }

    pub(crate) fn end_wiretap(&self) -> Wiretap {
        lock(&self.state).wiretap.take().unwrap_or_default()
    }

    /// Makes all links healthy.
    pub fn heal(&self) {
        let mut state = lock(&self.state);
        state.links.clear();
        state.connections.values_mut().flatten().for_each(End::wake);
    }
}
