//! Connects to `HOST:PORT`, so that a slow, failing or partly wrong name service does not keep reachable stores apart.
//!
//! Each connection attempt starts a lookup, but does not depend on it: the lookup continues when the attempt times out, and
//! its result serves the next one. The candidates of a name are its latest lookup result, the address at which the peer
//! last completed a handshake, and the address from which the peer last called. They are raced with a head start for each
//! (Happy Eyeballs, RFC 8305). A wrong candidate does no harm, because TLS and the handshake identify the peer.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The time after which the next candidate is tried alongside those in flight.
const HEAD_START: Duration = Duration::from_millis(250);
/// The connect timeout of a candidate that the name service does not list. It is below that of the shortest attempt, so a
/// peer that has left its old address counts as unreachable, and not as slow.
const UNLISTED_TIMEOUT: Duration = Duration::from_millis(700);

/// The known addresses of one name.
#[derive(Debug, Default)]
struct Candidates {
    /// All candidates, in the order in which they are tried.
    order: VecDeque<SocketAddr>,
    listed: Vec<SocketAddr>,
    verified: Option<SocketAddr>,
    caller: Option<SocketAddr>,
    is_looking_up: bool,
    lookup_error: Option<String>,
}

impl Candidates {
    fn update_order(&mut self) {
        let all: Vec<_> = self.verified.iter().chain(&self.listed).chain(&self.caller).copied().collect();
        self.order.retain(|address| all.contains(address));
        for address in all {
            if !self.order.contains(&address) {
                self.order.push_back(address);
            }
        }
    }
}

/// A peer's address, `HOST:PORT`.
#[derive(Debug)]
pub(crate) struct Name {
    text: String,
    /// The name of this store, by which a simulated network tells where a connection comes from.
    pub(crate) dialer: Arc<str>,
    candidates: watch::Sender<Candidates>,
}

/// The names that a transport dials.
#[derive(Debug, Default)]
pub(crate) struct Names(Mutex<BTreeMap<String, Arc<Name>>>, Arc<str>);

impl Names {
    /// Returns the empty set of names of the store that is called `dialer`.
    pub(crate) fn of(dialer: &str) -> Self {
        Self(Mutex::default(), dialer.into())
    }

    pub(crate) fn get(&self, address: &str) -> Arc<Name> {
        let text = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/').to_owned();
        let new =
            || Arc::new(Name { text, dialer: Arc::clone(&self.1), candidates: watch::Sender::default() });
        Arc::clone(super::lane::lock(&self.0).entry(address.to_owned()).or_insert_with(new))
    }

    pub(crate) fn forget(&self, address: &str) {
        super::lane::lock(&self.0).remove(address);
    }
}

impl Name {
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn host(&self) -> &str {
        self.text.rsplit_once(':').map_or(&self.text, |(host, _)| host)
    }

    fn port(&self) -> Option<u16> {
        self.text.rsplit_once(':')?.1.parse().ok()
    }

    /// Records that the peer has completed a handshake at `address`.
    pub(crate) fn verify(&self, address: SocketAddr) {
        self.candidates.send_modify(|candidates| {
            candidates.verified = Some(address);
            candidates.order.retain(|other| *other != address);
            candidates.order.push_front(address);
            candidates.update_order();
        });
    }

    /// Records that the peer has connected from `ip`, where it probably listens too.
    pub(crate) fn called_from(&self, ip: IpAddr) {
        self.candidates.send_modify(|candidates| {
            candidates.caller = self.port().map(|port| (ip.to_canonical(), port).into());
            candidates.update_order();
        });
    }

    /// Moves a candidate to the end of the order, until it is verified. Otherwise an address at which another process
    /// accepts connections would win every race.
    pub(crate) fn demote(&self, address: SocketAddr) {
        self.candidates.send_modify(|candidates| {
            candidates.order.retain(|other| *other != address);
            candidates.update_order();
        });
    }

    /// Starts `lookup`, unless an earlier one is still running.
    fn look_up(self: &Arc<Self>, lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static) {
        if !self.candidates.send_if_modified(|known| !std::mem::replace(&mut known.is_looking_up, true)) {
            return;
        }
        let name = Arc::clone(self);
        tokio::spawn(async move {
            let result = lookup.await;
            name.candidates.send_modify(|candidates| {
                candidates.is_looking_up = false;
                candidates.lookup_error = result.as_ref().err().map(ToString::to_string);
                candidates.listed = result.unwrap_or_default();
                candidates.update_order();
            });
        });
    }

    /// Opens a TCP connection to the first candidate that accepts one.
    pub(crate) async fn connect(self: &Arc<Self>) -> io::Result<TcpStream> {
        if let Ok(address) = self.text.parse() {
            return connect(address).await;
        }
        self.port().ok_or(io::ErrorKind::InvalidInput)?;
        let text = self.text.clone();
        self.look_up(async move { Ok(tokio::net::lookup_host(text).await?.collect()) });
        self.race().await
    }

    async fn race(&self) -> io::Result<TcpStream> {
        let mut candidates = self.candidates.subscribe();
        let (mut tried, mut attempts, mut failure) = (Vec::new(), FuturesUnordered::new(), None::<io::Error>);
        loop {
            let (next, is_looking_up) = {
                let known = candidates.borrow_and_update();
                let next = known.order.iter().find(|address| !tried.contains(*address));
                (next.map(|address| (*address, known.listed.contains(address))), known.is_looking_up)
            };
            if let Some((address, is_listed)) = next {
                tried.push(address);
                attempts.push(async move {
                    let limit = if is_listed { Duration::MAX } else { UNLISTED_TIMEOUT };
                    timeout(limit, connect(address)).await?
                });
            } else if attempts.is_empty() && !is_looking_up {
                break;
            }
            let has_failed = attempts.is_empty() && !tried.is_empty();
            tokio::select! {
                biased;
                Some(result) = attempts.next() => match result {
                    Ok(connection) => return Ok(connection),
                    // A refusal is the most useful error: it shows that the peer's process is not running.
                    Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => failure = Some(error),
                    Err(error) => _ = failure.get_or_insert(error),
                },
                _ = candidates.changed(), if next.is_none() => {}
                // Report the failure without waiting long for a slow lookup.
                () = sleep(HEAD_START), if next.is_some() || has_failed => if has_failed { break },
            }
        }
        let lookup_error = || candidates.borrow().lookup_error.clone();
        Err(failure.unwrap_or_else(|| {
            io::Error::other(lookup_error().unwrap_or_else(|| "it has no address".into()))
        }))
    }
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let connection = TcpStream::connect(address).await?;
    // TCP self-connect: when dialling an unused local port, the kernel may pick that port as the source. The socket
    // would talk to itself, and would keep the real store from binding the port.
    if connection.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    connection.set_nodelay(true)?;
    Ok(connection)
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::net::{TcpListener, TcpSocket};
    use tokio::sync::oneshot;

    use super::*;

    async fn listener() -> (TcpListener, SocketAddr, Arc<Name>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address, Names::default().get(&format!("store.invalid:{}", address.port())))
    }

    async fn reached(name: &Name) -> SocketAddr {
        name.race().await.unwrap().peer_addr().unwrap()
    }

    #[tokio::test]
    async fn a_verified_address_is_reached_while_lookups_fail_lie_or_hang() {
        let (_listener, address, name) = listener().await;
        let (_other, wrong, _) = listener().await;
        name.verify(address);
        name.look_up(ready(Err(io::Error::other("no name service"))));
        assert_eq!(reached(&name).await, address);
        name.look_up(ready(Ok(vec![wrong])));
        assert_eq!(reached(&name).await, address);
        name.look_up(pending());
        assert_eq!(reached(&name).await, address);
    }

    #[tokio::test]
    async fn a_peer_that_calls_is_reached_without_any_lookup_result() {
        let (_listener, address, name) = listener().await;
        name.look_up(pending());
        assert_eq!(tokio::join!(reached(&name), async { name.called_from(address.ip()) }).0, address);
    }

    #[tokio::test]
    async fn a_lookup_outlives_the_attempt_that_started_it() {
        let (_listener, address, name) = listener().await;
        let (respond, response) = oneshot::channel();
        name.look_up(async { Ok(response.await.unwrap()) });
        assert!(timeout(Duration::from_millis(10), name.race()).await.is_err());
        name.look_up(pending());
        respond.send(vec![address]).unwrap();
        assert_eq!(reached(&name).await, address);
    }

    #[tokio::test]
    async fn wrong_addresses_do_not_hide_the_right_one() {
        let (_listener, address, name) = listener().await;
        let (_other, wrong, _) = listener().await;
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        name.look_up(ready(Ok(vec![closed.local_addr().unwrap(), wrong, address])));
        assert_eq!(reached(&name).await, wrong);
        name.demote(wrong);
        assert_eq!(reached(&name).await, address);
    }

    #[tokio::test]
    async fn a_refusal_is_reported_while_the_lookup_hangs() {
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let name = Names::default().get("store.invalid:1");
        name.verify(closed.local_addr().unwrap());
        name.look_up(pending());
        assert_eq!(name.race().await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
