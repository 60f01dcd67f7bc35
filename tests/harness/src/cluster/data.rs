//! Writes, reads and hashes of the tenant's keyspace.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{HashKvRequest, RangeRequest, RangeResponse};
use pontoon_proto::metadata::{ENTRY_ID, OUTCOME};

use super::Cluster;
use crate::requests::{addressed, put_request};
use crate::wait::{PATIENCE, retry};

impl Cluster {
    /// Puts a key, and retries until the write is acknowledged. Under the production profile the attempts share an
    /// idempotency key, so that a timeout adds no revision. An open cluster gets none, so that its puts share their headers.
    pub async fn put(&self, i: usize, key: &str, value: &str) {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let new_id = || NEXT.fetch_add(1, Ordering::Relaxed);
        let (kv, id) = (self.tenant(i).kv().await, AtomicU64::new(new_id()));
        retry("put", || async {
            let mut request = tonic::Request::new(put_request(key, value));
            if self.profile.is_ok() {
                let id = format!("{:032x}", id.load(Ordering::Relaxed));
                request.metadata_mut().insert(ENTRY_ID, id.parse().expect("ASCII"));
            }
            kv.clone().put(request).await.map_err(|status| {
                // A refusal is final for its idempotency key.
                if status.metadata().get(OUTCOME).is_some_and(|outcome| outcome == "refused") {
                    id.store(new_id(), Ordering::Relaxed);
                }
                status.to_string()
            })
        })
        .await;
    }

    /// Reads a prefix; linearizable unless `serializable`.
    pub async fn range(&self, i: usize, prefix: &str, serializable: bool) -> RangeResponse {
        let kv = self.tenant(i).kv().await;
        let mut range_end = prefix.as_bytes().to_vec();
        *range_end.last_mut().expect("a prefix") += 1;
        let request = RangeRequest {
            key: prefix.to_owned().into(),
            range_end: range_end.into(),
            serializable,
            ..RangeRequest::default()
        };
        retry("range", || {
            let (mut kv, request) = (kv.clone(), request.clone());
            async move { kv.range(request).await.map(tonic::Response::into_inner).map_err(|e| e.to_string()) }
        })
        .await
    }

    /// Waits until store `i` has applied all acknowledged writes of a keyspace. Hashes, snapshots and watches do not wait
    /// for that.
    pub async fn catch_up(&self, i: usize, keyspace: &str) {
        let kv = self.kv(i).await;
        retry("a linearizable read", || async {
            let range = RangeRequest { key: "\0".into(), ..RangeRequest::default() };
            kv.clone().range(addressed(range, keyspace)).await.map_err(|status| status.to_string())
        })
        .await;
    }

    /// Waits until all stores have the same hash at the same revision, and returns it.
    pub async fn equal_hashes(&self) -> (i64, u32) {
        self.equal_hashes_of(&(0..self.stores.len()).collect::<Vec<_>>()).await
    }

    /// Like [`Self::equal_hashes`], but for the given stores.
    pub async fn equal_hashes_of(&self, stores: &[usize]) -> (i64, u32) {
        let start = Instant::now();
        loop {
            // A linearizable read brings each store up to date before its hash is taken.
            let mut revision = 0;
            for &i in stores {
                let header = self.range(i, "\0", false).await.header.expect("a header");
                revision = revision.max(header.revision);
            }
            let mut hashes = Vec::new();
            for &i in stores {
                let mut client = MaintenanceClient::new(self.channel(i).await);
                let request = addressed(HashKvRequest { revision }, self.keyspace());
                hashes.push(
                    client.hash_kv(request).await.map(|r| r.into_inner().hash).map_err(|e| e.to_string()),
                );
            }
            if let Ok(first) = &hashes[0]
                && hashes.iter().all(|h| h.as_ref() == Ok(first))
            {
                return (revision, *first);
            }
            assert!(start.elapsed() < PATIENCE, "hashes at revision {revision}: {hashes:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
