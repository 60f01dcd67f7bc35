//! Runs a listener's TLS handshakes so that a storm of them ends by itself, and does not delay connected clients.
//!
//! 1. A connection waits for its ClientHello, and then for a turn. That costs no cryptography, and a client that gives up
//!    meanwhile is dropped.
//! 2. The handshake runs on threads of low priority. Only a few handshakes start at a time, so the later steps of those that
//!    have started never wait behind many new ones.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pontoon_platform::internal::sharing::fair_semaphore::{FairSemaphore, Permit};
use rustls::pki_types::UnixTime;
use rustls::server::Acceptor;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::connect::HANDSHAKE_MAX;
use crate::connection_info::ConnectionInfo;
use crate::eviction::source_of;
use crate::first_bytes::FirstBytes;
use crate::key_exchange::FirstCurve;
use crate::reload::{Audience, ServerTls};
use crate::revocation::Revocations;
use crate::server_stream::{ServerStream, invalid};
use crate::trust::{Client, Identity, Verifier, report, with_verdict};
use crate::verify::describe;

/// The longest wait for a turn. gRPC clients give up after 20 s.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// A client that has waited this long is served first, until a second before gRPC's timeout. After a graceful stop its back-off has
/// grown, so a timeout would keep it away for another 10 s or more. Clients with shorter timeouts have left by then.
const URGENT_AFTER: Duration = Duration::from_secs(15);
const URGENT_FOR: Duration = Duration::from_secs(4);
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
#[derive(Debug)]
pub(crate) struct Handshakes {
    tls: ServerTls,
    turns: Arc<FairSemaphore>,
    revocations: OnceLock<Arc<Revocations>>,
}

/// A connection whose handshake has succeeded.
pub(crate) struct Established {
    pub(crate) stream: Box<ServerStream>,
    pub(crate) info: ConnectionInfo,
    /// The time after which the connection must end, because the client's certificate expires.
    pub(crate) lifetime: Option<Duration>,
    /// The signal that the client's certificate is revoked, and its source.
    pub(crate) revocation: Option<(oneshot::Receiver<()>, Arc<Revocations>)>,
}

/// Reads into `bytes` until the ClientHello is complete. Returns its server name and its first curve.
async fn read_hello(socket: &mut TcpStream, bytes: &mut Vec<u8>) -> io::Result<(Option<String>, FirstCurve)> {
    socket.readable().await?;
    let mut acceptor = Box::<Acceptor>::default();
    loop {
        let known = bytes.len();
        bytes.reserve(2 << 10);
        if socket.read_buf(bytes).await? == 0 {
            return Err(left());
        }
        let mut new = &bytes[known..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    let hello = accepted.client_hello();
                    let curve = FirstCurve::of(hello.named_groups().unwrap_or_default());
                    // Thousands of clients may wait for their turn.
                    bytes.shrink_to_fit();
                    return Ok((hello.server_name().map(str::to_owned), curve));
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

async fn take_turn(turns: &Arc<FairSemaphore>, source: u64) -> Permit {
    if let Ok(turn) = timeout(URGENT_AFTER, turns.acquire(source)).await {
        return turn;
    }
    if let Ok(turn) = timeout(URGENT_FOR, turns.acquire_urgently(source)).await {
        return turn;
    }
    turns.acquire(source).await
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

impl Handshakes {
    pub(crate) fn new(tls: ServerTls) -> Arc<Self> {
        let turns = FairSemaphore::new(TURNS_PER_THREAD * thread_count());
        Arc::new(Self { tls, turns, revocations: OnceLock::new() })
    }

    /// Runs one handshake. The error is the reason for the log.
    pub(crate) async fn run(
        self: Arc<Self>,
        mut socket: TcpStream,
        remote: SocketAddr,
    ) -> Result<Established, String> {
        let too_long = |_| "the handshake took too long".to_owned();
        let reason = |error: io::Error| tls_error(&error).map_or_else(|| error.to_string(), describe);
        let mut bytes = Vec::new();
        let hello = timeout(HANDSHAKE_MAX, read_hello(&mut socket, &mut bytes)).await.map_err(too_long)?;
        let (server_name, curve) = hello.map_err(|error| {
            if let Some(error) = tls_error(&error) {
                report(&self.tls.trust(), error, (remote, None, FirstBytes::of(&bytes)), None);
            }
            reason(error)
        })?;
        let turn = tokio::select! {
            biased;
            () = until_closed(&socket) => return Err(reason(left())),
            turn = timeout(TURN_TIMEOUT, take_turn(&self.turns, source_of(remote.ip()))) => {
                turn.map_err(|_| "too many handshakes are waiting; the store lacks CPU time".to_owned())?
            }
        };
        let threads = THREADS.as_ref().map_err(|error| format!("no thread can run handshakes: {error}"))?;
        let (tls, client) = (self.tls.clone(), (remote, server_name.clone(), FirstBytes::of(&bytes)));
        let handshake = threads.spawn(async move {
            let (config, verifier) = tls.config(curve);
            let (stream, verdict) = with_verdict(async {
                let mut stream = ServerStream::start(socket, config, bytes)?;
                drop(turn);
                stream.finish_handshake().await.map(|()| stream)
            })
            .await;
            match (stream, verdict, verifier) {
                (Ok(stream), Some(Ok(identity)), _) => Ok((Some(identity), stream)),
                (Ok(stream), _, Some(verifier)) => {
                    Ok((Some(identify_resumed(&stream, &verifier, client)?), stream))
                }
                (Ok(stream), _, None) => Ok((None, stream)),
                (Err(error), verdict, _) => {
                    if let Some(error) = tls_error(&error) {
                        report(&tls.trust(), error, client, verdict.and_then(Result::err));
                    }
                    Err(reason(error))
                }
            }
        });
        let ended = timeout(HANDSHAKE_MAX, AbortOnDropHandle::new(handshake)).await.map_err(too_long)?;
        let (identity, stream) = ended.map_err(|error| error.to_string())??;
        let info = ConnectionInfo {
            remote: Some(remote),
            encrypted: true,
            server_name: server_name.map(Arc::from),
            ..ConnectionInfo::default()
        };
        let mut established = Established { stream, info, lifetime: None, revocation: None };
        if let Some(identity) = identity {
            self.authorize(&mut established, identity)?;
        }
        Ok(established)
    }

    /// Gives a connection the rights and the lifetime of its client's certificate.
    fn authorize(&self, connection: &mut Established, identity: Identity) -> Result<(), &'static str> {
        let Identity { certificate, credential, expiry } = identity;
        let (is_bound, mut certificate) = (!certificate.keyspaces.is_empty(), Arc::new(certificate));
        if let Some((credential, trust)) = credential.zip(self.tls.trust().get()) {
            let revocations = self.revocations.get_or_init(|| Revocations::new(Arc::clone(trust)));
            let (shared, revoked) = revocations.register((certificate, Arc::new(credential)));
            (certificate, connection.info.belongings.credential) = (shared.0, Some(shared.1));
            connection.revocation = Some((revoked, Arc::clone(revocations)));
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let lifetime = expiry.map(|expiry| expiry.saturating_sub(now));
        (connection.info.certificate, connection.lifetime) = match self.tls.audience() {
            Audience::Clients => (Some(certificate), lifetime),
            Audience::Peers if is_bound => {
                return Err("a certificate that is bound to keyspaces cannot act as a store");
            }
            Audience::Monitors if is_bound => {
                return Err("a certificate that is bound to keyspaces cannot read the store's metrics");
            }
            Audience::Peers => (Some(certificate), None),
            Audience::Monitors => (None, lifetime),
        };
        Ok(())
    }
}

/// Identifies the client of a resumed session, for which rustls skips the verifier. The error is the reason for the log.
fn identify_resumed(stream: &ServerStream, verifier: &Verifier, client: Client) -> Result<Identity, String> {
    let chain = stream.peer_certificates().and_then(<[_]>::split_first);
    let identified = match chain {
        None => Err(rustls::Error::NoCertificatesPresented),
        // Only the listener's own CAs can have accepted the chain, and a change of those ends all sessions.
        Some((leaf, _)) if verifier.trust.get().is_none() => Ok(Identity::read(leaf).0),
        Some((leaf, intermediates)) => verifier.identify(leaf, intermediates, UnixTime::now()),
    };
    identified.map_err(|error| {
        report(
            &verifier.trust,
            &error,
            client,
            chain.map(|chain| verifier.refusal(chain, error.clone(), true)),
        );
        error.to_string()
    })
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;
    use tokio::time::sleep;

    use super::*;

    /// Lets 100 clients a second dial a listener that starts 40 handshakes a second. Returns how many started, and how many
    /// finished before their client's timeout.
    async fn storm(seconds: u64, patience: Duration) -> (usize, usize) {
        let (turns, mut clients) = (FairSemaphore::new(1), JoinSet::new());
        for _ in 0..100 * seconds {
            let turns = Arc::clone(&turns);
            clients.spawn(async move {
                let dialled = tokio::time::Instant::now();
                let _turn = timeout(patience, take_turn(&turns, 1)).await.ok()?;
                sleep(Duration::from_millis(25)).await;
                Some(dialled.elapsed() < patience)
            });
            sleep(Duration::from_millis(10)).await;
        }
        let started: Vec<_> = clients.join_all().await.into_iter().flatten().collect();
        (started.len(), started.into_iter().filter(|in_time| *in_time).count())
    }

    #[tokio::test(start_paused = true)]
    async fn no_grpc_client_times_out_in_a_storm_that_outlasts_its_timeout_if_all_can_be_served() {
        assert_eq!(storm(10, Duration::from_secs(20)).await, (1000, 1000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lasting_overload_wastes_few_handshakes() {
        for patience in [2, 5, 10, 20, 30] {
            let (started, finished) = storm(60, Duration::from_secs(patience)).await;
            assert!(
                started >= 2300 && finished * 100 >= started * 95,
                "{finished} of {started} within {patience} s"
            );
        }
    }
}
