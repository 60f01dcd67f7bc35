//! Connections and admin calls to stores, with the TLS settings and the token from the flags.
//!
//! Every command tries its endpoints through [`failover`]; streams reconnect through [`follow`].
//!
//! This does not use `pontoon_client::Client`, which is built for long-running programs. That client keeps a session and
//! retries with back-off until its deadline, whereas a command tries each endpoint once and reports why each one
//! failed. It also has no Unix sockets, which are the way into a cluster that has lost its admin, and no streams.

use std::cell::Cell;
use std::error::Error;
use std::io::{self, ErrorKind, IsTerminal as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures_util::future::LocalBoxFuture;
use pontoon_client::internal::Failover;
use pontoon_common::{Endpoint, UsageError, one_line};
use pontoon_kv::EtcdError;
use pontoon_kv::internal::etcd_error;
use pontoon_proto::metadata::STALE;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_tls::{Certificate, ClientTls, TlsError};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Channel};
use tonic::{Code, Response, Status};

use crate::Global;
use crate::client::pending::{until_settled, wait_of_store};
use crate::login::Login;
use crate::output::note;

/// The delay between two passes over the endpoints while a stream reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// The end of the error for an `https://` address without `--cacert`.
pub(crate) const HTTPS_WITHOUT_CA: &str = "an https URL, but without --cacert the command would send its credentials and data in plaintext; give --cacert";

/// Parses a client address. An `http://` or `https://` prefix is accepted as in etcd, and dropped: `--cacert` enables TLS.
pub(crate) fn endpoint(text: &str) -> Result<Endpoint, String> {
    let text = text.trim();
    let bare = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://")).unwrap_or(text);
    bare.trim_end_matches('/').parse()
}

/// A channel that adds the operator's token to every request.
pub type StoreChannel = InterceptedService<Channel, Login>;

/// The settings for connecting to stores.
#[derive(Clone, Debug)]
pub struct Dialer {
    timeout: Duration,
    tls: Option<ClientTls>,
    tls_mode: TlsMode,
    login: Login,
    /// The prefix of the TLS flags to mention in error messages: `--` for stores, `--etcd-` for an etcd.
    flags: &'static str,
}

/// The TLS identity that this process presents.
#[derive(Clone, Copy, Debug)]
enum TlsMode {
    /// No TLS.
    Plaintext,
    /// TLS without a client certificate.
    ServerOnly,
    /// TLS with a client certificate.
    Mutual,
}

impl Dialer {
    /// A dialer without TLS or a token, for stores that this process started.
    pub fn plain(timeout: Duration) -> Self {
        Self { timeout, tls: None, tls_mode: TlsMode::Plaintext, login: Login::default(), flags: "--" }
    }

    /// A dialer configured by the global flags.
    ///
    /// # Errors
    /// A TLS file or the token is unusable. The message names the flag.
    pub fn new(global: &Global) -> Result<Self, UsageError> {
        let certificate = global.cert.clone().zip(global.key.clone());
        let dialer = Self::with(global.timeout, global.cacert.clone(), certificate)
            .map_err(|error| UsageError::new(format!("--cacert, --cert, --key: {error}")))?;
        Ok(Self { login: Login::new(global)?, flags: "--", ..dialer })
    }

    /// Creates a dialer for an etcd, which never sends the operator's token. It uses TLS if `authority`, the
    /// CA bundle, is set. `certificate` holds the paths of the client's certificate chain and private key.
    ///
    /// # Errors
    /// A file is unusable. The message names it.
    pub(crate) fn with(
        timeout: Duration,
        authority: Option<PathBuf>,
        certificate: Option<(PathBuf, PathBuf)>,
    ) -> Result<Self, TlsError> {
        let certificate = certificate.map(|(chain, key)| Certificate { chain, key });
        let tls_mode = match (&authority, &certificate) {
            (None, _) => TlsMode::Plaintext,
            (Some(_), None) => TlsMode::ServerOnly,
            (Some(_), Some(_)) => TlsMode::Mutual,
        };
        let tls = authority.map(|authority| ClientTls::load(authority, certificate)).transpose()?;
        Ok(Self { timeout, tls, tls_mode, login: Login::default(), flags: "--etcd-" })
    }

    /// The timeout of a request to one store.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Connects a gRPC channel to a store.
    ///
    /// # Errors
    /// The connection times out or is refused, or the TLS handshake fails.
    pub async fn channel(&self, address: &Endpoint) -> anyhow::Result<StoreChannel> {
        let connecting = async {
            match address {
                Endpoint::Network(address) => {
                    let endpoint = transport::Endpoint::from_shared(format!("http://{address}"))?;
                    pontoon_tls::channel(endpoint, self.tls.clone()).await
                }
                Endpoint::Unix(path) => pontoon_tls::local_channel(path.clone()).await,
            }
        };
        match tokio::time::timeout(self.timeout, connecting).await {
            Ok(Ok(channel)) => Ok(InterceptedService::new(channel, self.login.clone())),
            Ok(Err(refused)) if has_hung_up(&refused) => {
                Err(anyhow!("{address}: {}; {}", root_cause(&refused), self.hint()))
            }
            Ok(Err(refused)) => Err(anyhow!("{address}: {}", root_cause(&refused))),
            Err(_elapsed) => Err(anyhow!("{address}: no connection within {:?}", self.timeout)),
        }
    }

    /// Returns advice for a connection that the store closed. Closing is a store's only way to reject a
    /// client that lacks TLS or a certificate.
    fn hint(&self) -> String {
        let flags = self.flags;
        match self.tls_mode {
            TlsMode::Plaintext => format!("if the store speaks TLS, give {flags}cacert"),
            TlsMode::ServerOnly => {
                format!("if the store wants a client certificate, give {flags}cert and {flags}key")
            }
            TlsMode::Mutual => "see the store's log for the reason".to_owned(),
        }
    }

    /// Connects a plain socket to a client address, for callers that implement HTTP/2 themselves.
    ///
    /// # Errors
    /// As for [`Dialer::channel`], or the address is a Unix socket.
    pub async fn socket(&self, address: &Endpoint) -> anyhow::Result<pontoon_tls::Stream> {
        let Endpoint::Network(address) = address else {
            bail!("{address}: this command cannot use a Unix socket; give a network address in --endpoints");
        };
        let text = address.to_string();
        let dialing = pontoon_tls::dial(&text, self.tls.as_ref());
        match tokio::time::timeout(self.timeout, dialing).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(refused)) => Err(anyhow!("{address}: {refused}")),
            Err(_elapsed) => Err(anyhow!("{address}: no connection within {:?}", self.timeout)),
        }
    }
}

/// Whether a call may be retried at another store after a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// The call is idempotent.
    Always,
    /// The call is not idempotent, and the first store may have executed it. The next store is tried only if
    /// the connection fails.
    IfNotConnected,
}

/// No store responded to a call, which may still have been executed. Holds the reason for each store.
#[derive(Debug)]
pub(crate) struct Unanswered(String);

impl std::fmt::Display for Unanswered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "no store answers ({}); start one, or give other --endpoints", self.0)
    }
}

impl Error for Unanswered {}

/// Calls the admin service of the first endpoint that answers.
///
/// # Errors
/// No endpoint responds, or the one that does rejects the call.
pub(crate) async fn ask<T>(
    global: &Global,
    retry: Retry,
    call: impl AsyncFn(&mut AdminClient<StoreChannel>) -> Result<Response<T>, Status>,
) -> anyhow::Result<T> {
    // Lift tonic's response size limit, because the list of all groups can be arbitrarily large.
    let client = |channel| AdminClient::new(channel).max_decoding_message_size(usize::MAX);
    ask_any(global, retry, async |channel| call(&mut client(channel)).await).await
}

/// Calls any service of the first endpoint that answers.
///
/// # Errors
/// As for [`ask`].
pub(crate) async fn ask_any<T>(
    global: &Global,
    retry: Retry,
    call: impl AsyncFn(StoreChannel) -> Result<Response<T>, Status>,
) -> anyhow::Result<T> {
    let answer = Cell::new(None);
    let (call, answered) = (&call, &answer);
    let once = move |channel| {
        let asking = async move {
            let response = call(channel).await?;
            let is_stale = response.metadata().contains_key(STALE);
            answered.set(Some(response.into_inner()));
            Ok(is_stale)
        };
        Box::pin(asking) as LocalBoxFuture<'_, _>
    };
    ask_each(global, retry, &once).await?;
    answer.into_inner().context("the call returned no response")
}

/// Calls each endpoint in turn until one responds. `call` returns whether the response is stale; such a response is used,
/// with a warning, only if no store has a current one. Not generic over the response type, so that it is compiled only once.
async fn ask_each<'a>(
    global: &Global,
    retry: Retry,
    call: &'a dyn Fn(StoreChannel) -> LocalBoxFuture<'a, Result<bool, Status>>,
) -> anyhow::Result<()> {
    let mut dialer = Dialer::new(global)?;
    dialer.login.wait_ms = u64::try_from(wait_of_store(global).as_millis()).ok();
    let mut stale_from = None;
    let outcome = failover(&dialer, &global.endpoints, async |address, channel| {
        let once = async || {
            let answer = tokio::time::timeout(global.timeout, call(channel.clone())).await;
            answer.unwrap_or_else(|_| {
                Err(Status::unavailable(format!("no answer within {:?}", global.timeout)))
            })
        };
        let status = match until_settled(global, once).await? {
            Ok(is_stale) => {
                stale_from = is_stale.then(|| address.to_string());
                let tries_next = is_stale && retry == Retry::Always;
                return Ok(if tries_next { Attempt::TryNext(String::new()) } else { Attempt::Done(()) });
            }
            Err(status) => status,
        };
        if retry == Retry::Always && matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) {
            return Ok(Attempt::TryNext(with_cause(&dialer, &status)));
        }
        Err(refusal(&dialer, address, &status))
    })
    .await;
    match stale_from {
        Some(address) if outcome.as_ref().err().is_none_or(anyhow::Error::is::<Unanswered>) => {
            note(&format!(
                "warning: {address} reaches no quorum of the registry (group meta), so this output may be out of date"
            ));
            Ok(())
        }
        _ => outcome,
    }
}

/// The outcome of a call to one endpoint: success, or a retryable failure. A permanent failure is returned as
/// an `Err` instead.
pub(crate) enum Attempt<T> {
    Done(T),
    /// The call failed for this reason, and may be retried at the next endpoint.
    TryNext(String),
}

/// Connects to each endpoint in order and calls `attempt` with the connection. Returns the value of the first
/// `Attempt::Done`. A failed connection or `Attempt::TryNext` moves on to the next endpoint.
///
/// # Errors
/// The first error of `attempt`, or [`Unanswered`] after the last endpoint.
pub(crate) async fn failover<T>(
    dialer: &Dialer,
    endpoints: &[Endpoint],
    mut attempt: impl AsyncFnMut(&Endpoint, StoreChannel) -> anyhow::Result<Attempt<T>>,
) -> anyhow::Result<T> {
    let connect =
        |at: usize| async move { dialer.channel(&endpoints[at]).await.map_err(|error| error.to_string()) };
    let mut pass = Failover::new(endpoints.len(), 0);
    while let Some((at, channel)) = pass.connect(connect).await {
        match attempt(&endpoints[at], channel).await? {
            Attempt::Done(result) => return Ok(result),
            Attempt::TryNext(reason) => pass.failed(format!("{}: {reason}", endpoints[at])),
        }
    }
    Err(Unanswered(pass.reasons()).into())
}

/// The reason why a stream that [`follow`] runs has ended.
pub(crate) enum StreamEnd {
    /// The command has printed all it was asked for, or standard output is closed.
    Done,
    Disconnected(Status),
}

/// Runs `stream` until it returns `StreamEnd::Done`, reconnecting after transient failures.
///
/// `stream` sets its `&mut bool` argument once a store has accepted the call. From then on it is retried
/// through elections, restarts and network faults. Before that, one failed pass over the endpoints is an
/// error.
pub(crate) async fn follow(
    dialer: &Dialer,
    endpoints: &[Endpoint],
    mut stream: impl AsyncFnMut(StoreChannel, &mut bool) -> anyhow::Result<StreamEnd>,
) -> anyhow::Result<()> {
    let mut is_established = false;
    loop {
        let pass = failover(dialer, endpoints, async |address, channel| {
            let StreamEnd::Disconnected(status) = stream(channel, &mut is_established).await? else {
                return Ok(Attempt::Done(()));
            };
            if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Unknown) {
                return Ok(Attempt::TryNext(status.message().to_owned()));
            }
            Err(refusal(dialer, address, &status))
        });
        let Err(error) = pass.await else { return Ok(()) };
        let Some(Unanswered(reasons)) = error.downcast_ref().filter(|_| is_established) else {
            return Err(error);
        };
        if io::stderr().is_terminal() {
            note(&format!("disconnected ({reasons}); reconnecting"));
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Converts a store's error status into an error with advice.
pub fn refusal(dialer: &Dialer, address: &Endpoint, status: &Status) -> anyhow::Error {
    match status.code() {
        Code::Unimplemented => anyhow!(
            "{address} does not know this call; it needs a Pontoon store of this version or later; check --endpoints"
        ),
        // etcd's message does not say that a login is needed.
        Code::InvalidArgument if etcd_error(status) == Some(EtcdError::UserEmpty) => anyhow!(
            "the keyspace has authentication enabled; log in with --user NAME:PASSWORD ({}, from {address})",
            status.message()
        ),
        code => anyhow!("{} ({code:?}, from {address})", with_cause(dialer, status)),
    }
}

/// A status's message. For a status that a broken connection caused locally, adds the cause and a hint.
fn with_cause(dialer: &Dialer, status: &Status) -> String {
    let Some(source) = status.source() else { return status.message().to_owned() };
    format!("{}: {}; {}", status.message(), root_cause(source), dialer.hint())
}

/// Whether the error means that the server accepted the connection and then closed it. A slow client can get
/// this error while connecting, before it sends a request.
fn has_hung_up(error: &(dyn Error + 'static)) -> bool {
    // h2 keeps only the kind and the text of an I/O error, so the type of a TLS alert is lost.
    let ended = |error: &io::Error| {
        matches!(
            error.kind(),
            ErrorKind::ConnectionReset
                | ErrorKind::ConnectionAborted
                | ErrorKind::BrokenPipe
                | ErrorKind::UnexpectedEof
                | ErrorKind::NotConnected
        ) || error.to_string().contains("fatal alert")
    };
    let mut cause = Some(error);
    while let Some(error) = cause {
        let http2 = error.downcast_ref::<h2::Error>().and_then(h2::Error::get_io);
        if error.downcast_ref::<io::Error>().or(http2).is_some_and(ended) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// The innermost cause: "Connection refused" instead of "transport error".
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    one_line(&anyhow!("{cause}"))
}

/// Reads the certificates of `--cacert`, to pass them on.
pub(crate) fn ca_certificates(path: &std::path::Path) -> Result<String, UsageError> {
    let unusable =
        |why: &dyn std::fmt::Display| UsageError::new(format!("--cacert {} {why}", path.display()));
    let pem = std::fs::read(path).map_err(|error| unusable(&format_args!("cannot be read: {error}")))?;
    pontoon_tls::Summary::only_certificates(&pem).ok_or_else(|| unusable(&"holds no certificate"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store that closes the connection during the handshake must produce the TLS hint.
    #[test]
    fn a_closed_connection_is_distinguished_from_a_refused_one() {
        let refused = pontoon_tls::ConnectError::Handshake {
            host: "a".to_owned(),
            source: io::Error::new(ErrorKind::InvalidData, "received fatal alert: CertificateRequired"),
        };
        let untrusted = io::Error::new(ErrorKind::InvalidData, "invalid peer certificate: UnknownIssuer");
        for (error, hung_up) in [
            (ErrorKind::BrokenPipe.into(), true),
            (io::Error::other(refused), true),
            (ErrorKind::ConnectionRefused.into(), false),
            (untrusted, false),
        ] {
            assert_eq!(has_hung_up(&error), hung_up, "{error}");
        }
    }
}
