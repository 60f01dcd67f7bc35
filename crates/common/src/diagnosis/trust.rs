//! Stores that do not trust each other's certificates, as after a missed step of a CA rotation.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::v1::{CertificateHealth, StoreHealth};

use super::facts::{Facts, counted, listed};
use super::{Problem, Severity};

/// The name of the peer listener in a health report.
pub const PEER: &str = "peer";
const LISTENERS: [&str; 2] = [PEER, "client"];

/// Returns the certificate of one of a store's listeners.
#[must_use]
pub fn certificate<'a>(report: &'a StoreHealth, listener: &str) -> Option<&'a CertificateHealth> {
    report.certificates.iter().find(|certificate| certificate.listener == listener)
}

/// Returns whether a listener trusts none of the CAs that issued the `other` certificate. Returns `false` if a store does not
/// report its CAs.
#[must_use]
pub fn rejects(own: &CertificateHealth, other: &CertificateHealth) -> bool {
    !own.trusted_cas.is_empty()
        && !other.issuing_cas.is_empty()
        && other.issuing_cas.iter().all(|ca| !own.trusted_cas.contains(ca))
}

/// Reports listeners whose trusted CAs differ among the stores. Open connections hide that until a store restarts.
pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    for listener in LISTENERS {
        let reported =
            facts.health.reports.iter().filter_map(|it| Some((&it.name, certificate(it, listener)?)));
        let reported: Vec<_> = reported.filter(|(_, it)| !it.trusted_cas.is_empty()).collect();
        let mut by_trust = BTreeMap::<BTreeSet<_>, Vec<_>>::new();
        for (name, own) in &reported {
            by_trust.entry(own.trusted_cas.iter().collect()).or_default().push((*name).clone());
        }
        if by_trust.len() < 2 {
            continue;
        }
        let rejections = reported.iter().filter_map(|(name, own)| {
            let rejected = reported.iter().filter(|(_, other)| rejects(own, other));
            let rejected: Vec<_> = rejected.map(|(name, _)| (*name).clone()).collect();
            (!rejected.is_empty()).then(|| format!("{name} rejects new connections of {}", listed(&rejected)))
        });
        let bundles = by_trust.iter().map(|(cas, names)| {
            format!("the CA file of {} has {}", listed(names), counted(cas.len() as u64, "CA"))
        });
        let what = format!("the stores trust different {listener} CAs");
        let next =
            "give every store the files of the same step of the CA rotation before you take the next step";
        let odd = by_trust.values().min_by_key(|names| names.len()).into_iter().flatten();
        let problem = Problem::new("cas-differ", Severity::Risk, what, next);
        problems.push(problem.because(rejections.chain(bundles)).at(odd));
    }
}
