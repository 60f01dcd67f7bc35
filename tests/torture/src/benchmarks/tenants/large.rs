//! One large control plane, first on Pontoon and then on etcd. Its nodes renew their leases throughout, while all pods are
//! listed, five minutes of history are compacted, and a real kube-apiserver starts.

mod objects;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::MIB;
use super::control_planes::fleet::{Fleet, Tenant};
use super::control_planes::hosting::{Hosting, Security};
use super::control_planes::usage::Usage;
use crate::args::ClusterArguments;
use crate::cluster::STORES;
use crate::kubernetes::ControlPlane;
use crate::profile::{COMPACT, Client, Profile, RANGE, TXN};
use crate::verdict::Verdict;

/// The puts of one transaction while loading, and the concurrent transactions.
const PUTS: usize = 128;
const LOADERS: usize = 4;
/// The page size with which kube-apiserver fills a cache.
const PAGE_KEYS: i64 = 10_000;
/// The renewals of each node between two compactions.
const RENEWALS: usize = 30;
/// The pause in which the servers finish the work that loading has left.
const SETTLE: Duration = Duration::from_secs(15);
const START_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..))]
    nodes: u32,
    #[arg(long, default_value_t = 150_000, value_parser = clap::value_parser!(u32).range(1..))]
    pods: u32,
    /// The least length of the measurements without other work, with lists and with the compaction.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// One figure: its name, its unit, its value, and the bound on its ratio to etcd's.
type Figure = (&'static str, &'static str, f64, Option<f64>);

async fn load(client: &Client, puts: impl Iterator<Item = PutRequest>) -> anyhow::Result<()> {
    let operations = stream::iter(puts.map(|put| RequestOp { request: Some(Op::RequestPut(put)) }));
    let write =
        async |success| client.call::<()>(TXN, &TxnRequest { success, ..TxnRequest::default() }).await;
    operations
        .chunks(PUTS)
        .map(write)
        .buffer_unordered(LOADERS)
        .try_collect()
        .await
        .context("loading the objects")
}

/// Lists all pods in pages. Returns their number, and the revision.
async fn list(client: &Client) -> anyhow::Result<(usize, i64)> {
    let (key, range_end) = ("/registry/pods/".into(), "/registry/pods0".into());
    let (mut request, mut pods) =
        (RangeRequest { key, range_end, limit: PAGE_KEYS, ..RangeRequest::default() }, 0);
    loop {
        let page: RangeResponse = client.call(RANGE, &request).await.context("listing the pods")?;
        pods += page.kvs.len();
        if request.revision == 0 {
            request.revision = page.header.map_or(0, |header| header.revision);
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok((pods, request.revision)) };
        request.key = [&last.key[..], b"\0"].concat().into();
    }
}

impl Arguments {
    /// Returns the seconds until a real API server is ready and serves pods from its cache.
    async fn start_api_server(&self, hosting: &Hosting, tenant: &Tenant) -> anyhow::Result<f64> {
        let (ca, stem) = tenant.tls.as_ref().context("the cluster is not secure")?;
        let flags = [
            format!("--etcd-servers=https://{}", tenant.servers.join(",https://")),
            format!("--etcd-cafile={}", ca.display()),
            format!("--etcd-certfile={}.pem", stem.display()),
            format!("--etcd-keyfile={}.key", stem.display()),
        ];
        let (began, mut plane) = (Instant::now(), ControlPlane::start(hosting.clusters[0].dir(), &flags)?);
        plane.until_served("/readyz", START_TIMEOUT).await?;
        let path = "/api/v1/pods?resourceVersion=0&fieldSelector=spec.nodeName=node-0";
        let pods: serde_json::Value = serde_json::from_str(&plane.until_served(path, START_TIMEOUT).await?)?;
        let (found, expected) =
            (pods["items"].as_array().map_or(0, Vec::len), self.pods.div_ceil(self.nodes) as usize);
        ensure!(found == expected, "the API server has {found} pods on a node, not {expected}");
        Ok(began.elapsed().as_secs_f64())
    }

    async fn measure(&self, cluster: &ClusterArguments) -> anyhow::Result<[Figure; 8]> {
        let hosting = Hosting::start(cluster, STORES, 1, Security::Ecdsa).await?;
        let (nodes, pods, length) =
            (self.nodes as usize, self.pods as usize, Duration::from_secs(self.seconds));
        let tenant =
            hosting.tenant(0, Profile { endpoints: STORES, crds: 0, nodes, skips_compaction: true }, false);
        let client = Client::new(STORES, &tenant.resolver()?, &Arc::default());
        load(&client, (0..nodes).map(objects::node)).await?;
        load(&client, (0..pods).map(|n| objects::pod(n, n % nodes))).await?;
        for _ in 0..RENEWALS {
            load(&client, (0..nodes).map(objects::lease)).await?;
        }
        let mut fleet = Fleet::start(std::slice::from_ref(&tenant)).await?;
        sleep(SETTLE).await;
        fleet.take().await?;
        let mut p99 = async |phase: &str| {
            let calls = fleet.take().await?;
            println!("{}, {phase}: {calls}", hosting.clusters[0].software());
            anyhow::Ok(calls.p99_ms())
        };
        sleep(length).await;
        let idle = p99("idle").await?;

        let (began, mut lists, mut revision) = (Instant::now(), 0, 0);
        while began.elapsed() < length {
            let listed = list(&client).await?;
            ensure!(listed.0 == pods, "a list has {} pods, not {pods}", listed.0);
            (lists, revision) = (lists + 1, listed.1);
        }
        let (list_seconds, listing) = (began.elapsed().as_secs_f64() / f64::from(lists), p99("lists").await?);

        let end = Instant::now() + length;
        client
            .call::<()>(COMPACT, &CompactionRequest { revision, physical: true })
            .await
            .context("compacting")?;
        sleep_until(end).await;
        let compacting = p99("compaction").await?;

        let start_up = self.start_api_server(&hosting, &tenant).await?;
        p99("start of the API server").await?;
        let usage =
            Usage::of(&(0..STORES).filter_map(|store| hosting.clusters[0].pid(store)).collect::<Vec<_>>())?;
        Ok([
            ("p99 of renewals", "ms", idle, None),
            ("the same during full lists", "ms", listing, Some(0.5)),
            ("the same during a compaction", "ms", compacting, Some(0.5)),
            ("one full list", "s", list_seconds, None),
            ("start of kube-apiserver", "s", start_up, Some(1.0)),
            ("peak memory, all servers", "MiB", usage.peak_bytes / MIB, Some(0.5)),
            ("anonymous memory at the end", "MiB", usage.anonymous_bytes / MIB, None),
            ("CPU time of the whole run", "s", usage.cpu_seconds, None),
        ])
    }
}

/// Runs the benchmark, and returns whether all bounds hold.
pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    ensure!(arguments.cluster.etcd.is_some(), "name the binary to compare with, as --etcd PATH");
    let dir = |name| arguments.cluster.dir.as_ref().map(|dir| dir.join(name));
    let ours = arguments
        .measure(&ClusterArguments { etcd: None, dir: dir("pontoon"), ..arguments.cluster.clone() })
        .await?;
    let store_flag = vec![format!("--quota-backend-bytes={}", 8u64 << 30)];
    let theirs = arguments
        .measure(&ClusterArguments { store_flag, dir: dir("etcd"), ..arguments.cluster.clone() })
        .await?;
    let (mut verdict, mut rows) = (Verdict::default(), Vec::new());
    for ((name, unit, ours, bound), (_, _, theirs, _)) in ours.into_iter().zip(theirs) {
        let digits = usize::from(unit != "MiB");
        rows.push(format!(
            "| {name} | {ours:.digits$} {unit} | {theirs:.digits$} {unit} | {:.2} |",
            ours / theirs
        ));
        if let Some(bound) = bound {
            verdict.at_most(&format!("{name}, relative to etcd"), ours / theirs, bound);
        }
    }
    println!("\n| | Pontoon | etcd | ratio |\n|---|--:|--:|--:|\n{}", rows.join("\n"));
    Ok(verdict.holds())
}
