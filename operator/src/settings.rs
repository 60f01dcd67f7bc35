//! Computes the changes that make a keyspace match its spec. A setting that the spec omits is reset, except for the replica count.

use std::time::Duration;

use pontoon_client::proto::v1::{AutoCompaction, KeyspaceLimits, ServiceClass, SetKeyspaceRequest};

use crate::cluster::{Change, Described};
use crate::failure::{Failure, Result};
use crate::resource::{Access, Class, Layout, Spec};
use crate::units::{self, Size};

/// The default history retention for Kamaji, which turns off the API server's own compaction. It equals the
/// API server's default compaction interval.
const KAMAJI_RETENTION: Duration = Duration::from_secs(300);

fn compaction(spec: &Spec) -> Result<Option<AutoCompaction>> {
    let period = |period: Duration| AutoCompaction { period_ms: period.as_millis() as u64, revisions: 0 };
    let Some(text) = spec.compaction.as_deref() else {
        return Ok((spec.credentials.layout == Layout::Kamaji).then(|| period(KAMAJI_RETENTION)));
    };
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

fn limits(spec: &Spec, now: &KeyspaceLimits) -> Result<Option<Change>> {
    let size = |field, size: &Option<Size>| size.as_ref().map(|size| size.bytes(field)).transpose();
    // Returns the value to send for one limit: `None` if it is unchanged, and 0 to remove it.
    let diff = |wanted: Option<u64>, now: Option<u64>| {
        Some(wanted.unwrap_or(0)).filter(|wanted| *wanted != now.unwrap_or(0))
    };
    let wanted = &spec.limits;
    let class = match wanted.class {
        Class::Standard => ServiceClass::Standard,
        Class::Gold => ServiceClass::Gold,
        Class::Background => ServiceClass::Background,
    };
    let change = KeyspaceLimits {
        storage_bytes: diff(size("quota", &spec.quota)?, now.storage_bytes),
        requests_per_second: diff(wanted.requests_per_second, now.requests_per_second),
        requests_burst: diff(wanted.requests_burst, now.requests_burst),
        bytes_per_second: diff(
            size("limits.bytesPerSecond", &wanted.bytes_per_second)?,
            now.bytes_per_second,
        ),
        bytes_burst: diff(size("limits.bytesBurst", &wanted.bytes_burst)?, now.bytes_burst),
        list_bytes: diff(size("limits.listBytes", &wanted.list_bytes)?, now.list_bytes),
        watches: diff(wanted.watches, now.watches),
        leases: diff(wanted.leases, now.leases),
        connections: diff(wanted.connections, now.connections),
        class: (class != now.class().max(ServiceClass::Standard)).then_some(class.into()),
        ..KeyspaceLimits::default()
    };
    Ok((change != KeyspaceLimits::default()).then_some(Change::Limits(change)))
}

/// Returns one change for each setting that differs, so that an invalid setting does not block the others.
pub fn changes(spec: &Spec, described: &Described) -> Vec<Result<Change>> {
    let keyspace = &described.keyspace;
    let settings = keyspace.settings.clone().unwrap_or_default();
    let empty = SetKeyspaceRequest::default;
    let open = spec.access == Access::Public;
    let replicas = spec.replicas.filter(|replicas| *replicas != keyspace.replicas_wanted);
    let leader_zone = Some(spec.leader_zone.clone()).filter(|zone| *zone != settings.leader_zone);
    let changes = [
        Ok((open == keyspace.closed).then_some(Change::Access { open })),
        limits(spec, &described.limits),
        compaction(spec).map(|auto_compaction| {
            let default_auto_compaction = auto_compaction.is_none();
            let request = SetKeyspaceRequest { auto_compaction, default_auto_compaction, ..empty() };
            (auto_compaction != settings.auto_compaction).then_some(Change::Settings(request))
        }),
        Ok(replicas.is_some().then(|| Change::Settings(SetKeyspaceRequest { replicas, ..empty() }))),
        Ok(leader_zone.is_some().then(|| Change::Settings(SetKeyspaceRequest { leader_zone, ..empty() }))),
    ];
    changes.into_iter().filter_map(Result::transpose).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn diff(spec: Value, limits: KeyspaceLimits) -> Vec<Result<Change>> {
        let mut described = Described { limits, ..Described::default() };
        described.keyspace.closed = true;
        changes(&serde_json::from_value(spec).unwrap(), &described)
    }

    #[test]
    fn a_matching_keyspace_needs_no_change() {
        let limits = KeyspaceLimits { storage_bytes: Some(1 << 30), ..Default::default() };
        assert_eq!(diff(json!({"quota": "1Gi"}), limits), []);
    }

    #[test]
    fn an_omitted_limit_is_removed() {
        let limits = KeyspaceLimits { watches: Some(5), record_authors: Some(true), ..Default::default() };
        let change = KeyspaceLimits { watches: Some(0), ..Default::default() };
        assert_eq!(diff(json!({}), limits), [Ok(Change::Limits(change))]);
    }

    #[test]
    fn an_invalid_setting_leaves_the_others() {
        let changes = diff(json!({"quota": "lots", "access": "Public"}), KeyspaceLimits::default());
        assert!(matches!(changes[..], [Ok(Change::Access { open: true }), Err(_)]), "{changes:?}");
    }

    #[test]
    fn kamaji_gets_compaction_by_default() {
        let of = |spec| compaction(&serde_json::from_value(spec).unwrap()).unwrap();
        assert_eq!(of(json!({})), None);
        assert_eq!(of(json!({"credentials": {"layout": "Kamaji"}})).unwrap().period_ms, 300_000);
        assert_eq!(of(json!({"compaction": "1000rev"})).unwrap().revisions, 1000);
        assert_eq!(of(json!({"compaction": "off"})), Some(AutoCompaction::default()));
    }
}
