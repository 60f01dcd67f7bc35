//! Decides who may administer and join a cluster that has no admin.
//!
//! Any caller may read the cluster's state. Every other call of the admin API changes the cluster or copies data, and needs:
//!
//! | the keyspace `default` | caller |
//! |---|---|
//! | has no etcd users | on a loopback address; with `--insecure`, any caller |
//! | has etcd users | a user with the role `root`; or on a loopback address, without a certificate or a login |
//!
//! Callers on a Unix socket or in this process need nothing, and another store has checked the calls that it forwards.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Request;
use pontoon_cluster::UnannouncedJoins;
use pontoon_common::NO_ADMIN_METADATA;
use pontoon_kv::EtcdError;
use pontoon_kv::keyspace::{DEFAULT_KEYSPACE, with_name};
use pontoon_tls::ConnectionInfo;
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::access::callers::{Caller, TOKEN_METADATA, token};
use crate::access::default_keyspace::DefaultKeyspace;
use crate::access::forwarded_identity::ForwardedIdentity;
use crate::access::rights::{MinRole, Owners, Right};
use crate::protocol::methods;

/// For this long, the calls to logs rely on an earlier finding that `default` has no users. They are frequent, and a store
/// without a replica would ask another store for each.
const NO_USERS_VALIDITY: Duration = Duration::from_secs(1);

/// Headers that show that the connection comes from a proxy, and not from the caller's machine.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "x-real-ip"];

/// The rules of one store for the time without an admin.
#[derive(Debug)]
pub struct WithoutAdmin {
    default: DefaultKeyspace,
    /// `--insecure`.
    is_insecure: bool,
    /// `--tls-client-auth`.
    requires_certificates: bool,
    /// The peer addresses that this store's flags list.
    peers: Vec<String>,
    /// When `default` was last found to have no users.
    had_no_users: Mutex<Option<Instant>>,
}

fn is_loopback(connection: &ConnectionInfo) -> bool {
    connection.remote.is_none_or(|remote| remote.ip().to_canonical().is_loopback())
}

/// Returns whether a request has credentials that may be those of a user of `default`. A certificate counts whatever the
/// request's headers say, because its holder chooses them.
fn has_credentials(head: &Request<()>, connection: &ConnectionInfo) -> bool {
    let logins = TOKEN_METADATA.iter().filter(|name| head.headers().contains_key(**name)).count();
    // A restore sends the token of an admin that it is about to add.
    let has_token = logins > usize::from(token(head.headers()).is_some());
    let is_for_default = || with_name(head.headers(), head.extensions(), |name| name == DEFAULT_KEYSPACE);
    connection.certificate.is_some() || has_token && is_for_default().unwrap_or(true)
}

fn refusal(who: &str, alternative: &str) -> Status {
    Status::permission_denied(format!(
        "pontoon: this cluster has no admin, so only {who} may change it or copy its data; add an admin with `pontoon operator add \
         NAME --role admin` as such a caller or on a store's Unix socket (--listen-admin unix:PATH), or with --initial-admin{alternative}"
    ))
}

impl WithoutAdmin {
    /// Creates the rules from the values of `--insecure` and `--tls-client-auth`. The stores at the addresses `peers` may join.
    #[must_use]
    pub fn new(
        default: DefaultKeyspace,
        is_insecure: bool,
        requires_certificates: bool,
        peers: Vec<String>,
    ) -> Self {
        Self { default, is_insecure, requires_certificates, peers, had_no_users: Mutex::default() }
    }

    /// Authorizes a call that needs `right`, and has no operator's login. Returns its caller if that has fewer rights than an admin.
    pub(crate) async fn admit(&self, head: &Request<()>, right: Right) -> Result<Option<Caller>, Status> {
        let is_forwarded = head.extensions().get::<ForwardedIdentity>().is_some();
        let connection = head.extensions().get::<ConnectionInfo>();
        let Some(connection) = connection.filter(|it| it.remote.is_some() && !is_forwarded) else {
            return Ok(None);
        };
        let is_local =
            is_loopback(connection) && !PROXY_HEADERS.iter().any(|name| head.headers().contains_key(*name));
        let is_trusted = is_local || self.is_insecure;
        if right.min_role == MinRole::Viewer {
            return Ok((!is_trusted).then(Caller::anonymous_viewer));
        }
        if is_local && !has_credentials(head, connection) {
            return Ok(None);
        }
        let had_no_users = || self.had_no_users.lock().unwrap_or_else(PoisonError::into_inner);
        let is_for_log = right.owners == Owners::Own;
        if is_for_log && is_trusted && had_no_users().is_some_and(|at| at.elapsed() < NO_USERS_VALIDITY) {
            return Ok(None);
        }
        let asked = Instant::now();
        let state =
            if is_for_log { self.default.state(head).await } else { self.default.current(head).await }?;
        *had_no_users() = (!state.has_users).then_some(asked);
        match state.has_users {
            true if state.is_root => Ok(None),
            // etcd's clients recognize the errors of its membership calls by their text.
            true if methods::of(head).api.is_etcd() => Err(EtcdError::PermissionDenied.status()),
            true => Err(refusal("the etcd user root of the keyspace default", "")),
            false if is_trusted => Ok(None),
            false => {
                let alternative = "; or allow every caller with --insecure (PONTOON_INSECURE=true)";
                let mut status = refusal("a caller on a loopback address", alternative);
                status.metadata_mut().insert(NO_ADMIN_METADATA, MetadataValue::from_static("true"));
                Err(status)
            }
        }
    }
}

impl UnannouncedJoins for WithoutAdmin {
    fn is_listed(&self, peer_address: &str) -> bool {
        self.peers.iter().any(|listed| listed == peer_address)
    }

    fn trusts(&self, connection: &ConnectionInfo) -> bool {
        // A member reads all data, so it needs at least what a client needs.
        let passes_as_client = !self.requires_certificates || connection.certificate.is_some();
        self.is_insecure || is_loopback(connection) && passes_as_client
    }

    fn has_users(&self) -> BoxFuture<'_, Result<bool, Status>> {
        Box::pin(async { Ok(self.default.current(&Request::new(())).await?.has_users) })
    }
}
