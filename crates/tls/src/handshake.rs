//! Runs a listener's TLS handshakes so that a storm of them ends by itself, and does not delay connected clients.
//!
//! 1. A connection waits for its ClientHello, and then for a turn. That costs no cryptography, and a client that gives up
//!    meanwhile is dropped.
//! 2. The handshake runs on threads of low priority. Only a few handshakes start at a time, so the later steps of those that
//!    have started never wait behind many new ones.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pontoon_platform::fair_semaphore::FairSemaphore;
use rustls::pki_types::UnixTime;
use rustls::server::Acceptor;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::certificate::{PeerCertificate, validity};
use crate::connect::HANDSHAKE_MAX;
use crate::connection_info::ConnectionInfo;
use crate::eviction::source_of;
use crate::reload::{Audience, ServerTls};
use crate::server_stream::{ServerStream, invalid};
use crate::trust::{Verifier, report, with_refused_certificate};
use crate::verify::describe;

/// The longest wait for a turn. gRPC clients give up after 20 s.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// The handshakes of one listener that may wait for each thread to start them. The listener's runtime hands out the turns, and
/// its rounds take milliseconds under load, so a single turn would leave the thread idle.
const TURNS_PER_THREAD: usize = 8;

/// The threads that all listeners of the process share: one for every two cores.
static THREADS: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(thread_count())
        .thread_name("tls-handshake")
        .on_thread_start(|| pontoon_platform::thread::lower_priority(pontoon_platform::nice::BULK))
        .build()
});

fn thread_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).div_ceil(2)
}

/// The handshakes of one listener.
#[derive(Clone, Debug)]
pub(crate) struct Handshakes {
    tls: ServerTls,
    turns: Arc<FairSemaphore>,
}

/// A connection whose handshake has succeeded.
pub(crate) struct Established {
    pub(crate) stream: Box<ServerStream>,
    pub(crate) info: ConnectionInfo,
    /// The time after which the connection must end, because the client's certificate expires.
    pub(crate) lifetime: Option<Duration>,
    pub(crate) verifier: Option<Arc<Verifier>>,
}

/// A client's first bytes.
struct Hello {
    bytes: Vec<u8>,
    server_name: Option<String>,
}

/// Reads until the ClientHello is complete.
async fn read_hello(socket: &mut TcpStream) -> io::Result<Hello> {
    socket.readable().await?;
    let (mut acceptor, mut bytes) = (Box::<Acceptor>::default(), Vec::new());
    loop {
        let known = bytes.len();
        bytes.reserve(2 << 10);
        if socket.read_buf(&mut bytes).await? == 0 {
            return Err(left());
        }
        let mut new = &bytes[known..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    let server_name = accepted.client_hello().server_name().map(str::to_owned);
                    return Ok(Hello { bytes, server_name });
                }
                Err((error, mut alert)) => {
                    let mut record = Vec::new();
                    let _ = alert.write_all(&mut record).and_then(|()| socket.try_write(&record));
                    return Err(invalid(error));
                }
            }
        }
    }
}

fn left() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the client closed the connection before the handshake")
}

/// Completes when the client closes the connection without sending more.
async fn until_closed(socket: &TcpStream) {
    if let Ok(1..) = socket.peek(&mut [0]).await {
        std::future::pending::<()>().await;
    }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

impl Handshakes {
    pub(crate) fn new(tls: ServerTls) -> Self {
        Self { tls, turns: FairSemaphore::new(TURNS_PER_THREAD * thread_count()) }
    }

    /// Runs one handshake. The error is the reason for the log.
    pub(crate) async fn run(self, mut socket: TcpStream, remote: SocketAddr) -> Result<Established, String> {
        let too_long = |_| "the handshake took too long".to_owned();
        let reason = |error: io::Error| tls_error(&error).map_or_else(|| error.to_string(), describe);
        let hello = timeout(HANDSHAKE_MAX, read_hello(&mut socket)).await.map_err(too_long)?;
        let Hello { bytes, server_name } = hello.map_err(|error| {
            if let Some(error) = tls_error(&error) {
                report(&self.tls.trust(), error, (remote, None), None);
            }
            reason(error)
        })?;
        let turn = tokio::select! {
            biased;
            () = until_closed(&socket) => return Err(reason(left())),
            turn = timeout(TURN_TIMEOUT, self.turns.acquire(source_of(remote.ip()))) => {
                turn.map_err(|_| "too many handshakes are waiting; the store lacks CPU time".to_owned())?
            }
        };
        let threads = THREADS.as_ref().map_err(|error| format!("no thread can run handshakes: {error}"))?;
        let handshake = threads.spawn(async move {
            let (config, verifier) = self.tls.config();
            let (stream, refused) = with_refused_certificate(async {
                let mut stream = ServerStream::start(socket, config, bytes)?;
                drop(turn);
                stream.finish_handshake().await.map(|()| stream)
            })
            .await;
            match stream {
                Ok(stream) => self.identify(stream, verifier, (remote, server_name)),
                Err(error) => {
                    if let Some(error) = tls_error(&error) {
                        report(&self.tls.trust(), error, (remote, server_name), refused);
                    }
                    Err(reason(error))
                }
            }
        });
        let ended = timeout(HANDSHAKE_MAX, AbortOnDropHandle::new(handshake)).await.map_err(too_long)?;
        ended.map_err(|error| error.to_string())?
    }

    /// Decides what the client's certificate allows.
    fn identify(
        &self,
        stream: Box<ServerStream>,
        verifier: Option<Arc<Verifier>>,
        (remote, server_name): (SocketAddr, Option<String>),
    ) -> Result<Established, String> {
        let chain = stream.peer_certificates().and_then(<[_]>::split_first);
        let mut info = ConnectionInfo {
            remote: Some(remote),
            encrypted: true,
            server_name: server_name.as_deref().map(Arc::from),
            certificate: chain.map(|(leaf, _)| Arc::new(PeerCertificate::read(leaf))),
            ..ConnectionInfo::default()
        };
        if let Some(verifier) = &verifier
            && let Err(error) = bind(&mut info, &stream, verifier)
        {
            let refused = chain.map(|chain| verifier.refusal(chain, error.clone(), true));
            report(&self.tls.trust(), &error, (remote, server_name), refused);
            return Err(error.to_string());
        }
        let is_bound = info.certificate.as_ref().is_some_and(|shown| !shown.keyspaces.is_empty());
        let mut lifetime = time_to_expiry(&stream, &info);
        match self.tls.audience() {
            Audience::Clients => {}
            Audience::Peers if is_bound => {
                return Err("a certificate that is bound to keyspaces cannot act as a store".to_owned());
            }
            Audience::Monitors if is_bound => {
                return Err(
                    "a certificate that is bound to keyspaces cannot read the store's metrics".to_owned()
                );
            }
            Audience::Peers => lifetime = None,
            Audience::Monitors => info.certificate = None,
        }
        Ok(Established { stream, info, lifetime, verifier })
    }
}

/// Restricts a connection to the keyspaces that accept its client certificate. This verifies the chain a
/// second time: rustls does not return the verifier's result, and skips the verifier for a resumed session.
fn bind(info: &mut ConnectionInfo, stream: &ServerStream, verifier: &Verifier) -> Result<(), rustls::Error> {
    // If per-keyspace certificates are not enabled, only the listener's own CAs can have accepted the chain.
    if verifier.trust.get().is_none() {
        return Ok(());
    }
    let chain = stream.peer_certificates().and_then(<[_]>::split_first);
    let (leaf, intermediates) = chain.ok_or(rustls::Error::NoCertificatesPresented)?;
    let Some(credential) = verifier.identify(leaf, intermediates, UnixTime::now())? else { return Ok(()) };
    if let Some(accepted) = &credential.accepted_by {
        // Reject the certificate if the pinned certificate or CA that accepted it lists no keyspace. An empty
        // set of keyspaces means "unrestricted", and would grant access to all of them.
        if accepted.keyspaces.is_empty() {
            return Err(rustls::CertificateError::UnknownIssuer.into());
        }
        let keyspaces = accepted.keyspaces.iter().cloned().collect();
        info.certificate = Some(Arc::new(PeerCertificate { keyspaces, ..PeerCertificate::read(leaf) }));
    }
    info.belongings.credential = Some(Arc::new(credential));
    Ok(())
}

/// The time until the client's certificate or its keyspace's CA expires; `None` without a certificate.
fn time_to_expiry(stream: &ServerStream, info: &ConnectionInfo) -> Option<Duration> {
    // Use only the leaf certificate's expiry: clients may send further certificates that the verified chain
    // does not use.
    let leaf = stream.peer_certificates()?.get(..1)?;
    // Add a second, because a certificate's `notAfter` names its last valid second.
    let end = Duration::from_secs(u64::try_from(validity(leaf)?.end).ok()? + 1);
    let accepted = info.bound_credential().and_then(|credential| credential.accepted_by.as_ref());
    let end = accepted.map_or(end, |accepted| end.min(accepted.expiry()));
    Some(end.saturating_sub(SystemTime::now().duration_since(UNIX_EPOCH).ok()?))
}
