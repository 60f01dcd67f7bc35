//! Finds limits that the other stores would exceed if one store were lost. Its clients then connect to them, and resume their
//! streams there.

use pontoon_proto::v1::{StoreHealth, Usage};

use super::facts::Facts;
use super::{Problem, Severity};

/// The names of the [`Usage`]s that move with a store's clients.
pub const CLIENT_CONNECTIONS: &str = "client connections";
/// See [`CLIENT_CONNECTIONS`].
pub const REQUEST_SLOTS: &str = "request slots";
/// See [`CLIENT_CONNECTIONS`].
pub const WATCHER_SLOTS: &str = "watchers";

/// Tenants cannot fill a pool completely, so a store counts as full at this percentage.
pub(super) const FULL_PERCENT: u64 = 90;

/// Returns the advice for raising one of the limits of this module.
pub(super) fn advice(what: &str) -> Option<&'static str> {
    match what {
        CLIENT_CONNECTIONS => Some(
            "raise the limit of open files (ulimit -Hn, LimitNOFILE) or the memory, add a store, or give clients one endpoint",
        ),
        REQUEST_SLOTS => Some("raise --request-slots or the memory, or add a store"),
        WATCHER_SLOTS => Some("raise --watcher-slots or the memory, or add a store"),
        _ => None,
    }
}

pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    problems.extend([CLIENT_CONNECTIONS, REQUEST_SLOTS, WATCHER_SLOTS].into_iter().filter_map(|what| {
        let of = |report| Some((report, usage(report, what)?));
        shortfall(what, &facts.health.reports.iter().filter_map(of).collect::<Vec<_>>())
    }));
}

fn usage<'a>(report: &'a StoreHealth, what: &str) -> Option<&'a Usage> {
    report.usages.iter().find(|usage| usage.what == what && usage.max > 0)
}

/// Assumes that the clients of a lost store spread evenly over the others, and reports the worst case.
fn shortfall(what: &str, stores: &[(&StoreHealth, &Usage)]) -> Option<Problem> {
    let others = (stores.len() as u64).checked_sub(1).filter(|others| *others > 0)?;
    let percent = |needed: u64, usage: &Usage| u128::from(needed) * 100 / u128::from(usage.max);
    // A store that is full already is reported as `limit-reached`.
    let has_room = |(_, usage): &&(&StoreHealth, &Usage)| percent(usage.used, usage) < FULL_PERCENT.into();
    let cases = stores.iter().filter(has_room).flat_map(|(left, usage)| {
        let lost = stores.iter().filter(move |(lost, _)| lost.store != left.store);
        lost.map(move |(lost, moved)| {
            (lost, left, usage.used.saturating_add(moved.used.div_ceil(others)), *usage)
        })
    });
    let (lost, left, needed, usage) = cases.max_by_key(|(_, _, needed, usage)| percent(*needed, usage))?;
    if percent(needed, usage) < FULL_PERCENT.into() {
        return None;
    }
    let text =
        format!("without {}, {} would need {needed} of its {} {what}", lost.name, left.name, usage.max);
    let evidence =
        stores.iter().map(|(store, usage)| format!("{} has {} of {}", store.name, usage.used, usage.max));
    Some(
        Problem::new("no-spare-capacity", Severity::Risk, text, advice(what)?)
            .because(evidence)
            .at([&left.name]),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(used: &[u64]) -> Option<String> {
        let store = |(store, used): (u64, &u64)| {
            let report = StoreHealth { store, name: format!("n{store}"), ..StoreHealth::default() };
            (report, Usage { used: *used, max: 1000, ..Usage::default() })
        };
        let stores: Vec<_> = (1..).zip(used).map(store).collect();
        let stores: Vec<_> = stores.iter().map(|(report, usage)| (report, usage)).collect();
        shortfall(CLIENT_CONNECTIONS, &stores).map(|problem| problem.what)
    }

    #[test]
    fn the_loss_of_one_store_must_fit_into_the_others() {
        assert_eq!(problem(&[590, 590, 590]), None);
        assert_eq!(problem(&[700, 700, 700, 700, 700]), None);
        assert_eq!(problem(&[800]), None);
        let expected = "without n3, n1 would need 1050 of its 1000 client connections";
        assert_eq!(problem(&[800, 100, 500]).as_deref(), Some(expected));
    }
}
