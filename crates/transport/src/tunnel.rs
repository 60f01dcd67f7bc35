//! Connections for the host's own gRPC calls to its peers.
//!
//! [`Transport::channel`] reaches the services of a peer listener. A *tunnel* reaches a server of the host's choice behind that
//! listener, for calls that are too many or too large to share tonic's server with Raft. Both use the dialler and the TLS
//! settings of the lanes, but connections of their own, so a call never delays a Raft message. These connections
//! have no failure detector: they close when the control lane finds their peer gone.
//!
//! A tunnel begins with [`MAGIC`], the id of its destination and a `Hello`. The acceptor applies the same checks as to a lane,
//! and responds with the reason of a refusal, or with an empty one. If the destination is another store, the acceptor relays
//! the connection there. So calls still pass while the link between two stores is broken.

use std::io;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::select_ok;
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::types::StoreId;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::identity::Claim;
use crate::inbound::handshake::{check_hello, check_no_duplicate};
use crate::outbound::dial::{self, CONNECT_TIMEOUT, Connection, DialError};
use crate::outbound::lane::lock;
use crate::outbound::socket::PeerSocket;
use crate::release::{OWN_RELEASE, release_of};
use crate::shared::Shared;
use crate::status::Lane;
use crate::transport::Transport;
use crate::wire::cut;

/// The first bytes of a tunnel. They look like a request header, which ends the listener's timeout for a client's first bytes.
const MAGIC: &[u8] = b"TUNNEL pontoon/1\r\n\r\n";
/// The first byte of a tunnel. Every other connection to a peer listener begins with HTTP/2's preface.
pub const TUNNEL_FIRST_BYTE: u8 = MAGIC[0];
/// The most stores that are asked to relay one tunnel.
const RELAYS_MAX: usize = 2;

/// Appends a length-prefixed field to `message`, and sends it.
async fn send(
    connection: &mut (impl AsyncWrite + Unpin),
    mut message: Vec<u8>,
    field: &[u8],
) -> io::Result<()> {
    message.extend(u16::try_from(field.len()).map_err(io::Error::other)?.to_be_bytes());
    message.extend(field);
    connection.write_all(&message).await?;
    connection.flush().await
}

async fn receive(connection: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut field = vec![0; connection.read_u16().await?.into()];
    connection.read_exact(&mut field).await?;
    Ok(field)
}

impl Shared {
    fn is_linked(&self, store: StoreId) -> bool {
        self.peer(store).is_some_and(|peer| lock(&peer.control.published).connected)
    }

    async fn socket(&self, store: StoreId) -> Result<Box<dyn Connection>, DialError> {
        let address = self.name_of(store).ok_or(DialError::NoPeer(store))?;
        // These connections do not learn the peer's release, so they rely on the control lane's latest handshake.
        if let Some(reason) =
            self.peer(store).and_then(|peer| lock(&peer.control.published).refused_release.clone())
        {
            return Err(DialError::Release(reason));
        }
        let (socket, kill) = PeerSocket::new(dial::socket(&address, self.config.tls.as_ref()).await?);
        self.peer(store).ok_or(DialError::NoPeer(store))?.control.add_call_socket(kill);
        Ok(Box::new(socket))
    }

    /// Opens a tunnel to `destination` at the store `via`, which may be the destination itself.
    async fn open_tunnel(
        &self,
        via: StoreId,
        destination: StoreId,
    ) -> Result<Box<dyn Connection>, DialError> {
        let mut connection = self.socket(via).await?;
        let opening = [MAGIC, &destination.0.to_be_bytes()].concat();
        let handshake = async {
            send(&mut connection, opening, &self.hello(via, Lane::Control).encode_to_vec()).await?;
            receive(&mut connection).await
        };
        match handshake.await {
            Ok(reason) if reason.is_empty() => Ok(connection),
            Ok(reason) => {
                let reason = cut(String::from_utf8_lossy(&reason).into_owned());
                Err(DialError::Refused { refusal: "tunnel".to_owned(), reason })
            }
            Err(_) => Err(DialError::NoAnswer),
        }
    }

    /// Opens a tunnel directly. While the link to `destination` is down, other stores are tried at the same time.
    async fn tunnel(&self, destination: StoreId) -> Result<Box<dyn Connection>, DialError> {
        let direct = self.open_tunnel(destination, destination);
        if self.is_linked(destination) {
            return direct.await;
        }
        let peers: Vec<_> =
            self.peers.read().unwrap_or_else(std::sync::PoisonError::into_inner).keys().copied().collect();
        let relays = peers.into_iter().filter(|peer| self.is_linked(*peer)).take(RELAYS_MAX);
        let relayed =
            relays.map(|relay| self.open_tunnel(relay, destination).map(|it| it.map_err(drop)).boxed());
        let mut failure = DialError::NoAnswer;
        let direct = direct.map(|result| result.map_err(|error| failure = error)).boxed();
        let opened =
            select_ok(std::iter::once(direct).chain(relayed)).await.map(|(connection, _)| connection);
        opened.map_err(|()| failure)
    }

    /// Reads the opening of a tunnel, and returns its destination and its `Hello`.
    async fn read_opening(connection: &mut (impl AsyncRead + Unpin)) -> io::Result<(StoreId, pb::Hello)> {
        let mut magic = [0; MAGIC.len()];
        connection.read_exact(&mut magic).await?;
        if magic != MAGIC {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let destination = StoreId(connection.read_u64().await?);
        Ok((destination, pb::Hello::decode(&receive(connection).await?[..])?))
    }

    /// Decides whether the sender of `hello` is one of this store's peers. Returns a token that is cancelled when it no longer is.
    async fn authenticate(self: &Arc<Self>, hello: pb::Hello) -> Result<CancellationToken, String> {
        check_hello(self, &hello, &[Lane::Control]).map_err(|(_, reason)| reason)?;
        let (store, claim) = (StoreId(hello.store), Claim::from_wire(hello.lineage, hello.incarnation));
        check_no_duplicate(self, store, claim).map_err(|(_, reason)| reason)?;
        self.meet(store, claim).await.map_err(|rejection| rejection.reason)?;
        let peer = self.peer(store).ok_or_else(|| format!("store {store} was removed"))?;
        let is_previous = release_of(hello.features) < OWN_RELEASE;
        Ok(if is_previous { peer.stop_previous_release.clone() } else { peer.stop.clone() })
    }
}

/// Opens a tunnel to the server to which the peer `store` passes its [tunnels](Transport::accept_tunnel).
///
/// # Errors
/// No connection is established in time, or the peer refuses the tunnel.
pub fn dial_tunnel(
    transport: &Transport,
    store: StoreId,
) -> impl Future<Output = io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>>> + Send + use<> {
    let shared = Arc::clone(&transport.shared);
    async move {
        let dialled = timeout(CONNECT_TIMEOUT, shared.tunnel(store)).await;
        dialled.unwrap_or(Err(DialError::TimedOut(CONNECT_TIMEOUT))).map_err(io::Error::other)
    }
}

impl Transport {
    /// Returns a channel to the services of a peer's listener. It connects on first use, and reconnects when necessary.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn channel(&self, store: StoreId) -> Channel {
        let shared = Arc::clone(&self.shared);
        dial::lazy_channel(Box::new(move || {
            let shared = Arc::clone(&shared);
            async move { shared.socket(store).await }.boxed()
        }))
    }

    /// Like [`Self::channel`], but reaches the server to which the peer passes its [tunnels](Self::accept_tunnel).
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn tunnel(&self, store: StoreId) -> Channel {
        let shared = Arc::clone(&self.shared);
        dial::lazy_channel(Box::new(move || {
            let shared = Arc::clone(&shared);
            async move { shared.tunnel(store).await }.boxed()
        }))
    }

    /// Returns whether this store's control connection to `store` is up.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_linked(&self, store: StoreId) -> bool {
        self.shared.is_linked(store)
    }

    /// Returns the recent round-trip time to `store`, without the delays of a busy moment.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn distance(&self, store: StoreId) -> Option<std::time::Duration> {
        self.shared.reports.round_trip(store)
    }

    /// Returns a number that changes whenever the link to `store` goes up or down. New calls should then use a new channel:
    /// the old one may be dead, or relayed without need.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn link_generation(&self, store: StoreId) -> u64 {
        self.shared.peer(store).map_or(0, |peer| {
            let link = lock(&peer.control.published);
            link.successes + link.disconnections
        })
    }

    /// Completes the handshake of a connection that begins with [`TUNNEL_FIRST_BYTE`]. If this store is the destination and
    /// `is_serving`, returns a token, and the caller serves the connection until that is cancelled. Otherwise it returns `None`
    /// once the connection was refused, or was relayed to its end.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn accept_tunnel(
        &self,
        connection: &mut (impl AsyncRead + AsyncWrite + Unpin),
        is_serving: bool,
    ) -> Option<CancellationToken> {
        let shared = &self.shared;
        let (destination, hello) =
            timeout(CONNECT_TIMEOUT, Shared::read_opening(connection)).await.ok()?.ok()?;
        let accepted = async {
            let stop = shared.authenticate(hello).await?;
            if destination == shared.config.store {
                return if is_serving { Ok((stop, None)) } else { Err("the store is stopping".to_owned()) };
            }
            if !shared.is_linked(destination) {
                return Err(format!("store {destination} is not reachable from here either"));
            }
            let onward = shared.open_tunnel(destination, destination).await;
            Ok((stop, Some(onward.map_err(|error| error.to_string())?)))
        };
        let accepted = timeout(CONNECT_TIMEOUT, accepted).await.ok()?;
        let reason = accepted.as_ref().err().map_or("", String::as_str);
        send(connection, Vec::new(), reason.as_bytes()).await.ok()?;
        let (stop, onward) = accepted.ok()?;
        let Some(mut onward) = onward else { return Some(stop) };
        stop.run_until_cancelled(tokio::io::copy_bidirectional(connection, &mut onward)).await;
        None
    }
}
