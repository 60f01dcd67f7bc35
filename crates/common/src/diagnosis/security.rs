//! Open keyspaces, and the stores' own warnings: open ports, credentials that expire, and failed reloads.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::v1::{GroupSample, StoreHealth, StoreWarning, StoreWarningKind as Kind};

use super::facts::{Facts, listed};
use super::{Problem, Severity, Verdict};

/// The prefix of a health report's warning about the expiry of a keyspace's client certificate or CA.
pub const KEYSPACE_CERTIFICATE: &str = "keyspace certificate";

/// Formats a warning for the log and for `StoreHealth.exposed`.
#[must_use]
pub fn warning_line(StoreWarning { what, next, .. }: &StoreWarning) -> String {
    if next.is_empty() { what.clone() } else { format!("{what}; {next}") }
}

fn warnings(report: &StoreHealth) -> Vec<StoreWarning> {
    report.self_report.iter().flat_map(|own| own.warnings.clone()).collect()
}

pub(super) fn diagnose(facts: &Facts<'_>, verdict: &mut Verdict) {
    let mut by_kind: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for report in &facts.health.reports {
        for warning in warnings(report) {
            by_kind.entry(warning.kind()).or_default().push((report.name.as_str(), warning));
        }
    }
    verdict.cluster.extend(facts.health.open_keyspaces.as_ref().and_then(open_keyspaces));
    for (kind, warnings) in by_kind {
        let is_of_tenant = kind == Kind::KeyspaceCertificateExpires;
        if is_of_tenant { &mut verdict.tenants } else { &mut verdict.cluster }
            .extend(problem(kind, &warnings));
    }
}

fn open_keyspaces(GroupSample { count, names }: &GroupSample) -> Option<Problem> {
    let more = count.saturating_sub(names.len() as u64);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    let what =
        format!("these keyspaces are open to every client that can connect: {}{more}", names.join(", "));
    let next = "give their clients credentials, and then run `pontoon keyspace set NAME --closed`; `pontoon keyspace list` shows all";
    (*count > 0).then(|| Problem::new("keyspaces-open", Severity::Note, what, next).of(names))
}

/// Describes the warnings of one kind, each given with its store's name. There is at least one.
fn problem(kind: Kind, warnings: &[(&str, StoreWarning)]) -> Option<Problem> {
    let (first_store, first) = &warnings[0];
    let mut names: Vec<_> = warnings.iter().map(|(name, _)| (*name).to_owned()).collect();
    names.dedup();
    let stores = listed(&names);
    let evidence = warnings.iter().map(|(name, warning)| format!("{name} says: {}", warning.what));
    let problem = match kind {
        Kind::AdminApiOpen => {
            let what = format!("any client that can reach {stores} may delete keyspaces and remove stores");
            let next = "add an operator: `pontoon operator add NAME --role admin`; or remove --insecure";
            Problem::new("admin-api-open", Severity::Note, what, next)
        }
        Kind::PeerPortOpen | Kind::PeerPortBypassesLogins => {
            let severity = if kind == Kind::PeerPortOpen { Severity::Note } else { Severity::Risk };
            let what = format!("the peer port of {stores} does not keep out callers that are not stores");
            let next = "use mutual TLS between stores, with a CA for peers only (--tls-peer-cert, --tls-peer-key, --tls-peer-ca)";
            Problem::new("peer-port-open", severity, what, next)
        }
        Kind::CaExpires => {
            let what = "a CA of the cluster expires soon or has expired";
            let next = "replace it: `pontoon init --rotate-ca trust`, then `switch` and `finish`";
            Problem::new("ca-expires", Severity::Risk, what, next)
        }
        Kind::ReloadFailed => {
            let what = format!(
                "the changed TLS files of {stores} are unusable: the old ones stay in use, and a restart may fail"
            );
            Problem::new("reload-failed", Severity::Risk, what, &first.next)
        }
        // A newer store knows a condition that this release does not.
        Kind::Unspecified => {
            let next = if first.next.is_empty() { "read the log of these stores" } else { &first.next };
            Problem::new(
                "store-warning",
                Severity::Risk,
                format!("{first_store} warns: {}", first.what),
                next,
            )
        }
        // Only a store of 0.4 sends this, and the list of open keyspaces covers it.
        Kind::DefaultKeyspaceOpen => return None,
        // The remaining kinds come from the registry, so all stores repeat the first one's warnings.
        Kind::AdminTokenExpires => {
            return Some(Problem::new("admin-token-expires", Severity::Risk, &first.what, &first.next));
        }
        Kind::KeyspaceCertificateExpires => {
            let own =
                warnings.iter().filter(|(name, _)| name == first_store).map(|(_, warning)| &warning.what);
            let evidence = own.map(|what| {
                what.trim_start_matches(KEYSPACE_CERTIFICATE).trim_start_matches([':', ' ']).to_owned()
            });
            let what = "a certificate that a keyspace accepts expires soon or has expired";
            let next = "renew it (`pontoon keyspace credentials NAME --renew`, or `certificates add-ca` for a CA), deploy the new one, \
                        then run `pontoon keyspace certificates revoke NAME ID`";
            let keyspaces =
                warnings.iter().map(|(_, it)| it.keyspace.as_str()).filter(|name| !name.is_empty());
            let problem = Problem::new("keyspace-certificate-expires", Severity::Risk, what, next);
            return Some(problem.because(evidence).of(keyspaces.collect::<BTreeSet<_>>()));
        }
    };
    Some(problem.because(evidence).at(names))
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::SelfReport;

    use super::super::problems;
    use super::super::tests::cluster;
    use super::*;

    #[test]
    fn a_warning_is_classified_by_its_kind_and_an_unknown_one_is_shown_as_it_is() {
        let names = |what: &str, kind: i32| {
            let mut health = cluster(1);
            let warnings = vec![StoreWarning { kind, what: what.to_owned(), ..Default::default() }];
            health.reports[0].self_report = Some(SelfReport { warnings, ..Default::default() });
            problems(&health).iter().map(|problem| problem.name).collect::<Vec<_>>()
        };
        assert_eq!(names("the peer port is open on h:1", Kind::PeerPortOpen.into()), ["peer-port-open"]);
        assert_eq!(names("the peer port is open on h:1", Kind::ReloadFailed.into()), ["reload-failed"]);
        assert_eq!(names("the fan has stopped", 999), ["store-warning"]);
    }

    #[test]
    fn a_keyspace_whose_certificate_expires_counts_as_troubled() {
        let mut health = cluster(3);
        let kind = Kind::KeyspaceCertificateExpires.into();
        let warning =
            |keyspace: &str| StoreWarning { kind, keyspace: keyspace.to_owned(), ..Default::default() };
        for report in &mut health.reports {
            let warnings = ["b", "a", "b", ""].map(warning).into();
            report.self_report = Some(SelfReport { warnings, ..Default::default() });
        }
        let verdict = Verdict::of(&health);
        assert_eq!(verdict.tenants[0].groups, ["a", "b"]);
        assert_eq!(verdict.troubled_keyspaces()["a"].name, "keyspace-certificate-expires");
    }
}
