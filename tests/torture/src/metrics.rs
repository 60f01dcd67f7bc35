//! Reads a store's metrics and readiness over plain HTTP.

use anyhow::Context as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

async fn get(address: &str, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    let mut page = String::new();
    stream.read_to_string(&mut page).await?;
    Ok(page)
}

/// Whether `/readyz` returns 200.
pub(crate) async fn is_ready(address: &str) -> bool {
    get(address, "/readyz")
        .await
        .is_ok_and(|page| page.lines().next().is_some_and(|line| line.contains(" 200 ")))
}

/// A counter of the store that serves clients at `address`.
///
/// # Errors
/// The request fails, or the store has no such counter.
pub(crate) async fn counter(address: &str, name: &str) -> anyhow::Result<f64> {
    let page = get(address, "/metrics").await?;
    let value = page.lines().find(|line| line.contains(name) && !line.starts_with('#'));
    let value = value.and_then(|line| line.rsplit(' ').next()?.parse().ok());
    value.with_context(|| format!("{address} has no {name} in its metrics"))
}
