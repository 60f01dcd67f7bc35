//! The audit log, newest record first and one class (such as changes, or rejected calls) at a time.
//!
//! The log is a closed (private) keyspace whose keys are `[CLASS/]TIME…` with the time in hex, so each class
//! is one key range.

use axum::extract::State;
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::mvccpb::KeyValue;
use pontoon_registry::AUDIT_NAME;
use serde::Serialize;
use serde_json::Value;
use tonic::Code;

use super::{ApiRequest, ApiResult, Json, Site};
use crate::error::ApiError;
use crate::rpc;

/// The number of audit records on one page, which is also the limit of each range request.
const PAGE: usize = 50;
/// Range requests per page. A search that needs more returns what it has found, with a cursor.
const READS_MAX: usize = 20;
/// The most characters of a request to show. A bulk request can be hundreds of kilobytes long; `pontoon audit
/// --wide` prints it in full.
const REQUEST_CHARS_MAX: usize = 400;

#[derive(Default, Serialize)]
pub(super) struct Page {
    /// Whether the audit log is on. False until the cluster has an admin.
    enabled: bool,
    records: Vec<Record>,
    /// The `before` parameter of the next page.
    older: Option<String>,
}

#[derive(Serialize)]
struct Record {
    key: String,
    at: String,
    operator: String,
    from: String,
    call: String,
    request: String,
    outcome: String,
    why: String,
}

/// Parses a record; `None` if it does not contain `search`, which is in lower case.
fn matching(kv: &KeyValue, search: &str) -> Option<Record> {
    let record: Value = serde_json::from_slice(&kv.value).ok()?;
    let text = |field: &str| record[field].as_str().unwrap_or_default().to_owned();
    let fields = ["operator", "from", "call", "request", "outcome"];
    if !fields.iter().any(|field| text(field).to_lowercase().contains(search)) {
        return None;
    }
    let mut request = text("request");
    if let Some((end, _)) = request.char_indices().nth(REQUEST_CHARS_MAX) {
        request.replace_range(end.., "…");
    }
    Some(Record {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        at: text("at"),
        operator: text("operator"),
        from: text("from"),
        call: text("call"),
        request,
        outcome: text("outcome"),
        why: text("why"),
    })
}

pub(super) async fn audit(State(site): State<Site>, req: ApiRequest) -> ApiResult<Page> {
    let (caller, query) = (&req.caller, &req.query);
    // A cluster without an admin has no audit log. Return an empty page, even if an ordinary keyspace has the
    // log's name.
    if site.is_open(caller).await {
        return Ok(Json(Page::default()));
    }
    site.check_reads_data(caller).await?;
    let prefix = match query.text("class") {
        "" => String::new(),
        class @ ("tenant-data" | "refused" | "unauthenticated") => format!("{class}/"),
        _ => return Err(ApiError::bad("the class is empty, tenant-data, refused or unauthenticated")),
    };
    let search = query.text("search").trim().to_lowercase();
    // An audit key is the prefix followed by a time in hex digits, so the prefix plus `g` sorts after every record.
    let newest = format!("{prefix}g");
    let mut end =
        Some(query.text("before")).filter(|key| !key.is_empty()).unwrap_or(&newest).min(&newest).to_owned();
    let mut page = Page { enabled: true, ..Page::default() };
    for _ in 0..READS_MAX {
        let request = RangeRequest {
            key: format!("{prefix}0").into(),
            range_end: end.into(),
            limit: PAGE as i64,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Key.into(),
            ..RangeRequest::default()
        };
        let response = match rpc::kv(site.service()).range(caller.keyspace(AUDIT_NAME, request)?).await {
            Ok(response) => response.into_inner(),
            // The log is empty: the stores create its keyspace only for the first record.
            Err(status) if status.code() == Code::NotFound => break,
            Err(status) => return Err(status.into()),
        };
        page.records.extend(response.kvs.iter().filter_map(|kv| matching(kv, &search)));
        let oldest = response.kvs.last().filter(|_| response.more);
        page.older = oldest.map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
        match &page.older {
            Some(older) if page.records.len() < PAGE => end = older.clone(),
            _ => break,
        }
    }
    Ok(Json(page))
}
