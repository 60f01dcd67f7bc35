//! `pontoon probe`: the liveness check for images without a shell or curl.
//!
//! It asks the metrics listener, which needs neither a login nor a certificate, so it works however the client ports are secured.

use anyhow::{Context as _, bail};
use clap::Args;
use pontoon_cluster::HostPort;
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::Global;

/// The maximum number of response bytes to read.
const RESPONSE_BYTES_MAX: u64 = 16 << 10;

/// Arguments of `probe`.
#[derive(Args, Debug)]
pub(crate) struct ProbeArgs {
    /// The store's --metrics-listen; 0.0.0.0 means this machine
    #[arg(long, value_name = "HOST:PORT")]
    metrics_listen: HostPort,
    /// Ask /readyz, which needs a quorum, instead of /livez
    #[arg(long)]
    readyz: bool,
}

#[derive(Serialize)]
struct Probed {
    page: &'static str,
    ok: bool,
}

/// Requests the store's `/livez` or `/readyz`, and fails unless the response has status 200.
pub(crate) async fn run(args: ProbeArgs, global: &Global) -> anyhow::Result<()> {
    let (listener, page) = (args.metrics_listen, if args.readyz { "/readyz" } else { "/livez" });
    let host = match listener.host() {
        host if !listener.is_unspecified() => host,
        host if host.contains(':') => "::1",
        _ => "127.0.0.1",
    };
    let get = async {
        let mut socket = TcpStream::connect((host, listener.port())).await?;
        socket.write_all(format!("GET {page} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        let mut response = String::new();
        socket.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await?;
        std::io::Result::Ok(response)
    };
    let response =
        tokio::time::timeout(global.timeout, get).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let response = response.with_context(|| format!("no store responds at --metrics-listen {listener}"))?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    if head.split(' ').nth(1) != Some("200") {
        bail!("{page} at {listener} fails: {} {}", head.lines().next().unwrap_or("no response"), body.trim());
    }
    global.output.print(&Probed { page, ok: true }, |_| "ok".to_owned())
}
