//! The part of a spec that defines the keyspace, and the updates that make a keyspace match it.

use std::time::Duration;

use pontoon_client::proto::v1::{
    AutoCompaction, KeyspaceLimits, KeyspaceSettings, NewKeyspace, ServiceClass, UpdateKeyspaceRequest,
};
use serde::Deserialize;

use crate::cluster::Described;
use crate::failure::{Failure, Result};
use crate::naming;
use crate::units::{self, Size};

/// The default history retention for Kamaji, which turns off the API server's own compaction. It equals the
/// API server's default compaction interval.
pub const KAMAJI_RETENTION: Duration = Duration::from_secs(300);

/// An omitted setting is reset, except for `replicas`, `aliases` and `record_authors`, which then keep their values.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Definition {
    pub replicas: Option<u32>,
    access: Access,
    quota: Option<Size>,
    limits: Limits,
    compaction: Option<String>,
    leader_zone: String,
    aliases: Option<Vec<String>>,
    record_authors: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
enum Access {
    #[default]
    Private,
    Public,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Limits {
    requests_per_second: Option<u64>,
    requests_burst: Option<u64>,
    bytes_per_second: Option<Size>,
    bytes_burst: Option<Size>,
    list_bytes: Option<Size>,
    watches: Option<u64>,
    leases: Option<u64>,
    connections: Option<u64>,
    class: Class,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
enum Class {
    #[default]
    Standard,
    Gold,
    Background,
}

/// Returns the update of `fields` to their values in `definition`; `None` if there are no fields.
fn update(fields: &[&str], definition: NewKeyspace) -> Option<UpdateKeyspaceRequest> {
    let fields: Vec<_> = fields.iter().map(|field| (*field).to_owned()).collect();
    (!fields.is_empty()).then(|| UpdateKeyspaceRequest {
        definition: Some(definition),
        fields,
        ..Default::default()
    })
}

/// Returns whether a host name is that of a Service in `namespace`. No other alias is allowed, because it could attract
/// the clients of another tenant. An alias also reserves its first label as a keyspace name.
fn is_own_alias(alias: &str, namespace: &str) -> bool {
    let labels: Vec<_> = alias.split('.').collect();
    matches!(labels[..], [service, within, "svc", ..] if within == namespace && !naming::belongs_to_another(service, namespace))
}

impl Definition {
    /// The definition of a shard. It has no aliases, because a host name selects only one keyspace.
    pub fn for_shard(&self) -> Self {
        Self { aliases: None, ..self.clone() }
    }

    fn compaction(&self, default: Option<Duration>) -> Result<Option<AutoCompaction>> {
        let period = |period: Duration| AutoCompaction { period_ms: period.as_millis() as u64, revisions: 0 };
        let Some(text) = self.compaction.as_deref() else { return Ok(default.map(period)) };
        if text == "off" {
            return Ok(Some(AutoCompaction::default()));
        }
        let Some(count) = text.strip_suffix("rev") else {
            return Ok(Some(period(units::duration("compaction", text)?)));
        };
        let revisions =
            count.parse().map_err(|error| Failure::invalid(format!("compaction: {text:?}: {error}")))?;
        Ok(Some(AutoCompaction { period_ms: 0, revisions }))
    }

    fn limits(&self, now: &KeyspaceLimits) -> Result<Option<UpdateKeyspaceRequest>> {
        let size = |field, size: &Option<Size>| size.as_ref().map(|size| size.bytes(field)).transpose();
        let mut fields = Vec::new();
        let mut diff = |field, wanted: Option<u64>, now: Option<u64>| {
            fields.extend((wanted.unwrap_or(0) != now.unwrap_or(0)).then_some(field));
            wanted
        };
        let wanted = &self.limits;
        let class = match wanted.class {
            Class::Standard => ServiceClass::Standard,
            Class::Gold => ServiceClass::Gold,
            Class::Background => ServiceClass::Background,
        };
        let limits = KeyspaceLimits {
            storage_bytes: diff("limits.storage_bytes", size("quota", &self.quota)?, now.storage_bytes),
            requests_per_second: diff(
                "limits.requests_per_second",
                wanted.requests_per_second,
                now.requests_per_second,
            ),
            requests_burst: diff("limits.requests_burst", wanted.requests_burst, now.requests_burst),
            bytes_per_second: diff(
                "limits.bytes_per_second",
                size("limits.bytesPerSecond", &wanted.bytes_per_second)?,
                now.bytes_per_second,
            ),
            bytes_burst: diff(
                "limits.bytes_burst",
                size("limits.bytesBurst", &wanted.bytes_burst)?,
                now.bytes_burst,
            ),
            list_bytes: diff(
                "limits.list_bytes",
                size("limits.listBytes", &wanted.list_bytes)?,
                now.list_bytes,
            ),
            watches: diff("limits.watches", wanted.watches, now.watches),
            leases: diff("limits.leases", wanted.leases, now.leases),
            connections: diff("limits.connections", wanted.connections, now.connections),
            class: Some(class.into()),
            record_authors: None,
        };
        fields.extend((class != now.class().max(ServiceClass::Standard)).then_some("limits.class"));
        Ok(update(&fields, NewKeyspace { limits: Some(limits), ..Default::default() }))
    }

    /// Replaces the aliases in `namespace`, and keeps those that an administrator has added elsewhere.
    fn aliases(&self, namespace: &str, now: &[String]) -> Result<Option<UpdateKeyspaceRequest>> {
        let Some(wanted) = &self.aliases else { return Ok(None) };
        if let Some(alias) = wanted.iter().find(|alias| !is_own_alias(alias, namespace)) {
            return Err(Failure::invalid(format!(
                "aliases: {alias:?} is not a name of this namespace; write SERVICE.{namespace}.svc, or ask an administrator to \
                 add it with `pontoon keyspace set --alias`"
            )));
        }
        let surplus = now.iter().filter(|alias| is_own_alias(alias, namespace) && !wanted.contains(alias));
        let request = UpdateKeyspaceRequest {
            add_aliases: wanted.iter().filter(|alias| !now.contains(alias)).cloned().collect(),
            remove_aliases: surplus.cloned().collect(),
            ..Default::default()
        };
        Ok(Some(request).filter(|request| *request != UpdateKeyspaceRequest::default()))
    }

    /// Returns one update for each setting that differs, so that an invalid setting does not block the others.
    pub fn updates(
        &self,
        namespace: &str,
        default_retention: Option<Duration>,
        described: &Described,
    ) -> Vec<Result<UpdateKeyspaceRequest>> {
        let (keyspace, limits) = (&described.keyspace, &described.limits);
        let now = keyspace.settings.clone().unwrap_or_default();
        let closed = self.access == Access::Private;
        let setting = |field, settings| {
            update(&[field], NewKeyspace { settings: Some(settings), ..Default::default() })
        };
        let updates = [
            Ok(update(&["closed"], NewKeyspace { closed, ..Default::default() })
                .filter(|_| closed != keyspace.closed)),
            self.limits(limits),
            self.compaction(default_retention).map(|auto_compaction| {
                setting(
                    "settings.auto_compaction",
                    KeyspaceSettings { auto_compaction, ..Default::default() },
                )
                .filter(|_| auto_compaction != now.auto_compaction)
            }),
            Ok(self
                .replicas
                .filter(|replicas| *replicas != keyspace.replicas_wanted)
                .and_then(|replicas| update(&["replicas"], NewKeyspace { replicas, ..Default::default() }))),
            Ok(Some(self.leader_zone.clone()).filter(|zone| *zone != now.leader_zone).and_then(
                |leader_zone| {
                    setting("settings.leader_zone", KeyspaceSettings { leader_zone, ..Default::default() })
                },
            )),
            self.aliases(namespace, &now.aliases),
            Ok(self.record_authors.filter(|on| *on != limits.record_authors()).and_then(|record_authors| {
                setting("settings.record_authors", KeyspaceSettings { record_authors, ..Default::default() })
            })),
        ];
        updates.into_iter().filter_map(Result::transpose).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn updates(spec: Value, limits: KeyspaceLimits, aliases: &[&str]) -> Vec<Result<UpdateKeyspaceRequest>> {
        let mut described = Described { limits, ..Described::default() };
        described.keyspace.closed = true;
        described.keyspace.settings.get_or_insert_default().aliases =
            aliases.iter().map(|it| (*it).to_owned()).collect();
        serde_json::from_value::<Definition>(spec).unwrap().updates("team", None, &described)
    }

    fn fields(spec: Value, limits: KeyspaceLimits) -> Vec<String> {
        let field =
            |update: Result<UpdateKeyspaceRequest>| update.map_or("invalid".into(), |it| it.fields.join(" "));
        updates(spec, limits, &[]).into_iter().map(field).collect()
    }

    #[test]
    fn a_matching_keyspace_needs_no_update() {
        let limits =
            KeyspaceLimits { storage_bytes: Some(1 << 30), record_authors: Some(true), ..Default::default() };
        assert_eq!(
            updates(
                json!({"quota": "1Gi", "recordAuthors": true, "aliases": ["a.team.svc"]}),
                limits,
                &["a.team.svc"]
            ),
            []
        );
    }

    #[test]
    fn an_omitted_limit_is_removed_and_authors_stay_recorded() {
        let limits = KeyspaceLimits { watches: Some(5), record_authors: Some(true), ..Default::default() };
        assert_eq!(fields(json!({}), limits), ["limits.watches"]);
        assert_eq!(
            fields(json!({"recordAuthors": false}), limits),
            ["limits.watches", "settings.record_authors"]
        );
    }

    #[test]
    fn an_invalid_setting_leaves_the_others() {
        assert_eq!(
            fields(json!({"quota": "lots", "access": "Public"}), KeyspaceLimits::default()),
            ["closed", "invalid"]
        );
    }

    #[test]
    fn a_resource_manages_only_the_aliases_of_its_namespace() {
        let of = |spec| updates(spec, KeyspaceLimits::default(), &["db.example", "old.team.svc"]);
        assert_eq!(of(json!({})), []);
        let update = of(json!({"aliases": ["new.team.svc.cluster.local"]})).remove(0).unwrap();
        assert_eq!(update.add_aliases, ["new.team.svc.cluster.local"]);
        assert_eq!(update.remove_aliases, ["old.team.svc"]);
        let reserving =
            format!("{}.team.svc", naming::keyspace_name("other", "a", "0123456789abcdef", "11111111", 0));
        for foreign in ["etcd.other.svc", "etcd.team.example", "team.svc", &reserving] {
            assert!(of(json!({"aliases": [foreign]}))[0].is_err(), "{foreign}");
        }
    }

    #[test]
    fn the_default_retention_applies_unless_the_spec_has_one() {
        let of =
            |spec, default| serde_json::from_value::<Definition>(spec).unwrap().compaction(default).unwrap();
        assert_eq!(of(json!({}), None), None);
        assert_eq!(of(json!({}), Some(KAMAJI_RETENTION)).unwrap().period_ms, 300_000);
        assert_eq!(of(json!({"compaction": "1000rev"}), Some(KAMAJI_RETENTION)).unwrap().revisions, 1000);
        assert_eq!(of(json!({"compaction": "off"}), None), Some(AutoCompaction::default()));
    }
}
