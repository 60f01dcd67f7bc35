//! Writes to the keyspace in every cluster, and checks which cluster acknowledges them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use pontoon_kv::keyspace::KEYSPACE_METADATA;
use pontoon_node_sim::machines::Machines as _;
use pontoon_node_sim::world::World;
use pontoon_proto::etcdserverpb::kv_server::Kv as _;
use pontoon_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use super::{KEYSPACE, retry};
use crate::cluster::Cluster;
use crate::store::Services;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which no other cluster may acknowledge a write at the end of a run.
const OBSERVATION: Duration = Duration::from_secs(5);
const ONE_OWNER: &str = "one cluster at a time acknowledges writes";

/// An acknowledged put, or deletion, of a key that no other put writes.
struct Acknowledged {
    cluster: usize,
    key: Bytes,
    /// Whether the key must exist; `None` once a deletion of it was sent.
    exists: Option<bool>,
}

pub(super) struct Writes {
    clusters: Vec<Arc<Cluster>>,
    keys: Cell<u64>,
    by_revision: RefCell<BTreeMap<i64, Acknowledged>>,
    /// Whether an operator has taken the keyspace without its owner's confirmation.
    is_forced: Cell<bool>,
}

fn addressed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(KEYSPACE_METADATA, KEYSPACE.parse().expect("an ASCII name"));
    request
}

impl Writes {
    pub(super) fn new(clusters: Vec<Arc<Cluster>>) -> Self {
        Self { clusters, keys: Cell::new(0), by_revision: RefCell::default(), is_forced: Cell::new(false) }
    }

    fn world(&self) -> &World {
        self.clusters[0].world()
    }

    /// From now on, the former owner may acknowledge writes for a while, and those that it has not passed on are lost.
    pub(super) fn expect_loss(&self) {
        self.is_forced.set(true);
    }

    fn last_revision(&self) -> i64 {
        self.by_revision.borrow().last_key_value().map_or(0, |(revision, _)| *revision)
    }

    async fn call<T>(
        &self,
        at: usize,
        call: impl AsyncFnOnce(Services) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        let (process, services) =
            self.world().pick(self.clusters[at].serving()).context("no store is running")?;
        let response = timeout(REQUEST_TIMEOUT, Box::pin(call(services))).await??;
        ensure!(process.life.is_alive(), "the connection is closed");
        Ok(response.into_inner())
    }

    /// `floor` is the last revision that any cluster had acknowledged when the write was sent.
    fn acknowledge(&self, revision: i64, floor: i64, write: Acknowledged) {
        let (world, cluster) = (self.world(), write.cluster);
        world.event("write acknowledged", format_args!("cluster {cluster}, revision {revision}"));
        if revision <= floor && !self.is_forced.get() {
            world.violate(
                ONE_OWNER,
                format!("cluster {cluster} has acknowledged revision {revision} after {floor}"),
            );
        }
        if let Some(other) = self.by_revision.borrow_mut().insert(revision, write) {
            world.violate(
                "no revision is used twice",
                format!("{revision}, by clusters {} and {cluster}", other.cluster),
            );
        }
    }

    pub(super) async fn put(&self, cluster: usize) -> anyhow::Result<()> {
        let (key, floor) =
            (Bytes::from(format!("/{}", self.keys.replace(self.keys.get() + 1))), self.last_revision());
        let put = PutRequest { key: key.clone(), value: vec![b'x'; 100].into(), ..PutRequest::default() };
        let header = self.call(cluster, async |store| store.etcd.put(addressed(put)).await).await?.header;
        self.acknowledge(
            header.unwrap_or_default().revision,
            floor,
            Acknowledged { cluster, key, exists: Some(true) },
        );
        Ok(())
    }

    async fn delete(&self, cluster: usize) -> anyhow::Result<()> {
        let (key, floor) = {
            let mut writes = self.by_revision.borrow_mut();
            let put = self
                .world()
                .pick(writes.values_mut().filter(|it| it.exists == Some(true)))
                .context("there is no key")?;
            put.exists = None;
            (put.key.clone(), writes.last_key_value().map_or(0, |(revision, _)| *revision))
        };
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        let deleted =
            self.call(cluster, async |store| store.etcd.delete_range(addressed(delete)).await).await?;
        if deleted.deleted > 0 {
            self.acknowledge(
                deleted.header.unwrap_or_default().revision,
                floor,
                Acknowledged { cluster, key, exists: Some(false) },
            );
        }
        Ok(())
    }

    /// Writes to one cluster until the future is dropped.
    pub(super) async fn run(self: Rc<Self>, cluster: usize) {
        loop {
            sleep(self.world().millis(1, 150)).await;
            if self.put(cluster).await.is_err() {
                sleep(self.world().millis(0, 200)).await;
            } else if self.world().chance(200) {
                let _ = self.delete(cluster).await;
            } else if self.world().chance(30) {
                let compact = CompactionRequest { revision: self.last_revision(), physical: false };
                let _ = self.call(cluster, async |store| store.etcd.compact(addressed(compact)).await).await;
            }
        }
    }

    /// Checks that only `owner` acknowledges writes, and that it has all that were acknowledged.
    pub(super) async fn check_owner(&self, owner: usize) -> anyhow::Result<()> {
        let (world, others) = (self.world(), || (0..self.clusters.len()).filter(|cluster| *cluster != owner));
        retry("a write to the owner", async || self.put(owner).await).await?;
        if self.is_forced.get() {
            // The former owner must read the fence.
            sleep(2 * REQUEST_TIMEOUT).await;
        }
        let known: Vec<_> = self.by_revision.borrow().keys().copied().collect();
        sleep(OBSERVATION).await;
        for other in others() {
            if self.put(other).await.is_ok() {
                world.violate(
                    ONE_OWNER,
                    format!("clusters {owner} and {other} both serve the keyspace at the end"),
                );
            }
        }
        let all = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        let list =
            async || self.call(owner, async |store| store.etcd.range(addressed(all.clone())).await).await;
        let listed: BTreeMap<_, _> =
            retry("a list", list).await?.kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect();
        let writes = self.by_revision.borrow();
        for (revision, write) in known.iter().map(|revision| (revision, &writes[revision])) {
            let is_kept =
                write.exists.is_none_or(|exists| listed.get(&write.key) == exists.then_some(revision));
            if !is_kept && (write.cluster == owner || !self.is_forced.get()) {
                let detail =
                    format!("cluster {owner} lacks revision {revision} of cluster {}", write.cluster);
                world.violate("no acknowledged write is lost", detail);
            }
        }
        world.event("owner checked", format_args!("cluster {owner}, {} writes", known.len()));
        Ok(())
    }
}
