//! A store's network exposure, and the security warnings for its log and for `pontoon status`.

use std::sync::Arc;
use std::time::Duration;

use pontoon_cluster::StoreHandle;
use pontoon_common::diagnosis::warning_line;
use pontoon_common::now_ms;
use pontoon_proto::v1::{StoreWarning, StoreWarningKind as Kind};
use pontoon_tls::ServerTls;
use pontoon_tls::internal::reload_error;

use crate::access::expiry::{self, ExpiryMetrics, warning};
use crate::tls::Tls;

/// How often warnings about expiring tokens and certificates are repeated in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// The listeners that other machines can reach, and how they authenticate callers.
#[derive(Clone, Debug, Default)]
pub struct ExposedPorts {
    /// The non-loopback addresses on which the admin API accepts changes, because of `--insecure`.
    pub admin: Vec<String>,
    /// Whether clients must present a certificate.
    pub requires_certificates: bool,
    /// The address of the peer port, unless that listens on the loopback interface.
    pub peer: Option<String>,
    /// The TLS settings of the metrics listener.
    pub metrics_tls: Option<ServerTls>,
}

/// The source of a store's security warnings.
#[derive(Clone, Debug)]
pub struct Exposure {
    store: StoreHandle,
    ports: Arc<ExposedPorts>,
    tls: Tls,
}

impl Exposure {
    /// Describes a store that listens on `ports`.
    #[must_use]
    pub fn new(store: StoreHandle, ports: ExposedPorts, tls: Tls) -> Self {
        Self { store, ports: Arc::new(ports), tls }
    }

    pub(crate) fn expiry_metrics(&self) -> ExpiryMetrics {
        ExpiryMetrics { registry: self.store.registry.clone(), tls: self.tls.clone() }
    }

    /// Whether a CA, given in DER, is trusted on the client port or on the peer port.
    #[must_use]
    pub fn is_cluster_ca(&self, ca: &[u8]) -> bool {
        self.tls.clients.iter().chain(&self.tls.peers).any(|listener| listener.has_authority(ca))
    }

    /// Whether the admin API accepts changes over the network without a login.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.ports.admin.is_empty() && !self.store.registry.borrow().operators.ask_for_login()
    }

    /// All security warnings about the admin API, the peer port and expiring
    /// credentials, each with its remedy.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.security_warnings().iter().map(warning_line).collect()
    }

    /// The same warnings with their kinds, and those about failed reloads. Commands before 0.4 would take the lines of these for
    /// an open admin API.
    #[must_use]
    pub fn typed_warnings(&self) -> Vec<StoreWarning> {
        let listeners =
            [("client", &self.tls.clients), ("peer", &self.tls.peers), ("metrics", &self.ports.metrics_tls)];
        let reloads = listeners.into_iter().filter_map(|(name, listener)| {
            let what = format!("its {name} listener cannot reload {}", reload_error(listener.as_ref()?)?);
            let next = "correct the files, and replace a certificate together with its key: the store tries again every five seconds";
            Some(warning(Kind::ReloadFailed, what, next))
        });
        self.security_warnings().into_iter().chain(reloads).collect()
    }

    fn security_warnings(&self) -> Vec<StoreWarning> {
        [self.admin_api_warning(), self.peer_port_warning()]
            .into_iter()
            .flatten()
            .chain(self.expiry_warnings())
            .collect()
    }

    /// All security warnings, one per line; `None` if there are none.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        Some(self.warnings().join("\n")).filter(|lines| !lines.is_empty())
    }

    /// Logs every hour if the last admin token, a CA or a keyspace's certificate is about to expire. Runs until dropped.
    pub async fn log_token_expiry(self) {
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            for warning in self.expiry_warnings() {
                tracing::warn!("{}", warning_line(&warning));
            }
        }
    }

    fn admin_api_warning(&self) -> Option<StoreWarning> {
        let who = if self.ports.requires_certificates {
            "every client certificate"
        } else {
            "any client that reaches it"
        };
        self.is_open().then(|| {
            let addresses = self.ports.admin.join(", ");
            let what =
                format!("the admin API is open on {addresses}: {who} may delete keyspaces and remove stores");
            let next = "add an operator (`pontoon operator add NAME --role admin`), or remove --insecure";
            warning(Kind::AdminApiOpen, what, next)
        })
    }

    fn peer_port_warning(&self) -> Option<StoreWarning> {
        let (address, tls) = (self.ports.peer.as_ref()?, &self.tls);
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
        let has_admin = self.store.registry.borrow().operators.ask_for_login();
        let (kind, bypass) = match has_admin {
            true => (Kind::PeerPortBypassesLogins, " without a login".to_owned()),
            false => (Kind::PeerPortOpen, String::new()),
        };
        let what = format!(
            "the peer port is open on {address}: {who} can impersonate a store and use every keyspace{bypass}"
        );
        Some(warning(kind, what, remedy))
    }

    fn expiry_warnings(&self) -> Vec<StoreWarning> {
        let registry = self.store.registry();
        expiry::warnings(&registry, &self.tls, now_ms())
    }
}
