//! A keyspace's replica count, leader zone, aliases and automatic compaction.

use axum::body::Bytes;
use axum::extract::State;
use pontoon_proto::v1 as api;
use serde::{Deserialize, Serialize};

use super::actions::Done;
use super::{ApiRequest, ApiResult, Site, json_body};
use crate::rpc;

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
    let fields = [
        replicas.map(|_| "replicas"),
        leader_zone.as_ref().map(|_| "settings.leader_zone"),
        retention.as_ref().map(|_| "settings.auto_compaction"),
    ];
    let fields: Vec<_> = fields.into_iter().flatten().map(str::to_owned).collect();
    if fields.is_empty() && add_aliases.is_empty() && remove_aliases.is_empty() {
        return Ok(site.changed());
    }
    let settings = api::KeyspaceSettings {
        leader_zone: leader_zone.unwrap_or_default(),
        auto_compaction,
        ..Default::default()
    };
    let definition = api::NewKeyspace {
        name,
        replicas: replicas.unwrap_or(0),
        settings: Some(settings),
        ..Default::default()
    };
    let request =
        api::UpdateKeyspaceRequest { definition: Some(definition), fields, add_aliases, remove_aliases };
    rpc::keyspaces(site.service()).update_keyspace(req.caller.admin(request)).await?;
    Ok(site.changed())
}
