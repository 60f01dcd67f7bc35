//! Checks that the audit log has a record of every change that the soak test's simulated administrator made.

use std::time::{Duration, SystemTime};

use serde_json::Value;

/// The tolerance when audit records are matched by time. They have millisecond precision, and the wall clock
/// may be adjusted.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(250);

/// A cluster change that took effect, and so must have an audit record.
#[derive(Clone, Debug)]
pub(super) struct Expected {
    /// A substring of the name of the gRPC method that made the change.
    pub(super) call: &'static str,
    /// Text that the request contains, such as a keyspace's name.
    pub(super) subject: String,
    pub(super) start: SystemTime,
    pub(super) end: SystemTime,
    /// False if the command failed and the change took effect anyway. The audit record may then have any
    /// outcome.
    pub(super) acknowledged: bool,
}

impl Expected {
    fn matches(&self, record: &Value) -> bool {
        let text = |field: &str| record[field].as_str().unwrap_or_default();
        let window = self.start - CLOCK_TOLERANCE..=self.end + CLOCK_TOLERANCE;
        text("call").rsplit('/').next().is_some_and(|method| method.contains(self.call))
            && text("request").contains(&self.subject)
            && text("operator") == "admin"
            && humantime::parse_rfc3339(text("at")).is_ok_and(|at| window.contains(&at))
            // An audit record stays `Pending` if its store stops before it writes the call's outcome.
            && (!self.acknowledged || ["Ok", "Pending"].contains(&text("outcome")))
    }
}

/// Returns the expected changes that have no audit record. Each record matches at most one change.
pub(super) fn missing<'a>(expected: &'a [Expected], records: &[Value]) -> Vec<&'a Expected> {
    let mut unused: Vec<&Value> = records.iter().collect();
    let mut take =
        |change: &Expected| unused.iter().position(|r| change.matches(r)).map(|at| unused.remove(at));
    expected.iter().filter(|change| take(change).is_none()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_change_needs_its_own_matching_record() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let change =
            Expected { call: "Kick", subject: "n3".into(), start: at(4), end: at(6), acknowledged: true };
        let record = json!({
            "at": "1970-01-01T00:00:05.000Z", "call": "pontoon.v1.Admin/KickStore", "operator": "admin",
            "outcome": "Ok", "request": "store:\"n3\"",
        });
        assert_eq!(missing(&[change.clone(), change.clone()], std::slice::from_ref(&record)).len(), 1);
        for (field, wrong) in [
            ("at", "1970-01-01T00:00:09.000Z"),
            ("call", "pontoon.v1.Admin/Leave"),
            ("operator", "other"),
            ("outcome", "PermissionDenied"),
            ("request", "store:\"n2\""),
        ] {
            let mut record = record.clone();
            record[field] = wrong.into();
            assert_eq!(missing(std::slice::from_ref(&change), &[record]).len(), 1, "{field}");
        }
    }
}
