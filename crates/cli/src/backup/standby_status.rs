//! `pontoon standby status`: the state, the readiness and the lag of each keyspace of a standby.

use std::collections::BTreeMap;

use pontoon_proto::v1::{DescribeRecoveryResponse, PromotionCheck};
use serde::Serialize;

use crate::Global;
use crate::output::table;

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Row {
    name: String,
    /// `following`, `promoted` or `forced`.
    state: &'static str,
    /// The age of the oldest write that the copy may lack; `None` if that is unknown, or the keyspace is promoted.
    behind_ms: Option<u64>,
    /// The reason why a planned promotion would wait; `None` if it would not.
    not_ready: Option<String>,
}

#[derive(Serialize)]
struct Document {
    history: String,
    complete: bool,
    keyspaces: Vec<Row>,
}

/// `check` is `None` while no store follows the primary.
fn rows(state: &DescribeRecoveryResponse, check: Option<&PromotionCheck>) -> Vec<Row> {
    let following = |name: &String| {
        let Some(check) = check else { return (None, Some("no store follows the primary".to_owned())) };
        let common_ms = check.behind_ms.filter(|_| !check.unloaded.contains(name));
        let behind_ms = common_ms.map(|common_ms| check.lagging_ms.get(name).copied().unwrap_or(common_ms));
        (behind_ms, check.not_ready.get(name).or_else(|| check.not_ready.get("")).cloned())
    };
    // A keyspace whose copy is not created yet has only a reason.
    let uncreated =
        check.into_iter().flat_map(|check| check.not_ready.keys()).filter(|name| !name.is_empty());
    let mut rows = BTreeMap::new();
    for name in state.following.iter().chain(uncreated) {
        let (behind_ms, not_ready) = following(name);
        rows.insert(name, Row { name: name.clone(), state: "following", behind_ms, not_ready });
    }
    for (state, names) in [("promoted", &state.promoted), ("forced", &state.forced)] {
        rows.extend(
            names
                .iter()
                .map(|name| (name, Row { name: name.clone(), state, behind_ms: None, not_ready: None })),
        );
    }
    rows.into_values().collect()
}

pub(super) fn print(
    state: DescribeRecoveryResponse,
    check: Option<PromotionCheck>,
    global: &Global,
) -> anyhow::Result<()> {
    let keyspaces = rows(&state, check.as_ref());
    global.output.print(
        &Document { history: state.history, complete: state.complete, keyspaces },
        |document| {
            let cells = |row: &Row| {
                let (behind, ready) = match (row.state, row.behind_ms, &row.not_ready) {
                    ("following", behind_ms, why) => (
                        behind_ms.map_or_else(
                            || "unknown".to_owned(),
                            |ms| format!("{:.1} s", ms as f64 / 1000.0),
                        ),
                        why.as_ref().map_or_else(|| "yes".to_owned(), |why| format!("no: {why}")),
                    ),
                    _ => ("-".to_owned(), "-".to_owned()),
                };
                [row.name.clone(), row.state.to_owned(), behind, ready]
            };
            table(&["KEYSPACE", "STATE", "BEHIND", "READY"], document.keyspaces.iter().map(cells))
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_lag_is_not_a_number() {
        let state = DescribeRecoveryResponse {
            following: ["a", "b", "c"].map(String::from).into(),
            ..Default::default()
        };
        let lags = |check: Option<&PromotionCheck>| {
            rows(&state, check).iter().map(|row| row.behind_ms).collect::<Vec<_>>()
        };
        let mut check = PromotionCheck {
            lagging_ms: [("b".to_owned(), 9)].into(),
            unloaded: vec!["c".to_owned()],
            ..Default::default()
        };
        assert_eq!((lags(None), lags(Some(&check))), (vec![None; 3], vec![None; 3]));
        check.behind_ms = Some(5);
        assert_eq!(lags(Some(&check)), [Some(5), Some(9), None]);
    }
}
