//! Lookups in a health response, and formatting of store names, sizes and durations.

use std::fmt::Write as _;

use pontoon_proto::v1::{GroupHealth, GroupKind, HealthResponse, StoreHealth, StoreState, StoreSummary};

pub(super) const DAY_MS: u64 = 86_400_000;
/// The most names listed in one sentence.
const NAMES_MAX: usize = 5;

/// A view of the stores' health reports.
pub(super) struct Facts<'a> {
    pub(super) health: &'a HealthResponse,
}

impl<'a> Facts<'a> {
    pub(super) fn new(health: &'a HealthResponse) -> Self {
        Self { health }
    }

    pub(super) fn store(&self, id: u64) -> Option<&'a StoreSummary> {
        self.health.stores.iter().find(|store| store.store == id)
    }

    /// Returns a store's name, or its id if the name is unknown.
    pub(super) fn name(&self, id: u64) -> String {
        match self.store(id) {
            Some(store) if !store.name.is_empty() => store.name.clone(),
            _ => format!("{id:016x}"),
        }
    }

    pub(super) fn names(&self, ids: impl IntoIterator<Item = u64>) -> Vec<String> {
        ids.into_iter().map(|id| self.name(id)).collect()
    }

    /// Returns a store's own health report.
    pub(super) fn report(&self, id: u64) -> Option<&'a StoreHealth> {
        self.health.reports.iter().find(|report| report.store == id)
    }

    /// Returns the stores that did not respond and have no peer link to the queried store. They count towards no quorum.
    pub(super) fn missing(&self) -> Vec<u64> {
        self.silent(false)
    }

    /// Returns the stores that have a peer link to the queried store, but did not respond.
    pub(super) fn unresponsive(&self) -> Vec<u64> {
        self.silent(true)
    }

    fn silent(&self, alive: bool) -> Vec<u64> {
        let silent = self.health.silent.iter().map(|other| other.store);
        silent.filter(|id| self.store(*id).is_some_and(|store| store.alive) == alive).collect()
    }

    /// The stores that belong to the cluster, and are expected to run.
    pub(super) fn members(&self) -> impl Iterator<Item = &'a StoreSummary> {
        let belongs = |store: &&StoreSummary| {
            matches!(store.state(), StoreState::Member | StoreState::Leaving | StoreState::Fenced)
                || (store.state() == StoreState::Kicked && store.alive)
        };
        self.health.stores.iter().filter(belongs)
    }
}

/// Joins names for a sentence: "a", "a and b", "a, b and 7 more".
#[must_use]
pub fn listed(names: &[String]) -> String {
    match names {
        [] => "none".to_owned(),
        [one] => one.clone(),
        [first @ .., last] if names.len() <= NAMES_MAX => format!("{} and {last}", first.join(", ")),
        [first @ .., _] => {
            let shown = NAMES_MAX - 1;
            format!("{} and {} more", first[..shown].join(", "), names.len() - shown)
        }
    }
}

/// Formats a count with its noun: "1 keyspace", "2 keyspaces".
pub(super) fn counted(n: u64, one: &str) -> String {
    let mut text = format!("{n} {one}");
    if n != 1 {
        text.push('s');
    }
    text
}

/// Formats a count of log entries: "1 entry", "2 entries".
pub(super) fn entries(n: u64) -> String {
    if n == 1 { "1 entry".to_owned() } else { format!("{n} entries") }
}

/// Formats a size in the largest binary unit in which it is at least 1.
pub(super) fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    for (shift, unit) in units {
        if bytes >> shift > 0 {
            let whole = bytes as f64 / (1_u64 << shift) as f64;
            return if whole < 10.0 { format!("{whole:.1} {unit}") } else { format!("{whole:.0} {unit}") };
        }
    }
    format!("{bytes} bytes")
}

/// Formats a duration in the largest unit that fits, with one decimal place for values below 3.
#[must_use]
pub fn time(ms: u64) -> String {
    let units = [(DAY_MS, "day"), (3_600_000, "hour"), (60_000, "minute"), (1000, "second")];
    for (unit_ms, unit) in units {
        if ms >= unit_ms {
            let whole = ms / unit_ms;
            let tenths = ms % unit_ms * 10 / unit_ms;
            let mut text = whole.to_string();
            if whole < 3 && tenths > 0 {
                let _ = write!(text, ".{tenths}");
            }
            let _ = write!(text, " {unit}");
            if text != format!("1 {unit}") {
                text.push('s');
            }
            return text;
        }
    }
    format!("{ms} ms")
}

/// Returns the stores that count towards the group's quorum.
pub(super) fn voters(group: &GroupHealth) -> Vec<u64> {
    group.stores.iter().copied().filter(|id| !group.non_voters.contains(id)).collect()
}

/// Formats a group's kind and name for a message, such as "the keyspace orders".
pub(super) fn titled(group: &GroupHealth) -> String {
    match group.kind() {
        GroupKind::Kv => format!("the keyspace {}", group.group),
        GroupKind::Log => format!("the log {}", group.group),
        GroupKind::Meta => "the registry of stores and keyspaces (meta)".to_owned(),
        GroupKind::Unspecified => format!("the group {}", group.group),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_durations_are_rounded() {
        let sizes = [0, 1023, 1024, 1536, 20 << 10, 5 << 20, 3 << 30, 900 << 30, 2 << 40].map(size);
        let expected = [
            "0 bytes",
            "1023 bytes",
            "1.0 KiB",
            "1.5 KiB",
            "20 KiB",
            "5.0 MiB",
            "3.0 GiB",
            "900 GiB",
            "2.0 TiB",
        ];
        assert_eq!(sizes, expected);
        let times = [0, 999, 1000, 1500, 59_000, 90_000, 7_200_000, 86_400_000, 260_000_000].map(time);
        let expected = [
            "0 ms",
            "999 ms",
            "1 second",
            "1.5 seconds",
            "59 seconds",
            "1.5 minutes",
            "2 hours",
            "1 day",
            "3 days",
        ];
        assert_eq!(times, expected);
    }

    #[test]
    fn long_lists_end_with_a_number() {
        let names: Vec<_> = (1..=9).map(|n| format!("n{n}")).collect();
        let texts = [0, 1, 2, 5, 9].map(|n| listed(&names[..n]));
        assert_eq!(texts, ["none", "n1", "n1 and n2", "n1, n2, n3, n4 and n5", "n1, n2, n3, n4 and 5 more"]);
    }
}
