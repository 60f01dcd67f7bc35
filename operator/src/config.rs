//! The controller's flags.

use std::path::PathBuf;
use std::time::Duration;

/// The connection to Pontoon's admin API.
#[derive(clap::Args, Clone, Debug)]
pub struct Connection {
    /// The admin API. Every store must serve it on this port
    #[arg(long, value_name = "HOST:PORT", value_parser = endpoint)]
    pub endpoint: (String, u16),
    /// A directory with an admin's ca.crt, tls.crt and tls.key; changed files are reloaded
    #[arg(long, value_name = "DIR")]
    pub tls_dir: PathBuf,
}

#[derive(clap::Args, Debug)]
pub struct Config {
    #[command(flatten)]
    pub connection: Connection,
    /// The stores' namespace, which gets a Service for each keyspace
    #[arg(long, value_name = "NAMESPACE")]
    pub store_namespace: String,
    /// The labels that select the stores' pods
    #[arg(long, value_name = "KEY=VALUE,..", value_delimiter = ',', required = true, value_parser = pair)]
    pub store_selector: Vec<(String, String)>,
    /// Watch only these namespaces [default: all]
    #[arg(long, value_name = "NAMESPACE,..", value_delimiter = ',')]
    pub namespaces: Vec<String>,
    /// Let a namespace adopt, clone and restore a keyspace that was not created for it
    #[arg(long, value_name = "NAMESPACE=KEYSPACE", value_parser = pair)]
    pub grant: Vec<(String, String)>,
    /// Let these namespaces import from an etcd without a client certificate
    #[arg(long, value_name = "NAMESPACE,..", value_delimiter = ',')]
    pub import_without_certificate: Vec<String>,
    /// The backup that resources may restore from: s3://BUCKET/PREFIX, gs://... or az://...
    #[arg(long, value_name = "URL")]
    pub backup_url: Option<String>,
    /// The backup's encryption key
    #[arg(long, value_name = "FILE", requires = "backup_url")]
    pub backup_key: Option<PathBuf>,
    /// The pontoon binary, which runs clones, restores and imports
    #[arg(long, value_name = "FILE", default_value = "/pontoon")]
    pub pontoon: PathBuf,
    /// The interval at which an unchanged resource is checked and its status refreshed
    #[arg(long, value_name = "D", default_value = "60s", value_parser = interval)]
    pub resync: Duration,
}

fn endpoint(text: &str) -> Result<(String, u16), String> {
    let parts = text.strip_prefix("https://").unwrap_or(text).rsplit_once(':');
    parts
        .and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)))
        .ok_or("expected HOST:PORT".into())
}

pub fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() && !value.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected two names with `=` between them".into()),
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (1..=86_400).contains(&interval.as_secs());
    is_valid.then_some(interval).ok_or("expected 1s to 24h".into())
}
