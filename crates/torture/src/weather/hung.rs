//! The disk of a store with leaders hangs, first for half a second and then for a long time. Needs root.

use std::time::Duration;

use tokio::time::Instant;

use super::super::cluster::{Cluster, STORES};
use super::disk::Disk;
use super::load::{Figures, Plan};
use super::proxied_cluster::{ProxiedCluster, elections};
use super::{LoadArguments, Verdict};

/// The store whose disk hangs.
const HUNG: usize = 0;
const HICCUP: Duration = Duration::from_millis(500);

pub(crate) async fn run(arguments: &LoadArguments) -> anyhow::Result<bool> {
    let cluster = Cluster::prepare(&arguments.cluster)?;
    let disk = Disk::under(&cluster, HUNG)?;
    let field = ProxiedCluster::start_prepared(cluster, &["--flow-control", "all"], arguments.groups).await?;
    let leaders = field.settled().await?;
    let keyspaces = field.led_by(&leaders, &(0..STORES).collect::<Vec<_>>())?;
    let led = field.led_by(&leaders, &[HUNG])?.len();
    let watcher = STORES - 1;
    let addresses = (HUNG + 1..STORES).map(|store| field.cluster.stores[store].client.clone()).collect();
    let mut plan = Plan { addresses, keyspaces, ..arguments.plan() };
    let mut load = arguments.begin(&mut plan).await?;
    let length = Duration::from_secs(arguments.seconds);
    let before = load.watch(length).await;
    println!("before: {before}; {led} groups are led by the store whose disk will hang");
    let mut verdict = Verdict::default();

    let at_first = field.leaders_at(watcher).await?;
    disk.freeze()?;
    tokio::time::sleep(HICCUP).await;
    disk.thaw()?;
    let hiccup = load.watch(Duration::from_secs(5)).await;
    println!("half a second, and the five after it: {hiccup}");
    let now = field.leaders_at(watcher).await?;
    verdict.at_most("elections after half a second", elections(&at_first, &now, &plan.keyspaces) as f64, 0.0);

    let start = Instant::now();
    disk.freeze()?;
    let (mut parts, mut led_until) = (Vec::new(), None);
    let mut came_back = 0usize;
    while start.elapsed() < Duration::from_secs(10) + length {
        parts.extend(load.watch_seconds(Duration::from_millis(500)).await);
        let leads = field.led_by(&field.leaders_at(watcher).await?, &[HUNG]).map_or(0, |led| led.len());
        match led_until {
            None if leads == 0 => led_until = Some(start.elapsed()),
            Some(_) => came_back = came_back.max(leads),
            None => {}
        }
    }
    let later = Figures::of(parts.split_off(10.min(parts.len())));
    println!("the first ten seconds: {}", Figures::of(parts));
    println!("after them: {later}");
    disk.thaw()?;
    let took = led_until.map_or(f64::INFINITY, |took| took.as_secs_f64());
    verdict.at_most("seconds until it leads nothing", took, 5.0);
    verdict.at_most("groups that it led again while its disk hung", came_back as f64, 0.0);
    verdict.at_least("throughput after ten seconds / before", later.per_second() / before.per_second(), 0.95);
    let until = Instant::now() + length.max(Duration::from_secs(30));
    let mut lag = u64::MAX;
    while Instant::now() < until && lag > 200 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        lag = field.lag(HUNG).await.unwrap_or(u64::MAX);
    }
    verdict.at_most("entries that it lacks in the end", lag as f64, 200.0);
    load.end().await;
    drop(field);
    drop(disk);
    Ok(verdict.holds())
}
