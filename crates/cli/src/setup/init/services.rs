//! The configuration files of a cluster's load balancer and monitoring.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Serialize;

use super::{CLIENT_PORT, StoreSpec};
use crate::setup::key_files::{read, write};

const ALERTS: &str = include_str!("../../../../../deploy/prometheus/alerts.yaml");
const HAPROXY: &str = "haproxy.cfg";
const PROMETHEUS: &str = "prometheus";
const METRICS_PORT: u16 = CLIENT_PORT + 2;

/// The locations of the files.
#[derive(Serialize)]
pub(super) struct ServiceFiles {
    /// The configuration file of HAProxy, unless the user has removed it.
    haproxy: Option<PathBuf>,
    /// The directory of Prometheus' files.
    prometheus: PathBuf,
}

impl ServiceFiles {
    /// Writes the files of a new cluster to its directory.
    pub(super) fn create(dir: &Path, stores: &[StoreSpec]) -> anyhow::Result<Self> {
        write(&dir.join(HAPROXY), &haproxy(stores))?;
        let files = Self { haproxy: Some(dir.join(HAPROXY)), prometheus: dir.join(PROMETHEUS) };
        write(&files.prometheus.join("prometheus.yml"), &prometheus())?;
        write(&files.prometheus.join("alerts.yaml"), ALERTS)?;
        files.write_targets(stores)?;
        Ok(files)
    }

    /// Adds stores to the files, and keeps the user's edits. Returns `None` if the cluster's directory has no such files.
    pub(super) fn extend(dir: &Path, stores: &[StoreSpec]) -> anyhow::Result<Option<Self>> {
        let haproxy = Some(dir.join(HAPROXY)).filter(|file| file.exists());
        let files = Self { haproxy, prometheus: dir.join(PROMETHEUS) };
        if let Some(file) = &files.haproxy {
            let balancer = with_servers(&read(file)?, stores).with_context(|| {
                let file = file.display();
                format!("{file} has no section `listen pontoon`; move the file away, and repeat the command")
            })?;
            write(file, &balancer)?;
        } else if !files.prometheus.exists() {
            return Ok(None);
        }
        files.write_targets(stores)?;
        Ok(Some(files))
    }

    /// Tells the user what to do with the files.
    pub(super) fn advice(&self) -> String {
        let balancer = match &self.haproxy {
            Some(file) => format!("For one endpoint, give {} to HAProxy.", file.display()),
            None => "Add the new stores to your load balancer.".to_owned(),
        };
        format!("{balancer} For monitoring, give the files in {} to Prometheus.\n", self.prometheus.display())
    }

    fn write_targets(&self, stores: &[StoreSpec]) -> anyhow::Result<()> {
        stores.iter().try_for_each(|store| {
            let targets = serde_json::json!([{ "targets": [store.client] }]);
            write(&self.prometheus.join(format!("stores/{}.json", store.name)), &format!("{targets}\n"))
        })
    }
}

/// Returns a store's line in the configuration of HAProxy.
fn server(store: &StoreSpec) -> String {
    match store.port(2).port() {
        METRICS_PORT => format!("    server {} {}", store.name, store.client),
        port => format!("    server {} {} port {port}", store.name, store.client),
    }
}

/// Adds stores to the end of the section `listen pontoon`. A store replaces an earlier one of its name.
///
/// Returns `None` if there is no such section.
fn with_servers(config: &str, stores: &[StoreSpec]) -> Option<String> {
    let mut lines: Vec<_> = config.lines().map(str::to_owned).collect();
    let start = lines.iter().position(|line| line.trim() == "listen pontoon")? + 1;
    let is_body = |line: &&String| line.is_empty() || line.starts_with([' ', '\t', '#']);
    let body = &lines[start..start + lines[start..].iter().take_while(is_body).count()];
    let mut end = start + body.iter().rposition(|line| !line.trim().is_empty()).map_or(0, |it| it + 1);
    for store in stores {
        let is_earlier = |line: &&mut String| line.split_whitespace().take(2).eq(["server", &store.name]);
        if let Some(line) = lines[start..end].iter_mut().find(is_earlier) {
            *line = server(store);
        } else {
            lines.insert(end, server(store));
            end += 1;
        }
    }
    Some(lines.join("\n") + "\n")
}

fn haproxy(stores: &[StoreSpec]) -> String {
    let bind = match stores.iter().any(|store| store.client.host().contains(':')) {
        true => format!(":::{CLIENT_PORT} v4v6"),
        false => format!(":{CLIENT_PORT}"),
    };
    let servers: String = stores.iter().map(|store| server(store) + "\n").collect();
    format!(
        "global
    user haproxy
    group haproxy

listen pontoon
    bind {bind}
    mode tcp
    balance leastconn
    retries 3
    option redispatch 1
    option tcpka
    timeout connect 1s
    timeout client 24h
    timeout server 24h
    option httpchk GET /readyz/serving
    default-server check port {METRICS_PORT} inter 1s fall 2 rise 2
{servers}"
    )
}

/// Scrapes the client ports as a viewer, whose login can be revoked and opens no closed keyspace.
fn prometheus() -> String {
    let job = "    scheme: https
    authorization: { credentials_file: login/token }
    tls_config: { ca_file: login/ca.pem, cert_file: login/client.pem, key_file: login/client.key }
    file_sd_configs:
      - files: [stores/*.json]";
    format!(
        "# To create the login: pontoon operator add prometheus --role viewer --out-dir THIS_DIRECTORY/login
global:
  scrape_interval: 10s
rule_files:
  - alerts.yaml
scrape_configs:
  - job_name: pontoon
{job}
  - job_name: tenants-of-pontoon
    scrape_interval: 1m
    params: {{ of: [tenants] }}
{job}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stores(texts: &[&str]) -> Vec<StoreSpec> {
        texts.iter().map(|text| super::super::store(text).expect("a store")).collect()
    }

    #[test]
    fn the_load_balancer_has_the_configuration_of_the_manual() {
        let page = include_str!("../../../../../docs/src/control-planes.md");
        let block = page.split("\n\n").find(|it| it.starts_with("    listen pontoon")).expect("a block");
        let printed: String = block.lines().map(|line| format!("{}\n", &line[4..])).collect();
        assert!(haproxy(&stores(&["n1=10.0.0.1", "n2=10.0.0.2", "n3=10.0.0.3"])).ends_with(&printed));
    }

    #[test]
    fn the_files_have_each_stores_own_ports() {
        let stores = stores(&["a=[fd00::1]:4000", "b=db2.example"]);
        let balancer = haproxy(&stores);
        assert!(balancer.contains("bind :::2379 v4v6\n"), "{balancer}");
        assert!(balancer.ends_with("server a [fd00::1]:4000 port 4002\n    server b db2.example:2379\n"));
    }

    #[test]
    fn added_stores_keep_the_users_edits() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(ServiceFiles::extend(dir.path(), &stores(&["c=10.0.0.3"])).expect("succeeds").is_none());
        let files = ServiceFiles::create(dir.path(), &stores(&["a=10.0.0.1", "b=10.0.0.2"])).expect("writes");
        let haproxy = dir.path().join(HAPROXY);
        let monitoring = files.prometheus.join("prometheus.yml");
        let append =
            |path: &Path, text: &str| write(path, &(read(path).expect("reads") + text)).expect("writes");
        append(&haproxy, "\nlisten stats\n    server c 10.9.9.9:80\n");
        append(&monitoring, "alerting: {}\n");

        for _ in 0..2 {
            ServiceFiles::extend(dir.path(), &stores(&["c=[fd00::3]:2379", "a=10.0.0.4"])).expect("writes");
        }
        let balancer = read(&haproxy).expect("reads");
        let servers =
            "rise 2\n    server a 10.0.0.4:2379\n    server b 10.0.0.2:2379\n    server c [fd00::3]:2379\n";
        assert!(
            balancer.ends_with(&format!("{servers}\nlisten stats\n    server c 10.9.9.9:80\n")),
            "{balancer}"
        );
        assert!(read(&monitoring).expect("reads").ends_with("alerting: {}\n"));
        for (name, address) in [("a", "10.0.0.4:2379"), ("b", "10.0.0.2:2379"), ("c", "[fd00::3]:2379")] {
            let targets = read(&files.prometheus.join(format!("stores/{name}.json"))).expect("reads");
            assert_eq!(targets.trim(), format!(r#"[{{"targets":["{address}"]}}]"#));
        }
    }
}
