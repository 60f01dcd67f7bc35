//! The metrics of one keyspace under etcd's names, for the keyspace's own clients.
//!
//! A scrape arrives as a marked `Maintenance.Status` call (`json/scrape.rs`), so the pipeline authorizes and forwards it like any other
//! call for the keyspace. The page has nothing that depends on other keyspaces, such as the store's disk syncs or memory.

use std::fmt::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::body::Body as FullBody;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response};
use pontoon_kv::keyspace::FoundKeyspace;
use pontoon_kv::outcome;
use pontoon_kv::{ETCD_VERSION, Keyspace, Limits};
use pontoon_node::Node;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::OPENMETRICS;
use super::calls::{encode_counts, encode_latencies};
use crate::access::private_keyspaces::Admitted;
use crate::protocol::methods::Queueing;
use crate::telemetry::calls::{Calls, Counters};

#[derive(Debug)]
pub(crate) struct KeyspaceEndpoint {
    pub(crate) node: Node,
    pub(crate) calls: Arc<Calls>,
    /// The store's default keyspace limits; `None` if `/metrics/keyspace` is disabled.
    pub(crate) limits: Option<Limits>,
}

impl KeyspaceEndpoint {
    /// Serves a scrape of one keyspace's metrics. `services` must include etcd's `Maintenance` service, which
    /// authorizes it.
    pub(crate) async fn scrape(
        self: Arc<Self>,
        services: Routes,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let limits = self.limits.ok_or_else(|| {
            Status::not_found("pontoon: keyspace metrics are off; start the stores with --keyspace-metrics")
        })?;
        let found = request.extensions().get::<FoundKeyspace>().cloned();
        // A caller that was admitted to a closed (private) keyspace is its tenant, and needs no further
        // check. For any other caller, run the `Status` call: it requires a login if the keyspace has users,
        // and it reports an unknown keyspace.
        if found.is_none() || request.extensions().get::<Admitted>().is_none() {
            let Ok(response) = services.oneshot(request).await;
            if let Some(status) =
                Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok)
            {
                return Err(status);
            }
        }
        let FoundKeyspace(keyspace) =
            found.ok_or_else(|| Status::unavailable("pontoon: the keyspace is opening; try again"))?;
        let page =
            Page { node: self.node.clone(), counters: self.calls.scrape(keyspace.group()), keyspace, limits };
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(page));
        text::encode(&mut text, &registry)
            .map_err(|_| outcome::internal("pontoon: cannot encode the metrics"))?;
        let mut response = Response::new(Body::new(FullBody::from(text)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(OPENMETRICS));
        response.headers_mut().insert("grpc-status", HeaderValue::from_static("0"));
        Ok(response)
    }
}

/// Returns the number of writes that ended as unavailable or timed out. Every transaction counts as a write.
fn failed_writes(counters: &Counters) -> u64 {
    let writes = counters
        .each()
        .filter(|(method, _)| matches!(method.queueing, Some(Queueing::Write | Queueing::Txn)));
    let failed = writes.flat_map(|(_, counters)| {
        [Code::Unavailable, Code::DeadlineExceeded].map(|code| counters.handled[code as usize].load(Relaxed))
    });
    failed.sum()
}

#[derive(Debug)]
struct Page {
    node: Node,
    keyspace: Arc<Keyspace>,
    counters: Arc<Counters>,
    limits: Limits,
}

impl Collector for Page {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let Self { node, keyspace, counters, limits } = self;
        let (term, leader) = node.leadership(keyspace.group()).unwrap_or_default();
        let (committed, applied) =
            node.progress(keyspace.group()).map(|(commit, applied)| (commit.0, applied.0)).unzip();
        // Report the logical size, to which the quota applies. etcd's alerts on the ratio of size to quota
        // then predict when puts will fail.
        let size = Some(keyspace.size_bytes());
        let quota = Some(keyspace.quota_bytes(limits)).filter(|quota| *quota > 0);
        let keys = keyspace.usage().ok().map(|usage| usage.keys);
        let revision = u64::try_from(keyspace.revision()).ok();
        let compacted = keyspace.compact_revision().ok().map(|revision| u64::try_from(revision).unwrap_or(0));
        for (name, help, value) in [
            ("etcd_server_has_leader", "1 if this replica knows a leader", Some(leader.is_some().into())),
            (
                "etcd_server_is_leader",
                "1 if this replica is the leader",
                Some((leader == Some(node.store())).into()),
            ),
            ("etcd_server_proposals_committed_total", "The commit index", committed),
            ("etcd_server_proposals_applied_total", "The applied index", applied),
            ("etcd_server_quota_backend_bytes", "The quota", quota),
            ("etcd_mvcc_db_total_size_in_bytes", "Bytes that count against the quota", size),
            ("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the retained versions", size),
            ("etcd_debugging_mvcc_keys_total", "Keys", keys),
            ("etcd_debugging_mvcc_current_revision", "The current revision", revision),
            ("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction", compacted),
            (
                "etcd_debugging_mvcc_watcher_total",
                "Watchers on this store",
                Some(keyspace.watch_count() as u64),
            ),
        ] {
            if let Some(value) = value {
                ConstGauge::new(value as f64).encode(encoder.encode_descriptor(
                    name,
                    help,
                    None,
                    MetricType::Gauge,
                )?)?;
            }
        }
        for (name, help, value) in [
            ("etcd_server_leader_changes_seen", "The Raft term, which every election raises", term),
            (
                "etcd_server_proposals_failed",
                "Writes that timed out or found no leader",
                failed_writes(counters),
            ),
        ] {
            ConstCounter::new(value).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Counter,
            )?)?;
        }
        let help = "The etcd version that this store is compatible with";
        let mut family = encoder.encode_descriptor("etcd_server_version", help, None, MetricType::Gauge)?;
        ConstGauge::new(1_i64).encode(family.encode_family(&[("server_version", ETCD_VERSION)])?)?;
        encode_counts(&mut encoder, counters)?;
        encode_latencies(&mut encoder, counters)
    }
}
