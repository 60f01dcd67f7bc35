//! A keyspace's replica count, leader zone, aliases and automatic compaction.

use axum::body::Bytes;
use axum::extract::State;
use pontoon_proto::v1 as api;
use pontoon_registry::KeyspaceChange;
use serde::{Deserialize, Serialize};

use super::actions::Done;
use super::{ApiRequest, ApiResult, Site, json_body};

/// The history that automatic compaction retains.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Retention {
    /// The keyspace has no retention of its own, so the stores' `--auto-compaction-retention` applies.
    Default,
    Off,
    PeriodMs(u64),
    Revisions(u64),
}

#[derive(Serialize)]
pub(super) struct Settings {
    replicas: u32,
    /// Empty if the leader may be in any zone.
    leader_zone: String,
    aliases: Vec<String>,
    retention: Retention,
}

impl From<api::Keyspace> for Settings {
    fn from(keyspace: api::Keyspace) -> Self {
        let api::KeyspaceSettings { leader_zone, aliases, auto_compaction, .. } =
            keyspace.settings.unwrap_or_default();
        let retention = match auto_compaction.map(|own| (own.period_ms, own.revisions)) {
            None => Retention::Default,
            Some((0, 0)) => Retention::Off,
            Some((0, revisions)) => Retention::Revisions(revisions),
            Some((period_ms, _)) => Retention::PeriodMs(period_ms),
        };
        Self { replicas: keyspace.replicas_wanted, leader_zone, aliases, retention }
    }
}

/// A request to change a keyspace's settings. Absent fields stay unchanged.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    name: String,
    id: String,
    replicas: Option<u32>,
    leader_zone: Option<String>,
    #[serde(default)]
    add_aliases: Vec<String>,
    #[serde(default)]
    remove_aliases: Vec<String>,
    retention: Option<Retention>,
}

pub(super) async fn change(State(site): State<Site>, req: ApiRequest, body: Bytes) -> ApiResult<Done> {
    site.check_changes_allowed(&req).await?;
    let Change { name, id, replicas, leader_zone, add_aliases, remove_aliases, retention } =
        json_body(&body)?;
    site.describe_same(&req.caller, &name, &id).await?;
    let auto_compaction = match retention {
        None | Some(Retention::Default) => None,
        Some(Retention::Off) => Some(api::AutoCompaction::default()),
        Some(Retention::PeriodMs(period_ms)) => Some(api::AutoCompaction { period_ms, revisions: 0 }),
        Some(Retention::Revisions(revisions)) => Some(api::AutoCompaction { period_ms: 0, revisions }),
    };
    let settings = api::SetKeyspaceRequest {
        replicas,
        leader_zone,
        add_aliases,
        remove_aliases,
        auto_compaction,
        default_auto_compaction: retention == Some(Retention::Default),
        ..Default::default()
    };
    site.update(&req, name, KeyspaceChange { settings: Some(settings), ..KeyspaceChange::default() }).await
}
