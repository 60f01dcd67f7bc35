//! The keys and JSON values of audit records.
//!
//! A key is `PREFIX` `TIME.STORE.NUMBER`, all in hex, so each class is one range in the order of time. A record that is too large for one
//! value has several parts, with `.PART` appended from the second one on.

use std::time::{SystemTime, UNIX_EPOCH};

use pontoon_common::escape_unprintable;
use pontoon_proto::v1::KeyspaceOutcome;
use pontoon_registry::OperatorRole;
use prost::Message as _;
use serde_json::json;

use crate::access::audit::Record;
use crate::access::audit_log::request_text::{request_text, response_text};

/// The maximum bytes of request text, and of response text, in one part of an audit record. Each part is
/// stored with one put, and fits that size limit even if JSON escaping doubles the text.
const PART_BYTES_MAX: usize = 256 << 10;
/// A call's path and error message are truncated to this many characters, because both can echo client input.
const FIELD_CHARS_MAX: usize = 1024;

/// The kind of a record. Each kind has its own retention, so records of one kind cannot displace those of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// An authorized change, whether it succeeded or not.
    Change,
    /// An operator's access to a tenant's keyspace.
    Access,
    /// A rejected call from an operator.
    Refused,
    /// A rejected call from a caller without an operator's login, such as the holder of a tenant's certificate.
    Unauthenticated,
    /// An event of the stores in the timeline.
    ClusterEvent,
    /// An operator's change in the timeline.
    ChangeEvent,
    /// Any other event of one tenant in the timeline.
    TenantEvent,
}

impl Class {
    /// Returns the key prefix of this class of audit records. That of `Change` is empty, for compatibility
    /// with logs of earlier versions, so its keys start with a hex digit. The other prefixes sort after every
    /// hex digit, so the classes' key ranges do not overlap.
    pub(super) fn prefix(self) -> &'static str {
        match self {
            Self::Change => "",
            Self::Access => "tenant-data/",
            Self::Refused => "refused/",
            Self::Unauthenticated => "unauthenticated/",
            Self::ClusterEvent => "timeline/",
            Self::ChangeEvent => "timeline-changes/",
            Self::TenantEvent => "timeline-tenants/",
        }
    }
}

/// Whether the outcome of a call is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Pending,
    Done,
}

/// Returns the smallest key that a record of `class` can have if its call arrived at or after `at`.
pub(super) fn key_at(class: Class, at: SystemTime) -> String {
    format!("{}{:016x}", class.prefix(), at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis())
}

/// The key under which one part of an audit record is stored. Only large records have several parts.
pub(super) fn key(class: Class, record: &Record, store: u64, part: usize) -> String {
    let key = format!("{}.{store:016x}.{:08x}", key_at(class, record.audited.at), record.number);
    if part == 0 { key } else { format!("{key}.{part:04x}") }
}

/// Splits the ASCII text of a request or response into parts that each fit in one value. It splits after a
/// comma where possible, so that a keyspace name in a list stays whole.
fn parts(mut text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    while let Some(first) = text.get(..PART_BYTES_MAX).filter(|first| first.len() < text.len()) {
        let (part, rest) = text.split_at(first.rfind(',').map_or(PART_BYTES_MAX, |comma| comma + 1));
        parts.push(part);
        text = rest;
    }
    parts.push(text);
    parts
}

/// The field that the responses of all bulk calls share.
#[derive(Clone, PartialEq, prost::Message)]
struct BulkResponse {
    #[prost(message, repeated, tag = "1")]
    outcomes: Vec<KeyspaceOutcome>,
}

/// Returns the outcome and the reason to record for a bulk call that failed for some or all of its keyspaces.
fn bulk_failure(record: &Record) -> Option<(&'static str, String)> {
    let BulkResponse { outcomes } = BulkResponse::decode(record.response.clone()?).ok()?;
    let failed: Vec<_> = outcomes.iter().filter(|outcome| !outcome.error.is_empty()).collect();
    let KeyspaceOutcome { name, error, .. } = failed.first()?;
    let why = format!("{} of {} keyspaces failed, first {name}: {error}", failed.len(), outcomes.len());
    Some((if failed.len() == outcomes.len() { "Failed" } else { "PartlyFailed" }, why))
}

/// The JSON lines of a record, one per part. `lost` is the number of records that were dropped before it.
pub(super) fn lines(record: &Record, stage: Stage, store: &str, lost: u64) -> Vec<String> {
    let audited = &record.audited;
    let bounded = |text: &str| text.chars().take(FIELD_CHARS_MAX).collect::<String>();
    let (outcome, why) = match (stage, &audited.outcome) {
        (Stage::Pending, _) => ("Pending".to_owned(), None),
        (Stage::Done, Ok(())) if record.keyspace.is_some() => ("Allowed".to_owned(), None),
        (Stage::Done, Ok(())) => match bulk_failure(record) {
            Some((outcome, why)) => (outcome.to_owned(), Some(bounded(&why))),
            None => ("Ok".to_owned(), None),
        },
        (Stage::Done, Err((code, why))) => (format!("{code:?}"), Some(bounded(why))),
    };
    let request = match &record.keyspace {
        Some(keyspace) => Some(format!("keyspace:\"{}\"", bounded(keyspace).escape_default())),
        None => record.summary.clone().or_else(|| request_text(&audited.call, &audited.message)),
    };
    let response = record.response.as_ref().and_then(|response| response_text(&audited.call, response));
    let [requests, responses] =
        [&request, &response].map(|text| text.as_deref().map(parts).unwrap_or_default());
    let count = requests.len().max(responses.len()).max(1);
    let caller = audited.caller.as_ref();
    let role =
        caller.map(|caller| if caller.role == OperatorRole::Unknown { "tenant" } else { caller.role.name() });
    let line = |part: usize| {
        let mut line = json!({
            "at": humantime::format_rfc3339_millis(audited.at).to_string(),
            "store": store,
            "operator": caller.map(|caller| &*caller.name),
            "role": role,
            "from": audited.from.map_or_else(|| "unix".to_owned(), |from| from.to_string()),
            "call": bounded(audited.call.trim_start_matches('/')),
            "request": requests.get(part),
            "outcome": outcome,
            "why": why,
            "not_told": if part == 0 { lost } else { 0 },
        });
        if let Some(response) = responses.get(part) {
            line["response"] = json!(response);
        }
        if count > 1 {
            line["part"] = json!(format!("{}/{count}", part + 1));
        }
        escape_unprintable(&line.to_string()).into_owned()
    };
    (0..count).map(line).collect()
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::RetireManyRequest;

    use super::*;
    use crate::access::audit::Audited;

    #[test]
    fn the_largest_bulk_request_keeps_every_name() {
        let names: Vec<_> = (0..10_000).map(|n| format!("tenant-{n:056}")).collect();
        let message = RetireManyRequest { names: names.clone(), grace_ms: None }.encode_to_vec();
        let record =
            Record::from(Audited::new(None, None, "/pontoon.v1.Keyspaces/RetireMany", message.into()));
        let lines = lines(&record, Stage::Done, "n1", 0);
        assert_eq!(lines.len(), 3);
        let mut recorded = Vec::new();
        for line in lines {
            assert!(line.len() < 1 << 20);
            let line: serde_json::Value = serde_json::from_str(&line).expect("JSON");
            let quoted = line["request"].as_str().expect("a request").split('"').skip(1).step_by(2);
            recorded.extend(quoted.map(str::to_owned));
        }
        assert_eq!(recorded, names);
    }
}
