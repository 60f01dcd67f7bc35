//! `pontoon probe`: the liveness check for images without a shell or curl.
//!
//! It asks the metrics listener, which needs neither a login nor a certificate, so it works however the client ports are secured.
//! That listener answers probes in plaintext even if it has TLS.

use anyhow::{Context as _, bail};
use clap::Args;
use http_body_util::{BodyExt as _, Limited};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use pontoon_common::HostPort;
use serde::Serialize;
use tokio::net::TcpStream;

use crate::Global;

/// The maximum number of response bytes to read.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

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

/// Returns the metrics address among the arguments of `serve`, which are separated by zero bytes.
fn metrics_flag(command_line: &str) -> Option<HostPort> {
    let words = command_line.split(['\0', '=']).skip_while(|word| *word != "serve");
    let address =
        words.skip_while(|word| !["--metrics-listen", "--listen-metrics-urls"].contains(word)).nth(1)?;
    address.rsplit("://").next()?.trim_end_matches('/').parse().ok()
}

async fn connect(listener: &HostPort) -> std::io::Result<TcpStream> {
    let host = match listener.host() {
        host if !listener.is_unspecified() => host,
        host if host.contains(':') => "::1",
        _ => "127.0.0.1",
    };
    TcpStream::connect((host, listener.port())).await
}

/// Requests the store's `/livez` or `/readyz`, and fails unless the response has status 200.
pub(crate) async fn run(args: ProbeArgs, global: &Global) -> anyhow::Result<()> {
    let (listener, page) = (args.metrics_listen, if args.readyz { "/readyz" } else { "/livez" });
    let get = async {
        let socket = match connect(&listener).await {
            // In a container the store is process 1, and its flag overrides the image's variable, which this command has read.
            Err(error) if listener.is_unspecified() => {
                let command_line = std::fs::read_to_string("/proc/1/cmdline").unwrap_or_default();
                connect(&metrics_flag(&command_line).ok_or(error)?).await?
            }
            connected => connected?,
        };
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        let request = Request::get(page).header("host", "localhost").body(String::new())?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body =
            Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
        anyhow::Ok((head.status, body.to_bytes()))
    };
    let response =
        tokio::time::timeout(global.timeout, get).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let (status, body) =
        response.with_context(|| format!("no store responds at --metrics-listen {listener}"))?;
    if status != StatusCode::OK {
        bail!("{page} at {listener} fails: {status} {}", String::from_utf8_lossy(&body).trim());
    }
    global.output.print(&Probed { page, ok: true }, |_| "ok".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_is_read_from_a_stores_command_line() {
        let of = |line: &str| metrics_flag(&line.replace(' ', "\0")).map(|address| address.to_string());
        assert_eq!(of("/pontoon serve --metrics-listen 0.0.0.0:9 --name n").as_deref(), Some("0.0.0.0:9"));
        assert_eq!(of("init -- /pontoon serve --listen-metrics-urls=https://h:9/").as_deref(), Some("h:9"));
        assert_eq!((of("/pontoon serve"), of("other --metrics-listen h:9")), (None, None));
    }
}
