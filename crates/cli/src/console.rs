//! `pontoon console`: opens the web console in a browser, with this command's credentials.
//!
//! The command serves the console on a loopback port, and passes each request on to a store's admin API. So the browser needs
//! neither a client certificate nor the cluster's CA, and the stores need no further listener.
//!
//! Other users of the machine can reach that port too, so each API request needs a session secret. The printed link works once,
//! and redirects to the page with that secret in the URL's fragment. Other users can also read the browser's command line, so the
//! browser gets the link in a private file.

use std::convert::Infallible;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use pontoon_common::{Endpoint, OperatorToken};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{IdentityRequest, ListStoresRequest};
use ring::digest::{SHA256, digest};
use serde::Serialize;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, watch};
use tonic::Code;
use tonic::body::Body;
use tower::ServiceExt as _;

use crate::connect::{Attempt, Dialer, Retry, StoreChannel, ask, endpoint, failover};
use crate::output::note;
use crate::{Global, units};

/// The header that makes a store's admin listener serve the console; `CONSOLE_PROXY_HEADER` of `pontoon_gateway`.
const PROXY_HEADER: &str = "pontoon-console-proxy";

/// The browser's headers that are passed on. Its other headers could be taken for gRPC metadata or for credentials.
const PASSED_HEADERS: [&str; 6] =
    ["accept", "accept-encoding", "content-type", "if-none-match", "x-pontoon-console", "x-pontoon-user"];

/// While a request is pending, the store is probed at this interval. It counts as hanging if a probe times out.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Flags of `console`.
#[derive(Args, Debug)]
pub(crate) struct ConsoleArgs {
    /// End the session, and this command, after this time
    #[arg(long, value_name = "D", default_value = "1h", value_parser = units::positive_duration)]
    session: Duration,
    /// The port on 127.0.0.1 for the browser [default: a free one]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Only print the link, for example to open it through an SSH tunnel
    #[arg(long)]
    no_browser: bool,
}

struct Proxy {
    dialer: Dialer,
    /// The given endpoints, and then the client addresses of the other stores.
    endpoints: Vec<Endpoint>,
    /// The connection to the store in use; `None` after a failure, until the next request connects again.
    channel: Mutex<Option<Arc<StoreChannel>>>,
    login_path: String,
    is_login_used: watch::Sender<bool>,
    secret: String,
}

/// Serves the console until its session ends.
pub(crate) async fn run(args: ConsoleArgs, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Link {
        url: String,
    }
    // Fail here, with the usual advice, if the credentials are not accepted.
    ask(global, Retry::Always, async |client| client.identity(IdentityRequest {}).await).await?;
    let listed =
        ask(global, Retry::Always, async |client| client.list_stores(ListStoresRequest {}).await).await;
    let others =
        listed.into_iter().flat_map(|listed| listed.stores).filter_map(|store| endpoint(&store.client).ok());
    let others = others.filter(|other| !global.endpoints.contains(other));
    let random = || anyhow::Ok(hex::encode(OperatorToken::draw()?.sha256()));
    let proxy = Arc::new(Proxy {
        dialer: Dialer::new(global)?,
        endpoints: global.endpoints.iter().cloned().chain(others).collect(),
        channel: Mutex::default(),
        login_path: format!("/login/{}", random()?),
        is_login_used: watch::Sender::new(false),
        secret: random()?,
    });
    let page = proxy.pass_on(Request::get("/console/").body(Body::empty())?).await?;
    anyhow::ensure!(
        page.status() == StatusCode::OK,
        "the store does not serve the console to this command: it runs with --no-console"
    );
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port.unwrap_or(0))).await;
    let listener = listener.context("cannot listen on 127.0.0.1; give another --port")?;
    let link = Link { url: format!("http://{}{}", listener.local_addr()?, proxy.login_path) };
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let session = humantime::format_duration(args.session);
    global.output.print(&link, |link| {
        format!("{}\nThe link works once. The session ends in {session}, or with Ctrl-C.", link.url)
    })?;
    let page = if args.no_browser { None } else { open_browser(&link.url) };
    let mut is_login_used = proxy.is_login_used.subscribe();
    let remove_page = async move {
        let _ = is_login_used.wait_for(|is_used| *is_used).await;
        drop(page);
        std::future::pending::<()>().await;
    };
    // Handle the signals, so that an unused page is removed too.
    tokio::select! {
        Err(error) = serve(listener, proxy) => return Err(error).context("cannot accept the browser's connection"),
        () = remove_page => {}
        () = tokio::time::sleep(args.session) => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    note("the console's session has ended");
    Ok(())
}

/// Starts a browser with a page that redirects to `url`. Only this user can read the page, and dropping it removes it.
fn open_browser(url: &str) -> Option<NamedTempFile> {
    let system = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let program =
        std::env::var_os("BROWSER").filter(|name| !name.is_empty()).unwrap_or_else(|| system.into());
    let open = || {
        let mut page = tempfile::Builder::new().prefix("pontoon-console-").suffix(".html").tempfile()?;
        writeln!(page, "<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={url}\">")?;
        let mut command = std::process::Command::new(program);
        command.arg(page.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut browser = command.spawn()?;
        std::thread::spawn(move || browser.wait());
        std::io::Result::Ok(page)
    };
    let page = open();
    match &page {
        Ok(_) => note("starting a browser; if it does not show the console, open the link yourself"),
        Err(error) => note(&format!("no browser could be started ({error}); open the link yourself")),
    }
    page.ok()
}

async fn serve(listener: TcpListener, proxy: Arc<Proxy>) -> std::io::Result<Infallible> {
    // Dropping the set at the end of the session closes the browser's connections.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (socket, proxy) = (listener.accept().await?.0, Arc::clone(&proxy));
        let service = hyper::service::service_fn(move |request| Arc::clone(&proxy).respond(request));
        connections.spawn(
            http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(socket), service),
        );
        while connections.try_join_next().is_some() {}
    }
}

/// Compares secrets by their digests, so that the time taken reveals nothing about them.
fn is_same(given: &[u8], secret: &str) -> bool {
    digest(&SHA256, given).as_ref() == digest(&SHA256, secret.as_bytes()).as_ref()
}

/// Returns an error in the format of the console's API.
fn refusal(status: StatusCode, message: &str) -> Response<Body> {
    let mut response = Response::new(Body::new(serde_json::json!({ "error": message }).to_string()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

impl Proxy {
    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, hyper::http::Error> {
        const AGAIN: &str =
            "this link was used already, or its session has ended; run `pontoon console` again";
        let path = request.uri().path();
        if is_same(path.as_bytes(), &self.login_path) && !self.is_login_used.send_replace(true) {
            let page = format!("/console/#login={}", self.secret);
            let redirect =
                Response::builder().status(StatusCode::SEE_OTHER).header(header::CACHE_CONTROL, "no-store");
            return redirect.header(header::LOCATION, page).body(Body::empty());
        }
        let bearer = request
            .headers()
            .get(header::AUTHORIZATION)
            .and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
        let has_session = bearer.is_some_and(|given| is_same(given, &self.secret));
        // The page's own files are the same for every cluster, and the browser loads them without the secret.
        if !path.starts_with("/console/") || path.starts_with("/console/api") && !has_session {
            return Ok(refusal(StatusCode::FORBIDDEN, AGAIN));
        }
        let (head, body) = request.into_parts();
        let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
        let mut passed = Request::builder().method(head.method).uri(target);
        for (name, value) in head.headers.iter().filter(|(name, _)| PASSED_HEADERS.contains(&name.as_str())) {
            passed = passed.header(name, value);
        }
        let response = self.pass_on(passed.body(Body::new(body))?).await;
        Ok(response.unwrap_or_else(|error| refusal(StatusCode::BAD_GATEWAY, &format!("{error:#}"))))
    }

    /// Sends a request to the store in use. If that fails or hangs, a request that changes nothing is repeated at another store.
    async fn pass_on(&self, mut request: Request<Body>) -> anyhow::Result<Response<Body>> {
        request.headers_mut().insert(PROXY_HEADER, HeaderValue::from_static("1"));
        let (head, body) = request.into_parts();
        match self.send(Request::from_parts(head.clone(), body)).await {
            Err(_) if head.method == Method::GET => self.send(Request::from_parts(head, Body::empty())).await,
            sent => sent,
        }
    }

    async fn send(&self, request: Request<Body>) -> anyhow::Result<Response<Body>> {
        let channel = {
            let mut known = self.channel.lock().await;
            match &*known {
                Some(channel) => Arc::clone(channel),
                None => Arc::clone(known.insert(Arc::new(connect(&self.dialer, &self.endpoints).await?))),
            }
        };
        // A request may take long, so probe the store meanwhile.
        let hangs = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                if !responds(&channel).await {
                    return anyhow::anyhow!("no response within {PROBE_TIMEOUT:?}");
                }
            }
        };
        let error = tokio::select! {
            response = StoreChannel::clone(&channel).oneshot(request) => match response {
                Ok(response) => return Ok(response.map(Body::new)),
                Err(error) => error.into(),
            },
            error = hangs => error,
        };
        self.channel.lock().await.take_if(|known| Arc::ptr_eq(known, &channel));
        Err(error.context("the store does not respond; the next request goes to another store"))
    }
}

async fn responds(channel: &StoreChannel) -> bool {
    let mut client = AdminClient::new(channel.clone());
    let response = tokio::time::timeout(PROBE_TIMEOUT, client.identity(IdentityRequest {})).await;
    response.is_ok_and(|response| {
        !response.is_err_and(|status| matches!(status.code(), Code::Unavailable | Code::Unknown))
    })
}

async fn connect(dialer: &Dialer, endpoints: &[Endpoint]) -> anyhow::Result<StoreChannel> {
    let attempt = async |_: &Endpoint, channel| {
        Ok(if responds(&channel).await {
            Attempt::Done(channel)
        } else {
            Attempt::TryNext("no response".to_owned())
        })
    };
    failover(dialer, endpoints, attempt).await
}
