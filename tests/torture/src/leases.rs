//! Short leases while their leader is killed, stopped, or partitioned in one or both directions. The holders renew them as
//! etcd's clients do and can always reach two stores, so none may expire. An abandoned lease must still expire.
//!
//! Peer traffic passes through proxies; the holders connect directly. Like etcd's clients, a holder
//! waits for a response as long as its stream is open, unless the store stops answering pings.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::ValueEnum as _;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use super::args::{LeasesArguments, Loss};
use super::cluster::{Cluster, STORES};
use super::leader::leader_of;
use super::proxied_cluster::ProxiedCluster;
use super::random::SplitMix64;
use super::verdict::Verdict;

/// The back-off of etcd's clients after a stream fails.
const STREAM_PAUSE: Duration = Duration::from_millis(500);
/// The pause after a failed connection. It is short, because etcd's clients skip stores that they are not connected to.
const CONNECT_PAUSE: Duration = Duration::from_millis(10);
/// The time after which a client's pings detect a stopped store.
const PING_TIMEOUT: Duration = Duration::from_millis(1500);
/// A sentinel store index, which means that no store is suspended with SIGSTOP.
const NO_STORE: usize = usize::MAX;
/// The longest time that an abandoned lease may outlive its TTL. It lives longer because clients get time to
/// reconnect after an outage.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// The observations of the lease holders during one leader failure.
#[derive(Debug, Default)]
struct Seen {
    /// The leases that expired.
    ended: BTreeSet<i64>,
    /// The longest time between two keep-alive responses for one lease, and the id of that lease.
    longest: (Duration, i64),
}

/// Fails the leader repeatedly, and returns whether all renewed leases survived.
pub(crate) async fn run(arguments: &LeasesArguments) -> anyhow::Result<bool> {
    let mut field = ProxiedCluster::start(Cluster::prepare(&arguments.cluster)?).await?;
    let (seen, stop) = (Arc::new(Mutex::new(Seen::default())), Arc::new(AtomicBool::new(false)));
    let stopped = Arc::new(AtomicUsize::new(NO_STORE));
    let ttl = Duration::from_secs(u64::try_from(arguments.ttl).context("a TTL is positive")?);
    let mut owners = JoinSet::new();
    let mut ids = Vec::new();
    for number in 0..arguments.owners * STORES as u32 {
        let id = i64::from(number) + 1;
        grant(&field.cluster.stores[0].client_address(), id, arguments.ttl).await?;
        let owner = LeaseHolder {
            addresses: field.cluster.clients(),
            store: number as usize % STORES,
            id,
            ttl,
            seen: Arc::clone(&seen),
            stopped: Arc::clone(&stopped),
        };
        owners.spawn(owner.run(Arc::clone(&stop)));
        ids.push(id);
    }
    let losses = if arguments.losses.is_empty() { Loss::value_variants() } else { &arguments.losses[..] };
    let mut random = SplitMix64::new(u64::from(std::process::id()), 0);
    let mut verdict = Verdict::default();
    println!("{} leases of {ttl:?}; the leader is lost {} times in each way", ids.len(), arguments.tries);
    for &loss in losses {
        let (mut ended, mut longest) = (0, Vec::new());
        for _ in 0..arguments.tries {
            // Wait a random time, so that the failures hit different points of the renewal interval.
            tokio::time::sleep(random.millis(500, 2_000)).await;
            let leader = leader_of(&field.cluster.clients()).await?;
            let abandoned = i64::from(u32::MAX);
            grant(&field.cluster.stores[(leader + 1) % STORES].client_address(), abandoned, arguments.ttl)
                .await?;
            *seen.lock().unwrap_or_else(PoisonError::into_inner) = Seen::default();
            stopped.store(if loss == Loss::Stopped { leader } else { NO_STORE }, Ordering::Relaxed);
            lose(&mut field, leader, loss, true).await?;
            tokio::time::sleep(ttl + Duration::from_secs(2)).await;
            lose(&mut field, leader, loss, false).await?;
            stopped.store(NO_STORE, Ordering::Relaxed);
            field.cluster.all_up().await?;
            let mut now = std::mem::take(&mut *seen.lock().unwrap_or_else(PoisonError::into_inner));
            let there = keys(&field.cluster.stores[leader].client_address()).await?;
            now.ended.extend(ids.iter().filter(|id| !there.contains(id)));
            ended += now.ended.len();
            longest.push(now.longest.0);
            let until = Instant::now() + EXPIRY_DELAY_MAX;
            while keys(&field.cluster.stores[leader].client_address()).await?.contains(&abandoned) {
                if Instant::now() > until {
                    bail!("an abandoned lease did not expire");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            for id in &now.ended {
                // Grant expired leases again, so that all leases exist before the next leader failure.
                grant(&field.cluster.stores[0].client_address(), *id, arguments.ttl).await?;
            }
        }
        longest.sort_unstable();
        let name = loss.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
        let (middle, worst) = (longest[longest.len() / 2], longest.last().copied().unwrap_or_default());
        println!("{name}: time between responses {middle:.2?} (median), {worst:.2?} (worst)");
        verdict.at_most(&format!("{name}: leases that expired"), ended as f64, 0.0);
        // A holder considers its lease lost after one TTL without a response.
        verdict.at_most(
            &format!("{name}: longest time without a response, s"),
            worst.as_secs_f64(),
            ttl.as_secs_f64(),
        );
    }
    stop.store(true, Ordering::Relaxed);
    owners.shutdown().await;
    Ok(verdict.holds())
}

/// Starts or ends a leader failure.
async fn lose(field: &mut ProxiedCluster, leader: usize, loss: Loss, begins: bool) -> anyhow::Result<()> {
    let others = (0..STORES).filter(|other| *other != leader);
    match loss {
        Loss::Killed if begins => field.cluster.kill(leader).await?,
        Loss::Killed => field.cluster.spawn(leader)?,
        Loss::Stopped if begins => field.cluster.stop(leader)?,
        Loss::Stopped => field.cluster.resume(leader)?,
        Loss::CutOff | Loss::Unheard | Loss::Deaf => {
            for other in others {
                if loss != Loss::Deaf {
                    field.set_lost(leader, other, begins);
                }
                if loss != Loss::Unheard {
                    field.set_lost(other, leader, begins);
                }
            }
        }
    }
    Ok(())
}

fn channel(address: &str) -> anyhow::Result<Channel> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(Duration::from_secs(1));
    Ok(endpoint.connect_lazy())
}

fn key(id: i64) -> Vec<u8> {
    format!("lease/{id:020}").into_bytes()
}

/// Grants a lease unless it exists, and puts its key.
async fn grant(address: &str, id: i64, ttl: i64) -> anyhow::Result<()> {
    let granted = LeaseClient::new(channel(address)?).lease_grant(LeaseGrantRequest { ttl, id }).await;
    if let Err(status) = granted
        && status.message() != "etcdserver: lease already exists"
    {
        return Err(status.into());
    }
    let put = PutRequest { key: key(id).into(), lease: id, ..PutRequest::default() };
    KvClient::new(channel(address)?).put(put).await?;
    Ok(())
}

/// The ids of the leases whose keys exist.
async fn keys(address: &str) -> anyhow::Result<BTreeSet<i64>> {
    let range = RangeRequest { key: "lease/".into(), range_end: "lease0".into(), ..RangeRequest::default() };
    let found = KvClient::new(channel(address)?).range(range).await?.into_inner();
    let id = |key: &[u8]| std::str::from_utf8(key).ok()?.strip_prefix("lease/")?.parse().ok();
    Ok(found.kvs.iter().filter_map(|pair| id(&pair.key)).collect())
}

/// Keeps one lease alive.
struct LeaseHolder {
    addresses: Vec<String>,
    store: usize,
    id: i64,
    ttl: Duration,
    seen: Arc<Mutex<Seen>>,
    /// The index of the stopped store, or [`NO_STORE`].
    stopped: Arc<AtomicUsize>,
}

impl LeaseHolder {
    async fn run(mut self, stop: Arc<AtomicBool>) {
        let mut last = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            let mut opened = false;
            // When its keep-alive stream fails or its store stops responding, the lease holder fails over to
            // the next store.
            tokio::select! {
                _ = self.keep_alive(&mut last, &mut opened) => {}
                () = self.until_store_unresponsive() => {}
            }
            self.store = (self.store + 1) % self.addresses.len();
            tokio::time::sleep(if opened { STREAM_PAUSE } else { CONNECT_PAUSE }).await;
        }
    }

    /// Resolves when the store that this lease holder uses has been stopped for long enough that a client's
    /// pings would time out.
    async fn until_store_unresponsive(&self) {
        let mut answered = Instant::now();
        while answered.elapsed() < PING_TIMEOUT {
            tokio::time::sleep(PING_TIMEOUT / 30).await;
            if self.stopped.load(Ordering::Relaxed) != self.store {
                answered = Instant::now();
            }
        }
    }

    /// Renews the lease on one stream, three times per TTL, until the stream fails.
    async fn keep_alive(&self, last: &mut Instant, opened: &mut bool) -> anyhow::Result<()> {
        let mut client = LeaseClient::new(channel(&self.addresses[self.store])?);
        let (requests, stream) = mpsc::channel(1);
        let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
        let mut answers = client.lease_keep_alive(stream).await?.into_inner();
        *opened = true;
        loop {
            requests.send(LeaseKeepAliveRequest { id: self.id }).await?;
            // A holder considers its lease lost after one TTL without a response.
            let answer = tokio::time::timeout(self.ttl, answers.message()).await;
            {
                let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
                seen.longest = seen.longest.max((last.elapsed(), self.id));
                if let Ok(Ok(Some(LeaseKeepAliveResponse { ttl: 0, .. }))) = answer {
                    seen.ended.insert(self.id);
                }
            }
            answer??.context("the stream has ended")?;
            *last = Instant::now();
            tokio::time::sleep(self.ttl / 3).await;
        }
    }
}
