//! etcd's `/health`: false while an alarm is raised, there is no leader, or a read fails.
//!
//! `?serializable=true` checks only this store and needs no quorum. `?exclude=NOSPACE` ignores an alarm, and may be
//! repeated.

use pontoon_cluster::placement::probed_group;
use pontoon_kv::{Engine, Keyspace};
use pontoon_node::{Node, ReadError};
use pontoon_proto::etcdserverpb::{AlarmType, RangeRequest};
use pontoon_registry::DEFAULT_GROUP;

/// The query parameters of `/health`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HealthQuery<'a> {
    serializable: bool,
    excluded: Vec<&'a str>,
}

impl<'a> HealthQuery<'a> {
    /// Parses the query string. Unknown parameters are ignored, and the first `serializable` wins.
    pub(super) fn parse(query: &'a str) -> Self {
        let values = |wanted: &'static str| {
            let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            pairs.filter(move |(name, _)| *name == wanted).map(|(_, value)| value)
        };
        Self {
            serializable: values("serializable").next() == Some("true"),
            excluded: values("exclude").filter(|alarm| !alarm.is_empty()).collect(),
        }
    }

    fn alarm(&self, raised: impl IntoIterator<Item = i32>) -> Option<String> {
        for alarm in raised {
            let name = AlarmType::try_from(alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name());
            if !self.excluded.contains(&name) {
                return Some(format!("ALARM {name}"));
            }
        }
        None
    }
}

/// Returns the reason why this store is unhealthy, or `None` if it is healthy.
pub(super) async fn unhealthy(node: &Node, engine: &Engine, query: &HealthQuery<'_>) -> Option<String> {
    let keyspace = engine.keyspace(DEFAULT_GROUP);
    let Some(keyspace) = keyspace else {
        // This store has no replica of the default keyspace and forwards its requests, so it is healthy if it
        // reaches any peer.
        let reaches_others = node.transport().links().iter().any(|link| link.connected);
        return (!reaches_others).then(|| "RAFT NO LEADER".to_owned());
    };
    if let Some(alarm) = query.alarm(keyspace.alarms().into_iter().map(|alarm| alarm.alarm)) {
        return Some(alarm);
    }
    if !query.serializable {
        if node.leadership(probed_group(node)).is_none_or(|(_, leader)| leader.is_none()) {
            return Some("RAFT NO LEADER".to_owned());
        }
        if let Err(error) = node.read_barrier(probed_group(node)).await {
            return Some(range_error(&error));
        }
    }
    read_here(&keyspace).err()
}

/// Formats a failed read as the reason in `/health`, with etcd's error text where one exists.
fn range_error(error: &ReadError) -> String {
    match error {
        ReadError::TimedOut => "RANGE ERROR:etcdserver: request timed out".to_owned(),
        other => format!("RANGE ERROR:{other}"),
    }
}

pub(super) fn read_here(keyspace: &Keyspace) -> Result<(), String> {
    let first = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        limit: 1,
        keys_only: true,
        ..RangeRequest::default()
    };
    keyspace.range(&first).map(drop).map_err(|error| format!("RANGE ERROR:{error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_query_is_parsed_as_in_etcd() {
        let none = HealthQuery::default();
        for query in ["", "serializable", "serializable=false&serializable=true", "exclude=", "a=b&&="] {
            assert_eq!(HealthQuery::parse(query), none, "{query}");
        }
        let both = HealthQuery::parse("exclude=NOSPACE&serializable=true&exclude=CORRUPT");
        assert_eq!(both, HealthQuery { serializable: true, excluded: vec!["NOSPACE", "CORRUPT"] });
    }

    #[test]
    fn an_alarm_counts_unless_it_is_excluded() {
        let (nospace, corrupt) = (AlarmType::Nospace.into(), AlarmType::Corrupt.into());
        let alarm = |query, raised: &[i32]| HealthQuery::parse(query).alarm(raised.iter().copied());
        assert_eq!(alarm("", &[]), None);
        assert_eq!(alarm("", &[nospace]).as_deref(), Some("ALARM NOSPACE"));
        assert_eq!(alarm("exclude=NOSPACE", &[nospace]), None);
        assert_eq!(alarm("exclude=NOSPACE", &[nospace, corrupt]).as_deref(), Some("ALARM CORRUPT"));
        assert_eq!(alarm("exclude=nospace", &[nospace]).as_deref(), Some("ALARM NOSPACE"));
        assert_eq!(alarm("", &[77]).as_deref(), Some("ALARM UNKNOWN"));
    }
}
