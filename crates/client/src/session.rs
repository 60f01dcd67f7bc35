//! A session holds a few connections to one store at a time, managed by a reconnect state machine.
//!
//! Only the state machine decides *when* to connect, probe and disconnect. Each attempt creates new channels,
//! and a channel that has lost its connection never reconnects by itself.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pontoon_proto::etcdserverpb::StatusRequest;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::metadata::KEYSPACE;
use pontoon_reconnect::Stats;
use pontoon_reconnect::driver::{Attempt, Connection, Connector, Driver, Event, Handle};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, timeout};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Status};

use crate::config::Config;
use crate::liveness::{Liveness, MonitoredStream};
use crate::remotes::Remotes;

/// If a newly connected store knows of no leader, the connection attempt waits this long for it to learn of
/// one. This is shorter than the connect timeout.
const ELECTION_WAIT_MAX: Duration = Duration::from_millis(250);
/// Interval at which a connection attempt asks the store for its leader while an election is in progress.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The status of a session, for status pages and metrics.
#[derive(Clone, Debug)]
pub struct SessionStatus {
    /// The address of the connected store, or `None` while disconnected.
    pub remote: Option<String>,
    /// Connection attempts, successes, back-off and timestamps.
    pub stats: Stats,
    /// The reason why the last attempt or connection ended.
    pub last_error: Option<String>,
}

/// Maintains connections to one suitable store. Dropping the session stops its background task.
pub(crate) struct Session {
    current: watch::Receiver<Option<Arc<Link>>>,
    handle: Handle,
    remotes: usize,
    task: AbortHandle,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("status", &self.status()).finish()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Session {
    /// Starts connecting in the background. The session's own status requests, such as leader checks, refer
    /// to `keyspace` if one is given.
    ///
    /// # Panics
    /// Panics outside a tokio runtime.
    pub(crate) fn start(config: &Config, endpoints: Vec<Endpoint>, keyspace: Option<&str>) -> Self {
        let remotes = Remotes::new(endpoints, config.shuffle);
        let (count, (publish, current)) = (remotes.len(), watch::channel(None));
        let (mut driver, handle) = Driver::new(Dialer {
            remotes: Arc::new(Mutex::new(remotes)),
            settings: Arc::new(SessionSettings {
                leader_only: config.leader_only,
                channels: config.channels_per_store,
                check_interval: config.leader_check_interval.max(Duration::from_millis(1)),
                keyspace: keyspace.map(|name| name.parse().expect("a checked name is ASCII")),
                remotes: count as u64,
            }),
            publish,
        });
        if let Some(jitter) = config.jitter {
            driver = driver.with_jitter(jitter);
        }
        handle.set_backoff(millis(config.backoff_min), millis(config.backoff_max).max(1));
        handle.set_probe_interval(millis(config.probe_interval));
        handle.set_free_tries(count as u64);
        let task = tokio::spawn(driver.run()).abort_handle();
        Self { current, handle, remotes: count, task }
    }

    /// Subscribes to the connections to the current store. The value is `None` while disconnected.
    pub(crate) fn current(&self) -> watch::Receiver<Option<Arc<Link>>> {
        self.current.clone()
    }

    pub(crate) fn remotes(&self) -> usize {
        self.remotes
    }

    pub(crate) fn status(&self) -> SessionStatus {
        SessionStatus {
            remote: self.current.borrow().as_ref().map(|link| link.name.clone()),
            stats: self.handle.stats(),
            last_error: self.handle.last_error().map(|error| error.to_string()),
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The connections to one store. In-flight calls hold a reference, so a graceful switch to another store does
/// not abort them.
#[derive(Debug)]
pub(crate) struct Link {
    name: String,
    channels: Vec<Channel>,
    turn: AtomicUsize,
    /// Whether any call to this store has succeeded since the session connected to it.
    worked: AtomicBool,
    liveness: Arc<Liveness>,
}

impl Link {
    /// Returns the next of the gRPC channels to the store, in round-robin order.
    pub(crate) fn channel(&self) -> Channel {
        self.channels[self.turn.fetch_add(1, Ordering::Relaxed) % self.channels.len()].clone()
    }

    /// Waits until the connections are declared dead, after which no response can arrive.
    pub(crate) async fn dead(&self) {
        self.liveness.dead().await;
    }

    /// Records that a call on these connections succeeded.
    pub(crate) fn mark_worked(&self) {
        self.worked.store(true, Ordering::Relaxed);
    }

    /// Records that the store responded to a call with "not leader".
    pub(crate) fn mark_not_leader(&self) {
        self.liveness.mark_not_leader();
    }
}

/// The settings that a session applies to each store it connects to.
struct SessionSettings {
    leader_only: bool,
    channels: usize,
    check_interval: Duration,
    keyspace: Option<tonic::metadata::AsciiMetadataValue>,
    remotes: u64,
}

struct Dialer {
    remotes: Arc<Mutex<Remotes>>,
    settings: Arc<SessionSettings>,
    publish: watch::Sender<Option<Arc<Link>>>,
}

/// The error of a connection attempt.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error("{remote}: no connection: {reason}")]
    Connect { remote: String, reason: String },
    #[error("{remote}: {}", .status.message())]
    Unwell { remote: String, status: Box<Status> },
    #[error("{remote} is not the leader")]
    NotLeader { remote: String },
}

impl Connector for Dialer {
    type Connection = SessionConnection;
    type Error = AttemptError;

    fn connect(&mut self) -> Attempt<SessionConnection, AttemptError> {
        let (remote, endpoint) = lock(&self.remotes).choose();
        let (remotes, settings) = (Arc::clone(&self.remotes), Arc::clone(&self.settings));
        let publish = self.publish.clone();
        Box::pin(async move {
            let name = endpoint.uri().authority().map_or_else(String::new, ToString::to_string);
            let liveness = Arc::new(Liveness::new(settings.channels));
            let mut channels = Vec::with_capacity(settings.channels);
            for connection in 0..settings.channels {
                let channel = open(&endpoint, &liveness, connection).await.map_err(|error| {
                    AttemptError::Connect { remote: name.clone(), reason: reasons(&error) }
                })?;
                if connection == 0 {
                    // Check that the store is suitable before opening the other connections. If the session
                    // needs the leader, most stores are not.
                    check_suitable(&channel, remote, &name, &remotes, &settings).await?;
                }
                channels.push(channel);
            }
            lock(&remotes).settle();
            tracing::debug!(remote = %name, "connected");
            let (turn, worked) = (AtomicUsize::new(0), AtomicBool::new(false));
            let link = Arc::new(Link { name, channels, turn, worked, liveness });
            publish.send_replace(Some(Arc::clone(&link)));
            let mut check = interval(settings.check_interval);
            check.set_missed_tick_behavior(MissedTickBehavior::Delay);
            // Skip the immediate first tick of the periodic leader check, because the store has just been
            // checked.
            check.reset();
            Ok(SessionConnection {
                link,
                remote,
                remotes,
                settings,
                publish,
                check,
                checks: JoinSet::new(),
                probes: JoinSet::new(),
                graceful: false,
            })
        })
    }
}

/// Checks with a status request whether a newly connected store is suitable.
///
/// If the session needs the leader and the store knows of none, an election is in progress. The other stores
/// would not know either, and trying them would quickly use up the attempts that have no back-off. So this
/// polls the same store for up to `ELECTION_WAIT_MAX`.
async fn check_suitable(
    channel: &Channel,
    remote: usize,
    name: &str,
    remotes: &Mutex<Remotes>,
    settings: &SessionSettings,
) -> Result<(), AttemptError> {
    let give_up = Instant::now() + ELECTION_WAIT_MAX;
    loop {
        match (ask(channel, settings).await, settings.leader_only) {
            (Ok(standing), leader_only) => {
                lock(remotes).learn(remote, standing.member);
                if !leader_only || standing.leads() {
                    return Ok(());
                }
                if standing.leader == 0 && Instant::now() < give_up {
                    sleep(ELECTION_POLL_INTERVAL).await;
                    continue;
                }
                lock(remotes).suggest(remote, standing.leader);
                return Err(AttemptError::NotLeader { remote: name.to_owned() });
            }
            // The store responds, but does not know the status RPC or the keyspace. Accept the store, and let
            // the user's own calls report any such error.
            (Err(status), false) if !is_unavailable(&status) => return Ok(()),
            (Err(status), _) => {
                return Err(AttemptError::Unwell { remote: name.to_owned(), status: Box::new(status) });
            }
        }
    }
}

/// Returns whether `status` means that the store cannot serve any request: a transport error or `Unavailable`.
fn is_unavailable(status: &Status) -> bool {
    std::error::Error::source(status).is_some() || status.code() == Code::Unavailable
}

/// A store's own member id and the id of the leader that it knows, or 0 for no leader.
struct LeaderView {
    member: u64,
    leader: u64,
}

impl LeaderView {
    fn leads(&self) -> bool {
        self.leader != 0 && self.leader == self.member
    }
}

async fn ask(channel: &Channel, settings: &SessionSettings) -> Result<LeaderView, Status> {
    let mut request = Request::new(StatusRequest {});
    if let Some(keyspace) = &settings.keyspace {
        request.metadata_mut().insert(KEYSPACE, keyspace.clone());
    }
    let answer = MaintenanceClient::new(channel.clone()).status(request).await?.into_inner();
    Ok(LeaderView { member: answer.header.map_or(0, |header| header.member_id), leader: answer.leader })
}

/// Opens a channel that uses a single TCP connection and never reconnects.
async fn open(
    endpoint: &Endpoint,
    liveness: &Arc<Liveness>,
    connection: usize,
) -> Result<Channel, tonic::transport::Error> {
    let (liveness, used) = (Arc::clone(liveness), AtomicBool::new(false));
    let connector = tower::service_fn(move |uri: Uri| {
        let (liveness, used) = (Arc::clone(&liveness), used.swap(true, Ordering::AcqRel));
        async move {
            if used {
                return Err(ConnectionClosed.into());
            }
            let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
            let port = uri.port_u16().ok_or(ConnectionClosed)?;
            let stream = TcpStream::connect((host, port)).await?;
            // Disable Nagle's algorithm, so that a request does not wait for the ACK of the previous one.
            stream.set_nodelay(true)?;
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(TokioIo::new(MonitoredStream::new(
                stream, liveness, connection,
            )))
        }
    });
    endpoint.connect_with_connector(connector).await
}

/// The error of a channel whose only connection is closed. A call that gets this error was not sent.
#[derive(Debug, thiserror::Error)]
#[error("the connection is gone")]
pub(crate) struct ConnectionClosed;

/// Formats an error with its chain of causes, because outer transport errors have little detail.
fn reasons(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.ends_with(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

fn lock(remotes: &Mutex<Remotes>) -> MutexGuard<'_, Remotes> {
    remotes.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The reconnect driver's handle to the connections to one store. It lives as long as the session stays
/// connected to that store.
struct SessionConnection {
    link: Arc<Link>,
    remote: usize,
    remotes: Arc<Mutex<Remotes>>,
    settings: Arc<SessionSettings>,
    publish: watch::Sender<Option<Arc<Link>>>,
    check: Interval,
    /// The request in flight that checks whether the store is still the leader, at most one. Aborted on drop.
    checks: JoinSet<()>,
    /// The keep-alive probe in flight, with one request per gRPC channel. Aborted on drop.
    probes: JoinSet<()>,
    /// Whether the session is leaving a healthy store, so that in-flight calls may complete after the
    /// disconnect.
    graceful: bool,
}

impl Connection for SessionConnection {
    async fn event(&mut self) -> Event {
        loop {
            let liveness = &self.link.liveness;
            if let Some(reason) = liveness.closed() {
                return Event::Closed(format!("{}: {reason}", self.link.name));
            }
            if let Some(reason) = liveness.sick() {
                return Event::Sick(format!("{}: {reason}", self.link.name));
            }
            if liveness.is_unsuitable() {
                self.graceful = true;
                return Event::Unsuitable { remotes: self.settings.remotes };
            }
            if liveness.take_not_leader() {
                if self.settings.leader_only {
                    // A call got "not leader". Query the store before disconnecting: it may be the leader
                    // again by now, and otherwise it can name the leader.
                    self.check_leader();
                } else if self.link.worked.load(Ordering::Relaxed) {
                    liveness.mark_unsuitable();
                } else {
                    // This store answered "not leader", and no call has ever succeeded on it, so disconnect
                    // with back-off. Without the back-off, the session would cycle through the stores in a
                    // tight loop if all of them answered that way.
                    liveness.mark_sick("is not the leader".to_owned());
                }
                continue;
            }
            if liveness.take_received() {
                return Event::Activity;
            }
            tokio::select! {
                () = liveness.changed() => {}
                _ = self.check.tick(), if self.settings.leader_only => self.check_leader(),
            }
        }
    }

    fn probe(&mut self) {
        // The probes' results are ignored, because any received byte proves liveness. Abort a previous probe
        // that is still in flight.
        self.probes.abort_all();
        while self.probes.try_join_next().is_some() {}
        for channel in self.link.channels.clone() {
            let settings = Arc::clone(&self.settings);
            self.probes.spawn(async move { drop(ask(&channel, &settings).await) });
        }
    }
}

impl SessionConnection {
    /// Starts a background check of whether the store is still the leader, unless one is already in flight.
    fn check_leader(&mut self) {
        while self.checks.try_join_next().is_some() {}
        if !self.checks.is_empty() {
            return;
        }
        let (channel, settings, liveness) =
            (self.link.channels[0].clone(), Arc::clone(&self.settings), Arc::clone(&self.link.liveness));
        let (remote, remotes) = (self.remote, Arc::clone(&self.remotes));
        self.checks.spawn(async move {
            // Keep-alive probes detect an unresponsive store. This timeout exists only so that a stuck leader
            // check does not block the next one.
            let check_timeout = settings.check_interval.max(Duration::from_secs(1));
            match timeout(check_timeout, ask(&channel, &settings)).await {
                Ok(Ok(standing)) if !standing.leads() => {
                    lock(&remotes).suggest(remote, standing.leader);
                    liveness.mark_unsuitable();
                }
                Ok(Err(status)) if is_unavailable(&status) => liveness.mark_sick(status.message().to_owned()),
                _ => {}
            }
        });
    }
}

impl Drop for SessionConnection {
    fn drop(&mut self) {
        self.publish.send_if_modified(|current| {
            let ours = current.as_ref().is_some_and(|current| Arc::ptr_eq(current, &self.link));
            if ours {
                *current = None;
            }
            ours
        });
        if !self.graceful {
            self.link.liveness.mark_dead();
        }
        tracing::debug!(remote = %self.link.name, graceful = self.graceful, "dropped");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::is_unsent;

    /// A channel never reconnects, and a call on a broken channel is known not to have been sent.
    #[tokio::test]
    async fn a_broken_channel_stays_broken() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let liveness = Arc::new(Liveness::new(1));
        let (channel, accepted) = tokio::join!(open(&endpoint, &liveness, 0), listener.accept());
        let channel = channel.unwrap();
        drop(accepted);
        while liveness.closed().is_none() {
            liveness.changed().await;
        }
        let settings = SessionSettings {
            leader_only: false,
            channels: 1,
            check_interval: Duration::from_secs(1),
            keyspace: None,
            remotes: 1,
        };
        // Discard the first call, which may fail on the broken connection before the channel notices that it is closed.
        let _ = ask(&channel, &settings).await;
        let status = ask(&channel, &settings).await.err().expect("the connection is gone");
        assert!(is_unsent(std::error::Error::source(&status).unwrap()), "{status:?}");
        assert!(timeout(Duration::from_millis(50), listener.accept()).await.is_err(), "it connected again");
    }
}
