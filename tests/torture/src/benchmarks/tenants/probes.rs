//! The calls that must stay fast in a busy keyspace: health checks, lease renewals and watch progress notifications.

use std::time::Duration;

use anyhow::Context as _;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::flood::{addressed, connect};

/// The pause between two rounds of probes: a health check, a lease renewal and a watch progress request.
const INTERVAL: Duration = Duration::from_millis(100);
/// A probe without a response counts as having taken this long.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A client with a lease and a watch in one keyspace.
pub(super) struct Probes {
    channel: Channel,
    keyspace: String,
    lease: i64,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

async fn timed<T>(call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<Duration> {
    let began = Instant::now();
    if let Ok(result) = tokio::time::timeout(TIMEOUT, call).await {
        result?;
    }
    Ok(began.elapsed())
}

impl Probes {
    pub(super) async fn open(address: &str, keyspace: &str) -> anyhow::Result<Self> {
        let channel = connect(address).await?;
        let grant = addressed(LeaseGrantRequest { ttl: 3600, id: 0 }, keyspace);
        let lease = LeaseClient::new(channel.clone()).lease_grant(grant).await?.into_inner().id;
        let (requests, stream) = mpsc::channel(1);
        let create = WatchCreateRequest { key: "probe".into(), ..WatchCreateRequest::default() };
        requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
        let stream = addressed(ReceiverStream::new(stream), keyspace);
        let mut responses = WatchClient::new(channel.clone()).watch(stream).await?.into_inner();
        responses.message().await?.context("the watch ended")?;
        Ok(Self { channel, keyspace: keyspace.to_owned(), lease, requests, responses })
    }

    /// Sends health checks, lease renewals and watch progress requests for `length`, and returns the highest
    /// latency of each of the three.
    pub(super) async fn slowest(&mut self, length: Duration) -> anyhow::Result<[Duration; 3]> {
        let (until, mut slowest) = (Instant::now() + length, [Duration::ZERO; 3]);
        let Self { channel, keyspace, lease, requests, responses } = self;
        while Instant::now() + INTERVAL < until {
            let health = timed(async {
                let get = RangeRequest { key: "health".into(), ..RangeRequest::default() };
                Ok(KvClient::new(channel.clone()).range(addressed(get, keyspace)).await?)
            });
            let renewal = timed(async {
                let renew = addressed(tokio_stream::once(LeaseKeepAliveRequest { id: *lease }), keyspace);
                let mut renewed =
                    LeaseClient::new(channel.clone()).lease_keep_alive(renew).await?.into_inner();
                renewed.message().await?.context("the renewal got no response")
            });
            let progress = timed(async {
                let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
                requests.send(WatchRequest { request_union: Some(request) }).await?;
                let response = responses.message().await?.context("the watch ended")?;
                anyhow::ensure!(!response.canceled, "the watcher was cancelled: {response:?}");
                Ok(())
            });
            let (health, renewal, progress) = tokio::try_join!(health, renewal, progress)?;
            slowest = [slowest[0].max(health), slowest[1].max(renewal), slowest[2].max(progress)];
            tokio::time::sleep(INTERVAL).await;
        }
        Ok(slowest)
    }
}
