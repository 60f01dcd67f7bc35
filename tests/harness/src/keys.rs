//! Writes, reads and hashes of any keyspace.

use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{HashKvRequest, PutRequest, RangeRequest};
use tonic::Status;

use crate::cli::text;
use crate::cluster::{Cluster, Remote};
use crate::requests::{addressed, get_request, put_request, with_token};
use crate::wait::retry;

/// Puts and gets single keys of one keyspace through one store.
#[derive(Clone, Debug)]
pub struct KeyClient {
    store: Remote,
    keyspace: String,
    token: String,
    serializable: bool,
}

impl Cluster {
    /// Returns a client for the keys of a keyspace at store `i`, with the admin's certificate.
    pub fn keys(&self, i: usize, keyspace: &str) -> KeyClient {
        KeyClient {
            store: self.admin(i),
            keyspace: keyspace.to_owned(),
            token: String::new(),
            serializable: false,
        }
    }
}

impl KeyClient {
    /// Logs in with a token.
    pub fn with_token(self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self }
    }

    /// Reads the store's own state, which may be stale.
    pub fn serializable(self) -> Self {
        Self { serializable: true, ..self }
    }

    /// Puts a key without retries, and returns the revision.
    pub async fn try_put(self, key: &str, value: impl AsRef<[u8]>) -> Result<i64, Status> {
        let request = with_token(put_request(key, value), &self.keyspace, &self.token);
        Ok(self.store.kv().await.put(request).await?.into_inner().header.expect("a header").revision)
    }

    /// Puts a key, retries until the write is acknowledged, and returns the revision.
    pub async fn put(self, key: &str, value: impl AsRef<[u8]>) -> i64 {
        let value = value.as_ref();
        retry("put", || async { self.clone().try_put(key, value).await.map_err(|status| status.to_string()) })
            .await
    }

    /// Returns the value of a key, without retries.
    pub async fn try_get(self, key: &str) -> Result<Option<String>, Status> {
        let range = RangeRequest { serializable: self.serializable, ..get_request(key) };
        let found = self.store.kv().await.range(with_token(range, &self.keyspace, &self.token)).await?;
        Ok(found.get_ref().kvs.first().map(|kv| text(&kv.value)))
    }

    /// Returns the value of a key, and retries until the store responds.
    pub async fn get(self, key: &str) -> Option<String> {
        retry("get", || async { self.clone().try_get(key).await.map_err(|status| status.to_string()) }).await
    }
}

/// Makes write number `n` of a series that overwrites 17 keys with growing values. Returns the revision.
pub async fn put_numbered(cluster: &Cluster, keyspace: &str, n: usize, lease: i64) -> i64 {
    let put = PutRequest { lease, ..put_request(&format!("k{}", n % 17), vec![b'x'; 10 * n]) };
    let response = cluster.kv(0).await.put(addressed(put, keyspace)).await.expect("writes");
    response.into_inner().header.expect("a header").revision
}

/// Returns etcd's hash of a keyspace at `revision`, or at the latest revision if that is 0.
pub async fn hash(cluster: &Cluster, keyspace: &str, revision: i64) -> u32 {
    let mut client = MaintenanceClient::new(cluster.channel(0).await);
    client.hash_kv(addressed(HashKvRequest { revision }, keyspace)).await.expect("a hash").into_inner().hash
}

/// Returns the hash and the revision of a keyspace on a store, with all acknowledged writes.
pub async fn latest_hash(cluster: &Cluster, store: usize, keyspace: &str) -> (u32, i64) {
    cluster.catch_up(store, keyspace).await;
    let client = MaintenanceClient::new(cluster.channel(store).await);
    retry("a hash", || async {
        let request = addressed(HashKvRequest { revision: 0 }, keyspace);
        let hash = client.clone().hash_kv(request).await.map_err(|status| status.to_string())?.into_inner();
        Ok((hash.hash, hash.header.map_or(0, |header| header.revision)))
    })
    .await
}
