//! The timeline of the cluster or of one tenant, newest event first.

use axum::extract::State;
use pontoon_common::Event;
use pontoon_proto::v1::ListEventsRequest;
use pontoon_proto::v1::timeline_client::TimelineClient;
use serde::Serialize;

use super::{ApiRequest, ApiResult, Json, Site};
use crate::error::ApiError;

const PAGE: u32 = 200;

#[derive(Serialize)]
pub(super) struct Page {
    events: Vec<Event>,
    /// The `before` parameter of the next page. That page repeats the events of its newest millisecond, so that none is skipped.
    older: Option<u64>,
    gaps: Vec<String>,
}

pub(super) async fn events(State(site): State<Site>, req: ApiRequest) -> ApiResult<Page> {
    let before_ms = match req.query.text("before") {
        "" => 0,
        text => text.parse().map_err(|_| ApiError::bad("`before` is a time in milliseconds since 1970"))?,
    };
    let keyspace = req.query.text("keyspace").trim().to_owned();
    let request = req.caller.admin(ListEventsRequest { before_ms, keyspace, limit: PAGE, within_ms: 0 });
    let listed = TimelineClient::new(site.service().clone()).list_events(request).await?.into_inner();
    let next = listed
        .events
        .first()
        .zip(listed.events.last())
        .map(|(first, last)| (first.at_ms + 1).min(last.at_ms));
    let events = listed.events.into_iter().rev().map(Event::from).collect();
    Ok(Json(Page { events, older: next.filter(|_| listed.more), gaps: listed.gaps }))
}
