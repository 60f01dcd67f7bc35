//! `pontoon keyspace hosts` with a real CoreDNS.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use pontoon_harness::{Cluster, Process, Proxy, free_ports, retry, until};
use serde_json::json;

/// The address that store `i` advertises to clients. No test client dials it.
fn advertised(i: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, 10 + u8::try_from(i).expect("a few stores"))
}

/// Asks the DNS server on a loopback port for the A records of `name` (RFC 1035, section 4.1).
fn resolve(port: u16, name: &str) -> std::io::Result<Vec<Ipv4Addr>> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').chain([""]) {
        query.push(u8::try_from(label.len()).expect("a short label"));
        query.extend(label.bytes());
    }
    query.extend([0, 1, 0, 1]);
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send_to(&query, ("127.0.0.1", port))?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    // The records have one name and type, and so one length. Each ends with its address.
    let (records, count) = (&response[query.len()..length], usize::from(response[7]));
    let address = |record: &[u8]| Ipv4Addr::from(*record.last_chunk::<4>().expect("an address"));
    Ok(records.chunks(records.len().checked_div(count).unwrap_or(1)).take(count).map(address).collect())
}

/// Returns the manual's Corefile, with a test's ports and hosts file.
fn corefile_of_the_manual(port: u16, hosts: &str, upstream: u16) -> String {
    let page = include_str!("../../../../../docs/src/control-planes.md");
    let printed = page.split("\n\n").find(|block| block.starts_with("    db.example {")).expect("a Corefile");
    printed
        .replace("db.example {", &format!("db.example:{port} {{\n bind 127.0.0.1"))
        .replace("/var/lib/coredns/pontoon.hosts", hosts)
        .replace("10.0.0.53", &format!("127.0.0.1:{upstream}"))
}

/// Returns a server with the tutorial's wildcard record of the first store.
fn wildcard_server(port: u16) -> String {
    let answer = format!("answer \"{{{{ .Name }}}} 60 IN A {}\"", advertised(0));
    format!("n1.db.example:{port} {{\n bind 127.0.0.1\n template IN A {{\n {answer}\n }}\n}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_name_follows_its_replicas_in_coredns() {
    if !pontoon_testing::require_command(&["coredns", "-version"], "coredns") {
        return;
    }
    let mut cluster = Cluster::new_with_forwarding(&[]).in_separate_zones();
    for (i, store) in cluster.stores.iter_mut().enumerate() {
        store.flags.push(format!("--advertise-client={}:2379", advertised(i)));
    }
    let mut cluster = cluster.started();
    let (hosts, corefile, ports) = (cluster.beside("hosts"), cluster.beside("Corefile"), free_ports(2));
    let port = ports[0];
    let hosts = hosts.to_str().expect("UTF-8");
    let endpoints = (0..5).map(|i| cluster.endpoint(i)).collect::<Vec<_>>().join(",");
    let cli = cluster.cli(0).with_endpoints(&endpoints);
    let write = ["keyspace", "hosts", "--domain=db.example", "--to", hosts];
    cli.run(&write);
    let _updater = Process::spawn(cli.command(&write).arg("--every=300ms")).expect("starts");
    let config = [corefile_of_the_manual(port, hosts, ports[1]), wildcard_server(ports[1])].join("\n");
    std::fs::write(&corefile, config).expect("writes");
    let _coredns = Process::spawn(Command::new("coredns").arg("-conf").arg(&corefile).stdout(Stdio::null()))
        .expect("starts");
    let leads_to = async |stores: &[usize]| {
        let expected: BTreeSet<_> = stores.iter().copied().map(advertised).collect();
        retry("the name leads to the replicas", || async {
            let found = resolve(port, "tenant.db.example");
            if found.as_ref().is_ok_and(|found| BTreeSet::from_iter(found.clone()) == expected) {
                Ok(())
            } else {
                Err(format!("{found:?}"))
            }
        })
        .await;
    };

    let (stores, tenant) = (cli.json(&["store", "list"]), cli.json(&["keyspace", "describe", "tenant"]));
    let has_replica =
        |i: &usize| tenant["replicas"].as_array().expect("a list").contains(&stores["stores"][*i]["store"]);
    let (holders, others): (Vec<_>, Vec<_>) = (0..5).partition(has_replica);
    assert_eq!(holders.len(), 3, "{stores} {tenant}");
    leads_to(&holders).await;
    // Most clients dial the first address.
    let first: BTreeSet<_> =
        (0..100).map(|_| resolve(port, "tenant.db.example").expect("resolves")[0]).collect();
    assert_eq!(first.len(), 3);
    assert_eq!(resolve(port, "tenant.n1.db.example").expect("resolves"), [advertised(0)]);

    let name = |i: usize| format!("n{}", i + 1);
    cli.run(&["keyspace", "move", "tenant", "--from", &name(holders[0]), "--to", &name(others[0])]);
    leads_to(&[holders[1], holders[2], others[0]]).await;

    cluster.kill(holders[1]);
    leads_to(&[holders[2], others[0]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_store_does_not_decide_the_names() {
    let mut cluster = Cluster::new(3, &[]);
    let mut links = Vec::new();
    for store in &cluster.stores {
        links.push(Proxy::start(vec![store.peer_address()]).await);
    }
    for (i, store) in cluster.stores.iter_mut().enumerate() {
        store.flags.push(format!("--advertise-client={}:2379", advertised(i)));
        let peers = (0..3).filter(|peer| (*peer == 0) != (i == 0));
        store.flags.extend(peers.map(|peer| format!("--dial=n{}={}", peer + 1, links[peer].address)));
    }
    let cluster = cluster.started();
    let all =
        cluster.cli(0).with_endpoints(&(0..3).map(|i| cluster.endpoint(i)).collect::<Vec<_>>().join(","));
    let hosts = ["keyspace", "hosts", "--domain=db.example"];
    links.iter().for_each(|link| link.cut(true));
    until("the first store knows that it is cut off", || {
        cluster.cli(0).try_run(&hosts).2.contains("reaches only 1")
    })
    .await;
    let expected = json!([advertised(1).to_string(), advertised(2).to_string()]);
    until("the name leads to the others", || {
        all.try_json(&hosts).1["hosts"]["default.db.example"] == expected
    })
    .await;
}
