//! Write load, and the check that no acknowledged write is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use tokio::sync::{Mutex, watch};

use crate::cluster::Cluster;
use crate::wait::PATIENCE;

/// The writers run without pauses while a test waits for their progress, and for this time afterwards, in which the test injects its
/// next fault. While it waits for something else, they leave the CPU to that.
const BURST: Duration = Duration::from_millis(150);

const PAUSE: Duration = Duration::from_millis(50);

/// Writers that put unique values through the given stores, and record the acknowledged writes.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    /// The last time at which the test waited for progress.
    awaited: watch::Sender<Instant>,
    acknowledged: Arc<Mutex<BTreeMap<String, i64>>>,
    count: Arc<AtomicU64>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Load {
    /// Starts `writers` tasks. Each moves on to the next store after an error.
    pub async fn start(cluster: &Cluster, writers: usize) -> Self {
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(BTreeMap::new())));
        let (count, awaited) = (Arc::new(AtomicU64::new(0)), watch::Sender::new(Instant::now()));
        let mut tasks = Vec::new();
        for writer in 0..writers {
            let mut kvs = Vec::new();
            for i in 0..cluster.stores.len() {
                let channel =
                    cluster.tenant(i).lazy_channel(|endpoint| endpoint.timeout(Duration::from_secs(10)));
                kvs.push(KvClient::new(channel));
            }
            let (stop, acknowledged, count, awaited) =
                (Arc::clone(&stop), Arc::clone(&acknowledged), Arc::clone(&count), awaited.subscribe());
            tasks.push(tokio::spawn(async move {
                let mut at = writer % kvs.len();
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    if awaited.borrow().elapsed() > BURST {
                        tokio::time::sleep(PAUSE).await;
                    }
                    let key = format!("w/{writer:02}/{n:06}");
                    let put = PutRequest {
                        key: key.clone().into(),
                        value: key.clone().into(),
                        ..PutRequest::default()
                    };
                    match kvs[at].put(put).await {
                        Ok(answer) => {
                            let revision = answer.into_inner().header.expect("a header").revision;
                            acknowledged.lock().await.insert(key, revision);
                            count.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(_) => {
                            at = (at + 1) % kvs.len();
                            tokio::time::sleep(Duration::from_millis(20)).await;
                        }
                    }
                }
            }));
        }
        Self { stop, awaited, acknowledged, count, tasks }
    }

    /// Waits until `n` more writes are acknowledged.
    pub async fn progress(&self, n: u64) {
        let goal = self.count.load(Ordering::Relaxed) + n;
        let waited = tokio::time::timeout(PATIENCE, async {
            while self.count.load(Ordering::Relaxed) < goal {
                self.awaited.send_replace(Instant::now());
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        waited.await.expect("writes flow");
    }

    /// Stops the writers, and returns the revision of each acknowledged key.
    pub async fn end(self) -> BTreeMap<String, i64> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.expect("a writer");
        }
        self.acknowledged.lock().await.clone()
    }
}

/// Waits until all stores have the same hash, and asserts that the own state of each has every acknowledged write.
pub async fn on_every_store(cluster: &Cluster, acknowledged: &BTreeMap<String, i64>) {
    cluster.equal_hashes().await;
    for i in 0..cluster.stores.len() {
        has_all(cluster, i, acknowledged, true).await;
    }
}

/// Linearizable reads of these stores show every acknowledged write at its revision.
pub async fn all_there(cluster: &Cluster, stores: &[usize], acknowledged: &BTreeMap<String, i64>) {
    for &i in stores {
        has_all(cluster, i, acknowledged, false).await;
    }
}

async fn has_all(cluster: &Cluster, i: usize, acknowledged: &BTreeMap<String, i64>, serializable: bool) {
    let found: BTreeMap<_, _> = cluster
        .range(i, "w/", serializable)
        .await
        .kvs
        .into_iter()
        .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision))
        .collect();
    for (key, revision) in acknowledged {
        assert_eq!(found.get(key), Some(revision), "{key} on store {i}");
    }
}
