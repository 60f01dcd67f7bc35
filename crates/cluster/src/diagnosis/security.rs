//! Security problems. A store reports each as one line of `StoreHealth.exposed`; the phrases here identify the kind of a line.

use super::facts::{Facts, listed};
use super::{Problem, Severity, Verdict};

/// The prefix of a health report's warning that anyone, not only stores, can connect to the peer port.
pub const PEER_PORT_OPEN: &str = "the peer port is open";
/// A phrase in the warning about an open peer port (`PEER_PORT_OPEN`). It is present if the cluster has an
/// admin, because the open port then bypasses the cluster's logins.
pub const BYPASSES_LOGINS: &str = "without a login";
/// The prefix of a health report's warning that the keyspace `default` is open although the cluster has an admin.
#[doc(hidden)]
pub const DEFAULT_KEYSPACE_OPEN: &str = "the keyspace default is open";
/// The prefix of a health report's warning about the expiry of the last admin token.
pub const LAST_ADMIN_TOKEN: &str = "the last admin token";
/// The prefix of a health report's warning about the expiry of a CA that the store's listeners trust.
pub const CLUSTER_CA: &str = "the cluster's CA";
/// The prefix of a health report's warning about the expiry of a keyspace's client certificate or CA.
pub const KEYSPACE_CERTIFICATE: &str = "keyspace certificate";

pub(super) fn diagnose(facts: &Facts<'_>, Verdict { cluster: problems, tenants }: &mut Verdict) {
    let (mut admin_api, mut peer_port, mut token) = (Vec::new(), Vec::new(), Vec::new());
    let (mut cas, mut certificates, mut default) = (Vec::new(), Vec::new(), Vec::new());
    for report in &facts.health.reports {
        for line in report.exposed.lines() {
            let kind = match line {
                _ if line.starts_with(PEER_PORT_OPEN) => &mut peer_port,
                _ if line.starts_with(LAST_ADMIN_TOKEN) => &mut token,
                _ if line.starts_with(CLUSTER_CA) => &mut cas,
                _ if line.starts_with(KEYSPACE_CERTIFICATE) => &mut certificates,
                _ if line.starts_with(DEFAULT_KEYSPACE_OPEN) => &mut default,
                _ => &mut admin_api,
            };
            kind.push((&report.name, line));
        }
    }
    let names = |lines: &[(&String, &str)]| lines.iter().map(|(name, _)| (*name).clone()).collect::<Vec<_>>();
    let evidence = |lines: &[(&String, &str)]| {
        lines.iter().map(|(name, line)| format!("{name} says: {line}")).collect::<Vec<_>>()
    };
    if !admin_api.is_empty() {
        let names = names(&admin_api);
        let what =
            format!("any client that can reach {} may delete keyspaces and remove stores", listed(&names));
        let next = "add an operator: `pontoon operator add NAME --role admin`; or serve the admin API elsewhere (--listen-admin)";
        let problem = Problem::new("admin-api-open", Severity::Note, what, next);
        problems.push(problem.because(evidence(&admin_api)).at(names));
    }
    if !peer_port.is_empty() {
        let names = names(&peer_port);
        let has_admin = peer_port.iter().any(|(_, line)| line.contains(BYPASSES_LOGINS));
        let severity = if has_admin { Severity::Risk } else { Severity::Note };
        let what =
            format!("the peer port of {} does not keep out callers that are not stores", listed(&names));
        let next = "use mutual TLS between stores, with a CA for peers only (--tls-peer-cert, --tls-peer-key, --tls-peer-ca)";
        let problem = Problem::new("peer-port-open", severity, what, next);
        problems.push(problem.because(evidence(&peer_port)).at(names));
    }
    if !default.is_empty() {
        let what = "the keyspace default is open, and its alarms fail the stores' /health";
        let next =
            "close it: `pontoon keyspace close default`; if clients use it, give them credentials first";
        let problem = Problem::new("default-keyspace-open", Severity::Note, what, next);
        problems.push(problem.because(evidence(&default[..1])));
    }
    if !cas.is_empty() {
        let what = "a CA of the cluster expires soon or has expired";
        let next = "replace it: `pontoon init --rotate-ca trust`, then `switch` and `finish`";
        problems.push(
            Problem::new("ca-expires", Severity::Risk, what, next).because(evidence(&cas)).at(names(&cas)),
        );
    }
    // All stores warn about the same expiring keyspace certificates and admin token, so use the first store's
    // warnings.
    if let Some((first, _)) = certificates.first() {
        let lines = certificates.iter().filter(|(name, _)| name == first);
        let lines = lines
            .map(|(_, line)| line[KEYSPACE_CERTIFICATE.len()..].trim_start_matches([':', ' ']).to_owned());
        let what = "a certificate that a keyspace accepts expires soon or has expired";
        let next = "renew it (`pontoon keyspace credentials NAME --renew`, or `certificates add-ca` for a CA), deploy the new one, \
                    then run `pontoon keyspace certificates revoke NAME ID`";
        tenants.push(Problem::new("keyspace-certificate-expires", Severity::Risk, what, next).because(lines));
    }
    if let Some((_, line)) = token.first() {
        let (what, next) = line.split_once("; ").unwrap_or((line, ""));
        problems.push(Problem::new("admin-token-expires", Severity::Risk, what, next));
    }
}
