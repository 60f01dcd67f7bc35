//! The controller's flags.

use std::collections::BTreeMap;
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
    #[arg(long, value_name = "KEY=VALUE,..", required = true, value_parser = labels)]
    pub store_selector: Vec<Labels>,
    /// Lead each keyspace's Service only to the stores that hold its replicas
    #[arg(long)]
    pub route_to_replicas: bool,
    /// Watch only these namespaces [default: all]
    #[arg(long, value_name = "NAMESPACE,..", value_delimiter = ',')]
    pub namespaces: Vec<String>,
    /// Let a namespace, by UID or name, adopt, clone and restore a keyspace that was not created for it, or all with a tag
    #[arg(long, value_name = "NAMESPACE=KEYSPACE", value_parser = pair)]
    pub grant: Vec<(String, String)>,
    /// Let these namespaces import from an etcd without a client certificate; --store-namespace needs it for any import
    #[arg(long, value_name = "NAMESPACE,..", value_delimiter = ',')]
    pub import_without_certificate: Vec<String>,
    /// The backup that resources may restore from: s3://BUCKET/PREFIX, gs://... or az://...
    #[arg(long, value_name = "URL")]
    pub backup_url: Option<String>,
    /// The backup's encryption key
    #[arg(long, value_name = "FILE", requires = "backup_url")]
    pub encryption_key: Option<PathBuf>,
    /// The pontoon binary, which runs clones, restores and imports
    #[arg(long, value_name = "FILE", default_value = "/pontoon")]
    pub pontoon: PathBuf,
    /// The interval at which an unchanged resource is checked and its status refreshed
    #[arg(long, value_name = "D", default_value = "60s", value_parser = interval)]
    pub resync: Duration,
}

/// Kubernetes labels, in the order in which they were written.
#[derive(Clone, Debug)]
pub struct Labels(Vec<(String, String)>);

impl Config {
    /// Returns the labels of all `--store-selector` flags.
    ///
    /// # Errors
    /// A label has two values.
    pub fn selector(&self) -> Result<BTreeMap<&str, &str>, String> {
        merged(&self.store_selector)
    }
}

fn merged(all: &[Labels]) -> Result<BTreeMap<&str, &str>, String> {
    let mut merged = BTreeMap::new();
    for (key, value) in all.iter().flat_map(|labels| &labels.0) {
        if let Some(other) = merged.insert(key.as_str(), value.as_str()).filter(|other| other != value) {
            return Err(format!(
                "--store-selector gives the label {key} the values {other:?} and {value:?}; keep one"
            ));
        }
    }
    Ok(merged)
}

/// Parses labels as `kubectl --selector` takes them for equality. A Service cannot select in any other way.
fn labels(text: &str) -> Result<Labels, String> {
    let is_made_of =
        |text: &str, signs: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c));
    let label = |label: &str| {
        let parts = label
            .split_once("==")
            .or_else(|| label.split_once('='))
            .map(|(key, value)| (key.trim(), value.trim()));
        let parts = parts
            .filter(|(key, value)| !key.is_empty() && is_made_of(key, "-_./") && is_made_of(value, "-_."));
        parts.map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or_else(|| {
            format!("{label:?} is not KEY=VALUE; a value has only letters, digits, `-`, `_` and `.`, and commas separate labels")
        })
    };
    let labels =
        text.split(',').filter(|label| !label.trim().is_empty()).map(label).collect::<Result<Vec<_>, _>>()?;
    if labels.is_empty() { Err("expected at least one KEY=VALUE".into()) } else { Ok(Labels(labels)) }
}

pub fn endpoint(text: &str) -> Result<(String, u16), String> {
    let parts = text.strip_prefix("https://").unwrap_or(text).rsplit_once(':');
    parts
        .and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)))
        .ok_or("expected HOST:PORT".into())
}

pub fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
        Some((key, value)) if !key.is_empty() && !value.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected two names with `=` between them".into()),
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (1..=86_400).contains(&interval.as_secs());
    is_valid.then_some(interval).ok_or("expected 1s to 24h".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_read_as_kubectl_takes_them_or_refused() {
        let of = |texts: &[&str]| {
            let all = texts.iter().map(|text| labels(text)).collect::<Result<Vec<_>, _>>()?;
            merged(&all).map(|merged| format!("{merged:?}"))
        };
        assert_eq!(of(&["a.io/b = x, c==y,", "d=,c=y"]).unwrap(), r#"{"a.io/b": "x", "c": "y", "d": ""}"#);
        for bad in ["", "a", "a!=b", "a=b=c", "a=b c", "a=b,c", "a=\"b\"", "a=b,a=c"] {
            assert!(of(&[bad]).is_err(), "{bad}");
        }
    }
}
