//! Credentials that expire: the warnings for `pontoon status` and the log, and the metric for alerts.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use pontoon_common::diagnosis::security::KEYSPACE_CERTIFICATE;
use pontoon_proto::v1::{KeyspaceCertificate, StoreWarning, StoreWarningKind as Kind};
use pontoon_registry::{OperatorRole, Operators, Registry, TokenRecord};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::sync::watch;

use crate::tls::Tls;

/// The warning about a credential's expiry starts when less than a fifth of its lifetime and less than 30
/// days remain, as for the listeners' certificates.
const LIFETIME_DIVISOR: u64 = 5;
const WARNING_MS_MAX: u64 = 30 * 86_400_000;
/// The maximum number of expiring keyspace certificates to list by name, earliest first. The others are only
/// counted.
const NAMED_MAX: usize = 5;
/// The end of the year 9999, in Unix milliseconds. Later times cannot be formatted.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

pub(super) fn warning(kind: Kind, what: String, next: &str) -> StoreWarning {
    StoreWarning { kind: kind.into(), what, next: next.to_owned(), keyspace: String::new() }
}

/// Returns `expires at TIME` or `expired at TIME` for the warning about a credential that is valid from
/// `begins_ms` to `ends_ms`. Returns `None` if it is too early to warn.
fn due(begins_ms: u64, ends_ms: u64, now_ms: u64) -> Option<String> {
    let notice_ms = (ends_ms.saturating_sub(begins_ms) / LIFETIME_DIVISOR).min(WARNING_MS_MAX);
    (ends_ms.saturating_sub(now_ms) <= notice_ms).then(|| {
        let at =
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ends_ms.min(TIME_MS_MAX)));
        format!("{} at {at}", if now_ms < ends_ms { "expires" } else { "expired" })
    })
}

/// Returns the admin token that expires last; `None` if some admin has a certificate or a token that never
/// expires.
fn last_admin_token(operators: &Operators) -> Option<&TokenRecord> {
    let admin = |name: &str| operators.by_name.get(name).filter(|it| it.role() == OperatorRole::Admin);
    if operators.by_name.keys().filter_map(|name| admin(name)).any(|it| !it.certificates.is_empty()) {
        return None;
    }
    let tokens = operators.tokens.values().filter(|token| admin(&token.operator).is_some());
    tokens.max_by_key(|token| (token.ends_ms == 0, token.ends_ms)).filter(|last| last.ends_ms != 0)
}

/// The certificates that live keyspaces accept, each with its keyspace's name.
fn accepted(registry: &Registry) -> impl Iterator<Item = (&str, &KeyspaceCertificate)> {
    registry.credentials.certificates().filter(|record| !record.certificate.revoked).filter_map(|record| {
        let keyspace = registry.groups.get(&record.group).filter(|keyspace| keyspace.retired.is_none())?;
        Some((keyspace.name.as_str(), &record.certificate))
    })
}

/// A listener that verifies certificates against the cluster's CAs.
#[derive(Clone, Copy)]
enum Side {
    Client,
    Peer,
}

impl Side {
    const fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
        }
    }

    /// The label of its CA in metrics.
    const fn ca_label(self) -> &'static str {
        match self {
            Self::Client => "client-ca",
            Self::Peer => "peer-ca",
        }
    }
}

/// Returns the CA of each listener as `(listener, not_before, not_after)`, with the times in Unix
/// milliseconds.
fn cluster_cas(tls: &Tls) -> impl Iterator<Item = (Side, u64, u64)> {
    let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    [(Side::Client, &tls.clients), (Side::Peer, &tls.peers)].into_iter().filter_map(
        move |(side, listener)| {
            let valid = listener.as_ref()?.authority_valid()?;
            Some((side, ms(valid.start), ms(valid.end)))
        },
    )
}

fn token_warning(operators: &Operators, now_ms: u64) -> Option<StoreWarning> {
    let last = last_admin_token(operators)?;
    let (name, expires) = (&last.operator, due(last.made_ms, last.ends_ms, now_ms)?);
    let renew = format!("`pontoon operator token new {name}`");
    let remedy = if last.is_good(now_ms) {
        format!("create a new one before then: {renew}")
    } else {
        format!("run {renew} on a store's Unix socket (--listen-admin unix:PATH)")
    };
    Some(warning(Kind::AdminTokenExpires, format!("the last admin token, of {name}, {expires}"), &remedy))
}

fn certificate_warnings(registry: &Registry, now_ms: u64) -> Vec<StoreWarning> {
    let mut expiring: Vec<_> = accepted(registry)
        .filter_map(|(keyspace, it)| Some((keyspace, it, due(it.begins_ms, it.ends_ms, now_ms)?)))
        .collect();
    expiring.sort_by_key(|(_, certificate, _)| certificate.ends_ms);
    let named = expiring.iter().take(NAMED_MAX).map(|(keyspace, certificate, expires)| {
        let mut id = hex::encode(&certificate.key_sha256);
        id.truncate(16);
        let kind = if certificate.is_ca { "CA" } else { "client certificate" };
        (format!("{KEYSPACE_CERTIFICATE}: the {kind} {id} of {keyspace} {expires}"), (*keyspace).to_owned())
    });
    let more = expiring.len().checked_sub(NAMED_MAX).filter(|more| *more > 0);
    let lines = named.chain(
        more.map(|more| (format!("{KEYSPACE_CERTIFICATE}: {more} more expire after these"), String::new())),
    );
    lines
        .map(|(what, keyspace)| StoreWarning {
            keyspace,
            ..warning(Kind::KeyspaceCertificateExpires, what, "")
        })
        .collect()
}

/// All warnings about the expiry of the last admin token, the cluster's CAs and keyspaces' certificates.
pub(crate) fn warnings(registry: &Registry, tls: &Tls, now_ms: u64) -> Vec<StoreWarning> {
    let cas = cluster_cas(tls).filter_map(|(side, begins_ms, ends_ms)| {
        let what =
            format!("the cluster's CA for {} certificates {}", side.name(), due(begins_ms, ends_ms, now_ms)?);
        Some(warning(Kind::CaExpires, what, ""))
    });
    let token = token_warning(&registry.operators, now_ms);
    token.into_iter().chain(cas).chain(certificate_warnings(registry, now_ms)).collect()
}

/// Exports the earliest expiry of each kind of credential as a metric. The metric has no keyspace label,
/// because that would create one series per tenant.
#[derive(Debug)]
pub(crate) struct ExpiryMetrics {
    pub(crate) registry: watch::Receiver<std::sync::Arc<Registry>>,
    pub(crate) tls: Tls,
}

impl Collector for ExpiryMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let registry = self.registry.borrow().clone();
        let token = last_admin_token(&registry.operators).map(|token| ("admin-token", token.ends_ms));
        let cas = cluster_cas(&self.tls).map(|(side, _, ends_ms)| (side.ca_label(), ends_ms));
        let certificates = accepted(&registry)
            .map(|(_, it)| (if it.is_ca { "keyspace-ca" } else { "keyspace-certificate" }, it.ends_ms));
        let mut earliest = BTreeMap::new();
        for (kind, ends_ms) in token.into_iter().chain(cas).chain(certificates) {
            let known = earliest.entry(kind).or_insert(ends_ms);
            *known = ends_ms.min(*known);
        }
        let (name, help) =
            ("credential_end_timestamp_seconds", "The earliest expiry of a kind of credential");
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (kind, ends_ms) in earliest {
            ConstGauge::new((ends_ms / 1000) as f64).encode(family.encode_family(&[("kind", kind)])?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pontoon_registry::OperatorRecord;

    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn only_the_last_admin_credential_causes_a_warning() {
        let mut operators = Operators::default();
        let add = |operators: &mut Operators, name: &str, role: OperatorRole, ends_ms| {
            let record = OperatorRecord { name: name.into(), role: role as i32, ..OperatorRecord::default() };
            operators.by_name.insert(name.into(), record);
            let token = TokenRecord { operator: name.into(), ends_ms, ..TokenRecord::default() };
            operators.tokens.insert(operators.tokens.len() as u64, token);
        };
        add(&mut operators, "ann", OperatorRole::Admin, 100 * DAY_MS);
        add(&mut operators, "eve", OperatorRole::Viewer, 0);
        assert_eq!(token_warning(&operators, 79 * DAY_MS), None);
        let warning = token_warning(&operators, 81 * DAY_MS).expect("less than a fifth is left");
        assert!(warning.what.contains("of ann, expires at 1970-04-11T00:00:00Z"), "{warning:?}");
        assert!(token_warning(&operators, 101 * DAY_MS).expect("expired").next.contains("Unix socket"));

        let mut with_certificate = operators.clone();
        with_certificate.by_name.get_mut("ann").expect("added").certificates.push("ann".into());
        assert_eq!(token_warning(&with_certificate, 101 * DAY_MS), None);
        add(&mut operators, "bob", OperatorRole::Admin, 0);
        assert_eq!(token_warning(&operators, 101 * DAY_MS), None);
    }
}
