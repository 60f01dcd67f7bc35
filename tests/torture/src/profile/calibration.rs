//! Compares the counts of the client profile with those of a real control plane. Each gets a store behind three endpoints.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use pontoon_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::time::{Instant, sleep};

use super::meter::{Counts, Meter};
use super::{ApiServer, Client, Profile, RANGE, Resolver, Stats, Target};
use crate::args::ClusterArguments;
use crate::cluster::Cluster;
use crate::kubernetes::ControlPlane;

const ENDPOINTS: usize = 3;
/// The largest difference of a count, relative to the real one.
const TOLERANCE: f64 = 0.2;
/// A control plane is idle once it writes only its leases: this many times in [`IDLE_PERIOD`].
const IDLE_WRITES: std::ops::RangeInclusive<i64> = 9..=15;
const IDLE_PERIOD: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The length of the measurement. The default covers two rounds of the slowest periodic call.
    #[arg(long, default_value_t = 132, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// A store, and the meter in front of it.
struct Metered {
    meter: Meter,
    direct: Client,
    cluster: Cluster,
}

fn resolver(endpoints: Vec<String>) -> Resolver {
    Arc::new(move |endpoint| Target::local(&endpoints[endpoint], None))
}

impl Metered {
    async fn start(arguments: &ClusterArguments, name: &str) -> anyhow::Result<Self> {
        let dir = arguments.dir.as_ref().map(|dir| dir.join(name));
        let mut cluster = Cluster::prepare_of(&ClusterArguments { dir, ..arguments.clone() }, 1)?;
        cluster.launch().await?;
        let meter = Meter::start(&cluster.clients()[0], ENDPOINTS).await?;
        Ok(Self { meter, direct: Client::new(1, &resolver(cluster.clients()), &Arc::default()), cluster })
    }

    /// Returns the counts and the revision.
    async fn sample(&self) -> anyhow::Result<(Counts, i64)> {
        let get = RangeRequest { key: "any".into(), ..RangeRequest::default() };
        let response: RangeResponse =
            tokio::time::timeout(START_TIMEOUT, self.direct.call(RANGE, &get)).await??;
        Ok((self.meter.counts(), response.header.context("the response has no header")?.revision))
    }

    async fn until_idle(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let (_, before) = self.sample().await?;
            sleep(IDLE_PERIOD).await;
            let writes = self.sample().await?.1 - before;
            if IDLE_WRITES.contains(&writes) {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "the control plane is not idle: {writes} writes in {IDLE_PERIOD:?}"
            );
        }
    }

    async fn measure(&self, seconds: u64) -> anyhow::Result<[(&'static str, f64); 7]> {
        let (before, first) = self.sample().await?;
        sleep(Duration::from_secs(seconds)).await;
        let (after, last) = self.sample().await?;
        let rate = |count: fn(Counts) -> usize| (count(after) - count(before)) as f64 / seconds as f64;
        Ok([
            ("connections", after.connections as f64),
            ("watch streams", after.streams as f64),
            ("calls/s", rate(|counts| counts.calls)),
            ("writes/s", (last - first) as f64 / seconds as f64),
            ("requests/s, with progress requests", rate(|counts| counts.requests)),
            ("watch responses/s", rate(|counts| counts.stream_responses)),
            ("pings/s", rate(|counts| counts.pings)),
        ])
    }
}

/// Runs the comparison, and returns whether every count is within the tolerance.
pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let real = Metered::start(&arguments.cluster, "real").await?;
    let model = Metered::start(&arguments.cluster, "model").await?;
    let (profile, stats) = (Profile { endpoints: ENDPOINTS, ..Profile::default() }, Arc::<Stats>::default());
    let _model = ApiServer::start(profile, &resolver(model.meter.endpoints.clone()), &stats);

    let urls: Vec<_> = real.meter.endpoints.iter().map(|endpoint| format!("http://{endpoint}")).collect();
    let mut plane = ControlPlane::start(real.cluster.dir(), &[format!("--etcd-servers={}", urls.join(","))])?;
    plane.until_served("/readyz", START_TIMEOUT).await?;
    plane.start_controllers()?;
    real.until_idle().await?;
    let (of_real, of_model) =
        tokio::try_join!(real.measure(arguments.seconds), model.measure(arguments.seconds))?;
    plane.check_running()?;

    println!("| | real | model | |\n|---|--:|--:|---|");
    let mut matches = true;
    for ((name, real), (_, model)) in of_real.into_iter().zip(of_model) {
        let is_close = (model - real).abs() <= TOLERANCE * real;
        println!("| {name} | {real:.1} | {model:.1} | {} |", if is_close { "" } else { "DIFFERENT" });
        matches &= is_close;
    }
    Ok(matches)
}
