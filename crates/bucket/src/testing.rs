//! Test support: S3-compatible servers that store buckets as directories, and fault-injecting proxies.

use std::io;
use std::net::{Ipv4Addr, TcpStream as Dialled};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use pontoon_testing::S3Server;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const ACCESS_KEY: &str = "tester";
const SECRET_KEY: &str = "not much of a secret";
const BUCKET: &str = "backups";
/// The startup timeout, which allows for a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A server on loopback, with the bucket `backups`. Dropping it stops the server.
#[derive(Debug)]
pub struct Server {
    /// The process of `nanio`, if this value has started it.
    child: Option<Child>,
    _built_in: Option<S3Server>,
    port: u16,
    directory: PathBuf,
}

impl Server {
    /// Starts a minimal server inside this process, with its data in `directory`. It checks no signatures.
    ///
    /// # Panics
    /// The server does not start.
    #[must_use]
    pub fn built_in(directory: &Path) -> Self {
        std::fs::create_dir_all(directory.join(BUCKET)).expect("a directory");
        let server = S3Server::start(directory);
        Self { child: None, port: server.port(), _built_in: Some(server), directory: directory.to_owned() }
    }

    /// Starts a real server, the Python package `nanio`, with its data in `directory`. If the package is not installed, prints a
    /// notice and returns `None` so that the test is skipped, unless `PONTOON_REQUIRE_ALL` is set. `PONTOON_S3_PYTHON` selects the
    /// Python interpreter.
    ///
    /// With `PONTOON_S3_PORT`, uses the server that listens on that loopback port instead. It must have the empty bucket
    /// `backups` and accept the credentials of [`Self::environment`]. [`Self::objects`] is then empty.
    ///
    /// # Panics
    /// The server does not start.
    #[must_use]
    pub fn start(directory: &Path) -> Option<Self> {
        if let Ok(port) = std::env::var("PONTOON_S3_PORT") {
            return Some(Self {
                child: None,
                _built_in: None,
                port: port.parse().expect("a port"),
                directory: directory.to_owned(),
            });
        }
        let python = std::env::var("PONTOON_S3_PYTHON").unwrap_or_else(|_| "python3".to_owned());
        let needs = format!("an S3 server (`{python} -m pip install nanio`)");
        if !pontoon_testing::require_command(&[&python, "-c", "import nanio"], &needs) {
            return None;
        }
        std::fs::create_dir_all(directory.join(BUCKET)).expect("a directory");
        let free = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|l| l.local_addr());
        let port = free.expect("a free port").port();
        let child = Command::new(&python)
            .args(["-m", "nanio", "serve", "--host", "127.0.0.1", "--no-access-log", "--log-level", "error"])
            .args(["--port", &port.to_string(), "--data-dir"])
            .arg(directory)
            .env("NANIO_ACCESS_KEY", ACCESS_KEY)
            .env("NANIO_SECRET_KEY", SECRET_KEY)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            // The server logs long errors for the connections that tests break on purpose.
            .stderr(Stdio::null())
            .spawn()
            .expect("starts");
        let server = Self { child: Some(child), _built_in: None, port, directory: directory.to_owned() };
        let begun = Instant::now();
        while Dialled::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            assert!(begun.elapsed() < STARTUP_TIMEOUT, "nanio does not start");
            std::thread::sleep(Duration::from_millis(20));
        }
        Some(server)
    }

    /// The environment variables with the server's credentials.
    #[must_use]
    pub fn environment(&self) -> [(&'static str, &'static str); 2] {
        [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]
    }

    /// The URL of `prefix` in this server's bucket.
    #[must_use]
    pub fn url(&self, prefix: &str) -> String {
        url(self.port, prefix)
    }

    /// The directory that holds the bucket's objects as files.
    #[must_use]
    pub fn objects(&self) -> PathBuf {
        self.directory.join(BUCKET)
    }

    /// Starts a flaky proxy, and returns the URL of a prefix behind it. Of every three connections, one gets a "busy" response,
    /// one breaks after a few hundred kilobytes, and one works.
    ///
    /// # Panics
    /// No port can be bound.
    pub async fn behind_a_bad_line(&self, prefix: &str) -> String {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let (port, to) = (listener.local_addr().expect("an address").port(), self.port);
        let connections = Arc::new(AtomicUsize::new(0));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let n = connections.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(async move {
                    let _ = match n % 3 {
                        0 => refuse(client).await,
                        1 => pass(client, to, 300_000).await,
                        _ => pass(client, to, u64::MAX).await,
                    };
                });
            }
        });
        url(port, prefix)
    }

    /// Starts a proxy in front of the server whose [`Fault`] the test controls.
    ///
    /// # Panics
    /// There is no port.
    pub async fn proxy(&self) -> Proxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let proxy = Proxy { port, fault: Arc::default(), injected: Arc::default(), requests: Arc::default() };
        let (shared, to) = (proxy.clone(), self.port);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let proxy = shared.clone();
                tokio::spawn(async move { proxy.serve(client, to).await });
            }
        });
        proxy
    }
}

/// The behaviour of a [`Proxy`] towards requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    /// The proxy forwards requests to the server.
    #[default]
    None,
    /// The proxy closes the client's connection.
    Down,
    /// Responds with 503 `SlowDown`.
    Throttled,
    /// The proxy responds with an error that clients do not retry, as if their retries had run out.
    Refused,
    /// The proxy lets the server execute each PUT, and then responds with an error that clients do not retry,
    /// as for `Refused`.
    LostResponse,
    /// The proxy responds to every conditional write with 412, whether or not the object exists.
    ConditionsFail,
    /// Like `Refused`, only for uploads of batches.
    BatchesRefused,
}

/// A proxy in front of the S3 server that injects faults and counts requests. See [`Server::proxy`].
#[derive(Clone, Debug)]
pub struct Proxy {
    port: u16,
    fault: Arc<Mutex<Fault>>,
    injected: Arc<AtomicUsize>,
    requests: Arc<Mutex<Requests>>,
}

/// The requests that a [`Proxy`] has forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Requests {
    /// The number of requests that upload an object or a part.
    pub puts: usize,
    /// The number of list requests, one for each page.
    pub lists: usize,
    /// The number of download requests.
    pub gets: usize,
    /// The number of uploads that a fault has kept from the server. No other field counts them.
    pub blocked_puts: usize,
    /// The bytes of all requests.
    pub bytes: usize,
    /// The bytes of all responses.
    pub response_bytes: usize,
}

impl Requests {
    /// Updates the request and byte counts with the data of one socket read from a client. Clients do not
    /// pipeline requests, so a request line is always at the start of a read.
    fn count(&mut self, bytes: &[u8]) {
        let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
        self.bytes += bytes.len();
        if line.starts_with(b"PUT /") {
            self.puts += 1;
        } else if line.starts_with(b"GET /") && line.windows(10).any(|part| part == b"list-type=") {
            self.lists += 1;
        } else if line.starts_with(b"GET /") {
            self.gets += 1;
        }
    }
}

impl Proxy {
    /// The URL of a prefix behind the proxy.
    #[must_use]
    pub fn url(&self, prefix: &str) -> String {
        url(self.port, prefix)
    }

    /// Sets the fault for all requests from now on, including those on open connections. Resets
    /// [`Self::injected`].
    pub fn set(&self, fault: Fault) {
        *self.fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
        self.injected.store(0, Ordering::Relaxed);
    }

    /// The number of requests that the current fault has hit.
    #[must_use]
    pub fn injected(&self) -> usize {
        self.injected.load(Ordering::Relaxed)
    }

    /// Returns the counts of the requests that the proxy has forwarded since the last call.
    #[must_use]
    pub fn take_requests(&self) -> Requests {
        std::mem::take(&mut self.requests.lock().unwrap_or_else(PoisonError::into_inner))
    }

    async fn serve(&self, mut client: TcpStream, to: u16) -> io::Result<()> {
        let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, to)).await?;
        let (mut up, mut down, mut loses_response) = (vec![0; 16 * 1024], vec![0; 16 * 1024], false);
        let response = loop {
            tokio::select! {
                n = client.read(&mut up) => {
                    let request = &up[..n?];
                    let fault = *self.fault.lock().unwrap_or_else(PoisonError::into_inner);
                    if matches!(fault, Fault::Down | Fault::Throttled | Fault::Refused) && request.starts_with(b"PUT ") {
                        self.requests.lock().unwrap_or_else(PoisonError::into_inner).blocked_puts += 1;
                    }
                    match fault {
                        _ if request.is_empty() => return Ok(()),
                        Fault::ConditionsFail if is_put_with(request, b"if-none-match:") => {
                            break error_response("412 Precondition Failed", "PreconditionFailed");
                        }
                        Fault::BatchesRefused if is_put_with(request, b"/batches/") => {
                            break error_response("400 Bad Request", "Injected");
                        }
                        Fault::None | Fault::ConditionsFail | Fault::BatchesRefused => {}
                        Fault::Down => break String::new(),
                        Fault::Throttled => break error_response("503 Slow Down", "SlowDown"),
                        Fault::Refused => break error_response("400 Bad Request", "Injected"),
                        Fault::LostResponse => loses_response |= request.starts_with(b"PUT "),
                    }
                    self.requests.lock().unwrap_or_else(PoisonError::into_inner).count(request);
                    server.write_all(request).await?;
                }
                n = server.read(&mut down) => match &down[..n?] {
                    [] => return Ok(()),
                    _ if loses_response => break error_response("400 Bad Request", "Injected"),
                    response => {
                        self.requests.lock().unwrap_or_else(PoisonError::into_inner).response_bytes += response.len();
                        client.write_all(response).await?;
                    }
                }
            }
        };
        self.injected.fetch_add(1, Ordering::Relaxed);
        client.write_all(response.as_bytes()).await?;
        client.shutdown().await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn url(port: u16, prefix: &str) -> String {
    format!("s3://{BUCKET}/{prefix}?endpoint=http://127.0.0.1:{port}")
}

fn is_put_with(request: &[u8], text: &[u8]) -> bool {
    request.starts_with(b"PUT ") && request.windows(text.len()).any(|part| part.eq_ignore_ascii_case(text))
}

fn error_response(status: &str, code: &str) -> String {
    let body = format!("<Error><Code>{code}</Code><Message>Injected by the test.</Message></Error>");
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
}

async fn refuse(mut client: TcpStream) -> io::Result<()> {
    let mut some = [0; 4096];
    let _ = client.read(&mut some).await?;
    client.write_all(error_response("503 Slow Down", "SlowDown").as_bytes()).await?;
    client.shutdown().await
}

/// Forwards about `bytes_max` bytes, counting both directions, and then closes the connection.
async fn pass(mut client: TcpStream, to: u16, bytes_max: u64) -> io::Result<()> {
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, to)).await?;
    let (mut passed, mut up, mut down) = (0, vec![0; 16 * 1024], vec![0; 16 * 1024]);
    while passed < bytes_max {
        let n = tokio::select! {
            n = client.read(&mut up) => { let n = n?; server.write_all(&up[..n]).await?; n }
            n = server.read(&mut down) => { let n = n?; client.write_all(&down[..n]).await?; n }
        };
        if n == 0 {
            break;
        }
        passed += n as u64;
    }
    Ok(())
}
