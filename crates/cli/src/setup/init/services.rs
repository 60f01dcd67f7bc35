//! The configuration files of a cluster's load balancer and monitoring.

use std::path::Path;

use super::{CLIENT_PORT, StoreSpec};
use crate::setup::key_files::write;

/// The configuration file of HAProxy, within the cluster's directory.
pub(super) const HAPROXY: &str = "haproxy.cfg";
/// The directory of Prometheus' files, within the cluster's directory.
pub(super) const PROMETHEUS: &str = "prometheus";

const ALERTS: &str = include_str!("../../../../../deploy/prometheus/alerts.yaml");
const HEADER: &str = "# `pontoon init --add` replaces this file.";

/// Writes the files for these stores to the cluster's directory.
pub(super) fn write_all(dir: &Path, stores: &[StoreSpec]) -> anyhow::Result<()> {
    write(&dir.join(HAPROXY), &haproxy(stores))?;
    write(&dir.join(PROMETHEUS).join("prometheus.yml"), &prometheus(stores))?;
    write(&dir.join(PROMETHEUS).join("alerts.yaml"), ALERTS)
}

fn haproxy(stores: &[StoreSpec]) -> String {
    let metrics_port = CLIENT_PORT + 2;
    let server = |store: &StoreSpec| match store.port(2).port() {
        port if port == metrics_port => format!("    server {} {}\n", store.name, store.client),
        port => format!("    server {} {} port {port}\n", store.name, store.client),
    };
    let servers: String = stores.iter().map(server).collect();
    let bind = match stores.iter().any(|store| store.client.host().contains(':')) {
        true => format!(":::{CLIENT_PORT} v4v6"),
        false => format!(":{CLIENT_PORT}"),
    };
    format!(
        "{HEADER}
global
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
    default-server check port {metrics_port} inter 1s fall 2 rise 2
{servers}"
    )
}

/// Scrapes the client ports as a viewer, whose login can be revoked and opens no closed keyspace.
fn prometheus(stores: &[StoreSpec]) -> String {
    let targets = serde_json::Value::from_iter(stores.iter().map(|store| store.client.to_string()));
    let job = format!(
        "    scheme: https
    authorization: {{ credentials_file: login/token }}
    tls_config: {{ ca_file: login/ca.pem, cert_file: login/client.pem, key_file: login/client.key }}
    static_configs:
      - targets: {targets}"
    );
    format!(
        "{HEADER}
# To create the login: pontoon operator add prometheus --role viewer --out-dir THIS_DIRECTORY/login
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
        assert!(prometheus(&stores).contains(r#"targets: ["[fd00::1]:4000","db2.example:2379"]"#));
    }
}
