//! Usage by prefix and the history of a key. Both contain tenant data, so they have the access checks of the key browser.

use axum::extract::State;
use pontoon_proto::keyspace::v1::inspect_client::InspectClient;
use pontoon_proto::keyspace::v1::{HistoryRequest, Sample, UsageRequest};
use serde_json::{Value, json};
use tonic::Status;

use super::keys::{keyspace_error, wants_user};
use super::{ApiRequest, ApiResult, Json, Site};
use crate::query::encode;

/// The number of versions on one page of a key's history.
const VERSIONS: u32 = 50;
/// The number of leading bytes of each value that the history shows.
const VALUE_BYTES: u32 = 60;

/// Converts a failed call to a response: a login prompt if the keyspace requires an etcd user, and otherwise
/// the error.
fn failed(status: Status) -> ApiResult<Value> {
    if wants_user(&status) { Ok(Json(json!({ "login": true }))) } else { Err(keyspace_error(status)) }
}

fn extent(sample: Option<Sample>) -> Value {
    let Sample { size, population } = sample.unwrap_or_default();
    json!({ "sampled": size, "total": population, "exact": size == population })
}

pub(super) async fn usage(State(site): State<Site>, req: ApiRequest) -> ApiResult<Value> {
    let name = site.keys_of(&req).await?;
    let request = UsageRequest {
        prefix: req.query.bytes("prefix")?.into(),
        separator: req.query.text("separator").to_owned().into(),
        ..UsageRequest::default()
    };
    let request = req.caller.keyspace(name, request)?;
    let usage = match InspectClient::new(site.service().clone()).usage(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => return failed(status),
    };
    let prefixes = usage.prefixes.iter().map(|row| {
        json!({
            "prefix": encode(&row.prefix),
            "depth": row.depth,
            "keys": row.keys,
            "live": row.live_bytes,
            "live_exact": row.live_bytes_exact,
            "history": row.history_bytes,
            "rate": row.writes_per_second,
        })
    });
    let hot =
        usage.hot_keys.iter().map(|hot| json!({ "key": encode(&hot.key), "rate": hot.writes_per_second }));
    Ok(Json(json!({
        "revision": usage.revision,
        "size": usage.size_bytes,
        "prefixes": prefixes.collect::<Vec<_>>(),
        "hot": hot.collect::<Vec<_>>(),
        "versions": extent(usage.versions),
        "margin": usage.margin_bytes,
        "writes": extent(usage.writes),
        "window_ms": usage.window_ms,
    })))
}

pub(super) async fn history(State(site): State<Site>, req: ApiRequest) -> ApiResult<Value> {
    let name = site.keys_of(&req).await?;
    let request = HistoryRequest {
        key: req.query.bytes("key")?.into(),
        before_revision: req.query.number("before", 0)?,
        limit: VERSIONS,
        value_bytes_max: VALUE_BYTES,
    };
    let request = req.caller.keyspace(name, request)?;
    let history = match InspectClient::new(site.service().clone()).history(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => return failed(status),
    };
    let versions = history.versions.iter().map(|version| {
        let author = version.author.as_ref().map(|author| {
            json!({
                "time_ms": author.time_ms,
                "user": author.user,
                "operator": author.operator,
                "certificate": author.certificate,
                "lease_expired": author.lease_expired,
                "restored": author.restored,
            })
        });
        json!({
            "revision": version.revision,
            "deleted": version.deleted,
            "version": version.version,
            "size": version.value_bytes,
            "value": encode(&version.value),
            "author": author,
        })
    });
    Ok(Json(json!({
        "versions": versions.collect::<Vec<_>>(),
        "more": history.more,
        "compacted": history.compact_revision,
        "records_authors": history.records_authors,
    })))
}
