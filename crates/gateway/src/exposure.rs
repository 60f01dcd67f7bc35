//! A store's network exposure, and the security warnings for its log and for `pontoon status`.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use pontoon_cluster::diagnosis::security::{BYPASSES_LOGINS, LAST_ADMIN_TOKEN, PEER_PORT_OPEN};
use pontoon_cluster::now_ms;
use pontoon_node::meta::{OperatorRole, Operators, Registry};
use tokio::sync::watch;

use crate::tls::Tls;

/// The warning about the last admin token begins when less than a fifth of its lifetime and less than 30 days are left, as for
/// certificates.
const TOKEN_LIFETIME_DIVISOR: u64 = 5;
const TOKEN_WARNING_MS_MAX: u64 = 30 * 86_400_000;
/// How often that warning is repeated in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// The non-loopback addresses of the admin API and the peer port, and how they authenticate callers.
#[derive(Clone, Debug)]
pub struct Exposure {
    addresses: Arc<[String]>,
    certificates: bool,
    peer_port: Option<(String, Tls)>,
    closes_new_keyspaces: bool,
    registry: watch::Receiver<Arc<Registry>>,
}

impl Exposure {
    /// Of these addresses, without those of the loopback interface. `certificates`: clients have to show one.
    #[must_use]
    pub fn new(addresses: Vec<String>, certificates: bool, registry: watch::Receiver<Arc<Registry>>) -> Self {
        Self {
            addresses: addresses.into(),
            certificates,
            peer_port: None,
            closes_new_keyspaces: false,
            registry,
        }
    }

    /// Adds the peer port; `None` if it listens on the loopback interface.
    #[must_use]
    pub fn with_peer_port(self, address: Option<String>, tls: &Tls) -> Self {
        Self { peer_port: address.map(|address| (address, tls.clone())), ..self }
    }

    /// Sets whether keyspaces that are created through this store are closed even if the request does not ask for that.
    #[must_use]
    pub fn closing_new_keyspaces(self, closes_new_keyspaces: bool) -> Self {
        Self { closes_new_keyspaces, ..self }
    }

    /// See [`Exposure::closing_new_keyspaces`].
    #[must_use]
    pub fn closes_new_keyspaces(&self) -> bool {
        self.closes_new_keyspaces
    }

    /// What the registry says.
    pub(crate) fn registry(&self) -> watch::Receiver<Arc<Registry>> {
        self.registry.clone()
    }

    /// Whether the admin API is reachable over the network without a login.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.addresses.is_empty() && !self.registry.borrow().operators.ask_for_login()
    }

    /// All warnings, each with its remedy.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        [self.admin_api_warning(), self.peer_port_warning(), self.token_warning()]
            .into_iter()
            .flatten()
            .collect()
    }

    /// All warnings, one per line; `None` if there are none.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        Some(self.warnings().join("\n")).filter(|lines| !lines.is_empty())
    }

    /// Logs every hour if the last admin token is about to expire. Runs until dropped.
    pub async fn log_token_expiry(self) {
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            if let Some(warning) = self.token_warning() {
                tracing::warn!("{warning}");
            }
        }
    }

    fn admin_api_warning(&self) -> Option<String> {
        let who = if self.certificates { "every client certificate" } else { "everybody who reaches it" };
        self.is_open().then(|| {
            format!(
                "the admin API is open on {}: {who} may delete keyspaces and remove stores; add an operator (`pontoon operator \
                 add NAME --role admin`), or serve it elsewhere (--listen-admin)",
                self.addresses.join(", ")
            )
        })
    }

    fn peer_port_warning(&self) -> Option<String> {
        let (address, tls) = self.peer_port.as_ref()?;
        let (who, remedy) = match (&tls.peers, &tls.clients) {
            (None, _) => (
                "it is plaintext, so any host that reaches it",
                "set --tls-peer-cert, --tls-peer-key and --tls-peer-ca",
            ),
            (Some(peers), Some(clients)) if peers.shares_authority_with(clients) => (
                "it trusts the clients' CA, so any client certificate that is not bound to keyspaces",
                "give --tls-peer-ca a CA of its own",
            ),
            (Some(_), _) => return None,
        };
        let has_admin = self.registry.borrow().operators.ask_for_login();
        let bypass = if has_admin { format!(" {BYPASSES_LOGINS}") } else { String::new() };
        Some(format!(
            "{PEER_PORT_OPEN} on {address}: {who} can impersonate a store and use every keyspace{bypass}; {remedy}"
        ))
    }

    fn token_warning(&self) -> Option<String> {
        token_warning(&self.registry.borrow().operators, now_ms())
    }
}

/// Warns if no admin will be able to log in once a token has expired.
fn token_warning(operators: &Operators, now_ms: u64) -> Option<String> {
    let is_admin = |name: &str| operators.by_name.get(name).is_some_and(|o| o.role() == OperatorRole::Admin);
    if operators
        .by_name
        .values()
        .any(|operator| is_admin(&operator.name) && !operator.certificates.is_empty())
    {
        return None;
    }
    let tokens = operators.tokens.values().filter(|token| is_admin(&token.operator));
    let last =
        tokens.max_by_key(|token| (token.ends_ms == 0, token.ends_ms)).filter(|last| last.ends_ms != 0)?;
    let notice_ms =
        (last.ends_ms.saturating_sub(last.made_ms) / TOKEN_LIFETIME_DIVISOR).min(TOKEN_WARNING_MS_MAX);
    if last.ends_ms.saturating_sub(now_ms) > notice_ms {
        return None;
    }
    let at = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(last.ends_ms));
    let (name, renew) = (&last.operator, format!("`pontoon operator token new {}`", last.operator));
    Some(if last.is_good(now_ms) {
        format!("{LAST_ADMIN_TOKEN}, of {name}, expires at {at}; create a new one before then: {renew}")
    } else {
        format!(
            "{LAST_ADMIN_TOKEN}, of {name}, expired at {at}; run {renew} on a store's Unix socket (--listen-admin unix:PATH)"
        )
    })
}

#[cfg(test)]
mod tests {
    use pontoon_node::meta::{OperatorRecord, TokenRecord};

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
        assert!(warning.contains("of ann, expires at 1970-04-11T00:00:00Z"), "{warning}");
        assert!(token_warning(&operators, 101 * DAY_MS).expect("expired").contains("Unix socket"));

        let mut with_certificate = operators.clone();
        with_certificate.by_name.get_mut("ann").expect("added").certificates.push("ann".into());
        assert_eq!(token_warning(&with_certificate, 101 * DAY_MS), None);
        add(&mut operators, "bob", OperatorRole::Admin, 0);
        assert_eq!(token_warning(&operators, 101 * DAY_MS), None);
    }
}
