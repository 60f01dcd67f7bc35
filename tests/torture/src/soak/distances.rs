//! Five secure stores at three sites: where the leaders go, and what requests, renewals and forwarding cost.
//!
//! Proxies delay the links between the stores. A client is next to the store that it calls.

mod renewals;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
};
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;

use super::cli::items;
use super::credentials::issue_for_keyspace;
use super::recorder::retry;
use super::site::{Lab, Site};
use super::stores::name;

const ZONES: [&str; 5] = ["a", "a", "b", "b", "c"];
/// The round-trip times in milliseconds between the sites a and b, a and c, and b and c.
const TIE_BREAKER: [u64; 3] = [20, 300, 300];
const REGIONS: [u64; 3] = [60, 140, 80];
const KEYSPACES: usize = 45;
/// The keyspace whose requests are measured.
const MEASURED: &str = "t0";
const SAMPLES: usize = 15;
const LEASE_TTL: Duration = Duration::from_secs(6);

#[derive(Debug, Args)]
pub(crate) struct DistancesArguments {
    /// The pontoon binary; default: the one next to this program.
    #[arg(long, value_name = "BIN")]
    pontoon: Option<PathBuf>,
    /// Also measure the renewals of three members of this etcd.
    #[arg(long, value_name = "BIN")]
    etcd: Option<PathBuf>,
    /// Only check that the leaders avoid the tie-breaker, and that an abandoned lease ends.
    #[arg(long)]
    quick: bool,
}

pub(crate) async fn run(arguments: &DistancesArguments) -> anyhow::Result<bool> {
    let lab = Lab::new(arguments.pontoon.as_deref()).await?;
    let outcome = measure(&lab, arguments).await;
    lab.finish(outcome.map(|()| true))
}

fn lay_out(site: &Site, [ab, ac, bc]: [u64; 3]) {
    site.stores.delay(|from, to| {
        Duration::from_millis(match (ZONES[from.min(to)], ZONES[from.max(to)]) {
            ("a", "b") => ab,
            ("a", "c") => ac,
            ("b", "c") => bc,
            _ => 0,
        })
    });
}

/// Returns the index of the store that leads a keyspace, and the indexes of those with a replica.
async fn placement(site: &Site) -> anyhow::Result<Vec<(String, usize, Vec<usize>)>> {
    let status = site.cli.run_at(ZONES.len() - 1, "status").await?;
    let index = |id: &serde_json::Value| {
        let store = items(&status["stores"]).iter().find(|store| store["store"] == *id);
        (0..ZONES.len()).find(|at| store.is_some_and(|store| store["name"] == name(*at))).context("no leader")
    };
    let tenants = items(&status["groups"]).iter().filter_map(|it| Some((it, it["group"].as_str()?)));
    let place = |(group, name): (&serde_json::Value, &str)| {
        let replicas = items(&group["replicas"]).iter().map(index).collect::<anyhow::Result<_>>()?;
        Ok((name.to_owned(), index(&group["leader"])?, replicas))
    };
    tenants.filter(|(_, name)| name.starts_with('t')).map(place).collect()
}

/// Waits until no store of the sites `avoided` leads, and prints the number of leaders on each store.
async fn until_placed(site: &Site, layout: &str, avoided: &[&str]) -> anyhow::Result<()> {
    let began = Instant::now();
    let counts = retry(async || {
        let mut counts = [0; ZONES.len()];
        placement(site).await?.iter().for_each(|(_, leader, _)| counts[*leader] += 1);
        let is_misplaced =
            counts.iter().zip(ZONES).any(|(count, zone)| *count > 0 && avoided.contains(&zone));
        ensure!(counts.iter().sum::<usize>() == KEYSPACES && !is_misplaced, "the stores lead {counts:?}");
        Ok(counts)
    });
    println!("\n{layout}: the stores {ZONES:?} lead {:?} after {:.0?}", counts.await?, began.elapsed());
    Ok(())
}

async fn put(channel: &Channel) -> anyhow::Result<()> {
    let request = PutRequest { key: "k".into(), value: vec![7; 256].into(), ..PutRequest::default() };
    Ok(KvClient::new(channel.clone()).put(request).await.map(drop)?)
}

async fn get(channel: &Channel, key: &'static str) -> anyhow::Result<bool> {
    let request = RangeRequest { key: key.into(), ..RangeRequest::default() };
    Ok(KvClient::new(channel.clone()).range(request).await?.into_inner().count > 0)
}

async fn median(mut request: impl AsyncFnMut() -> anyhow::Result<()>) -> anyhow::Result<Duration> {
    let mut times = Vec::new();
    for _ in 0..SAMPLES {
        let began = Instant::now();
        request().await?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    Ok(times[SAMPLES / 2])
}

/// The connections of the measured keyspace's client to all stores.
struct Tenant<'a> {
    site: &'a Site,
    channels: Vec<Channel>,
}

impl Tenant<'_> {
    /// Returns the leader, the followers, and the stores without a replica.
    async fn roles(&self) -> anyhow::Result<(usize, Vec<usize>, Vec<usize>)> {
        let all = retry(async || placement(self.site).await).await?;
        let (_, leader, replicas) =
            all.into_iter().find(|(name, ..)| name == MEASURED).context("no keyspace")?;
        let (followers, others) =
            (0..ZONES.len()).filter(|at| *at != leader).partition(|at| replicas.contains(at));
        Ok((leader, followers, others))
    }

    /// Prints the median latencies through each store. An event's latency counts from the start of its put at the leader.
    async fn print_latencies(&self) -> anyhow::Result<()> {
        let (leader, followers, _) = self.roles().await?;
        println!("| store | site | role | put | get | watch event |\n|---|---|---|---|---|---|");
        for (at, channel) in self.channels.iter().enumerate() {
            let create =
                RequestUnion::CreateRequest(WatchCreateRequest { key: "k".into(), ..Default::default() });
            let requests = tokio_stream::once(WatchRequest { request_union: Some(create) })
                .chain(tokio_stream::pending());
            let puts = median(async || put(channel).await).await?;
            let gets = median(async || get(channel, "k").await.map(drop)).await?;
            let mut events = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
            events.message().await?;
            let event = median(async || {
                put(&self.channels[leader]).await?;
                Ok(events.message().await.map(drop)?)
            });
            let role = if at == leader {
                "leader"
            } else if followers.contains(&at) {
                "follower"
            } else {
                "no replica"
            };
            println!(
                "| {} | {} | {role} | {puts:.1?} | {gets:.1?} | {:.1?} |",
                name(at),
                ZONES[at],
                event.await?
            );
        }
        Ok(())
    }

    /// Returns the requests per second of 64 clients of one store.
    async fn throughput(&self, store: usize, writes: bool) -> anyhow::Result<u64> {
        let (until, channel) = (Instant::now() + Duration::from_secs(2), &self.channels[store]);
        let client = async |_| {
            let mut count = 0;
            while Instant::now() < until {
                if writes {
                    put(channel).await?;
                } else {
                    get(channel, "k").await?;
                }
                count += 1;
            }
            anyhow::Ok(count)
        };
        Ok(try_join_all((0..64).map(client)).await?.into_iter().sum::<u64>() / 2)
    }

    /// Prints the median throughput through a follower, and through a store without a replica.
    async fn print_throughput(&self, links: &str) -> anyhow::Result<()> {
        let (_, followers, others) = self.roles().await?;
        for (what, writes) in [("puts", true), ("gets", false)] {
            let (mut with, mut without) = ([0; 3], [0; 3]);
            for (with, without) in with.iter_mut().zip(&mut without) {
                (*with, *without) =
                    (self.throughput(followers[0], writes).await?, self.throughput(others[0], writes).await?);
            }
            with.sort_unstable();
            without.sort_unstable();
            let (with, without) = (with[1], without[1]);
            let ratio = without as f64 / with as f64;
            println!(
                "{what}/s, {links}: {with} through a follower, {without} through a store without a replica ({ratio:.2})"
            );
        }
        Ok(())
    }

    /// Abandons a lease, and transfers the leadership every half TTL until the lease ends.
    async fn abandon_lease(&self) -> anyhow::Result<()> {
        let (channel, grant) =
            (&self.channels[0], LeaseGrantRequest { ttl: LEASE_TTL.as_secs().cast_signed(), id: 0 });
        let began = Instant::now();
        let lease = retry(async || Ok(LeaseClient::new(channel.clone()).lease_grant(grant).await?))
            .await?
            .into_inner()
            .id;
        let leased = PutRequest { key: "leased".into(), lease, ..PutRequest::default() };
        KvClient::new(channel.clone()).put(leased).await?;
        let transfers = async {
            for transfer in 1..=20 {
                let (_, followers, _) = self.roles().await?;
                tokio::time::sleep_until((began + LEASE_TTL / 2 * transfer).into()).await;
                // A failed transfer is repeated in the next round.
                let _ = self
                    .site
                    .cli
                    .run(&format!("transfer-leadership {MEASURED} {}", name(followers[0])))
                    .await;
            }
            anyhow::bail!("an abandoned lease has outlived 20 leader changes")
        };
        let ends = async {
            while get(channel, "leased").await.unwrap_or(true) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            error = transfers => return error,
            () = ends => ensure!(began.elapsed() >= LEASE_TTL, "a lease has ended early"),
        }
        println!(
            "\nan abandoned lease of {LEASE_TTL:?} ends after {:.1?}, with a leader change every half TTL",
            began.elapsed()
        );
        Ok(())
    }
}

async fn measure(lab: &Lab, arguments: &DistancesArguments) -> anyhow::Result<()> {
    let site = &lab.start("sites", &ZONES, Vec::new(), false).await?;
    let names: Vec<_> = (0..KEYSPACES).map(|n| format!("t{n}")).collect();
    std::fs::write(site.dir.join("keyspaces.txt"), names.join("\n"))?;
    site.cli.run_until_success("keyspace create --from keyspaces.txt").await?;
    let session = site.session(MEASURED, issue_for_keyspace(&site.cli, &site.dir, MEASURED, "").await?.0);
    let connect = async |store| {
        let mut session = session.clone();
        session.switch_to(store);
        let (channel, _) = session.connect().await?;
        put(&channel).await.map(|()| channel)
    };
    let channels =
        try_join_all((0..ZONES.len()).map(|store| retry(async move || connect(store).await))).await?;
    let tenant = Tenant { site, channels };

    lay_out(site, TIE_BREAKER);
    until_placed(site, "two sites and a tie-breaker", &["c"]).await?;
    if !arguments.quick {
        tenant.print_latencies().await?;
        lay_out(site, REGIONS);
        tokio::time::sleep(Duration::from_secs(10)).await;
        until_placed(site, "three regions", &[]).await?;
        tenant.print_latencies().await?;

        println!("\nall stores 20 ms apart");
        site.stores.delay(|_, _| renewals::ROUND_TRIP);
        tokio::time::sleep(Duration::from_secs(10)).await;
        tenant.print_latencies().await?;
        let (leader, followers, others) = tenant.roles().await?;
        for (role, store) in
            [("the leader", leader), ("a follower", followers[0]), ("a store without a replica", others[0])]
        {
            println!("renewals/s at {role}: {}", renewals::per_second(&tenant.channels[store]).await?);
        }
        if let Some(etcd) = &arguments.etcd {
            renewals::print_of_etcd(etcd).await?;
        }
        tenant.print_throughput("20 ms apart").await?;
        lay_out(site, [0; 3]);
        tenant.print_throughput("no delay").await?;
    }
    lay_out(site, [0; 3]);
    tenant.abandon_lease().await
}
