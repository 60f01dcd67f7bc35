//! The manual's HAProxy configuration.

use std::process::Command;

use pontoon_harness::{Cluster, Process, free_ports, put_request, retry};

/// Returns the manual's configuration, with a test's addresses. `ports` are the endpoint's, and then the stores' metrics ports.
fn configuration_of_the_manual(cluster: &Cluster, ports: &[u16]) -> String {
    let page = include_str!("../../../../../docs/src/control-planes.md");
    let printed =
        page.split("\n\n").find(|block| block.starts_with("    listen pontoon")).expect("a configuration");
    let with_store = |text: String, i: usize| {
        let address = format!("{} port {}", cluster.endpoint(i), ports[i + 1]);
        text.replace(&format!("10.0.0.{}:2379", i + 1), &address)
    };
    (0..3).fold(printed.replace("bind :2379", &format!("bind 127.0.0.1:{}", ports[0])), with_store) + "\n"
}

#[tokio::test(flavor = "multi_thread")]
async fn haproxy_passes_certificates_through_and_avoids_a_store_that_hangs() {
    if !pontoon_testing::require_command(&["haproxy", "-v"], "haproxy") {
        return;
    }
    let (mut cluster, ports) = (Cluster::new_with_tenant(3, &[]), free_ports(4));
    for (store, port) in cluster.stores.iter_mut().zip(&ports[1..]) {
        store.flags.extend([format!("--metrics-listen=127.0.0.1:{port}"), "--metrics-tls".into()]);
    }
    let (cluster, file) = (cluster.started(), tempfile::NamedTempFile::new().expect("a file"));
    std::fs::write(&file, configuration_of_the_manual(&cluster, &ports)).expect("writes");
    let _haproxy =
        Process::spawn(Command::new("haproxy").args(["-db", "-f"]).arg(file.path())).expect("starts");
    let tenant = cluster.tenant(0).with_address(format!("127.0.0.1:{}", ports[0]));
    // Returns the number of stores that six new connections reach.
    let reached = async || {
        let (mut members, mut open) = (std::collections::BTreeSet::new(), Vec::new());
        for _ in 0..6 {
            let mut kv = pontoon_proto::etcdserverpb::kv_client::KvClient::new(tenant.lazy_channel(|it| it));
            let put =
                tokio::time::timeout(std::time::Duration::from_secs(2), kv.put(put_request("k", "v"))).await;
            let response = put.map_err(|it| it.to_string())?.map_err(|it| it.to_string())?;
            members.extend(response.into_inner().header.map(|header| header.member_id));
            open.push(kv);
        }
        Ok::<_, String>(members.len())
    };
    let until_reached = async |count: usize| {
        let is_count = |found: usize| (found == count).then_some(()).ok_or_else(|| format!("{found} stores"));
        retry("all connections work", || async { is_count(reached().await?) }).await;
    };
    until_reached(3).await;
    cluster.signal(0, "STOP");
    until_reached(2).await;
    cluster.signal(0, "CONT");
    until_reached(3).await;
}
