//! Settings that differ among the stores, zone names that look mistyped, and the lack of a backup.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::v1::{HealthResponse, StoreHealth};

use super::facts::{Facts, listed};
use super::{Problem, Severity};

/// Differences in these flags are notes. If another shared flag differs, some data is not backed up or not protected, or the
/// result of a client's call depends on the store that it reaches.
const HARMLESS: [&str; 11] = [
    "backup-interval",
    "backup-keep",
    "cluster-name",
    "fair-queueing",
    "finalize-after",
    "flow-control",
    "keyspace-metrics",
    "lease-reads",
    "listen-client keyspaces",
    "rebuild-after",
    "watch-progress-interval",
];

/// A shorter word in a zone's name is an abbreviation, such as `eu` or `use`, in which one letter makes a real difference.
const WORD_LETTERS_MIN: usize = 4;

pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    problems.extend(differences(facts));
    problems.extend(mistyped_zones(facts));
}

fn differences(facts: &Facts<'_>) -> Option<Problem> {
    let mut flags: BTreeMap<&str, BTreeMap<&str, Vec<String>>> = BTreeMap::new();
    for report in &facts.health.reports {
        for setting in report.settings.iter().filter(|setting| setting.is_shared) {
            flags
                .entry(&setting.name)
                .or_default()
                .entry(&setting.value)
                .or_default()
                .push(report.name.clone());
        }
    }
    flags.retain(|_, values| values.len() > 1);
    if flags.is_empty() {
        return None;
    }
    let severity =
        if flags.keys().all(|flag| HARMLESS.contains(flag)) { Severity::Note } else { Severity::Risk };
    // The stores that do not have the most common value.
    let odd = flags.values().flat_map(|values| {
        let common = values.values().max_by_key(|stores| stores.len());
        values.values().filter(move |stores| Some(*stores) != common).flatten()
    });
    let odd: BTreeSet<_> = odd.collect();
    let names: Vec<_> = flags.keys().map(|flag| format!("--{flag}")).collect();
    let evidence = flags.iter().map(|(flag, values)| {
        let values: Vec<_> =
            values.iter().map(|(value, stores)| format!("{value} on {}", listed(stores))).collect();
        format!("--{flag} is {}", values.join("; "))
    });
    let what = format!("the stores have different settings: {}", listed(&names));
    let next = "give all stores the same values, and restart them one at a time";
    Some(Problem::new("settings-differ", severity, what, next).because(evidence).at(odd))
}

/// Notes a cluster in which no store has a continuous backup. A standby's data is in its primary's backup.
pub(super) fn no_backup(health: &HealthResponse) -> Option<Problem> {
    let lacks_backup =
        |report: &StoreHealth| report.settings.iter().any(|it| it.name == "backup-to" && it.value == "off");
    let what = "the cluster has no continuous backup; --backup-to adds one";
    let next =
        "start every store with --backup-to URL; until then, save a copy regularly with `pontoon backup`";
    (!health.is_standby && !health.reports.is_empty() && health.reports.iter().all(lacks_backup))
        .then(|| Problem::new("no-backup", Severity::Note, what, next))
}

fn mistyped_zones(facts: &Facts<'_>) -> Option<Problem> {
    let mut zones: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for store in facts.members() {
        zones.entry(&store.zone).or_default().push(store.name.clone());
    }
    let pairs = zones.iter().enumerate().flat_map(|(at, a)| zones.iter().skip(at + 1).map(move |b| (a, b)));
    let ((a, in_a), (b, in_b)) = pairs.into_iter().find(|((a, _), (b, _))| look_alike(a, b))?;
    let what = format!("the zones {a:?} and {b:?} look like a typo, and count as different failure domains");
    let evidence =
        [(a, in_a), (b, in_b)].map(|(zone, stores)| format!("--zone is {zone} on {}", listed(stores)));
    let next = "if one name is wrong, restart its stores with the right --zone";
    let stores = in_a.iter().chain(in_b);
    Some(Problem::new("zone-mistyped", Severity::Note, what, next).because(evidence).at(stores))
}

/// Returns whether two zone names differ only in case and punctuation, or have a word that differs by one slip of the keyboard.
fn look_alike(a: &str, b: &str) -> bool {
    let [a, b] = [a, b].map(str::to_ascii_lowercase);
    let bare = |name: &str| name.replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let words =
        |name: &str| name.split(|c: char| !c.is_ascii_alphabetic()).map(str::to_owned).collect::<Vec<_>>();
    bare(&a) == bare(&b) || words(&a).iter().zip(words(&b)).any(|(a, b)| is_slip(a.as_bytes(), b.as_bytes()))
}

/// Returns whether two words differ by one missing, wrong or swapped letter. A different last letter is not a slip: it numbers
/// zones, as in `zonea` and `zoneb`.
fn is_slip(a: &[u8], b: &[u8]) -> bool {
    let (short, long) = if a.len() <= b.len() { (a, b) } else { (b, a) };
    let common = short.iter().zip(long).take_while(|(a, b)| a == b).count();
    long.len() >= WORD_LETTERS_MIN
        && match (&short[common..], &long[common..]) {
            ([], _) | ([_], [_]) => false,
            ([a, b, rest @ ..], [c, d, other @ ..]) if (a, b, rest) == (d, c, other) => true,
            (short @ [_, rest @ ..], [_, other @ ..]) => rest == other || short == other,
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_are_told_from_numbered_zones() {
        for (a, b) in
            [("eu-west-1a", "eu-wset-1c"), ("Zone-A", "zone_a"), ("zone-1", "zne-2"), ("rack1", "rakc1")]
        {
            assert!(look_alike(a, b), "{a} {b}");
        }
        for (a, b) in [
            ("us-east-1a", "us-west-1a"),
            ("zonea", "zoneb"),
            ("zone-1", "zone-11"),
            ("use1-az1", "usw1-az1"),
            ("", "a"),
        ] {
            assert!(!look_alike(a, b), "{a} {b}");
        }
    }
}
